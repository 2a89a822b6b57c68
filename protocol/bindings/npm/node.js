// Entry point for Node, which reads the WebAssembly modules from disk instead of fetching them.

import { randomUUID } from "node:crypto";
import { appendFileSync, existsSync, mkdirSync, readFileSync, renameSync, statSync, writeFileSync } from "node:fs";
import { readFile } from "node:fs/promises";
import { join, resolve } from "node:path";
import * as portable from "./index.js";

export { MODEL_FILES, NeedsCheckpoint, NotProved, Rejected, RequestFailed } from "./index.js";

const SAMPLE_FORMAT = 1;
const SAMPLE_SCHEMA = `
  CREATE TABLE totals (log_key TEXT, demanded INTEGER NOT NULL, proved INTEGER NOT NULL, rejection TEXT);
  INSERT INTO totals VALUES (NULL, 0, 0, NULL);
  CREATE TABLE chances (chance INTEGER PRIMARY KEY, answers INTEGER NOT NULL);
  CREATE TABLE demands (id INTEGER PRIMARY KEY AUTOINCREMENT, drawn_at REAL NOT NULL, url TEXT NOT NULL,
    sent_at REAL NOT NULL, request BLOB NOT NULL, response BLOB NOT NULL, options TEXT NOT NULL);
  PRAGMA user_version = ${SAMPLE_FORMAT}`;
/** Other processes may use a sample's file too, each for one short transaction at a time. */
const BUSY_TIMEOUT_MS = 30_000;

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

/** Returns a store that has a sample's counts and open demands in this file. `python/obelysk/_sample_store.py` has the same format. */
function sampleIn(path) {
  // Closing a file of a database that is open would release this process's locks on it.
  if (!existsSync(path)) appendFileSync(path, "", { mode: 0o600 });
  // Only a program with a sample loads SQLite.
  const database = new (process.getBuiltinModule("node:sqlite").DatabaseSync)(path, { timeout: BUSY_TIMEOUT_MS });
  const run = (sql, ...values) => database.prepare(sql).run(...values);
  const all = (sql, ...values) => database.prepare(sql).all(...values);
  function transaction(work) {
    database.exec("BEGIN IMMEDIATE");
    try {
      const result = work();
      database.exec("COMMIT");
      return result;
    } finally {
      if (database.isTransaction) database.exec("ROLLBACK");
    }
  }
  transaction(() => {
    const [{ user_version: found }] = all("PRAGMA user_version");
    if (found === 0) database.exec(SAMPLE_SCHEMA);
    else if (found !== SAMPLE_FORMAT) throw new Error(`${path} has format ${found}, which needs a later release of this package`);
  });
  return {
    pinKey(logKey) {
      if (logKey) run("UPDATE totals SET log_key = ? WHERE log_key IS NULL", logKey);
      return all("SELECT log_key FROM totals")[0].log_key ?? undefined;
    },
    add: (chance, { demand, isProved = false }) =>
      transaction(() => {
        run("INSERT INTO chances VALUES (?, 1) ON CONFLICT (chance) DO UPDATE SET answers = answers + 1", chance);
        run("UPDATE totals SET demanded = demanded + ?, proved = proved + ?", Number(Boolean(demand) || isProved), Number(isProved));
        if (!demand) return;
        const { url, sentAt, request, response } = demand.exchange;
        const { storedItems, ...others } = demand.options;
        const options = JSON.stringify({ ...others, stored_items: storedItems });
        run("INSERT INTO demands VALUES (NULL, ?, ?, ?, ?, ?, ?)", demand.drawnAt, url, sentAt, request, response, options);
      }),
    openDemands: () => all("SELECT id, drawn_at AS drawnAt FROM demands ORDER BY id"),
    demand(id) {
      const [row] = all("SELECT * FROM demands WHERE id = ?", id);
      if (!row) return undefined;
      const { url, sent_at: sentAt, request, response } = row;
      const { stored_items: storedItems = {}, ...others } = JSON.parse(row.options);
      return { drawnAt: row.drawn_at, exchange: { url, sentAt, request, response }, options: { tolerance: 0, ...others, storedItems } };
    },
    settle: (id) => transaction(() => run("UPDATE totals SET proved = proved + ?", run("DELETE FROM demands WHERE id = ?", id).changes)),
    reject: (reason) => run("UPDATE totals SET rejection = ? WHERE rejection IS NULL", reason),
    totals: () =>
      transaction(() => {
        const [{ demanded, proved, rejection }] = all("SELECT * FROM totals");
        const chances = Object.fromEntries(all("SELECT * FROM chances").map(({ chance, answers }) => [chance, answers]));
        return { tally: { chances, demanded, proved }, rejection };
      }),
  };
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
    sample: (modelId) => sampleIn(join(folder, `sample-${encodeURIComponent(modelId.toLowerCase())}.sqlite`)),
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

export async function verifyRun(file, modelId, options = {}) {
  return portable.verifyRun(file, modelId, fromDisk(options));
}

export async function writeRun(run, options = {}) {
  return portable.writeRun(run, fromDisk(options));
}

export class Recorder extends portable.Recorder {
  constructor(modelId, options = {}) {
    super(modelId, fromDisk(options));
  }
}
