//! Implements `obelysk generate`, and generates the completions that `obelysk prove` proves.

use super::batch::IgnoredKey;
use super::prompts::{PromptLine, PromptSource, Prompts, SkippedLine, note_ignored, read_prompts};
use super::texts::{self, CompletionEnd, TextDecoder, split_sequences};
use super::token_ids;
use crate::cli::args::GenerateArgs;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, hex};
use crate::cli::model_files::ModelFiles;
use crate::cli::remote::{self, ClusterClient, GenerateOn};
use crate::cli::serving::log_append;
use obelysk_endpoint::log::Answer;
use obelysk_endpoint::{ProofId, SamplingJson, random};
use obelysk_node::ModelFolder;
use obelysk_node::identity::FolderLock;
use obelysk_protocol::circuit::Sequence;
use obelysk_sdk::internal::generate::{self, Tokens};
use obelysk_sdk::internal::generation_devices::GenerationDevices;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::Path;

/// Selects whether the row limit of one proof (a row is one token) applies to the whole batch or to
/// each prompt.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ProofScope {
    /// All sequences must fit into one proof together.
    OneProof,
    /// Each sequence must fit into a proof of its own, so that an audit can prove any of them.
    ProofPerPrompt,
}

/// Prompts with their completions.
#[derive(Debug, Default)]
pub struct GeneratedBatch {
    /// The token ids of all sequences, concatenated. Each sequence is a prompt followed by its
    /// completion.
    pub ids: Vec<u32>,
    /// The prompt length, completion length and sampling parameters of each sequence in `ids`.
    pub sequences: Vec<Sequence>,
    /// The original request of each sequence: text, chat messages or token ids.
    pub requests: Vec<Value>,
    /// The line number of each sequence in the batch file.
    pub line_numbers: Vec<usize>,
    /// Lines of the batch file that were skipped.
    pub skipped: Vec<SkippedLine>,
    /// Unknown keys of the batch file that were ignored.
    pub ignored: Vec<IgnoredKey>,
}

impl GeneratedBatch {
    /// Writes the token ids of the completions, one list per line in batch order. A skipped request
    /// gets an empty list.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write_ids(&self, path: &Path) -> Result<(), Failure> {
        let completions = self
            .line_numbers
            .iter()
            .copied()
            .zip(split_sequences(&self.ids, &self.sequences).map(|(_, completion)| completion));
        let empty: &[u32] = &[];
        let lists: BTreeMap<usize, &[u32]> = completions
            .chain(self.skipped.iter().map(|skipped| (skipped.line, empty)))
            .collect();
        token_ids::write(path, lists.into_values())
    }
}

/// Runs `generate`.
pub fn run(out: &Out, home: &Home, args: &GenerateArgs) -> Result<(), Failure> {
    let devices = args.device.open(out, home)?;
    // Lock the log folder before doing any work, because a running server may be using it.
    let _log_lock = args.log.as_deref().map(FolderLock::take).transpose()?;
    let mut remote = ClusterClient::new(
        home,
        args.coordinator.as_deref(),
        args.client.as_deref(),
        GenerateOn::Cluster,
    )?
    .map(|remote| remote.with_draft(args.draft.source.clone()));
    let first_use = args.device.register_options()?;
    let model = remote::open_model(out, home, remote.as_ref(), &args.model, first_use)?;
    if remote.is_some() && !remote::runs_on_stages(&model) && remote::has_weights(&model) {
        out.note(
            "generating on this machine: a cluster proves this model, but generates only with \
             int16 decoders whose weights are public",
        );
        remote = None;
    }
    let source = PromptSource::try_from(args)?;
    let generated = complete_all(
        out,
        &model,
        &source,
        usable_prompts(out, &model, &source, ProofScope::ProofPerPrompt)?,
        remote.as_ref(),
        &devices,
    )?;
    args.completions
        .ids_out
        .iter()
        .try_for_each(|path| generated.write_ids(path))?;
    let decoder = TextDecoder::load(&ModelFiles::of(&model));
    decoder
        .warning()
        .iter()
        .for_each(|warning| out.note(warning));
    args.log
        .iter()
        .try_for_each(|folder| append_to_log(folder, &model, &generated, &decoder))?;
    out.json(&serde_json::json!({
        "model_id": hex(&model.id), "ids": generated.ids, "sequences": sequence_lengths(&generated.sequences), "sampling": sampling_params(&generated.sequences),
        "texts": decoder.decode_sequences(&generated.ids, &generated.sequences), "ends": decoder.completion_ends(&generated.ids, &generated.sequences), "refused": generated.skipped,
        "ignored": generated.ignored, "lines": generated.line_numbers,
    }));
    texts::print(out, &decoder, &generated.ids, &generated.sequences, &[]);
    if out.verbose() {
        out.field("tokens", super::hidden_text::display_ids(&generated.ids));
    }
    args.log
        .iter()
        .for_each(|folder| out.field("log", folder.join(log_append::LOG_FOLDER).display()));
    Ok(())
}

/// Appends the completions to the inference log in `folder`.
fn append_to_log(
    folder: &Path,
    model: &ModelFolder,
    generated: &GeneratedBatch,
    decoder: &TextDecoder,
) -> Result<(), Failure> {
    let decoded = decoder.decode_sequences(&generated.ids, &generated.sequences);
    let ends = decoder.completion_ends(&generated.ids, &generated.sequences);
    let mut answers = Vec::new();
    for (i, ((prompt, completion), sequence)) in
        split_sequences(&generated.ids, &generated.sequences)
            .zip(&generated.sequences)
            .enumerate()
    {
        answers.push(Answer {
            id: ProofId(random().ok_or_else(|| {
                Failure::input("the system's random number generator is unavailable")
            })?),
            key: String::new(),
            user: String::new(),
            model: model.id,
            kind: log_append::request_kind(&generated.requests[i]),
            ids: [prompt, completion].concat(),
            prompt_tokens: prompt.len(),
            // Only embeddings have sums, the integer outputs from which a vector is computed.
            sums: Vec::new(),
            sampling: sequence.sampling,
            finish: log_append::finish_reason(ends[i] == Some(CompletionEnd::Ended)),
            // No proof was requested. An audit proves the entries that it samples.
            prove: false,
            asked: generated.requests[i].clone(),
            text: decoded
                .get(i)
                .map(|text| text.completion.clone())
                .unwrap_or_default(),
        });
    }
    log_append::append(&folder.join(log_append::LOG_FOLDER), answers)
}

/// Returns the sampling parameters of each sequence, or `None` for greedy decoding.
pub fn sampling_params(sequences: &[Sequence]) -> Vec<Option<SamplingJson>> {
    sequences
        .iter()
        .map(|sequence| sequence.sampling.map(SamplingJson))
        .collect()
}

/// Returns the prompt length and completion length of each sequence.
pub fn sequence_lengths(sequences: &[Sequence]) -> Vec<[u32; 2]> {
    sequences
        .iter()
        .map(|sequence| [sequence.prompt, sequence.completion])
        .collect()
}

/// Completes the prompts with the integer model. Together they must fit into one proof. Generation
/// runs on the nodes of `remote` if [`ClusterClient::generates_on_cluster`] selects them, and
/// otherwise on `devices`.
pub fn generate(
    out: &Out,
    model: &ModelFolder,
    source: &PromptSource<'_>,
    remote: Option<&ClusterClient>,
    devices: &GenerationDevices,
) -> Result<GeneratedBatch, Failure> {
    complete_all(
        out,
        model,
        source,
        usable_prompts(out, model, source, ProofScope::OneProof)?,
        remote,
        devices,
    )
}

/// Reads the prompts, and reports the lines of a batch that are skipped.
pub fn usable_prompts(
    out: &Out,
    model: &ModelFolder,
    source: &PromptSource<'_>,
    scope: ProofScope,
) -> Result<Prompts, Failure> {
    let descriptor = &model.registered.descriptor;
    generate::require_decoder(model)?;
    let mut parsed = read_prompts(out, model, descriptor, source)?;
    let has_proof_per_prompt = scope == ProofScope::ProofPerPrompt && source.batch.is_some();
    if has_proof_per_prompt {
        parsed.prompts.retain(|line| {
            let Err(error) = generate::require_one_proof(model, [&line.prompt]) else {
                return true;
            };
            // The error's own advice is for a whole batch.
            let error = error.to_string();
            let cause = error.split(':').next().unwrap_or_default();
            parsed.skipped.push(SkippedLine {
                line: line.line,
                reason: format!("{cause}: shorten the prompt or lower its max_tokens"),
            });
            false
        });
        parsed.skipped.sort_by_key(|skipped| skipped.line);
    }
    note_ignored(out, &parsed.ignored);
    let strict = source.batch.is_some_and(|file| file.strict);
    parsed.skipped.iter().for_each(|skipped| {
        out.note(&format!(
            "{skipped}{}",
            if strict { "" } else { "; skipped" }
        ))
    });
    if let Some(first) = parsed.skipped.first().filter(|_| strict) {
        return Err(Failure::input(format!(
            "--strict: {} of the batch's lines cannot be used; the first is {first}",
            parsed.skipped.len()
        )));
    }
    if parsed.prompts.is_empty() {
        return Err(Failure::input(
            "no line of the batch can be used; correct the lines named above",
        ));
    }
    if !has_proof_per_prompt {
        generate::require_one_proof(model, parsed.prompts.iter().map(|line| &line.prompt))?;
    }
    Ok(parsed)
}

/// Generates a completion for every parsed prompt, keeping each one's request and line number.
pub fn complete_all(
    out: &Out,
    model: &ModelFolder,
    source: &PromptSource<'_>,
    parsed: Prompts,
    remote: Option<&ClusterClient>,
    devices: &GenerationDevices,
) -> Result<GeneratedBatch, Failure> {
    let mut generated = GeneratedBatch {
        skipped: parsed.skipped,
        ignored: parsed.ignored,
        ..GeneratedBatch::default()
    };
    let mut prompts = Vec::new();
    for PromptLine {
        prompt,
        request,
        line,
        ..
    } in parsed.prompts
    {
        prompts.push(prompt);
        generated.requests.push(request);
        generated.line_numbers.push(line);
    }
    let Tokens { ids, sequences } = generate::complete_all(
        out,
        model,
        &prompts,
        source.sampling,
        source.ignore_eos,
        remote,
        devices,
    )?;
    Ok(GeneratedBatch {
        ids,
        sequences,
        ..generated
    })
}
