//! Describes a reply whose content is a plain text: one of a list of choices, or a match of a
//! regular expression.

use super::syntax::{Markers, optional, sequence, text};
use super::{Block, CallFormat, Calls, SchemaError};
use crate::grammar::{Expression, Grammar, TextRule};
use std::sync::Arc;

/// Maximum size of a regular expression, or of a list of choices as compact JSON. The log has a
/// copy for each answer.
const MAX_TEXT_RULE_BYTES: usize = 64 << 10;

/// Returns the rule of these choices, which depends on neither their order nor their repetitions.
pub fn choices(choices: &[String]) -> TextRule {
    let mut choices = choices.to_vec();
    choices.sort_unstable();
    choices.dedup();
    TextRule::Choices(choices)
}

/// Compiles optional reasoning, followed by the calls or else a text of `rule`.
pub fn compile(
    rule: &TextRule,
    block: Option<Block>,
    calls: Option<&Calls>,
    markers: Markers<'_>,
) -> Result<Arc<Grammar>, SchemaError> {
    let bytes = match rule {
        TextRule::Choices(choices) => serde_json::json!(choices).to_string().len(),
        TextRule::Regex(source) => source.len(),
    };
    if bytes > MAX_TEXT_RULE_BYTES {
        return Err(rule
            .refusal("has more than 65,536 bytes: shorten it")
            .into());
    }
    let format = calls.map(|calls| calls.format);
    let has_channels = block == Some(Block::Analysis) || format == Some(CallFormat::Harmony);
    let space = (calls.is_some() && !has_channels).then_some(Expression::Space);
    let reasoning = block.map(|block| block.expression(markers));
    let calls = calls.map(|calls| calls.expression(markers)).transpose()?;
    let calls = calls.map(|calls| {
        let parts = [space.clone(), reasoning.clone().map(optional), Some(calls)];
        sequence(parts.into_iter().flatten())
    });
    // Unlike JSON, a text cannot follow white space, which would become a part of it.
    let reasoning = reasoning.map(|block| optional(sequence(space.into_iter().chain([block]))));
    let header = has_channels.then(|| {
        sequence([
            markers.of("<|channel|>"),
            text("final"),
            markers.of("<|message|>"),
        ])
    });
    let before = sequence(reasoning.into_iter().chain(header));
    // The reply's decoder takes these tags for reasoning or a call, and drops white space beside
    // them. In channels, the header has already told it that content follows.
    let mut reserved = Vec::new();
    if !has_channels && (block.is_some() || format.is_some()) {
        reserved.extend(Block::TAGGED.map(Block::opening));
        reserved.extend(
            format
                .map(CallFormat::opening)
                .filter(|tag| !tag.is_empty()),
        );
    }
    Ok(Grammar::ending_in_text(
        &before,
        rule,
        &reserved,
        calls.as_ref(),
    )?)
}
