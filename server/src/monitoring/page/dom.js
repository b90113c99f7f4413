// Builds elements. Text from the server enters the page only as text nodes and attribute values,
// never as markup.

/** @param {string} id */
export function byId(id) {
  return /** @type {HTMLElement} */ (document.getElementById(id));
}

/** @param {string} tag @param {string} className @param {(Node | string)[]} children */
export function element(tag, className, ...children) {
  const made = document.createElement(tag);
  made.className = className;
  made.append(...children);
  return made;
}

/** @param {string} tag @param {Record<string, string | number>} attributes */
export function shape(tag, attributes, text = "") {
  const made = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, String(value));
  made.textContent = text;
  return made;
}

/**
 * Replaces only the children that differ, so that a selection or a tooltip survives an update.
 * @param {Element} parent @param {Element[]} children
 */
export function update(parent, children) {
  const before = [...parent.children];
  for (const old of before.slice(children.length)) old.remove();
  for (const [at, child] of children.entries()) {
    const old = before[at];
    if (!old) parent.append(child);
    else if (old.tagName === "TR" && old.className === child.className) update(old, [...child.children]);
    else if (!old.isEqualNode(child)) old.replaceWith(child);
  }
}

/** A bar with its percentage. @param {number} percent */
export function gauge(percent, tone = "clean") {
  const fill = element("span", tone);
  fill.style.width = `${Math.min(Math.round(percent), 100)}%`;
  return element("span", "gauge", element("span", "bar", fill), `${Math.round(percent)} %`);
}
