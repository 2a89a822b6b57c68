//! Proposes drafts for speculative decoding (Leviathan et al., 2023): guesses at a sequence's next
//! tokens, which pass through the stages together with its latest token.
//!
//! A draft token is accepted only if it equals the model's own choice. Sampling noise depends on the
//! position and not on earlier draws, so this rule leaves sampled tokens unchanged too.

use std::time::{Duration, Instant};

use obelysk_net::service::generate::Prompt;

use super::fairness::Account;
use super::ids::ModelId;

/// Length of a sequence's first draft.
const FIRST_DRAFT_TOKENS: usize = 3;
/// Maximum length of a draft. Rejected rows are wasted work.
const MAX_DRAFT_TOKENS: usize = 8;
/// A single repeated token predicts too little, and more than four add little.
const MIN_MATCH_TOKENS: usize = 2;
const MAX_MATCH_TOKENS: usize = 4;
/// Time after which a sequence stops waiting for a draft model, for good.
const DRAFT_TIMEOUT: Duration = Duration::from_secs(5);

/// The source of a sequence's drafts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Source {
    #[default]
    None,
    Prompt,
    Model(ModelId),
}

/// A request that a draft model continue the completion of `sequence`.
#[derive(Debug)]
pub(super) struct DraftRequest {
    pub(super) model: ModelId,
    pub(super) sequence: u64,
    pub(super) account: Account,
    pub(super) prompt: Prompt,
}

/// A draft model's response. It has no tokens if that model cannot run now.
#[derive(Debug)]
pub(super) struct Draft {
    pub(super) sequence: u64,
    pub(super) tokens: Vec<u32>,
}

/// The speculation state of one sequence.
#[derive(Debug, Default)]
pub(super) struct Drafter {
    source: Source,
    /// Length of the next draft. It follows the number of tokens accepted.
    length: usize,
    /// The time at which an unanswered request was made.
    requested_at: Option<Instant>,
    /// The draft model's response.
    proposed: Vec<u32>,
}

impl Drafter {
    pub(super) fn new(source: Source) -> Self {
        Self {
            source,
            length: FIRST_DRAFT_TOKENS,
            ..Self::default()
        }
    }

    /// Returns the request for the next draft, if it comes from a model.
    pub(super) fn request(
        &mut self,
        sequence: u64,
        account: Account,
        text: &Prompt,
    ) -> Option<DraftRequest> {
        let Source::Model(model) = self.source else {
            return None;
        };
        let mut prompt = text.clone();
        // The decoding was checked only against the other model.
        // A draft is only a guess, so the same noise will do.
        prompt.decoding_words = None;
        prompt.max_tokens = (text.max_tokens - 1).min(text.completion.len() + self.length);
        self.requested_at = Some(Instant::now());
        Some(DraftRequest {
            model,
            sequence,
            account,
            prompt,
        })
    }

    pub(super) fn receive(&mut self, tokens: Vec<u32>) {
        if self.requested_at.take().is_some() {
            self.proposed = tokens;
        }
    }

    /// Returns whether the sequence can go on, and gives up on a draft model that is too slow.
    pub(super) fn poll(&mut self) -> bool {
        if self
            .requested_at
            .take_if(|at| at.elapsed() > DRAFT_TIMEOUT)
            .is_some()
        {
            self.source = Source::Prompt;
        }
        self.requested_at.is_none()
    }

    /// Returns at most `limit` tokens that may follow `text`.
    pub(super) fn take(&mut self, text: &[u32], limit: usize) -> Vec<u32> {
        let mut draft = std::mem::take(&mut self.proposed);
        draft.truncate(limit);
        if draft.is_empty() && limit > 0 && self.source != Source::None {
            draft.extend(repetition(text).iter().cycle().take(limit.min(self.length)));
        }
        draft
    }

    pub(super) fn record(&mut self, drafted: usize, accepted: usize) {
        if accepted < drafted {
            self.length = accepted + 1;
        } else {
            self.length = (self.length + accepted).min(MAX_DRAFT_TOKENS);
        }
    }
}

/// Returns what followed the best earlier match of the text's last tokens, if there is one.
fn repetition(text: &[u32]) -> &[u32] {
    let matching_tokens = |end: &usize| {
        let pairs = text[..*end].iter().rev().zip(text.iter().rev());
        pairs
            .take(MAX_MATCH_TOKENS)
            .take_while(|(a, b)| a == b)
            .count()
    };
    (1..text.len())
        .max_by_key(matching_tokens)
        .filter(|end| matching_tokens(end) >= MIN_MATCH_TOKENS)
        .map_or(&[], |end| &text[end..])
}
