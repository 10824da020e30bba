// Each function returns the content of one section, or null if there is nothing to show.

import { badge, bytes, choice, code, count, duration, facts, html, note, svg, table, time } from "./elements.js";

const TONES = {
  Streaming: "good", Completed: "good", leader: "good", Error: "bad", Down: "bad", Detached: "bad", Failed: "bad",
  Degraded: "bad", INSERT: "good", UPDATE: "warn", DELETE: "bad",
};
const MAX_BRANCHES = 200;
const NEEDS_TOKEN = "The message may quote row values, so it is shown only if the dashboard has a token_file.";

const heading = (text) => html("h2", {}, text);
const state = (name) => badge(name, TONES[name] ?? "warn");
const omitted = (total, listed, what) => total > listed && note(`${count(total - listed)} more ${what} are not listed.`);

export function problems({ problems, problem_count, shows_values }) {
  const item = ({ component, subject, summary, detail, advice }) =>
    html("div", { class: "problem" },
      html("h3", {}, `${component}: ${subject}`),
      html("p", {}, summary),
      detail != null && html("p", {}, code(detail)),
      component === "mirror" && !shows_values && note(NEEDS_TOKEN),
      html("p", {}, html("strong", {}, "What to do: "), advice));
  return problems.length ? [heading("Problems"), problems.map(item), omitted(problem_count, problems.length, "problems")] : null;
}

function lagChart(samples, intervalMs) {
  const [max, last] = [Math.max(0, ...samples), Math.max(samples.length - 1, 1)];
  const points = samples.map((ms, index) => `${index},${100 - (100 * ms) / Math.max(max, 100)}`).join(" ");
  const span = duration(last * intervalMs);
  const label = `The lag was at most ${duration(max)} in the last ${span}`;
  return [
    svg("svg", { class: "chart", viewBox: `0 0 ${last} 100`, preserveAspectRatio: "none", role: "img", "aria-label": label },
      svg("polygon", { points: `0,100 ${points} ${samples.length - 1},100` }),
      svg("polyline", { points })),
    html("div", { class: "axis muted" }, [`${span} ago`, `max lag ${duration(max)}`, "now"].map((text) => html("span", {}, text))),
  ];
}

export function mirrors({ mirrors, mirror_count, sample_interval_ms, stores }) {
  if (!mirrors.length) return stores.length ? null : [heading("Mirrors"), note("No mirror is attached. CALL maniac_attach adds one.")];
  const card = (mirror) =>
    html("article", {},
      html("div", { class: "title" }, html("h3", {}, mirror.mirror), state(mirror.state)),
      mirror.target != null && note(`branch ${mirror.branch} → ${mirror.target}`),
      lagChart([...mirror.lag_history, mirror.lag_ms], sample_interval_ms),
      facts({
        Role: mirror.role,
        Lag: duration(mirror.lag_ms),
        Pending: count(mirror.lag_transactions),
        "Commits/s": count(mirror.transactions_per_second),
        Version: mirror.applied_version,
        Loading: mirror.copying,
        "In the lake": mirror.flushed_version,
        "Unflushed rows": count(mirror.unflushed_rows),
      }));
  return [heading("Mirrors"), html("div", { class: "cards" }, mirrors.map(card)), omitted(mirror_count, mirrors.length, "mirrors")];
}

export function publishers(rows) {
  return rows.length ? [heading("Publishers"), table("Publishers", rows, {
    Publisher: (row) => row.publisher,
    State: (row) => state(row.error_kind == null ? "Streaming" : "Error"),
    Version: (row) => row.version,
    Lag: (row) => duration(row.lag_ms),
    Events: (row) => count(row.events),
  })] : null;
}

export function tiers(rows) {
  return rows.length ? [heading("Tiers in the lake"), table("Tiers", rows, {
    Mirror: (row) => row.mirror,
    Table: (row) => row.table,
    Tier: (row) => row.tier,
    Rows: (row) => count(row.rows),
    Size: (row) => bytes(row.bytes),
    Files: (row) => count(row.files),
  })] : null;
}

/** Returns the control that selects a store. It is rebuilt only when the stores change. */
export function storeChooser(locations, selected, select) {
  if (locations.length === 1) return code(selected);
  const options = locations.map((location) => new Option(location, location, false, location === selected));
  return html("select", { "aria-label": "Store", "data-key": "store", change: (event) => select(event.target.value) }, options);
}

export function store({ store, capture, error }) {
  return [error != null && html("p", { class: "bad" }, error), store && facts({
    Version: store.latest_version,
    Size: bytes(store.log_bytes + store.pack_bytes),
    History: `${bytes(store.history_bytes)} of ${bytes(store.max_history_bytes)}`,
    "History since (UTC)": time(store.oldest_time),
    Retention: store.retention,
    "Free space": bytes(store.free_bytes),
    Follows: capture && `${capture.file} (${capture.state})`,
  })];
}

/** Orders the branches so that each follows its parent, with the latest fork first. */
function inTreeOrder(branches) {
  const names = new Set(branches.map((branch) => branch.name));
  const latestFirst = branches.toSorted((one, other) => other.fork_version - one.fork_version);
  const children = Map.groupBy(latestFirst, ({ parent }) => (names.has(parent) ? parent : null));
  const [ordered, pending] = [[], children.get(null)?.toReversed() ?? []];
  while (pending.length && ordered.length < MAX_BRANCHES) {
    ordered.push(pending.pop());
    pending.push(...(children.get(ordered.at(-1).name) ?? []).toReversed());
  }
  return ordered;
}

/** Returns a function that draws one row of the graph. Versions are spaced evenly, by their rank. */
function graphRows(branches) {
  const [width, height] = [150, 36];
  const versions = [...new Set(branches.flatMap((branch) => [branch.fork_version, branch.head_version]))].sort((a, b) => a - b);
  const x = (version) => 4 + ((width - 20) * versions.indexOf(version)) / Math.max(versions.length - 1, 1);
  const parents = branches.map(({ parent }) => branches.findIndex(({ name }) => name === parent));
  return ({ fork_version, head_version, parent }, row) => {
    const passing = branches.flatMap((branch, child) =>
      parents[child] >= 0 && parents[child] <= row && row < child ? `M${x(branch.fork_version)},${parents[child] === row ? height / 2 : 0}V${height}` : []);
    const [start, end] = [x(fork_version), x(head_version) + 10];
    const own = parent == null ? `M${start},${height / 2}H${end}` : `M${start},0V${height / 2 - 8}q0,8 8,8H${end}`;
    const label = parent == null ? "has no parent" : `forked from ${parent} at version ${fork_version}`;
    return svg("svg", { class: "graph", width, height, role: "img", "aria-label": label },
      svg("title", {}, label),
      svg("path", { d: passing.join("") }),
      svg("path", { d: own, class: "own" }),
      svg("circle", { cx: end, cy: height / 2, r: 4 }));
  };
}

export function branches(rows, selected, select) {
  // Migrations and clones keep their state on reserved branches.
  const all = rows.filter((branch) => !branch.name.startsWith("maniac/"));
  const listed = inTreeOrder(all);
  return listed.length ? [heading("Branches"), table("Branches", listed, {
    Graph: graphRows(listed),
    Branch: (row) => choice("branch", row.name, selected, select),
    Fork: (row) => row.parent != null && row.fork_version,
    Head: (row) => row.head_version,
  }), omitted(all.length, listed.length, "branches")] : null;
}

export function versions(result, branch, selected, select) {
  if (result == null) return null;
  const signs = [["insert", "+"], ["update", "~"], ["delete", "−"]];
  const counts = (of) => signs.map(([op, sign]) => of[op] && html("span", { class: TONES[op.toUpperCase()] }, ` ${sign}${count(of[op])}`));
  const tables = (row) => Object.entries(JSON.parse(row.operations)).flatMap(([name, of], index) => [index > 0 && ", ", name, ...counts(of)]);
  return [heading(`Recent versions of ${branch}`), result.error != null ? note(result.error) : table("Versions", result, {
    Version: (row) => choice("version", row.version, selected, select),
    "Time (UTC)": (row) => time(row.time),
    Kind: (row) => row.kind,
    "Changed rows": (row) => [...tables(row), row.estimated > 0 && " (estimated)"],
  })];
}

const shellWord = (text) => (/^[\w./:=-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`);

/** Returns the command that previews the revert of a version. */
function undo({ store, file, branch, version, kind }) {
  if (kind?.startsWith("branch") || store.includes("://")) return [];
  const isFollowed = file != null && branch === "main";
  const words = ["maniac", "revert", store === `${file}.maniac` ? file : store, String(version)];
  if (!isFollowed) words.push(`--branch=${branch}`, "--dry-run");
  return [
    note(`This command shows what undoing the version would do. ${isFollowed ? "Add --apply" : "Remove --dry-run"} to undo it.`),
    kind === "resync" && html("p", { class: "warn" }, "This version may stand for several transactions."),
    html("code", { class: "command" }, words.map(shellWord).join(" ")),
  ];
}

export function changes(result, selection, selectRow) {
  if (result == null) return null;
  const title = [heading(`Changes of version ${selection.version}`), ...undo(selection)];
  if (result.error != null || !result.rows.length) return [title, note(result.error ?? "This version changes no rows.")];
  const key = ({ table_name: table, key }) =>
    key?.endsWith("}") ? choice(`row ${table}`, key, selection.row?.table === table && selection.row.key, () => selectRow({ table, key })) : code(key);
  return [title, table("Changes", result.rows, {
    Table: (row) => row.table_name,
    Operation: (row) => state(row.op),
    "Key (opens the history)": key,
    Old: (row) => code(row.old),
    New: (row) => code(row.new),
  }), result.has_more && note("Only the first changes are listed. maniac show prints all of them.")];
}

export function rowHistory(result, row, selected, select) {
  if (result == null) return null;
  return [heading(`History of ${row.table} ${row.key}`), result.error != null ? note(result.error) : table("History", result.rows, {
    Version: (change) => choice("change", change.version, selected, select),
    "Time (UTC)": (change) => time(change.time),
    Operation: (change) => state(change.op),
    Old: (change) => code(change.old),
    New: (change) => code(change.new),
  }), result.has_more && note("Only the latest changes are listed. maniac_row_history has all of them.")];
}

export function migrations(rows) {
  const error = (row) => row.has_error && code(`${row.error ?? "maniac_migrations has the message."}\nWhat to do: ${
    row.state === "Failed" ? "Remove it with maniac_migration_drop, and start it again." : "Correct the row, or roll the migration back."}`);
  return rows.length ? [heading("Migrations"), table("Migrations", rows, {
    Name: (row) => row.name,
    Branch: (row) => row.branch,
    State: (row) => state(row.state),
    Progress: (row) => [html("progress", { max: 100, value: row.percent, "aria-label": "Progress" }), `${row.percent} %`],
    Lag: (row) => duration(row.lag_ms),
    Pending: (row) => count(row.lag_versions),
    Cutover: (row) => row.cutover_version,
    Error: error,
  })] : null;
}

function backupBadge(remote, error) {
  if (error != null || remote.last_error != null) return badge("Failing", "bad");
  if (remote.diverged_histories > 0) return badge("Diverged", "bad");
  if (remote.unfinished_owners != null) return badge("Possible loss", "bad");
  return badge("No errors", "good");
}

export function bucket(remote, error) {
  return remote && [heading("Backup"),
    html("div", { class: "title" }, code(remote.url), backupBadge(remote, error)),
    facts({
      Version: remote.version,
      Lag: duration(remote.lag_ms),
      "Not uploaded": bytes(remote.lag_bytes),
      Sent: bytes(remote.sent_bytes),
      Requests: count(remote.requests),
      Failures: count(remote.failures),
    })];
}

export function cluster(nodes) {
  return nodes.length ? [heading(`Cluster, term ${nodes[0].term}`), table("Nodes", nodes, {
    Node: (row) => (row.is_local ? `${row.node} (this node)` : row.node),
    Role: (row) => badge(row.role, TONES[row.role] ?? ""),
    Address: (row) => row.address,
    Version: (row) => row.version,
    "Last contact": (row) => duration(row.last_contact_ms),
  })] : null;
}
