//! Defines constraints on the text of a completion, and computes the tokens that they allow.

use crate::error::RequestError;
use crate::{Error, Model};
use obelysk_protocol::circuit::lists::{self, TokenMask};
use obelysk_response::grammar::parse_exactly;
use obelysk_response::schema::{self, SchemaError, Vocabulary};
use std::sync::Arc;

/// The texts that a completion may have. Each token is chosen among those that can continue such a
/// text, and a proof states these *masks*. A verifier needs the same constraint, because other
/// masks could dictate the answer.
///
/// A completion that is cut off is only the beginning of such a text, so also require its
/// [end](crate::Verifier::ended).
///
/// ```no_run
/// use obelysk_sdk::{Constraint, Home, Request, Verifier};
///
/// let model = Home::find()?.open("smollm2")?;
/// let planets = Constraint::one_of([" Mars", " Venus"])?;
/// let answer = model.generate(&Request::new("The red planet is").constraint(planets.clone()))?;
/// Verifier::new(&model).constraint(planets).ended(true).verify(model.prove(&answer)?)?;
/// # Ok::<(), obelysk_sdk::Error>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Constraint(Rules);

#[derive(Clone, Debug, PartialEq, Eq)]
enum Rules {
    Compiled(Box<schema::Constraint>),
    /// The texts whose first tokens are allowed. Only a model's tokenizer gives those.
    FirstTokens(Vec<String>),
}

impl Constraint {
    /// Allows the JSON values that satisfy a JSON schema, which is given as text.
    ///
    /// # Errors
    /// [`RequestError::Constraint`] if the schema is invalid, unsupported or too large, or if no
    /// value satisfies it.
    pub fn schema(schema: &str) -> Result<Self, Error> {
        let schema = parse_exactly(schema)
            .map_err(|error| refusal(format_args!("the schema is not JSON: {error}")))?;
        Self::new(schema::Constraint::new(schema, ""))
    }

    /// Allows exactly these texts.
    ///
    /// # Errors
    /// [`RequestError::Constraint`] if there are none, or they are too long.
    pub fn one_of(texts: impl IntoIterator<Item: Into<String>>) -> Result<Self, Error> {
        let texts: Vec<String> = texts.into_iter().map(Into::into).collect();
        Self::new(schema::Constraint::choices(&texts))
    }

    /// Allows the texts that a regular expression matches as a whole.
    ///
    /// # Errors
    /// [`RequestError::Constraint`] if the pattern is invalid, unsupported or too large.
    pub fn regex(pattern: &str) -> Result<Self, Error> {
        Self::new(schema::Constraint::regex(pattern))
    }

    /// Allows only the first tokens of these texts as the completion's first token, and anything after it. Unlike
    /// [`Self::one_of`], that suits a contract, which reads one token. No two texts may begin with the same token.
    #[must_use]
    pub fn choices(texts: impl IntoIterator<Item: Into<String>>) -> Self {
        Self(Rules::FirstTokens(
            texts.into_iter().map(Into::into).collect(),
        ))
    }

    /// Allows only these token ids at each of the completion's first positions. An empty list leaves its position free.
    ///
    /// # Errors
    /// [`RequestError::Constraint`] if there are no ids, more than 128, or more than 64 positions.
    pub fn tokens(positions: Vec<Vec<u32>>) -> Result<Self, Error> {
        Self::new(schema::Constraint::tokens(positions))
    }

    fn new(compiled: Result<schema::Constraint, SchemaError>) -> Result<Self, Error> {
        Ok(Self(Rules::Compiled(Box::new(compiled.map_err(refusal)?))))
    }

    /// Reads the model's tokens. Only files that the model id covers are used, so whoever sent the
    /// model's folder cannot change the masks.
    pub(crate) fn for_model(&self, model: &Model) -> Result<ModelConstraint, Error> {
        let decoder = model.text_decoder();
        let tokenizer = decoder.tokenizer().map_err(refusal)?;
        decoder.check_eos_tokens_bound().map_err(refusal)?;
        let registered = model.registration();
        let size = registered.descriptor.vocab();
        let vocabulary = Vocabulary::new(tokenizer, size, decoder.eos_ids()).map_err(refusal)?;
        let rules = match &self.0 {
            Rules::Compiled(rules) => (**rules).clone(),
            Rules::FirstTokens(texts) => {
                schema::Constraint::tokens(vec![model.first_token_choices(texts)?])
                    .map_err(refusal)?
            }
        };
        // The masks are the same either way. Only their number in one proof has another limit.
        let (rules, chain_rules) = if lists::supports_decoding(registered) {
            let long = rules.with_long_masks();
            (long.clone(), long.without_mask_limit())
        } else {
            (rules.clone(), rules)
        };
        Ok(ModelConstraint {
            rules,
            chain_rules,
            vocabulary,
            suppressed: (registered.descriptor.int16())
                .map_or(Vec::new(), |model| model.suppressed_tokens()),
        })
    }
}

impl Model {
    /// Returns the first token of each text, as [`Constraint::choices`] allows them.
    ///
    /// # Errors
    /// [`RequestError::Constraint`] if a text is empty, or two begin with the same token.
    pub fn first_token_choices(&self, texts: &[String]) -> Result<Vec<u32>, Error> {
        let tokenizer = self.text_decoder().tokenizer().map_err(refusal)?;
        let mut ids = Vec::new();
        for text in texts {
            let id = tokenizer.encode_plain(text)?.first().copied();
            let id = id.ok_or_else(|| refusal("a choice is empty"))?;
            if let Some(other) = ids.iter().position(|&other| other == id) {
                return Err(refusal(format_args!(
                    "the choices {:?} and {text:?} begin with the same token: choose words that begin differently",
                    texts[other]
                )));
            }
            ids.push(id);
        }
        Ok(ids)
    }
}

/// A constraint with the tokens of one model.
pub(crate) struct ModelConstraint {
    /// These end an answer where one proof has no room for more masks.
    #[cfg_attr(
        not(feature = "prover"),
        expect(dead_code, reason = "only a prover generates")
    )]
    pub rules: schema::Constraint,
    /// These allow as many masks as any proof of the model can have.
    pub chain_rules: schema::Constraint,
    pub vocabulary: Arc<Vocabulary>,
    /// The tokens that the model never generates.
    pub suppressed: Vec<u32>,
}

impl ModelConstraint {
    /// Returns the number of positions with choices. As for a contract, an answer that ends earlier does not have them.
    pub fn min_tokens(&self) -> usize {
        self.chain_rules.token_choices().map_or(0, <[_]>::len)
    }

    /// Returns the mask of each token of a completion. Fails if it violates the constraint.
    pub fn masks(&self, completion: &[u32]) -> Result<Vec<TokenMask>, SchemaError> {
        self.chain_rules.masks(&self.vocabulary, completion)
    }
}

/// Returns the error for a constraint that cannot be applied.
pub(crate) fn refusal(reason: impl std::fmt::Display) -> Error {
    RequestError::Constraint(reason.to_string()).into()
}
