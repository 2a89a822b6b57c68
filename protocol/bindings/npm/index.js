// Verifies Obelysk proofs. This is a thin wrapper: `obelysk_verify.wasm` verifies proofs, and `obelysk_text.wasm` texts and
// whole API responses. It is one file, so that a page can serve it without a bundler.

const LENGTH_BYTES = 4;
// Enough for the circuits of 30 layers and a few short texts. WebAssembly's memory never shrinks.
const MAX_CACHE_BYTES = 64 << 20;

/** The verifier rejected the proof. The message gives the reason. */
export class Rejected extends Error {
  name = "Rejected";
}

/** The server refused a request, was unreachable or sent a wrong file. This is no verdict on a response. */
export class RequestFailed extends Error {
  name = "RequestFailed";
}

/** The server will not prove the response. `state` is `failed`, `not_asked` or `expired`. */
export class NotProved extends Error {
  name = "NotProved";
}

/** The files that `withFiles` reads, as far as the model has them. */
export const MODEL_FILES = Object.freeze([
  "manifest.json",
  "tokenizer.json",
  "tokenizer_config.json",
  "chat_template.jinja",
  "generation_config.json",
  "config.json",
]);

const FLAG_OPTIONS = ["drawn", "hidden", "weightsChecked", "scored"];
const NUMBER_OPTIONS = ["temperature", "seed", "sequence", "tolerance", "topK", "topP"];
const TEXT_OPTIONS = ["prompt", "messages", "completion", "stop", "text", "ended"];
const OPTIONS = [...FLAG_OPTIONS, ...NUMBER_OPTIONS, ...TEXT_OPTIONS, "modelId"];
const RESPONSE_OPTIONS = ["server", "apiKey", "files", "proofs", "timeout", "module", "tolerance", "sentAt", "unfinished", "weightsChecked", "maxBytes"];
/** The default time for proving and all downloads. */
const TIMEOUT_S = 600;
const MAX_ERROR_BYTES = 64 << 10;
const MAX_MESSAGE_CHARACTERS = 200;

/**
 * Creates a verifier for one model's proofs.
 * @param registration the contents of the model's `registered.obr` file
 * @param module the compiled WebAssembly module, if it cannot be fetched from this file's folder
 */
export async function createVerifier(registration, module) {
  const registrationBytes = bytesOf(registration, "the registration").slice();
  const proofs = await Library.of(module ?? loadModule(new URL("./obelysk_verify.wasm", import.meta.url)));
  const { model_id: modelId, manifest } = proofs.invoke("obelysk_model", registrationBytes);
  const inspect = (proof) => camelCaseKeys(proofs.invoke("obelysk_inspect", bytesOf(proof, "the proof")));

  function verify(proof, given = {}) {
    const options = readOptions(given);
    const unchecked = TEXT_OPTIONS.find((name) => name in options);
    if (unchecked) throw new TypeError(`${unchecked} needs the model's tokenizer: use the verifier that withFiles returns`);
    if ("modelId" in options && options.modelId.toLowerCase() !== modelId) {
      throw Object.assign(new Rejected(`the registration is of model ${modelId}, not of the one that you gave`), { inexact: false });
    }
    return camelCaseKeys(proofs.verify(registrationBytes, bytesOf(proof, "the proof"), optionBytes(options)));
  }

  async function withFiles(files, textModule) {
    const { listing, contents } = concatenate(selectFiles(files, MODEL_FILES));
    const texts = await Library.of(textModule ?? loadModule(new URL("./obelysk_text.wasm", import.meta.url)));
    function verifyTexts(proof, options = {}) {
      const { expected, others } = splitOptions(readOptions(options));
      const accepted = verify(proof, others);
      const { ids, sequences, scored, scores } = accepted;
      const request = { manifest, files: listing, ids, sequences, scored, expected, named_ids: namedIds(scores), time: Math.floor(Date.now() / 1000) };
      const checked = texts.invoke("obelysk_check_texts", new TextEncoder().encode(JSON.stringify(request)), contents);
      return { ...accepted, texts: checked.texts, tokenTexts: checked.token_texts, warnings: [...accepted.warnings, ...checked.warnings] };
    }
    return Object.freeze({ modelId, verify: verifyTexts, inspect });
  }

  return Object.freeze({ modelId, verify, inspect, withFiles });
}

/** Verifies that the model with this id gives `response` to `request`. `index.d.ts` describes the options. */
export async function verifyResponse(request, response, modelId, options = {}) {
  const { server, apiKey, files = {}, proofs = [], timeout = TIMEOUT_S, module, ...checks } = copyOptions(options, RESPONSE_OPTIONS);
  checkModelId(modelId);
  if (!(typeof timeout === "number" && timeout >= 0)) throw new TypeError("timeout must be a number of seconds");
  if (typeof files !== "object") throw new TypeError("files must have the contents of the model's files, by name");
  const givenProofs = [...proofs].map((proof) => bytesOf(proof, "a proof"));
  const call = {
    model_id: modelId,
    // JSON would drop an undefined option, whereas the module refuses a null.
    options: Object.fromEntries(Object.entries(checks).map(([name, value]) => [snakeCase(name), JSON.stringify(value) ? value : null])),
    proofs: givenProofs.map((proof) => proof.length),
  };
  const bodies = [await bodyOf(request), await bodyOf(response)];
  const found = selectFiles(files, ["registered.obr", "sentence.json", "classifier.json", ...MODEL_FILES]);
  const library = await Library.of(module ?? loadModule(new URL("./obelysk_text.wasm", import.meta.url)));
  const deadline = Date.now() + timeout * 1000;
  for (;;) {
    const { listing, contents } = concatenate(found, givenProofs);
    const result = library.invoke("obelysk_verify_response", await bodyOf({ ...call, files: listing }), ...bodies, contents);
    if (result.verified) return camelCaseKeys(result.verified);
    if (result.unavailable) throw new RequestFailed(result.unavailable);
    if (result.not_proved) {
      const { state, reason } = result.not_proved;
      throw Object.assign(new NotProved(`${state}: ${reason}`), { state });
    }
    for (const file of result.downloads) found.set(file.name, await download(addressOf(server, apiKey), file, deadline));
  }
}

/** Returns the bytes of an HTTP body, or the JSON of an object or of a stream's chunks. */
async function bodyOf(given) {
  let value = await given;
  if (ArrayBuffer.isView(value) || value instanceof ArrayBuffer) return bytesOf(value, "a body");
  if (value?.[Symbol.asyncIterator]) {
    const chunks = [];
    for await (const chunk of value) chunks.push(chunk);
    value = chunks;
  }
  return new TextEncoder().encode(typeof value === "string" ? value : JSON.stringify(value));
}

/** Returns the base URL and the API key. The environment's key goes only to the environment's server. */
function addressOf(server, apiKey) {
  const environment = globalThis.process?.env ?? {};
  const client = server ?? { baseURL: environment.OPENAI_BASE_URL, apiKey: environment.OPENAI_API_KEY };
  const url = String(client.baseURL ?? client);
  if (!/^https?:\/\//i.test(url)) throw new TypeError("files must be downloaded: give your OpenAI client or its base URL as server");
  return { baseUrl: url.replace(/\/+$/, ""), key: apiKey ?? client.apiKey };
}

/** Makes a request that the module asks for, within its limits on size and time. */
async function download({ baseUrl, key }, file, deadline) {
  await new Promise((resolve) => setTimeout(resolve, file.delay_s * 1000));
  const url = `${baseUrl}/${file.path}`;
  const controller = new AbortController();
  const expire = () => controller.abort(new Error("timed out"));
  const timeLeft = Math.min(deadline - Date.now(), file.timeout_s * 1000, 2 ** 31 - 1);
  const timer = timeLeft > 0 ? setTimeout(expire, timeLeft) : expire();
  let status;
  try {
    const headers = key ? { authorization: `Bearer ${key}` } : {};
    if (file.method === "POST") headers["content-type"] = "application/json";
    // A server must not direct its client's requests elsewhere.
    const response = await fetch(url, { method: file.method, headers, redirect: "manual", signal: controller.signal });
    if (response.status === 200) return await readAtMost(response, file.max_bytes);
    status = response.status;
    const message = readAtMost(response, MAX_ERROR_BYTES).then((body) => JSON.parse(new TextDecoder().decode(body)).error.message);
    throw new Error(`${status} ${await message.catch(() => response.statusText)}`);
  } catch (error) {
    const message = (error.cause?.message || error.message).slice(0, MAX_MESSAGE_CHARACTERS).replace(/\p{C}/gu, "\ufffd");
    throw Object.assign(new RequestFailed(`${url}: ${message}`), { status });
  } finally {
    clearTimeout(timer);
    controller.abort();
  }
}

/** Reads a body into one growing buffer, because a list of tiny chunks could take far more memory than its bytes. */
async function readAtMost(response, maxBytes) {
  const tooLarge = new Error(`larger than the limit of ${maxBytes} bytes`);
  if (!response.headers.has("content-encoding") && Number(response.headers.get("content-length")) > maxBytes) throw tooLarge;
  const reader = response.body.getReader();
  let buffer = new Uint8Array(0);
  let length = 0;
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return buffer.subarray(0, length);
    const end = length + value.length;
    if (end > maxBytes) throw tooLarge;
    if (end > buffer.length) {
      const larger = new Uint8Array(Math.min(2 * end, maxBytes));
      larger.set(buffer);
      buffer = larger;
    }
    buffer.set(value, length);
    length = end;
  }
}

/** Returns the bytes of those of the named files that are given. */
function selectFiles(files, names) {
  return new Map(names.filter((name) => files[name] !== undefined).map((name) => [name, bytesOf(files[name], name)]));
}

/** Copies files and proofs into one block, and lists the names and lengths of the files. */
function concatenate(files, proofs = []) {
  const names = [...files.keys()];
  const parts = [...files.values(), ...proofs];
  const contents = new Uint8Array(parts.reduce((sum, part) => sum + part.length, 0));
  let offset = 0;
  for (const part of parts) {
    contents.set(part, offset);
    offset += part.length;
  }
  return { listing: names.map((name, i) => ({ name, bytes: parts[i].length })), contents };
}

/** Copies the options, including inherited ones, and refuses other names. */
function copyOptions(given, names) {
  if (Object.prototype.toString.call(given) !== "[object Object]") throw new TypeError("the options must be an object");
  for (const name in given) {
    if (!names.includes(name)) throw new TypeError(`there is no option ${name}`);
  }
  return Object.fromEntries(names.filter((name) => name in given).map((name) => [name, given[name]]));
}

function checkModelId(value) {
  if (!(typeof value === "string" && /^[0-9a-f]{64}$/i.test(value))) throw new TypeError("modelId must be 64 hexadecimal digits");
}

/** Copies the options of `verify`. No misspelt name, missing value or wrong type may skip a check. */
function readOptions(given) {
  const options = copyOptions(given, OPTIONS);
  for (const [name, value] of Object.entries(options)) {
    // Without a value, each of the other options is at its strictest.
    const isRequirement = TEXT_OPTIONS.includes(name) || (name === "seed" && (options.temperature || options.drawn));
    if (isRequirement && (value === undefined || value === null)) throw new TypeError(`${name} is ${value}: give a value, or leave the option out`);
    // The string "false" must not remove a warning or admit an answer.
    const needsBoolean = name === "ended" || (FLAG_OPTIONS.includes(name) && value && value !== 1);
    if (needsBoolean && typeof value !== "boolean") throw new TypeError(`${name} must be true or false`);
    if (name === "modelId") checkModelId(value);
  }
  return options;
}

/** Separates the expected texts from the options that concern the proof. */
function splitOptions(options) {
  const expected = {};
  const others = {};
  for (const [name, value] of Object.entries(options)) {
    if (TEXT_OPTIONS.includes(name)) expected[name] = name === "stop" ? [value].flat() : value;
    else others[name] = value;
  }
  if (others.sequence !== undefined && others.sequence !== null) {
    expected.sequence = Number(others.sequence);
  } else if (!expected.ended && ["prompt", "messages", "completion"].some((name) => name in expected)) {
    // As in `obelysk verify`, the other requirements apply to the sequence whose texts are compared.
    others.sequence = 0;
  }
  return { expected, others };
}

/** Returns the tokens that the scores name beside the proved ones. */
function namedIds(scores) {
  const tokens = scores.flatMap((score) => score.tokens);
  return [...new Set(tokens.flatMap(({ id, choice, top }) => [...(choice === id ? [] : [choice]), ...top.map(([likely]) => likely)]))];
}

/** One WebAssembly module and its instance. */
class Library {
  #compiled;
  #instance;
  #hasVerified = false;
  /** The address of the verifier's cache in the instance. */
  #cache;

  static async of(module) {
    const library = new Library();
    library.#compiled = await module;
    library.#instance = await WebAssembly.instantiate(library.#compiled);
    return library;
  }

  /** Calls a WebAssembly function with byte strings. Returns its result, or throws the error that it reports. */
  invoke(name, ...inputs) {
    return this.#run((exports) => exports[name], inputs);
  }

  /** Verifies a proof. Many callers verify only one, so the cache starts with the second. */
  verify(...inputs) {
    return this.#run((exports) => {
      // A module that the caller compiled may be of a release without caches.
      if (this.#hasVerified) this.#cache ??= exports.obelysk_cache_new?.(MAX_CACHE_BYTES);
      this.#hasVerified = true;
      return this.#cache ? exports.obelysk_verify_with_cache.bind(null, this.#cache) : exports.obelysk_verify_with_options;
    }, inputs);
  }

  #run(selectFunction, inputs) {
    this.#instance ??= new WebAssembly.Instance(this.#compiled);
    let result;
    try {
      const { exports } = this.#instance;
      result = call(exports, selectFunction(exports), inputs);
    } catch (cause) {
      // A trap may leave the instance's memory inconsistent, so the next call creates a new instance.
      this.#instance = undefined;
      this.#cache = undefined;
      throw new Error(`the verifier crashed, so nothing is proved: ${cause.message}`, { cause });
    }
    if (result.reason !== undefined) throw Object.assign(new Rejected(result.reason), { inexact: result.inexact === true });
    if (result.unusable !== undefined) throw new Error(result.unusable);
    return result;
  }
}

function call(exports, exported, inputs) {
  const blocks = inputs.map((bytes) => {
    const at = exports.obelysk_allocate(bytes.length) >>> 0;
    if (at === 0) throw new RangeError(`no memory for ${bytes.length} bytes`);
    // Growing the memory replaces its buffer, so read `memory.buffer` again after each allocation.
    new Uint8Array(exports.memory.buffer).set(bytes, at);
    return [at, bytes.length];
  });
  const result = exported(...blocks.flat()) >>> 0;
  const length = new DataView(exports.memory.buffer).getUint32(result, true);
  const json = new TextDecoder().decode(new Uint8Array(exports.memory.buffer, result + LENGTH_BYTES, length));
  exports.obelysk_free(result, LENGTH_BYTES + length);
  for (const [at, size] of blocks) exports.obelysk_free(at, size);
  return JSON.parse(json);
}

const snakeCase = (name) => name.replace(/[A-Z]/g, (letter) => `_${letter.toLowerCase()}`);

/** Encodes the options for the module, which validates their values. */
function optionBytes(options) {
  const words = FLAG_OPTIONS.filter((name) => options[name]).map(snakeCase);
  for (const name of NUMBER_OPTIONS) {
    const value = options[name];
    if (value === undefined || value === null) continue;
    if (typeof value !== "number" && typeof value !== "bigint") throw new TypeError(`${name} must be a number`);
    words.push(`${snakeCase(name)}=${value}`);
  }
  return new TextEncoder().encode(words.join(" "));
}

/** Converts the keys of a result and of its scores and choices from snake_case to camelCase. */
function camelCaseKeys(result) {
  const camel = (key) => key.replace(/_(.)/g, (_, letter) => letter.toUpperCase());
  const convert = ([key, value]) => [camel(key), ["scores", "choices"].includes(key) ? value.map(camelCaseKeys) : value];
  return Object.fromEntries(Object.entries(result).map(convert));
}

function bytesOf(value, what) {
  if (ArrayBuffer.isView(value)) return new Uint8Array(value.buffer, value.byteOffset, value.byteLength);
  if (Object.prototype.toString.call(value) === "[object ArrayBuffer]") return new Uint8Array(value);
  throw new TypeError(`${what} must be an ArrayBuffer or a view of one, such as Uint8Array`);
}

const modules = new Map();

/** Fetches and compiles a WebAssembly module once. After a failure, the next call retries. */
function loadModule(url) {
  if (!modules.has(url.href)) {
    const forget = (error) => {
      modules.delete(url.href);
      throw error;
    };
    modules.set(url.href, fetchModule(url).catch(forget));
  }
  return modules.get(url.href);
}

async function fetchModule(url) {
  const response = await fetch(url);
  if (!response.ok) throw new Error(`${response.url}: ${response.status} ${response.statusText}`);
  // Streaming compilation needs the application/wasm content type, which many servers do not send.
  return WebAssembly.compile(await response.arrayBuffer());
}
