//! Names the blocks in which models reason.

use super::syntax::{Markers, sequence, text, text_through};
use crate::grammar::Expression;
use serde::{Deserialize, Serialize};

/// The tags around a block of reasoning.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Block {
    /// The tags of most models.
    Think,
    Mistral,
    Gemma,
    /// A message in the channel `analysis` of gpt-oss.
    Analysis,
}

/// The block with which an answer may begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Reasoning {
    pub block: Block,
    /// Whether the prompt has its opening tag.
    pub is_open: bool,
}

impl Block {
    /// The blocks that stand between tags in a text, in the order in which they are tried.
    pub(crate) const TAGGED: [Self; 3] = [Self::Think, Self::Mistral, Self::Gemma];

    pub const fn opening(self) -> &'static str {
        match self {
            Self::Think => "<think>",
            Self::Mistral => "[THINK]",
            Self::Gemma => "<|channel>thought",
            Self::Analysis => "<|channel|>analysis<|message|>",
        }
    }

    pub const fn closing(self) -> &'static str {
        match self {
            Self::Think => "</think>",
            Self::Mistral => "[/THINK]",
            Self::Gemma => "<channel|>",
            Self::Analysis => "<|end|>",
        }
    }

    /// Returns the whole block, and what must follow it.
    pub(super) fn expression(self, markers: Markers<'_>) -> Expression {
        let opening = match self {
            Self::Think | Self::Mistral => markers.of(self.opening()),
            Self::Gemma => sequence([markers.of("<|channel>"), text("thought")]),
            Self::Analysis => sequence([
                markers.of("<|channel|>"),
                text("analysis"),
                markers.of("<|message|>"),
            ]),
        };
        let after = match self {
            Self::Analysis => sequence([markers.of("<|start|>"), text("assistant")]),
            _ => Expression::Space,
        };
        sequence([opening, text_through(self.closing()), after])
    }
}
