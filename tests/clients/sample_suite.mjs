// Tests a recorder's sample against a server whose proofs its `fetch` withholds. `sample_suite.py` does so in Python.
// Usage: node sample_suite.mjs BASE_URL MODEL_ID   (the id of `planner`; see planner_model.py)
import assert from "node:assert/strict";
import { copyFileSync, mkdtempDisposableSync, readFileSync, realpathSync, statSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { setTimeout } from "node:timers/promises";
import { Recorder, verifyReceipt } from "@obelysk/verify";
import OpenAI from "openai";

const [baseURL, modelId] = process.argv.slice(2);
const GOLDEN = join(realpathSync(new URL("node_modules/@obelysk/verify", import.meta.url)), "../../../tests/golden/recorder-sample-1");
/** With this share, a test's turns after the first are drawn with a probability of about 10^-5. */
const RARE = "0.0001%";

const chat = (content = "Hi", fields = {}) => ({ model: "planner", messages: [{ role: "user", content }], ...fields });
const queued = () => Response.json({ state: "queued" });
const refused = () => new Response("", { status: 403 });
const newFolder = () => mkdtempDisposableSync(join(tmpdir(), "sample-"));
const causedBy = (name, pattern) => ({ cause }) => cause.name === name && pattern.test(cause.message);

/** Returns a recorder, its client, and the `server`, whose `insteadOfProof` and `change` a test can set. */
function start(sample, options = {}) {
  const server = { asked: [], demands: [] };
  async function send(url, init) {
    if (url.includes("/proofs/")) {
      server.demands.push(init.headers);
      return server.insteadOfProof?.() ?? fetch(url, init);
    }
    const response = await fetch(url, init);
    if (init.method === "GET") return response;
    server.asked.push(JSON.parse(new TextDecoder().decode(init.body)));
    return server.change ? new Response(server.change(await response.text()), response) : response;
  }
  const recorder = new Recorder(modelId, { sample, weightsChecked: true, fetch: send, ...options });
  const client = new OpenAI({ baseURL, apiKey: "secret", maxRetries: 0, fetch: recorder.fetch });
  return { recorder, client, server, ask: (...given) => client.chat.completions.create(chat(...given)) };
}

async function counts(recorder) {
  const { answers, demanded, proved, overdue } = await recorder.sampleReport();
  return [answers, demanded, proved, overdue];
}

/** Waits for the recorder's background work. `run` limits the time. */
async function waitUntil(recorder, condition) {
  while (!condition(await recorder.sampleReport())) await setTimeout(50);
}

test("only drawn turns are demanded, and none waits for its proof", async () => {
  const { recorder, client, server, ask } = start(RARE);
  server.insteadOfProof = queued;
  assert.equal((await ask()).choices[0].message.content, "Ok.");
  assert.ok((await Array.fromAsync(await ask("Hi", { stream: true, temperature: 0.2, n: 2 }))).length > 0);
  const { id } = await client.responses.create({ model: "planner", input: "Hi" });
  await client.responses.create({ model: "planner", input: "Go on.", previous_response_id: id });
  assert.deepEqual([await counts(recorder), recorder.exchanges.length], [[4, 1, 0, 0], 1]);
  assert.ok(server.asked.every(({ prove }) => prove === false));
  server.insteadOfProof = undefined;
  assert.deepEqual((await recorder.verify()).map(({ choices }) => choices[0].message.content), ["Ok."]);
  assert.equal((await recorder.sampleReport()).statement, "1 of 4 answers are proved; the sample is too small to say more");

  // Without its usage, only a proof shows that this answer ends at the limit.
  await ask("Hi", { stream: true, max_tokens: 2 });
  assert.deepEqual(await counts(recorder), [5, 2, 2, 0]);
});

test("a whole share proves every turn in the background, also of requests at the same time", async () => {
  const { recorder, ask } = start("100%");
  await Promise.all([0, 1, 2, 3, 4].map((number) => ask(`${number}?`)));
  await waitUntil(recorder, ({ proved }) => proved === 5);
  assert.deepEqual([(await recorder.verify()).length, (await recorder.sampleReport()).detectable], [5, 5]);
});

test("an unsigned answer reaches no client, and its retries do not reach the server", async () => {
  const { recorder, server, ask } = start(RARE);
  server.change = (body) => body.replace("Ok.", "No.");
  for (const _ of [1, 2]) await assert.rejects(ask(), causedBy("Rejected", /signed/));
  await assert.rejects(recorder.verify(), { name: "Rejected" });
  assert.deepEqual([server.asked.length, await counts(recorder)], [1, [0, 0, 0, 0]]);
});

test("a signed answer that its proof contradicts ends the sample for good", async () => {
  using folder = newFolder();
  const other = await new OpenAI({ baseURL, apiKey: "none" }).chat.completions.create(chat("Bye", { prove: true }));
  const url = `${baseURL}/proofs/${other.obelysk.proofs[0].id}`;
  while (["queued", "proving"].includes((await (await fetch(`${url}?wait=60`)).json()).state));
  const first = start(RARE, { checkpoints: folder.path, proofs: [await (await fetch(`${url}/proof.obk`)).arrayBuffer()] });
  await first.ask();
  await waitUntil(first.recorder, ({ rejected }) => rejected);
  for (const { recorder, ask } of [first, start(RARE, { checkpoints: folder.path })]) {
    await assert.rejects(ask(), causedBy("Rejected", /sample has ended/));
    await assert.rejects(recorder.verify(), /sample has ended/);
    assert.match(new TextDecoder().decode(recorder.exchanges[0].request), /"Hi"/);
  }
});

test("a refused or late proof stops requests until it arrives", async () => {
  for (const [instead, proofDeadline, cause] of [[refused, 3600, /owes the proof.*403/], [queued, 0.5, /none after 0.5 s/]]) {
    const { recorder, server, ask } = start(RARE, { proofDeadline });
    server.insteadOfProof = instead;
    await ask();
    await waitUntil(recorder, ({ overdue }) => overdue);
    await assert.rejects(ask(), causedBy("RequestFailed", cause));
    server.insteadOfProof = undefined;
    await waitUntil(recorder, ({ proved }) => proved);
    await ask();
    assert.deepEqual([await counts(recorder), server.asked.length], [[2, 1, 1, 0], 2]);
  }
});

test("a later recorder pursues the demands of its folder, which has no API key", async () => {
  using folder = newFolder();
  const earlier = start(RARE, { checkpoints: folder.path });
  earlier.server.insteadOfProof = refused;
  await earlier.ask();
  await waitUntil(earlier.recorder, ({ overdue }) => overdue);
  const file = join(folder.path, `sample-${modelId}.sqlite`);
  assert.deepEqual([statSync(file).mode & 0o777, readFileSync(file).includes("secret")], [0o600, false]);
  const { recorder, server, ask } = start(RARE, { checkpoints: folder.path });
  assert.deepEqual(await counts(recorder), [1, 1, 0, 0]);
  await ask("Again");
  assert.deepEqual([(await recorder.verify()).length, await counts(recorder)], [2, [2, 2, 2, 0]]);
  assert.ok(server.demands.every(({ authorization }) => authorization === "Bearer secret"));
  assert.throws(() => start(RARE, { checkpoints: folder.path, logKey: "other" }), /another logKey/);
});

test("a sample that Python has stored opens", async () => {
  using folder = newFolder();
  copyFileSync(join(GOLDEN, "sample.sqlite"), join(folder.path, `sample-${modelId}.sqlite`));
  const { recorder } = start(RARE, { checkpoints: folder.path });
  assert.deepEqual(await counts(recorder), [3, 2, 1, 0]);
  const [{ request, response, sentAt }] = recorder.exchanges;
  const { choices } = await verifyReceipt(request, response, readFileSync(join(GOLDEN, "key.pub"), "utf8"), { sentAt });
  assert.equal(choices[0].message.content, "Ok.");
});

test("mistakes are errors before any request", async () => {
  const { server, ask } = start("1");
  await assert.rejects(ask(), causedBy("Error", /percentage/));
  assert.deepEqual(server.asked, []);
  assert.throws(() => start(0.01), TypeError);
  assert.throws(() => start("1%", { verifyEach: true }), /verifyEach/);
  await assert.rejects(start("1%").recorder.verify(), /no answer was recorded/);
});
