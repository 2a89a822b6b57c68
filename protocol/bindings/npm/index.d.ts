/** Bytes of a file. */
export type Bytes = ArrayBuffer | ArrayBufferView;

/** The statement that a proof is about. */
export interface Statement {
  /** How the proof binds the weights: 0, 1 or 2. */
  mode: number;
  /** The model's id, 64 hexadecimal digits. */
  modelId: string;
  /** Token ids of all prompts and completions, or of an encoder's input. A token that the proof hides is -1. */
  ids: number[];
  /** Decoders only: the token counts of each prompt and its completion, in the order of `ids`. */
  sequences: [prompt: number, completion: number][];
  /** Decoders only: how each completion was sampled, or `null` for greedy decoding. */
  sampling: ({ temperature: number; seed: number } | null)[];
  /** Encoders: the sum of each output channel over all tokens. */
  output: number[];
}

/**
 * What a verifier remembers of a continued proof, so that it can verify the proofs that continue it.
 *
 * Anyone can write a checkpoint from which any answer follows. So take it from a verdict, or pin it: give it an `id` that you trust
 * as you trust a model id. The `data` may then come from anywhere, because the verifier compares it with the id.
 */
export interface Checkpoint {
  /** 64 hexadecimal digits. */
  id: string;
  /** The contents of a `.obc` file. They include the text. */
  data: Uint8Array;
}

/** Keeps the checkpoints of verified proofs. `get` must return only what `add` got, or what you have pinned. */
export interface CheckpointStore {
  get(id: string): Checkpoint | undefined;
  add(checkpoint: Checkpoint): void;
  /** Returns the `cache_salt` that you have stored, or stores and returns `fresh`. Without it, each recorder starts new chains. */
  salt?(fresh: string): string;
}

/** A proof continues a checkpoint that you did not give, so nothing was verified. */
export class NeedsCheckpoint extends Error {
  name: "NeedsCheckpoint";
  /** The id of that checkpoint. It comes from the proof, so it is no reason to trust the checkpoint. */
  id: string;
}

/** The statement of an accepted proof. */
export interface Accepted extends Statement {
  /** Security level in bits: forging the proof takes about 2^securityBits operations. */
  securityBits: number;
  /** Identifier of this proof, 64 hexadecimal digits. */
  digest: string;
  /** Ways in which the prover could have influenced the answer. Show them with the result. */
  warnings: string[];
  /** The stable code of each warning. */
  warningCodes: string[];
  /** Decoders only: how each completion compares with the model's own choices. */
  scores: Score[];
  /** Decoders only: the options and the bias with which each completion's tokens were chosen. */
  decoding: Decoding[];
  /** The sequences, counted from 0, that were accepted although they are not the model's answers. */
  scored: number[];
  /** Continued proofs only: give this to verify the proofs that continue this one. */
  checkpoint?: Checkpoint;
  /** Continued proofs only: the number of the prompt's tokens that the proof inherits from one of your checkpoints. */
  inheritedTokens?: number;
  /** Compressed proofs only: the version of the derivation that gives the proof's key. */
  derivation?: number;
}

/** One token of a completion. Gaps and log-probabilities are in nats. */
export interface TokenScore {
  id: number;
  /** The token that the model would have chosen here. */
  choice: number;
  /** The logit of `choice` minus that of `id`. */
  gap: number;
  /** The token's log-probability, if the proof states it. */
  logprob: number | null;
  /** The likeliest tokens, if the proof states them. */
  top: [id: number, logprob: number][];
}

/** How the tokens of an answer are chosen, beside its temperature and seed. An absent option has no effect. */
export interface Decoding {
  topK?: number;
  topP?: number;
  minP?: number;
  repetitionPenalty?: number;
  presencePenalty?: number;
  frequencyPenalty?: number;
  /** The bias of each token, by its id. */
  logitBias?: Record<number, number>;
}

export interface Score {
  /** Whether every token is the model's own choice. */
  exact: boolean;
  exactTokens: number;
  /** The least tolerance that admits the completion, if any does. */
  leastTolerance: number | null;
  largestGap: number;
  gapSum: number;
  /** The completion's log-probability, if the proof states it. */
  logprob: number | null;
  /** A bound on the error of each token's log-probability. */
  logprobError: number | null;
  perplexity: number | null;
  /** The top-k and top-p with which the completion was sampled, if it had either. */
  topK: number | null;
  topP: number | null;
  tokens: TokenScore[];
}

/** The decoded texts of one sequence. An encoder's input is one prompt without a completion. */
export interface Texts {
  /** The prompt with its special tokens, or `null` if the proof hides it. */
  prompt: string | null;
  /** The completion without its end token, or `null` if the proof hides it. */
  completion: string | null;
  /** Whether tokenising `prompt` gives back exactly its proved ids. */
  exact: boolean;
  /** How the completion ends, if it is visible and the model id covers the end tokens. */
  end: "ended" | "cut_off" | "goes_on" | null;
  /** The part of `completion` that each of its tokens adds. */
  pieces: string[];
}

export interface AcceptedTexts extends Accepted {
  texts: Texts[];
  /** The text of each token that `scores` names as another choice or in `top`, by its id. */
  tokenTexts: Record<number, string>;
}

/** An unknown option is an error, and so is a `modelId`, or the `seed` of a sampled answer, that is `null` or `undefined`. */
export interface VerifyOptions {
  /** Require that the registration has this id, or is that of the known model with this name. */
  modelId?: string;
  /** The key of a compressed proof, from `obelysk chain key`. Never take it from the prover, who can prove anything under a key of their own. */
  key?: string;
  /**
   * The model's key list, from `obelysk chain key`, which covers all its padded compressed proofs. A known model needs none.
   * It is trusted, unless `key` is the model key that confirms it.
   */
  keyList?: Bytes;
  /** Reject a proof with a warning whose code is not in `allow`. Default: true. */
  strict?: boolean;
  allow?: string[];
  /** Require that answers were sampled at this temperature; 0 means greedy. Without `seed` this gives a warning. */
  temperature?: number;
  /** Require this seed, which the prover must not have chosen. Needs `temperature`. */
  seed?: number | bigint;
  /** Accept sampled answers with any temperature and seed, with a warning. Cannot be combined with `temperature`. */
  drawn?: boolean;
  /** Apply these requirements to one sequence of a batch only, counted from 0. Other sampled ones give a warning. */
  sequence?: number;
  /** Accept proofs that leave prompts or completions out; their ids are -1. */
  hidden?: boolean;
  /** You, or somebody you trust, ran `obelysk model check` on this registration. Removes the warning about it. */
  weightsChecked?: boolean;
  /** Accept tokens within this gap, in nats, of the model's own choice. Never take it from the prover. Default: exact answers only. */
  tolerance?: number;
  /** Accept any completion, with a warning: the proof then shows only how the model scores it. */
  scored?: boolean;
  /** Require sampling from this many likeliest tokens. */
  topK?: number;
  /** Require sampling from the likeliest tokens that have this much probability together. */
  topP?: number;
  /** Require sampling from the tokens that have at least this share of the likeliest one's probability. */
  minP?: number;
  /** Require these penalties. An answer with a penalty or a bias that you do not name is rejected. */
  repetitionPenalty?: number;
  presencePenalty?: number;
  frequencyPenalty?: number;
  /** Require this bias of each token, by its id. */
  logitBias?: Record<number, number>;
  /** A continued proof may need one of these, and throws `NeedsCheckpoint` without it. */
  checkpoints?: Checkpoint[];
}

/** The texts apply to `sequence`, or else to the first sequence. An unknown option, or a text that is `null` or `undefined`, is an error. */
export interface TextOptions extends VerifyOptions {
  /** Require this prompt, tokenised without a chat template. */
  prompt?: string;
  /** Require this conversation, rendered with the model's chat template. Messages are read as the server reads them. */
  messages?: { role: string; content: string }[];
  /** Require this completion. */
  completion?: string;
  /** The request's stop sequences: `completion` ends where the first of them begins. */
  stop?: string | string[];
  /** Require that the completion ends with its end token. Without `sequence`, all completions must. */
  ended?: boolean;
  /** Your request's limit on the completion's tokens. Without it, `completion` must be a whole answer. */
  maxTokens?: number;
  /** Encoders: require this input. */
  text?: string;
}

/** The unverified contents of a proof's header. */
export interface Header extends Statement {
  /** Version of the protocol. */
  version: number;
  /** 1: Blake2s. 2: Poseidon252, for contracts. */
  suite: number;
  /** The id of the checkpoint that the proof continues, if any. */
  needsCheckpoint?: string;
}

export interface Verifier {
  /** The id of the registered model, 64 hexadecimal digits: compare it with the one you expect. */
  readonly modelId: string;
  /**
   * Verifies a proof. This can take a few seconds, so call it from a worker in a browser.
   * @throws {Rejected} with the reason
   * @throws {Error} for invalid options
   */
  verify(proof: Bytes, options?: VerifyOptions): Accepted;
  /**
   * Reads a proof's header without verifying anything.
   * @throws {Rejected} if the bytes are not a proof
   */
  inspect(proof: Bytes): Header;
  /**
   * Returns a verifier that also compares and decodes texts.
   * @param files the contents of those `MODEL_FILES` that the model has, by name; in Node also the path of their folder
   * @param module the compiled `obelysk_text.wasm`, if it cannot be fetched from this script's folder
   */
  withFiles(files: Record<string, Bytes | undefined> | string, module?: WebAssembly.Module | Promise<WebAssembly.Module>): Promise<TextVerifier>;
}

export interface TextVerifier extends Pick<Verifier, "modelId" | "inspect"> {
  /**
   * Verifies a proof and the expected texts.
   * @throws {Rejected} with the reason
   * @throws {Error} for invalid options, and for files that the model id does not cover
   */
  verify(proof: Bytes, options?: TextOptions): AcceptedTexts;
}

/** The files that `withFiles` reads, as far as the model has them. */
export const MODEL_FILES: readonly string[];

/** The verifier rejected the proof. The message gives the reason. */
export class Rejected extends Error {
  name: "Rejected";
  /** The proof is valid, but its tokens are further from the model's own choices than the tolerance allows. */
  inexact: boolean;
  /** If warnings are the only reason: the codes of the warnings that `allow` lacks. */
  warningCodes: string[];
}

/**
 * Creates a verifier for one model's proofs.
 * @param registration the contents of the model's `registered.obr` file
 * @param module the compiled `obelysk_verify.wasm`, if it cannot be fetched from this script's folder
 * @throws {Error} if the registration is invalid
 */
export function createVerifier(
  registration: Bytes,
  module?: WebAssembly.Module | Promise<WebAssembly.Module>,
): Promise<Verifier>;

/** The server refused a request, was unreachable or sent a wrong file. This is no verdict on a response. */
export class RequestFailed extends Error {
  name: "RequestFailed";
  /** The HTTP status of a refusal. */
  status?: number;
}

/** The server will not prove the response. */
export class NotProved extends Error {
  name: "NotProved";
  state: "failed" | "not_asked" | "expired";
}

/** A temperature and options. Their names in a request, such as `top_p`, work too. */
export type DefaultSampling = { temperature: number } & (Omit<Decoding, "logitBias"> | Record<string, number>);

/** An unknown option is an error, and so is `null` or `undefined` for one that affects the verdict. */
export interface ResponseOptions {
  /** Reject a response with a warning whose code is not in `allow`. Default: true. */
  strict?: boolean;
  allow?: string[];
  /** Require a receipt that this key of the server has signed. */
  logKey?: string;
  /** Both are the HTTP bodies, so reject a response in another form than the request asks for. */
  raw?: boolean;
  /** Require a request and a response of this API. Without it, the verifier tells the API from their fields. */
  api?: "chat" | "completions" | "responses" | "messages";
  /** If the request refers to earlier responses or their items by id: the `storedItems` of their verdicts. */
  storedItems?: Record<string, string>;
  /** Your client of OpenAI or Anthropic, or the base URL with `/v1`. Default: OPENAI_BASE_URL, with OPENAI_API_KEY. */
  server?: string | URL | { baseURL: string; apiKey?: string | null };
  /** The API key with which the request was sent, if `server` does not have it. */
  apiKey?: string;
  /** Accept tokens within this gap, in nats, of the model's own choice. Never take it from the server. */
  tolerance?: number;
  /** The Unix time of the request in seconds, which bounds the date in a chat template. */
  sentAt?: number;
  /** Accept the beginning of a stream, with a warning. */
  unfinished?: boolean;
  /** A party that you trust ran `obelysk model check --source`. Removes the warnings about the registration. */
  weightsChecked?: boolean;
  /** `registered.obr`, `MODEL_FILES` and any `sentence.json` or `classifier.json` by name, or in Node their folder, instead of downloading them. */
  files?: Record<string, Bytes | undefined> | string;
  /** The response's proofs, instead of downloading them. */
  proofs?: Bytes[];
  /**
   * The proof of a chat's turn, or of a request with `continued_proofs: true`, may continue earlier ones. Those are downloaded and verified too, unless
   * you have their checkpoints. A store, or in Node a folder, also gets the new ones.
   */
  checkpoints?: Checkpoint[] | CheckpointStore | string;
  /** Ask for compressed proofs. An answer without one is verified with its ordinary proof, and `notCompressed` says why. */
  compressed?: boolean;
  /** The model key, from `obelysk chain key`, which compressed proofs need unless the model is a known one. Never take it from the server. */
  key?: string;
  /** The model's key list, instead of downloading it. Without `key`, it is trusted. */
  keyList?: Bytes;
  /** The seconds allowed for proving and downloading. Without it, the call waits until the server has made no progress for 600. */
  timeout?: number;
  /** The sampling that you expect the server to give a request without a temperature. Any other gives a warning. */
  defaultSampling?: DefaultSampling;
  /** The limit on the size of the downloads that are held at one time. Default: 256 MiB. */
  maxBytes?: number;
  /** The compiled `obelysk_text.wasm`, if it cannot be fetched from this script's folder. */
  module?: WebAssembly.Module | Promise<WebAssembly.Module>;
}

/** One answer, as the verifier read it. It has the same form for every API, streamed or not. */
export interface Message {
  /** The text of a chat's answer, or of a text completion. */
  content: string | null;
  reasoning: string | null;
  refusal: string | null;
  /** The calls of functions. Their `arguments` are JSON. */
  toolCalls: { id: string; name: string; arguments: string }[];
  finishReason: string | null;
  embedding: number[] | null;
  /** A classifier's label. */
  label: string | null;
  /** A classifier's scores, or a reranker's one score. */
  scores: number[] | null;
}

/** The proved answer behind one choice of a response. */
export interface VerifiedChoice {
  /** The identifier of its proof. */
  digest: string;
  /** Its sequence in that proof, counted from 0. */
  sequence: number;
  promptTokens: number;
  completionTokens: number;
  /** Whether each token is the model's own choice, and not only within the tolerance. */
  exact: boolean;
  /** The seed, if the answer was sampled. */
  seed: number | null;
  /** Whether the server could have chosen that seed, or declined the requested sampling. */
  serverChoseSampling: boolean;
  /** Whether it follows the request's schema. A server may decline that for strict tools. */
  constrained: boolean;
  /** The proved answer. Act on this, and not on another parser's reading of the response. */
  message: Message;
  /** If its proof is a continued one: give this to verify later responses without that proof. */
  checkpoint: Checkpoint | null;
  /** The number of its prompt's tokens that its proof inherits from an earlier one. */
  inheritedTokens: number;
  /** If its proof is compressed: the version of the derivation that gives the proof's key. */
  derivation?: number;
}

export interface VerifiedResponse {
  modelId: string;
  /** With `compressed`: the reason why a choice was verified with an ordinary proof. */
  notCompressed?: string;
  /** The security of the weakest proof. */
  securityBits: number;
  choices: VerifiedChoice[];
  /** The paths of the response's fields about which the proofs say nothing. */
  unverified: string[];
  /** The ways in which the server or the registrar could have influenced the response. */
  warnings: string[];
  /** The stable code of each warning. */
  warningCodes: string[];
  /** The request's parameters that the model supports, but the server declined. */
  waived: string[];
  /** The request's parameters that no server can obey with this model. */
  ignored: string[];
  /** Whether the receipt was checked, which needs `logKey`. */
  receipt: boolean;
  /** What later requests of the Responses API may refer to, by id. Give it to the calls that verify them. */
  storedItems?: Record<string, string>;
}

/**
 * Verifies that a model gives this response to this request, after waiting for the proofs.
 * @param request what you gave to OpenAI's or Anthropic's client, or the HTTP body
 * @param response what the client returned, the list of a stream's chunks, or the HTTP body
 * @param modelId 64 hexadecimal digits, or the name of one of the `knownModels`. Never take it from the server.
 * @throws {Rejected} with the reason
 * @throws {RequestFailed | NotProved | NeedsCheckpoint} if the response could not be checked
 */
export function verifyResponse(request: object | string, response: object | string, modelId: string, options?: ResponseOptions): Promise<VerifiedResponse>;

export interface ReceiptOptions extends Pick<ResponseOptions, "sentAt" | "raw" | "strict" | "allow" | "module"> {
  /** Require that the receipt names this model: an id, or the name of a known model. */
  modelId?: string;
  /** As for `verifyResponse`. */
  defaultSampling?: DefaultSampling;
  api?: ResponseOptions["api"];
  storedItems?: Record<string, string>;
}

/** A response that the server has signed. Only a proof shows that the model gave it. */
export interface VerifiedReceipt {
  modelId: string;
  /** The response's Unix time. */
  created: number;
  /** `entry` is the answer's number in the server's log. */
  choices: { index: number; entry: number; message: Message }[];
  warnings: string[];
  warningCodes: string[];
  /** As in `VerifiedResponse`, but only signed. */
  storedItems?: Record<string, string>;
}

/**
 * Verifies that the server with this key has signed `response` as its answer to `request`. It downloads nothing.
 * @throws {Rejected} with the reason
 */
export function verifyReceipt(request: object | string, response: object | string, logKey: string, options?: ReceiptOptions): Promise<VerifiedReceipt>;

/** What a run file shows about a step. `docs/reference/run-files.md` explains each. */
export type Outcome = "proved" | "reproduced" | "unproved" | "refused" | "invalid" | "false";

/** The verdict on a run file. A `Rejected` has it as `verdict`, unless the whole file is refused. */
export interface RunVerdict {
  accepted: boolean;
  reason: string | null;
  /** The gravest outcome of a step. */
  outcome: Outcome;
  summary: string;
  modelId: string;
  logKey: string | null;
  /** Whether that key is the option `logKey`. The file's own may be its author's. */
  logKeyPinned: boolean;
  steps: number;
  counts: Record<Outcome, number>;
  /** The first steps of each outcome that has a reason. */
  findings: { step: number; outcome: Outcome; reason: string; proofId: string | null }[];
  warnings: string[];
  warningCodes: string[];
}

/**
 * Verifies every step of a run file. It downloads nothing.
 * @throws {Rejected} with the reason
 */
export function verifyRun(
  file: Uint8Array,
  modelId: string,
  options?: Pick<ResponseOptions, "module" | "strict" | "allow" | "defaultSampling" | "tolerance" | "weightsChecked" | "logKey" | "key">,
): Promise<RunVerdict>;

/** One chat or text completion in a run file. */
export interface RunStep {
  /** The two bodies, exactly as they were sent and received. */
  request: string;
  response: string;
  /** The `statement` in the state of each answer's proof. */
  statements?: string[];
  /** The proofs that its own continue and that no earlier step has, the oldest first. */
  parents?: Uint8Array[];
  proofs?: Uint8Array[];
}

/** Writes a run file. The option `files` must have the model's files. */
export function writeRun(run: { modelId: string; logKey?: string; steps: RunStep[] }, options: Pick<ResponseOptions, "module" | "files">): Promise<Uint8Array>;

/** A model id that this project computed from published weights. */
export interface KnownModel {
  /** The name that stands for this id, and for those of the preset's other releases. */
  preset: string;
  release: string;
  source: string;
  modelId: string;
}

/** @param module the compiled `obelysk_verify.wasm`, if it cannot be fetched from this script's folder */
export function knownModels(module?: WebAssembly.Module | Promise<WebAssembly.Module>): Promise<KnownModel[]>;

/** The bodies of a request and of its response, as they were sent and received. They are not verified. */
export interface RecordedExchange {
  url: string;
  /** The Unix time of the request in seconds. */
  sentAt: number;
  request: Uint8Array;
  response: Uint8Array;
}

/** Without `server`, proofs come from where each request went. Downloads from that origin have the request's options, headers and query. */
export interface RecorderOptions extends Omit<ResponseOptions, "sentAt" | "raw"> {
  /** Each request's route gives its API. */
  api?: never;
  /** The function that sends the recorded requests, asks each server for its list of models, and downloads from it. Default: the global one. */
  fetch?: typeof fetch;
  /** Add `oldest_verifier`, `continued_proofs` and a random `cache_salt` to a request if its server knows them, and a random seed if it is sampled without one. Default: true. */
  addFields?: boolean;
  /**
   * Give the client a response only once it is verified, so that an agent never acts on an unproved answer. Otherwise the request
   * fails with the verifier's error, and after a rejection so do all later ones. Default: false.
   */
  verifyEach?: boolean;
  /**
   * A share of the tokens, such as "1%". The client then gets a response once its receipt is checked, and the proofs of about that share
   * are demanded in the background. Requests fail after a false answer, and while a proof is refused or late. A folder of `checkpoints`
   * also keeps the sample for later processes.
   */
  sample?: string;
  /** The seconds after its draw from which a missing proof is late. Default: 3600. */
  proofDeadline?: number;
}

/** The counts of a sample since it began, and their meaning. */
export interface SampleReport {
  statement: string;
  /** With a confidence of 99 %, fewer answers than this are false. Null while the sample is too small, and after a rejection. */
  detectable: number | null;
  answers: number;
  demanded: number;
  proved: number;
  /** The number of demands that the server has refused, or has not met by their deadline. */
  overdue: number;
  rejected: boolean;
}

/** Records every answer that its `fetch` gets from one model. It retains all bodies, so use one for each run of an agent, unless it has a `sample`. */
export class Recorder {
  constructor(modelId: string, options?: RecorderOptions);
  /** Give this to your client as its `fetch`. */
  readonly fetch: typeof fetch;
  /** The exchanges so far, in the order in which their responses began. HTTP errors are left out. With a sample, the drawn ones without a valid proof, and one that was rejected on arrival. */
  readonly exchanges: RecordedExchange[];
  /**
   * Waits for the proofs of all `exchanges`, and returns their verdicts. A later call verifies only what is new.
   * With a sample, it waits for the proofs of the drawn answers, and returns only the verdicts of proved ones.
   * @throws {Rejected | RequestFailed | NotProved} like `verifyResponse`
   * @throws {Error} if nothing was recorded
   */
  verify(): Promise<VerifiedResponse[]>;
  /** Returns what the sample has shown so far. */
  sampleReport(): Promise<SampleReport>;
}
