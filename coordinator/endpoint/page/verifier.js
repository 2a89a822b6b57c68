// Downloads a model's registration and files, and passes proofs to the worker that verifies them.
import { bytes, patiently, RequestError, serverOptions } from "./server.js";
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

function modelOf(name) {
  if (!models.has(name)) models.set(name, patiently(() => downloadModel(name)));
  return models.get(name).catch((error) => {
    models.delete(name);
    throw error;
  });
}

/** Gives the worker a task, and returns its outcome. */
async function perform(task) {
  const number = ++requestCount;
  const result = new Promise((resolve) => pending.set(number, resolve));
  worker.postMessage({ number, ...task });
  const outcome = await Promise.race([result, workerFailure]);
  if (outcome.failedStatus !== undefined) throw new RequestError(outcome.failedStatus, outcome.reason);
  return outcome;
}

/**
 * Verifies a proof and its texts or, with `exchange`, a whole response.
 * Returns `{ accepted }`, or `{ reason, judged, inexact, namedModelId }`, where `judged` means rejected.
 * Throws a `RequestError` if a download fails.
 */
export async function verify(name, proof, options, exchange) {
  return perform({ name, ...(await modelOf(name)), proof, options, exchange, source: serverOptions() });
}

/** Verifies a run file. Returns `{ verdict }`, accepted or not, or `{ reason, judged }` if the whole file is refused. */
export const verifyRun = (runFile, modelId, options) => perform({ runFile, modelId, options });

/** Returns the bytes of a run file with the files of this model. */
export async function writeRun(name, run) {
  const { registration, files } = await modelOf(name);
  const { file, reason } = await perform({ run, files: { ...files, "registered.obr": registration } });
  if (!file) throw new Error(`The chat cannot be saved: ${reason}`);
  return file;
}
