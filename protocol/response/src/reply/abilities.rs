//! Decides which of a request's `top_k`, `top_p`, `logprobs` and `echo` a model obeys. It obeys
//! only those that its proofs can cover.

use super::error::RequestError;
use super::fields::{Fields, Kind, TokenOptions};
use crate::schema::Constraint;
use obelysk_protocol::circuit::lists::Truncation;
use serde_json::Value;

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
    /// The name of the engine that generates, unless it is Obelysk's own.
    pub upstream: Option<&'static str>,
}

/// The engine, and the options of a request that are obeyed and that its proofs then cover.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RequestedDecoding {
    /// The name of the engine that generates, unless it is Obelysk's own.
    pub upstream: Option<String>,
    /// The top-k and top-p of sampling.
    pub truncation: Option<Truncation>,
    /// The number of alternatives for each token, if the client receives log-probabilities.
    pub top_logprobs: Option<u32>,
    /// Whether the client also receives the log-probabilities of the prompt's tokens.
    pub scores_prompt: bool,
    /// The rules that the answers follow. They are complete once the request is constrained.
    pub constraint: Option<Constraint>,
}

impl Abilities {
    /// The abilities with which a request is read if its model is unknown. With 20 fraction bits,
    /// every temperature can be sampled.
    pub const ALL: Self = Self {
        logit_fraction: Some(20),
        can_truncate: true,
        can_score: true,
        can_constrain: true,
        upstream: None,
    };

    /// Consumes the options that are obeyed, and returns the decoding that they ask for. The others
    /// stay in `fields`, which reports or refuses them.
    ///
    /// # Errors
    /// The request asks for the log-probabilities of its prompt together with sampling.
    pub fn take_decoding(
        self,
        fields: &mut Fields,
        kind: Kind,
        options: TokenOptions,
        is_sampled: bool,
    ) -> Result<RequestedDecoding, RequestError> {
        let mut obeyed = Vec::new();
        let truncation = Truncation::new(options.top_k, options.top_p)
            .unwrap_or_default()
            .filter(|_| is_sampled && self.can_truncate);
        if truncation.is_some() {
            obeyed.extend(["top_k", "top_p"]);
        }
        let top_logprobs = options.logprobs.filter(|_| self.can_score);
        if top_logprobs.is_some() {
            obeyed.extend(["logprobs", "top_logprobs"]);
        }
        if kind == Kind::Completion {
            obeyed.push("echo");
        }
        for name in obeyed {
            fields.take::<Value>(name, "a JSON value")?;
        }
        let scores_prompt = options.echo && top_logprobs.is_some();
        if scores_prompt && is_sampled && kind == Kind::Completion {
            let text = "one proof cannot cover both the log-probabilities of a prompt and a \
                        sampled answer: set `temperature` to 0, or remove `echo`";
            return Err(RequestError::invalid_field(
                "unsupported_value",
                "echo",
                text,
            ));
        }
        Ok(RequestedDecoding {
            upstream: self.upstream.map(str::to_owned),
            truncation,
            top_logprobs,
            scores_prompt,
            constraint: None,
        })
    }
}
