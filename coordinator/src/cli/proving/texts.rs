//! Prints prompts and completions. A proof covers only token ids, so they are shown as numbers if
//! the model has no trusted tokenizer.

use crate::cli::common::output::{Out, plural};
use obelysk_endpoint::SamplingJson;
use obelysk_protocol::circuit::Sequence;
use obelysk_runtime::text::detokenizer::DecodedText;
use obelysk_runtime::text::hidden_text::is_hidden;
pub(crate) use obelysk_runtime::text::texts::{CompletionEnd, TextDecoder, split_sequences};
use obelysk_sdk::Classification;

/// Number of labels whose scores are printed. The JSON output has all.
const SHOWN_LABELS: usize = 8;

/// Prints the sequences, or an encoder's input, as text. The sequences at the indices in
/// `uncompared_seeds` are marked as sampled with a seed that was not checked.
pub(crate) fn print(
    out: &Out,
    decoder: &TextDecoder,
    ids: &[u32],
    sequences: &[Sequence],
    uncompared_seeds: &[usize],
) {
    if let Some([text, pair]) = decoder.text_pair(ids) {
        out.field("text", format_args!("{text:?}"));
        out.field(
            "text pair",
            format_args!("{pair:?} ({} tokens together)", ids.len()),
        );
    } else if sequences.is_empty() {
        decoder
            .text(ids)
            .iter()
            .for_each(|text| print_text(out, "text", ids, Some(text)));
    }
    for (index, ((prompt, completion), end)) in split_sequences(ids, sequences)
        .zip(decoder.completion_ends(ids, sequences))
        .enumerate()
    {
        let text = decoder.decode_pair(prompt, completion);
        print_text(
            out,
            "prompt",
            prompt,
            text.as_ref().map(|[prompt, _]| prompt),
        );
        print_text(
            out,
            "completion",
            completion,
            text.as_ref().map(|[_, completion]| completion),
        );
        if let Some(sampling) = sequences[index].sampling {
            let mark = if uncompared_seeds.contains(&index) {
                " (seed not compared: see the warning)"
            } else {
                ""
            };
            out.field("sampled", format_args!("{sampling}{mark}"));
        }
        match end {
            Some(CompletionEnd::Ended) => out.field(
                "end",
                format_args!(
                    "ended with an end-of-sequence token ({})",
                    format_last_token(decoder, completion)
                ),
            ),
            Some(CompletionEnd::CutOff) => {
                out.field(
                    "end",
                    format_args!(
                        "cut off after {}, before an end-of-sequence token",
                        plural(completion.len(), "token")
                    ),
                );
            }
            Some(CompletionEnd::GoesOn) => out.field(
                "end",
                "goes on after its end-of-sequence token: the tokens after it are not part of the \
                 answer",
            ),
            None => {}
        }
    }
}

/// Prints a classifier's label and scores, or a reranker's score.
pub(crate) fn print_classification(out: &Out, result: &Classification) {
    if let [score] = result.scores[..] {
        out.field("score", format_args!("{score:.5}"));
    } else {
        out.field("label", format_args!("{:?}", result.label));
        out.field("scores", format_scores(result));
    }
}

/// Formats the best labels with their scores.
pub(crate) fn format_scores(result: &Classification) -> String {
    let mut scores: Vec<_> = result.labels.iter().zip(&result.scores).collect();
    scores.sort_by(|a, b| b.1.total_cmp(a.1));
    let best = scores.iter().take(SHOWN_LABELS);
    let mut shown: Vec<_> = best
        .map(|(label, score)| format!("{label:?} {score:.5}"))
        .collect();
    shown.extend((scores.len() > SHOWN_LABELS).then(|| "…".to_owned()));
    shown.join(", ")
}

/// Formats the last token of a completion as text, or as its id if there is no tokenizer.
fn format_last_token(decoder: &TextDecoder, completion: &[u32]) -> String {
    let last_token = &completion[completion.len().saturating_sub(1)..];
    decoder.text(last_token).map_or_else(
        || format!("token {last_token:?}"),
        |text| format!("`{}`", text.text),
    )
}

/// Prints a text with its token count, and notes if tokenizing that text would give different
/// tokens.
fn print_text(out: &Out, label: &str, ids: &[u32], text: Option<&DecodedText>) {
    let tokens = plural(ids.len(), "token");
    match text {
        _ if is_hidden(ids) && label == "prompt" => out.field(
            label,
            format_args!("hidden: any {tokens} that the prover chose"),
        ),
        _ if is_hidden(ids) => out.field(label, format_args!("hidden ({tokens})")),
        Some(DecodedText { text, exact: true }) => {
            out.field(label, format_args!("{text:?} ({tokens})"))
        }
        Some(DecodedText { text, exact: false }) => {
            out.field(
                label,
                format_args!("{text:?} ({tokens}; tokenizing this text gives different tokens)"),
            );
        }
        None => out.field(label, format_args!("{ids:?} ({tokens})")),
    }
}

/// Returns the sampling parameters of each sequence, or `None` for greedy decoding.
pub(crate) fn sampling_params(sequences: &[Sequence]) -> Vec<Option<SamplingJson>> {
    sequences
        .iter()
        .map(|sequence| sequence.sampling.map(SamplingJson))
        .collect()
}

/// Returns the prompt length and completion length of each sequence.
pub(crate) fn sequence_lengths(sequences: &[Sequence]) -> Vec<[u32; 2]> {
    sequences
        .iter()
        .map(|sequence| [sequence.prompt, sequence.completion])
        .collect()
}
