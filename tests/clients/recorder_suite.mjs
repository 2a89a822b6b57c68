// Tests that the recorder's `fetch` misses no answer of OpenAI's client or of Vercel's AI SDK.
// Usage: node recorder_suite.mjs BASE_URL MODEL_ID LOG_KEY   (the id of `planner`; see planner_model.py)
import assert from "node:assert/strict";
import { test } from "node:test";
import { createOpenAI } from "@ai-sdk/openai";
import { Recorder, verifyReceipt } from "@obelysk/verify";
import { Output, generateText, stepCountIs, tool } from "ai";
import OpenAI from "openai";
import { z } from "zod";

const [baseURL, modelId, logKey] = process.argv.slice(2);
const chat = { model: "planner", messages: [{ role: "user", content: "Hi" }] };
const text = (bytes) => new TextDecoder().decode(bytes);
const contents = async (recorder) => (await recorder.verify()).map(({ choices }) => choices[0].message.content);

/** Returns a recorder and its client. Each of `faults` makes one response from the body of the true one. */
function recordedClient(faults = [], options = {}) {
  const bodies = [];
  async function send(url, init) {
    const response = await fetch(url, init);
    if (init.method === "GET") return response;
    const body = await response.clone().text();
    bodies.push([text(init.body), body]);
    return faults.shift()?.(body, response) ?? response;
  }
  const recorder = new Recorder(modelId, { weightsChecked: true, logKey, fetch: send, ...options });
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

test("one proof covers all turns of a chat", async () => {
  const { recorder, client } = recordedClient();
  const messages = [];
  for (let turn = 0; turn < 4; turn++) {
    messages.push({ role: "user", content: `Node ${turn}?` });
    messages.push((await client.chat.completions.create({ ...chat, messages, prove: true })).choices[0].message);
  }
  const proved = (await recorder.verify()).map(({ choices: [{ digest, sequence }] }) => ({ digest, sequence }));
  assert.deepEqual(proved, Array(4).fill({ digest: proved[0].digest, sequence: 0 }));
});

test("an agent of the AI SDK verifies strictly over both APIs", async () => {
  for (const api of ["chat", "responses"]) {
    const { recorder } = recordedClient();
    const { output } = await generateText({
      model: createOpenAI({ baseURL, apiKey: "none", fetch: recorder.fetch })[api]("planner"),
      prompt: "Oslo?",
      tools: { weather: tool({ inputSchema: z.object({ city: z.string() }), strict: true, execute: () => "rain" }) },
      output: Output.object({ schema: z.object({ city: z.string(), departure: z.iso.date(), umbrella: z.boolean() }) }),
      stopWhen: stepCountIs(3),
      // The SDK would otherwise refer to earlier items by ids, whose texts only the server knows.
      providerOptions: { openai: { store: false } },
    });
    const [first, last] = (await recorder.verify()).map(({ choices }) => choices[0].message);
    assert.deepEqual([first.toolCalls[0].name, JSON.parse(last.content)], ["weather", output]);
  }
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
  for (const fault of [changed, broken, redirect, () => new Response(""), () => new Response(null)]) {
    const { recorder, client } = recordedClient([undefined, fault]);
    await client.chat.completions.create(chat);
    await drain(client.chat.completions.create({ ...chat, stream: true })).catch(() => undefined);
    await assert.rejects(recorder.verify(), /: exchange 2 of 2: /);
  }
});

test("a warning is a rejection unless it is allowed", async () => {
  const verify = async (options) => {
    const { recorder, client } = recordedClient([], options);
    await client.chat.completions.create({ ...chat, typical_p: 0.5 });
    return (await recorder.verify())[0].warningCodes;
  };
  await assert.rejects(verify({}), { name: "Rejected", warningCodes: ["ignored_parameter"] });
  await assert.rejects(verify({ strict: undefined }), { name: "Error" });
  assert.deepEqual(await verify({ allow: ["ignored_parameter"] }), ["ignored_parameter"]);
});
