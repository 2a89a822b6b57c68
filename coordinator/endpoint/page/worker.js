// Verifies proofs in a web worker, so that the page stays responsive.
import { createVerifier, verifyResponse, verifyRun, writeRun } from "/assets/verify/index.js";

const verifiers = new Map();
/** The checkpoints of the proofs that this worker has verified. They are not stored, so a reload trusts nothing. */
const held = new Map();
const checkpoints = { get: (id) => held.get(id), add: (checkpoint) => held.set(checkpoint.id, checkpoint) };

/** Returns the model's verifier, creating it on first use. With the model's files, it also checks texts. */
function verifierOf(name, registration, files) {
  if (!verifiers.has(name)) verifiers.set(name, createVerifier(registration).then((verifier) => (files ? verifier.withFiles(files) : verifier)));
  return verifiers.get(name);
}

/** Returns the model id in a proof's unverified header, if it is not the verifier's. */
function otherModelId(verifier, proof) {
  try {
    const { modelId } = verifier.inspect(proof);
    return modelId === verifier.modelId ? undefined : modelId;
  } catch {
    return undefined;
  }
}

/** Verifies a response with its proof. If that continues one that was not verified here, it downloads what is missing. */
function verifyTurn({ request, chunks, modelId }, proof, options, source) {
  const run = (evidence) => verifyResponse(request, chunks, modelId, { ...options, checkpoints, ...evidence });
  // A compressed proof may need the server's key list, which the verifier compares with the user's model key.
  return run({ ...source, proofs: [proof] }).catch((error) => (error.name === "NeedsCheckpoint" ? run(source) : Promise.reject(error)));
}

/** Writes or verifies a run file. */
async function handleRun({ number, run, files, runFile, modelId, options }) {
  try {
    self.postMessage({ number, ...(run ? { file: await writeRun(run, { files }) } : { verdict: await verifyRun(runFile, modelId, options) }) });
  } catch (error) {
    self.postMessage({ number, verdict: error.verdict, reason: error.message, judged: error.name === "Rejected" });
  }
}

self.onmessage = ({ data }) => (data.run || data.runFile ? handleRun(data) : handleProof(data));

async function handleProof({ number, name, registration, files, proof, options, exchange, source }) {
  let verifier;
  try {
    verifier = exchange ? undefined : await verifierOf(name, registration, files);
    const from = performance.now();
    // The page judges the warnings itself, so that it can show the text beside them.
    const accepted = exchange
      ? await verifyTurn(exchange, proof, { ...options, strict: false, files: { ...files, "registered.obr": registration } }, source)
      : verifier.verify(proof, { ...options, strict: false, checkpoints: [...held.values()] });
    if (accepted.checkpoint) checkpoints.add(accepted.checkpoint);
    self.postMessage({ number, accepted: { ...accepted, proofBytes: proof.length, seconds: (performance.now() - from) / 1000 } });
  } catch (error) {
    verifiers.delete(name);
    const failedStatus = error.name === "RequestFailed" ? (error.status ?? 0) : undefined;
    self.postMessage({ number, failedStatus, reason: error.message, judged: error.name === "Rejected", inexact: error.inexact, namedModelId: otherModelId(verifier, proof) });
  }
}
