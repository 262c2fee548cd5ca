// Headless Chromium finds users, functions, sessions and calls among 150 of each, at three widths (O-CON-4). The cluster is that of
// `pontoon dev`, and each user has made one call. CASE_SCREENSHOTS names a directory for pictures of the page.
/* global document, getComputedStyle, Range */
import assert from "node:assert/strict";
import process from "node:process";
import { chromium } from "playwright-core";
import runCases from "./cases.js";

const { CASE_CHROMIUM, CASE_CONSOLE = "", CASE_SCREENSHOTS } = process.env;

/** @param {number} number */
const user = (number) => `maximiliane.oberhauser-${number}@research.university.example`;

const browser = await chromium.launch({
  executablePath: CASE_CHROMIUM,
  args: ["--disable-gpu", "--disable-quic", "--no-first-run", "--disable-background-networking", "--disable-component-update", "--disable-sync"],
});
const page = await browser.newPage();
/** @type {Error[]} */
const errors = [];
page.on("pageerror", (error) => errors.push(error));
await page.goto(CASE_CONSOLE);

/** @type {(section: string, hasText: string | RegExp) => import("playwright-core").Locator} */
const row = (section, hasText) => page.locator(`#${section} tbody tr`, { hasText });

/** @param {string} text */
async function find(text) {
  await page.getByLabel("Find").fill(text);
  await page.locator("#found", { hasText: text }).filter({ hasNotText: "Searching" }).waitFor();
}

/** @param {number} width */
async function resize(width) {
  await page.setViewportSize({ width, height: 900 });
  if (CASE_SCREENSHOTS) await page.screenshot({ path: `${CASE_SCREENSHOTS}/${width}.png`, fullPage: true });
}

const code = await runCases({
  async cut_lists_say_so_and_a_user_at_a_limit_comes_first() {
    await page.locator("#users-title", { hasText: "150, 50 shown" }).waitFor();
    await page.locator("#functions-title", { hasText: "100 shown" }).waitFor();
    await page.locator("#calls-title", { hasText: "the last 50" }).waitFor();
    await page.locator("#users tbody tr").first().filter({ hasText: user(149) }).locator(".bad", { hasText: "over" }).waitFor();
  },
  async no_column_is_cut_off_on_a_desktop() {
    await row("events", "an operator ended it").waitFor();
    for (const width of [1280, 1920]) {
      await resize(width);
      const cut = await page.evaluate(() => [...document.querySelectorAll(".list, td")].filter((one) => one.scrollWidth > one.clientWidth + 1).map((one) => one.closest("[id]")?.id));
      assert.deepEqual(cut, [], `${width} pixels`);
    }
  },
  async times_and_names_stay_whole_on_a_phone() {
    await resize(390);
    const broken = await page.evaluate(() => [...document.querySelectorAll("main time, main .name")].filter((one) => {
      const range = new Range();
      range.selectNodeContents(one);
      return range.getBoundingClientRect().height > 1.6 * parseFloat(getComputedStyle(one).lineHeight);
    }).map((one) => one.textContent));
    assert.deepEqual(broken, []);
    assert.ok((await page.evaluate(() => document.documentElement.scrollWidth)) <= 390);
    await page.setViewportSize({ width: 1280, height: 900 });
  },
  async every_user_and_function_is_found() {
    for (const number of [0, 77, 148]) {
      await find(`Oberhauser-${number}@`);
      for (const section of ["users", "calls"]) assert.equal(await row(section, user(number)).count(), 1, section);
      assert.equal(await page.locator("#users tbody tr").count(), 1);
      await find(`"function-${number}"`);
      assert.deepEqual(await page.locator("#functions tbody td:first-child").allTextContents(), [`function-${number}`]);
    }
  },
  async back_and_a_reload_keep_the_search() {
    await find("oberhauser-7");
    await row("users", user(77)).getByRole("link").click();
    await page.locator("#users-title", { hasText: "1 of 150" }).waitFor();
    await page.reload();
    await page.locator("#users-title", { hasText: "1 of 150" }).waitFor();
    await page.goBack();
    await page.locator("#users-title", { hasText: "11 of 150" }).waitFor();
  },
  async a_call_leads_to_its_session_which_names_its_user() {
    await find('"room-1"');
    await row("events", "an operator ended it").waitFor();
    await row("calls", user(1)).getByTitle("Explain session").click();
    await page.getByRole("dialog").getByText(user(1)).waitFor();
    await page.getByRole("dialog").getByText("room-1").waitFor();
    assert.deepEqual(errors, []);
  },
});
await browser.close();
process.exit(code);
