//! Gives those who rely on a contract's verdict the policy of `verify`. A key fixes a statement's lengths, temperature
//! and seed, a claim has its choices, and a prover's file may have any of those.

use super::chain::chain_failure;
use crate::cli::args::parse_temperature;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, hex, plural};
use crate::cli::proving::expectations::sampling_flags;
use crate::cli::proving::strict::{self, StrictArgs};
use crate::cli::proving::texts::{sampling_params, sequence_lengths};
use crate::cli::proving::token_ids;
use clap::{Args, value_parser};
use obelysk_gates::compressed::skip_to_header;
use obelysk_protocol::circuit::padded::Choices;
use obelysk_protocol::circuit::sampling::{SEED_LIMIT, Sampling};
use obelysk_protocol::circuit::{Sequence, lists};
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::verdict::registration_warning;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_sdk::{Model, Warnings};
use obelysk_starknet::ChainError;
use obelysk_starknet::command::Report;
use serde_json::json;
use std::collections::BTreeSet;
use std::path::PathBuf;

/// The options with which the caller says which statements it accepts.
#[derive(Args, Debug)]
pub(crate) struct PolicyArgs {
    /// The temperature of a sampled answer. A proof must have this one [default: 0, which is greedy].
    #[arg(long, requires = "seed", value_parser = parse_temperature)]
    temperature: Option<u32>,
    /// The seed of a sampled answer, which the prover must not have chosen. Each seed has a key of its own.
    #[arg(long, requires = "temperature", value_parser = value_parser!(u64).range(..SEED_LIMIT))]
    seed: Option<u64>,
    /// The choices of a padded answer, as for `verify`. A proof must have these [default: none].
    #[arg(
        long,
        value_name = "TEXTS",
        value_delimiter = ',',
        allow_hyphen_values = true,
        requires = "proof"
    )]
    choices: Vec<String>,
    /// The same as a file of token ids, with one JSON array for each position.
    #[arg(
        long,
        value_name = "FILE",
        requires = "proof",
        conflicts_with = "choices"
    )]
    choices_file: Option<PathBuf>,
    #[command(flatten)]
    strict: StrictArgs,
}

/// All that a key fixes beside the model, and the warnings about its verdicts.
pub(crate) struct Terms {
    model_id: [u8; 32],
    tokens: u64,
    sequences: Vec<Sequence>,
    /// Whether it is a model key, which covers any answer of up to `tokens`.
    is_model_key: bool,
    warnings: Warnings,
}

impl PolicyArgs {
    /// Returns the policy of a command that has no options for sampling or choices.
    pub(crate) const fn greedy(strict: StrictArgs) -> Self {
        Self {
            temperature: None,
            seed: None,
            choices: Vec::new(),
            choices_file: None,
            strict,
        }
    }

    pub(crate) fn sampling(&self) -> Option<Sampling> {
        let temperature = self.temperature.filter(|&temperature| temperature > 0);
        (temperature.zip(self.seed)).map(|(temperature, seed)| Sampling { temperature, seed })
    }

    /// Applies the policy to a text with these lengths. An encoder has no completion.
    pub(crate) fn admit_lengths(
        &self,
        out: &Out,
        home: &Home,
        model: &ModelFolder,
        prompt: u32,
        completion: Option<u32>,
    ) -> Result<Terms, Failure> {
        let sequence = completion.map(|completion| Sequence {
            sampling: self.sampling(),
            ..Sequence::greedy(prompt, completion)
        });
        let tokens = u64::from(prompt) + u64::from(completion.unwrap_or(0));
        self.admit(out, home, model, tokens, Vec::from_iter(sequence))
    }

    /// Applies the policy to all padded answers of a model.
    pub(crate) fn admit_model(
        &self,
        out: &Out,
        home: &Home,
        model: &ModelFolder,
    ) -> Result<Terms, Failure> {
        if self.sampling().is_some() {
            return Err(Failure::input(
                "a model key covers only greedy answers: give --prompt-tokens and --completion-tokens for the key of a sampled one",
            ));
        }
        self.admit(out, home, model, 0, Vec::new())
    }

    /// Returns the ids that the caller allows at each position of an answer.
    fn expected_choices(&self, model: &ModelFolder) -> Result<Vec<Vec<u32>>, Failure> {
        match &self.choices_file {
            Some(file) => token_ids::read(file),
            None if self.choices.is_empty() => Ok(Vec::new()),
            None => Ok(vec![
                Model::open(&model.path)?.first_token_choices(&self.choices)?,
            ]),
        }
    }

    /// Requires that a statement has exactly the caller's choices.
    fn check_choices(
        &self,
        out: &Out,
        model: &ModelFolder,
        header: &Header,
    ) -> Result<(), Failure> {
        let positions = (0u32..).zip(self.expected_choices(model)?);
        let pairs =
            positions.flat_map(|(position, ids)| ids.into_iter().map(move |id| [position, id]));
        let expected: BTreeSet<_> = pairs.collect();
        let input = header.input();
        let masks = match lists::has_masks(&input) {
            true => lists::decode(&input)?.pop().unwrap_or_default().masks,
            false => Vec::new(),
        };
        if Choices::of_masks(&masks).is_ok_and(|found| found.pairs().iter().eq(&expected)) {
            return Ok(());
        }
        let reason = match expected.is_empty() {
            true => {
                "its answer was limited to choices, which can dictate it: give --choices or --choices-file only if you chose them"
            }
            false => "its answer does not have these choices",
        };
        Err(chain_failure(
            out,
            ChainError::NotAccepted(reason.to_owned()),
        ))
    }

    /// Applies the policy to the statement of a proof, which need not be valid: the contract verifies it.
    pub(crate) fn admit_proof(
        &self,
        out: &Out,
        home: &Home,
        model: &ModelFolder,
        proof: &[u8],
    ) -> Result<Terms, Failure> {
        let header = Header::read(&mut Reader::new(skip_to_header(proof)))?.unpadded()?;
        self.check_choices(out, model, &header)?;
        let tokens = header.ids.len() as u64;
        self.admit(out, home, model, tokens, header.input().sequences)
    }

    fn admit(
        &self,
        out: &Out,
        home: &Home,
        model: &ModelFolder,
        tokens: u64,
        sequences: Vec<Sequence>,
    ) -> Result<Terms, Failure> {
        let reject = |reason: String| chain_failure(out, ChainError::NotAccepted(reason));
        let expected = self.sampling();
        if let Some(other) = sequences.iter().find(|it| it.sampling != expected) {
            return Err(reject(match other.sampling {
                Some(sampling) => format!(
                    "its answer was sampled with{}, and a prover can try seeds until it likes the answer: give \
                     those options only if you chose them",
                    sampling_flags(sampling)
                ),
                None => "its answer is greedy: remove --temperature and --seed".to_owned(),
            }));
        }
        let registered = &model.registered;
        let mut warnings = Warnings::default();
        warnings.add_proved(&registration_warning(
            registered,
            home.are_weights_checked(model),
        ));
        let outcome = strict::check(self.strict.policy(), &warnings);
        outcome.map_err(|refused| reject(refused.to_string()))?;
        Ok(Terms {
            model_id: model.id,
            tokens,
            sequences,
            is_model_key: false,
            warnings,
        })
    }
}

impl Terms {
    /// Makes these the terms of a model key.
    pub(crate) fn up_to(self, tokens: u32) -> Self {
        Self {
            tokens: tokens.into(),
            is_model_key: true,
            ..self
        }
    }

    /// Adds these terms to a report's JSON, and prints them on stderr, because scripts read the key from stdout.
    pub(crate) fn qualify(&self, out: &Out, mut report: Report) -> Report {
        let describe = |sequence: &Sequence| {
            let choice = sequence.sampling.map(sampling_flags);
            format!(
                "a prompt of {} and an answer of {}, {}",
                plural(sequence.prompt as usize, "token"),
                sequence.completion,
                choice.map_or_else(|| "greedy".to_owned(), |it| format!("sampled with{it}"))
            )
        };
        let texts = match &self.sequences[..] {
            [] if self.is_model_key => format!(
                "greedy answers that are padded, of up to {} with their prompts",
                plural(self.tokens as usize, "token")
            ),
            [] => format!("a text of {}", plural(self.tokens as usize, "token")),
            sequences => Vec::from_iter(sequences.iter().map(describe)).join("; "),
        };
        let model_id = hex(&self.model_id);
        out.note(&format!("the key fixes model {model_id}, and {texts}"));
        (self.warnings.texts().iter()).for_each(|text| out.warn_on_stderr(text));
        let json = &mut report.json;
        json["model_id"] = json!(model_id);
        json["tokens"] = json!(self.tokens);
        json["sequences"] = json!(sequence_lengths(&self.sequences));
        json["sampling"] = json!(sampling_params(&self.sequences));
        json["warnings"] = json!(self.warnings.texts());
        json["warning_codes"] = json!(self.warnings.codes());
        report
    }
}
