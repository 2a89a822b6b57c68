// The web page of `obelysk serve`: connects its forms with the chat, checks proof files and lists the latest proofs.
import { Badge, Exchange } from "./answer.js";
import { ask, chooseModelKey, chosenModelKey, chosenTolerance, clear, restore, verifyAgain } from "./chat.js";
import { download, element, find, showError } from "./dom.js";
import { json, latestProofs, proofFile, useKey } from "./server.js";
import { judgeFile, otherModel, pending, unverified } from "./verdict.js";
import { verify } from "./verifier.js";

const LISTED_PROOFS = 10;
const LIST_REFRESH_MS = 5_000;
/** Enough for a model to reason before it answers. Small models do not always stop, and long answers take longer to prove. */
const DEFAULT_MAX_TOKENS = 2048;
const TOLERANCE_KEY = "obelysk-tolerance";

const form = find("#ask");
let models = [];
/** Stops the answer that is being generated, if there is one. */
let answering;
/** The proof file that the user chose last. */
let chosenFile;
let checkCount = 0;

const chosenModel = () => models.find((model) => model.id === form.elements.model.value);

/** Verifies the chosen proof file, and shows its texts. With `selectsModel`, it first turns to the served model that the proof names. */
async function checkFile({ selectsModel = false } = {}) {
  if (!chosenFile) return;
  const number = ++checkCount;
  const badge = new Badge();
  badge.show(pending("Verifying …", "Your browser is checking the proof."));
  find("#verdict").replaceChildren(badge.node);
  const run = async (options) => verify(find("#registration").value, new Uint8Array(await chosenFile.arrayBuffer()), options);
  const verdict = await judgeFile(run, chosenTolerance()).catch((error) => unverified(error.message));
  if (number !== checkCount) return;
  const named = models.find(({ obelysk }) => obelysk.model_id === verdict.namedModelId);
  if (named && selectsModel) {
    find("#registration").value = named.id;
    return checkFile();
  }
  badge.show(verdict.namedModelId ? otherModel(verdict.namedModelId, named?.id) : verdict);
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
    const save = () => proofFile(proof.id).then((content) => download(`${proof.id}.obk`, content), showError);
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
  Object.assign(maxTokens, { max: limit, value: Math.min(DEFAULT_MAX_TOKENS, Math.ceil(limit / 2)) });
  temperature.disabled = !seedKey;
  if (!seedKey) temperature.value = 0;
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
  find("#registration").replaceChildren(...models.map(option));
  showModel();
  restore();
  await refreshProofList();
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
    const settings = { temperature: Number(temperature.value), maxTokens: Number(maxTokens.value), compressed: isCompressed() };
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
find("#new").onclick = () => {
  answering?.abort();
  clear();
  showError();
  find("#question").focus();
};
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
find("#key").onsubmit = (event) => {
  event.preventDefault();
  try {
    useKey(event.target.elements.key.value.trim());
  } catch (error) {
    return showError(error);
  }
  event.target.hidden = true;
  showError();
  loadModels().catch(showError);
};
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
loadModels().catch(showError);
setInterval(() => document.visibilityState === "visible" && refreshProofList().catch(() => undefined), LIST_REFRESH_MS);
