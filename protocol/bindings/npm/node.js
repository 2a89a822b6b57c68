// Entry point for Node, which reads the WebAssembly modules from disk instead of fetching them.

import { randomUUID } from "node:crypto";
import { existsSync, mkdirSync, readFileSync, renameSync, statSync, writeFileSync } from "node:fs";
import { readFile } from "node:fs/promises";
import { join, resolve } from "node:path";
import * as portable from "./index.js";

export { MODEL_FILES, NeedsCheckpoint, NotProved, Rejected, RequestFailed } from "./index.js";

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

/** Returns a store that has each checkpoint in a file of this folder. */
function checkpointsIn(folder) {
  mkdirSync(folder, { recursive: true, mode: 0o700 });
  const { uid, mode } = statSync(folder);
  if (process.getuid && (uid !== process.getuid() || mode & 0o022)) {
    throw new Error(`other users could put false checkpoints into ${folder}: use a folder that only you can change`);
  }
  // Other processes may use the folder too, and must not see half a file.
  function write(name, data) {
    const part = join(folder, `${randomUUID()}.part`);
    writeFileSync(part, data, { mode: 0o600 });
    renameSync(part, join(folder, name));
  }
  return {
    get(id) {
      const data = readFolder(folder, [`${id}.obc`])[`${id}.obc`];
      return data && { id, data };
    },
    add: ({ id, data }) => write(`${id}.obc`, data),
    salt(fresh) {
      if (!existsSync(join(folder, "salt"))) write("salt", fresh);
      return readFileSync(join(folder, "salt"), "utf8");
    },
  };
}

/** Adds the module for responses to the options, and opens `files` and `checkpoints` if they are folders. */
function fromDisk(options) {
  if (Object.prototype.toString.call(options) !== "[object Object]") throw new TypeError("the options must be an object");
  const names = ["registered.obr", "sentence.json", "classifier.json", ...portable.MODEL_FILES];
  const files = typeof options.files === "string" ? { files: readFolder(options.files, names) } : {};
  const checkpoints = typeof options.checkpoints === "string" ? { checkpoints: checkpointsIn(resolve(options.checkpoints)) } : {};
  // A copy would lose inherited options.
  return { __proto__: options, ...files, ...checkpoints, module: options.module ?? loadModule("./obelysk_text.wasm") };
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
