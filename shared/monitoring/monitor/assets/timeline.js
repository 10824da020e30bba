// Collects a branch's versions, and draws their changes by table over time.

import { badge, choice, count, html, note, svg, table, time } from "./elements.js";

const INITIAL_SPAN = 10000;
/** The server answers for at most this many versions at once. */
const MAX_PAGE = 2000;
/** One update of the page requests no further versions after this time. */
const LOAD_MS = 1000;
/** A change of fewer rows is never emphasised. */
const MANY_ROWS = 100;
const INTERVALS = 60;
const MAX_TABLES = 8;

/** The versions after `low`, up to and including `high`. Each is fetched only once. */
export class Timeline {
  versions = new Map();
  span = INITIAL_SPAN;
  /** The length of a request adapts, because large transactions take longer to count. */
  page = 50;

  constructor(store, branch) {
    Object.assign(this, { store, branch });
  }

  async load(get, head) {
    const [floor, deadline] = [Math.max(head - this.span, 0), Date.now() + LOAD_MS];
    if (!(floor <= this.high && this.high <= head)) Object.assign(this, { low: head, high: head, versions: new Map() });
    this.low = Math.max(this.low, floor);
    while ((this.high < head || this.low > floor) && Date.now() < deadline) {
      const [after, up_to] = this.high < head ? [this.high, Math.min(this.high + this.page, head)] : [Math.max(this.low - this.page, floor), this.low];
      const start = Date.now();
      const rows = await get("timeline", { store: this.store, branch: this.branch, after, up_to }).catch((error) => ({ error: error.message }));
      this.page = Date.now() - start > LOAD_MS ? Math.ceil(this.page / 4) : Math.min(2 * this.page, MAX_PAGE);
      if (rows.error != null) return rows;
      for (const row of rows) this.versions.set(row.version, { ...row, ms: Date.parse(row.time), operations: JSON.parse(row.operations) });
      [this.low, this.high] = [Math.min(this.low, after), Math.max(this.high, up_to)];
    }
    for (const version of this.versions.keys()) if (version <= floor) this.versions.delete(version);
    return { ...summarise([...this.versions.values()]), hasEarlier: floor > 0 };
  }
}

/** Ranks a change, so that the most destructive one stands for its interval and its table. */
const compare = (a, b) => b.isDrop - a.isDrop || b.deletes - a.deletes || b.updates - a.updates || b.inserts - a.inserts;

function add(sum, change) {
  sum ??= { inserts: 0, updates: 0, deletes: 0, schema: 0, worst: change };
  for (const name of ["inserts", "updates", "deletes", "schema"]) sum[name] += change[name];
  if (compare(change, sum.worst) < 0) sum.worst = change;
  sum.estimated ||= change.estimated;
  return sum;
}

function summarise(versions) {
  const [start, end] = [Math.min, Math.max].map((pick) => versions.reduce((best, { ms }) => pick(best, ms), versions[0]?.ms));
  const lanes = new Map();
  for (const { version, ms, estimated, operations } of versions) {
    for (const [name, { insert = 0, update = 0, delete: deletes = 0, schema = [] }] of Object.entries(operations)) {
      const isDrop = schema.includes(`drop table ${name}`);
      const change = { version, estimated, isDrop, inserts: insert, updates: update, deletes, schema: schema.length };
      const lane = lanes.get(name) ?? lanes.set(name, { name, intervals: {} }).get(name);
      const index = Math.floor((INTERVALS * (ms - start)) / (end - start + 1));
      [lane.total, lane.intervals[index]] = [add(lane.total, change), add(lane.intervals[index], change)];
    }
  }
  // Dropped tables have a limit of their own, so that they cannot hide a mass delete.
  const groups = Map.groupBy([...lanes.values()].sort((a, b) => compare(a.total.worst, b.total.worst)), (lane) => lane.total.worst.isDrop);
  const listed = [...groups.values()].flatMap((group) => group.slice(0, MAX_TABLES));
  return { start, end, versions: versions.length, lanes: listed, omitted: lanes.size - listed.length };
}

/** Returns a function that draws a table's lane. Deletes point down, and have their own scale. */
function chart(lanes, select) {
  const sums = lanes.flatMap((lane) => Object.values(lane.intervals));
  const scale = (rows, size) => {
    const max = Math.max(MANY_ROWS, ...sums.map(rows));
    return (sum) => rows(sum) && Math.max(1.5, size * Math.sqrt(rows(sum) / max));
  };
  const [up, down] = [scale((sum) => sum.inserts + sum.updates, 16), scale((sum) => sum.deletes, 24)];
  const bar = ([index, sum]) => {
    const rect = (tone, y, height, width = 8) => height > 0 && svg("rect", { class: tone, x: 10 * index + 5 - width / 2, y, width, height });
    const updated = sum.updates && (up(sum) * sum.updates) / (sum.inserts + sum.updates);
    return svg("g", { click: () => select(sum.worst.version) },
      svg("title", {}, `${sum.estimated ? "About " : ""}${count(sum.inserts)} inserted, ${count(sum.updates)} updated, ${count(sum.deletes)} deleted`),
      rect("target", 0, 40, 10),
      rect("good", 16 - up(sum), up(sum) - updated),
      rect("warn", 16 - updated, updated),
      rect("bad", 16, sum.worst.isDrop ? 24 : down(sum)),
      rect("schema", 0, sum.schema && 40, 1.5));
  };
  return ({ intervals, total }) => {
    const label = `${count(total.inserts)} inserted, ${count(total.updates)} updated, ${count(total.deletes)} deleted`;
    return svg("svg", { class: "lane", viewBox: `0 0 ${10 * INTERVALS} 40`, preserveAspectRatio: "none", role: "img", "aria-label": label },
      svg("path", { d: `M0,16H${10 * INTERVALS}` }), Object.entries(intervals).map(bar));
  };
}

export function timelineSection(result, branch, selected, select, extend) {
  if (result == null) return null;
  const title = html("h2", {}, `Timeline of ${branch}`);
  if (result.error != null) return [title, note(result.error)];
  const earlier = result.hasEarlier && html("button", { type: "button", "data-key": "earlier", click: extend }, "Include earlier versions");
  if (!result.lanes.length) return [title, note("No recent version changes a table."), earlier];
  const [start, end] = [result.start, result.end].map((ms) => time(new Date(ms).toISOString()));
  const legend = Object.entries({ good: "▲ inserts", warn: "▲ updates", bad: "▼ deletes", schema: "| schema changes" });
  const largest = ({ isDrop, deletes, estimated }) => (isDrop ? "dropped" : deletes > 0 && `${estimated ? "about " : ""}${count(deletes)}`);
  return [title,
    html("div", { class: "title muted" }, legend.map(([tone, text]) => html("span", { class: tone }, text)), earlier),
    table("Timeline", result.lanes, {
      Table: (lane) => lane.name,
      "Largest delete": ({ total: { worst } }) => (worst.isDrop || worst.deletes >= MANY_ROWS ? badge(largest(worst), "bad") : largest(worst)),
      Version: ({ name, total }) => largest(total.worst) && choice(`delete from ${name}`, total.worst.version, selected, select),
      [`${count(result.versions)} versions, from ${start} to ${end} (UTC)`]: chart(result.lanes, select),
    }),
    result.omitted > 0 && note(`${count(result.omitted)} tables with smaller changes are not listed.`)];
}
