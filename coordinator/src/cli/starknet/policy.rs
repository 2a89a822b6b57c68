//! Gives those who rely on a contract's verdict the policy of `verify`. A key fixes a statement's lengths, temperature
//! and seed, and a prover's file may have any of those.

use super::chain::chain_failure;
use crate::cli::args::parse_temperature;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, hex, plural};
use crate::cli::proving::expectations::sampling_flags;
use crate::cli::proving::strict::StrictArgs;
use crate::cli::proving::texts::{sampling_params, sequence_lengths};
use clap::{Args, value_parser};
use obelysk_gates::compressed::skip_to_header;
use obelysk_node::ModelFolder;
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::circuit::sampling::{SEED_LIMIT, Sampling};
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::verdict::{registration_warning, scale_warning};
use obelysk_sdk::Warnings;
use obelysk_starknet::ChainError;
use obelysk_starknet::command::Report;
use serde_json::json;

/// The options with which the caller says which statements it accepts.
#[derive(Args, Debug)]
pub struct PolicyArgs {
    /// The temperature of a sampled answer. A proof must have this one [default: 0, which is greedy].
    #[arg(long, requires = "seed", value_parser = parse_temperature)]
    temperature: Option<u32>,
    /// The seed of a sampled answer, which the prover must not have chosen. Each seed has a key of its own.
    #[arg(long, requires = "temperature", value_parser = value_parser!(u64).range(..SEED_LIMIT))]
    seed: Option<u64>,
    #[command(flatten)]
    strict: StrictArgs,
}

/// All that a key fixes beside the model, and the warnings about its verdicts.
pub struct Terms {
    model_id: [u8; 32],
    tokens: u64,
    sequences: Vec<Sequence>,
    warnings: Warnings,
}

impl PolicyArgs {
    pub fn sampling(&self) -> Option<Sampling> {
        let temperature = self.temperature.filter(|&temperature| temperature > 0);
        (temperature.zip(self.seed)).map(|(temperature, seed)| Sampling { temperature, seed })
    }

    /// Applies the policy to a text with these lengths. An encoder has no completion.
    pub fn admit_lengths(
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

    /// Applies the policy to the statement of a proof, which need not be valid: the contract verifies it.
    pub fn admit_proof(
        &self,
        out: &Out,
        home: &Home,
        model: &ModelFolder,
        proof: &[u8],
    ) -> Result<Terms, Failure> {
        let header = Header::read(&mut Reader::new(skip_to_header(proof)))?;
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
        let is_sampled = sequences.iter().any(|it| it.sampling.is_some());
        // As in a verdict: only a greedy answer stays the same when all logits are scaled.
        let scale = scale_warning(registered, home.is_source_checked(model)).filter(|_| is_sampled);
        let mut warnings = Warnings::default();
        warnings.add_proved(
            &registration_warning(registered, home.are_weights_checked(model)).or(scale),
        );
        (self.strict.policy().check(&warnings)).map_err(|refused| reject(refused.to_string()))?;
        Ok(Terms {
            model_id: model.id,
            tokens,
            sequences,
            warnings,
        })
    }
}

impl Terms {
    /// Adds these terms to a report's JSON, and prints them on stderr, because scripts read the key from stdout.
    pub fn qualify(&self, out: &Out, mut report: Report) -> Report {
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
            [] => format!("a text of {}", plural(self.tokens as usize, "token")),
            sequences => Vec::from_iter(sequences.iter().map(describe)).join("; "),
        };
        let model_id = hex(&self.model_id);
        out.note(&format!("the key fixes model {model_id}, and {texts}"));
        (self.warnings.texts().iter()).for_each(|text| out.note(&format!("warning: {text}")));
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
