// Verifies what OpenAI's JavaScript client returns, with everything downloaded from the server.
// Usage: node verify_suite.mjs BASE_URL MODEL_ID   (the id of `caller`)
import assert from "node:assert/strict";
import { test } from "node:test";
import { verifyResponse } from "@obelysk/verify";
import OpenAI from "openai";

const [baseURL, modelId] = process.argv.slice(2);
const client = new OpenAI({ baseURL, apiKey: "none", maxRetries: 0 });
const verify = (request, response) => verifyResponse(request, response, modelId, { server: client, weightsChecked: true });
const chat = { model: "caller", messages: [{ role: "user", content: "Who?" }], max_tokens: 3, prove: true };
const tools = { ...chat, tools: [{ type: "function", function: { name: "weather" } }] };
const responses = { model: "caller", input: "Who?", max_output_tokens: 3, prove: true };

test("plain, streamed, sampled and tool-calling responses verify", async () => {
  // All are requested before any is verified, so that they share a proof.
  const exchanges = [];
  for (const whole of [chat, { ...chat, temperature: 1, seed: 5 }, tools, responses]) {
    const api = whole.input ? client.responses : client.chat.completions;
    for (const request of [whole, { ...whole, stream: true }]) exchanges.push([request, await api.create(request)]);
  }
  const joined = await client.chat.completions.stream(tools).finalChatCompletion();
  exchanges.push([tools, joined], [responses, await client.responses.stream(responses).finalResponse()]);
  for (const exchange of exchanges) assert.deepEqual((await verify(...exchange)).warnings, []);
  joined.choices[0].message.tool_calls[0].function.arguments = '{"city": "Rome"}';
  await assert.rejects(verify(tools, joined), { name: "Rejected", message: /arguments/ });
});

test("a proof that was not requested is demanded", async () => {
  const request = { ...chat, max_tokens: 1, prove: false };
  assert.equal((await verify(request, await client.chat.completions.create(request))).choices[0].completionTokens, 1);
});
