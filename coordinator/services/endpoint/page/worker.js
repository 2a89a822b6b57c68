// Verifies proofs in a web worker, so that the page stays responsive.
import { createVerifier } from "/assets/verify/index.js";

const verifiers = new Map();

/** Returns the model's verifier, creating it on first use. With the model's files, it also checks texts. */
function verifierOf(name, registration, files) {
  if (!verifiers.has(name)) verifiers.set(name, createVerifier(registration).then((verifier) => (files ? verifier.withFiles(files) : verifier)));
  return verifiers.get(name);
}

self.onmessage = async ({ data: { number, name, registration, files, proof, options } }) => {
  try {
    const verifier = await verifierOf(name, registration, files);
    const from = performance.now();
    const accepted = verifier.verify(proof, options);
    self.postMessage({ number, accepted: { ...accepted, seconds: (performance.now() - from) / 1000 } });
  } catch (error) {
    verifiers.delete(name);
    self.postMessage({ number, reason: error.message, judged: error.name === "Rejected", inexact: error.inexact });
  }
};
