// Shows the cluster, and refreshes it every two seconds while the page is visible.
//
// Names and reasons are untrusted: they are only ever set as text, never as markup.
import { graph, sparkline } from "/console/graphs.mjs";
import { address, callsKind, find, search, watch } from "/console/search.mjs";
import { lacksNodes, load, markSections, request, sources, timeOfDay } from "/console/sources.mjs";
import { $, commands, fill, heading, make, update } from "/console/tables.mjs";

const EVERY = 2000;
const LATELY_EVERY = 10000;
const GRAPHS_EVERY = 5000;
const CALLS_EVERY = 5000;
const FAILED_CLOSE_FOR = 300000;
const FAILED_CLOSES = ["broken", "silent", "protocol", "refused", "worker_dead", "key_invalid"];

/** The share of a rate or budget from which a user is marked. */
const NEAR_LIMIT = 0.8;

/** The sections that a search filters. */
const SEARCHED = ["services", "users", "failed", "rejected", "workers", "departed", "functions", "calls", "sessions", "events"];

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

const title = (section, text) => heading(section, "small", text);
const byId = (row) => row.id;
const byName = (row) => row.name;

/** How many there are, and how many of them are shown. */
function amount({ total, found, rows }) {
  const shown = rows.length < found ? `, ${count(rows.length)} shown` : "";
  return (found < total ? `${count(found)} of ${count(total)}` : count(total)) + shown;
}

/** The length of a list of recent things, which may be cut. */
const last = (rows, isCut) => (isCut ? `the last ${count(rows.length)}` : count(rows.length));

/** A cell that searches for exactly this name, and goes to a section if it has one. */
function link(text, name, section) {
  return [[text, name], () => {
    const element = make("a", "link name", text);
    element.href = address(`"${name}"`);
    element.title = section ? `Show ${section}` : `Find ${name}`;
    element.addEventListener("click", (event) => {
      if (event.ctrlKey || event.metaKey || event.shiftKey) return;
      event.preventDefault();
      target = section ?? "found";
      find(`"${name}"`);
    });
    return element;
  }];
}

/** The element to scroll to once the results of a search have arrived. */
let target = null;

const nameLink = (name) => (name ? link(name, name) : ["", String]);

const slots = ({ slots_used, slots }) => [[slots_used, slots], ([used, all]) => use(used, all)];

/** The slots in use, which link to their sessions. */
function slotsLink(row, name) {
  const [values, maker] = link("", name, "sessions");
  return [[values, row.slots_used, row.slots], () => {
    const anchor = maker();
    anchor.append(use(row.slots_used, row.slots));
    return anchor;
  }];
}

function standing(node) {
  if (sources.look.error) return ["unknown", , "soft"];
  if (node.standing === "dead") return ["dead", , "bad"];
  if (!node.reachable) return ["not reachable", , "bad"];
  if (node.stage !== "serving" && node.stage !== "unknown") return [node.stage, , "warn"];
  return node.ready ? ["ready", , "good"] : ["not ready", , "warn"];
}

function health({ verdict: { level, text, stale }, problems, warnings, notes, functions, nodes, workers }) {
  if (!sources.look.error) {
    update($("verdict"), text, () => [text]);
    update($("stale"), stale, () => [stale]);
    $("verdict").className = level;
    document.title = level === "good" ? "Pontoon" : `${text} – Pontoon`;
  }
  const sums = [several(functions.total, "function"), several(workers.total, "worker"), several(nodes.total, "node")];
  if (problems.total) sums.push(several(problems.total, "problem"));
  if (warnings.total) sums.push(several(warnings.total, "warning"));
  $("summary").textContent = sums.join(", ");
  $("impact").classList.toggle("mild", level !== "bad");
  findings($("impact"), [...problems.rows, ...warnings.rows].filter((row) => row.affects_calls));
  findings($("problems"), problems.rows.filter((row) => !row.affects_calls));
  findings($("warnings"), warnings.rows.filter((row) => !row.affects_calls));
  const cut = [problems, warnings, notes].reduce((sum, { total, rows }) => sum + total - rows.length, 0);
  findings($("notes"), [...notes.rows, ...(cut ? [{ what: [`${count(cut)} more findings are not shown`], total: 1, cure: "run `pontoon status`" }] : [])]);
}

/** Fills a list of problems or warnings, if they have changed. */
function findings(list, rows) {
  update(list, rows, () => rows.map(({ what, total, cure }) => {
    const named = what.map((one) => make("b", "", ...commands(one)));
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

const STATE_MEANINGS = { held: "no client is connected, but one can resume it", dormant: "its worker is unreachable" };

function state(text) {
  const kind = ["ready", "spare", "bound", "held"].includes(text) ? "" : "warn";
  return [text, () => make("span", "", text, make("span", "soft", text in STATE_MEANINGS ? `: ${STATE_MEANINGS[text]}` : "")), kind];
}

/** A worker's name is usually its local address, so its host comes first. */
const workerName = (worker) => [[worker.host, worker.name || worker.id || ""], ([host, name]) =>
  host && host !== name ? make("span", "name", host, " ", make("span", "soft", name)) : make("span", "name", name)];

/** A worker's name, which opens its details. */
function workerDetails(worker) {
  const [name, makeName] = workerName(worker);
  const facts = [`Name: ${worker.name}`, `Host: ${worker.host || "unknown"}`, `ID: ${worker.id}`];
  if (worker.models?.length) facts.push(`Models: ${worker.models.join(", ")}`);
  if (worker.resumed_tunnels !== undefined) facts.push(`Resumed tunnels: ${count(worker.resumed_tunnels)}`);
  return [[name, facts], () =>
    make("details", "facts", make("summary", "", makeName(name)), ...facts.map((fact) => make("p", "soft", fact)))];
}

const FUNCTION_STATES = { down: "bad", failing: "bad", busy: "warn", serving: "good", "no worker": "soft" };

function showFunctions({ functions }, graphs) {
  title("functions", amount(functions));
  fill("functions", functions.rows, byId, (row) => [
    link(row.name, row.qualified_name),
    row.tenant,
    [row.state, , FUNCTION_STATES[row.state]],
    link(`${count(row.workers_ready)} of ${count(row.workers)}`, row.qualified_name, "workers"),
    slotsLink(row, row.qualified_name),
    [count(row.waiting), , row.waiting ? "warn" : "soft"],
    ...["rate", "errors", "latency"].map((kind) => [graphs?.functions[row.id] ?? [], (points) => sparkline(kind, points)]),
  ], "No functions yet.");
  if (!graphs) return;
  const only = functions.total > 1 && functions.found === 1 ? functions.rows[0] : null;
  const points = only ? graphs.functions[only.id] ?? graphs.total.map(() => [0, 0, null, null, 0, 0]) : graphs.total;
  for (const figure of $("graphs").children) graph(figure, points, graphs.from_unix_ms);
  $("graphs-scope").textContent = `Last hour, ${only ? only.qualified_name : "all functions"}. Point at a minute, or use the arrow keys.`;
}

/** Opens a section when it begins to need attention, and closes it afterwards. In between, the viewer decides. */
function fold(section, isWell) {
  const details = $(section);
  if ((details.isWell ?? true) !== isWell) details.open = !isWell;
  details.isWell = isWell;
}

/** A cell, followed by what it belongs to. */
const qualified = ([values, maker], owner) => [[values, owner], () => make("span", "", maker(values), owner ? make("span", "soft", " ", make("span", "name", owner)) : "")];

/** A model with its function, or else the function. */
const modelLink = (model, name) => qualified(nameLink(model || name), model && name);

const severalTenants = (rows) => rows.some((row) => row.tenant !== rows[0].tenant);

function showServices({ services, url, certificate_expires_unix: expiry, unix_ms }) {
  const date = new Date(expiry * 1000).toISOString().slice(0, 10);
  const certificate = expiry ? `Certificate ${expiry * 1000 < unix_ms ? "expired" : "expires"} on ${date}` : "";
  const address = $("address");
  if (address.textContent !== `${url} ${certificate}`) address.replaceChildren(make("code", "", url), " ", make("span", "soft", certificate));
  title("services", amount(services));
  fill("services", services.rows, (row) => [row.function_id, row.model], (row) => [
    modelLink(row.model, row.qualified_function),
    [row.state, , FUNCTION_STATES[row.state]],
    slots(row),
    [count(row.waiting), , row.waiting ? "warn" : "soft"],
    link(machines(row), row.model || row.qualified_function, "workers"),
  ], "No functions yet.");
}

function machines({ machines: names, workers_ready }) {
  const first = names.slice(0, 4).join(", ");
  return names.length > 4 ? `${first} (${count(workers_ready)} in all)` : first || several(workers_ready, "worker");
}

function span(seconds) {
  if (seconds < 60) return `${Math.round(seconds)} s`;
  return seconds < 3600 ? `${Math.round(seconds / 60)} min` : `${(seconds / 3600).toFixed(1)} h`;
}

/** The part of a user's budget and rate that is used. */
function limits(row) {
  const all = [[row.budget_tokens_used, row.budget_tokens, "tokens"], [row.rate_used, row.rate, "calls a minute"]].filter(([, limit]) => limit);
  if (!all.length) return ["–", , "soft"];
  const [used, limit, unit] = all.toSorted((one, other) => other[0] / other[1] - one[0] / one[1])[0];
  const [mark, kind] = used >= limit ? ["over: ", "bad"] : used >= NEAR_LIMIT * limit ? ["near: ", "warn"] : ["", ""];
  return [`${mark}${Math.floor((100 * used) / limit)} % of ${count(limit)} ${unit}`, , kind];
}

function showUsers({ users: { rows }, user_count, users_found }) {
  title("users", `${amount({ total: user_count, found: users_found, rows })}, since 00:00 UTC`);
  const hasTenants = severalTenants(rows);
  const tokens = (number) => (number ? count(number) : ["–", , "soft"]);
  fill("users", rows, (row) => [row.tenant, row.user], (row) => [
    qualified(nameLink(row.user), hasTenants ? row.tenant : ""),
    count(row.calls),
    [count(row.failures), , row.failures ? "warn" : "soft"],
    [count(row.rejections), , row.rejections ? "warn" : "soft"],
    span(row.slot_seconds),
    tokens(row.input_tokens),
    tokens(row.output_tokens),
    limits(row),
  ], "No calls yet today.");
}

function show(look) {
  health(look);
  showServices(look);
  fold("regions", look.regions.every((region) => region.rtt_us !== null));
  fold("groups", look.groups.rows.every((group) => group.leader && !lossesLeft(group)[2]));
  if (!sources.look.error) fold("nodes", look.nodes.rows.every((node) => standing(node)[2] === "good"));
  firstSteps(look.missing);
  showFunctions(look, sources.graphs.data);
  title("regions", count(look.regions.length));
  fill("regions", look.regions, byName, (region) => [
    region.name,
    [trip(region.rtt_us), , region.rtt_us === null ? "bad" : ""],
    slots(region),
    count(region.sessions),
    [count(region.waiting), , region.waiting ? "warn" : "soft"],
    `${count(region.workers_ready)} of ${count(region.workers)}`,
    region.tolerates,
  ], "No regions yet: the initial members are discovering each other.");
  title("groups", amount(look.groups));
  fill("groups", look.groups.rows, byName, (group) => [
    group.name,
    group.leader || ["none", , "bad"],
    lossesLeft(group),
    group.voters.join(", "),
  ], "No groups yet.");
  title("nodes", amount(look.nodes));
  const told = (node, values) => values.map((value) => (node.reachable ? value : ""));
  fill("nodes", look.nodes.rows, byName, (node) => [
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
  ], "No nodes yet.");
  title("workers", amount(look.workers));
  fill("workers", look.workers.rows, byId, (worker) => [
    workerDetails(worker),
    state(worker.problem ? `${worker.state}: ${worker.problem}` : worker.state),
    slotsLink(worker, worker.id),
    nameLink(worker.qualified_function),
    worker.region,
    worker.source_address,
    worker.sidecar_version,
    worker.attached_at.length > 2 ? `${worker.attached_at.length} nodes` : worker.attached_at.join(", "),
    worker.round_trip_ms === null ? "" : trip(Math.max(100, 1000 * worker.round_trip_ms)),
  ], "No worker is attached.");
  title("sessions", amount(look.sessions));
  fill("sessions", look.sessions.rows, (session) => session.request_id, (session) => [
    sessionLink(session),
    qualified(nameLink(userName(session)), severalTenants(look.sessions.rows) ? session.tenant : ""),
    state(session.state),
    session.worker_id ? link(session.machine || session.worker_id, session.worker_id, "workers") : "",
    nameLink(session.qualified_function),
    span(session.age_ms / 1000),
    session.region,
    session.entered_at.join(", "),
  ], "No session is open.");
  $("from").textContent = `Cluster ${look.cluster.slice(0, 8)}, as seen by node ${look.node}, which runs Pontoon ${look.build}.`;
}

const userName = ({ subject, key_id }) => subject || (key_id && `key ${key_id}`);

/** A session's name, or else the start of its id. */
const sessionLink = ({ request_id: id, name }) => (id ? [[id, name], () => explainer(id, name || id.slice(0, 8))] : "");

function explainer(id, text) {
  const button = make("button", "link name", text);
  button.title = `Explain session ${id}`;
  button.addEventListener("click", () => explain(id));
  return button;
}

function milliseconds(us) {
  if (us === null) return "";
  return us < 1e6 ? `${Math.floor(us / 1000)} ms` : `${(us / 1e6).toFixed(1)} s`;
}

const RESULTS = { open: "good", failed: "bad", rejected: "warn", client_error: "warn" };

const callId = (call) => (call.count > 1 ? [call.tenant, call.user, call.reason] : [call.id, call.node, call.time_unix_ms, call.total_us]);
const caller = (call, calls) => qualified(nameLink(call.user), severalTenants(calls) ? call.tenant : "");
const callStart = (call, calls) => [[call.time_unix_ms, clock], caller(call, calls), modelLink(call.model, call.function)];
const callSession = (call) => sessionLink({ request_id: call.session_id });
const status = (call) => [call.result === "open" ? "open" : call.status, , RESULTS[call.result]];
const reason = (text) => [text, () => make("span", "", ...commands(text))];

function showCalls({ data, error }) {
  const problem = error?.status === 400 || error?.status === 404 ? error.message : "";
  const calls = problem ? [] : data?.calls ?? [];
  title("calls", last(calls, data?.has_more && !problem));
  fill("calls", calls, callId, (call) => [
    ...callStart(call, calls),
    nameLink(call.machine),
    status(call),
    ...[call.queue_us, call.first_byte_us, call.total_us].map(milliseconds),
    call.input_tokens || call.output_tokens ? `${count(call.input_tokens)} in, ${count(call.output_tokens)} out` : "",
    reason(call.count > 1 ? `${call.reason} (${count(call.count)} times)` : call.reason),
    callSession(call),
  ], problem || "No recent call matches.");
}

function showLately({ failed, rejected, audit, closes: { closes }, departed, events: { events }, rows_max }) {
  const recent = (rows) => last(rows, rows.length >= rows_max);
  title("events", recent(events));
  fill("events", events, (event) => [event.request_id, event.worker, event.text], (event) => [
    [event.time_unix_ms, clock],
    sessionLink(event),
    nameLink(event.user),
    nameLink(event.worker),
    nameLink(event.function),
    event.text,
  ], "No session has ended or failed recently.");
  title("failed", last(failed.calls, failed.has_more));
  fill("failed", failed.calls, callId, (call) => [...callStart(call, failed.calls), nameLink(call.machine), status(call), reason(call.reason), callSession(call)], "None at the other nodes.");
  title("rejected", `${last(rejected.calls, rejected.has_more)}, by user and reason`);
  fill("rejected", rejected.calls, (call) => [call.tenant, call.user, call.reason], (call) => [
    ...callStart(call, rejected.calls),
    `${count(call.count)} ×`,
    status(call),
    reason(call.reason),
  ], "None of a known user.");
  $("unidentified").textContent = rejected.unidentified ? `Not listed: ${several(rejected.unidentified, "call")} with an unknown credential or none. Search for the id of one.` : "";
  title("departed", `${recent(departed.workers)} in the last hour`);
  fill("departed", departed.workers, byId, (worker) => [[worker.time_unix_ms, clock], workerDetails(worker), worker.function, reason(worker.reason)], "");
  title("lately", `${recent(audit)} by operators and the autopilot`);
  fill("lately", audit.toReversed(), (entry) => [entry.index, entry.what], (entry) => [
    entry.time_unix_ms ? [entry.time_unix_ms, clock] : "",
    entry.subject || entry.actor,
    reason(entry.what),
  ], "No changes yet.");
  fold("closes", !closes.some((close) => close.ago_ms < FAILED_CLOSE_FOR && FAILED_CLOSES.includes(close.reason)));
  title("closes", `${recent(closes)} of workers and sidecars`);
  fill("closes", closes, (close) => [close.node, close.worker_id, close.request_id, close.lasted_ms], (close) => [
    [close.time_unix_ms, clock],
    sessionLink(close) || "a sidecar's control stream",
    [close.reason.replaceAll("_", " ") + (close.text ? `: ${close.text}` : "")],
    close.node,
  ], "No recently closed connections.");
}

async function explain(id) {
  const dialog = $("explain");
  $("explain-id").textContent = id;
  $("explain-summary").textContent = "Querying all nodes";
  for (const part of ["facts", "happenings", "others", "unheard"]) $(`explain-${part}`).replaceChildren();
  $("explain-others-title").hidden = true;
  $("explain-calls").hidden = true;
  if (!dialog.open) dialog.showModal();
  try {
    const told = await request("explain", { id });
    if ($("explain-id").textContent !== id) return;
    $("explain-summary").replaceChildren(...commands(told.summary));
    $("explain-calls").dataset.id = told.request_id;
    $("explain-calls").hidden = false;
    const facts = {
      Name: told.name,
      User: userName(told),
      Region: told.region,
      Worker: [told.worker_host, told.worker, told.worker_id].filter(Boolean).join(", "),
      Slot: told.slot ?? "",
      Function: told.qualified_function,
      Version: told.version,
      Tenant: told.tenant,
      "Session key": told.session_key,
      Serial: told.serial,
    };
    for (const [name, value] of Object.entries(facts)) {
      if (value !== "") $("explain-facts").append(make("dt", "", name), make("dd", "", String(value)));
    }
    $("explain-happenings").append(...told.happenings.map((one) =>
      make("li", "", clock(one.time_unix_ms), make("span", "soft", one.node), make("span", "", ...commands(one.text)))));
    $("explain-others-title").hidden = !told.others.length;
    $("explain-others-title").textContent = told.name ? "Other sessions with this name" : "Other sessions of this user";
    $("explain-others").append(...told.others.map((one) =>
      make("li", "", clock(one.time_unix_ms), make("span", "", explainer(one.request_id, one.request_id.slice(0, 8))), make("span", "", one.text))));
    if (told.unheard.length) {
      $("explain-unheard").textContent = `These nodes did not respond, so their events are missing: ${told.unheard.join(", ")}`;
    }
  } catch (error) {
    $("explain-summary").replaceChildren(...commands(error.message));
  }
}

/** Replaces the verdict if the last request has failed. */
function showConnection({ error, receivedAt }) {
  const isSignedOut = error?.status === 401;
  const since = receivedAt ? ` since ${timeOfDay(receivedAt)}` : "";
  const live = error ? `${isSignedOut ? "Signed out" : "No data"}${since}` : "Live";
  $("live").className = error ? "late" : "";
  update($("live"), live, () => [live]);
  $("sign-in").hidden = !isSignedOut;
  $("health").classList.toggle("stale", Boolean(error));
  if (!error) return;
  const verdict = isSignedOut ? "Sign in again" : `Status unknown: this node ${error.status ? "reports an error" : "does not respond"}`;
  $("verdict").className = "bad";
  update($("verdict"), verdict, () => [verdict]);
  document.title = `${isSignedOut ? verdict : "Status unknown"} – Pontoon`;
  const age = receivedAt ? `The data on this page is from ${timeOfDay(receivedAt)}.` : "";
  const text = [error.status && error.message, age, !isSignedOut && "Try the console of another node."].filter(Boolean).join(" ");
  update($("stale"), text, () => commands(text));
}

function render() {
  const { look, lately, calls } = sources;
  if (look.data) show(look.data);
  if (lately.data) showUsers(lately.data);
  if (lately.data) showLately(lately.data);
  showCalls(calls);
  showConnection(look);
  markSections();
  showFound(lately.data);
}

/** Hides the sections that have nothing to show, and says what the others are filtered by. */
function showFound(lately) {
  const isEmpty = (section) => !$(section).querySelector("tbody tr:not(.none)");
  const hasNews = { failed: lately && lacksNodes(lately.failed), rejected: lately && (lacksNodes(lately.rejected) || (!search() && lately.rejected.unidentified)) };
  for (const section of SEARCHED) {
    const isOptional = search() ? section !== "calls" || !Object.keys(callsKind()).length : ["failed", "rejected", "departed"].includes(section);
    $(section).hidden = isOptional && isEmpty(section) && !hasNews[section];
  }
  const isCurrent = ["look", "lately", "calls"].every((name) => sources[name].search === search());
  const name = search().startsWith('"') ? search() : `“${search()}”`;
  const text = !isCurrent ? `Searching for ${name}.` : SEARCHED.every(isEmpty) ? `Nothing matches ${name}.` : `The lists of users, functions, workers, sessions and calls show only what matches ${name}.`;
  $("found").hidden = !search();
  update($("found-text"), text, () => [text]);
  if (isCurrent && target) {
    $($(target).hidden ? "found" : target).scrollIntoView();
    target = null;
  }
}

const query = () => ({ q: search() });

/** The sources that need a request to every node: the interval of each, and its query. */
const SLOW = {
  lately: [LATELY_EVERY, query],
  graphs: [GRAPHS_EVERY, query],
  calls: [CALLS_EVERY, () => ({ ...query(), ...callsKind() })],
};

/** The time and the query of each one's last request. */
const requested = {};
let timer;

/** Refreshes the page and schedules the next refresh. A search starts another turn immediately. */
async function turn() {
  clearTimeout(timer);
  if (await load("look", query)) render();
  for (const [name, [interval, query]] of Object.entries(sources.look.error ? {} : SLOW)) {
    const [time, last] = requested[name] ?? [];
    if (last === JSON.stringify(query()) && Date.now() - time < interval && !sources[name].error) continue;
    requested[name] = [Date.now(), JSON.stringify(query())];
    load(name, query).then(render);
  }
  clearTimeout(timer);
  if (!document.hidden) timer = setTimeout(turn, EVERY);
}

watch((isTyping) => {
  clearTimeout(timer);
  timer = setTimeout(turn, isTyping ? 200 : 0);
  showFound(sources.lately.data);
});
$("search").addEventListener("submit", (event) => {
  event.preventDefault();
  const isSession = [...(sources.look.data?.sessions.rows ?? []), ...(sources.lately.data?.events.events ?? [])].some((row) => row.request_id === search());
  if (isSession) explain(search());
  else $("found").scrollIntoView();
});
$("found-clear").addEventListener("click", () => find(""));
$("explain-calls").addEventListener("click", (event) => {
  $("explain").close();
  target = "calls";
  find(event.target.dataset.id);
});
$("sign-in").addEventListener("click", () => location.reload());
document.addEventListener("visibilitychange", () => document.hidden || turn());
turn();
