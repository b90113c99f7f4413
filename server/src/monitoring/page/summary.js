// The top of the page: the state, the problems, the space and the background work.

/** @import {Note, Server, Status} from "./data.js" */
import { byId, element, update } from "./dom.js";
import { count, duration, isServing, percent, since, size, space, sum } from "./figures.js";

/** Further notes are folded away, so that they do not push the figures off the screen. */
const NOTES_SHOWN = 6;
/** More nodes that are down share one note. */
const DOWN_NOTES_MAX = 2;

/** The rebuilt bytes when no rebuild was last seen. The servers count since their start. */
let rebuiltBefore = 0;
/** The same for the rebalance. If one runs as the page is opened, its progress counts from then. */
let movedBefore = Number.POSITIVE_INFINITY;

/** Formats sorted numbers as "3, 7–9". @param {number[]} ids */
function ranges(ids) {
  const lasts = ids.filter((id, at) => ids[at + 1] !== id + 1);
  const firsts = ids.filter((id, at) => ids[at - 1] !== id - 1);
  return firsts.map((id, at) => (id === lasts[at] ? id : `${id}–${lasts[at]}`)).join(", ");
}

/** One text for several nodes that are down, with their failure domains. @param {Server[]} nodes */
function outage(nodes) {
  const text = `${nodes.length} nodes do not serve: ${ranges(nodes.map((node) => node.id))}`;
  const domains = [...new Set(nodes.flatMap((node) => node.domain ?? []))];
  return domains.length > 0 ? `${text} · in ${domains.join(", ")}` : text;
}

/** @param {Status} status */
function showNotes({ notes, nodes, time_ms }) {
  const item = (/** @type {string} */ level, /** @type {string} */ text) => {
    const parts = text.split("`").map((part, at) => (at % 2 ? element("code", "", part) : part));
    return element("li", `note ${level}`, element("strong", "", level), element("span", "", ...parts));
  };
  const down = notes.filter((note) => note.level === "down");
  const timeOf = (/** @type {Note} */ note) => nodes.find((node) => node.id === note.node)?.since_ms ?? [];
  const banners = (down.length > DOWN_NOTES_MAX ? [down] : down.map((note) => [note])).map((group) => {
    const [ids, times] = [group.flatMap((note) => note.node ?? []), group.flatMap(timeOf)];
    const text = group.length > 1 ? outage(nodes.filter((node) => ids.includes(node.id))) : group[0].text;
    return item("down", times.length > 0 ? `${text} · ${since(Math.min(...times), time_ms)}` : text);
  });
  const all = [...banners, ...notes.filter((note) => note.level !== "down").map((note) => item(note.level, note.text))];
  update(byId("notes"), all.slice(0, NOTES_SHOWN));
  update(byId("more-notes"), all.slice(NOTES_SHOWN));
  byId("more").hidden = all.length <= NOTES_SHOWN;
  byId("more-count").textContent = `${all.length - NOTES_SHOWN} more`;
}

/** @param {Status} status */
function showState(status) {
  document.title = `Burstbay: ${status.state}`;
  byId("state").textContent = status.state;
  byId("state").className = `badge ${status.state}`;
  const active = status.nodes.filter(isServing);
  byId("about").textContent =
    `${active.length} of ${status.nodes.length} nodes active · ${status.geometry} parity · ` +
    `cluster ${status.cluster} · seen from node ${status.served_by}` +
    (status.encryption ? ` · TLS ${status.encryption}` : "");
}

/** @param {Status} status */
function showSpace(status) {
  const { all, online, used, capacity } = space(status.nodes);
  const { sync, purge } = status.thresholds;
  byId("capacity").textContent = `${size(used)} of ${size(capacity)} used`;
  byId("capacity-bar").style.width = `${percent(used, capacity)}%`;
  byId("capacity-detail").textContent = `${online.length} of ${all.length} devices online`;
  byId("purge").textContent = purge < 0 ? "automatic purge is off" : `purges below ${purge} % free`;
  byId("purge-mark").hidden = purge < 0;
  byId("purge-mark").style.left = `${100 - purge}%`;
  const names = status.unpublished_names > 0 ? `${status.unpublished_names} unpublished names · ` : "";
  byId("sync").textContent =
    `${names}${size(status.bytes.pinned)} pinned · ${sync < 0 ? "automatic sync is off" : `syncs when ${sync} % of the buffer is dirty`}`;

  const age = status.unsynced_seconds;
  byId("unsynced").textContent = age === null ? "" : `the oldest unsynced data is ${duration(age * 1000)} old`;
  const unused = status.purged_age_seconds;
  byId("in-use").textContent =
    `${size(status.bytes.in_use)} in use${unused === null ? "" : ` · data is purged after ${duration(unused * 1000)} without use`}`;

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
function showRebuild({ rebuild, partitions, nodes, time_ms }) {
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
  const outages = nodes.flatMap((node) => (node.state === "down" && !node.maintenance ? (node.since_ms ?? []) : []));
  const waitMs = Math.min(...outages) + rebuild.after_seconds * 1000 - time_ms;
  const isDue = !isRunning && outages.length > 0 && rebuild.after_seconds >= 0 && waitMs > 0;
  const start = isDue ? `; starts in ${duration(waitMs)}` : "";
  byId("rebuild").textContent =
    `rebuild ${rebuild.text}${start}\n${count(rebuild.degraded_groups)} degraded parity groups\n` +
    `${partitions.healthy} of ${partitions.all} partitions healthy`;
}

/** @param {Status} status */
function showRebalance({ rebalance }) {
  const { state, text, pending, moved } = rebalance ?? { state: "unknown", text: "", pending: 0, moved: 0 };
  if (rebalance) movedBefore = state === "running" ? Math.min(movedBefore, moved) : moved;
  const done = Math.max(0, moved - movedBefore);
  byId("rebalance").textContent = state;
  byId("rebalance-bar").style.width = `${state === "balanced" ? 100 : percent(done, done + pending)}%`;
  byId("rebalance-bar").className = state === "balanced" ? "healthy" : "clean";
  byId("rebalance-detail").textContent = text.replace(/^\w+[:;] /, "");
}

/** @param {Status} status */
export function showSummary(status) {
  for (const show of [showState, showNotes, showSpace, showRebuild, showRebalance]) show(status);
}
