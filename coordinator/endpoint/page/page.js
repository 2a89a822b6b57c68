// The web page of `obelysk serve`: connects its forms with the chat, checks proof files and lists the latest proofs.
import { Badge, Exchange } from "./answer.js";
import { ask, chooseModelKey, chosenModelKey, chosenTolerance, clear, latestProofId, restore, resume, steps, verifyAgain } from "./chat.js";
import { download, element, find, showError } from "./dom.js";
import { judgeRun, modelIdOfRun, runFileOf } from "./run.js";
import { clearStorage, hasKey, json, latestProofs, proofFile, proofFileName, useKey } from "./server.js";
import { judgeFile, otherModel, pending, unverified, withModelName } from "./verdict.js";
import { verify } from "./verifier.js";

const LISTED_PROOFS = 10;
const LIST_REFRESH_MS = 5_000;
/** Enough for a model to reason before it answers. Small models do not always stop, and long answers take longer to prove. */
const DEFAULT_MAX_TOKENS = 2048;
const TOLERANCE_KEY = "obelysk-tolerance";
/** The form's fields whose values are stored until the tab closes. */
const SETTINGS = ["model", "temperature", "maxTokens", "proofForm"];
const SETTING_KEY_PREFIX = "obelysk-setting-";

const form = find("#ask");
let models = [];
/** Stops the answer that is being generated, if there is one. */
let answering;
/** The proof file that the user chose last. */
let chosenFile;
let checkCount = 0;

const storedSetting = (name) => sessionStorage.getItem(SETTING_KEY_PREFIX + name) || undefined;
const chosenModel = () => models.find((model) => model.id === form.elements.model.value);

/** Returns the verdict on the chosen file, which is a proof or a run file. */
async function judgeChosenFile() {
  const bytes = new Uint8Array(await chosenFile.arrayBuffer());
  const name = find("#registration").value;
  const namedModelId = modelIdOfRun(bytes);
  if (namedModelId === undefined) return judgeFile((options) => verify(name, bytes, options), chosenTolerance());
  const { obelysk } = models.find(({ id }) => id === name);
  return namedModelId === obelysk.model_id ? judgeRun(bytes, obelysk, chosenTolerance()) : { namedModelId };
}

/** Verifies the chosen proof file, and shows its texts. With `selectsModel`, it first turns to the served model that the proof names. */
async function checkFile({ selectsModel = false } = {}) {
  if (!chosenFile) return;
  const number = ++checkCount;
  const badge = new Badge();
  badge.show(pending("Verifying …", "Your browser is checking the proof."));
  find("#verdict").replaceChildren(badge.node);
  const verdict = await judgeChosenFile().catch((error) => unverified(error.message));
  if (number !== checkCount) return;
  const named = models.find(({ obelysk }) => obelysk.model_id === verdict.namedModelId);
  if (named && selectsModel) {
    find("#registration").value = named.id;
    return checkFile();
  }
  badge.show(verdict.namedModelId ? otherModel(verdict.namedModelId, named?.id) : withModelName(verdict, find("#registration").value));
  badge.node.open = !verdict.sequences || verdict.tone === "caution";
  for (const { prompt, spans, note } of verdict.sequences ?? []) {
    const exchange = new Exchange(prompt);
    exchange.show(spans ?? [], note);
    exchange.reply.hidden = !spans && !note;
    find("#verdict").append(exchange.node);
  }
}

function chooseFile(file) {
  if (!file) return;
  chosenFile = file;
  find("#check").scrollIntoView({ block: "nearest" });
  checkFile({ selectsModel: true });
}

let listedProofs;

async function refreshProofList() {
  const proofs = (await latestProofs()).slice(0, LISTED_PROOFS);
  // Drawing an unchanged list again would drop the keyboard focus.
  if (JSON.stringify(proofs) === listedProofs) return;
  listedProofs = JSON.stringify(proofs);
  const row = (proof) => {
    const model = models.find(({ obelysk }) => obelysk.model_id === proof.model_id)?.id ?? "";
    const save = () => proofFile(proof.id).then((content) => download(proofFileName(proof), content), showError);
    const state = proof.state === "proving" ? `proving, ${proof.percent} %` : proof.state.replace("_", " ");
    const button = proof.file_url ? element("button", { className: "quiet", onclick: save }, "Download") : "";
    return element("tr", {}, ...[proof.id, model].map((title) => element("td", { title }, title)), element("td", {}, state), element("td", {}, button));
  };
  find("#latest tbody").replaceChildren(...proofs.map(row));
  find("#latest table").hidden = proofs.length === 0;
  find("#latest .none").hidden = proofs.length > 0;
}

/** Adapts the form to what the chosen model supports. */
function showModel() {
  const { seed_key: seedKey, upstream, max_tokens: limit = DEFAULT_MAX_TOKENS } = chosenModel()?.obelysk ?? {};
  const { temperature, maxTokens } = form.elements;
  // The server's limit also covers the conversation so far.
  Object.assign(maxTokens, { max: limit, value: Math.min(limit, storedSetting("maxTokens") ?? Math.min(DEFAULT_MAX_TOKENS, Math.ceil(limit / 2))) });
  Object.assign(temperature, { disabled: !seedKey, value: seedKey ? (storedSetting("temperature") ?? 0) : 0 });
  find("#upstream").hidden = !upstream;
  showProofForm();
}

/** Whether the server compresses the chosen model's proofs, and the user wants that. */
const isCompressed = () => chosenModel()?.obelysk.compressed_proofs === true && form.elements.proofForm.value === "compressed";

/** Offers compressed proofs if the server makes them, and asks for the model key unless the verifier has the model's keys. */
function showProofForm() {
  const { compressed_proofs: compresses, known_key_list: isKnown, model_id: modelId } = chosenModel()?.obelysk ?? {};
  find("#proof-form").hidden = !compresses;
  find("#model-key").hidden = !isCompressed() || isKnown;
  form.elements.modelKey.value = chosenModelKey(modelId);
}

async function loadModels() {
  models = (await json("/v1/models")).data;
  const option = ({ id }) => element("option", { value: id }, id);
  const generativeModels = models.filter((model) => ["chat", "completion"].includes(model.obelysk.kind));
  form.elements.model.replaceChildren(...generativeModels.map(option));
  // Embedding models are available only through the API.
  form.hidden = generativeModels.length === 0;
  if (generativeModels.some(({ id }) => id === storedSetting("model"))) form.elements.model.value = storedSetting("model");
  form.elements.proofForm.value = storedSetting("proofForm") ?? "ordinary";
  find("#registration").replaceChildren(...models.map(option));
  find("#check").hidden = find("#latest").hidden = false;
  showModel();
  const unanswered = restore();
  form.elements.question.value ||= unanswered ?? "";
  form.elements.question.focus({ preventScroll: true });
}

function showKeyForm(isShown) {
  find("#key").hidden = !isShown;
  find("#change-key").hidden = find("#forget-key").hidden = !hasKey();
  if (isShown) find("#key input").focus();
}

/** Leaves nothing of the last key's chat, settings, salt and checkpoints in the tab. */
function startAnew({ keepsKey }) {
  answering?.abort();
  clear();
  clearStorage({ keepsKey });
  location.reload();
}

/** The failure that `refresh` has shown, so that it neither repeats it nor leaves it once the server responds again. */
let refreshFailure;

/** Loads what the page lacks, and the latest proofs. A response also shows that interrupted downloads can go on. */
async function refresh() {
  try {
    if (models.length === 0) await loadModels();
    await refreshProofList();
  } catch (error) {
    const isRefused = error.status === 401;
    // A page that works says nothing of a short outage, and a first visit needs only the form for the key.
    if (error.status === refreshFailure?.status || (!isRefused && models.length > 0)) return;
    refreshFailure = error;
    showError(isRefused && !hasKey() ? undefined : error);
    showKeyForm(isRefused);
    return;
  }
  if (refreshFailure) {
    refreshFailure = undefined;
    showError();
    showKeyForm(false);
  }
  resume();
}

form.onsubmit = async (event) => {
  event.preventDefault();
  const { question, temperature, maxTokens } = form.elements;
  const text = question.value;
  if (answering || !text.trim() || !chosenModel()) return;
  showError();
  question.value = "";
  answering = new AbortController();
  // One button sends and stops, so that it keeps the keyboard focus.
  find("#send").textContent = "Stop";
  try {
    // The server rounds the temperature to thousandths, and 0 must be sent without a seed.
    const settings = { temperature: Math.round(1000 * temperature.value) / 1000, maxTokens: Number(maxTokens.value), compressed: isCompressed() };
    if (!(await ask(chosenModel(), text, settings, answering.signal))) question.value ||= text;
  } finally {
    answering = undefined;
    find("#send").textContent = "Send";
  }
};
find("#send").onclick = (event) => {
  if (!answering) return;
  event.preventDefault();
  answering.abort();
};
find("#question").onkeydown = (event) => {
  if (event.key === "Escape") answering?.abort();
  if (event.key === "Enter" && !event.shiftKey && !event.isComposing) {
    event.preventDefault();
    form.requestSubmit();
  }
};
find("#save").onclick = () => runFileOf(steps(), chosenModel()).then((file) => download("chat.obx", file), showError);
find("#new").onclick = () => {
  answering?.abort();
  clear();
  showError();
  find("#question").focus();
};
for (const name of SETTINGS) {
  form.elements[name].addEventListener("input", ({ target }) => sessionStorage.setItem(SETTING_KEY_PREFIX + name, target.value));
}
form.elements.model.onchange = showModel;
form.elements.proofForm.onchange = showProofForm;
form.elements.modelKey.onchange = (event) => {
  chooseModelKey(chosenModel().obelysk.model_id, event.target.value);
  verifyAgain();
};
find("#tolerance").value = sessionStorage.getItem(TOLERANCE_KEY) ?? "0";
find("#tolerance").onchange = (event) => {
  sessionStorage.setItem(TOLERANCE_KEY, event.target.value);
  verifyAgain();
  checkFile();
};
find("#key").onsubmit = async (event) => {
  event.preventDefault();
  try {
    if (await useKey(event.target.elements.key.value.trim(), latestProofId())) return startAnew({ keepsKey: true });
  } catch (error) {
    return showError(error);
  }
  event.target.reset();
  refreshFailure = undefined;
  showError();
  showKeyForm(false);
  await refresh();
};
find("#change-key").onclick = () => showKeyForm(find("#key").hidden);
find("#forget-key").onclick = () => startAnew({ keepsKey: false });
find("#file").onchange = (event) => chooseFile(event.target.files[0]);
find("#registration").onchange = () => checkFile();
document.ondragover = (event) => {
  if (event.dataTransfer.types.includes("Files")) event.preventDefault();
};
document.ondrop = (event) => {
  if (event.dataTransfer.files.length === 0) return;
  event.preventDefault();
  chooseFile(event.dataTransfer.files[0]);
};
showKeyForm(false);
refresh();
// Without a key, a server that wants one would only refuse again.
const needsKey = () => refreshFailure?.status === 401 && !hasKey();
setInterval(() => document.visibilityState === "visible" && !needsKey() && refresh(), LIST_REFRESH_MS);
