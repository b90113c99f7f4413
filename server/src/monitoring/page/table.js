// A table that is sorted by a click on a heading.

import { byId, element, update } from "./dom.js";

/**
 * `value` sorts the column, and is shown unless `cell` is given.
 * @template T
 * @typedef {{name: string, kind?: string, value: (row: T) => number | string,
 *   cell?: (row: T) => Node | string}} Column
 */

const COLLATOR = new Intl.Collator("en", { numeric: true });

/**
 * @template T @param {string} name @param {(row: T) => number} value
 * @param {(value: number) => Node | string} format @returns {Column<T>}
 */
export function figure(name, value, format) {
  return { name, kind: "number", value, cell: (row) => (Number.isFinite(value(row)) ? format(value(row)) : "–") };
}

/** Unknown figures come last. @param {number | string} a @param {number | string} b @param {number} direction */
function compare(a, b, direction) {
  if (typeof a === "string" || typeof b === "string") return direction * COLLATOR.compare(`${a}`, `${b}`);
  return Number(Number.isFinite(b)) - Number(Number.isFinite(a)) || direction * (a - b) || 0;
}

/**
 * Builds the table `id`, and returns the function that sets its rows.
 * @template T @param {string} id @param {Column<T>[]} columns @param {(row: T) => string} classOf
 */
export function table(id, columns, classOf = () => "") {
  const body = element("tbody", "");
  /** @type {T[]} */
  let rows = [];
  /** @type {Column<T> | undefined} */
  let sorted;
  let direction = 1;
  const draw = () => {
    const value = sorted?.value ?? (() => 0);
    const ordered = [...rows].sort((a, b) => compare(value(a), value(b), direction));
    const cells = (/** @type {T} */ row) =>
      columns.map((column) => element("td", column.kind ?? "", column.cell?.(row) ?? `${column.value(row)}`));
    update(body, ordered.map((row) => element("tr", classOf(row), ...cells(row))));
  };
  const headings = columns.map((column) => element("th", column.kind ?? "", element("button", "", column.name)));
  for (const [at, column] of columns.entries()) {
    headings[at].addEventListener("click", () => {
      direction = sorted === column ? -direction : column.kind === "number" ? -1 : 1;
      sorted = column;
      for (const heading of headings) heading.removeAttribute("aria-sort");
      headings[at].setAttribute("aria-sort", direction > 0 ? "ascending" : "descending");
      draw();
    });
  }
  byId(id).append(element("thead", "", element("tr", "", ...headings)), body);
  return (/** @type {T[]} */ given) => {
    rows = given;
    byId(id).hidden = rows.length === 0;
    draw();
  };
}
