// Starts the program and the browser for the tests. `run` sets the variables that name them.
import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, mkdtempSync } from "node:fs";
import { createInterface } from "node:readline";
import { after } from "node:test";
import { promisify } from "node:util";
import { chromium } from "playwright-core";

/** A wait ends as soon as its condition is met, so this only bounds a failure on a busy machine. */
const TIMEOUT_MS = 120_000;
const WIDTHS = [390, 1280];

const browser = await chromium.launch({ executablePath: process.env.CHROMIUM || undefined, args: ["--disable-gpu", "--disable-quic"] });
after(() => browser.close());

export function newFolder() {
  mkdirSync("work", { recursive: true });
  return mkdtempSync(`${process.cwd()}/work/`);
}

/** Runs a command to its end, and returns its JSON. */
export async function obelysk(...words) {
  const { stdout } = await promisify(execFile)(process.env.OBELYSK, ["--json", ...words], { timeout: TIMEOUT_MS });
  return JSON.parse(stdout);
}

/** Starts a command that runs until `stop`, or the end of the test. */
export function start(context, words, variables = {}) {
  const child = spawn(process.env.OBELYSK, ["--json", ...words], { env: { ...process.env, ...variables }, stdio: ["ignore", "pipe", "pipe"] });
  let log = "";
  child.stderr.on("data", (chunk) => (log += chunk));
  const closed = once(child, "close");
  const firstLine = once(createInterface(child.stdout), "line");
  const stop = (signal = "SIGTERM") => (child.kill(signal), closed);
  context.after(() => stop("SIGKILL"));
  /** Returns the JSON that the command prints once it listens. */
  async function ready() {
    const [line] = await Promise.race([firstLine, closed.then(() => [])]);
    assert.ok(line, `${words.join(" ")} ended: ${log}`);
    return JSON.parse(line);
  }
  return { ready, stop };
}

/** Opens an empty tab. The test fails if a script throws, opens a dialog or violates the content security policy. */
export async function newPage(context) {
  const profile = await browser.newContext({ viewport: { width: WIDTHS.at(-1), height: 800 } });
  profile.setDefaultTimeout(TIMEOUT_MS);
  const page = await profile.newPage();
  const faults = [];
  page.on("pageerror", (error) => faults.push(error.stack));
  page.on("dialog", (dialog) => (faults.push(dialog.message()), dialog.dismiss()));
  page.on("console", (message) => /Content Security Policy/.test(message.text()) && faults.push(message.text()));
  context.after(async () => {
    await profile.close();
    assert.deepEqual(faults, []);
  });
  return page;
}

/** Waits until an element with this text is visible, and otherwise fails with the page's text. */
export async function see(locator, text) {
  await locator.filter({ hasText: text }).first().waitFor().catch(async () => assert.fail(`no ${text} in: ${await locator.page().innerText("body")}`));
}

/** Checks that the page fits a phone and a desktop, and saves a screenshot of each. */
export async function checkLayout(page, name) {
  for (const width of WIDTHS) {
    await page.setViewportSize({ width, height: 800 });
    await page.screenshot({ path: `screenshots/${name}-${width}.png`, fullPage: true });
    assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), width);
  }
}
