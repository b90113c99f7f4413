// The table of the latest events.

/** @import {ClusterEvent, Status} from "./data.js" */
/** @import {Column} from "./table.js" */
import { byId, element } from "./dom.js";
import { clock } from "./figures.js";
import { table } from "./table.js";

/** @type {Record<string, string>} */
const TONES = {
  down: "failed", lost: "failed", eject: "warning", failover: "warning", fence: "warning",
  impairment: "warning", restore: "warning", up: "healthy", join: "healthy",
};

/** @type {Column<ClusterEvent>[]} */
const COLUMNS = [
  { name: "time", value: (event) => event.time_ms, cell: (event) => clock(event.time_ms) },
  { name: "kind", value: (event) => event.kind, cell: ({ kind }) => element("span", `key ${TONES[kind] ?? "offline"}`, kind) },
  { name: "subject", value: (event) => event.node, cell: (event) => (event.node ? `node ${event.node}` : "") },
  { name: "event", kind: "prose", value: (event) => event.text,
    cell: ({ text, cause }) => element("span", "", text, element("span", "detail", cause && ` · ${cause}`)) },
];

const setEvents = table("events", COLUMNS);

/** @param {Status} status */
export function showEvents({ events }) {
  if (events) setEvents(events);
  byId("events-detail").textContent = !events ? "No Raft voter has sent its events." : events.length > 0 ? "" : "None yet.";
}
