// API client of the demo page. The API key, if the server needs one, is stored until the tab closes.

const KEY = "obelysk-key";
/** How long a request for a proof's state waits. It is short, so that the progress keeps moving. */
const POLL_SECONDS = 2;
/** How often a request for a proof is repeated while the server is away, as during a restart. */
const PROOF_RETRIES = 30;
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
}

/** Stores the API key. Rejects characters that are invalid in a header, which would break every request. */
export function useKey(key) {
  if (!/^[\x21-\x7e]+$/.test(key)) throw new RequestError(401, "Invalid API key. Paste the key exactly as `obelysk key create` printed it.");
  sessionStorage.setItem(KEY, key);
}

/** Returns the options with which the verifier downloads from this server. */
export const serverOptions = () => ({ server: `${location.origin}/v1`, apiKey: sessionStorage.getItem(KEY) ?? undefined });

async function request(path, options = {}) {
  const key = sessionStorage.getItem(KEY);
  const headers = { ...options.headers, ...(key ? { authorization: `Bearer ${key}` } : {}) };
  let response;
  try {
    response = await fetch(path, { ...options, headers });
  } catch (error) {
    if (options.signal?.aborted) throw error;
    throw new RequestError(0, "Cannot reach the server. Is `obelysk serve` still running?");
  }
  if (response.ok && OTHER_CHARSET.test(response.headers.get("content-type") ?? "")) {
    throw new RequestError(response.status, "The server's response names another charset than UTF-8.");
  }
  if (response.ok) return response;
  const failure = await response.json().catch(() => ({}));
  throw new RequestError(response.status, failure.error?.message ?? `${response.status} ${response.statusText}`);
}

export const json = async (path) => (await request(path)).json();
export const bytes = async (path) => new Uint8Array(await (await request(path)).arrayBuffer());

/** Sends a streaming request. Returns its server-sent events, and the id of its proof, which is known before the answer. */
export async function stream(path, body, signal) {
  const headers = { "content-type": "application/json" };
  const response = await request(path, { method: "POST", headers, body: JSON.stringify(body), signal });
  return { proofId: response.headers.get("x-obelysk-proof-id"), events: eventsOf(response) };
}

async function* eventsOf(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let text = "";
  for (;;) {
    const { value, done } = await reader.read();
    if (done) return;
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

/** Downloads a proof's file. */
export const proofFile = (id, { compressed = false } = {}) =>
  patiently(() => bytes(`/v1/proofs/${encodeURIComponent(id)}/proof.obk?${compressed ? COMPRESSED_FORM : PROOF_FORMS}`));

/** Repeats a request for a proof while the server cannot be reached. */
async function patiently(send) {
  for (let retries = 0; ; retries++) {
    try {
      return await send();
    } catch (error) {
      if (retries === PROOF_RETRIES || ![0, 502, 503, 504].includes(error.status)) throw error;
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
      state = await (await request(path, { method: "POST", headers: { "content-type": "application/json" } })).json();
    }
    yield state;
    if (!["answering", "queued", "proving"].includes(state.state)) return;
    wait = POLL_SECONDS;
  }
}
