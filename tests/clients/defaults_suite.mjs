// Tests Vercel's AI SDK with its defaults, and the Responses API with OpenAI's JavaScript client.
// Usage: node defaults_suite.mjs BASE_URL   (the server has the model `caller`)
import assert from "node:assert/strict";
import { test } from "node:test";
import { createOpenAI } from "@ai-sdk/openai";
import { generateText, stepCountIs, streamText, tool } from "ai";
import OpenAI from "openai";
import { z } from "zod";

const [baseURL] = process.argv.slice(2);
const client = new OpenAI({ baseURL, apiKey: "none", maxRetries: 0 });
const provider = createOpenAI({ baseURL, apiKey: "none" });
const prompt = "Who made the heavens?";
const messages = [{ role: "user", content: prompt }];
// Decoding is greedy by default, so every client must get this text.
const answer = (await client.chat.completions.create({ model: "caller", messages })).choices[0].message.content;
const hasProof = async (id) => assert.equal((await client.get(`/proofs/${id}`)).object, "obelysk.proof");

test("OpenAI's client gets a response, streamed or not", async () => {
  const request = { model: "caller", input: prompt };
  for (const response of [await client.responses.create(request), await client.responses.stream(request).finalResponse()]) {
    assert.equal(response.output[0].content[0].text, answer);
    await hasProof(response.id);
  }
});

test("OpenAI's client runs a tool", async () => {
  const inputs = [];
  const weather = { name: "weather", description: "", parameters: {}, function: (input) => inputs.push(input) };
  const runner = client.chat.completions.runTools({ model: "caller", messages, stream: true, tools: [{ type: "function", function: weather }] });
  assert.ok(await runner.finalContent());
  assert.deepEqual(inputs.map((input) => JSON.parse(input)), [{ city: "Oslo" }]);
});

for (const [api, model] of Object.entries({ "by default": provider, "with Chat Completions": provider.chat })) {
  for (const ask of [generateText, streamText]) {
    test(`Vercel's ${ask.name} answers and runs a tool ${api}`, async () => {
      const result = await ask({ model: model("caller"), prompt });
      assert.deepEqual([await result.text, await result.finishReason], [answer, "stop"]);
      const response = await result.response;
      await hasProof(response.id);
      // By default the SDK sends the earlier answer's id, not its text.
      const nextTurn = await ask({ model: model("caller"), messages: [...messages, ...response.messages, ...messages] });
      assert.ok(await nextTurn.text);

      const weather = tool({ inputSchema: z.object({ city: z.string() }), execute: ({ city }) => `Rain in ${city}` });
      const steps = await (await ask({ model: model("caller"), prompt, tools: { weather }, stopWhen: stepCountIs(2) })).steps;
      assert.deepEqual(steps.map((step) => step.finishReason), ["tool-calls", "stop"]);
      assert.equal(steps[0].toolResults[0].output, "Rain in Oslo");
    });
  }
}
