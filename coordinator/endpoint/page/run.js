// Saves the chat as a run file, and says what such a file shows. The verifier's module writes and judges it.
import { proofFile, proofState } from "./server.js";
import { unverified } from "./verdict.js";
import { verifyRun, writeRun } from "./verifier.js";

const SIGNATURE = "obelysk.run/";
/** The model id is the payload of the first record, which follows the first line and its own head. */
const MODEL_ID_BYTES = [19, 51];
/** No chain of `serve` is longer. */
const MAX_PARENTS = 1024;
const LABELS = {
  proved: { tone: "verified", label: "✓ Every step verified in your browser" },
  unproved: { tone: "caution", label: "Not verified: some steps have no proof" },
  refused: { tone: "failed", label: "✗ A proof was refused" },
  invalid: { tone: "failed", label: "✗ A step does not match its signatures or proofs" },
  false: { tone: "failed", label: "✗ A signed response is false" },
};

/** Downloads the proofs that one continues, the oldest first, except for those in `included`. They may be of an earlier chat. */
async function parentsOf(state, included) {
  const parents = [];
  for (let id = state.continued?.parent?.id; id && !included.has(id) && parents.length < MAX_PARENTS; ) {
    included.add(id);
    const parent = await proofState(id);
    if (parent.state !== "proved") break;
    parents.unshift(await proofFile(id));
    id = parent.continued?.parent?.id;
  }
  return parents;
}

/** Returns the file of the finished turns with one model. Each has its `turn`, and the `proof` and its `state` if those have arrived. */
export async function runFileOf(turns, { id: name, obelysk: { model_id: modelId, log_key: logKey } }) {
  const included = new Set();
  const steps = [];
  for (const { turn, proof, state } of turns.filter(({ turn }) => turn.stream && turn.modelId === modelId)) {
    const parents = proof ? await parentsOf(state, included) : [];
    if (proof && state.continued?.checkpoint) included.add(turn.proofId);
    const statements = state?.statement ? [state.statement] : [];
    steps.push({ request: JSON.stringify(turn.request), response: turn.stream, statements, parents, proofs: proof ? [proof] : [] });
  }
  if (steps.length === 0) throw new Error("The chat has no finished answer of this model.");
  return writeRun(name, { modelId, logKey, steps });
}

/** Returns the model id that a run file names, or nothing for another file. */
export function modelIdOfRun(bytes) {
  if (new TextDecoder().decode(bytes.subarray(0, SIGNATURE.length)) !== SIGNATURE) return undefined;
  return Array.from(bytes.subarray(...MODEL_ID_BYTES), (byte) => byte.toString(16).padStart(2, "0")).join("");
}

/** Verifies a run file of a served model. The key is this server's, unless the file is about another. */
export async function judgeRun(bytes, { model_id: modelId, log_key: logKey }, tolerance) {
  // The form's default is no agreement on exact answers, so it must not convict a server that names its engine.
  const options = tolerance > 0 ? { tolerance } : {};
  let result = await verifyRun(bytes, modelId, { ...options, logKey });
  if (result.reason?.includes("about the server with the key")) result = await verifyRun(bytes, modelId, options);
  const { verdict, reason, judged } = result;
  if (!verdict) return judged ? { tone: "failed", label: "✗ Rejected", summary: unverified(reason).summary, facts: [] } : unverified(reason);
  const counts = Object.entries(verdict.counts).filter(([, count]) => count > 0);
  const source = verdict.logKeyPinned ? "this server's" : "unpinned: it is the file's own, and may be its author's";
  const facts = [
    { name: "Steps", value: counts.map(([outcome, count]) => `${count} ${outcome}`).join(", ") },
    ...verdict.findings.map(({ step, outcome, reason }) => ({ name: `Step ${step}`, value: `${outcome}: ${reason}` })),
    ...verdict.warnings.map((value) => ({ name: "Warning", value })),
    { name: "Model id", value: verdict.modelId },
    { name: "Log key", value: `${verdict.logKey}, ${source}` },
  ];
  const label = verdict.outcome === "proved" && !verdict.accepted ? { tone: "caution", label: "Not verified: valid proofs, with warnings" } : LABELS[verdict.outcome];
  return { ...label, summary: unverified(verdict.summary).summary, facts };
}
