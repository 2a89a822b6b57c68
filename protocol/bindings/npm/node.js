// Entry point for Node, which reads the WebAssembly modules from disk instead of fetching them.

import { readFileSync } from "node:fs";
import { readFile } from "node:fs/promises";
import { join } from "node:path";
import * as portable from "./index.js";

export { MODEL_FILES, NotProved, Rejected, RequestFailed } from "./index.js";

const modules = new Map();

function loadModule(name) {
  if (!modules.has(name)) modules.set(name, readFile(new URL(name, import.meta.url)).then((bytes) => WebAssembly.compile(bytes)));
  return modules.get(name);
}

/** Reads those of the model's files that a folder has. */
function readFolder(folder, names = portable.MODEL_FILES) {
  const files = {};
  for (const name of names) {
    try {
      files[name] = readFileSync(join(folder, name));
    } catch (error) {
      if (error.code !== "ENOENT") throw error;
    }
  }
  return files;
}

/** Adds the module for responses to the options, and reads `files` if it is a folder. */
function fromDisk(options) {
  if (Object.prototype.toString.call(options) !== "[object Object]") throw new TypeError("the options must be an object");
  const names = ["registered.obr", "sentence.json", "classifier.json", ...portable.MODEL_FILES];
  const files = typeof options.files === "string" ? { files: readFolder(options.files, names) } : {};
  // A copy would lose inherited options.
  return { __proto__: options, ...files, module: options.module ?? loadModule("./obelysk_text.wasm") };
}

export async function createVerifier(registration, module) {
  const verifier = await portable.createVerifier(registration, module ?? loadModule("./obelysk_verify.wasm"));
  const withFiles = async (files, textModule) =>
    verifier.withFiles(typeof files === "string" ? readFolder(files) : files, textModule ?? loadModule("./obelysk_text.wasm"));
  return Object.freeze({ ...verifier, withFiles });
}

export const knownModels = (module) => portable.knownModels(module ?? loadModule("./obelysk_verify.wasm"));

export async function verifyResponse(request, response, modelId, options = {}) {
  return portable.verifyResponse(request, response, modelId, fromDisk(options));
}

export async function verifyReceipt(request, response, logKey, options = {}) {
  return portable.verifyReceipt(request, response, logKey, fromDisk(options));
}

export class Recorder extends portable.Recorder {
  constructor(modelId, options = {}) {
    super(modelId, fromDisk(options));
  }
}
