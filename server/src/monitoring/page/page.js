// @ts-check
// Polls status.json and draws it. Text from the server enters the page only as text nodes and
// attribute values, never as markup.

/**
 * @typedef {{incarnation: number, seconds: number} & Rates} Counters
 * @typedef {{read: number, written: number, bfs_read: number, bfs_written: number}} Rates
 * @typedef {{id: number, state: string, name: ?string, capacity: number, used: ?number,
 *   celsius: ?number, warnings: string[]}} Device
 * @typedef {{id: number, address: string, state: string, role: string, version: ?string,
 *   devices: Device[], counters: ?Counters}} Server
 * @typedef {{cluster: string, served_by: number, state: string, problems: string[],
 *   warnings: string[], geometry: string, partitions: {all: number, healthy: number},
 *   bytes: {dirty: number, pending: number, clean: number},
 *   rebuild: {text: string, pending: number, done: number, degraded_groups: number},
 *   nodes: Server[]}} Status
 */

const POLL_MS = 2000;
const TIMEOUT_MS = 10000;
/** The charts widen from the first span to the second as samples arrive. */
const SPAN_MIN_MS = 60000;
const SPAN_MAX_MS = 300000;
/** @type {(keyof Rates)[]} */
const RATES = ["read", "written", "bfs_read", "bfs_written"];

/** @type {Map<number, Counters>} */
const lastCounters = new Map();
/** @type {({time: number} & Rates)[]} */
let samples = [];
/** The rebuilt bytes when no rebuild was last seen. The servers count since their start. */
let rebuiltBefore = 0;

/** @param {string} id */
function byId(id) {
  return /** @type {HTMLElement} */ (document.getElementById(id));
}

/** @param {string} tag @param {string} className @param {(Node | string)[]} children */
function element(tag, className, ...children) {
  const made = document.createElement(tag);
  made.className = className;
  made.append(...children);
  return made;
}

/** @param {string} tag @param {Record<string, string | number>} attributes */
function shape(tag, attributes, text = "") {
  const made = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, String(value));
  made.textContent = text;
  return made;
}

/** @param {number} bytes */
function size(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), units.length - 1);
  const value = bytes / 1024 ** power;
  return `${Number(value.toFixed(power > 0 && value < 100 ? 1 : 0))} ${units[power]}`;
}

/** @param {number} part @param {number} whole */
function percent(part, whole) {
  return whole > 0 ? (100 * part) / whole : 0;
}

/** @template T @param {T[]} items @param {(item: T) => number} value */
function sum(items, value) {
  return items.reduce((total, item) => total + value(item), 0);
}

/** @param {Status} status */
function showState(status) {
  document.title = `Burstbay: ${status.state}`;
  byId("state").textContent = status.state;
  byId("state").className = `badge ${status.state}`;
  const active = status.nodes.filter((node) => ["active", "draining"].includes(node.state));
  byId("about").textContent =
    `${active.length} of ${status.nodes.length} nodes active · ${status.geometry} parity · ` +
    `cluster ${status.cluster} · seen from node ${status.served_by}`;
  byId("notes").replaceChildren(
    ...status.problems.map((text) => element("li", `note ${status.state}`, text)),
    ...status.warnings.map((text) => element("li", "note warning", `warning: ${text}`)),
  );
}

/** @param {Status} status */
function showSpace(status) {
  const all = status.nodes.flatMap((node) => node.devices);
  const online = all.filter((device) => !["failed", "offline"].includes(device.state));
  const used = sum(online, (device) => device.used ?? 0);
  const capacity = sum(online, (device) => device.capacity);
  byId("capacity").textContent = `${size(used)} of ${size(capacity)} used`;
  byId("capacity-bar").style.width = `${percent(used, capacity)}%`;
  byId("capacity-detail").textContent = `${online.length} of ${all.length} devices online`;

  const { dirty, pending, clean } = status.bytes;
  const states = Object.entries({ dirty, pending, clean });
  const total = sum(states, ([, bytes]) => bytes);
  byId("data").textContent = `${size(total)} buffered`;
  for (const [state, bytes] of states) byId(state).style.width = `${percent(bytes, total)}%`;
  byId("data-detail").replaceChildren(
    ...states.map(([state, bytes]) => element("span", `key ${state}`, `${size(bytes)} ${state}`)),
  );
}

/** @param {Status} status */
function showRebuild({ rebuild, partitions }) {
  const isRunning = rebuild.pending > 0;
  rebuiltBefore = isRunning ? Math.min(rebuiltBefore, rebuild.done) : rebuild.done;
  const done = rebuild.done - rebuiltBefore;
  const isWhole = rebuild.degraded_groups === 0 && partitions.healthy === partitions.all;
  const progress = isRunning ? percent(done, done + rebuild.pending) : isWhole ? 100 : 0;
  byId("redundancy").textContent = isRunning
    ? `rebuilding, ${Math.floor(progress)} %`
    : isWhole ? "complete" : "reduced";
  byId("rebuild-bar").style.width = `${progress}%`;
  byId("rebuild-bar").className = isRunning ? "degraded" : "healthy";
  byId("rebuild").textContent =
    `rebuild ${rebuild.text} · ${rebuild.degraded_groups} degraded parity groups · ` +
    `${partitions.healthy} of ${partitions.all} partitions healthy`;
}

/** @param {Device} device */
function deviceTile(device) {
  const share = percent(device.used ?? 0, device.capacity);
  const fill = element("span", "");
  fill.style.width = `${share}%`;
  const label = device.state === "healthy" ? `${Math.round(share)} %` : device.state;
  const tile = element("div", `device ${device.state}`, `#${device.id} `, element("div", "bar", fill), label);
  const heat = device.celsius === null ? null : `${device.celsius} °C`;
  const lines = [`device ${device.id}: ${device.state}`, device.name, size(device.capacity), heat];
  tile.title = [...lines, ...device.warnings].filter(Boolean).join("\n");
  return tile;
}

/** @param {Server} node */
function nodeCard(node) {
  const badge = element("span", `badge ${node.state.replace(" ", "-")}`, node.state);
  const details = [node.address, node.role === "-" ? null : node.role, node.version];
  return element(
    "section",
    "node",
    element("h3", "", `node ${node.id}`, badge),
    element("p", "detail", details.filter(Boolean).join(" · ")),
    element("div", "devices", ...node.devices.map(deviceTile)),
  );
}

/** Adds the cluster's rates since the previous poll. @param {Server[]} nodes */
function addSample(nodes) {
  const sample = { time: Date.now(), read: 0, written: 0, bfs_read: 0, bfs_written: 0 };
  let isKnown = false;
  for (const { id, counters } of nodes) {
    const last = lastCounters.get(id);
    if (!counters) continue;
    lastCounters.set(id, counters);
    if (last?.incarnation !== counters.incarnation || counters.seconds <= last.seconds) continue;
    isKnown = true;
    for (const key of RATES) {
      sample[key] += Math.max(0, counters[key] - last[key]) / (counters.seconds - last.seconds);
    }
  }
  samples = samples.filter((old) => sample.time - old.time <= SPAN_MAX_MS);
  if (isKnown) samples.push(sample);
}

/** @param {string} name @param {keyof Rates} read @param {keyof Rates} written */
function drawChart(name, read, written) {
  const chart = byId(`${name}-chart`);
  const [left, right, top, bottom] = [72, chart.clientWidth - 4, 10, chart.clientHeight - 18];
  const now = Date.now();
  const span = Math.max(SPAN_MIN_MS, now - (samples[0]?.time ?? now));
  const peak = Math.max(2 ** 20, ...samples.flatMap((sample) => [sample[read], sample[written]]));
  const scale = 2 ** Math.ceil(Math.log2(peak));
  const y = (/** @type {number} */ rate) => bottom - ((bottom - top) * rate) / scale;
  const x = (/** @type {number} */ time) => right - ((right - left) * (now - time)) / span;
  const grid = [0, scale / 2, scale].flatMap((rate) => [
    shape("line", { x1: left, x2: right, y1: y(rate), y2: y(rate) }),
    shape("text", { x: left - 6, y: y(rate) + 4, "text-anchor": "end" }, `${size(rate)}/s`),
  ]);
  /** @type {[string, keyof Rates][]} */
  const series = [["read", read], ["written", written]];
  const lines = series.map(([kind, key]) => {
    const points = samples.map((sample) => `${x(sample.time)},${y(sample[key])}`);
    return shape("polyline", { class: kind, points: points.join(" ") });
  });
  chart.replaceChildren(
    ...grid,
    shape("text", { x: left, y: bottom + 15 }, `${Math.round(span / 1000)} s ago`),
    shape("text", { x: right, y: bottom + 15, "text-anchor": "end" }, "now"),
    ...lines,
  );
  const last = samples.at(-1);
  byId(`${name}-legend`).replaceChildren(
    ...series.map(([kind, key]) => element("span", `key ${kind}`, last ? `${size(last[key])}/s ${kind}` : kind)),
  );
}

function drawCharts() {
  drawChart("device", "read", "written");
  drawChart("bfs", "bfs_read", "bfs_written");
}

/** Shows that the figures are old. @param {string} why */
function showFailure(why) {
  document.title = "Burstbay: unknown";
  byId("state").textContent = "unknown";
  byId("state").className = "badge";
  byId("stale").textContent = `This page is not being updated (${why}). It keeps trying; other servers have the same page.`;
}

async function poll() {
  let isCurrent = false;
  try {
    const reply = await fetch("status.json", { signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (!reply.ok) throw new Error((await reply.text()).trim());
    /** @type {Status} */
    const status = await reply.json();
    showState(status);
    showSpace(status);
    showRebuild(status);
    byId("nodes").replaceChildren(...status.nodes.map(nodeCard));
    addSample(status.nodes);
    drawCharts();
    isCurrent = true;
  } catch (error) {
    showFailure(error instanceof Error ? error.message : String(error));
  }
  byId("stale").hidden = isCurrent;
  document.querySelector("main")?.classList.toggle("stale", !isCurrent);
  setTimeout(poll, POLL_MS);
}

window.addEventListener("resize", drawCharts);
poll();
