// Buys one answer from `obelysk serve`, and prints it only if its proof verifies.
// Usage: node buyer.mjs BASE_URL MODEL MODEL_ID   (README.md explains the arguments)
import { Rejected, verifyResponse } from "@obelysk/verify";
import OpenAI from "openai";

const [baseURL, model, modelId] = process.argv.slice(2);
const client = new OpenAI({ baseURL, apiKey: process.env.OPENAI_API_KEY ?? "none" });

const question = "Which planet is known as the red planet?";
const request = { model, messages: [{ role: "user", content: question }], max_tokens: 10 };
const response = await client.chat.completions.create(request);

try {
  // This waits for the proof, and checks it and the model's files against the id.
  const verified = await verifyResponse(request, response, modelId, { server: client, weightsChecked: true });
  console.log(verified.choices[0].message.content);
  console.log(`accepted at ${verified.securityBits.toFixed(0)} bits`);
} catch (error) {
  if (!(error instanceof Rejected)) throw error;
  console.error(`rejected: ${error.message}`);
  process.exitCode = 1;
}
