// Tests the fields that a recorder adds, against a server that only echoes. `tests/clients/additions_suite.py` does so in Python.

import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdtempDisposableSync, readFileSync } from "node:fs";
import { createServer } from "node:http";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { text } from "node:stream/consumers";
import { test } from "node:test";
import { Recorder } from "@obelysk/verify";

const { models, cases } = JSON.parse(readFileSync(join(process.env.OBELYSK_ROOT, "protocol/bindings/tests/additions.json"), "utf8"));
const SAMPLED = JSON.stringify({ model: "new", temperature: 1 });

/** Starts a server that has these statuses for its next responses to each method, where 0 drops the connection. */
async function start(context, statuses = {}, options = {}) {
  const received = { GET: [], POST: [] };
  const server = createServer(async (request, response) => {
    const body = await text(request);
    received[request.method].push(request.method === "GET" ? `${request.url} ${request.headers.authorization}` : body);
    const status = statuses[request.method]?.shift() ?? 200;
    if (status === 0) return response.destroy();
    response.writeHead(status, { location: "/moved" }).end(request.method === "GET" ? JSON.stringify(models) : body);
  }).listen(0, "127.0.0.1");
  await once(server, "listening");
  context.after(() => server.close().closeAllConnections());
  const recorder = new Recorder("0".repeat(64), options);
  async function post(body, route = "chat/completions", init = {}) {
    const headers = { authorization: "Bearer key", "content-length": Buffer.byteLength(body) };
    return (await recorder.fetch(`http://127.0.0.1:${server.address().port}/v1/${route}?a=b`, { method: "POST", headers, body, ...init })).text();
  }
  return { recorder, received, post };
}

test("only the added fields change, and the recording has them", async (context) => {
  const { recorder, received, post } = await start(context);
  const bodies = await Promise.all(cases.map(({ given, route }) => post(given, route)));
  for (const [index, { given, sent = given }] of cases.entries()) {
    const pattern = sent.replace(/[\\[\]{}.]/g, "\\$&").replace("SEED", "\\d+").replace(/NONCE|SALT/, "[0-9a-f]{32}");
    assert.match(bodies[index], new RegExp(`^${pattern}$`));
  }
  assert.deepEqual(recorder.exchanges.map(({ request }) => new TextDecoder().decode(request)).sort(), received.POST.sort());
  assert.deepEqual(received.GET, ["/v1/models?a=b Bearer key"]);
});

test("a retry has the same seed, and every other request a new one", async (context) => {
  const { received, post } = await start(context, { POST: [503, 0] });
  await post(SAMPLED);
  await assert.rejects(post(SAMPLED));
  await post(SAMPLED);
  await Promise.all([post(SAMPLED), post(SAMPLED)]);
  const seeds = received.POST.map((body) => JSON.parse(body).seed);
  assert.deepEqual(seeds.map((seed) => seeds.indexOf(seed)), [0, 0, 0, 3, 4]);
  assert.ok(seeds.every(Number.isSafeInteger));
});

test("a salt belongs to one recorder, or to its folder of checkpoints", async (context) => {
  using folder = mkdtempDisposableSync(join(tmpdir(), "checkpoints-"));
  const salts = [];
  for (const options of [{}, {}, { checkpoints: folder.path }, { checkpoints: folder.path }]) {
    const { post } = await start(context, {}, options);
    for (let count = 0; count < 2; count++) salts.push(JSON.parse(await post('{"model":"continues"}')).cache_salt);
  }
  assert.deepEqual(salts.map((salt) => salts.indexOf(salt)), [0, 0, 2, 2, 4, 4, 4, 4]);
});

test("a request goes on without the list of models, which is asked again only after a passing failure", async (context) => {
  for (const [GET, questions, levels] of [[[404], 1, 0], [[307], 1, 0], [[0, 503], 3, 2], [[500, 500, 500], 3, 0]]) {
    const { received, post } = await start(context, { GET });
    for (let count = 0; count < 4; count++) await post(SAMPLED);
    assert.deepEqual([received.GET.length, received.POST.filter((body) => body.includes("oldest_verifier")).length], [questions, levels]);
  }
});

test("a caller's signal ends its wait for the list", async (context) => {
  const controller = new AbortController();
  const { post } = await start(context, {}, { fetch: () => new Promise((resolve) => (controller.abort(), setTimeout(resolve, 100))) });
  await assert.rejects(post(SAMPLED, "responses", { signal: controller.signal }), { name: "AbortError" });
});

test("addFields turns all this off", async (context) => {
  const { received, post } = await start(context, {}, { addFields: false });
  assert.deepEqual([await post(SAMPLED), received.GET], [SAMPLED, []]);
});
