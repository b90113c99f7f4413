// A canvas with two axes, rectangles in it, a tooltip and zoom.

import { add, byId } from "./format.js";

/** @typedef {[number, number]} Span */
/** @typedef {{x: Span, y: Span, colour: string, alpha?: number, tip: () => string}} Box */
/** @typedef {{span: Span, ticks: (span: Span) => [number, string][]}} Axis */

const MARGIN = { left: 104, right: 36, top: 8, bottom: 22 };

/**
 * About `wanted` round values.
 * @param {Span} span @param {number} wanted @param {boolean} isBinary
 * @param {(value: number, step: number) => string} label
 * @returns {[number, string][]}
 */
export function roundTicks([low, high], wanted, isBinary, label) {
  const rough = Math.max((high - low) / wanted, isBinary ? 1 : 1e-9);
  const decade = 10 ** Math.floor(Math.log10(rough));
  const decimal = [1, 2, 5, 10].map((it) => it * decade).find((it) => it >= rough) ?? rough;
  const step = isBinary ? 2 ** Math.ceil(Math.log2(rough)) : decimal;
  const first = Math.ceil(low / step);
  const length = Math.min(50, Math.floor(high / step) - first + 1);
  return Array.from({ length }, (_, at) => [(first + at) * step, label((first + at) * step, step)]);
}

export class Plot {
  /**
   * @param {Element} parent @param {string} label @param {number} height
   * @param {Axis} x @param {Axis} y @param {Box[]} boxes
   */
  constructor(parent, label, height, x, y, boxes) {
    this.x = x;
    this.y = y;
    this.boxes = boxes;
    /** The rectangle that is being dragged, in pixels. @type {{x: Span, y: Span} | null} */
    this.selection = null;
    this.canvas = add(parent, "canvas");
    this.canvas.style.height = `${height}px`;
    this.canvas.setAttribute("role", "img");
    this.canvas.setAttribute("aria-label", label);
    this.canvas.addEventListener("pointermove", (event) => this.showTip(event));
    this.canvas.addEventListener("pointerleave", () => {
      byId("tip").hidden = true;
    });
    new ResizeObserver(() => this.draw()).observe(this.canvas);
  }

  /** The pixels of the axes' ends. @returns {{x: Span, y: Span}} */
  frame() {
    const { clientWidth, clientHeight } = this.canvas;
    return { x: [MARGIN.left, clientWidth - MARGIN.right], y: [clientHeight - MARGIN.bottom, MARGIN.top] };
  }

  /** @param {Span} from @param {Span} to @returns {(value: number) => number} */
  static scale(from, to) {
    return (value) => to[0] + ((value - from[0]) / (from[1] - from[0] || 1)) * (to[1] - to[0]);
  }

  /**
   * Calls `visit` with each visible box and its pixels. A box has at least two in each direction.
   * @param {(box: Box, left: number, top: number, width: number, height: number) => void} visit
   */
  visible(visit) {
    const frame = this.frame();
    const [toX, toY] = [Plot.scale(this.x.span, frame.x), Plot.scale(this.y.span, frame.y)];
    for (const box of this.boxes) {
      const left = Math.max(toX(box.x[0]), frame.x[0]);
      const right = Math.min(toX(box.x[1]), frame.x[1]);
      const [one, other] = [toY(box.y[0]), toY(box.y[1])];
      const top = Math.max(Math.min(one, other), frame.y[1]);
      const bottom = Math.min(Math.max(one, other), frame.y[0]);
      if (left <= right && top <= bottom) {
        const height = Math.max(2, bottom - top);
        visit(box, left, bottom - height, Math.max(2, right - left), height);
      }
    }
  }

  draw() {
    const { canvas } = this;
    const [frame, context] = [this.frame(), canvas.getContext("2d")];
    if (!context || canvas.clientWidth === 0) return;
    [canvas.width, canvas.height] = [canvas.clientWidth * devicePixelRatio, canvas.clientHeight * devicePixelRatio];
    context.scale(devicePixelRatio, devicePixelRatio);
    context.font = "12px system-ui, sans-serif";
    context.textBaseline = "middle";
    /** @param {Parameters<CanvasRect["fillRect"]>} line @param {string} text @param {number} x @param {number} y */
    const tick = (line, text, x, y) => {
      context.fillStyle = "#e6e9ef";
      context.fillRect(...line);
      context.fillStyle = "#4b5565";
      context.fillText(text, x, y, MARGIN.left - 8);
    };
    context.textAlign = "center";
    for (const [value, text] of this.x.ticks(this.x.span)) {
      const x = Math.round(Plot.scale(this.x.span, frame.x)(value));
      tick([x, frame.y[1], 1, frame.y[0] - frame.y[1]], text, x, frame.y[0] + 12);
    }
    context.textAlign = "right";
    for (const [value, text] of this.y.ticks(this.y.span)) {
      const y = Math.round(Plot.scale(this.y.span, frame.y)(value));
      tick([frame.x[0], y, frame.x[1] - frame.x[0], 1], text, frame.x[0] - 6, y);
    }
    this.visible((box, ...pixels) => {
      context.fillStyle = box.colour;
      context.globalAlpha = box.alpha ?? 1;
      context.fillRect(...pixels);
    });
    if (this.selection) {
      const { x, y } = this.selection;
      [context.fillStyle, context.globalAlpha] = ["#1d2430", 0.15];
      context.fillRect(x[0], y[0], x[1] - x[0], y[1] - y[0]);
    }
  }

  /** @param {PointerEvent} event */
  showTip({ offsetX, offsetY, clientX, clientY }) {
    const tip = byId("tip");
    /** @type {Box[]} */
    const hits = [];
    this.visible((box, left, top, width, height) => {
      const isNear = Math.abs(offsetX - left - width / 2) <= width / 2 + 2;
      if (isNear && Math.abs(offsetY - top - height / 2) <= height / 2 + 2) hits.push(box);
    });
    tip.hidden = hits.length === 0 || this.selection !== null;
    tip.textContent = hits.at(-1)?.tip() ?? "";
    tip.style.left = `${Math.max(0, Math.min(clientX + 12, innerWidth - tip.offsetWidth - 20))}px`;
    tip.style.top = `${clientY + 14}px`;
  }

  /**
   * Lets the user drag a rectangle. A flat one leaves the second axis as it is.
   * @param {(x: Span, y: Span | null) => void} zoom @param {() => void} reset
   */
  onDrag(zoom, reset) {
    const { canvas } = this;
    canvas.className = "timed";
    canvas.addEventListener("dblclick", reset);
    canvas.addEventListener("pointerdown", ({ offsetX, offsetY, pointerId, isTrusted }) => {
      this.selection = { x: [offsetX, offsetX], y: [offsetY, offsetY] };
      if (isTrusted) canvas.setPointerCapture(pointerId);
    });
    canvas.addEventListener("pointermove", ({ offsetX, offsetY }) => {
      if (!this.selection) return;
      [this.selection.x[1], this.selection.y[1]] = [offsetX, offsetY];
      this.draw();
    });
    canvas.addEventListener("pointerup", () => {
      const [selection, frame] = [this.selection, this.frame()];
      this.selection = null;
      /** @param {Span} pixels @param {Span} ends @param {Span} span @returns {Span | null} */
      const values = (pixels, ends, span) => {
        const [one, other] = pixels.map(Plot.scale(ends, span)).map((it) => Math.max(0, it));
        return Math.abs(pixels[1] - pixels[0]) < 6 ? null : [Math.min(one, other), Math.max(one, other)];
      };
      const x = selection && values(selection.x, frame.x, this.x.span);
      if (selection && x) zoom(x, values(selection.y, frame.y, this.y.span));
      this.draw();
    });
  }
}
