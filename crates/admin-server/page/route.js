// Maps URL fragments to pages. A fragment that names no service and no client is a section of the overview.

const SERVICES = "#/services/";
const CLIENTS = "#/clients/";

/** @param {string} name */
export const serviceLink = (name) => SERVICES + encodeURIComponent(name);

/** @param {string} client an address, with or without a port, or a prefix */
export const clientLink = (client) => CLIENTS + encodeURIComponent(client);

/** @param {string} fragment */
export const serviceOf = (fragment) => nameAfter(SERVICES, fragment);

/** @param {string} fragment */
export const clientOf = (fragment) => nameAfter(CLIENTS, fragment);

/**
 * Returns what a fragment with this prefix names, or `null` for any other.
 * @param {string} prefix
 * @param {string} fragment
 */
function nameAfter(prefix, fragment) {
  if (!fragment.startsWith(prefix) || fragment === prefix) return null;
  const name = fragment.slice(prefix.length);
  try {
    return decodeURIComponent(name);
  } catch {
    return name;
  }
}
