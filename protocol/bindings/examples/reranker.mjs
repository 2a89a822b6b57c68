// Has `obelysk serve` rank documents for a query, and prints their proved scores, best first.
// Usage: node reranker.mjs BASE_URL MODEL MODEL_ID   (README.md explains the arguments)
import { verifyResponse } from "@obelysk/verify";

const [server, model, modelId] = process.argv.slice(2);
const apiKey = process.env.OPENAI_API_KEY ?? "none";

const documents = ["Oslo is in Norway.", "Lima is the capital of Peru."];
const request = JSON.stringify({ model, query: "capital of Peru", documents });
const headers = { "Content-Type": "application/json", Authorization: `Bearer ${apiKey}` };
const reply = await fetch(`${server}/rerank`, { method: "POST", headers, body: request });
const response = await reply.text();
if (!reply.ok) throw new Error(response);

// Each document has a proof of its own. This throws unless all of them verify.
const verified = await verifyResponse(request, response, modelId, { server, apiKey, weightsChecked: true });
// The choices are in the order of the documents.
const ranked = verified.choices.map(({ message }, index) => ({ score: message.scores[0], document: documents[index] }));
for (const { score, document } of ranked.sort((a, b) => b.score - a.score)) console.log(score.toFixed(3), document);
