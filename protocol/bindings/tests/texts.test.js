// Tests that the npm package gives the CLI's verdicts on texts, and what the web page of `serve` says about them.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { createVerifier, verifyResponse } from "@obelysk/verify";

const table = JSON.parse(readFileSync(process.env.OBELYSK_TEXTS, "utf8"));
// Node takes a `.js` file outside a package for CommonJS, so import the page's module from its text.
const page = await import(`data:text/javascript;base64,${readFileSync(join(process.env.OBELYSK_PAGE, "verdict.js"), "base64")}`);

const verifierFor = async (folder) => (await createVerifier(readFileSync(join(folder, "registered.obr")))).withFiles(folder);
const camelCase = (object) =>
  Object.fromEntries(Object.entries(object).map(([key, value]) => [key.replace(/_(.)/g, (_, letter) => letter.toUpperCase()), value]));
// The last digits of a logarithm depend on the platform.
const rounded = (value) => JSON.parse(JSON.stringify(value, (_, number) => (typeof number === "number" ? Number(number.toFixed(6)) : number)));
const rowNamed = (name) => table.find((row) => row.name === name);

for (const row of table) {
  test(row.name, async () => {
    const verifier = await verifierFor(row.folder);
    const verify = () => verifier.verify(readFileSync(row.proof), { ...camelCase(row.options), strict: false });
    if (row.unusable) return assert.throws(verify, { name: "Error", message: new RegExp(row.unusable) });
    if (row.reason) return assert.throws(verify, { name: "Rejected", message: row.reason, inexact: row.reason.includes("tolerance") });
    const { texts, sequences, warningCodes, scores, decoding } = verify();
    assert.deepEqual(decoding, row.decoding.map(camelCase));
    // The CLI leaves out the scores of plain exact answers.
    if (row.scores) assert.deepEqual(rounded(scores.map(({ exact, ...score }) => score)), rounded(row.scores.map(camelCase)));
    else assert.ok(scores.every((score) => score.exact));
    assert.deepEqual(texts.map(({ prompt, completion, end }) => ({ prompt, completion, end })), row.texts);
    assert.deepEqual(texts.map(({ pieces }) => pieces.length), sequences.map(([, completion]) => completion));
    assert.deepEqual(warningCodes.toSorted(), row.warning_codes);
  });
}

test("a verdict's decoding is also the options that require it, without the tokenizer", async () => {
  const { folder, proof, options: { temperature, seed }, decoding } = rowNamed("penalties");
  const verifier = await createVerifier(readFileSync(join(folder, "registered.obr")));
  const verify = (change) => verifier.verify(readFileSync(proof), { temperature, seed, strict: false, ...camelCase(decoding[0]), ...change });
  assert.deepEqual(verify().decoding, decoding.map(camelCase));
  assert.throws(() => verify({ logitBias: undefined }), { name: "Rejected", message: /another `logit_bias`/ });
  for (const logitBias of [new Map([[7, -100]]), [1], { "7 scored": 1 }, { 7: "1 scored" }]) assert.throws(() => verify({ logitBias }), TypeError);
  for (const change of [{ logitBias: { 7: NaN } }, { logitBias: { [2 ** 32]: 1 } }, { minP: 2 }]) assert.throws(() => verify(change), { name: "Error" });
});

test("messages are read as the server reads them", async () => {
  const { folder, proof, options, texts } = rowNamed("true chat");
  const messages = options.messages.map(({ role, content }) => ({ role: role.replace("system", "developer"), content: [{ type: "text", text: content }], refusal: null }));
  assert.equal((await verifierFor(folder)).verify(readFileSync(proof), { messages, strict: false }).texts[0].prompt, texts[0].prompt);
});

test("a misspelt option or a missing text does not skip a comparison", async () => {
  const { folder, proof } = rowNamed("true chat");
  const verifier = await verifierFor(folder);
  for (const options of [{ completoin: "a" }, { completion: undefined }, { prompt: null }]) {
    assert.throws(() => verifier.verify(readFileSync(proof), options), TypeError);
  }
  assert.throws(() => verifier.verify(readFileSync(proof), { completion: 5 }), { name: "Error" });
});

test("no missing or false value switches a check off", async () => {
  const { folder, proof } = rowNamed("true chat");
  const bytes = readFileSync(proof);
  const invalid = [{ seedSignature: "00" }, { hidden: "false" }, { drawn: "false" }, { temperature: 1, seed: null }, { drawn: true, seed: undefined }];
  invalid.push({ ended: 0 }, { ended: null }, new Map([["prompt", "a"]]), Promise.resolve({}), null, false);
  for (const verifier of [await createVerifier(readFileSync(join(folder, "registered.obr"))), await verifierFor(folder)]) {
    const verify = (options) => verifier.verify(bytes, { weightsChecked: true, ...options });
    verify({ modelId: verifier.modelId.toUpperCase(), temperature: undefined, seed: undefined, hidden: undefined });
    assert.throws(() => verify({ modelId: "0".repeat(64) }), { name: "Rejected" });
    assert.throws(() => verifier.verify(bytes, Object.create({ weightsChecked: true, completion: "another answer" })));
    for (const options of invalid) assert.throws(() => verifier.verify(bytes, options), TypeError);
    for (const name of ["prompt", "messages", "completion", "text", "modelId"]) {
      for (const value of [undefined, null, false, 0, "", []]) assert.throws(() => verify({ [name]: value }), Error, `${name}: ${value}`);
    }
  }
});

/** Returns the function that the page's worker provides, and the turn of a chat that shows this row's texts. */
async function pageOf(name, { proof = rowNamed(name).proof, weightsChecked = true } = {}) {
  const { folder, options } = rowNamed(name);
  const verifier = await verifierFor(folder);
  const bytes = readFileSync(proof);
  const verify = async (options, exchange) => {
    try {
      const accepted = exchange
        ? await verifyResponse(exchange.request, exchange.chunks, exchange.modelId, { ...options, strict: false, weightsChecked, files: folder, proofs: [bytes] })
        : verifier.verify(bytes, { ...options, strict: false, weightsChecked });
      return { accepted: { ...accepted, seconds: 0 } };
    } catch (error) {
      return { reason: error.message, judged: error.name === "Rejected", inexact: error.inexact };
    }
  };
  const request = { model: "toy", messages: options.messages, max_tokens: options.max_tokens };
  return { verify, turn: { request, modelId: verifier.modelId, ...streamOf(options.completion) } };
}

/** Returns the part of a turn that delivers this text. */
function streamOf(content, stopped = false) {
  const choices = [{ index: 0, delta: { role: "assistant", content }, finish_reason: stopped ? null : "length" }];
  return { stopped, chunks: [{ id: `chatcmpl-${"0".repeat(32)}`, object: "chat.completion.chunk", created: 0, model: "toy", choices }] };
}

const shownText = ({ spans }) => spans.map((span) => span.text).join("");

test("the page accepts a true text, and rejects a changed one", async () => {
  const { verify, turn } = await pageOf("with its limit");
  const verdict = await page.judgeTurn(verify, turn, 0);
  assert.equal(`${verdict.tone} ${verdict.label}`, "verified ✓ Verified in your browser");
  const text = page.textOf(turn.chunks);
  assert.equal(shownText(verdict), text);
  assert.ok(verdict.spans.every((span) => !span.title));
  assert.match(verdict.note, /cut off/);
  for (const change of [
    streamOf(`${text}!`),
    streamOf(text.slice(0, -1)),
    streamOf(`${text}!`, true),
    { request: { ...turn.request, messages: turn.request.messages.slice(1) } },
    { request: { ...turn.request, temperature: 0.5, seed: 1 } },
    // This answer is in the proof, but for another prompt.
    streamOf(rowNamed("true second sequence").options.completion),
  ]) {
    assert.equal((await page.judgeTurn(verify, { ...turn, ...change }, 0)).label, "✗ Rejected", JSON.stringify(change));
  }
  assert.match((await page.judgeTurn(verify, { ...turn, ...streamOf("No") }, 0)).summary, /is "No", but the proof gives ".+"/);
  assert.equal(shownText(await page.judgeTurn(verify, { ...turn, ...streamOf(text[0], true) }, 0)), text[0]);
});

test("the page does not call an answer verified if another could have passed", async () => {
  for (const { verify, turn } of [await pageOf("true chat"), await pageOf("with its limit", { weightsChecked: false })]) {
    const { tone, label } = await page.judgeTurn(verify, turn, 0);
    assert.equal(`${tone} ${label}`, "caution Not verified: a valid proof, with 1 warning");
  }
});

test("the page gives no verdict with a tokenizer that the model id does not cover", async () => {
  const { verify, turn } = await pageOf("other-tokenizer.json");
  assert.equal((await page.judgeTurn(verify, turn, 0)).label, "Not verified");
});

test("the page needs the user's tolerance for a served answer, and marks its tokens", async () => {
  const { verify, turn } = await pageOf("within the tolerance");
  assert.equal((await page.judgeTurn(verify, turn, 0)).label, "✗ Outside your tolerance");
  assert.equal((await page.judgeFile(verify, 0)).label, "Not verified: outside your tolerance");
  const verdict = await page.judgeTurn(verify, turn, 10);
  assert.match(verdict.label, /^✓ Verified within tolerance 10/);
  assert.equal(shownText(verdict), "é");
  // Both tokens of the character are marked on it.
  assert.match(verdict.spans[0].title, /^the model prefers ".*" by [\d.]+; the model prefers/s);
});

test("the page shows a proof file as text", async () => {
  const { verify } = await pageOf("nothing expected");
  const { tone, sequences } = await page.judgeFile(verify, 0);
  assert.equal(tone, "verified");
  const texts = sequences.map((sequence) => ({ prompt: sequence.prompt, completion: shownText(sequence), end: "cut_off" }));
  assert.deepEqual(texts, rowNamed("nothing expected").texts);
});

test("the page does not reject a proof file that it cannot judge", async () => {
  const golden = join(process.env.OBELYSK_PAGE, "../../../tests/golden");
  const { verify } = await pageOf("nothing expected", { proof: join(golden, "schema-1/p.obk") });
  const { tone, label } = await page.judgeFile(verify, 0);
  assert.deepEqual({ tone, label }, { tone: "caution", label: "Not verified: needs its request" });
  assert.equal((await page.judgeFile((await pageOf("penalties")).verify, 0)).label, "Not verified");
  const other = await pageOf("nothing expected", { proof: join(golden, "b880065/proofs/decoder-1.obk") });
  const verdict = await page.judgeFile(async (options) => ({ ...(await other.verify(options)), namedModelId: "ab" }), 0);
  assert.deepEqual([verdict.tone, verdict.namedModelId], ["caution", "ab"]);
});

test("the page does not call a scored text an answer", async () => {
  const { verify } = await pageOf("scored");
  const { tone, label, sequences } = await page.judgeFile(verify, 0);
  // The last mark stands for the end token, which was not the model's choice either.
  assert.equal(shownText(sequences[0]), "né, ok. No ∎");
  assert.deepEqual({ tone, label }, { tone: "caution", label: "Scored text, not the model's answer" });
});
