// Computes and formats figures. NaN stands for an unknown one.

/** @import {Rates, Server} from "./data.js" */

/** @param {number} value @param {number} base @param {string[]} units */
function scaled(value, base, units) {
  const power = Math.min(Math.floor(Math.log(Math.max(value * 1.0005, 1)) / Math.log(base)), units.length - 1);
  const shown = value / base ** power;
  return Number.isFinite(value) ? `${Number(shown.toFixed(shown < 100 ? 1 : 0))}${units[power]}` : "–";
}

const SIZES = [" B", " KiB", " MiB", " GiB", " TiB", " PiB"];

/** @param {number} bytes */
export const size = (bytes) => scaled(Math.round(bytes), 1024, SIZES);
/** @param {number} bytes */
export const throughput = (bytes) => (Number.isFinite(bytes) ? `${size(bytes)}/s` : "–");
/** @param {number} value */
export const count = (value) => scaled(value, 1000, ["", "k", "M", "G"]);
/** @param {number} us */
export const latency = (us) => scaled(us, 1000, [" µs", " ms", " s"]);
/** @param {number} value */
export const share = (value) => (Number.isFinite(value) ? `${Math.round(value)} %` : "–");
/** @param {number} part @param {number} whole */
export const percent = (part, whole) => (whole > 0 ? (100 * part) / whole : 0);

/** @param {number} ms */
export function duration(ms) {
  const seconds = Math.max(0, Math.round(ms / 1000));
  if (seconds < 120) return `${seconds} s`;
  if (seconds < 7200) return `${Math.floor(seconds / 60)} min`;
  return seconds < 172800 ? `${Math.floor(seconds / 3600)} h` : `${Math.floor(seconds / 86400)} days`;
}

/** The local time, with the date unless it is today. @param {number} ms */
export function clock(ms) {
  // This locale has the order of ISO 8601.
  const [date, time] = new Date(ms).toLocaleString("sv-SE").split(" ");
  return date === new Date().toLocaleDateString("sv-SE") ? time : `${date} ${time}`;
}

/** @param {number} ms @param {number} now */
export const since = (ms, now) => `since ${clock(ms)} (${duration(now - ms)})`;

/** @template T @param {T[]} items @param {(item: T) => number} value */
export function sum(items, value) {
  return items.reduce((total, item) => total + value(item), 0);
}

/** Names a list of rates, and adds the means. @param {string[]} names @param {number[]} values @returns {Rates} */
export function named(names, values) {
  const of = Object.fromEntries(names.map((name, at) => [name, values[at]]));
  return {
    ...of,
    read_latency: of.read_us / of.timed_reads,
    write_latency: of.write_us / of.timed_writes,
    flush_latency: of.flush_us / of.timed_flushes,
    metadata_latency: of.metadata_us / of.timed_metadata,
    hit_percent: (100 * of.hit_bytes) / (of.hit_bytes + of.miss_bytes),
    operations: of.reads + of.writes + of.metadata_calls,
    device_operations: of.device_reads + of.device_writes,
    device_latency: (of.device_read_us + of.device_write_us) / (of.device_reads + of.device_writes),
  };
}

/** @param {Server} node */
export const isServing = (node) => ["active", "draining", "impaired"].includes(node.state);

/** The space of the devices that are online. @param {Server[]} nodes */
export function space(nodes) {
  const all = nodes.flatMap((node) => node.devices);
  const online = all.filter((device) => !["failed", "offline"].includes(device.state));
  const [used, capacity] = [sum(online, (device) => device.used ?? 0), sum(online, (device) => device.capacity)];
  return { all, online, used, capacity, percent: (100 * used) / capacity };
}
