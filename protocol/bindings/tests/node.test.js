// Tests that the npm package gives the CLI's verdict on every proof in the table, and recovers from bad input.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { Rejected, createVerifier, knownModels } from "@obelysk/verify";

const table = JSON.parse(readFileSync(process.env.OBELYSK_TABLE, "utf8"));
const verifiers = new Map();

function verifierFor(registration) {
  if (!verifiers.has(registration)) verifiers.set(registration, createVerifier(readFileSync(registration)));
  return verifiers.get(registration);
}

for (const { name, registration, proof, options: { weights_checked: weightsChecked, ...options }, verdict } of table) {
  test(name, async () => {
    const verifier = await verifierFor(registration);
    const hidden = verdict.ids?.includes(-1);
    if (hidden) assert.throws(() => verifier.verify(readFileSync(proof), options), /hides a prompt/);
    const verify = () => verifier.verify(readFileSync(proof), { ...options, hidden, weightsChecked, strict: false });
    if (verdict.reason !== undefined) {
      const outdated = "the verdict differs from the CLI's: rebuild the module with protocol/bindings/build module";
      assert.throws(verify, (error) => {
        assert.equal(error.message, verdict.reason, outdated);
        return error instanceof Rejected;
      });
      return;
    }
    if (options.drawn) assert.throws(() => verifier.verify(readFileSync(proof)), /^Rejected: the proof is valid, but an answer was sampled/);
    const { securityBits, modelId, output, scores, ...rest } = verify();
    assert.equal(scores.length, rest.sequences.length);
    const { security_bits: bits, model_id: id, warning_codes: warningCodes, ...expected } = verdict;
    assert.ok(Math.abs(securityBits - bits) < 1e-9, `${securityBits} and ${bits} bits`);
    assert.equal(modelId, id);
    assert.equal(verifier.modelId === id, !name.startsWith("older proof"));
    assert.equal(output.length > 0, expected.sequences.length === 0);
    assert.deepEqual(rest, { ...expected, warningCodes });
    const verifyStrictly = (allow) => verifier.verify(readFileSync(proof), { ...options, hidden, weightsChecked, allow });
    // These two options allow their own codes.
    const risks = warningCodes.filter((code) => !{ hidden_prompt: hidden, server_seed: options.drawn }[code]);
    if (risks.length > 0) assert.throws(() => verifyStrictly(risks.slice(1)), { name: "Rejected", warningCodes: [risks[0]] });
    verifyStrictly(risks);
    assert.deepEqual(verifier.inspect(readFileSync(proof)).ids, rest.ids);
  });
}

test("an invalid registration gives an error that names it", async () => {
  await assert.rejects(createVerifier(new Uint8Array(0)), /^Error: registration file: /);
  await assert.rejects(createVerifier("registered.obr"), TypeError);
});

test("invalid options are an error, not a verdict", async () => {
  const verifier = await verifierFor(table[0].registration);
  const proof = readFileSync(table[0].proof);
  for (const options of [{ seed: 5 }, { temperature: 3 }, { temperature: 1, seed: -1 }, { temperature: 1, drawn: true }, { tolerance: -1 }, { tolerance: NaN }, { topK: 5 }, { minP: 0.1 }, { presencePenalty: 3 }]) {
    assert.throws(() => verifier.verify(proof, options), { name: "Error" });
  }
  for (const options of [{ weightsChecked: "false" }, { temperature: "1 weights_checked" }, { scored: "false" }, { tolerance: "1" }, { prompt: "Hi" }, { strict: undefined }, { allow: ["tolerance scored"] }, { modelId: "smollm2 scored" }]) {
    assert.throws(() => verifier.verify(proof, options), TypeError);
  }
});

test("a known name stands for its ids", async () => {
  assert.match((await knownModels()).find(({ preset }) => preset === "smollm2").modelId, /^[0-9a-f]{64}$/);
  const verifier = await verifierFor(table[0].registration);
  assert.throws(() => verifier.verify(readFileSync(table[0].proof), { modelId: "smollm2" }), { name: "Rejected", message: /is of model/ });
  assert.throws(() => verifier.verify(readFileSync(table[0].proof), { modelId: "no-such-model" }), { name: "Error" });
});

// A mock module with the same exports: `obelysk_verify_with_options` traps, and the others return `{}`.
const TRAPS =
  "AGFzbQEAAAABGwRgAX8Bf2ACf38AYAJ/fwF/YAZ/f39/f38BfwMGBQABAgIDBQMBAAEHbAYGbWVtb3J5AgAQb2JlbHlza19hbGxvY2F0ZQAADG9iZWx5c2tfZnJlZQAB" +
  "DW9iZWx5c2tfbW9kZWwAAg9vYmVseXNrX2luc3BlY3QAAxtvYmVseXNrX3ZlcmlmeV93aXRoX29wdGlvbnMABAoYBQUAQcAACwIACwQAQQgLBABBCAsDAAALCwwBAEEICwYCAAAAe30=";

test("a trap is an error, and the verifier recovers", async () => {
  const verifier = await createVerifier(new Uint8Array(1), WebAssembly.compile(Buffer.from(TRAPS, "base64")));
  const crashed = (error) => /^the verifier crashed, so nothing is proved: unreachable/.test(error.message) && !(error instanceof Rejected);
  assert.throws(() => verifier.verify(new Uint8Array(1)), crashed);
  assert.deepEqual(verifier.inspect(new Uint8Array(1)), {});
  assert.throws(() => verifier.verify(new Uint8Array(1)), crashed);
});

// Without these functions, the package would silently verify without a cache.
test("the packaged module has a cache", async () => {
  const module = await WebAssembly.compile(readFileSync(new URL("node_modules/@obelysk/verify/obelysk_verify.wasm", import.meta.url)));
  const names = WebAssembly.Module.exports(module).map(({ name }) => name);
  for (const name of ["obelysk_cache_new", "obelysk_verify_with_cache"]) assert.ok(names.includes(name), name);
});

test("input too large for memory is an error, and the verifier recovers", async () => {
  const { registration, proof, verdict } = table.find(({ verdict }) => verdict.reason === undefined && !verdict.sampling.some(Boolean) && !verdict.ids.includes(-1));
  const verifier = await createVerifier(readFileSync(registration));
  // The failure also discards the cache that these calls create.
  for (let call = 0; call < 3; call++) assert.equal(verifier.verify(readFileSync(proof), { strict: false }).digest, verdict.digest);
  assert.throws(() => verifier.verify(new ArrayBuffer(2 ** 31)), /no memory for 2147483648 bytes/);
  assert.throws(() => verifier.verify("p.obk"), TypeError);
  assert.equal(verifier.verify(readFileSync(proof), { strict: false }).digest, verdict.digest);
});
