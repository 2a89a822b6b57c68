// Decides what the page says about a proof. This file does not touch the document, so that tests can run it in Node.
//
// A verdict has a `tone` (verified, qualified, caution, failed or pending), the badge's `label`, a `summary` sentence and a list of `facts`.
// `verify(options, exchange)` verifies the proof, and with `exchange` a whole response.
// It returns `{ accepted }` or `{ reason, judged, inexact, namedModelId }`, where the id is that of another model.

/** The verifier rejects a response that is dated further from `sentAt`. */
const MAX_SKEW_S = 300;

/** A verdict that says nothing about the answer yet. */
export const pending = (label, summary) => ({ tone: "pending", label, summary, facts: [] });

/** The verdict when the answer could be neither accepted nor rejected. */
export const unverified = (reason) => ({ tone: "caution", label: "Not verified", summary: sentence(reason), facts: [], isUnverified: true });

/** The verdict on a proof of another model than the chosen one. `name` is its name, if this server has it. */
export function otherModel(modelId, name) {
  const summary = name ? `Choose the model ${name} to check this proof.` : "This server does not have the model that the proof names, so it cannot be checked here.";
  return { tone: "caution", label: "Not verified: for another model", summary, facts: [{ name: "Named model id", value: modelId }] };
}

/** Adds the server's name for the model to a verdict that states a model id. */
export function withModelName(verdict, name) {
  const at = verdict.facts.findIndex((fact) => fact.name === "Model id");
  if (at < 0) return verdict;
  const facts = verdict.facts.toSpliced(at, 0, { name: "Model", value: `${name}, as this server names it` });
  return { ...verdict, facts, model: `${name} · ${verdict.facts[at].value.slice(0, 8)}` };
}

const sentence = (text) => `${text.replace(/^the /, "The ").replace(/\.$/, "")}.`;
const count = (number, noun) => `${number} ${noun}${number === 1 ? "" : "s"}`;

/** Returns the answer in a stream's chunks. */
export const textOf = (chunks) => chunks.map(({ choices: [choice] }) => choice?.delta?.content ?? choice?.text ?? "").join("");

/** Returns the reasoning in a stream's chunks. */
export const reasoningOf = (chunks) => chunks.map(({ choices: [choice] }) => choice?.delta?.reasoning_content ?? "").join("");

/**
 * Verifies one turn of the chat.
 * @param turn the `request` that this page sent to `modelId` at `sentAt`, the `chunks` that it received, and whether they `stopped` early.
 *   If a compressed proof was wanted and there is none, `notCompressed` has the reason.
 * @param tolerance the user's choice
 */
export async function judgeTurn(verify, { request, chunks, modelId, sentAt, stopped, notCompressed }, tolerance) {
  // A wrong clock is no reason to reject an answer. Without `sentAt`, a date in the prompt gives a warning.
  const time = Math.abs(sentAt - chunks[0]?.created) < MAX_SKEW_S ? { sentAt } : {};
  const result = await verify({ tolerance, ...time, unfinished: stopped }, { request, chunks, modelId });
  if (!result.accepted) return refusal(result);
  const { accepted } = result;
  const [choice] = accepted.choices;
  const text = textOf(chunks);
  const drawn = choice.seed === null ? null : { temperature: request.temperature, seed: choice.seed };
  const answer = (!choice.exact && (await markedAnswer(verify, choice.sequence, text, tolerance))) || {
    spans: [{ text }],
    facts: decodingFacts(choice.promptTokens, choice.completionTokens, drawn),
  };
  const isCutOff = chunks.some(({ choices }) => choices[0]?.finish_reason === "length");
  const wasThinking = !text.trim() && Boolean(reasoningOf(chunks).trim());
  const note = isCutOff ? (wasThinking ? STILL_THINKING : END_NOTES.cut_off) : undefined;
  const details = { facts: [...answer.facts, ...proofFacts({ ...accepted, derivation: choice.derivation, notCompressed })], spans: answer.spans, note };
  const caution = (label, summary) => ({ tone: "caution", label: `Valid proof, ${label}`, summary, ...details });
  if (accepted.waived.length > 0) {
    const names = accepted.waived.join(", ");
    return caution(`but the server ignored ${names}`, `The model gives this text, but not with the ${names} that you asked for.`);
  }
  if (choice.serverChoseSampling) return caution("seed not checked", "The server could have chosen the seed or the sampling, and so this answer.");
  if (!text.trim()) return caution("but no answer", wasThinking ? "The model gives this reasoning, and no answer follows it." : "The model gives no text here.");
  const input = request.messages ? "this conversation" : "this prompt";
  const summary = choice.exact
    ? `The model gives exactly this text for ${input}.`
    : `Each token is the model's first choice for ${input}, or within your tolerance of it.`;
  return { ...acceptance(accepted, choice.exact, tolerance), summary, ...details };
}

/** Describes the gaps of a verified answer, and marks them in its text unless reasoning or special tokens come between. */
async function markedAnswer(verify, sequence, text, tolerance) {
  const { accepted } = await verify({ drawn: true, sequence, tolerance });
  if (!accepted) return undefined;
  const { spans, facts } = describeSequence(accepted, sequence, text.length);
  return { spans: accepted.texts[sequence].completion.startsWith(text) ? spans : [{ text }], facts };
}

/** Verifies a proof file about which nothing is expected, and returns its verdict with the texts of its `sequences`. */
export async function judgeFile(verify, tolerance) {
  const options = { drawn: true, hidden: true, tolerance };
  const result = await verify(options);
  // A text that is not the model's answer may still come with proved log-probabilities.
  const { accepted } = result.inexact ? await verify({ ...options, scored: true }) : result;
  if (!accepted && result.namedModelId) return { ...otherModel(result.namedModelId), namedModelId: result.namedModelId };
  // The verifier refuses such a file without judging it, and names the function that can.
  if (!accepted && result.reason.includes("`verify_response`")) return { ...unverified(result.reason), label: "Not verified: needs its request" };
  if (!accepted && /another (top-k or top-p|`\w+` than expected)/.test(result.reason)) return unverified(`${result.reason}: check it with obelysk verify`);
  if (!accepted && result.inexact) {
    // A file does not say whether it covers a conversation, in which the model did not write the messages between its answers.
    const summary = "The proof is valid, but has text that is not the model's own choice. It is a false answer, or a whole conversation, which needs its requests.";
    return { tone: "caution", label: "Not verified: outside your tolerance", summary, facts: [{ name: "Reason", value: result.reason }] };
  }
  if (!accepted) return refusal(result);
  if (accepted.sequences.length === 0) {
    const summary = "The proof states the encoder's output for the text below.";
    return { ...acceptance(accepted, true), summary, facts: proofFacts(accepted), sequences: [describePrompt(accepted.texts[0])] };
  }
  const sequences = accepted.texts.map((texts, index) => {
    const answer = describeSequence(accepted, index, Infinity);
    const { prompt, note } = describePrompt(texts);
    return { ...answer, prompt, note: [note, answer.note].filter(Boolean).join(" ") };
  });
  const exact = sequences.every((sequence) => sequence.exact);
  const numbered = (facts, index) => facts.map(({ name, value }) => ({ name: sequences.length > 1 ? `${name}, answer ${index + 1}` : name, value }));
  const facts = [...sequences.flatMap((sequence, index) => numbered(sequence.facts, index)), ...proofFacts(accepted)];
  if (result.inexact) {
    const summary = "The proof shows only how likely the model finds the texts below. The prover chose them.";
    return { tone: "caution", label: "Scored text, not the model's answer", summary, facts, sequences };
  }
  const summary = "The texts below were decoded from the proof, with the tokenizer that the model id covers. The prover chose the prompts.";
  return { ...acceptance(accepted, exact, tolerance), summary, facts, sequences };
}

/** A warning that the user has not accepted, with a tolerance or by stopping the answer, means that another text could have passed. */
function acceptance({ warnings, warningCodes }, exact, tolerance) {
  const withWarnings = `with ${count(warnings.length, "warning")}`;
  if (warningCodes.some((code) => !["tolerance", "unfinished_stream"].includes(code))) return { tone: "caution", label: `Not verified: a valid proof, ${withWarnings}` };
  const label = exact ? "✓ Verified" : `✓ Verified within tolerance ${tolerance}`;
  if (warnings.length === 0) return { tone: "verified", label: `${label} in your browser` };
  return { tone: "qualified", label: `${label}, ${withWarnings}` };
}

function refusal({ reason, judged, inexact }) {
  if (!judged) return unverified(reason);
  if (!inexact) return { tone: "failed", label: "✗ Rejected", summary: sentence(reason), facts: [] };
  const summary = "The proof is valid, but an answer in it is further from the model's own choices than your tolerance allows.";
  return { tone: "failed", label: "✗ Outside your tolerance", summary, facts: [{ name: "Reason", value: reason }] };
}

function describePrompt({ prompt, exact }) {
  if (prompt === null) return { prompt: "", note: "The proof hides the prompt." };
  return { prompt, note: exact ? undefined : "The prompt's tokens are not those that this text normally gives, which can change the answer." };
}

const STILL_THINKING = "The model was still thinking at the token limit. Raise “Max tokens”, and ask again.";
const END_NOTES = {
  cut_off: "The answer was cut off before the model ended it.",
  goes_on: "The answer continues after the model ended it.",
};

/** Describes a completion, and splits its first `length` characters into spans. A span with a `title` was not the model's first choice. */
function describeSequence({ texts, scores, sequences, sampling, tokenTexts }, index, length) {
  const { pieces, end, completion } = texts[index];
  const score = scores[index];
  const spans = [];
  const differences = [];
  let offset = 0;
  let titles = [];
  pieces.forEach((piece, position) => {
    const { id, choice, gap } = score.tokens[position];
    if (choice !== id) {
      const title = `the model prefers ${JSON.stringify(tokenTexts[choice])} by ${gap.toFixed(3)}`;
      differences.push(`${piece ? JSON.stringify(piece) : `token ${position + 1}`}: ${title}`);
      titles.push(title);
    }
    // A token that ends inside a character has no text, so its mark goes to the token that completes the character.
    if (!piece) return;
    if (offset < length) spans.push({ text: piece.slice(0, length - offset), title: titles.join("; ") });
    offset += piece.length;
    titles = [];
  });
  // The end token has no text to mark.
  if (titles.length && offset <= length) spans.push({ text: " ∎", title: `the answer ends here, but ${titles.join("; ")}` });
  const facts = decodingFacts(...sequences[index], sampling[index]);
  if (!score.exact) {
    facts.push(
      { name: "Gaps", value: `largest ${score.largestGap.toFixed(3)}, sum ${score.gapSum.toFixed(3)} nats` },
      { name: "Not first choice", value: differences.join("\n") },
    );
  }
  if (score.perplexity !== null) facts.push({ name: "Perplexity", value: score.perplexity.toFixed(3) });
  return { exact: score.exact, spans, facts, note: completion === null ? "The proof hides the answer." : END_NOTES[end] };
}

function decodingFacts(promptTokens, completionTokens, drawn) {
  return [
    { name: "Tokens", value: `${promptTokens} in the prompt, ${completionTokens} in the answer` },
    { name: "Decoding", value: drawn ? `sampled at temperature ${drawn.temperature} with seed ${drawn.seed}` : "greedy" },
  ];
}

function proofFacts({ warnings, modelId, securityBits, seconds, proofBytes, derivation, notCompressed }) {
  const form = derivation ? `, compressed with derivation ${derivation}` : "";
  return [
    ...warnings.map((value) => ({ name: "Warning", value })),
    { name: "Model id", value: modelId },
    ...(proofBytes ? [{ name: "Proof", value: `${(proofBytes / 1e6).toFixed(2)} MB${form}` }] : []),
    ...(notCompressed ? [{ name: "Not compressed", value: sentence(notCompressed) }] : []),
    { name: "Security", value: `${securityBits.toFixed(1)} bits, verified in ${seconds.toFixed(2)} s` },
  ];
}
