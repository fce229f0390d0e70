// Derives figures and status text from API responses. Does not use the DOM.

import { abbreviate, exactDuration, roughDuration, timeOfDay } from "./units.js";

/**
 * @typedef {import('./api').Members} Members
 * @typedef {import('./api').MemberStatus} MemberStatus
 * @typedef {import('./api').ServiceStatus & { parts?: import('./api').ServiceStatus[] }} ServiceStatus
 * @typedef {import('./api').BackendStatus} BackendStatus
 * @typedef {import('./api').Usage} Usage
 * @typedef {import('./api').Overview} Overview
 * @typedef {import('./api').Override} Override
 * @typedef {import('./api').Actions} Actions
 * @typedef {import('./api').ClusterProblem} Problem
 * @typedef {import('./api').Takeover} Takeover
 * @typedef {import('./api').Explain} Explain
 * @typedef {import('./api').ErrorBody} ErrorBody
 */

/**
 * What the page knows about the cluster.
 * @typedef {object} Snapshot
 * @property {Members} members
 * @property {Overview} status
 * @property {Actions} actions whether this listener accepts actions
 * @property {ServiceStatus[]} services
 * @property {ServiceStatus[]} entries the services, of which those with a common name are one that has them as its `parts`
 * @property {Problem[]} problems
 * @property {number[]} unasked the members whose problems are unknown
 * @property {boolean} isStale true if the members, the status and the problems may be outdated
 * @property {Label} label
 */

/** @typedef {(member: number) => string} Label returns a member's name */

/**
 * The text of `/metrics`, and its time in milliseconds on a monotonic clock.
 * @typedef {{ text: string, at: number }} Metrics
 */

/**
 * The condition of a member or backend: `good`, `idle` (deliberately or briefly out of service), `warn` or `bad`.
 * @typedef {"good" | "idle" | "warn" | "bad"} Tone
 */

/** @type {Record<Tone, number>} */
export const WORST_FIRST = { bad: 0, warn: 1, idle: 2, good: 3 };

/** @type {Record<Problem["severity"], Tone>} */
export const TONES = { critical: "bad", warning: "warn" };

/** @param {Tone} tone */
export const hasProblem = (tone) => tone === "bad" || tone === "warn";

/** The title and the `Rates` field of the columns for bytes from and to clients. */
export const BYTE_RATES = /** @type {const} */ ([["Bytes/s in", "bytes_per_second"], ["Bytes/s out", "reply_bytes_per_second"]]);

/**
 * Combines the responses.
 * @param {Pick<Snapshot, "members" | "status" | "actions">} cluster
 * @param {ServiceStatus[]} services
 * @param {boolean} isStale
 * @returns {Snapshot}
 */
export function snapshot(cluster, services, isStale) {
  const { members, status } = cluster;
  // The member may have been downgraded since it served the page.
  const { problems: all, missing } = status.problems ?? { problems: [], missing: members.members.map(({ id }) => id) };
  const problems = all.filter((problem) => problem.unreachable_site === undefined);
  const known = [...members.members, ...lost(members)];
  // A name that several members share identifies none of them.
  const names = new Map(known.filter(({ id, name }) => known.every((other) => other.id === id || other.name !== name)).map(({ id, name }) => [id, name]));
  return { ...cluster, services, entries: entries(services), problems, unasked: missing, isStale, label: (id) => names.get(id) || String(id) };
}

/**
 * Returns the service with this name, or the one that stands for each site's.
 * @param {Pick<Snapshot, "services" | "entries">} snapshot
 * @param {string | null} name
 */
export function serviceNamed({ services, entries }, name) {
  return services.find((one) => one.name === name) ?? entries.find((one) => one.name === name);
}

/**
 * Groups the items with equal keys.
 * @template T
 * @param {T[]} items
 * @param {(item: T) => string} key
 */
export function grouped(items, key) {
  /** @type {Map<string, [T, ...T[]]>} */
  const groups = new Map();
  for (const item of items) if (!groups.get(key(item))?.push(item)) groups.set(key(item), [item]);
  return groups;
}

/**
 * Combines the services that have a common name. Each backend has its worst state at any site, and the sum of its figures.
 * @param {ServiceStatus[]} services
 * @returns {ServiceStatus[]}
 */
function entries(services) {
  return [...grouped(services, (service) => service.common_name ?? service.name)].map(([name, parts]) => {
    if (parts.length === 1) return parts[0];
    const backends = [...grouped(parts.flatMap((part) => part.backends), backendKey).values()].map((all) => {
      const worst = all.reduce((a, b) => (WORST_FIRST[healthState(b).tone] < WORST_FIRST[healthState(a).tone] ? b : a));
      return withUsageOf(all, { ...worst, spare: all.every((one) => one.spare) });
    });
    /** @param {"fail_open" | "refuses" | "uses_spares"} flag */
    const any = (flag) => parts.some((part) => part[flag]);
    return withUsageOf(parts, { ...parts[0], name, parts, backends, fail_open: any("fail_open"), refuses: any("refuses"), uses_spares: any("uses_spares") });
  });
}

/**
 * Gives `combined` the sum of several sites' figures, or none if those of one are unknown.
 * @template {{ usage?: Usage }} T
 * @param {{ usage?: Usage }[]} items
 * @param {T} combined
 */
function withUsageOf(items, combined) {
  /** @type {(a: any, b: any) => any} */
  const add = (a, b) => (a === undefined || b === undefined ? a ?? b : typeof a === "number" ? a + b
    : Object.fromEntries(Object.keys({ ...a, ...b }).map((key) => [key, add(a[key], b[key])])));
  const known = items.flatMap(({ usage }) => usage ?? []);
  if (known.length === items.length) combined.usage = known.reduce(add);
  else delete combined.usage;
  return combined;
}

/**
 * Returns a function that lists the problems of a service, its backends and their hosts, its VIP and its gateway, the critical
 * ones first.
 * @param {Problem[]} problems
 * @returns {(service: ServiceStatus) => Problem[]}
 */
export function problemFinder(problems) {
  /** @type {Map<string, Problem[]>} */
  const index = new Map();
  for (const problem of problems) {
    const { service, vip, backend } = problem.subject;
    const key = service !== undefined ? `service ${service}` : vip !== undefined ? `vip ${vip}` : `host ${backend}`;
    if (!index.get(key)?.push(problem)) index.set(key, [problem]);
  }
  return (service) => {
    const own = (service.parts ?? [service]).flatMap(({ name, address, gateway }) => [`service ${name}`, `vip ${address}`, `vip ${gateway}`]).flatMap((key) => index.get(key) ?? []);
    // A host that fails the checks of other services may pass this one's.
    const ofHosts = service.backends.flatMap((backend) => (index.get(`host ${backend.address}`) ?? [])
      .filter(({ code }) => code !== "backend_unhealthy" || healthState(backend).tone === "bad"));
    return [...new Set([...own, ...ofHosts])].sort((a, b) => WORST_FIRST[TONES[a.severity]] - WORST_FIRST[TONES[b.severity]]);
  };
}

/**
 * Formats an address and a port.
 * @param {string} address
 * @param {string | number} port
 */
export function socket(address, port) {
  return address.includes(":") ? `[${address}]:${port}` : `${address}:${port}`;
}

/**
 * Formats a service's protocol, VIP and ports.
 * @param {ServiceStatus} service
 */
export function endpoint({ protocol, address, port, last_port }) {
  const ports = last_port === undefined ? port : port === 0 ? "all" : `${port}-${last_port}`;
  return `${protocol} ${socket(address, ports)}`;
}

/**
 * Returns what identifies a backend in its service: its address, with the port of a NAT backend.
 * @param {{ address: string, port?: number }} backend
 */
export function backendKey({ address, port }) {
  return port === undefined ? address : socket(address, port);
}

/**
 * Describes a service's endpoint, method and optional settings.
 * @param {ServiceStatus} service
 */
export function settings(service) {
  return [
    `${endpoint(service)} via ${service.method}`,
    service.gateway !== undefined && `gateway ${service.gateway}`,
    service.source_prefix !== undefined && `source prefix ${service.source_prefix}`,
    service.affinity_prefix !== undefined && `client affinity by /${service.affinity_prefix}`,
    service.affinity_timeout_ms !== undefined && `clients keep their backend for ${Math.round(service.affinity_timeout_ms / 1000)} s`,
    service.least_connections === true && "least connections",
    service.stateless === true && "stateless",
    service.allowed_sources !== undefined && `allowed sources ${service.allowed_sources.join(", ")}`,
    service.denied_sources !== undefined && `denied sources ${abbreviate(service.denied_sources)}`,
  ].filter(Boolean).join("; ");
}

/**
 * Describes how far the fullest backend is above its share, or returns `null` if that is less than a tenth or two connections.
 * @param {ServiceStatus} service
 * @returns {{ tone: Tone, text: string } | null}
 */
export function imbalance({ backends, uses_spares, parts }) {
  if (parts) return parts.map(imbalance).find((found) => found !== null) ?? null;
  const usable = backends.filter((one) => !one.drain && one.weight > 0 && one.health !== "unhealthy" && one.spare === uses_spares);
  const active = usable.reduce((sum, one) => sum + (one.usage?.active ?? 0), 0);
  const weight = usable.reduce((sum, one) => sum + one.weight, 0);
  const excesses = usable.flatMap((one) => {
    const share = (active * one.weight) / weight;
    const surplus = (one.usage?.active ?? 0) - share;
    return surplus >= Math.max(2, share / 10) ? [surplus / share] : [];
  });
  return excesses.length === 0 ? null : { tone: "idle", text: `the fullest has ${Math.round(100 * Math.max(...excesses))} % more than its share` };
}

/**
 * Summarises a service's takeover.
 * @param {Takeover} takeover
 * @returns {{ tone: Tone, text: string }}
 */
export function takeoverState({ previous, state, summary }) {
  return { tone: state === "safe" ? "good" : state === "unknown" ? "warn" : "idle", text: `takeover from ${previous}: ${summary}` };
}

/**
 * Formats the `src` parameter of `/v1/explain`. If the port is empty, the address field may contain both.
 * @param {string} address
 * @param {string} port
 */
export function client(address, port) {
  return port.trim() === "" ? address.trim() : socket(address.trim().replace(/^\[|\]$/g, ""), port.trim());
}

/**
 * Splits what the operator has searched for. The prefix of an address contains only that address.
 * @param {string} text an address, with or without a port, or a prefix
 */
export function searched(text) {
  const [, bracketed, plain, port = ""] = /^(?:\[(.*)\]|([^:]*))(?::(\d+))?$/.exec(text) ?? [];
  // Servers that listen on IPv6 log IPv4 clients as IPv4-mapped addresses.
  const [address = "", length] = (bracketed ?? plain ?? text).toLowerCase().replace(/^::ffff:(?=.*\.)/, "").split("/");
  return { address, port, prefix: `${address}/${length ?? (address.includes(":") ? 128 : 32)}` };
}

/**
 * Returns the samples of a metric with one label, keyed by the label's value.
 * @param {string} metrics
 * @param {string} name
 * @returns {Map<string, number>}
 */
export function values(metrics, name) {
  /** @type {Map<string, number>} */
  const found = new Map();
  for (const line of metrics.split("\n")) {
    if (!line.startsWith(`${name}{`)) continue;
    const [, label, value] = /^[^{]*\{[^=]*="([^"]*)"\} (\S+)$/.exec(line) ?? [];
    if (label !== undefined) found.set(label, Number(value));
  }
  return found;
}

/** Older metrics, read before the page was hidden, are not used to compute rates. */
const RECENT_MS = 60_000;

/**
 * Returns a counter's increase per second between two readings, for each label. The rate is `null` if there is no recent
 * earlier reading, or if the daemon restarted in between.
 * @param {Metrics | null} before
 * @param {Metrics} now
 * @param {string} name
 * @returns {{ label: string, total: number, rate: number | null }[]}
 */
export function rates(before, now, name) {
  const earlier = before ? values(before.text, name) : new Map();
  const seconds = before && now.at - before.at < RECENT_MS ? (now.at - before.at) / 1000 : 0;
  return [...values(now.text, name)].map(([label, total]) => {
    const grown = total - (earlier.get(label) ?? NaN);
    return { label, total, rate: seconds > 0 && grown >= 0 ? grown / seconds : null };
  });
}

/**
 * Returns the number of unacknowledged transfer records for each receiving member.
 * @param {Metrics} now
 */
export function transfers(now) {
  return [...values(now.text, "phalanx_transfer_pending_records")].filter(([, records]) => records > 0);
}

/**
 * Returns true if the member's site has a view and rows of its own.
 * @param {MemberStatus} member
 * @param {Members} members
 */
export const isSeparate = (member, { sites }) => sites.some((site) => site.separate && site.name === member.site);

/**
 * Summarises a member's state.
 * @param {MemberStatus} member
 * @param {Members} members
 * @returns {{ tone: Tone, text: string }}
 */
export function memberState(member, members) {
  const notes = [member.state];
  if (member.waits !== null) notes.push(member.pending_weight === undefined ? `waiting ${member.waits}` : `changing to weight ${member.pending_weight}`);
  if (member.weight === 0) notes.push(member.overridden ? `drained by ${member.overridden.author}` : "director");
  const reference = isSeparate(member, members) ? members.members.find(({ site }) => site === member.site) : members;
  const differs = member.view_digest !== "" && member.view_digest !== reference?.view_digest;
  if (member.liveness === "suspect") return { tone: "warn", text: "suspected: not responding" };
  if (member.liveness === "down") return { tone: "bad", text: "lost" };
  if (differs && members.pending_view === null) notes.push("view differs");
  return { tone: member.state === "active" && member.waits === null ? "good" : "idle", text: notes.join(", ") };
}

/**
 * Summarises a backend's state, with the time since when it is down.
 * @param {BackendStatus} backend
 * @returns {{ tone: Tone, text: string }}
 */
export function backendState(backend) {
  const state = healthState(backend);
  return backend.spare ? { ...state, text: `${backend.member === undefined ? "spare" : "standby"}, ${state.text}` } : state;
}

/**
 * Returns a service's backends, the troubled ones first. One that passes its checks can still have a problem.
 * @param {ServiceStatus} service
 * @param {Problem[]} problems those of the service, the worst first
 */
export function backendRows(service, problems) {
  const named = new Map([...problems].reverse().map((problem) => [problem.subject.backend, problem]));
  /** @param {BackendStatus} backend */
  const ofHost = ({ address }) => problems.find(({ subject }) => subject.service === undefined && subject.backend === address);
  const rows = service.backends.map((backend) => {
    const [state, problem] = [backendState(backend), named.get(backendKey(backend)) ?? ofHost(backend)];
    if (problem === undefined || hasProblem(state.tone)) return { backend, state, remark: downReason(backend) };
    return { backend, state: { tone: TONES[problem.severity], text: `${state.text}, with a problem` }, remark: problem.code };
  });
  return rows.sort((a, b) => Number(hasProblem(b.state.tone)) - Number(hasProblem(a.state.tone)));
}

/**
 * @param {BackendStatus} backend
 * @returns {{ tone: Tone, text: string }}
 */
function healthState(backend) {
  if (backend.removed) return { tone: "idle", text: "removed, draining" };
  const drained = backend.drain || backend.weight === 0;
  if (backend.health === "unhealthy" && backend.failure_expected) return { tone: "idle", text: `${drained ? "drained, " : ""}lacks the role` };
  if (backend.health === "unhealthy") {
    const since = backend.down_since_ms ? ` since ${timeOfDay(new Date(backend.down_since_ms), new Date())}` : "";
    return { tone: drained ? "warn" : "bad", text: `${drained ? "drained, " : ""}down${since}` };
  }
  if (backend.ejected) return { tone: "bad", text: "ejected: handshakes fail" };
  if (drained) return { tone: "idle", text: backend.overridden ? `drained by ${backend.overridden.author}` : "drained" };
  if (backend.health_unknown) return { tone: "warn", text: "unknown: no site that uses it can be asked" };
  if (backend.awaits_check) return { tone: "idle", text: "not checked yet" };
  return { tone: "good", text: backend.health === "healthy" ? "healthy" : "not checked" };
}

/**
 * Returns true if a backend is out of use until an operator changes that.
 * @param {BackendStatus} backend
 */
export const isDrained = ({ drain, weight, removed, ejected, standby }) => (drain || weight === 0) && !removed && !ejected && !standby;

/**
 * Returns why a backend is down, or an empty string if it is not.
 * @param {BackendStatus} backend
 */
export function downReason(backend) {
  return backend.health === "unhealthy" ? backend.reason ?? "no check has passed yet" : "";
}

/**
 * Describes an override: its value, author and expiry, and the value in the configuration file.
 * @param {Override | null} override
 * @param {Label} label
 * @param {ServiceStatus["source"]} [source] where the overridden value is defined
 */
export function overridden(override, label, source = "file") {
  if (override === null) return "";
  const when = timeOfDay(new Date(override.at_ms), new Date());
  const parts = [`${override.says}, set by ${override.author} on member ${label(override.member)} at ${when}`];
  if (override.resets_in_ms !== null) parts.push(`connections are reset ${override.resets_in_ms > 0 ? `in ${roughDuration(override.resets_in_ms)}` : "now"}`);
  parts.push(override.ends_in_ms === null ? "no expiry" : `expires in ${roughDuration(override.ends_in_ms)}`);
  if (override.file !== null) parts.push(`${{ file: "this member's configuration file", api: "the catalog", kubernetes: "Kubernetes" }[source]} has ${override.file}`);
  return parts.join("; ");
}

/**
 * Describes a BGP peering of the responding member.
 * @param {import('./api').BgpPeering} peering
 */
export function peering({ peer, address, established, reason, routes, bfd }) {
  const state = established ? `established, ${routes} ${routes === 1 ? "route" : "routes"}` : reason === null ? "connecting" : `down: ${reason}`;
  return `BGP with ${address ?? peer} is ${state}${established && bfd !== null ? `, BFD ${bfd ? "up" : "down"}` : ""}`;
}

/**
 * Describes how a service's VIP is advertised: by ARP, NDP or a hook, and to routers.
 * @param {ServiceStatus} service
 * @param {Label} label
 * @param {Overview["vips"][number]} [vip]
 * @returns {{ tone: Tone, text: string }[]}
 */
export function advertisements(service, label, vip) {
  /** @type {{ tone: Tone, text: string }[]} */
  const found = [];
  if (service.answered_by !== undefined && vip?.by_hook) {
    const hook = `the hook of member ${label(service.answered_by)}`;
    found.push(vip.awaits_hook ? { tone: "bad", text: `${hook} has not advertised the VIP yet` } : { tone: "good", text: `${hook} advertises the VIP` });
  } else if (service.answered_by !== undefined) {
    const protocol = service.address.includes(":") ? "NDP" : "ARP";
    found.push({ tone: "good", text: `member ${label(service.answered_by)} answers ${protocol} for the VIP` });
  }
  if (service.announcement) {
    const { announced, reason } = service.announcement;
    found.push(announced ? { tone: "good", text: "advertised to routers by this member" }
      : { tone: "warn", text: `not advertised to routers by this member${reason === null ? "" : `: ${reason}`}` });
  }
  return found;
}

/**
 * Counts a service's usable backends. The problems do not replace this, because a member lists at most 100 with one code.
 * @param {ServiceStatus} service
 * @returns {{ tone: Tone, text: string }}
 */
export function usableBackends(service) {
  const backends = service.backends.filter((backend) => !backend.removed);
  const tones = backends.map((backend) => backendState(backend).tone);
  const usable = tones.filter((tone) => tone === "good").length;
  const undecided = backends.filter((backend) => !backend.drain && backend.weight > 0 && (backend.health_unknown || backend.awaits_check));
  if (service.may_be_empty && usable + undecided.length === 0 && !tones.includes("bad")) return { tone: "idle", text: "no server has the role" };
  const isDead = service.fail_open || service.refuses || (usable + undecided.length === 0 && service.takeover === undefined);
  const isDegraded = service.uses_spares || tones.includes("bad") || undecided.some((backend) => backend.health_unknown);
  const unknown = undecided.length > 0 ? `, ${undecided.length} unknown` : "";
  const drained = backends.some(isDrained) ? `, ${backends.filter(isDrained).length} drained` : "";
  return { tone: isDead ? "bad" : isDegraded ? "warn" : unknown || drained ? "idle" : "good", text: `${usable} of ${tones.length} usable${drained}${unknown}` };
}

/**
 * Counts the connections that are not yet replicated, which a member's failure would break.
 * @param {Members} members
 */
export function unprotected(members) {
  const losses = members.members.filter((member) => member.unprotected_flows > 0);
  const total = losses.reduce((sum, member) => sum + member.unprotected_flows, 0);
  // Every new connection is briefly unreplicated, so a busy cluster always has some.
  const areOnlyNew = total <= members.members.reduce((sum, member) => sum + member.flows, 0) / 100;
  return { total, losses, areOnlyNew, hasBackups: members.members.some((member) => member.rows_backed_up > 0) };
}

/**
 * Returns the lost members that have not rejoined.
 * @param {Members} members
 */
export function lost(members) {
  return members.lost.filter((gone) => members.members.every((member) => member.id !== gone.id));
}

/**
 * Returns true if all `words` occur in `texts`.
 * @param {string} words
 * @param {(string | number)[]} texts
 */
export function matches(words, texts) {
  const text = texts.join(" ").toLowerCase();
  return words.toLowerCase().split(/\s+/).every((word) => text.includes(word));
}

/**
 * Formats an explain response with the same lines and columns as `phalanx explain`.
 * @param {Explain} answer
 * @param {Label} name
 * @returns {{ facts: [string, string][], ranking: string[][], holders: string[][], silent: string }}
 */
export function explanation(answer, name) {
  /** @param {string | number | null | undefined} value */
  const orNone = (value) => (value === null || value === undefined ? "none" : String(value));
  /** @param {number | null} id */
  const member = (id) => (id === null ? "none" : name(id));
  /** @param {string | null} backend */
  const label = (backend) => orNone(backend) +
    (backend === answer.previous ? " (previous load balancer)" : answer.spares?.some((spare) => spare === backend) ? " (spare)" : "");
  const { source, destination, translated_to: backend } = answer;
  /** @type {[string, string][]} */
  const facts = [
    ["flow", `${answer.protocol} ${source} -> ${destination}`],
    ["service", orNone(answer.service) + (answer.ports === undefined ? "" : ` (ports ${answer.ports})`)],
  ];
  if (answer.source_allowed !== undefined) facts.push(["source", answer.source_allowed ? "allowed" : `refused: ${answer.source_denial ?? "not in allowed_sources"}`]);
  facts.push(["row", `${answer.row} (flow hash ${answer.hash})`]);
  if (answer.site !== undefined) facts.push(["entered at", answer.site]);
  facts.push(["owner", member(answer.owner)], ["backup", member(answer.backup)]);
  if (answer.second_backup !== undefined) facts.push(["second backup", name(answer.second_backup)]);
  if (answer.acting_owner !== answer.owner) facts.push(["acting owner", member(answer.acting_owner)]);
  if (answer.affinity !== undefined) facts.push(["affinity", `${answer.affinity} selects the slot`]);
  if (answer.slot !== null) facts.push(["hashed", `${label(answer.consistent_backend)} (slot ${answer.slot})`]);
  const note = answer.deviates ? " (deviates: this flow breaks if its record is lost)" : "";
  facts.push(["recorded", `${label(answer.recorded_backend)}${note}`]);
  if (backend !== undefined) {
    const from = answer.translated_from ?? source;
    facts.push(["request", `${source} -> ${destination} becomes ${from} -> ${backend}`], ["reply", `${backend} -> ${from} becomes ${destination} -> ${source}`]);
  }
  if (answer.previous !== undefined) facts.push(["previous", `${answer.previous} receives the segments of connections that have no record`]);
  facts.push(["verdict", answer.verdict]);
  const sites = answer.ranking.some((ranked) => ranked.site !== undefined);
  const ranking = answer.ranking.map((ranked, index) =>
    [index + 1, name(ranked.member), ranked.score, ranked.weight, ranked.liveness, ...(sites ? [ranked.site ?? "-"] : [])].map(String));
  /** @param {boolean} value */
  const yes = (value) => (value ? "yes" : "no");
  const holders = answer.holders.map((holder) => [
    name(holder.member), holder.role, holder.backend, holder.state, exactDuration(holder.idle_ms), yes(holder.protected), yes(holder.recovered),
  ]);
  return {
    facts,
    ranking: [["rank", "member", "score", "weight", "liveness", ...(sites ? ["site"] : [])], ...ranking],
    holders: holders.length > 0 ? [["holder", "role", "backend", "state", "idle", "protected", "recovered"], ...holders] : [],
    silent: answer.silent.map(name).join(", "),
  };
}
