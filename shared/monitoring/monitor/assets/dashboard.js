// Polls the server, holds the user's selection, and updates the sections that have changed.

import { html } from "./elements.js";
import * as sections from "./sections.js";
import { Timeline, timelineSection } from "./timeline.js";

const POLL_INTERVAL_MS = 2000;
const REQUEST_TIMEOUT_MS = 20000;

const element = (id) => document.getElementById(id);
const selection = { store: null, branch: "main", version: null, row: null };
/** The data from which each section was last built, as JSON. */
const rendered = new Map();
/** The last response to each path that is requested only when its arguments change. */
const cached = new Map();
let [isPaused, generation, timer, timeline] = [false, 0, null, null];

async function get(path, parameters = {}) {
  // A page whose own URL has credentials may not fetch a URL that inherits them.
  const url = new URL(`api/${path}?${new URLSearchParams(parameters)}`, location.origin + location.pathname);
  const response = await fetch(url, { signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS) });
  return response.ok ? response.json() : { error: (await response.text()).trim() };
}

async function getOnce(path, parameters) {
  const key = JSON.stringify(parameters);
  const result = cached.get(path)?.key === key ? cached.get(path).result : await get(path, parameters);
  if (result.error == null) cached.set(path, { key, result });
  return result;
}

/** Rebuilds an element if its data has changed. The focus and the scroll positions are kept. */
function render(id, build, ...data) {
  const [target, json] = [element(id), JSON.stringify(data)];
  if (rendered.get(id) === json) return;
  rendered.set(id, json);
  const keyed = () => new Map([...target.querySelectorAll("[data-key]")].map((node) => [node.dataset.key, node]));
  const before = [...keyed()].map(([key, node]) => [key, node.scrollLeft, node.scrollTop, node === document.activeElement]);
  const content = build(...data);
  target.hidden = content == null;
  target.replaceChildren(...html("div", {}, ...[content].flat()).childNodes);
  const after = keyed();
  for (const [key, left, top, hadFocus] of before) {
    after.get(key)?.scrollTo(left, top);
    if (hadFocus) (after.get(key) ?? after.values().next().value)?.focus({ preventScroll: true });
  }
}

/** Changes the selection, and scrolls to the section `target`, if any. */
async function select(changes, target) {
  Object.assign(selection, changes);
  await refresh();
  if (target) element(target).scrollIntoView({ block: "nearest" });
}

function extendTimeline() {
  timeline.span *= 4;
  refresh();
}

function showHealth(text, tone) {
  if (element("health").textContent !== text) element("health").textContent = text;
  element("health").className = `badge ${tone}`;
  document.title = `${text} · Maniac`;
}

function showOverview(overview) {
  const problems = overview.problem_count;
  showHealth(problems ? `${problems} ${problems === 1 ? "problem" : "problems"}` : "Healthy", problems ? "bad" : "good");
  element("version").textContent = overview.version;
  render("problems", sections.problems, { problems: overview.problems, problem_count: problems, shows_values: overview.shows_values });
  render("mirrors", sections.mirrors, overview);
  render("publishers", sections.publishers, overview.publishers);
  render("tiers", sections.tiers, overview.tiers);
}

/** Fetches the selected store, its branch's versions, and the selected version and row. */
async function loadStore() {
  const store = selection.store;
  const details = { branches: [], migrations: [], cluster: [], ...(store != null && (await get("store", { store }))) };
  const found = [selection.branch, "main"].flatMap((name) => details.branches.find((row) => row.name === name) ?? [])[0];
  const [branch, version] = [found?.name, found?.name === selection.branch ? selection.version : null];
  // A busy branch would move the list away from a user who is choosing a version.
  const isInUse = element("versions").matches(":hover, :focus-within") && version != null;
  const previous = JSON.parse(cached.get("versions")?.key ?? "{}");
  const head = isInUse && previous.store === store && previous.branch === branch ? previous.head : found?.head_version;
  const versions = found && (await getOnce("versions", { store, branch, head }));
  const changes = version && (await getOnce("changes", { store, branch, version }));
  const row = version && selection.row;
  const history = row && (await getOnce("row", { store, branch, version, ...row }));
  if (timeline?.store !== store || timeline?.branch !== branch) timeline = new Timeline(store, branch);
  const lanes = found && (await timeline.load(get, found.head_version));
  return { details, branch, version, versions, changes, row, history, lanes };
}

function showStore(stores, { details, branch, version, versions, changes, row, history, lanes }) {
  const selectVersion = (chosen) => select({ version: chosen === version ? null : chosen, row: null }, "changes");
  const [file, kind] = [details.capture?.file, timeline?.versions.get(version)?.kind];
  element("store").hidden = !stores.length;
  render("chooser", sections.storeChooser, stores, selection.store, (store) => select({ store, branch: "main", version: null }));
  render("summary", sections.store, details);
  render("timeline", timelineSection, lanes, branch, version, selectVersion, extendTimeline);
  render("branches", sections.branches, details.branches, branch, (branch) => select({ branch, version: null }));
  render("versions", sections.versions, versions, branch, version, selectVersion);
  render("changes", sections.changes, changes, { store: selection.store, file, branch, version, kind, row }, (row) => select({ row }, "row"));
  render("row", sections.rowHistory, history, row, version, (version) => select({ version }));
  render("migrations", sections.migrations, details.migrations);
  render("bucket", sections.bucket, details.remote, details.backup_error);
  render("cluster", sections.cluster, details.cluster);
}

async function refresh() {
  const current = ++generation;
  clearTimeout(timer);
  let isStale = false;
  try {
    const overview = await get("overview");
    if (overview.error != null) throw new Error(overview.error);
    showOverview(overview);
    if (!overview.stores.includes(selection.store)) Object.assign(selection, { store: overview.stores[0], version: null });
    const store = await loadStore();
    if (current === generation) showStore(overview.stores, store);
  } catch (error) {
    console.warn(error);
    showHealth("The server does not answer", "bad");
    isStale = true;
  }
  if (current !== generation) return;
  document.querySelector("main").classList.toggle("stale", isStale);
  if (!isPaused) timer = setTimeout(refresh, POLL_INTERVAL_MS);
}

function setTheme(isDark) {
  document.documentElement.dataset.theme = isDark ? "dark" : "light";
  element("theme").setAttribute("aria-pressed", isDark);
}

const systemTheme = matchMedia("(prefers-color-scheme: dark)");
const applyTheme = () => setTheme((localStorage.theme ?? (systemTheme.matches ? "dark" : "light")) === "dark");
systemTheme.addEventListener("change", applyTheme);
element("theme").addEventListener("click", () => {
  localStorage.theme = document.documentElement.dataset.theme === "dark" ? "light" : "dark";
  applyTheme();
});
element("pause").addEventListener("click", () => {
  isPaused = !isPaused;
  element("pause").setAttribute("aria-pressed", isPaused);
  refresh();
});
applyTheme();
refresh();
