// Maps URL fragments to pages. A fragment that names no service is a section of the overview.

const PREFIX = "#/services/";

/** @param {string} name */
export const serviceLink = (name) => PREFIX + encodeURIComponent(name);

/**
 * Returns the service that a fragment names, or `null` for the overview.
 * @param {string} fragment
 */
export function serviceOf(fragment) {
  if (!fragment.startsWith(PREFIX) || fragment === PREFIX) return null;
  const name = fragment.slice(PREFIX.length);
  try {
    return decodeURIComponent(name);
  } catch {
    return name;
  }
}
