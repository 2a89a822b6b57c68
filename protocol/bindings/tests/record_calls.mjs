// Verifies stored responses in turn, as a program or the page of `serve` does, and prints the WebAssembly calls of each step.
// Node cannot count instructions, so `test_work.py` repeats these calls in Wasmtime, which can.
//
// Arguments: `package` or `page`, the folder of `large_vocabulary.py`, and the names of the steps.

import { hash } from "node:crypto";
import { readFileSync, writeFileSync } from "node:fs";
import { registerHooks } from "node:module";
import { join } from "node:path";

const [client, folder, ...names] = process.argv.slice(2);
const read = (name) => readFileSync(join(folder, name));
const npm = new URL("../npm/", import.meta.url);
const steps = [];
let instanceCount = 0;

/** Returns an instance that notes its calls, and saves their arguments in files. */
function recorded({ exports }) {
  const instance = instanceCount++;
  const record = (name) => (...words) => {
    const inputs = [];
    for (let at = 0; at < words.length; at += 2) {
      const bytes = new Uint8Array(exports.memory.buffer, words[at] >>> 0, words[at + 1]);
      inputs.push(hash("sha256", bytes));
      writeFileSync(join(folder, inputs.at(-1)), bytes);
    }
    steps.at(-1).push({ instance, name, inputs });
    return exports[name](...words);
  };
  const isRecorded = (name) => /^obelysk_(verify|check)/.test(name);
  return { exports: Object.fromEntries(Object.entries(exports).map(([name, value]) => [name, isRecorded(name) ? record(name) : value])) };
}

const { Instance } = WebAssembly;
WebAssembly.Instance = function (module) {
  return recorded(new Instance(module));
};
WebAssembly.instantiate = async (module) => new WebAssembly.Instance(module);

async function packageVerifier() {
  const { verifyResponse } = await import(new URL("node.js", npm));
  return ({ request, response }, modelId, proof) => verifyResponse(request, response, modelId, { files: folder, proofs: [proof], weightsChecked: true });
}

/** Runs the page's own worker. Node has neither its routes nor its messages. */
async function pageVerifier() {
  registerHooks({ resolve: (name, context, next) => next(name.replace("/assets/verify/", npm.href), context) });
  globalThis.fetch = async (url) => new Response(readFileSync(url));
  globalThis.self = {
    postMessage({ reason }) {
      if (reason !== undefined) throw new Error(reason);
    },
  };
  await import("../../../coordinator/endpoint/page/worker.js");
  const files = Object.fromEntries(["manifest.json", "tokenizer.json", "tokenizer_config.json", "config.json"].map((name) => [name, read(name)]));
  const model = { name: "scripted", registration: read("registered.obr"), files, options: { weightsChecked: true } };
  return ({ request, response }, modelId, proof) => self.onmessage({ data: { ...model, proof, exchange: { request, chunks: response, modelId } } });
}

const verify = await { package: packageVerifier, page: pageVerifier }[client]();
for (const name of names) {
  const exchange = JSON.parse(read(`${name}.json`));
  steps.push([]);
  await verify(exchange, exchange.response.obelysk.model_id, read(`${name}.obk`));
}
console.log(JSON.stringify(steps));
