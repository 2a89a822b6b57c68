// Tests the chat page of `obelysk serve`. model.py has the answers.
import assert from "node:assert/strict";
import { readdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { Gateway } from "./gateway.mjs";
import { checkLayout, newFolder, newPage, obelysk, see, start } from "./rig.mjs";

const ANSWER = "Mars is the red planet.";
const VERIFIED = "✓ Verified in your browser";

/** Starts a server behind a gateway, and opens its page. `keys` names the API keys that it has. */
async function openChat(context, { keys: names = [] } = {}) {
  const state = newFolder();
  const keys = {};
  for (const name of names) keys[name] = (await obelysk("key", "create", name, "--state", state)).key;
  const gateway = new Gateway();
  async function serve() {
    const server = start(context, ["serve", "--model", "scripted", "--public-model", "scripted", "--listen", "127.0.0.1:0", "--state", state, "--device", "cpu"]);
    gateway.port = new URL((await server.ready()).address).port;
    return server;
  }
  const server = await serve();
  const page = await newPage(context);
  const url = await gateway.listen(context);
  return { page, url, gateway, state, keys, server, serve };
}

async function send(page, question) {
  await page.getByRole("button", { name: "Send" }).waitFor();
  await page.getByLabel("Message").fill(question);
  await page.getByRole("button", { name: "Send" }).click();
}

const turn = (page, index = -1) => page.locator("#chat .turn").nth(index);
const seeVerdict = (page, label, index) => see(turn(page, index).getByRole("status"), label);

/** Sends a question, and waits for its verdict. */
async function ask(page, question, label = VERIFIED) {
  const index = await page.locator("#chat .turn").count();
  await send(page, question);
  await seeVerdict(page, label, index);
}

async function enterKey(page, key) {
  await page.getByLabel("API key").fill(key);
  await page.getByRole("button", { name: "Use key" }).click();
}

async function saveDownload(page, button, folder) {
  const [file] = await Promise.all([page.waitForEvent("download"), button.click()]);
  await file.saveAs(join(folder, file.suggestedFilename()));
  return file.suggestedFilename();
}

/** Returns the events of a stream up to the one with this text. */
const eventsUntil = (events, text) => events.slice(0, events.findIndex((event) => event.includes(text)) + 1).join("");
const lastPrompt = (gateway) => gateway.chats.at(-1).messages.map(({ content }) => content);

test("answers are verified with the model's name, and their files sort into a chain that verifies elsewhere", async (context) => {
  const { page, url } = await openChat(context);
  await page.goto(url);
  const folder = newFolder();
  const names = [];
  const { model_id: modelId } = await obelysk("model", "show", "scripted");
  for (const question of ["Which planet is known as the red planet?", "Are you sure?", "And why?"]) {
    await ask(page, question);
    assert.equal(await turn(page).locator(".text").innerText(), ANSWER);
    await see(turn(page).locator(".badge summary"), `scripted · ${modelId.slice(0, 8)}`);
    await turn(page).locator(".badge summary").click();
    names.push(await saveDownload(page, turn(page).getByRole("button", { name: "Download proof" }), folder));
  }
  await checkLayout(page, "chat");
  assert.deepEqual(readdirSync(folder).sort(), names);
  const parts = names.map((name) => /^from-token-\d+-(?<own>\w{8})(-after-(?<parent>\w{8}))?\.obk$/.exec(name).groups);
  assert.deepEqual(parts.map(({ parent }) => parent), [undefined, parts[0].own, parts[1].own]);
  await obelysk("verify", ...names.map((name) => join(folder, name)), "--model", "scripted");
  await assert.rejects(obelysk("verify", join(folder, names[2]), "--model", "scripted"), ({ stdout, stderr }) => (stdout + stderr).includes(parts[1].own));

  const listed = page.locator("#latest").getByRole("button", { name: "Download" });
  await listed.nth(2).waitFor();
  assert.equal(await saveDownload(page, listed.first(), newFolder()), names[2]);
  await page.getByLabel("Proof file").setInputFiles(join(folder, names[0]));
  await see(page.locator("#verdict .badge summary"), new RegExp(`${VERIFIED}.*scripted`));
});

test("a saved chat verifies on the page and with the command, also if it continues an earlier chat", async (context) => {
  const { page, url } = await openChat(context);
  await page.goto(url);
  const question = "Which planet is known as the red planet?";
  await ask(page, question);
  await page.getByRole("button", { name: "New chat" }).click();
  await ask(page, question);
  await ask(page, "Are you sure?");
  await page.reload();
  await seeVerdict(page, VERIFIED, 1);
  await seeVerdict(page, VERIFIED, 0);
  const folder = newFolder();
  const file = join(folder, await saveDownload(page, page.getByRole("button", { name: "Save chat" }), folder));
  const { counts } = await obelysk("verify", file, "--model", "scripted");
  assert.equal(counts.proved, 2);
  assert.match(readFileSync(file, "latin1"), /obelysk\.proof\/1[^]*: obelysk\.stream\/1/);
  await page.getByLabel("Proof file").setInputFiles(file);
  await see(page.locator("#verdict"), /Every step verified.*2 proved.*this server's/s);
  await checkLayout(page, "run");

  const edited = join(folder, "edited.obx");
  writeFileSync(edited, readFileSync(file, "latin1").replace("Are you sure?", "Are you sane?"), "latin1");
  await page.getByLabel("Proof file").setInputFiles(edited);
  await see(page.locator("#verdict"), /Rejected.*damaged or was edited/s);
});

test("a rejected or broken-off answer stays out of later prompts, also while a reload waits for its proof", async (context) => {
  const { page, url, gateway } = await openChat(context);
  await page.goto(url);
  await ask(page, "True?");
  gateway.faults.push((response, events) => response.end(events.join("").replace('" red"', '" blue"')));
  await ask(page, "Changed?", "✗ Rejected");
  await see(turn(page), "Mars is the blue planet.");
  gateway.faults.push((response, events) => response.end(eventsUntil(events, '" the"')));
  await send(page, "Broken?");
  await see(turn(page, 2), "The server broke off this answer.");
  await ask(page, "Next?");
  assert.deepEqual(lastPrompt(gateway), ["True?", ANSWER, "Next?"]);
  await checkLayout(page, "rejected");

  gateway.onProof = (response) => response.writeHead(503).end();
  await page.reload();
  await send(page, "Last?");
  await see(page.locator("#chat .turn").filter({ hasText: "Last?" }), ANSWER);
  assert.deepEqual(lastPrompt(gateway), ["True?", ANSWER, "Next?", ANSWER, "Last?"]);
});

test("a pending proof is verified after the browser was offline, the server restarted, or either lasted long", async (context) => {
  const { page, url, gateway, server, serve } = await openChat(context);
  await page.clock.install();
  await page.goto(url);
  const failedRequest = () => page.waitForEvent("requestfailed", (request) => request.url().includes("/v1/proofs/"));
  async function askAndInterrupt(question, interrupt) {
    gateway.onProof = (response) => response.writeHead(503).end();
    await ask(page, question, "Waiting for the proof");
    await interrupt();
    gateway.onProof = undefined;
    await failedRequest();
  }

  await askAndInterrupt("Offline?", () => page.context().setOffline(true));
  await page.context().setOffline(false);
  await seeVerdict(page, VERIFIED);

  await askAndInterrupt("Restart?", () => server.stop());
  while (!(await turn(page).getByRole("status").innerText()).includes("Not verified")) await page.clock.fastForward(2000);
  await serve();
  await seeVerdict(page, VERIFIED);
  await ask(page, "Next?");
  assert.deepEqual(lastPrompt(gateway), ["Offline?", ANSWER, "Restart?", ANSWER, "Next?"]);
});

test("a reload keeps the settings, the part of an answer that has arrived, and a question without one", async (context) => {
  const { page, url, gateway } = await openChat(context);
  await page.goto(url);
  await page.getByLabel("Temperature").fill("0.35");
  await page.getByLabel("Max tokens").fill("33");
  gateway.faults.push((response, events) => response.write(eventsUntil(events, '" the"')));
  await send(page, "Interrupted?");
  await see(turn(page), "Mars is the");
  await page.reload();
  await seeVerdict(page, "✓ Verified, with 1 warning");
  await see(turn(page), /Interrupted\?.*Mars is the.*The answer was stopped\./);

  const asked = Promise.withResolvers();
  gateway.faults.push(asked.resolve);
  await send(page, "Unanswered?");
  await asked.promise;
  await page.reload();
  await seeVerdict(page, "✓ Verified");
  assert.deepEqual([await page.getByLabel("Message").inputValue(), await page.locator("#chat .turn").count()], ["Unanswered?", 1]);
  assert.deepEqual(gateway.chats.map((chat) => [chat.temperature, chat.max_tokens]), [[0.35, 33], [0.35, 33]]);
});

test("a key is asked for, survives its renewal and a typing error, and shows nothing to the next key", async (context) => {
  const { page, url, gateway, state, keys } = await openChat(context, { keys: ["alice", "bob"] });
  await page.goto(url);
  await page.getByLabel("API key").waitFor();
  assert.deepEqual([await page.getByRole("alert").isVisible(), await page.getByLabel("Message").isVisible()], [false, false]);
  await checkLayout(page, "key");
  await enterKey(page, "obk-wrong");
  await see(page.getByRole("alert"), "The server refuses this API key");
  await enterKey(page, keys.alice);

  gateway.onProof = (response) => response.writeHead(503).end();
  await page.getByLabel("Tolerance").selectOption("2");
  await ask(page, "Alice's secret?", "Waiting for the proof");
  await see(turn(page), ANSWER);
  const renewed = await obelysk("key", "renew", "alice", "--state", state);
  const statusWith = async (key) => (await fetch(`${url}/v1/models`, { headers: { authorization: `Bearer ${key}` } })).status;
  while ((await statusWith(keys.alice)) !== 401) await setTimeout(200);
  gateway.onProof = undefined;
  await seeVerdict(page, "Not verified");
  await enterKey(page, renewed.key);
  await seeVerdict(page, VERIFIED);

  await page.getByRole("button", { name: "Change key" }).click();
  await enterKey(page, "obk-wrong");
  await see(page.getByRole("alert"), "The server refuses this API key");
  await checkLayout(page, "change-key");
  await page.reload();
  await seeVerdict(page, VERIFIED);

  await obelysk("key", "revoke", "alice", "--state", state);
  await see(page.getByRole("alert"), "The server refuses this API key");
  await Promise.all([page.waitForEvent("load"), enterKey(page, keys.bob)]);
  await page.getByLabel("Message").waitFor();
  assert.doesNotMatch(await page.evaluate(() => document.body.textContent + JSON.stringify(sessionStorage)), /secret|prf_/);
  assert.equal(await page.getByLabel("Tolerance").inputValue(), "0");
  await ask(page, "Bob's question?");
  assert.deepEqual(lastPrompt(gateway), ["Bob's question?"]);
  assert.notEqual(gateway.chats[0].cache_salt, gateway.chats[1].cache_salt);

  await page.getByRole("button", { name: "Change key" }).click();
  await Promise.all([page.waitForEvent("load"), page.getByRole("button", { name: "Forget key" }).click()]);
  await page.getByLabel("API key").waitFor();
  assert.doesNotMatch(await page.evaluate(() => JSON.stringify(sessionStorage)), /Bob|obk-/);
});

test("HTML stays text in a question, an answer and a proof's file, and a wide table scrolls", async (context) => {
  const { page, url } = await openChat(context);
  await page.goto(url);
  const question = '<img src="/injected"> <script>document.title = "markup"</script>';
  await ask(page, question);
  assert.equal(await turn(page).locator(".question").innerText(), question);
  assert.equal(await turn(page).locator(".text").innerText(), '<img src="/injected" onerror="document.title=1"> bold [link](javascript:alert(1))');
  await turn(page).locator(".badge summary").click();
  const folder = newFolder();
  await page.getByLabel("Proof file").setInputFiles(join(folder, await saveDownload(page, turn(page).getByRole("button", { name: "Download proof" }), folder)));
  await see(page.locator("#verdict .question"), question);
  assert.deepEqual([await page.locator("main :is(img, script, a)").count(), await page.title()], [0, "Obelysk"]);

  await ask(page, "A table, please.");
  await checkLayout(page, "table");
  await page.setViewportSize({ width: 390, height: 800 });
  assert.ok(await turn(page).getByRole("group", { name: "Table" }).evaluate((box) => box.scrollWidth > box.clientWidth));
  const countLines = (cell) => {
    const range = document.createRange();
    range.selectNodeContents(cell);
    return range.getClientRects().length;
  };
  assert.equal(await turn(page).locator("th", { hasText: "Circumference" }).evaluate(countLines), 1);
});
