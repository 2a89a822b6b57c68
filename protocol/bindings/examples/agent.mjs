// Runs an agent that calls a tool only after a proof has shown that the model asked for it.
// Usage: node agent.mjs BASE_URL MODEL MODEL_ID   (README.md explains the arguments)
import { Recorder } from "@obelysk/verify";
import OpenAI from "openai";

const MAX_STEPS = 5;
const parameters = { type: "object", properties: { city: { type: "string" } }, required: ["city"] };
const tools = [{ type: "function", function: { name: "weather", description: "Gives the forecast.", parameters } }];
const weather = ({ city }) => `It will rain in ${city}.`;

const [baseURL, model, modelId] = process.argv.slice(2);
// The recorder sees every request and response of this client, so it also works below an agent framework.
const recorder = new Recorder(modelId, { weightsChecked: true });
const client = new OpenAI({ baseURL, apiKey: process.env.OPENAI_API_KEY ?? "none", fetch: recorder.fetch });

async function answer(question) {
  const messages = [{ role: "user", content: question }];
  for (let step = 0; step < MAX_STEPS; step++) {
    const response = await client.chat.completions.create({ model, messages, tools, max_tokens: 256 });
    messages.push(response.choices[0].message);
    // This throws unless the new step is proved. Act on the verified message, not on the response.
    const { message } = (await recorder.verify()).at(-1).choices[0];
    if (message.toolCalls.length === 0) return message.content;
    for (const call of message.toolCalls) {
      console.log(`verified call: ${call.name}(${call.arguments})`);
      messages.push({ role: "tool", tool_call_id: call.id, content: weather(JSON.parse(call.arguments)) });
    }
  }
  throw new Error(`no answer after ${MAX_STEPS} steps`);
}

console.log(await answer("Do I need an umbrella in Oslo?"));
