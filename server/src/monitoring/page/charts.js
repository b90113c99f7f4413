// The charts of the cluster's rates: the servers' history, and then this page's own polls.

/** @import {History, Rates} from "./data.js" */
import { byId, element, shape, update } from "./dom.js";
import { count, duration, latency, named, throughput } from "./figures.js";

const KEPT_MS = 3600000;
/** A line is interrupted between samples that are further apart. A hidden tab polls once a minute. */
const GAP_MS = 90000;

/** The three marks of an axis, for a peak. @type {Record<string, (peak: number) => number[]>} */
const AXES = {
  bytes: (peak) => [0, 0.5, 1].map((part) => part * 2 ** Math.ceil(Math.log2(Math.max(peak, 2 ** 20)))),
  count: (peak) => {
    const unit = 10 ** Math.floor(Math.log10(Math.max(peak, 10)));
    return [0, 0.5, 1].map((part) => part * unit * Math.max(1, Math.ceil(peak / unit)));
  },
  logarithmic: (peak) => [0, 1, 2].map((step) => 10 ** (step * Math.ceil(Math.log10(Math.max(peak, 100)) / 2))),
};

/** A series maps its label, which is also its class, to its rate. */
const CHARTS = [
  { id: "application", title: "Applications: throughput", axis: "bytes", format: throughput,
    series: { read: "read_bytes", written: "written_bytes" } },
  { id: "operation", title: "Applications: operations per second", axis: "count", format: count,
    series: { read: "reads", write: "writes", metadata: "metadata_calls" } },
  { id: "latency", title: "Applications: mean latency, log scale", axis: "logarithmic", format: latency,
    series: { read: "read_latency", write: "write_latency", fsync: "flush_latency", metadata: "metadata_latency" } },
  { id: "device", title: "Data devices, with parity", axis: "bytes", format: throughput,
    series: { read: "device_read_bytes", written: "device_written_bytes" } },
  { id: "bfs", title: "Backing file system", axis: "bytes", format: throughput,
    series: { read: "bfs_read_bytes", written: "bfs_written_bytes" } },
  { id: "cache", title: "Applications: source of reads", axis: "bytes", format: throughput,
    series: { buffer: "hit_bytes", BFS: "miss_bytes" } },
];

const period = /** @type {HTMLSelectElement} */ (byId("period"));
/** Oldest first. @type {{time: number, rates: Rates}[]} */
let samples = [];

/** @param {Rates} rates */
export function addSample(rates) {
  const time = Date.now();
  samples = [...samples.filter((old) => time - old.time <= KEPT_MS), { time, rates }];
}

/** Adds the time before the first sample. @param {History} history @param {string[]} names @param {number} end */
export function addHistory(history, names, end) {
  const all = history.map(({ age_ms, rates }) => ({ time: end - age_ms, rates: named(names, rates) }));
  samples = [...all.filter(({ time }) => time < (samples[0]?.time ?? end)), ...samples];
}

/** @param {typeof CHARTS[number]} chart */
function drawChart({ id, axis, format, series }) {
  const chart = byId(`${id}-chart`);
  const [left, right, top, bottom] = [66, chart.clientWidth - 4, 10, chart.clientHeight - 18];
  const now = Date.now();
  // The history of a young cluster is shorter than the period.
  const minutes = Math.max(1, Math.ceil((now - (samples[0]?.time ?? now)) / 60000));
  const span = Math.min(minutes, Number(period.value)) * 60000;
  const shown = samples.filter(({ time }) => now - time <= span);
  const values = shown.flatMap(({ rates }) => Object.values(series).map((key) => rates[key]));
  const marks = AXES[axis](Math.max(0, ...values.filter(Number.isFinite)));
  const height = (/** @type {number} */ value) => (axis === "logarithmic" ? Math.log(Math.max(value, 1)) : value);
  const y = (/** @type {number} */ value) => bottom - ((bottom - top) * height(value)) / height(marks[2]);
  const x = (/** @type {number} */ time) => right - ((right - left) * (now - time)) / span;
  const grid = marks.flatMap((mark) => [
    shape("line", { x1: left, x2: right, y1: y(mark), y2: y(mark) }),
    shape("text", { x: left - 6, y: y(mark) + 4, "text-anchor": "end" }, format(mark)),
  ]);
  const lines = Object.entries(series).map(([label, key]) => {
    const steps = shown.map(({ time, rates }, at) => {
      const point = `${x(time).toFixed(1)},${y(rates[key]).toFixed(1)}`;
      const continues = at > 0 && Number.isFinite(shown[at - 1].rates[key]) && time - shown[at - 1].time < GAP_MS;
      return !Number.isFinite(rates[key]) ? "" : continues ? `L${point}` : `M${point}h0`;
    });
    return shape("path", { class: label, d: steps.join("") });
  });
  chart.replaceChildren(
    ...grid,
    shape("text", { x: left, y: bottom + 15 }, `${duration(span)} ago`),
    shape("text", { x: right, y: bottom + 15, "text-anchor": "end" }, "now"),
    ...lines,
  );
  const last = shown.at(-1)?.rates ?? {};
  update(byId(`${id}-legend`), Object.entries(series).map(([label, key]) =>
    element("span", `key ${label}`, Number.isFinite(last[key]) ? `${format(last[key])} ${label}` : label)));
}

export function drawCharts() {
  for (const chart of CHARTS) drawChart(chart);
}

for (const { id, title } of CHARTS) {
  const legend = Object.assign(element("p", "detail"), { id: `${id}-legend` });
  const chart = shape("svg", { id: `${id}-chart`, role: "img", "aria-label": title });
  byId("charts").append(element("section", "", element("h3", "", title), legend, chart));
}
period.addEventListener("change", drawCharts);
window.addEventListener("resize", drawCharts);
