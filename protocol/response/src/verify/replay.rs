//! Reads a request as its server did, and reaches the verdict on the response.

use super::answer::Answer;
use super::error::{ResponseError, malformed, unusable_request};
use super::verdict::Findings;
use super::{Exchange, MAX_SKEW_SECONDS, VerifiedChoice, VerifiedMessage};
use crate::reply::{
    Abilities, Dialect, EncodedPrompt, Kind, Request, RequestRules, STRICT, read_request,
};
use crate::schema::Vocabulary;
use crate::warnings::{WarningCode, Warnings};
use obelysk_protocol::circuit::lists::{MAX_MASKED_TOKENS, TokenMask, check_model};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::{Verdict, Warning};
use obelysk_text::chat::Template;
use obelysk_text::files::CoveredFiles;
use std::cell::OnceCell;
use std::sync::Arc;
use tokenizers::Tokenizer;

/// An interval that changes every part of a date and a time of day.
const OTHER_TIME_S: u64 = ((400 * 24 + 12) * 60 + 1) * 60 + 1;

/// A model's authenticated files, and the statements of its valid proofs.
pub(super) struct ProvedModel {
    pub registered: Registered,
    pub tokenizer: Tokenizer,
    template: Option<Template>,
    pub eos_ids: Vec<u32>,
    pub verdicts: Vec<Verdict>,
    /// The token lists of each verdict's proof.
    pub lists: Vec<super::conversation::EncodedLists>,
    vocabulary: OnceCell<Option<Arc<Vocabulary>>>,
}

impl ProvedModel {
    pub fn load(
        exchange: &Exchange,
        files: &CoveredFiles<'_>,
        registered: Registered,
        verdicts: Vec<Verdict>,
        proofs: &[&[u8]],
    ) -> Result<Self, ResponseError> {
        let template = match exchange.kind {
            Kind::Chat => files.template().map_err(unusable_request)?,
            _ => None,
        };
        Ok(Self {
            registered,
            tokenizer: files.tokenizer()?,
            template,
            eos_ids: files.eos_ids()?,
            verdicts,
            lists: super::conversation::EncodedLists::of_all(proofs),
            vocabulary: OnceCell::new(),
        })
    }

    /// Returns the masks from which a request's answer must be chosen, or `None` if it cannot be.
    pub fn masks(&self, request: &Request, completion: &[u32]) -> Option<Vec<TokenMask>> {
        let Some(constraint) = &request.decoding.constraint else {
            return Some(Vec::new());
        };
        let size = self.registered.descriptor.vocab();
        let build = || Vocabulary::new(&self.tokenizer, size, &self.eos_ids).ok();
        constraint
            .masks(self.vocabulary.get_or_init(build).as_ref()?, completion)
            .ok()
    }

    fn encode(
        &self,
        request: &Request,
        dialect: Dialect,
        unix_s: u64,
    ) -> Result<Vec<EncodedPrompt>, ResponseError> {
        let template = self
            .template
            .clone()
            .map(|template| template.at_time(unix_s));
        request
            .prompts
            .iter()
            .map(|(prompt, _)| prompt.encode(&self.tokenizer, template.as_ref(), dialect))
            .collect::<Result<_, _>>()
            .map_err(unusable_request)
    }
}

/// A request as a server of one dialect reads it.
pub(super) struct Replay<'a> {
    pub exchange: &'a Exchange,
    pub model: &'a ProvedModel,
    pub request: Request,
    pub prompts: Vec<EncodedPrompt>,
    /// Whether the server left out sampling, or top-k and top-p, that the model can prove.
    pub declined_sampling: bool,
    /// The parameters that even a server that declines nothing would ignore.
    unobeyable: Vec<String>,
}

impl<'a> Replay<'a> {
    pub fn new(
        exchange: &'a Exchange,
        model: &'a ProvedModel,
        dialect: Dialect,
    ) -> Result<Self, ResponseError> {
        let rules = RequestRules {
            dialect,
            ..RequestRules::default()
        };
        let read = |abilities| {
            read_request(exchange.kind, &exchange.body, rules, |_| abilities).map_err(|error| {
                malformed(&format!("it answers a request that is refused: {error}"))
            })
        };
        let mut abilities = Abilities {
            logit_fraction: model.registered.descriptor.logit_fraction(),
            can_truncate: check_model(&model.registered).is_ok(),
            ..Abilities::ALL
        };
        let mut fully_obeyed = read(abilities)?;
        let unobeyable = &fully_obeyed.ignored;
        // A server may declare that it did not sample, or not with top-k and top-p. The request
        // then lists those parameters as ignored, which gives a warning.
        let declared = exchange.claims()["ignored"]
            .as_array()
            .into_iter()
            .flatten();
        let declined_strict = declared.clone().any(|name| name == STRICT);
        for name in declared.filter(|name| !unobeyable.iter().any(|other| *name == other)) {
            match name.as_str() {
                Some("temperature") => abilities.logit_fraction = None,
                Some("top_k" | "top_p") => abilities.can_truncate = false,
                _ => {}
            }
        }
        let mut request = read(abilities)?;
        let declined_sampling = request.ignored != *unobeyable;
        let prompts = model.encode(&request, dialect, exchange.created)?;
        if let [prompt] = &prompts[..] {
            fully_obeyed.constrain_call(&prompt.format);
            if !declined_strict {
                request.constrain_call(&prompt.format);
            }
        }
        Ok(Self {
            exchange,
            model,
            declined_sampling,
            unobeyable: fully_obeyed.ignored,
            request,
            prompts,
        })
    }

    pub fn check(&self) -> Result<Findings, ResponseError> {
        let answers = (0..self.exchange.choice_count).map(|index| self.find_answer(index));
        let answers = answers.collect::<Result<Vec<_>, _>>()?;
        let mut unverified = self.compare_response(&answers)?;
        unverified.extend(["id", self.exchange.time_field()].map(str::to_owned));
        self.check_calls(&answers)?;
        let bits = answers
            .iter()
            .map(|answer| answer.verdict.accepted().security_bits);
        let choice = |answer: &Answer<'_>| VerifiedChoice {
            message: VerifiedMessage::of_choice(&self.choice(answer)),
            ..answer.summary.clone()
        };
        let (ignored, waived) =
            (self.request.ignored.iter().cloned()).partition(|name| self.unobeyable.contains(name));
        Ok(Findings {
            security_bits: bits.fold(f64::INFINITY, f64::min),
            choices: answers.iter().map(choice).collect(),
            unverified,
            waived,
            ignored,
            warnings: self.warnings(&answers),
        })
    }

    /// The server chooses its dialect, so none may turn a call that the model only thought about
    /// into a real one.
    fn check_calls(&self, answers: &[Answer<'_>]) -> Result<(), ResponseError> {
        if self.request.dialect == Dialect::Current {
            return Ok(());
        }
        let current = Replay::new(self.exchange, self.model, Dialect::Current)?;
        let has_same_calls = |answer: &Answer<'_>| {
            current.read(answer.index, answer.ids).reply.calls == answer.completion.reply.calls
        };
        if answers.iter().all(has_same_calls) {
            Ok(())
        } else {
            Err(malformed("its tool calls are not the model's").into())
        }
    }

    fn warnings(&self, answers: &[Answer<'_>]) -> Warnings {
        let options = &self.exchange.options;
        let about_model = answers
            .iter()
            .flat_map(|answer| &answer.model_warning)
            .find(|warning| matches!(warning, Warning::UncheckedWeights | Warning::UncheckedScale));
        let mut warnings = Warnings::default();
        warnings.add_proved(about_model);
        let mut warn = |code, applies: bool, text: &str| {
            warnings.add_all(code, applies.then_some(text));
        };
        warn(
            WarningCode::SERVER_SEED,
            answers.iter().any(|answer| answer.server_chose_seed),
            "the server could have tried many seeds and chosen the answer: send `seed_key` and \
             `seed_nonce`, or a `seed` if the weights are public",
        );
        warn(
            WarningCode::TOLERANCE,
            answers.iter().any(|answer| !answer.summary.exact),
            &Warning::Tolerance(options.tolerance).to_string(),
        );
        warn(
            WarningCode::UNFINISHED_STREAM,
            answers
                .iter()
                .any(|answer| self.exchange.is_unfinished(answer.index)),
            "the stream is unfinished, so this is only the beginning of the model's answer",
        );
        warn(
            WarningCode::EARLY_CUTOFF,
            answers.iter().any(|answer| self.was_cut_early(answer)),
            "the server chose where to cut the answer off, before the request's token limit",
        );
        let remedy = match options.sent_at {
            Some(_) => ", within five minutes of yours",
            None => ": give the time at which you sent the request",
        };
        warn(
            WarningCode::SERVER_TIME,
            self.could_choose_time(),
            &format!(
                "the chat template puts the time into the prompt, and the server chose it (Unix \
                 time {}){remedy}",
                self.exchange.created
            ),
        );
        warnings.add_all(WarningCode::EARLIER_DIALECT, self.request.dialect.warning());
        warnings
    }

    fn was_cut_early(&self, answer: &Answer<'_>) -> bool {
        let registered = &self.model.registered;
        let descriptor = &registered.descriptor;
        let context = registered.max_tokens().min(descriptor.positions() as usize);
        answer.completion.finish_reason == "length"
            && !self.exchange.is_unfinished(answer.index)
            && Some(answer.ids.len()) != self.request.max_tokens
            && !(answer.summary.constrained && answer.ids.len() == MAX_MASKED_TOKENS)
            && answer.ids.len() < descriptor.max_tokens()
            && answer.summary.prompt_tokens + answer.ids.len() < context
    }

    /// Whether another acceptable time would have given another prompt.
    fn could_choose_time(&self) -> bool {
        let times = match self.exchange.options.sent_at {
            // The second is no multiple of a minute away, for a template that shows only seconds.
            Some(sent) => vec![
                sent.saturating_sub(MAX_SKEW_SECONDS),
                sent + 1,
                sent + MAX_SKEW_SECONDS,
            ],
            None => vec![self.exchange.created + OTHER_TIME_S],
        };
        times.into_iter().any(|time| {
            let prompts = self.model.encode(&self.request, self.request.dialect, time);
            !prompts.is_ok_and(|other| other.iter().zip(&self.prompts).all(|(a, b)| a.ids == b.ids))
        })
    }
}
