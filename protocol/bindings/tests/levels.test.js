// Tests that the packages of the last release, and the present ones, verify what `serve` answers. The released packages come
// from git's history.
//
// OBELYSK names the binary, and OBELYSK_ROOT the repository. OBELYSK_LONG=1 adds the released Python package.

import assert from "node:assert/strict";
import { execFileSync, spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { appendFileSync, mkdirSync, mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { after, test } from "node:test";
import { pathToFileURL } from "node:url";
import { Recorder, verifyReceipt, verifyResponse } from "@obelysk/verify";

const { OBELYSK: program, OBELYSK_ROOT: root, OBELYSK_LONG: isLong, CI_SKIPS: skipsFile } = process.env;
/** The commit of release 0.2.2. */
const RELEASE = "23ed229c";
/** More masked tokens than earlier releases accept in an answer. */
const LONG_ANSWER = 1040;

const object = (properties, others) => ({ type: "object", properties, ...others });
const chat = (script, fields) => ({ model: "scripted", messages: [{ role: "user", content: `@${script}` }], max_tokens: 24, ...fields });
const format = (schema) => ({ response_format: { type: "json_schema", json_schema: { name: "answer", schema } } });
const TEXT = { type: "string" };
const PAY = { name: "pay", strict: true, parameters: object({ euros: { type: "integer" } }, { required: ["euros"], additionalProperties: false }) };
const STRICT_TOOL = chat("pay", { tools: [{ type: "function", function: PAY }] });
const RECOMMENDED = { temperature: 0.6, top_p: 0.95, top_k: 20, presence_penalty: 0.5 };
const REQUESTS = {
  plain: chat("talk"),
  sampled: chat("talk", { temperature: 0.7, seed: 1 }),
  strictTool: { ...STRICT_TOOL, temperature: 0.7, top_k: 64, top_p: 0.9, seed: 1 },
  openSchema: chat("contact", format(object({ name: TEXT, email: TEXT, phone: TEXT }, { required: ["name"] }))),
  longJson: chat("count", { ...format({ type: "array", items: { type: "integer" } }), max_tokens: LONG_ANSWER }),
};

const work = mkdtempSync(join(tmpdir(), "obelysk-levels-"));
after(() => rmSync(work, { recursive: true }));
const common = ["--home", join(work, "home"), "--json"];
execFileSync("python3", ["-B", join(root, "protocol/bindings/tests/levels_model.py"), join(work, "model")]);
const register = [...common, "model", "register", join(work, "model"), "--name", "scripted"];
const modelId = JSON.parse(execFileSync(program, register, { stdio: "pipe" })).model_id;

/** Starts a server that stops with the test, and returns its base URL. */
async function serve(context, ...flags) {
  const options = ["--model", "scripted", "--listen", "127.0.0.1:0", "--state", mkdtempSync(join(work, "state-")), "--max-tokens", "2048"];
  const server = spawn(program, [...common, "serve", ...options, "--prove", "requested", "--batch-wait", "1s", ...flags]);
  const ended = once(server, "close");
  context.after(() => (server.kill("SIGKILL"), ended));
  let log = "";
  server.stderr.on("data", (text) => (log += text));
  for await (const line of createInterface(server.stdout)) {
    const [address] = line.match(/http[^"]+\/v1/) ?? [];
    if (address) return address;
  }
  await ended;
  throw new Error(`the server did not start: ${log}`);
}

async function post(send, url, request) {
  const response = await send(url, { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(request) });
  const body = await response.text();
  assert.equal(response.status, 200, body);
  return JSON.parse(body);
}

/** Returns the reason why a release's packages cannot be tested, if there is one. */
function reasonToSkip(commit) {
  if (spawnSync("git", ["-C", root, "cat-file", "-e", `${commit}^{commit}`]).status === 0) return false;
  const reason = `SKIPPED: the packages of ${commit}, which this clone's history lacks`;
  console.error(reason);
  if (skipsFile) appendFileSync(skipsFile, `verifiers\t${reason}\n`);
  return reason;
}

/** Copies a path of a commit into a folder for that commit, and returns the folder. */
function extract(commit, path) {
  const folder = join(work, commit);
  mkdirSync(folder, { recursive: true });
  execFileSync("git", ["-C", root, "archive", "--output", `${folder}.tar`, commit, path]);
  execFileSync("tar", ["-xf", `${folder}.tar`, "-C", folder]);
  return folder;
}

/** Returns the `verifyResponse` of a release's Python package. */
function installPython(commit) {
  const folder = extract(commit, ".");
  const python = join(folder, "venv/bin/python");
  execFileSync("python3", ["-m", "venv", join(folder, "venv")]);
  const pins = ["--constraint", join(root, "protocol/bindings/tests/requirements.txt")];
  execFileSync(python, ["-m", "pip", "install", "--quiet", "--retries", "5", ...pins, join(folder, "protocol/bindings/python")]);
  const script = `import dataclasses, json, obelysk, sys
request, response, model_id, server = json.load(sys.stdin)
print(json.dumps(dataclasses.asdict(obelysk.verify_response(request, response, model_id, server=server, weights_checked=True, strict=True))))`;
  return (request, response, id, { server }) =>
    JSON.parse(execFileSync(python, ["-I", "-c", script], { input: JSON.stringify([request, response, id, server]) }));
}

function checkAnswers(responses) {
  const message = (name) => responses[name].choices[0].message;
  assert.deepEqual([message("plain").content, message("sampled").content], ["Ok.", "Ok."]);
  assert.deepEqual(JSON.parse(message("strictTool").tool_calls[0].function.arguments), { euros: 5 });
  assert.deepEqual(responses.strictTool.obelysk.ignored, []);
  assert.equal(message("openSchema").content, '{"name": "Al", "phone": "1", "email": "a", "age": 3}');
  assert.equal(responses.longJson.usage.completion_tokens, LONG_ANSWER);
}

/** Checks that a package accepts every response without a warning. */
async function checkVerdicts(verify, responses, server) {
  const check = async ([name, request]) => {
    const { choices } = await verify(request, responses[name], modelId, { server, weightsChecked: true, strict: true });
    assert.equal(choices[0].constrained, "response_format" in request || name === "strictTool", name);
  };
  await Promise.all(Object.entries(REQUESTS).map(check));
}

/** Checks that a recorder asks for the level, and supplies the seed, on each API. */
async function checkRecorder(server) {
  const recorder = new Recorder(modelId, { weightsChecked: true });
  const [{ content: input }] = STRICT_TOOL.messages;
  const requests = {
    "chat/completions": STRICT_TOOL,
    responses: { model: "scripted", input, tools: [{ type: "function", ...PAY }] },
    completions: { model: "scripted", prompt: "@talk" },
  };
  for (const [route, request] of Object.entries(requests)) await post(recorder.fetch, `${server}/${route}`, { ...request, ...RECOMMENDED });
  const choices = (await recorder.verify()).map((verdict) => verdict.choices[0]);
  const answers = choices.map(({ message, constrained }) => [message.toolCalls[0]?.name ?? message.content, constrained]);
  assert.deepEqual(answers, [["pay", true], ["pay", true], ["Ok.", false]]);
  const sent = recorder.exchanges.map(({ request }) => JSON.parse(new TextDecoder().decode(request)));
  const { obelysk: offer } = await (await fetch(`${server}/models/scripted`)).json();
  assert.deepEqual(sent.map((request) => request.oldest_verifier), Array(3).fill(offer.verifier_levels.at(-1)));
  assert.deepEqual(sent.map((request) => request.seed), choices.map((choice) => choice.seed));
}

test("default answers", async (context) => {
  const server = await serve(context);
  const responses = {};
  for (const [name, request] of Object.entries(REQUESTS)) responses[name] = await post(fetch, `${server}/chat/completions`, request);
  await context.test("the answers", () => checkAnswers(responses));
  const skip = reasonToSkip(RELEASE);
  await context.test("the released npm package", { skip }, async () => {
    const released = await import(pathToFileURL(join(extract(RELEASE, "protocol/bindings/npm"), "protocol/bindings/npm/node.js")));
    await checkVerdicts(released.verifyResponse, responses, server);
  });
  if (isLong) await context.test("the released Python package", { skip }, () => checkVerdicts(installPython(RELEASE), responses, server));
  await context.test("the present package", () => checkVerdicts(verifyResponse, responses, server));
  await context.test("a recorder", () => checkRecorder(server));
});

test("default sampling gets a recorder's seed, and is rejected unless the caller expects it", async (context) => {
  const server = await serve(context, "--default-sampling", "temperature=0.6,top_p=0.95");
  const defaultSampling = { temperature: 0.6, topP: 0.95 };
  const recorder = new Recorder(modelId, { weightsChecked: true, defaultSampling });
  for (const fields of [{}, { temperature: 0 }]) await post(recorder.fetch, `${server}/chat/completions`, chat("talk", fields));
  assert.deepEqual((await recorder.verify()).map(({ choices }) => choices[0].seed !== null), [true, false]);
  const [{ request, response }] = recorder.exchanges;
  for (const expected of [{}, { defaultSampling: { temperature: 0.6 } }]) {
    const verdict = verifyResponse(request, response, modelId, { server, weightsChecked: true, ...expected });
    await assert.rejects(verdict, { name: "Rejected", warningCodes: ["default_sampling"] });
  }
  const { obelysk: offer } = await (await fetch(`${server}/models/scripted`)).json();
  await verifyReceipt(request, response, offer.log_key, { defaultSampling: { temperature: 0.6, top_p: 0.95 } });
  await assert.rejects(verifyResponse(request, response, modelId, { server, defaultSampling: undefined }), { name: "Error" });
});
