// Verifies proofs in a web worker, so that the page stays responsive.
import { createVerifier, verifyResponse } from "/assets/verify/index.js";

const verifiers = new Map();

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

self.onmessage = async ({ data: { number, name, registration, files, proof, options, exchange } }) => {
  let verifier;
  try {
    verifier = exchange ? undefined : await verifierOf(name, registration, files);
    const from = performance.now();
    const evidence = { files: { ...files, "registered.obr": registration }, proofs: [proof] };
    const accepted = exchange
      ? await verifyResponse(exchange.request, exchange.chunks, exchange.modelId, { ...options, ...evidence })
      : verifier.verify(proof, options);
    self.postMessage({ number, accepted: { ...accepted, seconds: (performance.now() - from) / 1000 } });
  } catch (error) {
    verifiers.delete(name);
    self.postMessage({ number, reason: error.message, judged: error.name === "Rejected", inexact: error.inexact, namedModelId: otherModelId(verifier, proof) });
  }
};
