// API client of the demo page. The API key, if the server needs one, is stored until the tab closes.

const KEY = "obelysk-key";
/** How long a request for a proof's state waits. It is short, so that the progress keeps moving. */
const POLL_SECONDS = 2;
/** How often a request for a proof is repeated while the server is away, as during a restart. */
const PROOF_RETRIES = 30;
/** A server, or the gateway in front of it, responds with one of these while it restarts. 0 stands for no response. */
const AWAY_STATUSES = [0, 502, 503, 504];
const UNREACHABLE = "Cannot reach the server. Is `obelysk serve` still running?";
/** The proofs that this page can check. Without these parameters, the server would also prove each turn with its whole history. */
const PROOF_FORMS = "scope=conversation&grammar=2&continued=true";
/** The parameter that asks for an answer's compressed proof instead. */
const COMPRESSED_FORM = "form=compressed";
/** Matches any charset that is not plainly UTF-8, in which this page reads everything. */
const OTHER_CHARSET = /charset(?!=(utf-?8|"utf-?8")[ \t]*([;,]|$))/i;

/** A failed request, with its HTTP status (0 if there was no response) and a message for the user. */
export class RequestError extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
  }

  /** Whether the request may succeed once the server is back, the key is valid again or its rate allows it. */
  get isTemporary() {
    return [...AWAY_STATUSES, 401, 429].includes(this.status);
  }
}

export const hasKey = () => sessionStorage.getItem(KEY) !== null;

/** Forgets all that this tab has stored, such as the last person's model keys and tolerance, except the API key if it is to stay. */
export function clearStorage({ keepsKey }) {
  const key = sessionStorage.getItem(KEY);
  sessionStorage.clear();
  if (keepsKey) sessionStorage.setItem(KEY, key);
}

/**
 * Stores an API key if the server accepts it, so that a mistyped one replaces nothing.
 * Returns whether it may be another person's. A renewed key has another secret, but still sees the chat's proof `proofId`.
 */
export async function useKey(key, proofId) {
  // Other characters are invalid in a header.
  if (!/^[\x21-\x7e]+$/.test(key)) throw new RequestError(401, "Invalid API key. Paste the key exactly as `obelysk key create` printed it.");
  await request("/v1/models", {}, key);
  const seesProof = () =>
    request(`/v1/proofs/${encodeURIComponent(proofId)}?${PROOF_FORMS}`, {}, key).then(() => true, (error) => (error.status === 404 ? false : Promise.reject(error)));
  const isOwner = key === sessionStorage.getItem(KEY) || (proofId ? await seesProof() : !hasKey());
  sessionStorage.setItem(KEY, key);
  return !isOwner;
}

/** Returns the options with which the verifier downloads from this server. */
export const serverOptions = () => ({ server: `${location.origin}/v1`, apiKey: sessionStorage.getItem(KEY) ?? undefined });

async function request(path, options = {}, key = sessionStorage.getItem(KEY)) {
  const headers = { ...options.headers, ...(key ? { authorization: `Bearer ${key}` } : {}) };
  let response;
  try {
    response = await fetch(path, { ...options, headers });
  } catch (error) {
    if (options.signal?.aborted) throw error;
    throw new RequestError(0, UNREACHABLE);
  }
  if (response.ok && OTHER_CHARSET.test(response.headers.get("content-type") ?? "")) {
    throw new RequestError(response.status, "The server's response names another charset than UTF-8.");
  }
  if (response.ok) return response;
  // The server's own message is about headers.
  if (response.status === 401) throw new RequestError(401, key ? "The server refuses this API key. It may be mistyped, expired or revoked." : "This server requires an API key.");
  const failure = await response.json().catch(() => ({}));
  throw new RequestError(response.status, failure.error?.message ?? `${response.status} ${response.statusText}`);
}

export async function bytes(path, options) {
  const response = await request(path, options);
  return new Uint8Array(await response.arrayBuffer().catch(() => Promise.reject(new RequestError(0, UNREACHABLE))));
}

export const json = async (path, options) => JSON.parse(new TextDecoder().decode(await bytes(path, options)));

/**
 * Sends a streaming request. Returns its server-sent events, and the id of its proof, which is known before the answer.
 * `received.text` collects the stream with its signature, for a run file.
 */
export async function stream(path, body, signal) {
  const headers = { "content-type": "application/json" };
  const response = await request(`${path}?signed=true`, { method: "POST", headers, body: JSON.stringify(body), signal });
  const received = { text: "" };
  return { proofId: response.headers.get("x-obelysk-proof-id"), events: eventsOf(response, received), received };
}

async function* eventsOf(response, received) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let text = "";
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
    received.text += value;
    const lines = (text + value).split("\n");
    text = lines.pop();
    for (const line of lines.filter((line) => line.startsWith("data: "))) {
      const data = line.slice("data: ".length);
      if (data === "[DONE]") return;
      const event = JSON.parse(data);
      if (event.error) throw new RequestError(500, event.error.message);
      yield event;
    }
  }
}

/** Returns the states of the latest proofs. */
export const latestProofs = async () => (await json(`/v1/proofs?${PROOF_FORMS}`)).data;

/** Returns the present state of a proof. */
export const proofState = (id) => patiently(() => json(`/v1/proofs/${encodeURIComponent(id)}?${PROOF_FORMS}`));

/** Downloads a proof's file. */
export const proofFile = (id, { compressed = false } = {}) =>
  patiently(() => bytes(`/v1/proofs/${encodeURIComponent(id)}/proof.obk?${compressed ? COMPRESSED_FORM : PROOF_FORMS}`));

/** Names a proof's file by its state. The files of a chat sort in the order in which to verify them, and each names its parent's checkpoint. */
export function proofFileName({ id, continued }) {
  if (!continued?.checkpoint) return `${id}.obk`;
  const short = (checkpoint) => String(checkpoint).slice(0, 8);
  const parent = continued.parent ? `-after-${short(continued.parent.checkpoint)}` : "";
  return `from-token-${String(continued.inherited_tokens).padStart(5, "0")}-${short(continued.checkpoint)}${parent}.obk`;
}

/** Repeats a request for a proof, or for a file that verifying needs, while the server cannot be reached. */
export async function patiently(send) {
  for (let retries = 0; ; retries++) {
    try {
      return await send();
    } catch (error) {
      if (retries === PROOF_RETRIES || !AWAY_STATUSES.includes(error.status)) throw error;
    }
    await new Promise((resolve) => setTimeout(resolve, 1000 * POLL_SECONDS));
  }
}

/** Polls a proof and yields its state until that state is final. With `demands`, it asks once for a proof that the server lacks. */
export async function* proofStates(id, { compressed = false, demands = false } = {}) {
  let wait = 0;
  let mayDemand = demands;
  for (;;) {
    const path = `/v1/proofs/${encodeURIComponent(id)}?wait=${wait}&${compressed ? COMPRESSED_FORM : PROOF_FORMS}`;
    let state = await patiently(() => json(path));
    if (mayDemand && ["not_asked", "expired"].includes(state.state)) {
      mayDemand = false;
      state = await patiently(() => json(path, { method: "POST", headers: { "content-type": "application/json" } }));
    }
    yield state;
    if (!["answering", "queued", "proving"].includes(state.state)) return;
    wait = POLL_SECONDS;
  }
}
