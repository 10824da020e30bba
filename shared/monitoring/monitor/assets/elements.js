// Builds elements and formats values. Data enters the page only as text nodes and attribute
// values, and never as markup.

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === "function") element.addEventListener(name, value);
    else element.setAttribute(name, value);
  }
  element.append(...children.flat().filter((child) => child != null && child !== false));
  return element;
}

export const html = (tag, attributes, ...children) => fill(document.createElement(tag), attributes, children);

export const svg = (tag, attributes, ...children) =>
  fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

export const note = (text) => html("p", { class: "muted" }, text);
export const code = (text) => text != null && html("code", {}, text);
export const badge = (text, tone) => html("span", { class: `badge ${tone}` }, text);

/** Returns a list of labelled values, without those that are null. */
export function facts(values) {
  const known = Object.entries(values).filter(([, value]) => value != null);
  return html("dl", {}, known.map(([label, value]) => html("div", {}, html("dt", {}, label), html("dd", {}, value))));
}

/** Returns a scrollable table. `columns` maps each heading to a function from a row to its cell. */
export function table(label, rows, columns) {
  const head = html("tr", {}, Object.keys(columns).map((heading) => html("th", { scope: "col" }, heading)));
  const body = rows.map((row, index) => html("tr", {}, Object.values(columns).map((cell) => html("td", {}, cell(row, index)))));
  const region = { class: "scroll", role: "region", "aria-label": label, tabindex: 0, "data-key": label };
  return html("div", region, html("table", {}, html("thead", {}, head), html("tbody", {}, body)));
}

/** Returns a button that selects `value`. Its key lets it keep the focus when it is rebuilt. */
export function choice(group, value, selected, select) {
  const attributes = { type: "button", "aria-pressed": value === selected, "data-key": `${group} ${value}` };
  return html("button", { ...attributes, click: () => select(value) }, String(value));
}

export const count = (number) => number?.toLocaleString("en-US", { maximumFractionDigits: 1 });
export const time = (iso) => iso && `${iso.slice(0, 10)} ${iso.slice(11, 19)}`;

function scaled(number, units) {
  if (number == null) return null;
  const [size, unit] = units.findLast(([size]) => number >= size) ?? units[0];
  return `${count(number / size)} ${unit}`;
}

export const bytes = (number) => scaled(number, [[1, "B"], [1e3, "kB"], [1e6, "MB"], [1e9, "GB"], [1e12, "TB"]]);
export const duration = (ms) => scaled(ms, [[1, "ms"], [1e3, "s"], [6e4, "min"], [36e5, "h"], [864e5, "days"]]);
