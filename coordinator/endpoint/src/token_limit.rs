//! Decides how many tokens a prompt and its answer may have together, and names what limits them.

use crate::log::AnswerDecoding;
use crate::model::ServedModel;
use crate::upstream::Upstream;
use obelysk_protocol::circuit::continued::CONVERSION_ADVICE;
use obelysk_protocol::circuit::descriptor::MAX_TOKENS;
use obelysk_protocol::circuit::passes::MAX_LONG_TOKENS;
use obelysk_protocol::verifier::registered::Registered;
use std::fmt;

/// The value of `max_tokens` and `batch_tokens` that a stored settings file may state as their default. No
/// default is lower.
pub const EARLIER_DEFAULT_TOKENS: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cause {
    Context,
    Format,
    /// The registration could be converted to one that takes more.
    StandardAttention,
    /// A continued proof would take more.
    WholeProof,
    ScoredPrompt,
    Upstream,
    Setting,
    Memory,
}

/// A model's limit on the tokens of a prompt and its answer together.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TokenLimit {
    pub tokens: usize,
    cause: Cause,
    /// The server's `max_tokens`, if it is set.
    setting: Option<usize>,
    /// Maximum number of generated tokens in one proof.
    max_generated: usize,
}

impl TokenLimit {
    /// Returns the smallest of the limits that apply. `max_tokens` is the server's setting. If that is
    /// 0, `memory_tokens` takes its place.
    pub fn new(
        served: &ServedModel,
        max_tokens: usize,
        memory_tokens: Option<usize>,
        upstream: Option<&Upstream>,
    ) -> Self {
        let registered = &served.registered;
        let format = format_limit(registered, registered.max_tokens());
        Self::within(format, served, max_tokens, memory_tokens, upstream)
    }

    /// Makes a refusal point to continued proofs, if those have a higher limit than a proof's format.
    pub fn beside(mut self, continued: Self) -> Self {
        if matches!(self.cause, Cause::Format) && continued.tokens > self.tokens {
            self.cause = Cause::WholeProof;
        }
        self
    }

    /// Like [`Self::new`], for answers that get a continued proof.
    pub fn continued(
        served: &ServedModel,
        max_tokens: usize,
        memory_tokens: Option<usize>,
        upstream: Option<&Upstream>,
    ) -> Self {
        let registered = &served.registered;
        let format = format_limit(registered, registered.max_text_tokens());
        Self::within(format, served, max_tokens, memory_tokens, upstream)
    }

    fn within(
        (format_tokens, format_cause): (usize, Cause),
        served: &ServedModel,
        max_tokens: usize,
        memory_tokens: Option<usize>,
        upstream: Option<&Upstream>,
    ) -> Self {
        let descriptor = &served.registered.descriptor;
        let positions = descriptor.positions() as usize;
        let context = positions.min(served.sentence.longest.unwrap_or(positions));
        let setting = (max_tokens > 0).then_some(max_tokens);
        let memory = memory_tokens
            .filter(|_| setting.is_none())
            .map(|tokens| tokens.max(EARLIER_DEFAULT_TOKENS));
        let mut limit = Self {
            tokens: context,
            cause: Cause::Context,
            setting,
            max_generated: descriptor.max_tokens(),
        };
        for (tokens, cause) in [
            (Some(format_tokens), format_cause),
            (upstream.map(Upstream::max_tokens), Cause::Upstream),
            (setting, Cause::Setting),
            (memory, Cause::Memory),
        ] {
            if let Some(tokens) = tokens.filter(|tokens| *tokens < limit.tokens) {
                limit.tokens = tokens;
                limit.cause = cause;
            }
        }
        limit
    }

    /// Returns the limit for answers whose proof has the token lists of this decoding.
    pub(crate) fn for_decoding(mut self, decoding: &AnswerDecoding) -> Self {
        // A proof treats a prompt with log-probabilities as generated.
        if decoding.scores_prompt && self.max_generated < self.tokens {
            self.tokens = self.max_generated;
            self.cause = Cause::ScoredPrompt;
        }
        self
    }

    /// Whether the limit is the model's own context length.
    pub(crate) fn is_context(&self) -> bool {
        self.cause == Cause::Context
    }

    /// Whether a continued proof may cover more than the longest proof of a whole text, which sets
    /// this limit.
    pub(crate) fn is_whole_proof(&self) -> bool {
        self.cause == Cause::WholeProof
    }

    /// Whether a text of this length can be proved only in links.
    pub(crate) fn needs_links_for(&self, tokens: usize) -> bool {
        (self.cause == Cause::Memory || self.is_whole_proof()) && tokens > self.tokens
    }

    /// Returns a warning if the operator would expect more: the limit is below the setting, or memory
    /// sets it.
    pub fn warning(&self, model: &str) -> Option<String> {
        let lowered = self.setting.filter(|&setting| self.tokens < setting);
        let consequence = lowered.map(|setting| format!(", so --max-tokens {setting} is lowered"));
        (self.cause == Cause::Memory || lowered.is_some()).then(|| {
            let (tokens, consequence) = (self.tokens, consequence.unwrap_or_default());
            format!("`{model}` takes at most {tokens} tokens, which is {self}{consequence}")
        })
    }

    /// Returns the most tokens that the answer to a prompt gets, given the request's `max_tokens`.
    pub fn answer_tokens(&self, prompt_tokens: usize, requested: Option<usize>) -> usize {
        // Any other default would be a cut that the server chose.
        requested
            .unwrap_or(usize::MAX)
            .min(self.tokens.saturating_sub(prompt_tokens))
            .min(self.max_generated)
    }

    /// Returns the default of `batch_tokens` for this model. It is at most the limit on generated
    /// tokens, so that every batch fits one proof.
    fn batch_tokens(&self) -> usize {
        self.tokens.clamp(
            EARLIER_DEFAULT_TOKENS,
            self.max_generated.max(EARLIER_DEFAULT_TOKENS),
        )
    }
}

/// Returns the limit of a kind of proof, with the reason why it covers no longer text.
fn format_limit(registered: &Registered, tokens: usize) -> (usize, Cause) {
    // Fine attention would not lengthen a hybrid's whole proof, whose limit is lower.
    let longest = [tokens, registered.max_text_tokens()];
    if registered.is_grouped() && longest == [MAX_LONG_TOKENS; 2] {
        (tokens, Cause::StandardAttention)
    } else {
        (tokens, Cause::Format)
    }
}

/// Names the limit, and the setting that changes it.
impl fmt::Display for TokenLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const FORMAT: &str = "the most that a proof of this registration covers";
        f.write_str(match self.cause {
            Cause::Context => "the model's context length",
            Cause::Format => FORMAT,
            Cause::StandardAttention => return write!(f, "{FORMAT} ({CONVERSION_ADVICE})"),
            Cause::WholeProof => {
                "the most that a proof of a whole text covers (a request with `continued_proofs`, \
                 as `obelysk proxy` sends it, may be longer)"
            }
            Cause::ScoredPrompt => "the most for which a proof has log-probabilities, with `echo`",
            Cause::Upstream => "the context length that the upstream engine was started with",
            Cause::Setting => "the server's --max-tokens, or `max_tokens` in its settings file",
            Cause::Memory => "the most that fits the server's memory (--max-tokens overrides it)",
        })
    }
}

/// Returns the token budget of a batch: the setting, or if that is 0, what suits every decoder.
pub(crate) fn batch_tokens(setting: usize, decoders: impl Iterator<Item = TokenLimit>) -> usize {
    match setting {
        0 => decoders
            .map(|limit| limit.batch_tokens())
            .min()
            .unwrap_or(MAX_TOKENS),
        setting => setting,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_protocol::circuit::decoding::{Decoding, DecodingOption};

    fn limit(tokens: usize, setting: Option<usize>) -> TokenLimit {
        TokenLimit {
            tokens,
            cause: Cause::Context,
            setting,
            max_generated: 4096,
        }
    }

    #[test]
    fn answers_end_only_at_the_limits_of_the_context_and_of_a_proof() {
        let default = limit(8192, None);
        let caps = [10, 5000, 8000].map(|prompt| default.answer_tokens(prompt, None));
        assert_eq!(caps, [4096, 3192, 192]);
        let requested = [2000, 5000].map(|tokens| default.answer_tokens(10, Some(tokens)));
        assert_eq!(requested, [2000, 4096]);
        assert_eq!(limit(3000, Some(3000)).answer_tokens(1500, None), 1500);
    }

    #[test]
    fn token_lists_shorten_only_what_their_proof_could_not_state() {
        let widest = Decoding::default().with_option(DecodingOption::TopK, 100.0);
        let truncated = limit(8192, None).for_decoding(&widest.unwrap().into());
        assert_eq!(truncated.answer_tokens(10, Some(8000)), 4096);
        let mut scored = AnswerDecoding::default();
        scored.scores_prompt = true;
        assert_eq!(limit(8192, None).for_decoding(&scored).tokens, 4096);
    }

    #[test]
    fn batches_grow_with_the_shortest_decoder_unless_they_are_set() {
        let batch = |setting, limits: &[usize]| {
            batch_tokens(setting, limits.iter().map(|&tokens| limit(tokens, None)))
        };
        let sizes = [
            batch(0, &[16_384]),
            batch(0, &[8192, 2048]),
            batch(0, &[256]),
            batch(7, &[8192]),
        ];
        assert_eq!(sizes, [4096, 2048, 1024, 7]);
    }
}
