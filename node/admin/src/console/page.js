// Shows the cluster, and refreshes it every two seconds while the page is visible.
//
// Names and reasons are untrusted: they are only ever set as text, never as markup.
import { graph, sparkline } from "/console/graphs.mjs";

const EVERY = 2000;
const LATELY_EVERY = 10000;
const GRAPHS_EVERY = 5000;
const ANSWER_WITHIN = 10000;
const FAILED_CLOSE_FOR = 300000;
const FAILED_CLOSES = ["broken", "silent", "protocol", "refused", "worker_dead", "key_invalid"];
const LISTS = ["functions", "workers", "sessions"];

const $ = (id) => document.getElementById(id);

/** An element with a class, and with text or other elements in it. */
function make(tag, kind, ...inner) {
  const element = document.createElement(tag);
  if (kind) element.className = kind;
  element.append(...inner);
  return element;
}

/** Text in which commands stand between backticks. */
function commands(text) {
  return text.split("`").map((part, at) => (at % 2 ? make("code", "", part) : part));
}

const count = (number) => number.toLocaleString("en");
const several = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;

function trip(us) {
  if (us === null) return "no response";
  if (us === 0) return "local";
  return us < 10000 ? `${(us / 1000).toFixed(1)} ms` : `${Math.round(us / 1000)} ms`;
}

function clock(ms) {
  const date = new Date(ms);
  const time = make("time", "soft", date.toLocaleTimeString("en-GB"));
  time.dateTime = date.toISOString();
  time.title = date.toLocaleString("en-GB", { dateStyle: "full", timeStyle: "long" });
  return time;
}

/** How much of something is in use, as a bar and in numbers. */
function use(used, all) {
  const part = make("b", "");
  part.style.width = `${all ? Math.min(100, (100 * used) / all) : 0}%`;
  const bar = make("i", "", part);
  bar.ariaHidden = "true";
  return make("span", "use", bar, `${count(used)} of ${count(all)}`);
}

/**
 * Fills a section's table. A row is a list of cells, and a cell is text, or what makes an element out of the values behind
 * it: [values, maker, class]. Only cells whose values have changed are made again, so that focus and selection stay.
 */
function fill(section, rows, empty) {
  const table = $(section).querySelector("table");
  const heads = [...table.tHead.rows[0].cells];
  const body = table.tBodies[0];
  const wanted = rows.length ? rows : [[empty]];
  while (body.rows.length > wanted.length) body.deleteRow(-1);
  wanted.forEach((cells, at) => {
    const row = body.rows[at] ?? body.insertRow();
    const kind = rows.length ? "" : "none";
    if (row.className !== kind || row.cells.length !== cells.length) {
      row.className = kind;
      row.replaceChildren(...cells.map((_, column) => make("td", rows.length ? heads[column].className : "")));
      if (!rows.length) row.cells[0].colSpan = heads.length;
    }
    cells.forEach((cell, column) => {
      const [values, maker, kind] = Array.isArray(cell) ? cell : [cell];
      const place = row.cells[column];
      const now = JSON.stringify([values, kind]);
      if (place.now === now) return;
      place.now = now;
      const inner = maker ? maker(values) : String(values);
      place.replaceChildren(kind ? make("span", kind, inner) : inner);
    });
  });
}

function title(section, text, more) {
  const heading = $(`${section}-title`);
  const now = `${text} ${more}`;
  if (heading.now === now) return;
  heading.now = now;
  heading.replaceChildren(text, " ", make("small", "", more));
}

/** How many there are, and how many of them are shown. */
function amount({ total, found, rows }) {
  const matching = found ?? total;
  const shown = rows.length < matching ? `, ${count(rows.length)} shown` : "";
  return found !== null && found < total ? `${count(found)} of ${count(total)}${shown}` : count(total) + shown;
}

/** A cell that links to a section, and searches there. */
function link(text, section, search) {
  return [[text, search], () => {
    const anchor = make("a", "link", text);
    anchor.href = `#${section}`;
    anchor.title = `Show ${section}`;
    anchor.addEventListener("click", () => {
      $(`find-${section}`).value = search;
      turn();
    });
    return anchor;
  }];
}

const slots = ({ slots_used, slots }) => [[slots_used, slots], ([used, all]) => use(used, all)];

/** The slots in use, which link to their sessions. */
function slotsLink(row) {
  const [values, maker] = link("", "sessions", row.id);
  return [[values, row.slots_used, row.slots], () => {
    const anchor = maker();
    anchor.append(use(row.slots_used, row.slots));
    return anchor;
  }];
}

function standing(node) {
  if (node.standing === "dead") return ["dead", , "bad"];
  if (!node.reachable) return ["not reachable", , "bad"];
  if (node.stage !== "serving" && node.stage !== "unknown") return [node.stage, , "warn"];
  return node.ready ? ["ready", , "good"] : ["not ready", , "warn"];
}

function health({ verdict: { level, text, stale }, problems, warnings, notes, functions, nodes, workers }) {
  const verdict = $("verdict");
  if (verdict.textContent !== text) verdict.textContent = text;
  verdict.className = level;
  const sums = [several(functions.total, "function"), several(workers.total, "worker"), several(nodes.total, "node")];
  if (problems.total) sums.push(several(problems.total, "problem"));
  if (warnings.total) sums.push(several(warnings.total, "warning"));
  $("summary").textContent = sums.join(", ");
  document.title = level === "good" ? "Pontoon" : `${text} – Pontoon`;
  markStale(stale);
  $("impact").classList.toggle("mild", level !== "bad");
  findings($("impact"), [...problems.rows, ...warnings.rows].filter((row) => row.affects_calls));
  findings($("problems"), problems.rows.filter((row) => !row.affects_calls));
  findings($("warnings"), warnings.rows.filter((row) => !row.affects_calls));
  findings($("notes"), notes.rows);
}

/** Dims the data and shows the reason; an empty reason means that the data is current. */
function markStale(reason) {
  document.body.classList.toggle("stale", reason !== "");
  if ($("stale").textContent !== reason) $("stale").textContent = reason;
}

/** Fills a list of problems or warnings, if they have changed. */
function findings(list, rows) {
  const now = JSON.stringify(rows);
  if (list.now === now) return;
  list.now = now;
  list.replaceChildren(...rows.map(({ what, total, cure }) => {
    const named = what.map((one) => make("b", "", one));
    if (total > what.length) named.push(make("b", "", `and ${count(total - what.length)} more like these`));
    return make("li", "", ...named, make("span", "", ...commands(cure)));
  }));
}

/** A group that should have fewer than three voters tolerates no failure by design. */
function lossesLeft({ failure_tolerance: left, voters, desired_voter_count, connected_at }) {
  if (left < 0) return [connected_at.length ? "out of reach" : "no quorum", , "bad"];
  return [left, , left || Math.max(voters.length, desired_voter_count) < 3 ? "" : "warn"];
}

/** What a cluster without workers needs next. */
function firstSteps(missing) {
  $("start").hidden = missing === null;
  $("step-publish").className = missing === "worker" ? "done" : "next";
  $("step-worker").className = missing === "worker" ? "next" : "";
}

const state = (text) => [text, , ["ready", "spare", "bound", "held"].includes(text) ? "" : "warn"];

/** A worker's name is usually its local address, so its host comes first. */
const workerName = (worker) => [[worker.host, worker.name || worker.id || ""], ([host, name]) =>
  host && host !== name ? make("span", "", host, " ", make("span", "soft", name)) : name];

/** A worker's name, which opens its details. */
function workerDetails(worker) {
  const [name, makeName] = workerName(worker);
  const facts = [`ID ${worker.id}`];
  if (worker.resumed_tunnels !== undefined) facts.push(`Resumed tunnels: ${count(worker.resumed_tunnels)}`);
  return [[name, facts], () =>
    make("details", "facts", make("summary", "", makeName(name)), ...facts.map((fact) => make("p", "soft", fact)))];
}

const FUNCTION_STATES = { down: "bad", failing: "bad", busy: "warn", serving: "good", "no worker": "soft" };

/** The last response of each kind. They arrive separately, and the functions' section needs both. */
const latest = { look: null, graphs: null };

function showFunctions() {
  const { look: { functions }, graphs } = latest;
  title("functions", "Functions", amount(functions));
  fill("functions", functions.rows.map((row) => [
    link(row.name, "functions", row.id),
    row.tenant,
    [row.state, , FUNCTION_STATES[row.state]],
    link(`${count(row.workers_ready)} of ${count(row.workers)}`, "workers", row.id),
    slotsLink(row),
    [count(row.waiting), , row.waiting ? "warn" : "soft"],
    ...["rate", "errors", "latency"].map((kind) => [graphs?.functions[row.id] ?? [], (points) => sparkline(kind, points)]),
  ]), functions.total ? "No function matches this search." : "No functions yet.");
  if (!graphs) return;
  const only = functions.total > 1 && functions.found === 1 ? functions.rows[0] : null;
  const points = only ? graphs.functions[only.id] ?? graphs.total.map(() => [0, 0, null, null]) : graphs.total;
  for (const figure of $("graphs").children) graph(figure, points, graphs.from_unix_ms);
  const missing = graphs.missing.length ? ` Calls at ${graphs.missing.join(", ")} are missing: no response.` : "";
  $("graphs-scope").replaceChildren(`Last hour, ${only ? only.qualified_name : "all functions"}, all nodes.`, make("span", "warn", missing));
}

/** Opens a section when it begins to need attention, and closes it afterwards. In between, the viewer decides. */
function fold(section, isWell) {
  const details = $(section);
  if ((details.isWell ?? true) !== isWell) details.open = !isWell;
  details.isWell = isWell;
}

/** A name, followed by what it belongs to. */
const qualified = (name, owner) => [[name, owner], () => make("span", "", name, " ", make("span", "soft", owner))];

const severalTenants = (rows) => rows.some((row) => row.tenant !== rows[0].tenant);

function showServices({ services, url, certificate_expires_unix: expiry, unix_ms }) {
  const date = new Date(expiry * 1000).toISOString().slice(0, 10);
  const certificate = expiry ? `Certificate ${expiry * 1000 < unix_ms ? "expired" : "expires"} on ${date}` : "";
  const address = $("address");
  if (address.textContent !== `${url} ${certificate}`) address.replaceChildren(make("code", "", url), " ", make("span", "soft", certificate));
  title("services", "Models and functions", amount(services));
  fill("services", services.rows.map((row) => [
    qualified(row.model || row.qualified_function, row.model && row.qualified_function),
    [row.state, , FUNCTION_STATES[row.state]],
    slots(row),
    [count(row.waiting), , row.waiting ? "warn" : "soft"],
    link(machines(row), "workers", row.function_id),
  ]), "No functions yet.");
}

function machines({ machines: names, workers_ready }) {
  const first = names.slice(0, 4).join(", ");
  return names.length > 4 ? `${first} (${count(workers_ready)} in all)` : first || several(workers_ready, "worker");
}

function span(seconds) {
  if (seconds < 60) return `${Math.round(seconds)} s`;
  return seconds < 3600 ? `${Math.round(seconds / 60)} min` : `${(seconds / 3600).toFixed(1)} h`;
}

function showUsers({ users: { rows, unheard }, user_count }) {
  const missing = unheard.length ? `, without ${unheard.join(", ")}` : "";
  title("users", "Users today", `${amount({ total: user_count, found: null, rows })}, since 00:00 UTC${missing}`);
  const hasTenants = severalTenants(rows);
  const tokens = (number) => (number ? count(number) : ["–", , "soft"]);
  fill("users", rows.map((row) => [
    qualified(row.user, hasTenants ? row.tenant : ""),
    count(row.calls),
    [count(row.failures), , row.failures ? "warn" : "soft"],
    span(row.slot_seconds),
    tokens(row.input_tokens),
    tokens(row.output_tokens),
    row.budget_tokens ? `${Math.floor((100 * row.budget_tokens_used) / row.budget_tokens)} % of ${count(row.budget_tokens)}` : tokens(0),
  ]), "No calls yet today.");
}

function show(look) {
  health(look);
  showServices(look);
  fold("regions", look.regions.every((region) => region.rtt_us !== null));
  fold("groups", look.groups.rows.every((group) => group.leader && !lossesLeft(group)[2]));
  fold("nodes", look.nodes.rows.every((node) => standing(node)[2] === "good"));
  firstSteps(look.missing);
  latest.look = look;
  showFunctions();
  title("regions", "Regions", count(look.regions.length));
  fill("regions", look.regions.map((region) => [
    region.name,
    [trip(region.rtt_us), , region.rtt_us === null ? "bad" : ""],
    slots(region),
    count(region.sessions),
    [count(region.waiting), , region.waiting ? "warn" : "soft"],
    `${count(region.workers_ready)} of ${count(region.workers)}`,
    region.tolerates,
  ]), "No regions yet: the initial members are discovering each other.");
  title("groups", "Groups", count(look.groups.total));
  fill("groups", look.groups.rows.map((group) => [
    group.name,
    group.leader || ["none", , "bad"],
    lossesLeft(group),
    group.voters.join(", "),
  ]), "No groups yet.");
  title("nodes", "Nodes", amount(look.nodes));
  const told = (node, values) => values.map((value) => (node.reachable ? value : ""));
  fill("nodes", look.nodes.rows.map((node) => [
    node.name,
    standing(node),
    node.region,
    ...told(node, [
      trip(node.rtt_us),
      count(node.sessions),
      count(node.calls),
      count(node.connections),
      count(node.tunnels),
      count(node.sidecars),
      count(node.groups_led),
      node.build,
    ]),
  ]), "No nodes yet.");
  title("workers", "Workers", amount(look.workers));
  fill("workers", look.workers.rows.map((worker) => [
    workerDetails(worker),
    state(worker.problem ? `${worker.state}: ${worker.problem}` : worker.state),
    slotsLink(worker),
    link(worker.function, "functions", worker.function_id),
    worker.region,
    worker.source_address,
    worker.sidecar_version,
    worker.attached_at.length > 2 ? `${worker.attached_at.length} nodes` : worker.attached_at.join(", "),
    worker.round_trip_ms === null ? "" : trip(Math.max(100, 1000 * worker.round_trip_ms)),
  ]), look.workers.total ? "No worker matches this search." : "No worker is attached.");
  title("sessions", "Sessions", amount(look.sessions));
  fill("sessions", look.sessions.rows.map((session) => [
    [session.request_id, explainer, "id"],
    session.subject || (session.key_id && `key ${session.key_id}`),
    state(session.state),
    session.worker_id ? link(session.worker || session.worker_id, "workers", session.worker_id) : "",
    session.worker_id ? session.slot : "",
    link(session.function, "functions", session.function_id),
    session.tenant,
    session.region,
    session.entered_at.join(", "),
  ]), look.sessions.total ? "No session matches this search. To explain a session that has ended, enter its full ID." : "No session is open.");
  $("from").textContent = `Cluster ${look.cluster.slice(0, 8)}, as seen by node ${look.node}, which runs Pontoon ${look.build}.`;
}

function explainer(request) {
  const button = make("button", "link", request);
  button.title = "Explain this session";
  button.addEventListener("click", () => explain(request));
  return button;
}

function showLately({ failed_calls, audit, closes, departed, unheard }, now) {
  // Whole seconds, so that an entry stays as it is from one look to the next.
  const time = (ago) => [Math.round((now - ago) / 1000) * 1000, clock];
  $("failed").hidden = failed_calls.length === 0;
  title("failed", "Failed calls", `the last ${count(failed_calls.length)}, at all nodes`);
  fill("failed", failed_calls.map((call) => [
    time(call.ago_ms),
    call.user,
    qualified(call.model || call.function, call.model && call.function),
    call.name || call.host ? workerName(call) : "",
    [call.status, , "bad"],
    call.reason,
  ]), "");
  $("departed").hidden = departed.length === 0;
  title("departed", "Workers that left", "in the last hour");
  fill("departed", departed.map((worker) => [time(worker.ago_ms), workerDetails(worker), worker.function, worker.reason]), "");
  title("lately", "Audit log", "changes by operators and the autopilot");
  fill("lately", audit.reverse().map((entry) => [
    entry.time_unix_ms ? [entry.time_unix_ms, clock] : "",
    entry.subject || entry.actor,
    entry.what,
  ]), "No changes yet.");
  fold("closes", !closes.some((close) => close.ago_ms < FAILED_CLOSE_FOR && FAILED_CLOSES.includes(close.reason)));
  title("closes", "Closed connections", unheard.length ? `without ${unheard.join(", ")}` : "of workers and sidecars");
  fill("closes", closes.map((close) => [
    time(close.ago_ms),
    close.request_id ? [close.request_id, explainer, "id"] : "a sidecar's control stream",
    [close.reason.replaceAll("_", " ") + (close.text ? `: ${close.text}` : "")],
    close.node,
  ]), "No recently closed connections.");
}

/** Asks the node; fails with a text for people. */
async function ask(what, search) {
  const query = new URLSearchParams(search);
  const response = await fetch(`/console/${what}?${query}`, { signal: AbortSignal.timeout(ANSWER_WITHIN) });
  if (response.ok) return response.json();
  throw new Error((await response.text()).trim());
}

async function explain(request) {
  const dialog = $("explain");
  $("explain-id").textContent = request;
  $("explain-summary").textContent = "Querying all nodes";
  for (const part of ["facts", "happenings", "unheard"]) $(`explain-${part}`).replaceChildren();
  if (!dialog.open) dialog.showModal();
  try {
    const told = await ask("explain", { id: request });
    if ($("explain-id").textContent !== request) return;
    $("explain-summary").textContent = told.summary;
    const facts = {
      Region: told.region,
      Worker: [told.worker, told.worker_id].filter(Boolean).join(", "),
      Slot: told.slot ?? "",
      Function: told.qualified_function,
      Tenant: told.tenant,
    };
    for (const [name, value] of Object.entries(facts)) {
      if (value !== "") $("explain-facts").append(make("dt", "", name), make("dd", "", String(value)));
    }
    $("explain-happenings").append(...told.happenings.map((one) =>
      make("li", "", clock(one.time_unix_ms), make("span", "soft", one.node), make("span", "", one.text))));
    if (told.unheard.length) {
      $("explain-unheard").textContent = `These nodes did not respond, so their events are missing: ${told.unheard.join(", ")}`;
    }
  } catch (error) {
    $("explain-summary").textContent = error.message;
  }
}

let timer;
let heard = Date.now();
let latelyAt = 0;
let graphsAt = 0;
let graphsSearch = "";

const searchFields = () => Object.fromEntries(LISTS.map((list) => [list, $(`find-${list}`).value]));

async function refreshGraphs(functions) {
  if (functions === graphsSearch && Date.now() - graphsAt < GRAPHS_EVERY) return;
  [graphsAt, graphsSearch] = [Date.now(), functions];
  const graphs = await ask("graphs", { functions });
  if (functions !== graphsSearch) return;
  latest.graphs = graphs;
  if (latest.look) showFunctions();
}

/** Refreshes the page and schedules the next refresh. A search starts another turn immediately. */
async function turn() {
  clearTimeout(timer);
  const searches = searchFields();
  const live = $("live");
  try {
    const look = await ask("look", searches);
    heard = Date.now();
    // If a search has changed meanwhile, a later turn shows its result.
    if (JSON.stringify(searches) === JSON.stringify(searchFields())) show(look);
    if (live.className || live.textContent !== "Live") [live.className, live.textContent] = ["", "Live"];
    refreshGraphs(searches.functions).catch(() => (graphsAt = 0));
    if (Date.now() - latelyAt > LATELY_EVERY) {
      latelyAt = Date.now();
      ask("lately").then((lately) => {
        showUsers(lately);
        showLately(lately, look.unix_ms);
      }, () => (latelyAt = 0));
    }
  } catch (error) {
    const time = new Date(heard).toLocaleTimeString("en-GB");
    const text = `No response since ${time}`;
    [live.className, live.title] = ["late", error.message];
    if (live.textContent !== text) {
      live.textContent = text;
      [$("verdict").className, $("verdict").textContent] = ["bad", "Status unknown: this node does not respond"];
      document.title = "Status unknown – Pontoon";
      markStale(`The data on this page is from ${time}. Try the console of another node.`);
    }
  }
  clearTimeout(timer);
  if (!document.hidden) timer = setTimeout(turn, EVERY);
}

for (const list of LISTS) {
  $(`find-${list}`).addEventListener("input", () => {
    clearTimeout(timer);
    timer = setTimeout(turn, 200);
  });
}
$("ask").addEventListener("submit", (event) => {
  event.preventDefault();
  const request = $("find-sessions").value.trim();
  if (request) explain(request);
  else $("find-sessions").focus();
});
document.addEventListener("visibilitychange", () => document.hidden || turn());
turn();
