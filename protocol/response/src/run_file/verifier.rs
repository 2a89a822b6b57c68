//! Judges the steps of a run file with the verifiers of receipts and responses, and decides who is to
//! blame for a mismatch.

use super::format::{Item, RunReader, Step};
use super::records::{RunError, damaged};
use super::verdict::{Finding, Outcome, RunVerdict};
use crate::known::ExpectedModel;
use crate::receipt::{Api, ProofClaim, StreamSignature, verify_receipt};
use crate::reply::Fields;
use crate::verify::{
    Evidence, Exchange, Generator, KEY_LIST_FILE, Mismatch, Progress, ResponseError,
    ResponseOptions, authenticate_model, verify_parent,
};
use crate::warnings::{WarningCode, WarningPolicy};
use obelysk_gates::compressed::KeyList;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::{Checkpoint, Tolerance, needed_checkpoint};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::io::Read;

/// A checkpoint has 128 KiB at most, so these take no more than 64 MiB.
const MAX_CHECKPOINTS: usize = 512;

/// An export has one for each turn that the proxy rejected for its parent. More are junk.
const MAX_INVALID_PARENTS: usize = 64;
const NEEDS_TOLERANCE: &str = "its stream says that another engine generated it, so give the \
    tolerance that was agreed, which is 0 for exact answers";

/// The outcome of a step, with its reason.
struct Judgement {
    outcome: Outcome,
    reason: Option<String>,
}

impl Outcome {
    fn because(self, reason: impl Display) -> Judgement {
        Judgement {
            outcome: self,
            reason: Some(reason.to_string()),
        }
    }
}

impl From<Outcome> for Judgement {
    fn from(outcome: Outcome) -> Self {
        Self {
            outcome,
            reason: None,
        }
    }
}

/// A step whose signatures are valid, as far as it has any.
struct SignedStep<'a> {
    step: &'a Step,
    exchange: Exchange,
    /// Whether the server has signed every byte of the request and the response.
    is_attributed: bool,
    /// Whether the response says that it may be inexact, and the user has not said how inexact it may be.
    needs_tolerance: bool,
    /// The claims of the statements, by the proof id of each answer.
    claims: BTreeMap<String, Vec<ProofClaim>>,
}

impl SignedStep<'_> {
    /// Judges a step that lacks the proof of an answer.
    fn without_proof(&self, reason: impl Display) -> Judgement {
        let refused_at = self
            .claims
            .values()
            .flatten()
            .find_map(|claim| match claim {
                ProofClaim::Refusal { unix_s } => Some(unix_s),
                ProofClaim::Proof(_) => None,
            });
        match refused_at {
            Some(time) => {
                Outcome::Refused.because(format!("its proof was refused at Unix time {time}"))
            }
            None => Outcome::Unproved.because(reason),
        }
    }

    /// Judges a step whose proofs do not give its response.
    ///
    /// # Soundness
    /// The server is blamed only if it has signed all inputs of the comparison. Any other could have
    /// been added, removed or changed by the file's author.
    fn blame(&self, mismatch: &Mismatch) -> Judgement {
        let hash = |proof: &Vec<u8>| ProofClaim::Proof(blake3::hash(proof).into());
        let present: Vec<ProofClaim> = self.step.proofs.iter().map(hash).collect();
        let is_signed = |proof| self.claims.values().any(|claims| claims.contains(proof));
        if !present.iter().all(is_signed) {
            let reason = format!("{mismatch}, but the server has not signed that proof for it");
            return Outcome::Invalid.because(reason);
        }
        let has_proof = |claims: &Vec<ProofClaim>| claims.iter().any(|it| present.contains(it));
        if !self.claims.values().all(has_proof) {
            return self.without_proof("the file lacks the proof of one of its answers");
        }
        match mismatch {
            _ if !self.is_attributed => unattributed(mismatch),
            Mismatch::Proof(_) => {
                Outcome::Refused.because(format!("the signed proof is invalid: {mismatch}"))
            }
            Mismatch::Inexact { .. } if self.needs_tolerance => {
                Outcome::Invalid.because(format!("{mismatch}, but {NEEDS_TOLERANCE}"))
            }
            Mismatch::Prompt(_)
            | Mismatch::Sampling(_)
            | Mismatch::Decoding { .. }
            | Mismatch::Masks(_)
            | Mismatch::Seed(_)
            | Mismatch::Inexact { .. }
            | Mismatch::TooLong(_)
            | Mismatch::Logprobs(_)
            | Mismatch::Field { .. } => Outcome::False.because(mismatch),
            _ => unreadable(mismatch),
        }
    }
}

/// Judges a signed response that has no reading. The buyer chooses the request, and may have found one that
/// only this verifier refuses, so that convicts nobody.
fn unreadable(problem: impl Display) -> Judgement {
    Outcome::Invalid.because(format!("the server signed these bytes, but {problem}"))
}

fn unattributed(mismatch: impl Display) -> Judgement {
    let reason = format!("{mismatch}, but the server has not signed the bytes of this exchange");
    Outcome::Invalid.because(reason)
}

/// Adds what the format fixes to the user's options. A file has no time that could be trusted.
fn step_options(mut options: ResponseOptions, request: &[u8]) -> ResponseOptions {
    let is_chat = Fields::read_leniently(request).is_ok_and(|it| it.get("messages").is_some());
    options.api = Some(if is_chat { Api::Chat } else { Api::Completions });
    options.raw = true;
    options.sent_at = None;
    options.now = None;
    options.unfinished = false;
    options.warnings = WarningPolicy::ALLOW_ALL;
    options.log_key = None;
    options
}

/// Returns the proof id of each answer in a step, or none if its response is unreadable.
#[must_use]
pub fn proof_ids(step: &Step, model_id: Digest) -> Vec<String> {
    let options = step_options(ResponseOptions::default(), &step.request);
    let exchange = Exchange::read(&step.request, &step.response, model_id, options);
    exchange.map_or(Vec::new(), |exchange| exchange.proof_ids().collect())
}

/// Verifies one file, step by step.
pub struct RunVerifier<R> {
    reader: RunReader<R>,
    registered: Registered,
    files: BTreeMap<String, Vec<u8>>,
    options: ResponseOptions,
    /// Whether the user has stated a tolerance, even that of exact answers.
    has_tolerance: bool,
    /// The most recently used is the last.
    checkpoints: Vec<Checkpoint>,
    verdict: RunVerdict,
}

impl<R: Read> RunVerifier<R> {
    /// Reads the header, and authenticates the model's files. Of the options, it uses `log_key`,
    /// `tolerance`, `default_sampling`, `key`, `weights_checked` and `source_checked`.
    ///
    /// # Errors
    /// The file is damaged, or is about another model or key.
    ///
    /// # Soundness
    /// The model and the options must come from the user, and not from the file's author.
    pub fn open(
        source: R,
        model: &ExpectedModel,
        options: ResponseOptions,
    ) -> Result<Self, RunError> {
        let (reader, header) = RunReader::open(source)?;
        let model_id = header.model_id;
        if model.select(Some(model_id)) != model_id {
            return Err(RunError::Model(hex::encode(model_id)));
        }
        if let (Some(given), Some(named)) = (options.log_key, header.log_key)
            && given != named
        {
            return Err(RunError::Key(named.to_string()));
        }
        let registered = authenticate_model(model_id, &Evidence::of_files(&header.files));
        let registered = registered.map_err(|error| damaged(error.to_string()))?;
        let log_key = options.log_key.or(header.log_key);
        let mut verdict = RunVerdict::new(model_id, log_key, options.log_key.is_some());
        (verdict.warnings).add_all(WarningCode::EARLIER_REGISTRATION, model.warning(&model_id));
        Ok(Self {
            reader,
            registered,
            files: header.files,
            options,
            has_tolerance: options.tolerance != Tolerance::EXACT,
            checkpoints: Vec::new(),
            verdict,
        })
    }

    /// Declares that the tolerance in the options was agreed with the server. Otherwise the default one
    /// does not convict a server that names another engine.
    #[must_use]
    pub const fn with_agreed_tolerance(mut self, is_agreed: bool) -> Self {
        self.has_tolerance |= is_agreed;
        self
    }

    /// Adds the user's key list for compressed proofs. The option `key` must confirm it, if there is one.
    #[must_use]
    pub fn with_key_list(mut self, list: &KeyList) -> Self {
        self.options.key.get_or_insert(list.model_key());
        self.files.insert(KEY_LIST_FILE.to_owned(), list.write());
        self
    }

    /// Verifies all steps, and passes each finding to `report`. With a `generator`, which must have this
    /// model's weights, it reruns the steps that their proofs do not settle.
    ///
    /// # Errors
    /// The file is damaged. The findings that were reported until then still hold.
    pub fn verify(
        mut self,
        generator: Option<&dyn Generator>,
        mut report: impl FnMut(&Finding),
    ) -> Result<RunVerdict, RunError> {
        let mut invalid_parents = 0;
        while let Some(item) = self.reader.next_item()? {
            match item {
                Item::Parent(proof) => {
                    invalid_parents += usize::from(!self.add_checkpoint(&proof));
                    if invalid_parents > MAX_INVALID_PARENTS {
                        return Err(damaged("too many of its parents are invalid"));
                    }
                }
                Item::Step(step) => {
                    let finding = self.check_step(&step, generator);
                    report(&finding);
                    self.verdict.add(finding);
                }
            }
            let excess = self.checkpoints.len().saturating_sub(MAX_CHECKPOINTS);
            self.checkpoints.drain(..excess);
        }
        let unproved = self.verdict.count(Outcome::Unproved);
        if unproved > 0 {
            let text = format!("{unproved} of {} steps are unproved", self.verdict.steps());
            (self.verdict.warnings).add(WarningCode::UNPROVED_ANSWER, text);
        }
        Ok(self.verdict)
    }

    /// Marks the checkpoint that a proof continues as used, so that a common prefix stays.
    fn use_parent_of(&mut self, proof: &[u8]) {
        let needed = needed_checkpoint(proof);
        let is_needed = |checkpoint: &Checkpoint| Some(*checkpoint.id()) == needed;
        if let Some(index) = self.checkpoints.iter().position(is_needed) {
            self.checkpoints[index..].rotate_left(1);
        }
    }

    /// Returns `false` for an invalid proof. Without its checkpoint, the steps that continue it are unproved.
    fn add_checkpoint(&mut self, proof: &[u8]) -> bool {
        self.use_parent_of(proof);
        let model_id = self.verdict.model_id;
        let outcome = verify_parent(&self.registered, model_id, proof, &mut self.checkpoints);
        !matches!(outcome, Err(ResponseError::Rejected(_)))
    }

    fn check_step(&mut self, step: &Step, generator: Option<&dyn Generator>) -> Finding {
        let signed = self.check_signatures(step);
        let exchange = signed.as_ref().ok().map(|signed| &signed.exchange);
        let proof_id = exchange.and_then(|exchange| exchange.proof_ids().next());
        let messages = exchange.map_or(Vec::new(), Exchange::messages);
        let judgement = match signed {
            Ok(signed) => {
                let by_proofs = self.check_proofs(&signed);
                let is_settled = matches!(by_proofs.outcome, Outcome::Proved | Outcome::False);
                match generator.filter(|_| !is_settled) {
                    Some(generator) => self.rerun(&signed, generator, by_proofs),
                    None => by_proofs,
                }
            }
            Err(judgement) => {
                // A server could otherwise spoil one signature, and with it all later proofs of a chain.
                for proof in &step.proofs {
                    self.add_checkpoint(proof);
                }
                judgement
            }
        };
        Finding {
            step: self.verdict.steps() + 1,
            outcome: judgement.outcome,
            reason: judgement.reason,
            proof_id,
            messages,
        }
    }

    fn check_signatures<'a>(&mut self, step: &'a Step) -> Result<SignedStep<'a>, Judgement> {
        let (request, response) = (&step.request, &step.response);
        let options = step_options(self.options, request);
        let model_id = self.verdict.model_id;
        let mut is_attributed = false;
        let mut statements = &[][..];
        if let Some(key) = self.verdict.log_key {
            let signature = StreamSignature::check(request, response, &key);
            if signature == StreamSignature::Invalid {
                let reason = "its request and its stream are not the bytes that the key signed";
                return Err(Outcome::Invalid.because(reason));
            }
            is_attributed = signature == StreamSignature::Valid;
            let with_key = ResponseOptions {
                log_key: Some(key),
                ..options
            };
            match verify_receipt(request, response, Some(&model_id.into()), &with_key) {
                // A proof's verdict has these warnings too, and knows which of them apply.
                Ok(receipt) if step.proofs.is_empty() => {
                    (self.verdict).add_warnings(&receipt.warning_codes, &receipt.warnings);
                }
                // A server that signs a stream cannot disown it with a bad receipt.
                Err(error) if !is_attributed => return Err(Outcome::Invalid.because(error)),
                _ => {}
            }
            if !step.statements.iter().all(|it| it.is_signed_by(&key)) {
                return Err(Outcome::Invalid.because("a statement has a wrong signature"));
            }
            statements = &step.statements;
        }
        let exchange = match Exchange::read(request, response, model_id, options) {
            Ok(exchange) => exchange,
            Err(error @ ResponseError::Rejected(Mismatch::Unfinished)) => {
                return Err(Outcome::Unproved.because(error));
            }
            Err(error) if is_attributed => return Err(unreadable(error)),
            Err(error) => return Err(Outcome::Invalid.because(error)),
        };
        let mut claims: BTreeMap<_, _> = exchange.proof_ids().map(|id| (id, Vec::new())).collect();
        for statement in statements {
            let other = || Outcome::Invalid.because("a statement is about another answer");
            let of_answer = claims.get_mut(statement.proof_id()).ok_or_else(other)?;
            of_answer.push(statement.claim());
        }
        Ok(SignedStep {
            step,
            needs_tolerance: exchange.names_engine() && !self.has_tolerance,
            exchange,
            is_attributed,
            claims,
        })
    }

    fn check_proofs(&mut self, signed: &SignedStep<'_>) -> Judgement {
        // A proof that is repeated is verified once.
        let proofs: BTreeSet<&[u8]> = signed.step.proofs.iter().map(Vec::as_slice).collect();
        if proofs.is_empty() {
            return signed.without_proof("the file has no proof of it");
        }
        proofs.iter().for_each(|proof| self.use_parent_of(proof));
        let mut evidence = Evidence::of_files(&self.files);
        evidence.proofs.extend(proofs);
        match (signed.exchange).verify_from(&evidence, &mut self.checkpoints) {
            Ok(Progress::Verified(verified)) => {
                (self.verdict).add_warnings(&verified.warning_codes, &verified.warnings);
                Outcome::Proved.into()
            }
            Ok(Progress::Downloads(_)) => {
                Outcome::Unproved.because("its compressed proof needs the model's key list")
            }
            Err(ResponseError::Rejected(mismatch)) => signed.blame(&mismatch),
            Err(ResponseError::NeedsCheckpoint(_)) => Outcome::Unproved
                .because("the file has no valid proof of the text that its proof continues"),
            Err(error) => Outcome::Unproved.because(error),
        }
    }

    fn rerun(
        &mut self,
        signed: &SignedStep<'_>,
        generator: &dyn Generator,
        by_proofs: Judgement,
    ) -> Judgement {
        let undecided = |obstacle: &dyn Display| {
            let reason = by_proofs.reason.as_deref().unwrap_or_default();
            (by_proofs.outcome).because(format!("{reason}. A rerun cannot decide it: {obstacle}"))
        };
        match (signed.exchange).rerun(&Evidence::of_files(&self.files), generator) {
            Ok(Err(_)) if signed.needs_tolerance => undecided(&NEEDS_TOLERANCE),
            // A text does not determine its tokens, so its gaps cannot be measured.
            Ok(Err(_)) if self.options.tolerance != Tolerance::EXACT => {
                undecided(&"it is not exact, and may be within the tolerance")
            }
            Ok(Err(difference)) if signed.is_attributed => Outcome::False.because(difference),
            Ok(Err(difference)) => unattributed(difference),
            Ok(Ok(_)) if by_proofs.outcome == Outcome::Invalid => by_proofs,
            Ok(Ok(warnings)) => {
                (self.verdict).add_warnings(warnings.codes(), warnings.texts());
                Outcome::Reproduced.into()
            }
            Err(error) => undecided(&error),
        }
    }
}
