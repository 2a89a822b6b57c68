// Downloads a model's registration and files, and passes proofs to the worker that verifies them.
import { bytes, serverOptions } from "./server.js";
import { MODEL_FILES } from "./verify/index.js";

const worker = new Worker("/assets/worker.js", { type: "module" });
const pending = new Map();
const models = new Map();
let requestCount = 0;

worker.onmessage = ({ data }) => {
  pending.get(data.number)(data);
  pending.delete(data.number);
};
const workerFailure = new Promise((resolve) => (worker.onerror = () => resolve({ reason: "the verifier could not be loaded: reload the page" })));

/** Downloads the registration and the files. They need not be trusted: the verifier checks them against the model id. */
async function downloadModel(name) {
  const folder = `/v1/models/${encodeURIComponent(name)}`;
  const optional = (file) => bytes(`${folder}/${file}`).catch((error) => (error.status === 404 ? undefined : Promise.reject(error)));
  const [registration, ...contents] = await Promise.all([bytes(`${folder}/registered.obr`), ...MODEL_FILES.map(optional)]);
  return { registration, files: Object.fromEntries(MODEL_FILES.map((file, i) => [file, contents[i]])) };
}

/**
 * Verifies a proof and its texts or, with `exchange`, a whole response.
 * Returns `{ accepted }`, or `{ reason, judged, inexact, namedModelId }`, where `judged` means rejected.
 */
export async function verify(name, proof, options, exchange) {
  if (!models.has(name)) models.set(name, downloadModel(name));
  const model = await models.get(name).catch((error) => {
    models.delete(name);
    throw error;
  });
  const number = ++requestCount;
  const result = new Promise((resolve) => pending.set(number, resolve));
  worker.postMessage({ number, name, ...model, proof, options, exchange, source: serverOptions() });
  return Promise.race([result, workerFailure]);
}
