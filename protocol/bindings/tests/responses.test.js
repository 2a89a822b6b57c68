// Tests that `verifyResponse` and the web page give the CLI's verdicts, and that a bad server gives an error.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";
import { createVerifier, verifyReceipt, verifyResponse } from "@obelysk/verify";

const camelKey = (key) => key.replace(/_(.)/g, (_, letter) => letter.toUpperCase());
const camelCase = (object) => Object.fromEntries(Object.entries(object).map(([key, value]) => [camelKey(key), value]));
const camelChoice = (choice) => ({ ...camelCase(choice), message: camelCase(choice.message) });
const { folder, modelId, logKey, rows } = camelCase(JSON.parse(readFileSync(process.env.OBELYSK_RESPONSES, "utf8")));
const servers = JSON.parse(process.env.OBELYSK_SERVERS);
const page = await import(`data:text/javascript;base64,${readFileSync(join(process.env.OBELYSK_PAGE, "verdict.js"), "base64")}`);

function verify({ request, response, proofs, options }, more = {}) {
  const evidence = { files: folder, proofs: proofs.map((proof) => readFileSync(proof)), weightsChecked: true };
  return verifyResponse(request, response, modelId, { ...evidence, ...camelCase(options), ...more });
}

for (const row of rows) {
  test(row.name, async () => {
    const { accepted, reason, securityBits, ...verdict } = camelCase(row.verdict);
    if (row.code === 2) return assert.rejects(verify(row), { name: "Error", message: new RegExp(row.says) });
    if (!accepted) return assert.rejects(verify(row), { name: "Rejected", message: reason, inexact: reason.includes("tolerance") });
    const { securityBits: bits, ...found } = await verify(row);
    assert.ok(Math.abs(bits - securityBits) < 1e-9);
    assert.deepEqual(found, { ...verdict, choices: verdict.choices.map(camelChoice) });
  });
}

for (const row of rows.filter(({ request, response }) => Array.isArray(response) && !request.input)) {
  test(`the page on ${row.name}`, async () => {
    const worker = (options, { request, chunks }) =>
      verify({ proofs: row.proofs, request, response: chunks, options: { ...options, strict: false } }).then(
        (accepted) => ({ accepted: { ...accepted, seconds: 0 } }),
        (error) => ({ reason: error.message, judged: error.name === "Rejected" }),
      );
    const turn = { request: row.request, chunks: row.response, modelId, stopped: row.options.unfinished === true };
    const { tone, label, facts } = await page.judgeTurn(worker, turn, 0);
    // The exit codes stand for accepted, rejected and no verdict.
    if (row.code > 0) assert.equal(tone, ["failed", "caution"][row.code - 1]);
    else if (row.verdict.waived.length > 0) assert.equal(`${tone}: ${label}`, "caution: Valid proof, but the server ignored temperature");
    else if (!row.verdict.choices[0].message.content?.trim()) assert.equal(`${tone}: ${label}`, "caution: Valid proof, but no answer");
    else if (row.verdict.warnings.length > 0) assert.equal(tone, row.options.unfinished ? "qualified" : "caution");
    else assert.equal(tone, "verified");
    assert.deepEqual(facts.filter(({ name }) => name === "Warning").map(({ value }) => value), row.verdict.warnings ?? []);
  });
}

test("a receipt verifies alone, and only for its own response", async () => {
  const { request, response, verdict } = rows.find(({ name }) => name === "call");
  const signed = await verifyReceipt(request, response, logKey, { modelId });
  assert.deepEqual(signed.choices[0].message, camelChoice(verdict.choices[0]).message);
  await assert.rejects(verifyReceipt(request, JSON.stringify(response).replace("now", "later"), logKey), { name: "Rejected" });
  await assert.rejects(verifyReceipt(request, response, logKey, { modelId: "smollm2" }), { name: "Rejected" });
  await assert.rejects(verifyReceipt(request, response, logKey, { modelId: undefined }), TypeError);
  await assert.rejects(verifyReceipt(request, response, undefined), { name: "Error" });
});

test("no mistake switches a check off", async () => {
  const [row] = rows;
  for (const options of [{ sentAt: undefined }, { sentAt: Date.now }, { sentAt: NaN }, { unfinished: "false" }, { tolerance: "1" }, { logKey: undefined }, { strict: undefined }]) {
    await assert.rejects(verify(row, options), { name: "Error" });
  }
  await assert.rejects(verify(row, { sent_at: 1 }), TypeError);
  await assert.rejects(verifyResponse(row.request, row.response, modelId, Object.create({ sentAt: 1 })), { name: "Rejected" });
  for (const id of [undefined, null, false, ""]) await assert.rejects(verifyResponse(row.request, row.response, id), TypeError);
});

test("a compressed proof passes only under the caller's list or model key", async () => {
  const [stored, model] = ["served-compressed-1", "c9cbc35e/home/models/grouped"].map((name) => join(servers.golden, "..", name));
  const [proof, ordinary, keyList, saved, keyFile] = ["plain.obk", "ordinary.obk", "keys.obkl", "plain.json", "model.key"].map((name) => readFileSync(join(stored, name)));
  const [{ request, response }, key] = [JSON.parse(saved), String(keyFile).trim()];
  const verifier = await createVerifier(readFileSync(join(model, "registered.obr")));
  const whole = (options) => verifyResponse(request, response, verifier.modelId, { files: model, proofs: [proof], compressed: true, weightsChecked: true, ...options });
  const ownList = Buffer.from(keyList).fill(0, 64, 96);
  for (const options of [{ keyList, weightsChecked: true }, { keyList, key, weightsChecked: true }]) {
    assert.equal((await whole(options)).choices[0].derivation, 2);
    assert.equal(verifier.verify(proof, options).derivation, 2);
    assert.equal((await verifier.withFiles(model)).verify(proof, options).derivation, 2);
  }
  assert.equal((await whole({ key, proofs: [ordinary] })).notCompressed, "the proof is an ordinary one");
  await assert.rejects(whole({}), { name: "Error", message: /model key/ });
  await assert.rejects(whole({ key: undefined }), { name: "Error" });
  await assert.rejects(whole({ keyList: ownList, key }), { name: "Error", message: /model key/ });
  await assert.rejects(whole({ keyList: ownList }), { name: "Rejected" });
  assert.throws(() => verifier.verify(proof), { name: "Error", message: /needs its key/ });
  assert.throws(() => verifier.verify(proof, { keyList: ownList, key }), { name: "Rejected" });
  assert.throws(() => verifier.verify(ordinary, { keyList }), { name: "Rejected" });
});

test("a bad server gives an error and no verdict", async () => {
  const [request, response] = ["request.json", "response.json"].map((name) => readFileSync(join(servers.golden, name)));
  const id = JSON.parse(response).obelysk.model_id;
  for (const server of servers.honest) assert.equal((await verifyResponse(request, response, id, { server, strict: false })).modelId, id);
  for (const { server, timeout, error, message } of servers.cases) {
    await assert.rejects(verifyResponse(request, response, id, { server, timeout, maxBytes: 8 << 20 }), { name: error, message: new RegExp(message) });
  }
});

test("the modules have no path of the machine that built them", () => {
  for (const name of ["obelysk_verify.wasm", "obelysk_text.wasm"]) {
    const text = readFileSync(new URL(`./node_modules/@obelysk/verify/${name}`, import.meta.url), "latin1");
    assert.equal(text.match(/rustlib\/src|\.cargo\/|\.rustup\/|\/(home|root|Users)\//)?.[0], undefined, name);
  }
});
