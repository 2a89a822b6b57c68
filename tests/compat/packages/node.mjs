// Prints, as JSON, what `@obelysk/verify` declares and what it returns for each case. Arguments: cases.json and tests/golden.

import { readdirSync, readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { dirname, join } from "node:path";
import { pathToFileURL } from "node:url";
import * as api from "@obelysk/verify";

const [casesFile, golden] = process.argv.slice(2);
const { resolve } = createRequire(import.meta.url);
const folder = dirname(resolve("@obelysk/verify"));
const camelCase = (object) =>
  Object.fromEntries(Object.entries(object).map(([key, value]) => [key.replace(/_(.)/g, (_, letter) => letter.toUpperCase()), value]));

const declarations = api.MODEL_FILES.map((name) => `MODEL_FILES has ${name}`);
for (const [entry, exported] of Object.entries({ node: api, browser: await import(pathToFileURL(join(folder, "index.js"))) })) {
  declarations.push(...Object.keys(exported).map((name) => `${entry} exports ${name}`));
}
for (const file of ["obelysk_verify.wasm", "obelysk_text.wasm"]) {
  const names = WebAssembly.Module.exports(await WebAssembly.compile(readFileSync(resolve(`@obelysk/verify/${file}`)))).map(({ name }) => name);
  declarations.push(...names.filter((name) => /^(obelysk_|memory$)/.test(name)).map((name) => `${file} exports ${name}`));
}
let owner;
for (const line of readFileSync(join(folder, "index.d.ts"), "utf8").split("\n")) {
  const exported = line.match(/^export \w+ (\w+)/);
  if (exported) owner = exported[1];
  if (exported || /^ {2}\w/.test(line)) declarations.push(`type ${owner}: ${line.trim()}`);
}

const results = {};
for (const [name, { model, proof, options, texts }] of Object.entries(JSON.parse(readFileSync(casesFile, "utf8")))) {
  const bytes = readFileSync(join(golden, proof));
  let verifier = await api.createVerifier(readFileSync(join(golden, model, "registered.obr")));
  if (texts) verifier = await verifier.withFiles(join(golden, model));
  try {
    results[name] = { verify: verifier.verify(bytes, camelCase({ ...options, ...texts })), inspect: verifier.inspect(bytes), modelId: verifier.modelId };
  } catch (error) {
    results[name] = { throws: error.name, inexact: error.inexact, warningCodes: error.warningCodes };
  }
}
const { request, response } = JSON.parse(readFileSync(join(golden, "schema-1/receipts.jsonl"), "utf8"));
const evidence = { strict: false, files: join(golden, "74861ab/home/models/drawn"), proofs: [readFileSync(join(golden, "schema-1/p.obk"))] };
for (const [name, sent] of Object.entries({ response: request, "other request": { ...request, response_format: null } })) {
  results[name] = await api.verifyResponse(sent, response, response.obelysk.model_id, evidence).catch((error) => ({ throws: error.name, inexact: error.inexact }));
}
const conversation = join(golden, "conversation-1");
const turn = JSON.parse(readFileSync(join(conversation, "receipts.jsonl"), "utf8").trim().split("\n").at(-1));
const logKey = readFileSync(join(conversation, "serve/log/key.pub"), "utf8").trim();
const proofFolder = join(conversation, "serve/proofs-2");
const proofs = readdirSync(proofFolder).map((name) => readFileSync(join(proofFolder, name)));
const modelId = turn.response.obelysk.model_id;
results.conversation = await api.verifyResponse(turn.request, turn.response, modelId, { ...evidence, proofs, logKey });
results.receipt = await api.verifyReceipt(turn.request, turn.response, logKey, { modelId });
results.package = { known_models: (await api.knownModels()).map((model) => `${model.preset} ${model.release} ${model.modelId}`) };
console.log(JSON.stringify({ declarations, results }));
