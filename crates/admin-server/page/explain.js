// The form that explains a connection.

import { byId, element, input, render } from "./dom.js";
import { request } from "./http.js";
import * as model from "./model.js";
import { compareNames } from "./units.js";

/**
 * @typedef {import('./dom.js').Tree} Tree
 * @typedef {import('./model.js').Snapshot} Snapshot
 */

/** The timeout for an explain request, which queries other members. */
const TIMEOUT_MS = 15_000;

/** The services in the form, which may be too many to render with every update. */
let offered = /** @type {Snapshot["services"]} */ ([]);

/** @param {() => Snapshot | null} snapshot returns the latest snapshot */
export function start(snapshot) {
  byId("service").addEventListener("change", showServicePort);
  byId("explain-form").addEventListener("submit", (event) => {
    event.preventDefault();
    const [protocol = "", vip = ""] = input("service").value.split(" ");
    const dst = vip.endsWith(":") ? vip + input("service-port").value.trim() : vip;
    void explain({ src: model.client(input("client").value, input("port").value), dst, protocol }, snapshot()?.label ?? String);
  });
  byId("client-connections").addEventListener("click", ({ target }) => {
    const [protocol, src = "", dst = ""] = (target instanceof HTMLElement && target.dataset["explain"]?.split(" ")) || [];
    if (protocol === undefined) return;
    setClient(src);
    const range = `${protocol} ${dst.replace(/\d+$/, "")}`;
    input("service").value = `${protocol} ${dst}`;
    if (input("service").value === "") input("service").value = range;
    input("service-port").value = dst.replace(/.*:/, "");
    showServicePort();
    void explain({ src, dst, protocol }, snapshot()?.label ?? String);
  });
}

/**
 * Enters a client in the form, and removes the previous answer.
 * @param {string} text
 */
export function setClient(text) {
  const { address, port } = model.searched(text);
  input("client").value = address;
  input("port").value = port;
  for (const id of ["explain-error", "facts", "holders"]) render(byId(id), []);
}

/** @param {Snapshot} snapshot */
export function show(snapshot) {
  if (snapshot.services === offered) return;
  offered = snapshot.services;
  render(byId("service"), serviceChoice(snapshot));
  showServicePort();
}

/** Shows the explain form's field for the service's port only if the service has several. */
function showServicePort() {
  byId("service-port-field").hidden = !input("service").value.endsWith(":");
}

/**
 * @param {{ src: string, dst: string, protocol: string }} flow
 * @param {model.Label} label
 */
async function explain(flow, label) {
  const query = new URLSearchParams(flow);
  let error = "";
  let isClientInvalid = false;
  /** @type {ReturnType<typeof explanation>} */
  let shown = { facts: [], holders: [] };
  try {
    const { status, text } = await request({ path: `v1/explain?${query}` }, TIMEOUT_MS);
    if (status === 200) {
      shown = explanation(JSON.parse(text), label);
    } else if (status === 401) {
      error = "this member does not accept the token";
    } else {
      const body = /** @type {model.ErrorBody} */ (JSON.parse(text));
      isClientInvalid = body.parameter === "src";
      // The form has other names for the two parameters.
      error = body.error.replace(/\bsrc\b/, "the client").replace(/\bdst\b/, "the service");
    }
  } catch {
    error = "no response from this member: try again";
  }
  render(byId("explain-error"), error ? [error] : []);
  input("client").setAttribute("aria-invalid", String(isClientInvalid));
  if (error) input("client").focus();
  render(byId("facts"), shown.facts);
  render(byId("holders"), shown.holders);
  byId("facts").scrollIntoView({ block: "nearest" });
}

/**
 * Renders the service options of the explain form. If a service has several ports, its value ends with the colon.
 * @param {Snapshot} snapshot
 */
export function serviceChoice({ services }) {
  return [...services].sort((a, b) => compareNames(a.name, b.name)).map((service) => {
    return element("option", { key: service.name, value: `${service.protocol} ${model.socket(service.address, service.last_port === undefined ? service.port : "")}` },
      `${service.name} (${model.endpoint(service)})`);
  });
}

/**
 * @param {model.Explain} answer
 * @param {model.Label} label
 * @returns {{ facts: Tree[], holders: Tree[] }}
 */
function explanation(answer, label) {
  const { facts, ranking, holders, silent } = model.explanation(answer, label);
  return {
    facts: [element("dl", {}, ...facts.map(([name, value]) => element("div", {}, element("dt", {}, name), element("dd", {}, value))))],
    holders: [
      holders.length > 0 ? plainTable("Holders", holders) : element("p", {}, "No member holds the flow."),
      silent !== "" && element("p", {}, `No response from members: ${silent}`),
      plainTable("Ranking", ranking),
    ].flatMap((tree) => tree || []),
  };
}

/**
 * @param {string} title
 * @param {string[][]} lines the header row, followed by the data rows
 */
function plainTable(title, [head = [], ...lines]) {
  return element(
    "div",
    { class: "wide" },
    element(
      "table",
      {},
      element("caption", {}, title),
      element("thead", {}, element("tr", {}, ...head.map((name) => element("th", { scope: "col" }, name)))),
      element("tbody", {}, ...lines.map((line) => element("tr", {}, ...line.map((value) => element("td", {}, value))))),
    ),
  );
}
