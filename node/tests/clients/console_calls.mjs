// Headless Chromium signs in to the console over HTTPS, looks up calls, and finds missing data marked as missing (O-CON-2, O-CON-3).
// The cluster is that of `pontoon dev --tls`. The last cases stop its nodes.
/* global fetch */
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import process from "node:process";
import { chromium } from "playwright-core";
import runCases from "./cases.js";

const { CASE_BINARY = "", CASE_CHROMIUM, CASE_DATA = "", CASE_NODES = "" } = process.env;

/** @type {{ name: string, client: string, ops: string }[]} */
const [home, remote, third] = JSON.parse(CASE_NODES);

/** @param {string[]} words */
const admin = (...words) => JSON.parse(execFileSync(CASE_BINARY, [...words, "-o", "json"], { encoding: "utf8", stdio: "pipe" }));

/** @param {string[]} words */
const dev = (...words) => execFileSync(CASE_BINARY, ["dev", ...words, "--data-dir", CASE_DATA], { stdio: "pipe" });

/**
 * Returns the status and the id of a call.
 * @param {{ client: string }} node
 * @param {{ secret: string }} key
 * @param {string} target
 */
async function call(node, key, target) {
  const headers = { authorization: `Bearer ${key.secret}`, "function-id": target };
  const response = await fetch(`http://${node.client}/v1/chat/completions`, { method: "POST", headers, body: "{}" });
  await response.arrayBuffer();
  return { status: response.status, id: response.headers.get("x-request-id") ?? "" };
}

const browser = await chromium.launch({
  executablePath: CASE_CHROMIUM,
  args: ["--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking", "--disable-component-update", "--disable-sync"],
});

/** @param {{ secret: string }} viewer */
async function signIn(viewer) {
  const httpCredentials = { username: "on-call", password: viewer.secret };
  const context = await browser.newContext({ ignoreHTTPSErrors: true, hasTouch: true, httpCredentials });
  const page = await context.newPage();
  page.on("pageerror", (error) => errors.push(error));
  await page.goto(`https://${home.ops}/`);
  return page;
}

/** @type {Error[]} */
const errors = [];
const tenant = admin("function", "list")[0].tenant_id;
admin("publish", "idle", "--tenant", tenant, "--api", "openai", "--wait", "2s", "--queue", "2s");
const [ada, bob] = ["ada", "bob"].map((subject) => admin("key", "create", "--tenant", tenant, "--subject", subject));
const page = await signIn(admin("key", "create", "--kind", "viewer"));

/** @type {(section: string, hasText: string | RegExp) => import("playwright-core").Locator} */
const row = (section, hasText) => page.locator(`#${section} tbody tr`, { hasText });

/** @type {(section: string, hasText: string | RegExp) => Promise<void>} */
const marked = (section, hasText) => page.locator(`#${section} .mark`, { hasText }).waitFor();

let failed = { status: 0, id: "" };
let unknown = failed;

const code = await runCases({
  async rejected_calls_are_merged_and_kept_apart_from_failed_ones() {
    admin("key", "revoke", bob.key.id);
    for (const name of ["one", "two", "three"]) assert.equal((await call(home, ada, name)).status, 404);
    assert.equal((await call(home, bob, "idle")).status, 401);
    unknown = await call(home, { secret: "invented" }, "idle");
    assert.equal(unknown.status, 401);
    failed = await call(remote, ada, "idle");
    await page.reload();
    await row("rejected", /ada.*3 ×404function not found/).waitFor();
    await row("rejected", /bob.*revoked key/).waitFor();
    await page.locator("#unidentified", { hasText: "1 call" }).waitFor();
    await row("failed", /ada.*504/).waitFor();
    assert.equal(await page.locator("#failed tbody tr").count(), 1);
    assert.deepEqual((await row("users", "ada").locator("td").allTextContents()).slice(1, 4), ["1", "1", "3"]);
  },
  async a_click_on_a_user_or_a_function_lists_its_calls() {
    await row("users", "bob").getByRole("link").click();
    await page.locator("#calls-title", { hasText: /^Recent calls 1\b/ }).waitFor();
    await row("calls", "revoked key").waitFor();
    await page.goBack();
    await row("services", "idle").getByRole("link", { name: "idle" }).click();
    await row("calls", /ada.*504.*2\.\d s/).waitFor();
    await row("calls", "revoked key").waitFor({ state: "detached" });
    await page.getByRole("button", { name: "Show everything" }).click();
    await row("calls", "revoked key").waitFor();
    await page.getByLabel("Find").fill(failed.id);
    await row("calls", "revoked key").waitFor({ state: "detached" });
    await row("calls", "504").waitFor();
    await page.getByLabel("Find").fill(unknown.id);
    await row("calls", "401").waitFor();
    await page.getByLabel("Find").fill("no id");
    await page.locator("#found", { hasText: "Nothing matches" }).waitFor();
    await page.getByLabel("Find").fill("");
  },
  async a_tap_or_a_key_selects_a_minute() {
    const graph = page.locator("#graphs .errors div");
    await graph.tap({ position: { x: 1, y: 20 } });
    await page.locator("#graphs .errors output", { hasText: /^none at \d\d:\d\d$/ }).waitFor();
    await graph.press("End");
    if (!(await graph.getAttribute("aria-valuetext"))?.startsWith("1 error")) await graph.press("ArrowLeft");
    await page.locator("#graphs .errors output", { hasText: /^1 error, .* at \d\d:\d\d$/ }).waitFor();
  },
  async focus_and_details_survive_a_refresh_that_moves_their_row() {
    const last = page.locator("#workers tbody tr").nth(2);
    const id = await last.getAttribute("data-id");
    await last.locator("summary").press("Enter");
    const first = JSON.parse((await page.locator("#workers tbody tr").first().getAttribute("data-id")) ?? "");
    admin("worker", "evict", first);
    await page.locator(`#workers tr[data-id='"${first}"']`).waitFor({ state: "detached" });
    assert.ok(await page.locator(`#workers tr[data-id='${id}'] details[open] summary:focus`).isVisible());
  },
  async a_worker_has_left_at_one_time() {
    dev("kill", third.name.replace(/-1$/, "-worker-1"));
    const times = new Set();
    for (let turn = 0; turn < 4; turn += 1) {
      await page.reload();
      times.add(await row("departed", third.name.replace(/-1$/, "-worker-1")).locator("time").textContent());
      await page.waitForTimeout(1300);
    }
    assert.equal(times.size, 1, [...times].join());
    dev("start", third.name.replace(/-1$/, "-worker-1"));
    await page.locator("#departed").waitFor({ state: "hidden" });
  },
  async a_revoked_viewer_is_asked_to_sign_in_again() {
    const viewer = admin("key", "create", "--kind", "viewer");
    const other = await signIn(viewer);
    await other.locator("#nodes tbody tr").first().waitFor({ state: "attached" });
    admin("key", "revoke", viewer.key.id);
    await other.locator("#verdict", { hasText: "Sign in again" }).waitFor();
    await other.locator("#stale", { hasText: "was revoked" }).waitFor();
    await other.close();
  },
  async a_stopped_node_is_named_and_so_is_the_start_of_its_records() {
    dev("kill", remote.name);
    await page.reload();
    for (const section of ["users", "failed", "rejected", "functions", "calls"]) await marked(section, `without ${remote.name}`);
    dev("start", remote.name);
    await page.locator("#functions .mark", { hasText: "without" }).waitFor({ state: "detached" });
    await marked("functions", new RegExp(`${remote.name}.* only since \\d\\d:\\d\\d`));
  },
  async a_group_without_a_quorum_has_no_leader() {
    for (const node of [remote, third]) dev("kill", node.name);
    await row("groups", /^catalognoneno quorum/).waitFor();
    await marked("workers", "may be out of date");
  },
  async every_section_is_marked_when_its_node_is_gone() {
    dev("kill", home.name);
    await page.locator("#verdict", { hasText: "does not respond" }).waitFor();
    const titles = page.locator("h2[id$=-title]:visible");
    assert.equal(await titles.locator(".mark", { hasText: /as of \d/ }).count(), await titles.count());
    await row("nodes", `${home.name}unknown`).waitFor();
    assert.deepEqual(errors, []);
  },
});
await browser.close();
process.exit(code);
