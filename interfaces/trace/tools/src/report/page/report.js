// Fills the page from its data.

import { add, byId, bytes, count, duration, legend, moment, quantity } from "./format.js";
import { Plot, roundTicks } from "./plot.js";

/** @import { Axis, Box, Span } from "./plot.js" */
/** @typedef {{calls: number, bytes: number, seconds: number, failed: number}} Sums */
/** @typedef {{operations: Record<string, Sums>}} Owner */
/** @typedef {{from_bytes: number, reads: number, writes: number}} SizeRow */
/** @typedef {{host: string, probe: string, unit: string, name: string, points: number[][]}} Series */
/**
 * @typedef {Owner & {
 *   headline: string, seconds: number, start_ms: number, warnings: string[], has_only_sums: boolean,
 *   findings: {text: string, remedy: string, file: string | null}[], sizes: SizeRow[],
 *   files: (Owner & {path: string, processes: number})[], file_count: number, process_count: number,
 *   processes: (Owner & {host: string, pid: number, rank: number | null, program: string, seconds: number})[],
 *   plots: {files: {path: string, marks: number[], sizes: SizeRow[]}[], rows: string[], timeline: number[],
 *     series: Series[], series_left_out: number},
 *   extents: {path: string, count: number, points: number[][]}[]
 * }} Data
 */
/** @template T @typedef {[string, (row: T) => string | number, ((value: number) => string)?]} Column */

/** @type {Data} */
const data = JSON.parse(byId("data").textContent ?? "");
/** The kinds of marks in plots.rs, and the order in which they are drawn. @type {[string, string][]} */
const KINDS = [
  ["read", "#0072b2"],
  ["write", "#d55e00"],
  ["other call", "#6b7280"],
  ["cache load", "#009e73"],
  ["cache write-back", "#cc79a7"],
  ["in the cache", "#d9dde4"],
];
const DEPTHS = [4, 4, 3, 2, 2, 1];
const COLOURS = ["#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#1d2430", "#8b6f47"];
const ROWS_SHOWN = 500;
const WHOLE_NS = Math.max(1000, data.seconds * 1e9);

/** @type {Axis} */
const time = { span: [0, WHOLE_NS], ticks: (span) => roundTicks(span, 8, false, moment) };
/** @type {Set<Plot>} */
const timed = new Set();
/** @type {{plot: Plot, whole: Span} | null} */
let shownFile = null;

/** @param {Span} span */
function zoom([low, high]) {
  const start = Math.max(0, Math.min(low, WHOLE_NS - 100));
  time.span = [start, Math.max(start + 100, Math.min(high, WHOLE_NS))];
  byId("window").textContent = time.span.map((it) => moment(it, (time.span[1] - start) / 200)).join(" to ");
  for (const plot of timed) plot.draw();
}

function showAll() {
  if (shownFile) shownFile.plot.y.span = shownFile.whole;
  zoom([0, WHOLE_NS]);
}

/** @param {number} factor */
function scaleTime(factor) {
  const [middle, half] = [(time.span[0] + time.span[1]) / 2, (time.span[1] - time.span[0]) / 2];
  zoom([middle - half * factor, middle + half * factor]);
}

/** @param {Element} parent @param {string} label @param {number} height @param {Axis} y @param {Box[]} boxes */
function timedPlot(parent, label, height, y, boxes) {
  const plot = new Plot(parent, label, height, time, y, boxes);
  plot.onDrag((x, offsets) => {
    if (offsets && shownFile?.plot === plot) plot.y.span = offsets;
    zoom(x);
  }, showAll);
  timed.add(plot);
  return plot;
}

/** @param {number[]} numbers seven per mark, as in marks.rs */
function marksOf(numbers) {
  const marks = Array.from({ length: numbers.length / 7 }, (_, at) => {
    const [kind, start, ns, low, height, calls, amount] = numbers.slice(at * 7, at * 7 + 7);
    const what = () => `${count(calls)} × ${KINDS[kind][0]} at ${moment(start, 1000)}, over ${duration(ns / 1e9)}`;
    return { kind, x: /** @type {Span} */ ([start, start + ns]), low, height, calls, amount, what };
  });
  return marks.sort((one, other) => DEPTHS[one.kind] - DEPTHS[other.kind]);
}

/** @param {Element} parent @param {{kind: number}[]} marks */
function legendOfKinds(parent, marks) {
  legend(parent, KINDS.filter((_, kind) => marks.some((it) => it.kind === kind)));
}

/** @param {string} title @param {SizeRow[]} rows */
function showSizes(title, rows) {
  const parent = add(byId("sizes"), "div");
  add(parent, "h3", title);
  const boxes = rows.flatMap((row, at) =>
    [row.reads, row.writes].map((calls, kind) => {
      const tip = () => `${count(calls)} × ${KINDS[kind][0]} of ${bytes(row.from_bytes)} to under ${bytes(row.from_bytes * 2)}`;
      const left = at + 0.08 + kind * 0.42;
      return /** @type {Box} */ ({ x: [left, left + 0.42], y: [0, calls], colour: KINDS[kind][1], tip });
    }),
  );
  const step = Math.ceil(rows.length / 7);
  /** @type {Axis["ticks"]} */
  const ticks = () => rows.flatMap((row, at) => (at % step ? [] : [[at + 0.5, bytes(row.from_bytes)]]));
  const top = Math.max(1, ...boxes.map((it) => it.y[1]));
  /** @type {Axis} */
  const y = { span: [0, top], ticks: (span) => roundTicks(span, Math.min(4, top), false, count) };
  new Plot(parent, `Request sizes of ${title}`, 150, { span: [0, rows.length], ticks }, y, boxes.filter((it) => it.y[1] > 0));
  legend(parent, KINDS.slice(0, 2));
}

/** @param {number} index */
function showFile(index) {
  const [file, parent] = [data.plots.files[index], byId("file-plot")];
  /** @type {HTMLSelectElement} */ (byId("file")).selectedIndex = index;
  if (shownFile) timed.delete(shownFile.plot);
  parent.replaceChildren();
  const marks = marksOf(file.marks);
  const boxes = marks.map(({ kind, x, low, height, amount, what }) => {
    const tip = () => `${what()}\n${bytes(amount)} at offset ${count(low)}`;
    return /** @type {Box} */ ({ x, y: [low, low + height], colour: KINDS[kind][1], tip });
  });
  /** @type {Span} */
  const whole = [0, boxes.reduce((top, it) => Math.max(top, it.y[1]), 1)];
  /** @type {Axis} */
  const y = { span: whole, ticks: (span) => roundTicks(span, 8, true, bytes) };
  shownFile = { plot: timedPlot(parent, `Offsets of ${file.path} against time`, 320, y, boxes), whole };
  legendOfKinds(parent, marks);
  byId("merged").textContent = marks.some((it) => it.calls > 1)
    ? "A rectangle can stand for several calls. For single calls, make the report again with --from and --to."
    : "";
  byId("sizes").children[1]?.remove();
  showSizes(file.path, file.sizes);
}

function showTimeline() {
  const [{ rows }, parent] = [data.plots, byId("timeline")];
  const marks = marksOf(data.plots.timeline);
  const boxes = marks.map(({ kind, x, low, amount, what }) => {
    const tip = () => `${rows[low]}: ${what()}\n${duration(amount / 1e9)} in the calls`;
    const alpha = 0.3 + 0.7 * Math.min(1, amount / (x[1] - x[0] || 1));
    return /** @type {Box} */ ({ x, y: [low + 0.15, low + 0.85], colour: KINDS[kind][1], alpha, tip });
  });
  const step = rows.length > 40 ? 2 : 1;
  /** @type {Axis} */
  const y = { span: [rows.length, 0], ticks: () => rows.flatMap((it, at) => (at % step ? [] : [[at + 0.5, it]])) };
  timedPlot(parent, "The calls of each rank or process", 30 + rows.length * (step > 1 ? 7 : 18), y, boxes);
  legendOfKinds(parent, marks);
}

function showProbes() {
  /** @type {Map<string, Series[]>} */
  const charts = new Map();
  for (const series of data.plots.series) {
    const topic = /^(Dirty|Writeback)$/.test(series.name) ? ", unwritten data" : "";
    const title = `${series.probe} on ${series.host}${topic} (${series.unit})`;
    charts.set(title, [...(charts.get(title) ?? []), series]);
  }
  const parent = byId("probes");
  for (const [title, all] of charts) {
    const { unit } = all[0];
    // A lone series of writes must not get the colour of reads.
    const first = Number(/writ|sent/.test(all[0].name));
    const boxes = all.flatMap(({ name, points }, at) =>
      points.flatMap(([start, ns, value]) => {
        const box = { x: [start, start + ns], colour: COLOURS[(first + at) % COLOURS.length], tip: () => `${name}: ${quantity(value, unit)}` };
        return /** @type {Box[]} */ ([{ ...box, y: [0, value], alpha: 0.1 }, { ...box, y: [value, value] }]);
      }),
    );
    boxes.sort((one, other) => (one.alpha ?? 1) - (other.alpha ?? 1));
    const top = boxes.reduce((most, it) => Math.max(most, it.y[1]), 1) * 1.05;
    /** @type {Axis} */
    const y = { span: [0, top], ticks: (span) => roundTicks(span, 3, unit[0] === "B", (it) => quantity(it, unit)) };
    add(parent, "h3", title);
    timedPlot(parent, title, 110, y, boxes);
    legend(parent, all.map(({ name }, at) => [name, COLOURS[(first + at) % COLOURS.length]]));
  }
  if (data.plots.series_left_out > 0) {
    add(parent, "p", `${count(data.plots.series_left_out)} more figures are in the export to CSV.`, "hint");
  }
}

function showExtents() {
  for (const { path, count: all, points } of data.extents) {
    const boxes = points.map(([at, physical, length, device]) => {
      const tip = () => `extent ${at}: ${bytes(length)} at ${count(physical)} on device ${device}`;
      return /** @type {Box} */ ({ x: [at, at + 1], y: [physical, physical + length], colour: COLOURS[device % COLOURS.length], tip });
    });
    add(byId("extents"), "h3", `${path}: physical position against the number of the extent, for ${count(all)} extents`);
    /** @type {Axis} */
    const x = { span: [0, all], ticks: (span) => roundTicks(span, Math.min(8, all), false, count) };
    const ends = boxes.flatMap((it) => it.y);
    /** @type {Axis} */
    const y = { span: [Math.min(...ends), Math.max(...ends)], ticks: (span) => roundTicks(span, 5, true, bytes) };
    if (all > 0) new Plot(byId("extents"), `Extents of ${path}`, 220, x, y, boxes);
  }
}

/** Shows a file's name, as a link to its plot if it has one. @param {Element} parent @param {string} path */
function addFileName(parent, path, text = path) {
  const index = data.plots.files.findIndex((it) => it.path === path);
  if (index < 0) return parent.append(text === path ? text : "");
  add(parent, "button", text).addEventListener("click", () => {
    showFile(index);
    byId("over-time").scrollIntoView();
  });
}

/**
 * A table that a click on a heading sorts. A column without a format is text, which the filter searches.
 * @template T
 * @param {string} id @param {T[]} rows @param {number} total @param {Column<T>[]} columns
 */
function showTable(id, rows, total, columns) {
  const section = byId(id);
  section.hidden = rows.length === 0;
  const filter = add(add(section, "label", "Filter "), "input");
  const table = add(add(section, "div", "", "scroll"), "table");
  const [heading, body, note] = [add(add(table, "thead"), "tr"), add(table, "tbody"), add(section, "p", "", "hint")];
  const fill = () => {
    const wanted = filter.value.toLowerCase();
    const texts = columns.filter((it) => !it[2] || it[2] === String);
    const found = rows.filter((row) => texts.some(([, get]) => String(get(row)).toLowerCase().includes(wanted)));
    body.replaceChildren();
    for (const row of found.slice(0, ROWS_SHOWN)) {
      const line = add(body, "tr");
      for (const [name, get, format] of columns) {
        const value = get(row);
        const cell = add(line, "td", "", format ? "" : "text");
        if (name === "File") addFileName(cell, String(value));
        else cell.append(format && typeof value === "number" ? format(value) : String(value));
      }
    }
    const rest = total > rows.length ? ` The page has the ${count(rows.length)} with the most time; the export to CSV has all.` : "";
    note.textContent = `${count(Math.min(found.length, ROWS_SHOWN))} of ${count(total)} rows.${rest}`;
  };
  for (const [name, get, format] of columns) {
    const cell = add(heading, "th", "", format ? "" : "text");
    add(cell, "button", name).addEventListener("click", () => {
      const descends = cell.ariaSort ? cell.ariaSort === "ascending" : Boolean(format);
      for (const other of Array.from(heading.children)) other.removeAttribute("aria-sort");
      cell.ariaSort = descends ? "descending" : "ascending";
      rows.sort((one, other) => (Number(get(one) > get(other)) - Number(get(one) < get(other))) * (descends ? -1 : 1));
      fill();
    });
  }
  filter.addEventListener("input", fill);
  fill();
}

/** @param {keyof Sums} key @param {(name: string) => boolean} isSelected @returns {(row: Owner) => number} */
function sumOf(key, isSelected) {
  return (row) => Object.entries(row.operations).reduce((sum, [name, it]) => sum + (isSelected(name) ? it[key] : 0), 0);
}

function showTables() {
  /** @param {string} name */
  const isCall = (name) => !name.startsWith("cache_");
  /** @type {Column<Owner>[]} */
  const sums = [
    ["Opens", sumOf("calls", (it) => it === "open"), count],
    ["Reads", sumOf("calls", (it) => it === "read"), count],
    ["Read", sumOf("bytes", (it) => it === "read"), bytes],
    ["Writes", sumOf("calls", (it) => it === "write"), count],
    ["Written", sumOf("bytes", (it) => it === "write"), bytes],
    ["Other", sumOf("calls", (it) => isCall(it) && !["open", "read", "write"].includes(it)), count],
    ["Failed", sumOf("failed", isCall), count],
    ["Time", sumOf("seconds", isCall), duration],
  ];
  showTable("files", data.files, data.file_count, [["File", (it) => it.path], ["Processes", (it) => it.processes, count], ...sums]);
  showTable("processes", data.processes, data.process_count, [
    ["Program", (it) => it.program],
    ["Host", (it) => it.host],
    ["PID", (it) => it.pid, String],
    ["Rank", (it) => it.rank ?? "", String],
    ["Lifetime", (it) => it.seconds, duration],
    ...sums,
  ]);
  const calls = Object.entries(data.operations).sort((one, other) => other[1].seconds - one[1].seconds);
  showTable("calls", calls, calls.length, [
    ["Call", (it) => it[0]],
    ["Count", (it) => it[1].calls, count],
    ["Bytes", (it) => it[1].bytes, bytes],
    ["Failed", (it) => it[1].failed, count],
    ["Time", (it) => it[1].seconds, duration],
  ]);
}

function showFindings() {
  const start = data.start_ms > 0 ? `; started ${new Date(data.start_ms).toLocaleString()}` : "";
  byId("headline").textContent = data.headline + start;
  for (const warning of data.warnings) add(byId("warnings"), "li", `Warning: ${warning}`);
  for (const { text, remedy, file } of data.findings) {
    const item = add(byId("findings"), "li");
    const line = add(item, "p", `${text} `);
    if (file) addFileName(line, file, "Show");
    const advice = add(item, "p", "", "remedy");
    for (const [at, part] of remedy.split("`").entries()) add(advice, at % 2 ? "code" : "span", part);
  }
  if (data.findings.length + data.extents.length === 0) add(byId("findings"), "li", "The trace has no calls on files.");
  if (data.has_only_sums) add(byId("findings"), "li", "The plots of calls need a trace with detail 2.");
}

function main() {
  const { files, timeline, series } = data.plots;
  showFindings();
  const parts = { file: files, timeline, probes: series, sizes: data.sizes, extents: data.extents };
  for (const [name, list] of Object.entries(parts)) byId(`${name}-section`).hidden = list.length === 0;
  byId("over-time").hidden = timeline.length + series.length === 0;
  showSizes("All files", data.sizes);
  const choice = /** @type {HTMLSelectElement} */ (byId("file"));
  for (const { path } of files) add(choice, "option", path);
  choice.addEventListener("change", () => showFile(choice.selectedIndex));
  if (files.length > 0) showFile(0);
  showTimeline();
  showProbes();
  showExtents();
  showTables();
  byId("zoom-in").addEventListener("click", () => scaleTime(0.5));
  byId("zoom-out").addEventListener("click", () => scaleTime(2));
  byId("zoom-reset").addEventListener("click", showAll);
  showAll();
}

main();
