// Tests that the recorder's `fetch` misses no answer of OpenAI's or Anthropic's client, or of Vercel's AI SDK.
// Usage: node recorder_suite.mjs BASE_URL MODEL_ID LOG_KEY   (the id of `planner`; see planner_model.py)
import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { once } from "node:events";
import { chmodSync, mkdtempDisposableSync, mkdtempSync, readFileSync, realpathSync, rmSync } from "node:fs";
import { request as forward } from "node:http";
import { createServer } from "node:https";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test } from "node:test";
import { createOpenAI } from "@ai-sdk/openai";
import Anthropic from "@anthropic-ai/sdk";
import { Recorder, createVerifier, verifyReceipt, verifyResponse } from "@obelysk/verify";
import { Output, generateText, stepCountIs, tool } from "ai";
import OpenAI from "openai";
import { Agent } from "undici";
import { z } from "zod";

const [baseURL, modelId, logKey] = process.argv.slice(2);
const chat = { model: "planner", messages: [{ role: "user", content: "Hi" }] };
const text = (bytes) => new TextDecoder().decode(bytes);
const isDownload = (url, { method }) => method === "GET" || url.includes("/proofs/");
const contents = async (recorder) => (await recorder.verify()).map(({ choices }) => choices[0].message.content);

/** Returns a recorder and its client. Each of `faults` makes one response from the body of the true one. */
function recordedClient(faults = [], options = {}, receipts = { logKey }) {
  const bodies = [];
  async function send(url, init) {
    const response = await fetch(url, init);
    if (isDownload(url, init) || url.endsWith("/count_tokens")) return response;
    const body = await response.clone().text();
    bodies.push([text(init.body), body]);
    return faults.shift()?.(body, response) ?? response;
  }
  const recorder = new Recorder(modelId, { weightsChecked: true, ...receipts, fetch: send, ...options });
  return { recorder, bodies, client: new OpenAI({ baseURL, apiKey: "none", fetch: recorder.fetch }) };
}

async function drain(stream) {
  for await (const _ of await stream);
}

/** Delivers half of a body, and then fails. */
function broken(body, response) {
  const parts = [new TextEncoder().encode(body.slice(0, body.length / 2))];
  const pull = (controller) => (parts.length ? controller.enqueue(parts.pop()) : controller.error(new Error("reset")));
  return new Response(new ReadableStream({ pull }, { highWaterMark: 0 }), response);
}

test("both APIs are recorded as they were sent and received, streamed and not", async () => {
  const { recorder, bodies, client } = recordedClient();
  await client.chat.completions.create(chat);
  await drain(client.chat.completions.create({ ...chat, stream: true }));
  assert.deepEqual(await contents(recorder), ["Ok.", "Ok."]);
  await client.responses.create({ model: "planner", input: "Hi" });
  await drain(client.responses.create({ model: "planner", input: "Hi", stream: true }));
  await (await recorder.fetch(new Request(`${baseURL}/chat/completions`, { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(chat) }))).json();
  assert.deepEqual(recorder.exchanges.map(({ request, response }) => [text(request), text(response)]), bodies);
  assert.deepEqual(await contents(recorder), Array(5).fill("Ok."));
  for (const { request, response, sentAt } of recorder.exchanges) {
    assert.equal((await verifyReceipt(request, response, logKey, { modelId, sentAt, strict: true })).choices[0].message.content, "Ok.");
  }
});

test("each turn of a chat has a proof of its own", async () => {
  const { recorder, client } = recordedClient();
  const messages = [];
  for (let turn = 0; turn < 4; turn++) {
    messages.push({ role: "user", content: `Node ${turn}?` });
    messages.push((await client.chat.completions.create({ ...chat, messages, prove: true })).choices[0].message);
  }
  const digests = (await recorder.verify()).map(({ choices: [{ digest }] }) => digest);
  assert.equal(new Set(digests).size, 4);
});

test("an agent of the AI SDK verifies strictly over both APIs", async () => {
  const answering = (result) => tool({ inputSchema: z.object({ city: z.string() }), strict: true, execute: () => result });
  for (const api of ["chat", "responses"]) {
    const { recorder } = recordedClient();
    const { output } = await generateText({
      model: createOpenAI({ baseURL, apiKey: "none", fetch: recorder.fetch })[api]("planner"),
      prompt: "Oslo?",
      tools: { departure_date: answering("2031-05-17"), weather: answering("rain") },
      output: Output.object({ schema: z.object({ city: z.string(), departure: z.iso.date(), umbrella: z.boolean() }) }),
      stopWhen: stepCountIs(3),
    });
    const [first, last] = (await recorder.verify()).map(({ choices }) => choices[0].message);
    assert.deepEqual([first.toolCalls[1].name, JSON.parse(last.content)], ["weather", output]);
    // In the Responses API, the SDK refers to the first step's reasoning by its id.
    assert.equal(text(recorder.exchanges[1].request).includes("item_reference"), api === "responses");
  }
});

test("Anthropic's client runs a tool, and downloads have its key", async (context) => {
  const { recorder } = recordedClient();
  const client = new Anthropic({ baseURL: baseURL.replace(/\/v1$/, ""), apiKey: "key", fetch: recorder.fetch });
  const request = { ...chat, tools: [{ name: "weather", input_schema: { type: "object" } }] };
  await client.messages.countTokens(request);
  const { content } = await client.messages.stream({ ...request, max_tokens: 50, temperature: 0.2 }).finalMessage();
  const call = content.at(-1);
  const result = { role: "user", content: [{ type: "tool_result", tool_use_id: call.id, content: "Rain" }] };
  const answer = await client.messages.create({ ...request, max_tokens: 50, messages: [...chat.messages, { role: "assistant", content }, result] });
  const { mock } = context.mock.method(globalThis, "fetch");
  const [first, last] = (await recorder.verify()).map(({ choices }) => choices[0]);
  assert.deepEqual(first.message.toolCalls.map((made) => [made.id, JSON.parse(made.arguments)]), [[call.id, call.input]]);
  assert.deepEqual([first.seed, last.message.content], [JSON.parse(text(recorder.exchanges[0].request)).seed, answer.content.at(-1).text]);
  assert.deepEqual((await verifyResponse(recorder.exchanges[1].request, answer, modelId, { server: client })).choices[0].message, last.message);
  assert.deepEqual(new Set(mock.calls.map((made) => made.arguments[1].headers.authorization)), new Set(["Bearer key"]));
});

test("downloads have the client's certificates, headers and query, and another origin gets none of them", async (context) => {
  using folder = mkdtempDisposableSync(join(tmpdir(), "tls-"));
  const command = "req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -addext subjectAltName=IP:127.0.0.1 -keyout key.pem -out cert.pem";
  if (spawnSync("openssl", command.split(" "), { cwd: folder.path }).error) return context.skip("SKIPPED: needs openssl");
  // One certificate is the authority, the gateway's and the client's.
  const [key, cert] = ["key.pem", "cert.pem"].map((name) => readFileSync(join(folder.path, name)));
  const tls = { key, cert, ca: cert };
  const gateway = createServer({ ...tls, requestCert: true }, (request, response) => {
    const { authorization, "x-gateway": pass } = request.headers;
    if (authorization !== "Bearer secret" || pass !== "secret" || !request.url.endsWith("code=secret")) return response.writeHead(403).end();
    request.pipe(forward(new URL(request.url, baseURL), { method: request.method, headers: request.headers }, (reply) => reply.pipe(response.writeHead(reply.statusCode, reply.headers))));
  });
  await once(gateway.listen(0, "127.0.0.1"), "listening");
  context.after(() => gateway.close().closeAllConnections());
  async function ask(options) {
    const recorder = new Recorder(modelId, { weightsChecked: true, ...options });
    const credentials = { apiKey: "secret", defaultHeaders: { "x-gateway": "secret" }, defaultQuery: { code: "secret" }, fetchOptions: { dispatcher: new Agent({ connect: tls }) } };
    await new OpenAI({ baseURL: `https://127.0.0.1:${gateway.address().port}/v1`, fetch: recorder.fetch, ...credentials }).chat.completions.create(chat);
    return recorder;
  }
  assert.deepEqual(await contents(await ask({})), ["Ok."]);
  await assert.rejects(contents(await ask({ apiKey: "other" })), ({ status, message }) => status === 403 && !message.includes("secret"));

  const recorder = await ask({ server: baseURL });
  const { mock } = context.mock.method(globalThis, "fetch");
  assert.deepEqual(await contents(recorder), ["Ok."]);
  assert.ok(mock.callCount() > 0);
  for (const { arguments: [url, { headers, dispatcher }] } of mock.calls) assert.ok(!dispatcher && !JSON.stringify([url, headers]).includes("secret"));
});

test("references are resolved from verified responses only", async () => {
  const { recorder, client } = recordedClient([], { verifyEach: true });
  const { id } = await client.responses.create({ model: "planner", input: "Hi" });
  await client.responses.create({ model: "planner", input: "Go on.", previous_response_id: id });
  const [{ storedItems }] = await recorder.verify();
  await assert.rejects(verifyLast(recorder), { name: "Error", message: /stored items/ });
  assert.equal((await verifyLast(recorder, { storedItems })).message.content, "Ok.");
});

test("a server that chooses a response's id cannot give it a second meaning", async () => {
  const digits = /(?<="prf_)\w+/;
  const reuse = (body) => body.replaceAll(digits.exec(body)[0], digits.exec(bodies[0][1])[0]);
  const proofs = [];
  const faults = [undefined, (body, response) => new Response(reuse(body), response)];
  const { bodies, recorder, client } = recordedClient(faults, { proofs, addFields: false }, {});
  for (const input of ["Hi", "Bye"]) await client.post("/responses", { body: { model: "planner", input, prove: true } });
  for (const [, body] of bodies) {
    const url = `${baseURL}/proofs/${JSON.parse(body).id}`;
    while (["queued", "proving"].includes((await (await fetch(`${url}?wait=60`)).json()).state));
    proofs.push(await (await fetch(`${url}/proof.obk`)).arrayBuffer());
  }
  await assert.rejects(recorder.verify(), { name: "Rejected", message: /^exchange 2 of 2: the id .* earlier response/ });
});

test("failed attempts that gave the client no answer are left out", async () => {
  const { recorder, client } = recordedClient([() => new Response("{}", { status: 503, headers: { "retry-after-ms": "1" } }), broken]);
  await assert.rejects(client.chat.completions.create(chat, { maxRetries: 1 }));
  await assert.rejects(recorder.verify(), /no answer was recorded/);
  await client.chat.completions.create(chat);
  assert.deepEqual(await contents(recorder), ["Ok."]);
});

test("no answer that a client may have used passes unverified", async () => {
  const changed = (body, response) => new Response(body.replace('"O"', '"N"'), response);
  const redirect = (body) => new Response(body, { status: 303 });
  for (const fault of [changed, broken, redirect, (_, response) => new Response("", response), (_, response) => new Response(null, response)]) {
    const { recorder, client } = recordedClient([undefined, fault]);
    await client.chat.completions.create(chat);
    await drain(client.chat.completions.create({ ...chat, stream: true })).catch(() => undefined);
    await assert.rejects(recorder.verify(), /: exchange 2 of 2: /);
  }
});

test("a type with another reading is rejected, also if the recorder is not strict", async () => {
  const { accepted, rejected } = JSON.parse(readFileSync(join(realpathSync(new URL("node_modules/@obelysk/verify", import.meta.url)), "../tests/content_types.json")));
  const url = `${baseURL}/chat/completions`;
  const init = { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(chat) };
  const body = await (await fetch(url, init)).arrayBuffer();
  async function verify(values) {
    const send = async (...given) => (isDownload(...given) ? fetch(...given) : new Response(body, { headers: values.map((value) => ["content-type", value]) }));
    const recorder = new Recorder(modelId, { strict: false, addFields: false, fetch: send });
    await (await recorder.fetch(url, init)).text();
    return contents(recorder);
  }
  for (const values of accepted) assert.deepEqual(await verify(values), ["Ok."]);
  for (const values of rejected) await assert.rejects(verify(values), { name: "Rejected", message: /Content-Type/ });
});

test("a warning is a rejection unless it is allowed", async () => {
  const verify = async (options) => {
    const { recorder, client } = recordedClient([], { addFields: false, ...options });
    await client.chat.completions.create({ ...chat, temperature: 0.5 });
    return (await recorder.verify())[0].warningCodes;
  };
  await assert.rejects(verify({}), { name: "Rejected", warningCodes: ["server_seed"] });
  await assert.rejects(verify({ strict: undefined }), { name: "Error" });
  assert.deepEqual(await verify({ allow: ["server_seed"] }), ["server_seed"]);
});

/** Returns a function that gives each turn's request, in a chat that no other test has had. */
function newChat() {
  let messages = [{ role: "system", content: `${Math.random()} `.repeat(5) }];
  return (fields = {}) => {
    const request = { model: "planner", messages: [...messages, { role: "user", content: "Go on." }], ...fields };
    messages = [...request.messages, { role: "assistant", content: "Ok." }];
    return request;
  };
}

/** Returns a function that gives the URLs of the proofs that were downloaded since its last call. */
function watchProofs(context) {
  const { mock } = context.mock.method(globalThis, "fetch");
  return () => {
    const urls = mock.calls.map((call) => String(call.arguments[0])).filter((url) => url.includes("/proof.obk"));
    mock.resetCalls();
    return urls;
  };
}

async function verifyLast({ exchanges }, options = {}) {
  const { request, response } = exchanges.at(-1);
  return (await verifyResponse(request, response, modelId, { server: baseURL, ...options })).choices[0];
}

test("each step is verified on arrival, and costs its new tokens", async (context) => {
  const { recorder, client } = recordedClient([], { verifyEach: true });
  const fetchedProofs = watchProofs(context);
  const next = newChat();
  for (const fields of [{}, { stream: true }, { temperature: 0.2 }]) {
    const answer = await client.chat.completions.create(next(fields));
    assert.equal(fetchedProofs().length, 1);
    if (fields.stream) await drain(answer);
    else assert.equal(answer.choices[0].message.content, "Ok.");
  }
  const choices = (await recorder.verify()).map(({ choices }) => choices[0]);
  assert.deepEqual(fetchedProofs(), []);
  // A text's last token has no row.
  const rows = choices.map(({ promptTokens, completionTokens }) => promptTokens + completionTokens - 1);
  assert.deepEqual(choices.map(({ inheritedTokens }) => inheritedTokens), [0, ...rows.slice(0, -1)]);
});

test("only the proofs without a stored or given checkpoint are fetched", async (context) => {
  const folder = mkdtempSync(join(tmpdir(), "checkpoints-"));
  context.after(() => rmSync(folder, { recursive: true }));
  const fetchedProofs = watchProofs(context);
  const next = newChat();
  const checkpoints = [];
  let recorder, client, last, urls;
  for (let step = 0; step < 3; step++) {
    ({ recorder, client } = recordedClient([], { checkpoints: folder }));
    await client.chat.completions.create(next());
    [last] = (await recorder.verify())[0].choices;
    urls = fetchedProofs();
    assert.equal(urls.length, 1);
    checkpoints.push({ id: last.checkpoint.id, data: readFileSync(join(folder, `${last.checkpoint.id}.obc`)) });
  }
  for (const [known, count] of [[[checkpoints[1]], 1], [[checkpoints[0]], 2], [[], 3]]) {
    assert.deepEqual([await verifyLast(recorder, { checkpoints: known }), fetchedProofs().length], [last, count]);
  }
  chmodSync(folder, 0o777);
  assert.throws(() => new Recorder(modelId, { checkpoints: folder }), /other users/);

  const download = async (url) => new Uint8Array(await (await fetch(url)).arrayBuffer());
  const proof = await download(urls[0]);
  const verifier = await createVerifier(await download(`${baseURL}/models/planner/registered.obr`));
  assert.equal(verifier.inspect(proof).needsCheckpoint, checkpoints[1].id);
  for (const verify of [(options) => verifyLast(recorder, { proofs: [proof], ...options }), async (options) => verifier.verify(proof, options)]) {
    const { checkpoint, inheritedTokens } = await verify({ checkpoints });
    assert.deepEqual([checkpoint, inheritedTokens], [last.checkpoint, last.inheritedTokens]);
    await assert.rejects(verify({ checkpoints: [checkpoints[0]] }), { name: "NeedsCheckpoint", id: checkpoints[1].id });
    await assert.rejects(verify({ checkpoints: [{ ...checkpoints[0], id: checkpoints[1].id }] }), /those of another/);
  }
});

test("a false step reaches no client, and its retries do not reach the server", async () => {
  const { recorder, bodies, client } = recordedClient([(body, response) => new Response(body.replace("Ok.", "No."), response)], { verifyEach: true });
  await assert.rejects(client.chat.completions.create(chat), ({ cause }) => cause.name === "Rejected");
  assert.equal(bodies.length, 1);
  await assert.rejects(recorder.verify(), { name: "Rejected" });
});

test("the default timeout follows the server's progress", async (context) => {
  const { recorder, client } = recordedClient();
  await client.chat.completions.create(chat);
  const { fetch: send, Date: { now } } = globalThis;
  let progress = [];
  let skipped = 0;
  context.mock.method(Date, "now", () => now() + skipped);
  context.mock.method(globalThis, "fetch", async (url, init) => {
    if (!url.includes("wait=") || progress.length === 0) return send(url, init);
    skipped += 400_000;
    return Response.json({ state: "proving", progress: progress.shift() });
  });
  const verifyAfter = (values, options) => ((progress = values), verifyLast(recorder, options));
  assert.equal((await verifyAfter([1, 2])).message.content, "Ok.");
  await assert.rejects(verifyAfter([0, 0]), /no progress in 600 s; set `timeout`/);
  await assert.rejects(verifyAfter([1, 2], { timeout: 600 }), /`timeout` allows 600 s/);
});
