//! Implements `--hide`, which keeps a prompt or completion out of a proof, and `--opening`, which
//! names the file that reveals the hidden texts to a verifier. Also formats token ids when some are
//! hidden.

use super::batch;
use crate::cli::common::exit::Failure;
use obelysk_protocol::circuit::input::HIDDEN_ID;
use obelysk_protocol::verifier::text::{HiddenParts, TextOpening};
use obelysk_runtime::text::hidden_text::{FORMAT, is_hidden, parse};
use std::path::Path;

/// The part of each sequence to hide.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum TextPart {
    /// The prompt, including any chat template.
    Prompt,
    /// The completion that the model generated.
    Completion,
}

/// Converts the selected parts into a [`HiddenParts`]. Returns `None` if `parts` is empty.
pub(crate) fn hidden_parts(parts: &[TextPart]) -> Option<HiddenParts> {
    let prompt = parts.contains(&TextPart::Prompt);
    let completion = parts.contains(&TextPart::Completion);
    (prompt || completion).then_some(HiddenParts { prompt, completion })
}

/// Returns the token ids for JSON output, with -1 for each hidden token.
pub(crate) fn json_ids(ids: &[u32]) -> Vec<i64> {
    ids.iter()
        .map(|&id| if id == HIDDEN_ID { -1 } else { id.into() })
        .collect()
}

/// Formats the token count and the ids for display. A run of hidden tokens is shown as "N hidden".
pub(crate) fn display_ids(ids: &[u32]) -> String {
    let runs = ids.chunk_by(|&a, &b| a == HIDDEN_ID && b == HIDDEN_ID);
    let items: Vec<String> = runs
        .map(|run| {
            if is_hidden(run) {
                format!("{} hidden", run.len())
            } else {
                run[0].to_string()
            }
        })
        .collect();
    format!("{} [{}]", ids.len(), items.join(", "))
}

/// Reads an opening file. Error messages never quote its contents.
pub(crate) fn read_opening(path: &Path) -> Result<TextOpening, Failure> {
    parse(&batch::read_text(path)?).ok_or_else(|| {
        Failure::input(format!(
            "{} is not an opening file ({FORMAT}): pass the file that `prove --hide` wrote next \
             to the proof",
            path.display()
        ))
    })
}
