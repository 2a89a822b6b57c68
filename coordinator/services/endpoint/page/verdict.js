// Decides what the page says about a proof. This file does not touch the document, so that tests can run it in Node.
//
// A verdict has a `tone` (verified, caution, failed or pending), the badge's `label`, a `summary` sentence and a list of `facts`.
// `verify(options)` verifies the proof, and returns `{ accepted }` or `{ reason, judged, inexact }`.

/** A verdict that says nothing about the answer yet. */
export const pending = (label, summary) => ({ tone: "pending", label, summary, facts: [] });

/** The verdict when the answer could be neither accepted nor rejected. */
export const unverified = (reason) => ({ tone: "caution", label: "Not verified", summary: sentence(reason), facts: [] });

const sentence = (text) => `${text.replace(/^the /, "The ").replace(/\.$/, "")}.`;
const count = (number, noun) => `${number} ${noun}${number === 1 ? "" : "s"}`;

/**
 * Verifies that a proof is for one turn of the chat.
 * @param turn what this page sent (`input`, `sampling`) and what it shows (`text`, `stopped`)
 * @param sequence the answer's index in the proof. This alone comes from the server, and a false one fails the comparison.
 * @param tolerance the user's choice
 */
export async function judgeTurn(verify, turn, sequence, tolerance) {
  const { temperature, seed } = turn.sampling ?? {};
  // The server may have generated more tokens before it noticed a stop.
  const completion = turn.stopped ? {} : { completion: turn.text };
  const options = { ...turn.input, sequence, temperature, ...(seed === undefined ? {} : { seed }), tolerance };
  const index = sequence ?? 0;
  const result = await verify({ ...options, ...completion });
  if (!result.accepted) {
    // If only the text differs, show what the model said instead.
    const otherText = result.judged && !result.inexact && !turn.stopped && (await verify(options)).accepted;
    return otherText ? { ...refusal(result), facts: [{ name: "Proved text", value: otherText.texts[index].completion }] } : refusal(result);
  }
  const { accepted } = result;
  if (turn.stopped && !accepted.texts[index].completion.startsWith(turn.text)) {
    return refusal({ judged: true, reason: "the proof is valid, but its completion does not begin with the text shown" });
  }
  const answer = describeSequence(accepted, index, turn.stopped ? turn.text.length : Infinity);
  const input = turn.input.messages ? "this conversation" : "this prompt";
  const summary = answer.exact
    ? `The model gives exactly this text for ${input}.`
    : `Each token is the model's first choice for ${input}, or within your tolerance of it. The others are marked.`;
  const seedCheck = turn.sampling && seed === undefined ? [uncheckedSeed(turn, accepted.modelId, index)] : [];
  const facts = [...answer.facts, ...seedCheck, ...proofFacts(accepted)];
  if (seedCheck.length) {
    const doubt = "The server could have tried many seeds and chosen this answer.";
    return { tone: "caution", label: "Valid proof, seed not checked", summary: doubt, facts, spans: answer.spans, note: answer.note };
  }
  return { ...acceptance(accepted, answer.exact, tolerance), summary, facts, spans: answer.spans, note: turn.stopped ? undefined : answer.note };
}

/** Verifies a proof file about which nothing is expected, and returns its verdict with the texts of its `sequences`. */
export async function judgeFile(verify, tolerance) {
  const options = { drawn: true, hidden: true, tolerance };
  const result = await verify(options);
  // A text that is not the model's answer may still come with proved log-probabilities.
  const { accepted } = result.inexact ? await verify({ ...options, scored: true }) : result;
  if (!accepted && result.reason.includes("another top-k or top-p")) return unverified(`${result.reason}: check it with obelysk verify`);
  if (!accepted) return refusal(result);
  if (accepted.sequences.length === 0) {
    const summary = "The proof states the model's embedding of the text below.";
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

function acceptance({ warnings }, exact, tolerance) {
  const label = exact ? "✓ Verified" : `✓ Verified within tolerance ${tolerance}`;
  return { tone: "verified", label: warnings.length ? `${label} · ${count(warnings.length, "warning")}` : `${label} in your browser` };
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
  const drawn = sampling[index];
  const [promptTokens, completionTokens] = sequences[index];
  const facts = [
    { name: "Tokens", value: `${promptTokens} in the prompt, ${completionTokens} in the answer` },
    { name: "Decoding", value: drawn ? `sampled at temperature ${drawn.temperature} with seed ${drawn.seed}` : "greedy" },
  ];
  if (!score.exact) {
    facts.push(
      { name: "Gaps", value: `largest ${score.largestGap.toFixed(3)}, sum ${score.gapSum.toFixed(3)} nats` },
      { name: "Not first choice", value: differences.join("\n") },
    );
  }
  if (score.perplexity !== null) facts.push({ name: "Perplexity", value: score.perplexity.toFixed(3) });
  return { exact: score.exact, spans, facts, note: completion === null ? "The proof hides the answer." : END_NOTES[end] };
}

function proofFacts({ warnings, modelId, securityBits, seconds }) {
  return [
    ...warnings.map((value) => ({ name: "Warning", value })),
    { name: "Model id", value: modelId },
    { name: "Security", value: `${securityBits.toFixed(1)} bits, verified in ${seconds.toFixed(2)} s` },
  ];
}

/** Shows how to check a seed that the server derived from a nonce, because the page cannot verify a BLS signature. */
function uncheckedSeed({ sampling: { temperature, seed_key: key, seed_nonce: nonce }, seedSignature }, modelId, sequence) {
  const options = `--model-id ${modelId} --sequence ${sequence} --temperature ${temperature} --seed-key ${key} --seed-nonce ${nonce}`;
  const remedy = seedSignature ? ` Run obelysk verify with your prompt and ${options} --seed-signature ${seedSignature}` : "";
  return { name: "Seed", value: `Not checked in this browser.${remedy}` };
}
