//! Names the ways in which releases read a chat request and write its reply.

/// The conventions of one release. A server follows the current ones. For stored responses, a verifier
/// tries [`Self::ALL`] in order, and shows the [warning](Self::warning) of the first that fits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Dialect {
    /// Reasoning has its own fields, in replies and in a request's messages.
    #[default]
    Current,
    /// A message's `name` is dropped, and a system prompt keeps its line of billing data.
    Unnamed,
    /// In addition, reasoning is part of the content, and a continued message is never trimmed.
    InlineReasoning,
    /// In addition, nothing separates the text parts of a message.
    ConcatenatedParts,
}

impl Dialect {
    /// All dialects, newest first.
    pub const ALL: [Self; 4] = [
        Self::Current,
        Self::Unnamed,
        Self::InlineReasoning,
        Self::ConcatenatedParts,
    ];

    /// Whether reasoning has fields of its own.
    #[must_use]
    pub const fn separates_reasoning(self) -> bool {
        matches!(self, Self::Current | Self::Unnamed)
    }

    /// Returns the warning for an answer that fits its request in no newer dialect.
    #[must_use]
    pub const fn warning(self) -> Option<&'static str> {
        match self {
            Self::Current => None,
            Self::Unnamed => Some(
                "the server chose to read the request as a release before 0.3.0 does, which gives \
                 another prompt",
            ),
            Self::InlineReasoning => Some(
                "the server chose to follow release 7ca264fa, which has reasoning only in \
                 `content` and does not trim a continued message",
            ),
            Self::ConcatenatedParts => Some(
                "the server chose to join a message's text parts without newlines, as release \
                 4107a5c does",
            ),
        }
    }
}
