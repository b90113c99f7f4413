// The tables of slices, domains and nodes, and the nodes' rates.

/** @import {Counters, Device, Rates, Server, Status} from "./data.js" */
/** @import {Column} from "./table.js" */
import { byId, element, gauge } from "./dom.js";
import { count, isServing, latency, named, percent, share, since, size, space, sum, throughput } from "./figures.js";
import { figure, table } from "./table.js";

/** @typedef {Server & {rates: Rates, cpu: number, condition: string}} Row */
/** @typedef {{name: string, nodes: Row[]}} Slice */

const filter = /** @type {HTMLInputElement} */ (byId("filter"));
/** @type {Map<number, Counters>} */
const lastCounters = new Map();
/** @type {Row[]} */
let rows = [];

/** @param {Server} node */
const toneOf = (node) => node.state.replace(" ", "-");
/** @param {Server} node */
const faultyDevices = (node) => node.devices.filter((device) => ["failed", "warning"].includes(device.state));
/** The nodes that need attention have the lowest rank. @param {Server} node */
const rank = (node) => (!isServing(node) ? 0 : node.state !== "active" ? 1 : faultyDevices(node).length > 0 ? 2 : 3);

/** @param {Device} device */
function deviceBar(device) {
  const used = percent(device.used ?? 0, device.capacity);
  const bar = element("span", `device ${device.state}`);
  bar.style.setProperty("--used", `${Math.round(used)}%`);
  const use = `${device.used === null ? "" : `${share(used)} of `}${size(device.capacity)}`;
  const heat = device.celsius === null ? null : `${device.celsius} °C`;
  bar.title = [`device ${device.id}: ${device.state}`, device.name, use, heat, ...device.warnings].filter(Boolean).join("\n");
  return bar;
}

/** @param {Row} node */
function nodeSquare(node) {
  const title = `node ${node.id}: ${node.state} ${node.condition}`;
  return Object.assign(element("span", `square ${rank(node) === 2 ? "warning" : toneOf(node)}`), { title });
}

/** @param {Slice} slice */
function deviceRange({ nodes }) {
  const all = space(nodes).online.map((device) => percent(device.used ?? 0, device.capacity));
  return all.length > 0 ? `${Math.round(Math.min(...all))} to ${share(Math.max(...all))}` : "–";
}

/** @param {Slice} slice @param {string} key */
const sliceRate = ({ nodes }, key) =>
  nodes.some((node) => node.rates[key] >= 0) ? sum(nodes, (node) => node.rates[key] || 0) : Number.NaN;

/** @type {Column<Slice>[]} */
const SLICE_COLUMNS = [
  { name: "slice", value: (slice) => slice.name },
  { name: "active", value: ({ nodes }) => `${nodes.filter(isServing).length} of ${nodes.length}` },
  { name: "nodes", value: ({ nodes }) => nodes.length,
    cell: ({ nodes }) => element("span", "squares", ...nodes.map(nodeSquare)) },
  figure("used", (slice) => space(slice.nodes).percent, gauge),
  figure("capacity", (slice) => space(slice.nodes).capacity, size),
  { name: "use per device", kind: "number", value: deviceRange },
  figure("read", (slice) => sliceRate(slice, "device_read_bytes"), throughput),
  figure("written", (slice) => sliceRate(slice, "device_written_bytes"), throughput),
];

/** @type {Column<Row>[]} */
const NODE_COLUMNS = [
  { name: "node", value: (node) => node.id },
  { name: "state", value: rank,
    cell: (node) => element("div", "", element("span", `badge ${toneOf(node)}`, node.state), element("p", "condition", node.condition)) },
  { name: "address", value: (node) => node.address },
  { name: "slice", value: (node) => node.slice ?? "–" },
  { name: "devices", value: (node) => node.devices.length,
    cell: (node) => element("span", "devices", ...node.devices.map(deviceBar)) },
  figure("used", (node) => space([node]).percent, share),
  figure("read", (node) => node.rates.device_read_bytes, throughput),
  figure("written", (node) => node.rates.device_written_bytes, throughput),
  figure("ops/s", (node) => node.rates.device_operations, count),
  figure("latency", (node) => node.rates.device_latency, latency),
  figure("CPU", (node) => node.cpu, share),
  figure("memory", (node) => node.memory ?? Number.NaN, size),
  { name: "Raft", value: (node) => node.role.replace("-", "") },
  { name: "version", value: (node) => node.version ?? "–" },
];

const setSlices = table("slices", SLICE_COLUMNS);
const setDomains = table("domains", [{ ...SLICE_COLUMNS[0], name: "domain" }, ...SLICE_COLUMNS.slice(1)]);
const setNodes = table("nodes", NODE_COLUMNS, (node) => (isServing(node) ? "node" : "node alarm"));

/** A node's rates since the previous poll. @param {Server} node @param {string[]} names */
function advance({ id, counters }, names) {
  const last = lastCounters.get(id);
  if (counters) lastCounters.set(id, counters);
  if (!counters || last?.incarnation !== counters.incarnation || counters.seconds <= last.seconds) return null;
  // A node whose activity is unknown has only some of the counters.
  if ((counters.cpu_us === null) !== (last.cpu_us === null)) return null;
  const seconds = counters.seconds - last.seconds;
  const values = names.map((_, at) => Math.max(0, (counters.values[at] ?? 0) - (last.values[at] ?? 0)) / seconds);
  return { values, cpu: ((counters.cpu_us ?? Number.NaN) - (last.cpu_us ?? 0)) / seconds / 1e4 };
}

function drawNodes() {
  const words = filter.value.toLowerCase().split(/\s+/);
  const matches = (/** @type {Row} */ node) => {
    const text = [node.state, node.address, node.slice, node.domain, node.role, node.version, node.condition].join(" ").toLowerCase();
    // A number would match most addresses.
    return words.every((word) => (/^\d+$/.test(word) ? [`${node.id}`, node.slice, node.domain].includes(word) : text.includes(word)));
  };
  const shown = rows.filter(matches).sort((a, b) => rank(a) - rank(b));
  byId("nodes-detail").textContent = `${shown.length} of ${rows.length} listed`;
  setNodes(shown);
}

/** Returns the rates of the whole cluster, or null after the first poll. @param {Status} status */
export function showNodes({ nodes, counter_names: names, time_ms, domains: summary }) {
  const changes = nodes.map((node) => advance(node, names));
  rows = nodes.map((node, at) => {
    const devices = faultyDevices(node).map((device) => `device ${device.id}: ${device.warnings[0] ?? device.state}`);
    const cause = node.maintenance ? "maintenance" : node.cause;
    const condition = [node.since_ms && since(node.since_ms, time_ms), cause, ...devices].filter(Boolean).join("; ");
    return { ...node, rates: named(names, changes[at]?.values ?? []), cpu: changes[at]?.cpu ?? Number.NaN, condition };
  });
  const slices = new Set(nodes.flatMap((node) => node.slice ?? []));
  setSlices([...slices].map((name) => ({ name, nodes: rows.filter((node) => node.slice === name) })));
  const domains = new Set(nodes.flatMap((node) => node.domain ?? []));
  setDomains([...domains].map((name) => ({ name, nodes: rows.filter((node) => node.domain === name) })));
  byId("domains-section").hidden = domains.size === 0;
  byId("domains-detail").textContent = summary;
  drawNodes();
  const totals = names.map((_, at) => sum(changes, (change) => change?.values[at] ?? 0));
  return changes.some(Boolean) ? named(names, totals) : null;
}

filter.addEventListener("input", drawNodes);
