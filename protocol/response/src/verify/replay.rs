//! Reads a request as its server did, and reaches the verdict on the response.

use super::answer::Answer;
use super::error::{Mismatch, ResponseError, malformed, unusable_request};
use super::verdict::Findings;
use super::{Exchange, MAX_SKEW_SECONDS, VerifiedChoice, VerifiedMessage};
use crate::loaded_tokenizer::LoadedTokenizer;
use crate::reply::{
    Abilities, Dialect, EncodedPrompt, Kind, Request, RequestError, STRICT, Terms, VerifierLevel,
    with_earlier_top_k,
};
use crate::schema::{Constraint, Vocabulary};
use crate::warnings::{WarningCode, Warnings};
use obelysk_protocol::circuit::lists::{TokenMask, check_model, supports_decoding};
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
    tokenizer: Arc<LoadedTokenizer>,
    template: Option<Template>,
    pub eos_ids: Vec<u32>,
    pub verdicts: Vec<Verdict>,
    /// The token lists of each verdict's proof.
    pub lists: Vec<super::stored::EncodedLists>,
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
            tokenizer: LoadedTokenizer::of(files)?,
            template,
            eos_ids: files.eos_ids()?,
            verdicts,
            lists: super::stored::EncodedLists::of_all(proofs),
            vocabulary: OnceCell::new(),
        })
    }

    pub fn tokenizer(&self) -> &Tokenizer {
        self.tokenizer.detokenizer.tokenizer()
    }

    pub fn vocabulary(&self) -> Option<&Arc<Vocabulary>> {
        let size = self.registered.descriptor.vocab();
        let build = || self.tokenizer.vocabulary(size, &self.eos_ids);
        self.vocabulary.get_or_init(build).as_ref()
    }

    /// Returns the masks from which a request's answer must be chosen, or `None` if it cannot be.
    /// The limits on masks bound only each link of a continued proof.
    pub fn masks(
        &self,
        request: &Request,
        completion: &[u32],
        is_continued: bool,
    ) -> Option<Vec<TokenMask>> {
        match &request.decoding.constraint {
            Some(constraint) if is_continued => {
                let unlimited = constraint.clone().without_mask_limit();
                unlimited.masks(self.vocabulary()?, completion).ok()
            }
            Some(constraint) => constraint.masks(self.vocabulary()?, completion).ok(),
            None => Some(Vec::new()),
        }
    }

    pub fn encode(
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
            .map(|(prompt, _)| prompt.encode(self.tokenizer(), template.as_ref(), dialect))
            .collect::<Result<_, _>>()
            .map_err(unusable_request)
    }
}

impl Exchange {
    /// Whether the response says that the server did not obey a parameter.
    fn declares_ignored(&self, parameter: &str) -> bool {
        let names = self.claims()["ignored"].as_array();
        names.is_some_and(|names| names.iter().any(|name| name == parameter))
    }
}

/// A request as a server of one dialect and with some terms reads it.
pub(super) struct Replay<'a> {
    pub exchange: &'a Exchange,
    pub model: &'a ProvedModel,
    terms: Terms,
    pub request: Request,
    pub prompts: Vec<EncodedPrompt>,
    /// Whether the server left out sampling, or options, that the model can prove.
    pub declined_sampling: bool,
    /// The parameters that even a server that declines nothing would ignore.
    unobeyable: Vec<String>,
    /// Whether the request is read with the smaller implied top-k that a stored answer may have.
    has_earlier_top_k: bool,
}

fn refused(error: RequestError) -> ResponseError {
    malformed(&format!("it answers a request that is refused: {error}")).into()
}

impl<'a> Replay<'a> {
    /// Checks a response under grammar 2, and else under grammar 1, which a stored response may follow.
    pub(crate) fn check_in(
        exchange: &'a Exchange,
        model: &'a ProvedModel,
        terms: Terms,
        dialect: Dialect,
    ) -> Result<Findings, ResponseError> {
        let mut current = Self::new(exchange, model, terms, dialect)?;
        if !current.request.may_be_constrained() {
            return current.check();
        }
        let unconstrained = current.request.clone();
        let has_schema = unconstrained.decoding.constraint.is_some();
        let is_constrained = current.constrain();
        let is_waived = exchange.declares_ignored(STRICT) && !current.request.ignores(STRICT);
        let error = match is_constrained {
            // Only without a schema can a server answer with no masks at all.
            Ok(()) if is_waived && !has_schema => Mismatch::Masks(0).into(),
            Ok(()) if !current.request.level.has_grammar_2() => Mismatch::Masks(0).into(),
            Ok(()) => match current.check() {
                Ok(findings) => return Ok(findings),
                Err(error) => error,
            },
            Err(error) => error,
        };
        let is_new = has_schema && unconstrained.decoding.needs_new_verifier();
        let Some(request) = unconstrained.released().filter(|_| !is_new) else {
            return Err(error);
        };
        let prompts = model.encode(&request, dialect, exchange.created)?;
        // A stored proof may follow grammar 1 at every level. But the prompt is that of the level, if
        // it is known.
        if request.has_known_level()
            && request.level.has_grammar_2()
            && !current.has_prompts(&prompts)
        {
            return Err(error);
        }
        if current.request.decoding.constraint.is_some() {
            // Some strict tools could have been obeyed, so ignoring all of them is a waiver.
            current.unobeyable.retain(|name| name != STRICT);
        }
        let mut released = Self {
            prompts,
            request,
            ..current
        };
        if let [prompt] = &released.prompts[..]
            && !exchange.declares_ignored(STRICT)
        {
            released.request.constrain_call(&prompt.format);
        }
        // The reading that fits the proof's masks gives the more useful reason.
        released.check().map_err(|released_error| match error {
            ResponseError::Rejected(Mismatch::Masks(_)) => released_error,
            error => error,
        })
    }

    /// Applies grammar 2, unless the request has only strict tools and no proof can have masks.
    pub fn constrain(&mut self) -> Result<(), ResponseError> {
        let can_mask = check_model(&self.model.registered).is_ok();
        if let Some(vocabulary) = can_mask.then(|| self.model.vocabulary()).flatten() {
            let constrained = self
                .request
                .constrain_at_level(&mut self.prompts, vocabulary);
            constrained.map_err(refused)?;
        }
        let is_about_strict = |name: &String| name.ends_with(".strict");
        self.unobeyable.retain(|name| !is_about_strict(name));
        let ignored = self.request.ignored.iter().cloned();
        self.unobeyable.extend(ignored.filter(is_about_strict));
        Ok(())
    }

    /// Reads a request, which is not constrained yet.
    pub fn new(
        exchange: &'a Exchange,
        model: &'a ProvedModel,
        terms: Terms,
        dialect: Dialect,
    ) -> Result<Self, ResponseError> {
        let abilities = Abilities {
            logit_fraction: model.registered.descriptor.logit_fraction(),
            can_truncate: check_model(&model.registered).is_ok(),
            can_compose: supports_decoding(&model.registered),
            ..Abilities::ALL
        };
        let is_ignored = |name: &str| exchange.declares_ignored(name);
        let mut served = terms
            .read_as_served(
                exchange.kind,
                &exchange.body,
                dialect,
                abilities,
                is_ignored,
            )
            .map_err(refused)?;
        // Under other terms, the response would be compared with another number of answers.
        if served.request.answer_prompts().count() != exchange.choice_count {
            return Err(malformed("it does not have the requested number of choices").into());
        }
        let parameters = &mut served.request.decoding.parameters;
        let mut scores = model.verdicts.iter().flat_map(Verdict::scores);
        // Only a proof can show the earlier top-k, and a rerun has none.
        let has_earlier_top_k = parameters.has_implied_top_k()
            && !model.verdicts.is_empty()
            && !scores.any(|score| score.decoding().has_growing_lists());
        if has_earlier_top_k {
            *parameters = with_earlier_top_k(parameters.clone());
        }
        Ok(Self {
            exchange,
            model,
            terms,
            has_earlier_top_k,
            declined_sampling: has_earlier_top_k || served.request.ignored != served.unobeyable,
            unobeyable: served.unobeyable,
            prompts: model.encode(&served.request, dialect, exchange.created)?,
            request: served.request,
        })
    }

    fn check(&self) -> Result<Findings, ResponseError> {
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
        let choices: Vec<_> = answers.iter().map(choice).collect();
        for (choice, (prompt, _)) in choices.iter().zip(self.request.answer_prompts()) {
            let ids = choice.message.tool_calls.iter().map(|it| it.id.as_str());
            if let Some(id) = prompt.repeated_call_id(ids) {
                return Err(malformed(&format!("it gives a second call the id {id}")).into());
            }
        }
        let (ignored, waived) =
            (self.request.ignored.iter().cloned()).partition(|name| self.unobeyable.contains(name));
        Ok(Findings {
            security_bits: bits.fold(f64::INFINITY, f64::min),
            choices,
            unverified,
            disobeyed: (self.request.disobeyed().map(str::to_owned))
                .filter(|name| self.unobeyable.contains(name))
                .collect(),
            waived,
            ignored,
            warnings: self.warnings(&answers),
        })
    }

    /// The server chooses its dialect, so none may turn a call that the model only thought about
    /// into a real one.
    fn check_calls(&self, answers: &[Answer<'_>]) -> Result<(), ResponseError> {
        if self.request.dialect.separates_reasoning() {
            return Ok(());
        }
        let mut current = Replay::new(self.exchange, self.model, self.terms, Dialect::Current)?;
        if let Some(constraint) = &self.request.decoding.constraint {
            // An earlier dialect skips reasoning before JSON, so its answer continues that prompt.
            for (prompt, _) in &mut current.request.prompts {
                prompt.skip_reasoning();
            }
            let created = self.exchange.created;
            current.prompts = (self.model).encode(&current.request, Dialect::Current, created)?;
            if !constraint.is_released() {
                current.constrain()?;
            }
        }
        let has_same_calls = |answer: &Answer<'_>| {
            let completion = current.read(answer.index, answer.sampling, answer.ids);
            completion.reply.calls == answer.completion.reply.calls
        };
        if answers.iter().all(has_same_calls) {
            Ok(())
        } else {
            Err(malformed("its tool calls are not the model's").into())
        }
    }

    pub fn warnings(&self, answers: &[Answer<'_>]) -> Warnings {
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
        let constraint = self.request.decoding.constraint.as_ref();
        warn(
            WarningCode::DEFAULT_SAMPLING,
            self.lacks_default_sampling(),
            "the server chose not to apply the default sampling that you expect: send a temperature",
        );
        warn(
            WarningCode::WAIVED_PARAMETER,
            self.has_earlier_top_k,
            "the server applied `top_p` or `min_p` to the 64 likeliest tokens only, as releases \
             before 0.3.0 do",
        );
        warn(
            WarningCode::GRAMMAR_1,
            constraint.is_some_and(Constraint::is_released),
            "the answer follows grammar 1, which forbids some valid JSON, so a value may differ \
             from the one that the model meant",
        );
        let by_level = Dialect::Unnamed.warning().filter(|_| self.chose_level());
        let earlier = self.request.dialect.warning().or(by_level);
        warnings.add_all(WarningCode::EARLIER_DIALECT, earlier);
        if let Some(template) = &self.model.template {
            let template = template.clone().at_time(self.exchange.created);
            for (prompt, _) in &self.request.prompts {
                warnings.append(&prompt.warnings(self.model.tokenizer(), &template));
            }
        }
        warnings.append(&self.request.terms().warnings(options.default_sampling));
        warnings
    }

    /// Whether the server chose an earlier level, at which the request has other prompts.
    fn chose_level(&self) -> bool {
        if self.request.names_level || self.request.level == VerifierLevel::NEWEST {
            return false;
        }
        let mut terms = self.terms;
        terms.level = Some(VerifierLevel::NEWEST);
        let newest = Self::new(self.exchange, self.model, terms, self.request.dialect);
        !newest.is_ok_and(|newest| self.has_prompts(&newest.prompts))
    }

    /// Whether the answer is greedy, although the sampling that the caller expects would apply.
    fn lacks_default_sampling(&self) -> bool {
        let exchange = self.exchange;
        let mut expected = self.terms;
        expected.default_sampling = exchange.options.default_sampling;
        let can_sample = self.model.registered.descriptor.logit_fraction().is_some();
        let read = || {
            expected.read(
                exchange.kind,
                &exchange.body,
                Dialect::Current,
                Abilities::ALL,
            )
        };
        can_sample
            && self.terms.default_sampling.is_none()
            && expected.default_sampling.is_some()
            && read().is_ok_and(|request| request.default_sampling.is_some())
    }

    fn was_cut_early(&self, answer: &Answer<'_>) -> bool {
        let registered = &self.model.registered;
        let descriptor = &registered.descriptor;
        let tokens = answer.summary.prompt_tokens + answer.ids.len();
        // A continued proof can pass the limits of other proofs, which then excuse no later end.
        let is_continued = answer.verdict.checkpoint().is_some();
        let positions = descriptor.positions() as usize;
        let context = match is_continued {
            true => registered.max_text_tokens().min(positions),
            false => registered.max_tokens().min(positions),
        };
        let ends_at =
            |count: usize, limit: usize| count == limit || (count > limit && !is_continued);
        let has_no_more_masks = |constraint: &Constraint| {
            self.model.vocabulary().is_some_and(|vocabulary| {
                constraint.is_exhausted_by(vocabulary, answer.ids)
                    && (!is_continued || constraint.masks(vocabulary, answer.ids).is_ok())
            })
        };
        let constraint = self.request.decoding.constraint.as_ref();
        !answer.completion.has_ended
            && !self.exchange.is_unfinished(answer.index)
            && Some(answer.ids.len()) != self.request.max_tokens
            && !ends_at(answer.ids.len(), descriptor.max_tokens())
            && !ends_at(tokens, context)
            && tokens < descriptor.max_continued_tokens().min(positions)
            && !constraint.is_some_and(has_no_more_masks)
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
            !prompts.is_ok_and(|other| self.has_prompts(&other))
        })
    }

    fn has_prompts(&self, other: &[EncodedPrompt]) -> bool {
        other.iter().zip(&self.prompts).all(|(a, b)| a.ids == b.ids)
    }
}
