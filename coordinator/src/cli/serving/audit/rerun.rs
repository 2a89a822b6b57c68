//! Re-runs and proves the answers in an audit sample that one model gave: on this machine's CPU or
//! GPUs, or on a cluster if the weights are only there.

use super::runner::Runner;
use crate::cli::cluster::local_cluster::start_nodes;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::{Home, read_bounded, write_private};
use crate::cli::common::output::{Out, hex};
use crate::cli::proving::verify::MAX_PROOF_BYTES;
use crate::cli::serving::args::AuditArgs;
use crate::cli::serving::gpus::LocalGpus;
use crate::cli::serving::stores::{ReportSize, estimate_proof_bytes};
use obelysk_coordinator_server::AUDIT_CLIENT;
use obelysk_endpoint::audit::{Criteria, ProofVerifier, ReportEntry, check_proof_matches};
use obelysk_endpoint::encode;
use obelysk_endpoint::log::{AnswerDecoding, Body, Kind, Line, given_completion};
use obelysk_endpoint::proofs::StoredChains;
use obelysk_model::infer::int16::score::Measured;
use obelysk_protocol::circuit::Sampling;
use obelysk_protocol::circuit::lists::{self, MAX_MASK_VALUES, SequenceLists};
use obelysk_protocol::verifier::{
    CompletionScore, Rejection, Tolerance, Verdict, VerifyOptions, verify,
};
use obelysk_runtime::cluster::remote::{self, ClusterClient};
use obelysk_runtime::cluster::submit::JobClient;
use obelysk_runtime::inference::generate::Tokens;
use obelysk_runtime::inference::score::MeasuredBatch;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::proving::nodes::Nodes;
use obelysk_runtime::text::prompts::Prompt;
use obelysk_runtime::ungrouped::modes::{JobMode, smallest_proof_bytes};
use obelysk_sdk::{Inference, ProveOptions};
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

/// Number of prompts that are re-run in one batch.
const RERUN_BATCH_SIZE: usize = 16;
/// Maximum number of rows (tokens) in a proof of several answers, as in `obelysk serve`.
const MAX_PROOF_ROWS: usize = 1024;

/// An answer's index in the report, with its log line and body.
type IndexedAnswer = (usize, Line, Body);

/// The answers in an audit sample that one model gave.
pub(crate) struct ModelAnswers<'a> {
    model: &'a ModelFolder,
    /// The cluster that runs and proves the model, unless this machine does.
    remote: Option<&'a ClusterClient>,
    /// This machine's GPUs, if they run and prove the model in place of its CPU.
    gpus: Option<&'a LocalGpus>,
    /// Answers that have no proof yet.
    pending: Vec<IndexedAnswer>,
    /// The answers that an upstream served or that have a constraint or options, by their indices
    /// in the report. Their proofs state token lists.
    decodings: BTreeMap<usize, AnswerDecoding>,
    /// The lists and gaps of those answers, once the model has run over them.
    measured: BTreeMap<usize, Measured>,
}

/// Adds a proof to a report's folder, and returns its name.
fn write_proof(folder: &Path, proof: &[u8]) -> Result<String, Failure> {
    let name = format!("{}.obk", blake3::hash(proof).to_hex());
    write_private(&folder.join(&name), proof)?;
    Ok(name)
}

/// Whether a proof reveals no more than the beginning of a text. Masks and biases are not in the text.
fn shows_only(verdict: &Verdict, text: &[u32]) -> bool {
    let is_plain =
        |score: &CompletionScore| score.masks().is_empty() && !score.decoding().is_adjusted();
    text.starts_with(&verdict.accepted().ids) && verdict.scores().iter().all(is_plain)
}

impl<'a> ModelAnswers<'a> {
    /// Collects this model's answers from the sample, omitting those that cannot be checked.
    pub(crate) fn from_sample(model: &'a ModelFolder, entries: &[ReportEntry]) -> Self {
        let id = hex(&model.id);
        // An embedding whose vector was not logged cannot be checked. `sums` are the integer
        // outputs from which the vector is computed.
        let is_checkable = |(line, body): &(Line, Body)| {
            line.model_id == id && (line.kind != Kind::Embedding || !body.sums.is_empty())
        };
        let parse_entry = |(entry_index, entry): (usize, &ReportEntry)| {
            entry
                .read()
                .filter(is_checkable)
                .map(|(line, body)| (entry_index, line, body))
        };
        let pending: Vec<IndexedAnswer> =
            entries.iter().enumerate().filter_map(parse_entry).collect();
        let listed_decoding = |&(entry_index, ..): &IndexedAnswer| {
            let decoding = entries[entry_index].decoding()?.without_logprobs();
            (!decoding.is_plain()).then_some((entry_index, decoding))
        };
        Self {
            model,
            remote: None,
            gpus: None,
            decodings: pending.iter().filter_map(listed_decoding).collect(),
            pending,
            measured: BTreeMap::new(),
        }
    }

    /// Decides where the model runs.
    ///
    /// # Errors
    /// Fails if it has answers to re-run, and neither this machine nor `remote` can run it.
    pub(crate) fn placed(mut self, remote: Option<&'a ClusterClient>) -> Result<Self, Failure> {
        if !self.pending.is_empty() {
            self.remote = remote::select(remote, self.model)?;
        }
        Ok(self)
    }

    /// Returns the model, if this machine has answers of it to re-run or prove.
    pub(crate) fn local_model(&self) -> Option<&'a ModelFolder> {
        (self.remote.is_none() && !self.pending.is_empty()).then_some(self.model)
    }

    /// Moves this machine's work to GPUs, whose nodes have every [local model](Self::local_model).
    pub(crate) fn on_gpus(self, gpus: Option<&'a LocalGpus>) -> Self {
        Self { gpus, ..self }
    }

    /// Returns the indices in the report of the pending answers, if a cluster re-runs them.
    pub(crate) fn entries_on_cluster(&self) -> impl Iterator<Item = usize> {
        let pending = self.pending.iter().filter(|_| self.remote.is_some());
        pending.map(|(entry_index, ..)| *entry_index)
    }

    /// Adds an estimate of the proofs that [`Self::prove`] makes to the size of a report.
    pub(crate) fn add_proofs_to(&self, size: ReportSize) -> ReportSize {
        let rows: usize = self.pending.iter().map(|(_, _, body)| body.ids.len()).sum();
        let count = if self.model.registered.descriptor.generates() {
            rows.div_ceil(MAX_PROOF_ROWS).min(self.pending.len())
        } else {
            self.pending.len()
        };
        let bytes = smallest_proof_bytes(&self.model.registered, estimate_proof_bytes(self.model));
        size.with_files(count as u64, bytes)
    }

    /// Re-runs the model on every input, and records in each entry's `same` field whether the
    /// output matches. The answers of an upstream are compared within `tolerance`.
    ///
    /// # Errors
    /// Fails if the weights cannot be loaded, or the cluster fails.
    pub(crate) fn evaluate(
        &mut self,
        out: &Out,
        tolerance: Tolerance,
        criteria: &Criteria,
        entries: &mut [ReportEntry],
    ) -> Result<(), Failure> {
        if self.pending.is_empty() {
            return Ok(());
        }
        let gpus =
            (self.gpus).filter(|_| self.remote.is_none() && LocalGpus::can_generate(self.model));
        gpus.map_or(Ok(()), |gpus| gpus.load(out, self.model))?;
        let nodes = self.remote.or(gpus.map(|gpus| &gpus.client));
        let runner = Runner::open(self.model, nodes)?;
        let bar = match runner {
            Runner::Local(_) => out.bar(self.pending.len(), "re-running"),
            // Each request to a cluster draws its own bar.
            Runner::Cluster(_) => indicatif::ProgressBar::hidden(),
        };
        if let Runner::Local(weights) = &runner
            && !self.model.registered.descriptor.generates()
        {
            for (entry_index, line, body) in &self.pending {
                entries[*entry_index].same =
                    Some(line.kind == Kind::Embedding && encode(weights, &body.ids)? == body.sums);
                bar.inc(1);
            }
            bar.finish_and_clear();
            return Ok(());
        }
        let descriptor = &self.model.registered.descriptor;
        // Batch answers that have the same sampling parameters. An answer with parameters that the
        // model does not support cannot have come from it.
        let mut by_sampling: BTreeMap<Option<Sampling>, Vec<&IndexedAnswer>> = BTreeMap::new();
        // `fraction` is the number of fractional bits of a logit. A model without it cannot sample.
        let is_supported = |sampling: Sampling| {
            descriptor
                .logit_fraction()
                .is_some_and(|fraction| sampling.fits(fraction))
        };
        let mut listed = Vec::new();
        for answer in &self.pending {
            match answer.1.sequence().sampling {
                _ if answer.1.kind == Kind::Embedding => entries[answer.0].same = Some(false),
                Some(sampling) if !is_supported(sampling) => entries[answer.0].same = Some(false),
                _ if self.decodings.contains_key(&answer.0) => listed.push(answer),
                key => by_sampling.entry(key).or_default().push(answer),
            }
        }
        let is_constrained =
            |answer: &mut &IndexedAnswer| self.decodings[&answer.0].constraint.is_some();
        for (entry_index, line, body) in listed.extract_if(.., is_constrained) {
            let decoding = &self.decodings[entry_index];
            let inputs = criteria
                .models
                .get(&line.model_id)
                .zip(decoding.constraint.as_ref());
            let given = given_completion(decoding, &body.ids, line.sequence());
            let measured = match inputs
                .map(|(model, constraint)| model.masks(constraint, line, body))
            {
                Some(Ok(masks)) => runner.reproduce_masked(out, self.model, given.masked(masks))?,
                _ => None,
            };
            entries[*entry_index].same = Some(measured.is_some());
            self.measured
                .extend(measured.map(|measured| (*entry_index, measured)));
            bar.inc(1);
        }
        for group in listed.chunks(RERUN_BATCH_SIZE) {
            let given = |(entry_index, line, body): &&IndexedAnswer| {
                given_completion(&self.decodings[entry_index], &body.ids, line.sequence())
            };
            let given: Vec<_> = group.iter().map(given).collect();
            let results = runner.measure(out, self.model, &given)?;
            for ((entry_index, ..), measured) in group.iter().zip(results) {
                entries[*entry_index].same = match &measured {
                    // Gaps beyond the tolerance are proved too, because the auditor's tolerance
                    // decides.
                    Some(measured) => tolerance.admits(&measured.score).then_some(true),
                    None => Some(false),
                };
                self.measured
                    .extend(measured.map(|measured| (*entry_index, measured)));
            }
            bar.inc(group.len() as u64);
        }
        for (sampling, group) in by_sampling
            .iter()
            .flat_map(|(key, answers)| answers.chunks(RERUN_BATCH_SIZE).map(|group| (*key, group)))
        {
            let split_ids = |(_, line, body): &&IndexedAnswer| {
                body.ids
                    .split_at_checked(line.prompt_tokens as usize)
                    .map(|(prompt, completion)| (prompt.to_vec(), completion.to_vec()))
            };
            let splits: Vec<_> = group
                .iter()
                .map(|answer| split_ids(answer).unwrap_or_default())
                .collect();
            let prompt = |(ids, completion): &(Vec<u32>, Vec<u32>)| Prompt {
                ids: ids.clone(),
                max_tokens: completion.len(),
            };
            let prompts: Vec<_> = splits.iter().map(prompt).collect();
            let output = runner.generate(out, self.model, &prompts, sampling, None)?;
            for (((entry_index, ..), (_, completion)), output) in
                group.iter().zip(&splits).zip(output)
            {
                entries[*entry_index].same = Some(output.ids.starts_with(completion));
            }
            bar.inc(group.len() as u64);
        }
        bar.finish_and_clear();
        Ok(())
    }

    /// Returns the measured gaps of the answers that an upstream served, with their numbers in the
    /// log.
    pub(crate) fn upstream_scores(&self) -> impl Iterator<Item = (u64, CompletionScore)> {
        self.pending.iter().filter_map(|(entry_index, line, _)| {
            self.decodings.get(entry_index)?.upstream.as_ref()?;
            Some((line.n, self.measured.get(entry_index)?.score.clone()))
        })
    }

    /// Drops answers that the re-run did not reproduce, because they cannot be proved.
    pub(crate) fn retain_reproduced(&mut self, entries: &[ReportEntry]) {
        self.pending
            .retain(|(entry_index, ..)| entries[*entry_index].same != Some(false));
    }

    /// Reuses an existing proof for the answers that it covers, and removes them from the pending
    /// list. The inner error gives the reason if it is not a valid proof for this model.
    ///
    /// # Errors
    /// Fails if a file cannot be read or written.
    pub(crate) fn reuse_proof(
        &mut self,
        file: &Path,
        folder: &Path,
        entries: &mut [ReportEntry],
    ) -> Result<Result<(), Rejection>, Failure> {
        let bytes = read_bounded(file, MAX_PROOF_BYTES)?;
        let options = VerifyOptions::any_statement()
            .any_masks(true)
            .any_decoding(true);
        let verdict = match verify(&self.model.registered, &bytes, &options) {
            Ok(verdict) => verdict,
            Err(error) => return Ok(Err(error)),
        };
        for sequence_index in 0..verdict.accepted().sequences.len().max(1) {
            let covered =
                (self.pending.iter()).filter(|it| self.covers(&verdict, sequence_index, it));
            let covered: Vec<usize> = covered.map(|(entry_index, ..)| *entry_index).collect();
            if !covered.is_empty() {
                let name = write_proof(folder, &bytes)?;
                for &entry_index in &covered {
                    entries[entry_index].proof = Some((name.clone(), sequence_index));
                }
                self.pending
                    .retain(|(entry_index, ..)| !covered.contains(entry_index));
            }
        }
        Ok(Ok(()))
    }

    /// Whether a valid proof's sequence is an answer, with its masks and decoding.
    fn covers(
        &self,
        verdict: &Verdict,
        sequence_index: usize,
        (entry_index, line, body): &IndexedAnswer,
    ) -> bool {
        let proved = verdict.scores().get(sequence_index);
        let measured = self
            .measured
            .get(entry_index)
            .map(|measured| &measured.score);
        let [proved_masks, masks] =
            [proved, measured].map(|score| score.map_or(&[][..], CompletionScore::masks));
        let logged = self.decodings.get(entry_index).cloned().unwrap_or_default();
        let has_decoding = |score: &CompletionScore| {
            let logged = logged.sampled(score.decoding().sampling());
            logged.first_difference(score.decoding()).is_none()
        };
        proved_masks == masks
            && proved.is_none_or(has_decoding)
            && check_proof_matches(verdict.accepted(), sequence_index, line, body).is_ok()
    }

    /// Reuses the server's continued proofs, and removes their answers from the pending list. `disclosed`
    /// has the numbers of the answers whose texts the auditor gets anyway.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub(crate) fn reuse_chains(
        &mut self,
        chains: &StoredChains,
        disclosed: &BTreeSet<u64>,
        folder: &Path,
        entries: &mut [ReportEntry],
    ) -> Result<(), Failure> {
        let read = |number: &str| {
            let proof = number.parse().ok().and_then(|number| chains.proof(number));
            proof.ok_or_else(String::new)
        };
        let mut verifier = ProofVerifier::new(&read);
        // The file of each proof in the report, or `None` if the server has deleted it meanwhile.
        let mut written: BTreeMap<u64, Option<String>> = BTreeMap::new();
        for answer @ (entry_index, line, body) in &self.pending {
            let Some(mut numbers) = chains.ancestors(line.n) else {
                continue;
            };
            numbers.push(line.n);
            let names: Vec<String> = numbers.iter().map(u64::to_string).collect();
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            // An answer whose stored proofs are of no use is proved anew.
            let Ok(verdicts) = verifier.verify(&self.model.registered, &self.model.id, &names)
            else {
                continue;
            };
            let mut links = numbers.iter().zip(&verdicts);
            if !verdicts
                .last()
                .is_some_and(|own| self.covers(own, 0, answer))
                || !links
                    .all(|(number, link)| disclosed.contains(number) || shows_only(link, &body.ids))
            {
                continue;
            }
            for &number in &numbers {
                if let Entry::Vacant(vacant) = written.entry(number) {
                    let name = chains
                        .proof(number)
                        .map(|bytes| write_proof(folder, &bytes));
                    vacant.insert(name.transpose()?);
                }
            }
            let files: Option<Vec<String>> = numbers.iter().map(|it| written[it].clone()).collect();
            let mut files = files.unwrap_or_default();
            entries[*entry_index].proof = files.pop().map(|file| (file, 0));
            entries[*entry_index].earlier_proofs = files;
        }
        self.pending
            .retain(|(entry_index, ..)| entries[*entry_index].proof.is_none());
        Ok(())
    }

    /// Proves the remaining answers, batching up to `MAX_PROOF_ROWS` rows per proof. Embeddings are
    /// proved one at a time.
    ///
    /// # Errors
    /// Returns any error from the prover processes or the cluster.
    pub(crate) fn prove(
        mut self,
        out: &Out,
        home: &Home,
        args: &AuditArgs,
        folder: &Path,
        entries: &mut [ReportEntry],
    ) -> Result<(), Failure> {
        if self.pending.is_empty() {
            return Ok(());
        }
        let nodes: Arc<dyn Nodes> = match (self.remote.and(args.coordinator.as_deref()), self.gpus)
        {
            (Some(address), _) => {
                Arc::new(JobClient::new(home, address, args.client.as_deref())?.named(AUDIT_CLIENT))
            }
            (None, Some(gpus)) => gpus.cluster.clone(),
            (None, None) => Arc::new(start_nodes(out, home, self.model, args.nodes, false)?),
        };
        let sdk = home.sdk(out);
        let mut prover = sdk.prover_on(nodes)?;
        let model = sdk.model_of(self.model.clone());
        let registered = &self.model.registered;
        let is_encoder = !self.model.registered.descriptor.generates();
        let max_sequences = self.model.registered.descriptor.max_sequences();
        while !self.pending.is_empty() {
            let mut rows = 0;
            let mut batch_lists = Vec::new();
            let fits_in_proof = |(entry_index, _, body): &&IndexedAnswer| {
                rows += body.ids.len();
                batch_lists.extend(
                    self.measured
                        .get(entry_index)
                        .map(|measured| measured.lists.clone()),
                );
                rows <= MAX_PROOF_ROWS
                    && !is_encoder
                    && lists::encode(&batch_lists).len() <= MAX_MASK_VALUES
            };
            let candidates = self.pending.iter().take(max_sequences);
            let batch_len = candidates.take_while(fits_in_proof).count().max(1);
            let group: Vec<IndexedAnswer> = self.pending.drain(..batch_len).collect();
            let sequences = if is_encoder {
                Vec::new()
            } else {
                group.iter().map(|(_, line, _)| line.sequence()).collect()
            };
            let ids = group
                .iter()
                .flat_map(|(_, _, body)| body.ids.clone())
                .collect();
            let lists_of = |(entry_index, ..): &IndexedAnswer| {
                let measured = self.measured.get(entry_index);
                measured.map_or_else(SequenceLists::default, |measured| measured.lists.clone())
            };
            let lists: Vec<SequenceLists> = group.iter().map(lists_of).collect();
            let batch = MeasuredBatch {
                tokens: Tokens { ids, sequences },
                lists,
                scores: Vec::new(),
            };
            // An answer that is too long for one proof is proved in links, which need no checkpoint.
            let rows = batch.tokens.ids.len() - batch.tokens.sequences.len();
            let options = if rows > registered.max_tokens() {
                ProveOptions::default().continuable(true)
            } else {
                ProveOptions::default().mode(JobMode::smallest_on_nodes(registered).into())
            };
            let proof = prover.prove(&model, &Inference::from_measured(&model, batch), &options)?;
            let file = write_proof(folder, proof.bytes())?;
            for (sequence_index, (entry_index, ..)) in group.iter().enumerate() {
                entries[*entry_index].proof = Some((file.clone(), sequence_index));
            }
        }
        Ok(())
    }
}
