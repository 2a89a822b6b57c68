// The conversation: sends messages, streams the answers and follows their proofs.
//
// Turns are stored until the tab closes, with whether they failed. Verdicts are not: after a reload, every proof is verified again.
import { Badge, Exchange } from "./answer.js";
import { download, element, find, showError } from "./dom.js";
import { proofFile, proofFileName, proofStates, RequestError, stream } from "./server.js";
import { judgeTurn, pending, reasoningOf, textOf, unverified, withModelName } from "./verdict.js";
import { verify } from "./verifier.js";

const HISTORY_KEY = "obelysk-chat-2";
const SALT_KEY = "obelysk-salt";
const MODEL_KEY_PREFIX = "obelysk-model-key-";
/** How often a turn is followed again by itself. Otherwise a server that fails only for its proof would be asked without end. */
const MAX_RESUMES = 10;
const NO_MODEL_KEY = "the page knows no keys of this model: enter its model key";
const NO_PROOF = {
  not_asked: "This server does not prove this answer",
  expired: "The server no longer has this proof",
  failed: "The server failed to prove this answer",
};

/** The tolerance that the user chose. Nothing that the server sends can change it. */
export const chosenTolerance = () => Number(find("#tolerance").value);

/** Returns the model key that the user entered for a model id. The server's word for it would prove nothing. */
export const chosenModelKey = (modelId) => sessionStorage.getItem(MODEL_KEY_PREFIX + modelId) ?? "";
export const chooseModelKey = (modelId, key) => sessionStorage.setItem(MODEL_KEY_PREFIX + modelId, key.trim());

/** One turn on the page. `turn` has what was sent and received, and is stored as JSON. */
class TurnView {
  #badge = new Badge();
  #proof;
  /** The final state of its proof. */
  #state;
  #fileName;
  #isCompressed = false;
  #notCompressed;
  #verificationCount = 0;
  /** Whether a temporary failure ended the last attempt to download or verify the proof. */
  #isInterrupted = false;
  #resumeCount = 0;

  constructor(turn) {
    this.turn = turn;
    this.exchange = new Exchange(turn.question, { isMarkdown: Boolean(turn.request.messages) });
    this.exchange.append(reasoningOf(turn.chunks), textOf(turn.chunks));
    this.exchange.reply.append(this.#badge.node);
    this.#show(pending("Answering …", "The proof is made when the answer is complete."));
    find("#chat").append(this.exchange.node);
  }

  /** Whether later prompts have this turn. A server could steer them with text that it never proves. */
  get isHistory() {
    return !this.turn.brokenOff && !this.turn.hasFailed && Boolean(textOf(this.turn.chunks).trim());
  }

  /** The parts of a run file that it has. */
  get step() {
    return { turn: this.turn, proof: this.#proof, state: this.#state };
  }

  #show(verdict) {
    const note = this.turn.stopped ? (this.turn.brokenOff ? "The server broke off this answer." : "The answer was stopped.") : verdict.note;
    this.exchange.show(verdict.spans ?? [{ text: textOf(this.turn.chunks) }], note);
    const button = (text, onclick) => element("button", { className: "quiet", onclick }, text);
    const buttons = [
      this.#proof && button("Download proof", () => download(this.#fileName, this.#proof)),
      this.#isInterrupted && button("Try again", () => this.follow()),
    ];
    this.#badge.show(withModelName(verdict, this.turn.request.model), ...buttons.filter(Boolean));
  }

  /** Shows the outcome of an attempt. A failure is stored, or a server could bring the turn back into prompts by delaying the next attempt. */
  #conclude(verdict, hasFailed = verdict.tone === "failed" || Boolean(verdict.isUnverified)) {
    if (!this.exchange.node.isConnected) return;
    this.turn.hasFailed = hasFailed;
    save();
    this.#show(verdict);
  }

  #fail(error) {
    this.#isInterrupted = Boolean(error.isTemporary);
    this.#conclude(unverified(error.message));
  }

  /** Follows the proof again if a temporary failure ended that. */
  resume() {
    if (this.#isInterrupted && this.#resumeCount++ < MAX_RESUMES) this.follow();
  }

  /** Waits for one of the answer's proofs, showing its progress, and downloads it. Returns its last state if there is none. */
  async #download(compressed) {
    const waiting = "The answer is not verified until its proof has been checked in your browser.";
    this.#show(pending("Waiting for the proof …", waiting));
    const { proofId, request } = this.turn;
    for await (const proof of proofStates(proofId, { compressed, demands: !request.prove })) {
      if (!this.exchange.node.isConnected) return undefined;
      if (proof.state === "proving") {
        this.#badge.show(pending(`Proving … ${Number(proof.percent)} %`, waiting));
      } else if (proof.state === "proved") {
        this.#proof = await proofFile(proofId, { compressed });
        this.#fileName = proofFileName(compressed ? { id: proofId } : proof);
        this.#isCompressed = compressed;
        this.#state = proof;
      } else if (!["answering", "queued"].includes(proof.state)) {
        this.#state = proof;
        return proof;
      }
    }
    return undefined;
  }

  /** Gets the compressed proof if it is wanted and possible, and otherwise the ordinary one. Then verifies it. */
  async follow() {
    if (this.#proof) return this.verify();
    const { compressed, hasKnownKeys, modelId } = this.turn;
    this.#isInterrupted = false;
    try {
      if (compressed) {
        const missing = hasKnownKeys || chosenModelKey(modelId) ? await this.#download(true) : { reason: NO_MODEL_KEY };
        this.#notCompressed = missing && (missing.reason ?? NO_PROOF[missing.state] ?? "There is no such proof");
      }
      const missing = (!compressed || this.#notCompressed) && (await this.#download(false));
      if (missing) {
        const reason = [NO_PROOF[missing.state] ?? "There is no proof", missing.reason].filter(Boolean).join(": ");
        // On a server that proves nothing, no turn is verified, and the chat still needs its history.
        this.#conclude(unverified(reason), missing.state !== "not_asked" || Boolean(this.turn.hasFailed));
      }
    } catch (error) {
      this.#fail(error);
    }
    await this.verify();
  }

  /** Verifies the proof, if it has arrived, with the present tolerance and model key. */
  async verify() {
    if (!this.#proof) return;
    const number = ++this.#verificationCount;
    this.#isInterrupted = false;
    this.#show(pending("Verifying …", "Your browser is checking the proof."));
    const key = this.#isCompressed && chosenModelKey(this.turn.modelId);
    const run = (options, exchange) => verify(this.turn.request.model, this.#proof, { ...options, ...(key && { key }) }, exchange);
    // The tolerance may change meanwhile, which starts another verification.
    const isLatest = () => number === this.#verificationCount;
    await judgeTurn(run, { ...this.turn, notCompressed: this.#notCompressed }, chosenTolerance()).then(
      (verdict) => isLatest() && this.#conclude(verdict),
      (error) => isLatest() && this.#fail(error),
    );
  }
}

let views = [];
/** The turn whose answer is arriving. */
let arriving;
/** Whether the browser may be leaving the page, which ends a stream with the same error as a lost connection. */
let isLeaving = false;

const storedTurns = () => JSON.parse(sessionStorage.getItem(HISTORY_KEY) ?? "[]");
const hasOutput = ({ chunks }) => Boolean(textOf(chunks) || reasoningOf(chunks));

function save() {
  const turns = [...views.map((view) => view.turn), ...(arriving ? [{ ...arriving, stopped: true }] : [])];
  try {
    sessionStorage.setItem(SALT_KEY, salt);
    sessionStorage.setItem(HISTORY_KEY, JSON.stringify(turns));
  } catch {
    // The storage is full, so the chat lasts only until the next reload.
  }
}

// The page may stay after all, and then the next chunk resets this.
addEventListener("beforeunload", () => (isLeaving = true));
// A phone may discard a hidden page without any further event.
addEventListener("visibilitychange", () => arriving && save());
addEventListener("pagehide", () => arriving && save());

/** Shows the stored turns, unless the page already has some. Returns the question, if any, whose answer had not begun. */
export function restore() {
  if (views.length > 0 || arriving) return undefined;
  const turns = storedTurns();
  const unanswered = turns.find((turn) => turn.stopped && !hasOutput(turn));
  views = turns.filter((turn) => turn !== unanswered).map((turn) => new TurnView(turn));
  save();
  for (const view of views) view.follow();
  return unanswered?.question;
}

export function clear() {
  views = [];
  arriving = undefined;
  find("#chat").replaceChildren();
  save();
}

/** Returns the id of the chat's latest proof, also if a refused key has kept the chat from being shown. */
export const latestProofId = () => storedTurns().findLast((turn) => turn.proofId)?.proofId;

/** Goes on with the proofs that the page could not get while the server was away or refused the key. */
export function resume() {
  for (const view of views) view.resume();
}

export const steps = () => views.map((view) => view.step);

export function verifyAgain() {
  for (const view of views) view.verify();
}

/** Returns 128 random bits. */
const randomHex = () => Array.from(crypto.getRandomValues(new Uint8Array(16)), (byte) => byte.toString(16).padStart(2, "0")).join("");

/** Keeps this tab's proofs apart from those of other people with the same API key. It is stored as long as the turns. */
const salt = sessionStorage.getItem(SALT_KEY) ?? randomHex();

/** Returns the request's sampling parameters. The page chooses the seed or the nonce, so that the server cannot. */
function samplingFor({ seed_key: key, accepts_raw_seed: acceptsSeed }, temperature) {
  // Without a temperature, the server's default sampling would apply.
  if (temperature === 0) return { temperature };
  const [seed] = crypto.getRandomValues(new Uint32Array(1));
  // Prefer a raw seed, which can be checked even if the answer is stopped before its signature arrives.
  return acceptsSeed ? { temperature, seed } : { temperature, seed_key: key, seed_nonce: randomHex() };
}

/** Streams an answer into its view. */
async function receive({ turn, exchange }, signal) {
  const path = turn.request.messages ? "/v1/chat/completions" : "/v1/completions";
  const { proofId, events, received } = await stream(path, turn.request, signal);
  turn.proofId = proofId;
  let finished = false;
  for await (const chunk of events) {
    const form = find("#ask");
    const follows = form.getBoundingClientRect().top < innerHeight;
    turn.chunks.push(chunk);
    isLeaving = false;
    exchange.append(reasoningOf([chunk]), textOf([chunk]));
    if (follows) form.scrollIntoView({ block: "nearest" });
    finished ||= Boolean(chunk.choices[0]?.finish_reason);
  }
  if (!finished) throw new RequestError(0, "The response ended before the answer was complete.");
  turn.stream = received.text;
}

/**
 * Adds a question to the conversation, and streams the answer until it ends or `signal` stops it.
 * Returns whether the model wrote anything. If not, the question is removed again.
 */
export async function ask(model, question, { temperature, maxTokens, compressed }, signal) {
  const answered = views.filter((view) => view.isHistory);
  const history = answered.flatMap(({ turn }) => [
    { role: "user", content: turn.question },
    { role: "assistant", content: textOf(turn.chunks) },
  ]);
  const input = model.obelysk.kind === "chat" ? { messages: [...history, { role: "user", content: question }] } : { prompt: question };
  // The page's verifier is of the server's own release, so it can check the highest level.
  const level = { oldest_verifier: model.obelysk.verifier_levels?.at(-1) };
  // The worker keeps checkpoints, so a turn's proof need not repeat the earlier turns.
  const continued = model.obelysk.continued_proofs === true ? { continued_proofs: true } : {};
  // Otherwise the server would make an ordinary proof beside the compressed one.
  const prove = !compressed;
  const request = { model: model.id, ...input, ...level, ...continued, cache_salt: salt, ...samplingFor(model.obelysk, temperature), max_tokens: maxTokens, prove, stream: true };
  const { model_id: modelId, known_key_list: hasKnownKeys } = model.obelysk;
  const view = new TurnView({ modelId, compressed, hasKnownKeys, question, request, sentAt: Date.now() / 1000, chunks: [], stopped: false });
  const { turn, exchange } = view;
  // Screen readers announce the answer once, when it is complete.
  Object.assign(exchange.text, { ariaLive: "polite", ariaBusy: "true" });
  find("#ask").scrollIntoView({ block: "nearest" });
  arriving = turn;
  isLeaving = false;
  try {
    await receive(view, signal);
  } catch (error) {
    turn.stopped = true;
    turn.brokenOff = !signal.aborted && !isLeaving;
    if (turn.brokenOff) showError(error);
  }
  exchange.text.ariaBusy = "false";
  if (!exchange.node.isConnected) return true;
  // After a reload, the stored turn gives the question back.
  if (isLeaving) save();
  arriving = undefined;
  if (turn.stopped && !hasOutput(turn)) {
    exchange.node.remove();
    if (!isLeaving) save();
    return false;
  }
  views.push(view);
  save();
  view.follow();
  return true;
}
