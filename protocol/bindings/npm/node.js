// Entry point for Node, which reads the WebAssembly modules from disk instead of fetching them.

import { readFile } from "node:fs/promises";
import { join } from "node:path";
import { MODEL_FILES, createVerifier as create, verifyResponse as verify } from "./index.js";

export { MODEL_FILES, NotProved, Rejected, RequestFailed } from "./index.js";

const modules = new Map();

function loadModule(name) {
  if (!modules.has(name)) modules.set(name, readFile(new URL(name, import.meta.url)).then((bytes) => WebAssembly.compile(bytes)));
  return modules.get(name);
}

/** Reads those of the model's files that a folder has. */
async function readFolder(folder, names = MODEL_FILES) {
  const files = {};
  for (const name of names) {
    try {
      files[name] = await readFile(join(folder, name));
    } catch (error) {
      if (error.code !== "ENOENT") throw error;
    }
  }
  return files;
}

export async function createVerifier(registration, module) {
  const verifier = await create(registration, module ?? loadModule("./obelysk_verify.wasm"));
  const withFiles = async (files, textModule) =>
    verifier.withFiles(typeof files === "string" ? await readFolder(files) : files, textModule ?? loadModule("./obelysk_text.wasm"));
  return Object.freeze({ ...verifier, withFiles });
}

export async function verifyResponse(request, response, modelId, options = {}) {
  if (Object.prototype.toString.call(options) !== "[object Object]") throw new TypeError("the options must be an object");
  const names = ["registered.obr", "sentence.json", "classifier.json", ...MODEL_FILES];
  const files = typeof options.files === "string" ? await readFolder(options.files, names) : options.files;
  // A copy would lose inherited options.
  return verify(request, response, modelId, { __proto__: options, files, module: options.module ?? loadModule("./obelysk_text.wasm") });
}
