//! Decides which of a request's options, its bias, `logprobs` and `echo` a model obeys. It obeys
//! only those that its proofs can cover.

use super::decoding::{AnswerDecoding, LOGIT_BIAS, with_logit_bias};
use super::default_sampling::DefaultSampling;
use super::error::RequestError;
use super::fields::{Fields, Kind, TokenOptions};
use obelysk_protocol::circuit::Sampling;
use obelysk_protocol::circuit::decoding::{Decoding, DecodingError, DecodingOption};

/// The features that this server supports for one model.
#[derive(Clone, Copy, Debug, Default)]
pub struct Abilities {
    /// The fraction bits of its logits, if the server samples from it.
    pub logit_fraction: Option<u8>,
    /// Whether sampling can be limited by top-k and top-p.
    pub can_truncate: bool,
    /// Whether log-probabilities can be returned.
    pub can_score: bool,
    /// Whether answers can be made to follow a schema.
    pub can_constrain: bool,
    /// Whether answers can have token lists of format 4: every option and a bias, constraints beside
    /// them, and masks for all tokens.
    pub can_compose: bool,
    /// Whether a request can name the tokens that end an answer and, if that can have masks, the
    /// tokens that it may have.
    pub can_limit_tokens: bool,
    /// The sampling of requests without a temperature, at the levels that allow one.
    pub default_sampling: Option<DefaultSampling>,
    /// The name of the engine that generates, unless it is Obelysk's own.
    pub upstream: Option<&'static str>,
}

impl Abilities {
    /// The abilities with which a request is read if its model is unknown. With 20 fraction bits,
    /// every temperature can be sampled.
    pub const ALL: Self = Self {
        logit_fraction: Some(20),
        can_truncate: true,
        can_score: true,
        can_constrain: true,
        can_compose: true,
        can_limit_tokens: true,
        default_sampling: None,
        upstream: None,
    };

    /// Consumes the options that are obeyed, and returns the decoding that they ask for. The others
    /// stay in `fields`, which reports or refuses them.
    pub(super) fn take_decoding(
        self,
        fields: &mut Fields,
        kind: Kind,
        options: TokenOptions,
        sampling: Option<Sampling>,
        is_strict: bool,
    ) -> Result<AnswerDecoding, RequestError> {
        let mut parameters = self.take_options(fields, Decoding::new(sampling), is_strict);
        if let Some(biases) = fields.effective(LOGIT_BIAS).filter(|_| self.can_compose) {
            let invalid = |text| RequestError::invalid_field("invalid_value", LOGIT_BIAS, text);
            parameters = with_logit_bias(parameters, biases).map_err(invalid)?;
            fields.remove([LOGIT_BIAS]);
        }
        let top_logprobs = options.logprobs.filter(|_| self.can_score);
        if top_logprobs.is_some() {
            fields.remove(["logprobs", "top_logprobs"]);
        }
        fields.remove((kind == Kind::Completion).then_some("echo"));
        Ok(AnswerDecoding {
            upstream: self.upstream.map(str::to_owned),
            parameters: parameters.with_top_logprobs(top_logprobs),
            scores_prompt: options.echo && top_logprobs.is_some(),
            ..AnswerDecoding::default()
        })
    }

    /// Adds the options that are supported and in range, and consumes them.
    fn take_options(
        self,
        fields: &mut Fields,
        mut decoding: Decoding,
        is_strict: bool,
    ) -> Decoding {
        let all = DecodingOption::ALL.iter().copied();
        let supported = all.filter(|option| option.is_released() || self.can_compose);
        let (limits, others): (Vec<_>, Vec<_>) = supported.partition(|it| it.needs_sampling());
        // The limits on the candidates apply together or not at all. Without a top-k that is too
        // large, the others would imply a smaller one.
        let has_lists_for = |limited: &Decoding| {
            // A stored answer may have a smaller implied top-k.
            let may_be_stored = !is_strict && limited.has_implied_top_k();
            self.can_compose || !limited.has_growing_lists() || may_be_stored
        };
        if self.can_truncate
            && decoding.sampling().is_some()
            && let Ok(limited) = with_options(&decoding, &limits, fields)
            && limited.truncation().is_some()
            && has_lists_for(&limited)
        {
            decoding = limited;
            fields.remove(limits.iter().map(|option| option.name()));
        }
        for option in others {
            if let Ok(adjusted) = with_options(&decoding, &[option], fields) {
                decoding = adjusted;
                fields.remove([option.name()]);
            }
        }
        decoding
    }
}

/// Gives a decoding the request's values of these options.
fn with_options(
    decoding: &Decoding,
    options: &[DecodingOption],
    fields: &Fields,
) -> Result<Decoding, DecodingError> {
    let sent =
        |&option: &DecodingOption| Some((option, fields.effective(option.name())?.as_f64()?));
    let mut values = options.iter().filter_map(sent);
    values.try_fold(decoding.clone(), |decoding, (option, value)| {
        decoding.with_option(option, value)
    })
}
