// The tables of jobs and quotas.

/** @import {Quota, Quotas, Rates, Status} from "./data.js" */
/** @import {Column} from "./table.js" */
import { byId, element, gauge } from "./dom.js";
import { count, latency, named, percent, share, size, throughput } from "./figures.js";
import { figure, table } from "./table.js";

/** @template T @param {string} name @param {(row: T) => ?string} of @returns {Column<T>} */
function nameColumn(name, of) {
  const cell = (/** @type {T} */ row) =>
    Object.assign(element("bdi", of(row) === null ? "detail" : "name", of(row) ?? "hidden"), { title: of(row) ?? "" });
  return { name, value: (row) => of(row) ?? "", cell };
}

/** @type {Column<{job: ?string, user: ?string, rates: Rates}>[]} */
const JOB_COLUMNS = [
  nameColumn("job", (row) => row.job),
  nameColumn("user", (row) => row.user),
  figure("read", (row) => row.rates.read_bytes, throughput),
  figure("written", (row) => row.rates.written_bytes, throughput),
  figure("ops/s", (row) => row.rates.operations, count),
  figure("read latency", (row) => row.rates.read_latency, latency),
  figure("write latency", (row) => row.rates.write_latency, latency),
  figure("from the buffer", (row) => row.rates.hit_percent, share),
];

/** @type {Column<Quota>[]} */
const QUOTA_COLUMNS = [
  nameColumn("group", (quota) => quota.group),
  figure("used", (quota) => percent(quota.used, quota.limit), (used) => gauge(used, used > 100 ? "warning" : "clean")),
  figure("limit", (quota) => quota.limit, size),
  figure("dirty", (quota) => quota.dirty, size),
];

const setJobs = table("jobs", JOB_COLUMNS);
const setQuotas = table("quotas", QUOTA_COLUMNS);

/** @param {Status} status */
export function showJobs({ jobs, counter_names, shows_names }) {
  setJobs(jobs.map((job) => ({ ...job, rates: named(counter_names, job.rates) })));
  const hint = shows_names ? "" : "Names are hidden on this page; bbadm top --by job has them.";
  byId("jobs-detail").textContent = jobs.length > 0 ? hint : "No job has done I/O in the last seconds.";
}

/** @param {Quotas} quotas */
export function showQuotas({ count, over, is_complete, fullest }) {
  setQuotas(fullest);
  const caveat = is_complete ? "" : " The count is incomplete.";
  byId("quotas-detail").textContent = count > 0 ? `${over} of ${count} above the limit.${caveat}` : "No quota is set.";
}
