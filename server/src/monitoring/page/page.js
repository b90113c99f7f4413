// Polls the server, and passes its documents to the parts of the page.

/** @import {Status} from "./data.js" */
import { addHistory, addSample, drawCharts } from "./charts.js";
import { byId } from "./dom.js";
import { showEvents } from "./events.js";
import { showNodes } from "./nodes.js";
import { showSummary } from "./summary.js";
import { showJobs, showQuotas } from "./usage.js";

const POLL_MS = 2000;
const SLOW_POLL_MS = 10000;
const TIMEOUT_MS = 10000;

let wantsHistory = true;

/** The token comes in the fragment, which no server or proxy sees. The page's links replace that. */
function token() {
  const given = /^#token=([0-9a-f]+)$/i.exec(location.hash)?.[1];
  if (given) sessionStorage.setItem("token", given);
  return sessionStorage.getItem("token");
}

/** @param {string} path */
async function get(path) {
  const headers = new Headers();
  if (token()) headers.set("Authorization", `Bearer ${token()}`);
  const reply = await fetch(path, { headers, signal: AbortSignal.timeout(TIMEOUT_MS) });
  byId("locked").hidden = reply.status !== 401;
  if (!reply.ok) throw new Error((await reply.text()).trim());
  return reply.json();
}

/** Shows that the figures are old. @param {string} why */
function showFailure(why) {
  document.title = "Burstbay: unknown";
  byId("state").textContent = "unknown";
  byId("state").className = "badge";
  byId("stale").textContent = `This page is not being updated (${why}). It keeps trying; other servers have the same page.`;
}

/** Loads the history once. After a failure, the next poll tries again. @param {Status} status */
async function loadHistory(status) {
  wantsHistory = false;
  const clockOffset = Date.now() - status.time_ms;
  try {
    const { time_ms, periods } = await get("history.json");
    addHistory(periods, status.counter_names, time_ms + clockOffset);
    drawCharts();
  } catch {
    wantsHistory = true;
  }
}

async function pollQuotas() {
  try {
    showQuotas(await get("quotas.json"));
  } catch {
    byId("quotas-detail").textContent = "Not being updated.";
  }
  setTimeout(pollQuotas, SLOW_POLL_MS);
}

async function poll() {
  let isCurrent = false;
  try {
    /** @type {Status} */
    const status = await get("status.json");
    if (wantsHistory) loadHistory(status);
    showSummary(status);
    showEvents(status);
    showJobs(status);
    const rates = showNodes(status);
    if (rates) addSample(rates);
    drawCharts();
    isCurrent = true;
  } catch (error) {
    showFailure(error instanceof Error ? error.message : String(error));
  }
  byId("stale").hidden = isCurrent || !byId("locked").hidden;
  document.querySelector("main")?.classList.toggle("stale", !isCurrent);
  setTimeout(poll, POLL_MS);
}

poll();
pollQuotas();
