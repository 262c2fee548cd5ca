// Draws the console's graphs as SVG: one point for each minute of the last hour. graphs.rs sends the points.
/* global document */

/**
 * One minute: calls and failures per second, and the median and the 95th percentile of the time to first byte in seconds.
 * @typedef {[number, number, number | null, number | null]} Point
 */

/**
 * @typedef {object} Kind
 * @property {number[]} columns The lines, as indexes into a point. The last is the main one.
 * @property {(value: number) => string} format
 * @property {(point: Point) => string} describe
 */

const HEIGHT = 100;

/** @param {number} value */
const round = (value) => value.toLocaleString("en", { maximumSignificantDigits: value < 100 ? 2 : 3 });

/** @param {number} value */
const perSecond = (value) => `${round(value)}/s`;

/** @param {number} seconds */
const duration = (seconds) => (seconds < 1 ? `${round(1000 * seconds)} ms` : `${round(seconds)} s`);

/** @type {Record<string, Kind>} */
const KINDS = {
  rate: { columns: [0], format: perSecond, describe: ([calls]) => perSecond(calls) },
  errors: {
    columns: [1],
    format: perSecond,
    describe: ([calls, failed]) => (failed ? `${perSecond(failed)}, ${round((100 * failed) / calls)} % of calls` : "none"),
  },
  latency: {
    columns: [2, 3],
    format: duration,
    describe: ([, , p50, p95]) => (p50 === null || p95 === null ? "no responses" : `p50 ${duration(p50)}, p95 ${duration(p95)}`),
  },
};

/**
 * @param {string} tag
 * @param {string} className
 * @param {(Node | string)[]} children
 */
function html(tag, className, ...children) {
  const element = document.createElement(tag);
  element.className = className;
  element.append(...children);
  return element;
}

/**
 * @param {string} tag
 * @param {Record<string, string>} attributes
 */
function svg(tag, attributes) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  return element;
}

/**
 * The upper end of the axis: the next 1, 2 or 5 times a power of ten. 0 if there is nothing to show.
 * @param {Point[]} points
 * @param {Kind} kind
 */
function axisEnd(points, { columns }) {
  const most = Math.max(0, ...points.flatMap((point) => columns.map((column) => point[column] ?? 0)));
  const power = 10 ** Math.floor(Math.log10(most));
  return power * ([1, 2, 5].find((step) => step * power >= most) ?? 10);
}

/**
 * Each minute is a step of its full width, so that a single minute is visible. A minute without a value is a gap.
 * @param {Point[]} points
 * @param {Kind} kind
 */
function plot(points, kind) {
  const end = axisEnd(points, kind) || 1;
  const image = svg("svg", { viewBox: `0 0 ${points.length} ${HEIGHT}`, preserveAspectRatio: "none", "aria-hidden": "true" });
  for (const column of kind.columns) {
    let [line, area] = ["", ""];
    points.forEach((point, minute) => {
      const value = point[column];
      if (!value) return;
      const y = (HEIGHT * (1 - value / end)).toFixed(1);
      line += points[minute - 1]?.[column] ? `V${y}h1` : `M${minute} ${y}h1`;
      area += `M${minute} ${HEIGHT}V${y}h1V${HEIGHT}z`;
    });
    image.append(svg("path", { class: "area", d: area }), svg("path", { class: "line", d: line }));
  }
  return image;
}

/**
 * A small graph for a table cell, with the current value.
 * @param {string} name `rate`, `errors` or `latency`
 * @param {Point[]} points
 */
export function sparkline(name, points) {
  const kind = KINDS[name];
  const value = points.at(-1)?.[kind.columns[kind.columns.length - 1]];
  return html("span", `spark ${name}`, plot(points, kind), value ? kind.format(value) : "–");
}

/**
 * Fills a `figure` whose class is `rate`, `errors` or `latency`. Its `output` shows the minute under the pointer, or the current one.
 * @param {HTMLElement} figure
 * @param {Point[]} points
 * @param {number} fromUnixMs The start of the first point's minute.
 */
export function graph(figure, points, fromUnixMs) {
  const kind = KINDS[figure.className];
  const [output, canvas] = [figure.querySelector("output"), figure.querySelector("div")];
  if (!output || !canvas) return;
  /** @param {number} minute */
  const time = (minute) => new Date(fromUnixMs + 60000 * minute).toLocaleTimeString("en-GB", { timeStyle: "short" });
  const last = points.length - 1;
  const end = axisEnd(points, kind);
  const times = html("span", "times", ...[0, points.length / 2, last].map((minute) => html("span", "", time(minute))));
  canvas.replaceChildren(html("span", "end", end ? kind.format(end) : ""), plot(points, kind), times);
  canvas.onpointerleave = () => (output.textContent = kind.describe(points[last]));
  canvas.onpointermove = ({ clientX }) => {
    const { left, width } = canvas.getBoundingClientRect();
    const minute = Math.max(0, Math.min(last, Math.floor((points.length * (clientX - left)) / width)));
    output.textContent = `${kind.describe(points[minute])} at ${time(minute)}`;
  };
  if (!canvas.matches(":hover")) output.textContent = kind.describe(points[last]);
}
