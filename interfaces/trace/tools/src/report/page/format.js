// Numbers as text, and elements.

/** @param {number} value @returns {string} */
function threeDigits(value) {
  return String(Math.abs(value) >= 100 ? Math.round(value) : Number(value.toPrecision(3)));
}

/** @param {number} value @param {number} [step] the difference that must be visible @returns {string} */
export function bytes(value, step) {
  const power = Math.max(0, Math.min(6, Math.floor(Math.log2(value || 1) / 10)));
  const scaled = value / 1024 ** power;
  const decimals = step ? Math.min(9, Math.max(0, Math.ceil(Math.log10(1024 ** power / step)) + 1)) : 0;
  const number = step ? Number(scaled.toFixed(decimals)) : threeDigits(scaled);
  return `${number} ${["B", "KiB", "MiB", "GiB", "TiB", "PiB", "EiB"][power]}`;
}

/** @param {number} seconds @returns {string} */
export function duration(seconds) {
  if (seconds === 0 || seconds >= 1) return `${threeDigits(seconds)} s`;
  return seconds >= 1e-3 ? `${threeDigits(seconds * 1e3)} ms` : `${threeDigits(seconds * 1e6)} µs`;
}

/** A time on the axis. @param {number} ns @param {number} stepNs @returns {string} */
export function moment(ns, stepNs) {
  return `${(ns / 1e9).toFixed(Math.min(9, Math.max(0, Math.ceil(-Math.log10(stepNs / 1e9)))))} s`;
}

/** @param {number} value @returns {string} */
export function count(value) {
  return value.toLocaleString("en-US");
}

/** @param {number} value @param {string} unit @returns {string} */
export function quantity(value, unit) {
  if (unit === "B" || unit === "B/s") return bytes(value) + unit.slice(1);
  return threeDigits(value) + (unit === "1/s" ? "/s" : ` ${unit}`);
}

/**
 * Appends an element. A text from the trace never becomes markup.
 * @template {keyof HTMLElementTagNameMap} T
 * @param {Element} parent @param {T} tag @param {string} [text] @param {string} [className]
 * @returns {HTMLElementTagNameMap[T]}
 */
export function add(parent, tag, text = "", className = "") {
  const element = parent.appendChild(document.createElement(tag));
  element.textContent = text;
  element.className = className;
  return element;
}

/** @param {string} id @returns {HTMLElement} */
export function byId(id) {
  return /** @type {HTMLElement} */ (document.getElementById(id));
}

/** @param {Element} parent @param {[string, string][]} entries each name and its colour */
export function legend(parent, entries) {
  const line = add(parent, "p", "", "legend");
  for (const [name, colour] of entries) {
    const entry = add(line, "span");
    add(entry, "span", "", "swatch").style.background = colour;
    entry.append(name);
  }
}
