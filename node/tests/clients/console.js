// Headless Chromium looks at a cluster's console, as somebody on call does.
"use strict";
const assert = require("assert");
const { chromium } = require("playwright-core");

const { CASE_CONSOLE, CASE_SESSION, CASE_MARKUP, CASE_NODE, CASE_NODE_PID } = process.env;

(async () => {
  const browser = await chromium.launch({
    executablePath: process.env.CASE_CHROMIUM,
    args: [
      "--headless", "--disable-gpu", "--disable-quic", "--no-first-run",
      "--disable-background-networking", "--disable-component-update", "--disable-sync",
    ],
  });
  const page = await browser.newPage();
  const complaints = [];
  page.on("pageerror", (error) => complaints.push(String(error)));
  page.on("console", (message) => message.type() === "error" && complaints.push(message.text()));
  const from = new Set();
  page.on("request", (request) => from.add(new URL(request.url()).origin));
  const cases = {
    async a_whole_cluster_is_healthy() {
      await page.goto(CASE_CONSOLE);
      await page.locator("#verdict.good", { hasText: /^Calls are being served$/ }).waitFor();
      await page.locator("#summary", { hasText: /^\d+ functions?, \d+ workers, 3 nodes$/ }).waitFor();
      assert.strictEqual(await page.locator("#nodes tbody tr").count(), 3);
      assert.ok(await page.locator("#start").isHidden());
    },
    async models_and_users_lead_and_healthy_nodes_are_folded() {
      await page.locator("#services tbody tr", { hasText: CASE_MARKUP }).waitFor();
      await page.locator("#users tbody tr:not(.none)").first().waitFor();
      assert.ok(await page.locator("#nodes table").isHidden());
    },
    async functions_workers_and_sessions_link_to_each_other() {
      await page.locator("#graphs .rate .line[d^=M]").waitFor({ state: "attached" });
      const session = page.getByTitle(`Explain session ${CASE_SESSION}`).and(page.locator("#sessions button"));
      await page.locator("#sessions tbody tr", { has: page.getByTitle(CASE_SESSION) }).getByTitle("Show workers").click();
      await page.locator("#workers-title", { hasText: "1 of" }).waitFor();
      await page.locator("#workers").getByTitle(/^Find /).click();
      await page.locator("#functions-title", { hasText: "1 of" }).waitFor();
      await page.locator("#functions").getByTitle("Show sessions").click();
      await session.waitFor();
      await page.getByLabel("Find").fill("");
    },
    async names_stay_text() {
      await page.getByLabel("Find").fill(CASE_MARKUP);
      await page.locator("#workers tbody tr", { hasText: CASE_MARKUP }).waitFor();
      await page.locator("#workers-title", { hasText: "1 of" }).waitFor();
      assert.strictEqual(await page.locator("main img").count(), 0);
    },
    async a_session_is_explained_by_keyboard_alone() {
      await page.getByLabel("Find").fill("");
      await page.keyboard.type(CASE_SESSION);
      await page.locator("#found", { hasText: `only what matches “${CASE_SESSION}”` }).waitFor();
      await page.keyboard.press("Enter");
      const dialog = page.getByRole("dialog");
      await dialog.getByText("a client at 127.0.0.1 entered").waitFor();
      await page.keyboard.press("Escape");
      await dialog.waitFor({ state: "hidden" });
      await page.getByLabel("Find").fill("");
    },
    async it_fits_a_phone() {
      await page.setViewportSize({ width: 360, height: 740 });
      const width = await page.evaluate(() => document.documentElement.scrollWidth);
      assert.ok(width <= 360, `${width} pixels`);
    },
    async nothing_came_from_elsewhere_and_nothing_went_wrong() {
      assert.deepStrictEqual([...from], [new URL(CASE_CONSOLE).origin]);
      assert.deepStrictEqual(complaints, []);
    },
    async a_dead_node_is_named_with_what_to_do() {
      process.kill(Number(CASE_NODE_PID), "SIGKILL");
      await page.getByText(`node ${CASE_NODE} is not reachable`).waitFor();
      await page.locator("#verdict.warn").waitFor();
      await page.locator("#nodes table").waitFor();
    },
    async data_is_marked_as_stale_without_a_response() {
      await page.context().setOffline(true);
      await page.locator("#verdict.bad", { hasText: "Status unknown" }).waitFor();
      await page.locator("#stale", { hasText: "The data on this page is from" }).waitFor();
    },
  };
  const code = await require("./cases")(cases);
  await browser.close();
  process.exit(code);
})();
