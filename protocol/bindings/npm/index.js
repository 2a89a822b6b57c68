// Verifies Obelysk proofs. This is a thin wrapper: `obelysk_verify.wasm` verifies proofs, and `obelysk_text.wasm` texts and
// whole API responses. It is one file, so that a page can serve it without a bundler.

const LENGTH_BYTES = 4;
// Enough for the circuits of 30 layers and a few short texts. WebAssembly's memory never shrinks.
const MAX_CACHE_BYTES = 64 << 20;
/** Enough for the tokenizers that an instance retains. A larger one has had a large proof, and is dropped to return its memory. */
const MAX_RETAINED_BYTES = 1 << 30;

/** The verifier rejected the proof. The message gives the reason. */
export class Rejected extends Error {
  name = "Rejected";
  inexact = false;
  warningCodes = [];
}

/** The server refused a request, was unreachable or sent a wrong file. This is no verdict on a response. */
export class RequestFailed extends Error {
  name = "RequestFailed";
}

/** The server will not prove the response. `state` is `failed`, `not_asked` or `expired`. */
export class NotProved extends Error {
  name = "NotProved";
}

/** A proof continues the checkpoint with this `id`, which the caller did not give. Nothing was verified. */
export class NeedsCheckpoint extends Error {
  name = "NeedsCheckpoint";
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
const DECODING_OPTIONS = ["topK", "topP", "minP", "repetitionPenalty", "presencePenalty", "frequencyPenalty"];
const NUMBER_OPTIONS = ["temperature", "seed", "sequence", "tolerance", ...DECODING_OPTIONS];
const TEXT_OPTIONS = ["prompt", "messages", "completion", "stop", "text", "ended", "maxTokens"];
const OPTIONS = [...FLAG_OPTIONS, ...NUMBER_OPTIONS, ...TEXT_OPTIONS, "logitBias", "modelId", "key", "keyList", "strict", "allow", "checkpoints"];
const SHARED_OPTIONS = ["module", "strict", "allow", "defaultSampling", "storedItems"];
/** A recorder knows these from each exchange. */
const EXCHANGE_OPTIONS = ["sentAt", "raw", "api"];
const RECEIPT_OPTIONS = [...SHARED_OPTIONS, ...EXCHANGE_OPTIONS, "modelId"];
const RECORDER_OPTIONS = [...SHARED_OPTIONS, "server", "apiKey", "files", "proofs", "timeout", "tolerance", "unfinished", "weightsChecked", "maxBytes", "logKey", "checkpoints", "compressed", "key", "keyList"];
const RESPONSE_OPTIONS = [...RECORDER_OPTIONS, ...EXCHANGE_OPTIONS];
/** With this many open demands, a recorder's requests fail until the server has caught up. */
const MAX_OPEN_DEMANDS = 256;
const PROOF_DEADLINE_S = 3600;
/** After a start, a demand has this long even if its deadline passed while no recorder ran. */
const GRACE_S = 60;
/** The longest pause between attempts. Those go on while a demand is open, because a late proof still clears the server. */
const MAX_PAUSE_S = 60;
/** A recorder with a sample can run without end, so it remembers only this many stored items and calls. */
const MAX_SAMPLE_HISTORY = 4096;
const NOTHING_RECORDED = "no answer was recorded: give the recorder's fetch to your client";
/** The time that a server may go without progress, unless the caller limits the whole time. */
const TIMEOUT_S = 600;
const RETRY_DELAY_S = 1;
/** A server, or the gateway in front of it, responds with one of these while it restarts. */
const AWAY_STATUSES = [502, 503, 504];
/** Node's codes for a connection that has ended early. */
const LOST_CONNECTION = ["ECONNRESET", "EPIPE", "UND_ERR_SOCKET", "UND_ERR_RES_CONTENT_LENGTH_MISMATCH"];
const MAX_ERROR_BYTES = 64 << 10;
const MAX_MESSAGE_CHARACTERS = 200;

// With `Content-Type`, a server could make a client read another text than the verifier. `python/obelysk/_content_type.py` has the same rules.
/** Matches any charset that is not plainly UTF-8, because parsers differ on which of several counts. */
const OTHER_CHARSET = /charset(?!=(utf-?8|"utf-?8")[ \t]*([;,]|$))/i;
const ANSWER_TYPE = /^(application\/json|text\/event-stream)(; *charset=(utf-?8|"utf-?8"))?$/i;

/** The values of `oldest_verifier` that a recorder may name, the highest first. Only these get a server's default sampling. */
const LEVELS = ["0.2.2"];
/** The verifier's name for the API of each route that generates text. */
const APIS = { "chat/completions": "chat", completions: "completions", responses: "responses", messages: "messages" };
const GENERATION_ROUTE = new RegExp(`/(${Object.keys(APIS).join("|")})$`);
const ROUTE_WITHOUT_ANSWER = /\/(proofs\/[^/]+|messages\/count_tokens)$/;
const BODY_HEADERS = ["content-encoding", "content-length", "content-type", "idempotency-key", "transfer-encoding"];
/** A request waits for the list of models, which a server has at hand. */
const LISTING_TIMEOUT_S = 10;
/** Enough for thousands of models. */
const MAX_LISTING_BYTES = 4 << 20;
/** A server that is starting is asked again, but one that never responds must not delay every request. */
const MAX_LISTING_ATTEMPTS = 3;
/** A server rounds the temperature to thousandths, and 0 is greedy. */
const MIN_TEMPERATURE = 0.0005;
/** With this seed, a client of llama.cpp asks for a random one. */
const RANDOM_SEED = -1;
/** Matches a bracket, or a string and the null or negative number that it may be the key of. */
const JSON_TOKEN = /("[^"\\]*(?:\\.[^"\\]*)*")(?:\s*:\s*(null|-[\d.eE+-]+))?|[[\]{}]/g;

/**
 * Creates a verifier for one model's proofs.
 * @param registration the contents of the model's `registered.obr` file
 * @param module the compiled WebAssembly module, if it cannot be fetched from this file's folder
 */
export async function createVerifier(registration, module) {
  const registrationBytes = bytesOf(registration, "the registration").slice();
  const proofs = await proofLibrary(module);
  const { model_id: modelId, manifest } = proofs.invoke("obelysk_model", registrationBytes);
  const inspect = (proof) => camelCaseKeys(proofs.invoke("obelysk_inspect", bytesOf(proof, "the proof")));

  /** Passes only the checkpoint that the verifier asks for, which it does before any work. */
  function verifyProof(proof, words, checkpoints) {
    const store = storeOf(checkpoints);
    const run = (text) => proofs.verify(registrationBytes, bytesOf(proof, "the proof"), new TextEncoder().encode(text));
    try {
      return run(words);
    } catch (error) {
      const checkpoint = error instanceof NeedsCheckpoint && store.get(error.id);
      if (!checkpoint) throw error;
      return run(`${words} checkpoint=${error.id}:${toHex(checkpoint.data)}`);
    }
  }

  function verify(proof, given = {}) {
    const { checkpoints, ...options } = readOptions(given);
    const unchecked = TEXT_OPTIONS.find((name) => name in options);
    if (unchecked) throw new TypeError(`${unchecked} needs the model's tokenizer: use the verifier that withFiles returns`);
    return acceptedOf(verifyProof(proof, optionWords(options), checkpoints));
  }

  async function withFiles(files, textModule) {
    const { listing, contents } = concatenate(selectFiles(files, MODEL_FILES));
    const texts = await textLibrary(textModule);
    function verifyTexts(proof, given = {}) {
      const { checkpoints, ...others } = readOptions(given);
      const options = jsonOptions(others);
      const verdict = verifyProof(proof, texts.invoke("obelysk_proof_options", jsonBytes(options)).options, checkpoints);
      const call = { manifest, files: listing, time: Math.floor(Date.now() / 1000), options, verdict };
      return acceptedOf({ ...verdict, ...texts.invoke("obelysk_check_verdict", jsonBytes(call), contents) });
    }
    return Object.freeze({ modelId, verify: verifyTexts, inspect });
  }

  return Object.freeze({ modelId, verify, inspect, withFiles });
}

/** Converts the verdict on a proof. */
function acceptedOf({ checkpoint: id, checkpoint_data: data, ...verdict }) {
  return { ...camelCaseKeys(verdict), ...(id && { checkpoint: { id, data: fromHex(data) } }) };
}

/** Returns the store for the option `checkpoints`, which is a store or a list. */
function storeOf(given = []) {
  if (!Array.isArray(given) && typeof given?.get === "function" && typeof given.add === "function") return given;
  if (!(Array.isArray(given) && given.every((each) => /^[0-9a-f]{64}$/.test(each?.id)))) {
    throw new TypeError("checkpoints must be a list of objects with `data` and an `id` of 64 lower-case hexadecimal digits");
  }
  const held = new Map(given.map(({ id, data }) => [id, { id, data: bytesOf(data, "a checkpoint's data") }]));
  return { get: (id) => held.get(id), add: (checkpoint) => held.set(checkpoint.id, checkpoint) };
}

/** The time until which the downloads for one response may take. */
class Deadline {
  #timeout;
  #progress = new Map();
  /** Whether any download within it has made a connection. */
  wasReached = false;

  constructor(timeout) {
    this.#timeout = timeout;
    this.time = Date.now() + (timeout ?? TIMEOUT_S) * 1000;
  }

  /** Starts the default timeout again, unless this download repeats one with the same progress. */
  follow({ name, progress = 0 }) {
    if (this.#timeout !== undefined || progress === this.#progress.get(name)) return;
    this.#progress.set(name, progress);
    this.time = Date.now() + TIMEOUT_S * 1000;
  }

  get message() {
    if (this.#timeout === undefined) return `timed out: the server made no progress in ${TIMEOUT_S} s; set \`timeout\` to wait longer`;
    return `timed out: \`timeout\` allows ${this.#timeout} s; leave it out to wait while the server makes progress`;
  }
}

/** Returns the models whose names can be given instead of a model id. */
export async function knownModels(module) {
  return (await proofLibrary(module)).invoke("obelysk_known_models").models.map(camelCaseKeys);
}

/** Verifies that the model with this id gives `response` to `request`. `index.d.ts` describes the options. */
export async function verifyResponse(request, response, modelId, options = {}) {
  return verifyExchange(request, response, modelId, copyOptions(options, RESPONSE_OPTIONS), { retained: new Map(), mayWait: true });
}

/**
 * `retained` has a model's files and the latest proof from earlier calls, because answers share them.
 * Without `mayWait`, the result is undefined if a proof is not ready. `sender` says how a recorded request was sent.
 * With `draw`, which has the `share` and the `state` of a sample, only the receipt is checked, and the result is the verifier's `sampled`.
 */
async function verifyExchange(request, response, modelId, options, { retained, mayWait, sender, draw }) {
  const { server, apiKey, files = {}, proofs = [], timeout, module, checkpoints, ...checks } = options;
  if ("keyList" in checks) checks.keyList = keyListDigits(checks.keyList);
  if (timeout !== undefined && !(typeof timeout === "number" && timeout >= 0)) throw new TypeError("timeout must be a number of seconds");
  if (typeof files !== "object") throw new TypeError("files must have the contents of the model's files, by name");
  const givenProofs = [...proofs].map((proof) => bytesOf(proof, "a proof"));
  const call = { model_id: word("modelId", modelId), options: jsonOptions({ ...checks, now: Date.now() / 1000 }), proofs: givenProofs.map((proof) => proof.length) };
  const bodies = [await bodyOf(request), await bodyOf(response)];
  const found = selectFiles(files, ["registered.obr", "sentence.json", "classifier.json", ...MODEL_FILES]);
  const store = storeOf(checkpoints);
  // The verifier gets only the checkpoints that it has asked for or returned.
  const held = new Map();
  const lookUp = (id) => {
    const checkpoint = id && !held.has(id) && store.get(id);
    return checkpoint && held.set(id, toHex(checkpoint.data));
  };
  const library = await textLibrary(module);
  const deadline = new Deadline(timeout);
  for (;;) {
    const { listing, contents } = concatenate(found, givenProofs);
    call.checkpoints = [...held].map(([id, data]) => ({ id, data }));
    if (draw) call.sample = { ...draw, random: crypto.getRandomValues(new Uint32Array(1))[0] };
    let result;
    try {
      result = library.invoke("obelysk_verify_response", jsonBytes({ ...call, files: listing }), ...bodies, contents);
    } catch (error) {
      if (error instanceof NeedsCheckpoint && lookUp(error.id)) continue;
      throw error;
    }
    for (const { id, data } of result.checkpoints ?? []) {
      held.set(id, data);
      store.add({ id, data: fromHex(data) });
    }
    if (result.sampled) {
      const { state = draw.state, receipt, ...sampled } = result.sampled;
      draw.state = state;
      return { ...camelCaseKeys(sampled), receipt: receipt && verdictOf(receipt) };
    }
    if (result.verified) {
      const verified = verdictOf(result.verified);
      for (const choice of verified.choices) choice.checkpoint = held.has(choice.checkpoint) ? { id: choice.checkpoint, data: fromHex(held.get(choice.checkpoint)) } : null;
      return verified;
    }
    if (result.unavailable) throw new RequestFailed(result.unavailable);
    if (result.not_proved) {
      const { state, reason } = result.not_proved;
      throw Object.assign(new NotProved(`${state}: ${reason}`), { state });
    }
    for (const file of result.downloads) {
      found.delete(file.discard);
      if (lookUp(file.checkpoint)) continue;
      if (file.delay_s > 0 && !mayWait) return undefined;
      deadline.follow(file);
      const body = retained.get(file.name) ?? (await downloadPatiently(routeTo(addressOf(server, apiKey), sender), file, deadline, mayWait));
      if (!body) return undefined;
      found.set(file.name, body);
      // A proof is named by its digest, whereas its state changes.
      if (isProof(file.name)) [...retained.keys()].filter(isProof).forEach((name) => retained.delete(name));
      if (isProof(file.name) || file.path.startsWith("models/")) retained.set(file.name, body);
    }
  }
}

/** Converts the verdict on a response. The keys of its stored items are ids, which keep their spelling. */
function verdictOf({ stored_items: storedItems, ...verdict }) {
  return { ...camelCaseKeys(verdict), ...(storedItems && { storedItems }) };
}

const isProof = (name) => name.endsWith(".obk");

/** Verifies that the server with this key has signed `response`. That does not show that the model gave it. */
export async function verifyReceipt(request, response, logKey, options = {}) {
  const { module, ...given } = copyOptions(options, RECEIPT_OPTIONS);
  const { modelId, ...checks } = given;
  const call = { options: jsonOptions({ ...checks, logKey }), model_id: "modelId" in given ? word("modelId", modelId) : undefined };
  const bodies = [await bodyOf(request), await bodyOf(response)];
  return verdictOf((await textLibrary(module)).invoke("obelysk_verify_receipt", jsonBytes(call), ...bodies).verified);
}

/** Verifies every step of a run file. A rejection has the `verdict` too, unless the whole file is refused. */
export async function verifyRun(file, modelId, options = {}) {
  const { module, ...checks } = copyOptions(options, ["module", "strict", "allow", "defaultSampling", "tolerance", "weightsChecked", "logKey", "key"]);
  const call = { model_id: word("modelId", modelId), options: jsonOptions(checks) };
  const verdict = camelCaseKeys((await textLibrary(module)).invoke("obelysk_verify_run", jsonBytes(call), bytesOf(file, "the file")).verdict);
  if (!verdict.accepted) throw Object.assign(new Rejected(verdict.reason), { verdict, warningCodes: verdict.warningCodes });
  return verdict;
}

/** Returns the bytes of a run file with these steps. `index.d.ts` describes them. */
export async function writeRun({ modelId, logKey, steps }, options = {}) {
  const { module, files = {} } = copyOptions(options, ["module", "files"]);
  const parts = steps.map(({ parents = [], proofs = [] }) => [parents, proofs].map((list) => list.map((proof) => bytesOf(proof, "a proof"))));
  const entry = ({ request, response, statements = [] }, index) => {
    const [parents, proofs] = parts[index].map((list) => list.map((proof) => proof.length));
    return { request, response, statements, parents, proofs };
  };
  const { listing, contents } = concatenate(selectFiles(files, ["registered.obr", ...MODEL_FILES]), parts.flat(2));
  const call = { model_id: word("modelId", modelId), log_key: logKey, files: listing, steps: steps.map(entry) };
  return Uint8Array.fromHex((await textLibrary(module)).invoke("obelysk_write_run", jsonBytes(call), contents).file);
}

/** Records every answer that its `fetch` gets from one model, and verifies them all. */
export class Recorder {
  #modelId;
  #options;
  #send;
  #additions;
  #history;
  #recordings = [];
  #retained = new Map();
  #holdsAnswers;
  #rejection;
  #sample;
  /** How the latest request to each base URL was sent. A stored demand has no credentials, so it borrows those. */
  #latestSenders = new Map();

  constructor(modelId, options = {}) {
    const all = copyOptions(options, [...RECORDER_OPTIONS, "fetch", "addFields", "verifyEach", "sample", "proofDeadline"]);
    const { fetch: send = (...given) => fetch(...given), addFields = true, verifyEach = false, sample, proofDeadline, storedItems = {}, ...others } = all;
    const hasSample = sample !== undefined;
    if (typeof addFields !== "boolean") throw new TypeError("addFields must be true or false");
    if (typeof verifyEach !== "boolean") throw new TypeError("verifyEach must be true or false");
    if (verifyEach && hasSample) throw new TypeError("verifyEach proves every answer, so it cannot be combined with a sample");
    this.#holdsAnswers = verifyEach || hasSample;
    this.#modelId = word("modelId", modelId);
    this.#options = { ...others, checkpoints: storeOf(others.checkpoints) };
    this.#send = send;
    this.#history = new History(storedItems, hasSample ? MAX_SAMPLE_HISTORY : Infinity);
    const { checkpoints, module, logKey } = this.#options;
    if (addFields) this.#additions = new Additions(send, checkpoints.salt?.(randomHex()) ?? randomHex(), hasSample);
    if (!hasSample) return;
    const store = checkpoints.sample?.(modelId) ?? new MemorySampleStore();
    this.#sample = new Sample({ share: sample, deadlineS: proofDeadline, store, module, prove: (demand, mayWait) => this.#proveDemand(demand, mayWait) });
    if (logKey) this.#sample.requireKey(logKey, { pins: false });
  }

  fetch = async (input, init) => {
    const send = this.#send;
    const url = String(input.url ?? input).replace(/[?#].*/, "");
    // Unknown routes count too, so that their answers fail to verify instead of passing unnoticed.
    if ((init?.method ?? input.method)?.toUpperCase() !== "POST" || ROUTE_WITHOUT_ANSWER.test(url)) return send(input, init);
    // Clients retry after an error, which would give the server further attempts.
    if (this.#rejection) throw this.#rejection;
    const request = new Request(input, init);
    const headers = new Headers(request.headers);
    const sender = { send, init: withoutBody({ ...init, headers }), target: new URL(request.url) };
    if (this.#sample) {
      this.#latestSenders.set(baseUrlOf(sender.target.href.replace(/[?#].*/, "")), sender);
      await this.#sample.check();
    }
    const given = new Uint8Array(await request.arrayBuffer());
    const { body = given, onFailure } = (await this.#additions?.prepare(request, given, init)) ?? {};
    if (body !== given && headers.has("content-length")) headers.set("content-length", body.length);
    const sentAt = Date.now() / 1000;
    let response;
    try {
      response = await send(request.url, { signal: request.signal, redirect: request.redirect, ...init, method: "POST", headers, body });
    } finally {
      if (!(response?.status < 400)) onFailure?.();
    }
    if (response.status >= 400) return response;
    const recording = { url: request.url.replace(/[?#].*/, ""), sentAt, request: body, sender, chunks: [], hasEnded: !response.body, isOk: response.ok };
    recording.contentType = contentTypeOf(response);
    if (this.#holdsAnswers) {
      try {
        const received = new Uint8Array(await response.arrayBuffer());
        Object.assign(recording, { chunks: [received.slice()], hasEnded: true });
        await unlessAborted(() => this.#verifyOnArrival(recording), request.signal);
        if (!this.#sample) this.#recordings.push(recording);
        return withBody(response, received);
      } catch (error) {
        onFailure?.();
        throw error;
      }
    }
    this.#recordings.push(recording);
    // A client does not retry a stream that has begun. If its user stops one and asks again, the answer should be new.
    return response.body ? recordBody(response, recording, () => asksForStream(body) || onFailure?.()) : response;
  };

  get exchanges() {
    const demands = this.#sample?.demands() ?? [];
    return [...demands.map(({ exchange }) => exchange), ...this.#usedRecordings().map(exchangeOf)];
  }

  async sampleReport() {
    if (!this.#sample) throw new Error('this recorder has no sample: create it with one, such as { sample: "1%" }');
    return this.#sample.report();
  }

  async verify() {
    if (this.#sample) return this.#sample.verify();
    const recordings = this.#usedRecordings();
    if (recordings.length === 0) throw new Error(NOTHING_RECORDED);
    // A server proves steps together only if all are demanded before a client waits for one.
    for (const mayWait of [false, true]) {
      for (const [index, recording] of recordings.entries()) {
        await this.#verify(recording, mayWait).catch((error) => {
          // A request that refers to an earlier response is unusable until that one is verified.
          if (!mayWait && (error.status === 429 || error.name === "Error")) return;
          // A wrong download must not spoil the next attempt.
          this.#retained = new Map();
          throw Object.assign(error, { message: `exchange ${index + 1} of ${recordings.length}: ${error.message}` });
        });
      }
    }
    return recordings.map(({ verdict }) => verdict);
  }

  async #verifyOnArrival(recording) {
    try {
      await (this.#sample ? this.#addToSample(recording) : this.#verify(recording, true));
    } catch (error) {
      this.#retained = new Map();
      // After any other error the client may retry, since it has not seen this answer.
      if (error instanceof Rejected) {
        this.#rejection = error;
        if (this.#sample) this.#sample.rejection = error;
        this.#recordings.push(recording);
      }
      throw error;
    }
  }

  /** A client retries after a broken response, but may have acted on any part of a stream. */
  #usedRecordings() {
    return this.#recordings.filter(({ hasEnded, isOk, chunks, request }) => hasEnded || !isOk || (chunks.length > 0 && asksForStream(request)));
  }

  async #verify(recording, mayWait) {
    checkReading(recording);
    const { length } = recording.chunks;
    if (recording.verifiedChunks === length) return;
    const exchange = exchangeOf(recording);
    const run = (more) => this.#verifyExchange(exchange, more, { mayWait, sender: recording.sender });
    // A module that the caller compiled may be of a release without these options.
    const runWithout = (error) => (error.message === "there is no option api" ? run({}) : Promise.reject(error));
    const verdict = await run(this.#optionsFor(exchange)).catch(runWithout);
    if (!verdict) return;
    this.#history.add(verdict);
    Object.assign(recording, { verdict, verifiedChunks: length });
  }

  async #addToSample(recording) {
    checkReading(recording);
    const exchange = exchangeOf(recording);
    const { sender } = recording;
    const route = routeTo(addressOf(this.#serverOf(exchange), this.#options.apiKey), sender);
    const own = { ...this.#optionsFor(exchange), tolerance: this.#options.tolerance ?? 0 };
    const logKey = this.#options.logKey ?? (await this.#sample.logKey(route));
    const run = (draw) => this.#verifyExchange(exchange, { ...own, logKey }, { mayWait: true, sender, draw });
    this.#history.add(await this.#sample.add({ exchange, options: own, logKey }, run));
  }

  /** The receipt was checked before the draw. A demand has its own tolerance, because another could clear a false answer. */
  #proveDemand({ exchange, options }, mayWait) {
    return this.#verifyExchange(exchange, options, { mayWait, sender: this.#latestSenders.get(baseUrlOf(exchange.url)) }).catch((error) => {
      this.#retained = new Map();
      throw error;
    });
  }

  #serverOf({ url }) {
    return this.#options.server || baseUrlOf(url);
  }

  #optionsFor({ url, request }) {
    const api = APIS[GENERATION_ROUTE.exec(url)?.[1]];
    return api ? { api, storedItems: this.#history.itemsFor(request) } : {};
  }

  #verifyExchange(exchange, more, how) {
    const options = { ...this.#options, server: this.#serverOf(exchange), sentAt: exchange.sentAt, raw: true, ...more };
    return verifyExchange(exchange.request, exchange.response, this.#modelId, options, { retained: this.#retained, ...how });
  }
}

const baseUrlOf = (url) => url.replace(/(\/chat)?\/[^/]*$/, "");
const exchangeOf = ({ url, sentAt, request, chunks }) => ({ url, sentAt, request, response: join(chunks) });

/** Throws if a client could take another answer from a recording than the verifier. */
function checkReading({ url, request, isOk, contentType }) {
  // The client may take its answer from the target, with a GET request that is not recorded.
  if (!isOk) throw new RequestFailed(`${url} redirects, so use the final address as the base URL`);
  if (!isAnswerType(contentType, asksForStream(request))) {
    throw new Rejected(`the response's Content-Type is '${printable(contentType)}', so a client may not read it as JSON in UTF-8`);
  }
}

/** Keeps a recorder's sample, and pursues its demands. The module has the rule of the draws, and the statement. `python/obelysk/_sample.py` does the same. */
class Sample {
  /** It ends this recorder's run. Only a false proof also ends the stored sample. */
  rejection;
  #draw;
  #deadlineS;
  #store;
  #module;
  #prove;
  #graceUntil;
  #verdicts = [];
  #failures = new Map();
  #refused = new Set();
  #storeFailure;
  #isShareChecked = false;
  #isPursuing = false;
  /** The latest round of attempts. The next waits for it. */
  #round = Promise.resolve();
  /** Ends the pause after a round. */
  #wake;

  /** `prove(demand, mayWait)` returns a verdict, or nothing if the proof is unfinished and it may not wait. */
  constructor({ share, deadlineS = PROOF_DEADLINE_S, store, module, prove }) {
    if (typeof share !== "string") throw new TypeError('sample must be a percentage with its sign, such as "1%"');
    if (!(typeof deadlineS === "number" && deadlineS > 0)) throw new TypeError("proofDeadline must be a number of seconds above 0");
    this.#draw = { share };
    this.#deadlineS = deadlineS;
    this.#store = store;
    this.#module = module;
    this.#prove = prove;
    this.#graceUntil = Date.now() / 1000 + Math.min(deadlineS, GRACE_S);
  }

  async report() {
    const library = await textLibrary(this.#module);
    const { tally, rejection } = this.#store.totals();
    const stated = library.invoke("obelysk_sample_statement", jsonBytes({ share: this.#draw.share, tally }));
    const rejected = Boolean(rejection || this.rejection);
    const ended = rejected && { statement: "the recorder has rejected a response of the server", detectable: null };
    return { ...stated, ...ended, demanded: tally.demanded, proved: tally.proved, overdue: this.#overdue().length, rejected };
  }

  demands() {
    return this.#store.openDemands().map(({ id }) => this.#store.demand(id)).filter(Boolean);
  }

  /** Throws unless another request may be sent. A server could otherwise escape by sending no proofs. */
  async check() {
    // This checks the share before an answer is paid for.
    this.#isShareChecked ||= Boolean(await this.report());
    this.#throwIfEnded();
    this.#pursue();
    const [late] = this.#overdue();
    if (late) {
      const cause = this.#failures.get(late.id)?.message ?? `it has none after ${this.#deadlineS} s`;
      throw new RequestFailed(`the server owes the proof of a drawn answer, so no request is sent: ${cause}`);
    }
    if (this.#store.openDemands().length >= MAX_OPEN_DEMANDS) throw new RequestFailed("the server is behind with its proofs, so no request is sent");
  }

  /** Returns the key of the receipts. The first receipt pins it, so that a server cannot disown those that it gave. */
  async logKey(route) {
    const listing = { method: "GET", path: "models", max_bytes: MAX_LISTING_BYTES, timeout_s: LISTING_TIMEOUT_S, delay_s: 0 };
    const key = this.#store.pinKey() ?? readJson(await downloadPatiently(route, listing, new Deadline(MAX_PAUSE_S), true)).fields?.data?.[0]?.obelysk?.log_key;
    if (typeof key !== "string") throw new RequestFailed("the server names no key for its receipts, which a sample needs: give logKey");
    return key;
  }

  requireKey(logKey, { pins }) {
    const key = String(logKey).trim();
    if ((this.#store.pinKey(pins ? key : undefined) ?? key) !== key) {
      throw new Error("the sample has receipts of another logKey: use a recorder and a folder for each server");
    }
  }

  /** Checks a turn's receipt, draws and counts it, and returns the verdict that releases it. `run(draw)` calls the verifier. */
  async add({ exchange, options, logKey }, run) {
    const { chance, needsProof, isDrawn, receipt, promptTokens } = await run(this.#draw);
    try {
      this.requireKey(logKey, { pins: true });
      if (!needsProof) this.#store.add(chance, { demand: isDrawn ? { drawnAt: Date.now() / 1000, exchange, options } : undefined });
    } catch (error) {
      // A full disk would otherwise leave only the drawn turns out of the counts.
      throw (this.#storeFailure = error);
    }
    if (needsProof) {
      const verdict = await this.#judged(run());
      this.#store.add(chance, { isProved: true });
      this.#verdicts.push(verdict);
      return verdict;
    }
    if (isDrawn) {
      this.#wake?.();
      this.#pursue();
    }
    return { ...receipt, choices: receipt.choices.map((choice, index) => ({ ...choice, promptTokens: promptTokens[index] })) };
  }

  async verify() {
    const [failure] = await this.#attemptAll();
    this.#throwIfEnded();
    if (failure) throw failure;
    if ((await this.report()).answers === 0) throw new Error(NOTHING_RECORDED);
    return [...this.#verdicts];
  }

  get #hasEnded() {
    return Boolean(this.rejection || this.#store.totals().rejection);
  }

  #throwIfEnded() {
    const { rejection } = this.#store.totals();
    if (rejection) throw new Rejected(`the sample has ended, because a proof was rejected: ${rejection}`);
    if (this.rejection ?? this.#storeFailure) throw this.rejection ?? this.#storeFailure;
  }

  #overdue() {
    const isLate = (drawnAt) => Date.now() / 1000 > Math.max(drawnAt + this.#deadlineS, this.#graceUntil);
    return this.#store.openDemands().filter(({ id, drawnAt }) => this.#refused.has(id) || isLate(drawnAt));
  }

  #judged(verdict) {
    return verdict.catch((error) => {
      if (error instanceof Rejected) {
        this.rejection = error;
        // An honest server cannot avoid some warnings, and a later recorder may allow them.
        if (!error.warningCodes?.length) this.#store.reject(error.message);
      }
      throw error;
    });
  }

  /** Tries each open demand, and returns the failures. A server proves several together only if all are demanded first. */
  #attemptAll() {
    const run = async () => {
      const failures = new Map();
      const demands = this.#store.openDemands();
      for (const mayWait of [false, true]) {
        for (const { id } of demands) {
          if (this.#hasEnded) return [];
          failures.delete(id);
          await this.#attempt(id, mayWait).catch((error) => {
            failures.set(id, error);
            this.#failures.set(id, error);
            if (isRefusal(error)) this.#refused.add(id);
          });
        }
      }
      return [...failures.values()];
    };
    return (this.#round = this.#round.then(run, run));
  }

  async #attempt(id, mayWait) {
    const demand = this.#store.demand(id);
    if (demand) {
      const verdict = await this.#judged(this.#prove(demand, mayWait));
      if (!verdict) return;
      this.#store.settle(id);
      this.#verdicts.push(verdict);
    }
    this.#failures.delete(id);
    this.#refused.delete(id);
  }

  /** Asks for proofs in the background, until none is open. */
  async #pursue() {
    if (this.#isPursuing) return;
    this.#isPursuing = true;
    try {
      for (let pauseS = RETRY_DELAY_S; !this.#hasEnded && this.#store.openDemands().length > 0; ) {
        const { promise: pause, resolve } = Promise.withResolvers();
        this.#wake = resolve;
        if ((await this.#attemptAll()).length === 0) continue;
        // A server that refuses for good must not keep the program from ending.
        setTimeout(resolve, 1000 * pauseS).unref?.();
        await pause;
        pauseS = Math.min(2 * pauseS, MAX_PAUSE_S);
      }
    } catch (error) {
      this.#storeFailure = error;
    } finally {
      this.#isPursuing = false;
    }
  }
}

/** A server forgets a demand when it restarts, so other states than `failed` are worth a new one. */
const isRefusal = ({ state, status }) => state === "failed" || (status >= 400 && status < 500 && ![408, 429].includes(status));

/** A sample's counts and open demands, if the recorder has no folder. `node.js` has the same methods for one. */
class MemorySampleStore {
  #tally = { chances: {}, demanded: 0, proved: 0 };
  #demands = new Map();
  #logKey;
  #rejection;

  pinKey(logKey) {
    return (this.#logKey ??= logKey);
  }

  add(chance, { demand, isProved = false }) {
    const tally = this.#tally;
    tally.chances[chance] = (tally.chances[chance] ?? 0) + 1;
    tally.demanded += Number(Boolean(demand) || isProved);
    tally.proved += Number(isProved);
    if (demand) this.#demands.set(tally.demanded, demand);
  }

  openDemands() {
    return [...this.#demands].map(([id, { drawnAt }]) => ({ id, drawnAt }));
  }

  demand(id) {
    return this.#demands.get(id);
  }

  settle(id) {
    this.#tally.proved += Number(this.#demands.delete(id));
  }

  reject(reason) {
    this.#rejection ??= reason;
  }

  totals() {
    return { tally: this.#tally, rejection: this.#rejection };
  }
}

/** Returns the key in the header of OpenAI's clients, or else in that of Anthropic's. */
const apiKeyOf = (headers) => headers.get("authorization")?.replace(/^\S+ /, "") ?? headers.get("x-api-key") ?? undefined;

/** The stored items and the calls of the responses that a recorder has verified. `python/obelysk/_history.py` has the same rules. */
class History {
  #items;
  #calls = new Map();
  #maxEntries;

  /** Only the last `maxEntries` of a kind stay. */
  constructor(storedItems, maxEntries) {
    this.#maxEntries = maxEntries;
    if (!isPlainObject(storedItems)) throw new TypeError("storedItems must be an object from ids to texts");
    this.#items = new Map(Object.entries(storedItems));
  }

  /** Returns the items that a request names. All of them together grow with the square of a conversation. */
  itemsFor(request) {
    const text = new TextDecoder().decode(request);
    return Object.fromEntries([...this.#items].filter(([id]) => text.includes(id)));
  }

  /** Remembers a response, or rejects it if it gives a known id another meaning. */
  add({ storedItems = {}, choices }) {
    const items = Object.entries(storedItems);
    for (const [id, text] of items) {
      if ((this.#items.get(id) ?? text) !== text) throw new Rejected(`the id '${printable(id)}' is that of an earlier response or item`);
    }
    const calls = choices.flatMap(({ message, promptTokens }) => message.toolCalls.map((made) => ({ ...made, promptTokens })));
    for (const made of calls) {
      const differs = (key) => (this.#calls.get(made.id) ?? made)[key] !== made[key];
      // An honest server repeats an id for the same prompt, even if other limits or sampling change the arguments.
      if (differs("promptTokens") && ["name", "arguments"].some(differs)) {
        throw new Rejected(`the id '${printable(made.id)}' is that of another call in an earlier response`);
      }
    }
    for (const [id, text] of items) this.#items.set(id, text);
    for (const made of calls) if (!this.#calls.has(made.id)) this.#calls.set(made.id, made);
    for (const entries of [this.#items, this.#calls]) {
      while (entries.size > this.#maxEntries) entries.delete(entries.keys().next().value);
    }
  }
}

/** Adds a level, a salt, a seed and the wish for continued proofs to a recorder's requests. `python/obelysk/_additions.py` has the same rules. */
class Additions {
  #send;
  #salt;
  #hasSample;
  /** The response to `GET /models`, for each server and API key. */
  #listings = new Map();
  /** The seeds of failed requests, by their URL and body. */
  #unansweredSeeds = new Map();

  constructor(send, salt, hasSample) {
    this.#hasSample = hasSample;
    this.#send = send;
    this.#salt = salt;
  }

  /** Returns the `body` to send instead, if any, and the function to call if the request fails. */
  async prepare(request, body, init) {
    const { text, fields } = GENERATION_ROUTE.test(new URL(request.url).pathname) ? readJson(body) : {};
    if (typeof fields?.model !== "string") return {};
    const offer = findOffer(await unlessAborted(() => this.#listing(request, init), request.signal), fields.model);
    const level = levelFields(fields, offer);
    const key = `${request.url} ${text}`;
    const unanswered = this.#unansweredSeeds;
    // A retry gets the same seed, or a server could fail until it likes its answer.
    const seed = needsSeed({ ...fields, ...level }, offer) ? (unanswered.get(key)?.pop() ?? seedFields(offer)) : undefined;
    const proofs = { ...continuationFields(fields, offer), ...(this.#hasSample && sampleFields(fields, offer)) };
    const added = { ...level, ...proofs, ...saltFields(fields, offer, this.#salt), ...seed };
    if (Object.keys(added).length === 0) return {};
    const onFailure = seed && (() => unanswered.set(key, [...(unanswered.get(key) ?? []), seed]));
    return { body: new TextEncoder().encode(withFields(text, added)), onFailure };
  }

  /** Requests that start together share one answer. The query stays, because it may have credentials. */
  #listing(request, init) {
    const url = new URL(request.url);
    url.pathname = url.pathname.replace(GENERATION_ROUTE, "/models");
    const key = `${url} ${apiKeyOf(request.headers)}`;
    const listing = this.#listings.get(key) ?? { attemptsLeft: MAX_LISTING_ATTEMPTS };
    this.#listings.set(key, listing);
    // If the server is unreachable, the request itself will say so.
    listing.fields ??= readListing(this.#send, url.href, { ...init, headers: request.headers }).catch(() => {
      if (--listing.attemptsLeft > 0) listing.fields = undefined;
    });
    return listing.fields;
  }
}

/** Returns a request's options without its body and the headers that describe it. Credentials and a `dispatcher` remain. */
function withoutBody({ body, duplex, integrity, ...init }) {
  const headers = new Headers(init.headers);
  for (const name of BODY_HEADERS) headers.delete(name);
  return { ...init, headers };
}

/** Returns a server's list of models, if it has one. Throws if a later attempt could succeed. */
async function readListing(send, url, init) {
  const controller = new AbortController();
  const timer = setTimeout(() => controller.abort(), LISTING_TIMEOUT_S * 1000);
  try {
    // No redirect may take the credentials elsewhere.
    const response = await send(url, { ...withoutBody(init), method: "GET", redirect: "manual", signal: controller.signal });
    if (response.status >= 500 || [408, 429].includes(response.status)) throw new RequestFailed(`${url}: ${response.status}`);
    if (response.status !== 200 || OTHER_CHARSET.test(contentTypeOf(response))) return undefined;
    return readJson(await readAtMost(response, MAX_LISTING_BYTES)).fields;
  } finally {
    clearTimeout(timer);
    controller.abort();
  }
}

/** Starts and awaits some work, which goes on for other callers if this one's signal ends its wait. */
function unlessAborted(start, signal) {
  signal.throwIfAborted();
  return new Promise((resolve, reject) => {
    signal.addEventListener("abort", () => reject(signal.reason), { once: true });
    start().then(resolve, reject);
  });
}

/** Returns a body's `text` and `fields`, or neither if it is not JSON. Encoding the text gives the same bytes again. */
function readJson(body) {
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(body);
    return { text, fields: JSON.parse(text) };
  } catch {
    return {};
  }
}

/** Returns what a server's list of models says about the model with this name, or with this `obk:ID`. */
function findOffer(listing, name) {
  const models = Array.isArray(listing?.data) ? listing.data : [];
  const hasId = (offer) => typeof offer?.model_id === "string" && name.toLowerCase() === `obk:${offer.model_id}`;
  return models.find((model) => model?.id === name || hasId(model?.obelysk))?.obelysk ?? {};
}

/** Returns the highest level that both sides know, unless the request names one. */
function levelFields(request, { verifier_levels: offered }) {
  const level = Array.isArray(offered) && LEVELS.find((known) => offered.includes(known));
  return level && (request.oldest_verifier ?? null) === null ? { oldest_verifier: level } : {};
}

/** Returns the field that announces checkpoints, unless the request has it. Earlier servers would report it as ignored. */
function continuationFields(request, offer) {
  return (request.continued_proofs ?? null) === null && offer.continued_proofs === true ? { continued_proofs: true } : {};
}

/** Returns the field without which a server may prove, and bill, every answer of a sample. */
function sampleFields(request, offer) {
  return (request.prove ?? null) === null && offer.verifier_levels !== undefined ? { prove: false } : {};
}

/** Returns the field that makes a recorder's requests one user's. Only servers that mention continued proofs know it. */
function saltFields(request, offer, salt) {
  return (request.cache_salt ?? null) === null && offer.continued_proofs !== undefined ? { cache_salt: salt } : {};
}

/** Returns 128 random bits. */
const randomHex = () => toHex(crypto.getRandomValues(new Uint8Array(16)));

/** Returns whether the server would choose a seed. It reports that of a greedy request as ignored, which is a warning. */
function needsSeed(request, offer) {
  if ((request.seed ?? RANDOM_SEED) !== RANDOM_SEED || (request.seed_key ?? request.seed_nonce ?? null) !== null) return false;
  const defaults = (request.temperature ?? null) === null && LEVELS.includes(request.oldest_verifier) ? offer.default_sampling : {};
  const [temperature, topK, topP] = ["temperature", "top_k", "top_p"].map((name) => request[name] ?? defaults?.[name]);
  // Either value leaves only the likeliest token. A model that the server never samples from has no key.
  return typeof temperature === "number" && temperature >= MIN_TEMPERATURE && topK !== 1 && topP !== 0 && offer.seed_key !== null;
}

/** Returns a random seed below 2^53, or a nonce for a model with hidden weights, whose server would replace a seed. */
function seedFields({ seed_key: key, accepts_raw_seed: acceptsSeed }) {
  const words = [...crypto.getRandomValues(new Uint32Array(2))];
  if (acceptsSeed !== false || typeof key !== "string") return { seed: (words[0] >>> 11) * 2 ** 32 + words[1] };
  return { seed_key: key, seed_nonce: randomHex() };
}

/** Sets fields that a JSON object lacks or leaves unset. Writing it anew could change the numbers and the order of keys in its schemas. */
function withFields(text, fields) {
  const missing = new Set(Object.keys(fields));
  let depth = 0;
  return text.replace(JSON_TOKEN, (token, key, unset) => {
    depth += "[{".includes(token) - "]}".includes(token);
    if (depth === 0) return [...missing].map((name) => `,"${name}":${JSON.stringify(fields[name])}`).join("") + token;
    const name = depth === 1 && unset && JSON.parse(key);
    if (!Object.hasOwn(fields, name)) return token;
    missing.delete(name);
    return token.slice(0, -unset.length) + JSON.stringify(fields[name]);
  });
}

/** Repeated headers are joined by commas. */
const contentTypeOf = (response) => response.headers.get("content-type") ?? "";

/** Some clients return the body as a string unless its type is `application/json`, in lower case. None does so for a stream. */
function isAnswerType(contentType, isStream) {
  const mediaType = ANSWER_TYPE.exec(contentType)?.[1];
  return mediaType === "application/json" || (isStream && mediaType === "text/event-stream");
}

const printable = (text) => text.slice(0, MAX_MESSAGE_CHARACTERS).replace(/\p{C}/gu, "\ufffd");

function asksForStream(body) {
  try {
    return Boolean(JSON.parse(new TextDecoder().decode(body)).stream);
  } catch {
    return true;
  }
}

/** Returns a response that adds each chunk to the recording when the client reads it. */
function recordBody(response, recording, onError) {
  const reader = response.body.getReader();
  const source = {
    async pull(controller) {
      const { done, value } = await reader.read().catch((error) => {
        onError();
        throw error;
      });
      recording.hasEnded ||= done;
      if (done) return controller.close();
      recording.chunks.push(new Uint8Array(value));
      controller.enqueue(value);
    },
    cancel(reason) {
      recording.hasEnded = true;
      return reader.cancel(reason);
    },
  };
  return withBody(response, new ReadableStream(source, { highWaterMark: 0 }));
}

function withBody(response, body) {
  const copy = new Response(body, response);
  return Object.defineProperties(copy, { url: { value: response.url }, redirected: { value: response.redirected } });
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
  // The base URL of Anthropic's client ends before the version.
  const version = client.authToken === undefined ? "" : "/v1";
  return { baseUrl: url.replace(/\/+$/, "") + version, key: apiKey ?? client.authToken ?? client.apiKey };
}

/**
 * Returns how to download from an address. The origin of a recorded request gets that request's `fetch`, options, headers and query,
 * which may all have credentials. No other origin gets any of them.
 */
function routeTo({ baseUrl, key }, sender) {
  const authorization = (value) => (value ? { authorization: `Bearer ${value}` } : {});
  if (!sender || sender.target.origin !== URL.parse(baseUrl)?.origin) return { baseUrl, send: fetch, query: "", init: { headers: authorization(key) } };
  const { accept, authorization: own, "x-api-key": anthropicKey, ...others } = Object.fromEntries(sender.init.headers);
  // Servers that know only OpenAI's header get the key of Anthropic's in it.
  const ownKey = { ...authorization(anthropicKey), ...(own && { authorization: own }), ...(anthropicKey && { "x-api-key": anthropicKey }) };
  const headers = { ...others, ...(key ? authorization(key) : ownKey) };
  return { baseUrl, send: sender.send, query: sender.target.search.slice(1), init: { ...sender.init, headers } };
}

/** Repeats a download while the server restarts, because it proves its logged answers once it is back. */
async function downloadPatiently(route, file, deadline, mayWait) {
  for (let attempt = file; ; attempt = { ...file, delay_s: RETRY_DELAY_S }) {
    try {
      const body = await download(route, attempt, deadline);
      deadline.wasReached = true;
      return body;
    } catch (error) {
      const code = error.cause?.code;
      // Until a connection has been made, a refused one more likely means a wrong address than a restart.
      const isAway = code === "ECONNREFUSED" ? deadline.wasReached : AWAY_STATUSES.includes(error.status) || LOST_CONNECTION.includes(code);
      if (!isAway || Date.now() + RETRY_DELAY_S * 1000 >= deadline.time) throw error;
      if (!mayWait) return undefined;
      deadline.wasReached = true;
    }
  }
}

/** Makes a request that the module asks for, within its limits on size and time. */
async function download({ baseUrl, send, query, init }, file, deadline) {
  await new Promise((resolve) => setTimeout(resolve, file.delay_s * 1000));
  const url = `${baseUrl}/${file.path}`;
  const controller = new AbortController();
  const untilDeadline = deadline.time - Date.now();
  const timeLeft = Math.min(untilDeadline, file.timeout_s * 1000, 2 ** 31 - 1);
  const expire = () => controller.abort(new Error(timeLeft === untilDeadline ? deadline.message : "timed out"));
  const timer = timeLeft > 0 ? setTimeout(expire, timeLeft) : expire();
  let status;
  try {
    const headers = { ...init.headers };
    if (file.method === "POST") headers["content-type"] = "application/json";
    // Error messages have the URL without this query.
    const target = query ? `${url}${url.includes("?") ? "&" : "?"}${query}` : url;
    // A server must not direct its client's requests elsewhere.
    const response = await send(target, { ...init, method: file.method, headers, redirect: "manual", signal: controller.signal });
    if (response.status === 200) {
      if (OTHER_CHARSET.test(contentTypeOf(response))) throw new Error("its Content-Type names another charset than UTF-8");
      return await readAtMost(response, file.max_bytes);
    }
    status = response.status;
    const message = readAtMost(response, MAX_ERROR_BYTES).then((body) => JSON.parse(new TextDecoder().decode(body)).error.message);
    throw new Error(`${status} ${await message.catch(() => response.statusText)}`);
  } catch (error) {
    throw Object.assign(new RequestFailed(`${url}: ${printable(error.cause?.message || error.message)}`, { cause: error.cause }), { status });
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
  const listing = [...files].map(([name, content]) => ({ name, bytes: content.length }));
  return { listing, contents: join([...files.values(), ...proofs]) };
}

function join(parts) {
  const joined = new Uint8Array(parts.reduce((sum, part) => sum + part.length, 0));
  let offset = 0;
  for (const part of parts) {
    joined.set(part, offset);
    offset += part.length;
  }
  return joined;
}

const isPlainObject = (value) => Object.prototype.toString.call(value) === "[object Object]";

/** Copies the options, including inherited ones, and refuses other names. */
function copyOptions(given, names) {
  if (!isPlainObject(given)) throw new TypeError("the options must be an object");
  for (const name in given) {
    if (!names.includes(name)) throw new TypeError(`there is no option ${name}`);
  }
  return Object.fromEntries(names.filter((name) => name in given).map((name) => [name, given[name]]));
}

/** Returns a string without white space, which could otherwise add an option. */
function word(name, value) {
  if (!(typeof value === "string" && /^\S+$/.test(value))) throw new TypeError(`${name} must be a string without spaces`);
  return value;
}

/** Copies the options of `verify`, without those that are off. No misspelt name, missing value or wrong type may skip a check. */
function readOptions(given) {
  const options = copyOptions(given, OPTIONS);
  const read = {};
  for (const [name, value] of Object.entries(options)) {
    // Without a value, each of the other options is at its strictest.
    const isRequirement = TEXT_OPTIONS.includes(name) || (name === "seed" && (options.temperature || options.drawn));
    const isMissing = value === undefined || value === null;
    if (isRequirement && isMissing) throw new TypeError(`${name} is ${value}: give a value, or leave the option out`);
    // The string "false" must not remove a warning or admit an answer.
    const needsBoolean = name === "ended" || name === "strict" || (FLAG_OPTIONS.includes(name) && value && value !== 1);
    if (needsBoolean && typeof value !== "boolean") throw new TypeError(`${name} must be true or false`);
    if (name === "modelId") word(name, value);
    if (isMissing || (FLAG_OPTIONS.includes(name) && !value)) continue;
    if (name === "key") word(name, value);
    if (NUMBER_OPTIONS.includes(name) && typeof value !== "number" && typeof value !== "bigint") throw new TypeError(`${name} must be a number`);
    if (name === "logitBias" && !isBias(value)) throw new TypeError("logitBias must be an object from token ids to numbers");
    if (name === "allow" && !Array.isArray(value)) throw new TypeError("allow must be a list of warning codes");
    if (name === "allow") value.forEach((code) => word("each code in allow", code));
    read[name] = name === "keyList" ? keyListDigits(value) : FLAG_OPTIONS.includes(name) || value;
  }
  return read;
}

const isBias = (value) => isPlainObject(value) && Object.entries(value).every(([id, bias]) => /^(0|[1-9]\d*)$/.test(id) && typeof bias === "number");

const proofLibrary = (module) => Library.of(module ?? loadModule(new URL("./obelysk_verify.wasm", import.meta.url)));

const textLibraries = new WeakMap();

/** All callers share one instance of a module, because it retains the tokenizers that it has loaded. */
async function textLibrary(module) {
  const compiled = await (module ?? loadModule(new URL("./obelysk_text.wasm", import.meta.url)));
  if (!textLibraries.has(compiled)) {
    const library = await Library.of(compiled);
    // Another call may have finished meanwhile.
    if (!textLibraries.has(compiled)) textLibraries.set(compiled, library);
  }
  return textLibraries.get(compiled);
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

  #dropInstance() {
    this.#instance = undefined;
    this.#cache = undefined;
  }

  #run(selectFunction, inputs) {
    this.#instance ??= new WebAssembly.Instance(this.#compiled);
    let result;
    try {
      const { exports } = this.#instance;
      result = call(exports, selectFunction(exports), inputs);
      if (exports.memory.buffer.byteLength > MAX_RETAINED_BYTES) this.#dropInstance();
    } catch (cause) {
      // A trap may leave the instance's memory inconsistent, so the next call creates a new instance.
      this.#dropInstance();
      throw new Error(`the verifier crashed, so nothing is proved: ${cause.message}`, { cause });
    }
    if (result.reason !== undefined) throw Object.assign(new Rejected(result.reason), { inexact: result.inexact === true, warningCodes: result.warning_codes ?? [] });
    if (result.unusable !== undefined && result.needs_checkpoint) throw Object.assign(new NeedsCheckpoint(result.unusable), { id: result.needs_checkpoint });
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
const toHex = (bytes) => Array.from(bytesOf(bytes, "a checkpoint's data"), (byte) => byte.toString(16).padStart(2, "0")).join("");
const keyListDigits = (list) => toHex(bytesOf(list, "keyList"));
const fromHex = (digits) => Uint8Array.from(digits.match(/../g), (pair) => parseInt(pair, 16));
const jsonBytes = (value) => new TextEncoder().encode(JSON.stringify(value));

/** Encodes options for the module that verifies proofs, which reads no JSON. */
function optionWords({ logitBias = {}, ...others }) {
  const options = { ...others, logitBias: Object.entries(logitBias).map(([id, bias]) => `${id}:${bias}`) };
  const words = ([name, value]) => [value].flat().map((item) => (item === true ? snakeCase(name) : `${snakeCase(name)}=${item}`));
  return Object.entries(options).flatMap(words).join(" ");
}

/** Converts options for the other module. JSON would drop some values or turn them into null, which could skip a check. */
function jsonOptions(options) {
  const convert = (name, value) => {
    if (name === "defaultSampling" && isPlainObject(value)) return jsonOptions(value);
    if (typeof value === "bigint") return name === "seed" ? String(value) : Number(value);
    if (typeof value === "number" && !Number.isFinite(value)) throw new Error(`${name} must be a finite number, not ${value}`);
    return JSON.stringify(value) ? value : null;
  };
  return Object.fromEntries(Object.entries(options).map(([name, value]) => [snakeCase(name), convert(name, value)]));
}

/** Converts the keys of a result, at any depth, from snake_case to camelCase. */
function camelCaseKeys(value) {
  if (Array.isArray(value)) return value.map(camelCaseKeys);
  if (value === null || typeof value !== "object") return value;
  const camel = (key) => key.replace(/_(.)/g, (_, letter) => letter.toUpperCase());
  return Object.fromEntries(Object.entries(value).map(([key, item]) => [camel(key), camelCaseKeys(item)]));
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
  const lost = (cause) => Promise.reject(new RequestFailed(`${url}: ${cause.message}`, { cause }));
  const response = await fetch(url).catch(lost);
  if (!response.ok) throw Object.assign(new RequestFailed(`${response.url}: ${response.status} ${response.statusText}`), { status: response.status });
  // Streaming compilation needs the application/wasm content type, which many servers do not send.
  return WebAssembly.compile(await response.arrayBuffer().catch(lost));
}
