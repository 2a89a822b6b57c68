//! Implements `obelysk prove`, which proves in this process, on child processes or on a running
//! cluster. All three give the same bytes.

use super::expectations::sampling_flags;
use super::generate::{GeneratedBatch, sampling_params, sequence_lengths};
use super::given_completions::{self, Completions};
use super::prompts::PromptSource;
use super::score_report::ScoredSequences;
use super::texts::TextDecoder;
use super::{hidden_text, verify};
use crate::cli::args::ProveArgs;
use crate::cli::cluster::{client_credentials, local_cluster};
use crate::cli::common::device;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::{Home, write_atomic};
use crate::cli::common::output::{Out, format_size, hex};
use crate::cli::model::register;
use crate::cli::model_files::ModelFiles;
use crate::cli::remote::{self, ClusterClient};
use obelysk_cuda::gpu::Gpu;
use obelysk_node::hidden::ProofCounter;
use obelysk_node::job_bytes::JobSpec;
use obelysk_node::{ModelFolder, usage};
use obelysk_protocol::verifier::mode::Mode;
use obelysk_sdk::error::RequestError;
use obelysk_sdk::internal::device::min_gpus_per_segment;
use obelysk_sdk::internal::generate::Tokens;
use obelysk_sdk::internal::generation_devices::GenerationDevices;
use obelysk_sdk::internal::prove::{self, DevicePlan, PendingJob};
pub use obelysk_sdk::internal::prove::{ProofWithCost, encode_text as tokens};
use obelysk_starknet::model_cost::{JobCost, unsupported};
use std::path::Path;

/// The refusal of `--device` together with a cluster.
pub const DEVICE_ON_CLUSTER: &str = "--device is for a proof in this process, not on a cluster: \
                                     remove it, and give it to `node join`";

/// Runs `prove`.
pub fn run(out: &Out, home: &Home, args: &ProveArgs) -> Result<(), Failure> {
    let in_process = args.nodes == 0 && args.coordinator.is_none();
    let requested_mode = mode(args.mode)?;
    if args.device.device.is_some() && !in_process {
        return Err(Failure::input(DEVICE_ON_CLUSTER));
    }
    // Open the GPUs first, so that a missing one is reported before anything is computed or
    // written, and does not use up a proof of hidden weights.
    let mut gpus = device::open(home, &device::parse_choice(&args.device)?)?;
    device::print_gpus(out, &gpus);
    let count = gpus.len();
    if let Some(requested) = args.split.map(|split| split as usize)
        && requested > count.max(1)
    {
        return Err(RequestError::TooFewGpus { requested, count }.into());
    }
    let remote = ClusterClient::new(
        home,
        args.coordinator.as_deref(),
        args.client.as_deref(),
        args.generate_on,
    )?
    .map(|remote| remote.with_draft(args.draft.source.clone()));
    let first_use = register::options_on(&args.device)?;
    let model = remote::open_model(out, home, remote.as_ref(), &args.model, first_use)?;
    let mode = requested_mode.unwrap_or(model.registered.default_mode());
    let hide = hidden_text::hidden_parts(&args.hide);
    let is_sampled = args
        .completions
        .sampling
        .temperature
        .is_some_and(|temperature| temperature > 0);
    prove::check_hiding(&model, hide, is_sampled)?;
    if let Some(reason) = args
        .verifier
        .as_ref()
        .and_then(|_| unsupported(&model.registered))
    {
        return Err(unsubmittable(reason));
    }
    if !in_process {
        prove::check_nodes_can_prove(&model.registered, mode)?;
    }
    // An encoder runs only inside its proof. For a decoder, `remote::select` gives the remedy.
    if remote.is_none() && !model.registered.descriptor.generates() {
        remote::require_weights(out, &model, usize::MAX)?;
    }
    device::connect_gpus(out, &mut gpus);
    let Completions {
        batch: generated,
        lists,
        scores,
    } = if !model.registered.descriptor.generates() {
        let batch = GeneratedBatch {
            ids: encoder_input(out, &model, args)?,
            ..GeneratedBatch::default()
        };
        Completions {
            batch,
            ..Completions::default()
        }
    } else if args.text.is_some() {
        return Err(RequestError::NotAnEncoder.into());
    } else {
        let prompts = PromptSource::try_from(args)?;
        GenerationDevices::borrow(&mut gpus, args.device.gpu_only, |devices| {
            given_completions::complete(
                out,
                &model,
                &prompts,
                &args.served,
                remote.as_ref(),
                devices,
                args.device.gpu_only,
            )
        })?
    };
    args.completions
        .ids_out
        .iter()
        .try_for_each(|path| generated.write_ids(path))?;
    let GeneratedBatch {
        ids,
        sequences,
        skipped,
        ignored,
        line_numbers: lines,
        ..
    } = generated;
    let job = PendingJob::with_lists(
        &model,
        Tokens {
            ids: ids.clone(),
            sequences,
        },
        &lists,
        mode,
        hide,
    )?;
    let chain_cost = args
        .verifier
        .as_ref()
        .map(|_| JobCost::new(&model.registered, &job.spec().input(), mode))
        .transpose()
        .map_err(unsubmittable)?;
    if let Some(cost) = chain_cost {
        out.field("on Starknet", cost);
    }
    let texts = TextDecoder::load(&ModelFiles::of(&model));
    let split = min_gpus_per_segment(&model, job.spec(), &gpus, args.split)?;
    let spec = job.into_permitted_spec(&model)?;
    let proved = match &args.coordinator {
        Some(address) => {
            let credential = args.client.as_deref();
            let origin = match args.verifier {
                Some(_) => local_cluster::JobOrigin::for_starknet(args.priority),
                None => local_cluster::JobOrigin::prove(args.priority),
            };
            at_coordinator(out, home, &model, &spec, address, credential, origin)?
        }
        None if in_process => {
            print_split(out, &gpus, split);
            let devices = DevicePlan {
                gpus,
                gpus_per_segment: split,
                gpu_only: args.device.gpu_only,
            };
            prove::prove_in_process(out, &model, &spec, devices)?
        }
        None => on_nodes(out, home, &model, &spec, args.nodes)?,
    };
    let opening = spec
        .text()
        .map(|text| hidden_text::write(&args.out, text))
        .transpose()?;
    write_atomic(&args.out, &proved.proof)?;
    let left = ProofCounter::for_model(&model).and_then(|count| count.remaining().ok());
    let scored = ScoredSequences {
        ids: &ids,
        sequences: &spec.sequences,
        scores: &scores,
    };
    // Without a coordinator the answer was computed here, so nobody else could have chosen it.
    let warnings = if args.coordinator.is_some() {
        scored.model_warnings(home, &model)
    } else {
        Vec::new()
    };
    out.json(&serde_json::json!({
        "scores": scored.scores_json(), "starknet": chain_cost,
        "proofs_left": left, "opening": opening, "warnings": warnings,
        "seconds": proved.seconds, "core_seconds": proved.core_seconds, "peak_memory_bytes": proved.peak_memory_bytes,
        "proof_bytes": proved.proof.len(), "nodes": proved.nodes, "phases": proved.phases,
        "mode": spec.mode, "tokens": ids.len(), "model_id": hex(&model.id), "model_folder": model.path, "proof": args.out,
        "ids": ids, "sequences": sequence_lengths(&spec.sequences), "sampling": sampling_params(&spec.sequences), "texts": texts.decode_sequences(&ids, &spec.sequences),
        "ends": texts.completion_ends(&ids, &spec.sequences), "refused": skipped, "ignored": ignored, "lines": lines,
    }));
    scored.print(out, &texts);
    out.field("proof", args.out.display());
    if let Some(path) = opening {
        out.field(
            "opening",
            format_args!(
                "{}: anyone with this file can read what the proof hides (verify --opening)",
                path.display()
            ),
        );
    }
    print(out, &spec, &proved);
    let flags = spec
        .sequences
        .first()
        .and_then(|s| s.sampling)
        .map_or_else(String::new, sampling_flags)
        + &scored.verify_flags();
    if let Some(left) = left {
        out.field("proofs left", left);
    }
    let name = name_for_verify(home, &model, &args.model);
    out.field(
        "check it",
        format_args!(
            "obelysk verify {} --model {name}{flags}",
            args.out.display()
        ),
    );
    verify::print_warnings(out, &warnings);
    Ok(())
}

fn unsubmittable(reason: impl std::fmt::Display) -> Failure {
    Failure::input(format!(
        "the proof could not be submitted, so nothing was proved: {reason}"
    ))
}

/// Returns the `--model` with which `verify` finds the model that the user called `name`. A model
/// that came from a coordinator has no name on this machine.
pub fn name_for_verify(home: &Home, model: &ModelFolder, name: &str) -> String {
    if model.path.starts_with(home.cache()) {
        model.path.display().to_string()
    } else {
        name.to_owned()
    }
}

/// Counts a proof with hidden weights, and adds its permit to the job. Other models need no permit.
pub fn permit(model: &ModelFolder, spec: &mut JobSpec) -> Result<(), Failure> {
    check_provable_on_nodes(model)?;
    Ok(prove::attach_permit(model, spec, None)?)
}

/// Refuses a model that nodes cannot prove in any mode.
pub fn check_provable_on_nodes(model: &ModelFolder) -> Result<(), Failure> {
    Ok(prove::check_nodes_can_prove(
        &model.registered,
        Mode::Forked,
    )?)
}

/// Returns the mode with this number, if the user gave one.
pub fn mode(number: Option<u8>) -> Result<Option<Mode>, Failure> {
    let Some(number) = number else {
        return Ok(None);
    };
    let mode = Mode::from_id(number)
        .ok_or_else(|| Failure::input(format!("there is no mode {number}: give 0, 1 or 2")))?;

    Ok(Some(mode))
}

/// Prints a proof's size and time.
pub fn print_cost(out: &Out, proved: &ProofWithCost) {
    out.field("proof size", format_size(proved.proof.len() as u64));
    out.field(
        "time",
        format_args!(
            "{:.2} s wall, {:.2} s CPU",
            proved.seconds, proved.core_seconds
        ),
    );
}

/// Prints a proof's size and cost. Memory and phases need `--verbose`.
pub fn print(out: &Out, spec: &JobSpec, proved: &ProofWithCost) {
    print_cost(out, proved);
    if proved.nodes > 0 {
        out.field("nodes", proved.nodes);
    }
    if !out.verbose() {
        return;
    }
    out.field("tokens", hidden_text::display_ids(spec.token_ids()));
    out.field("mode", spec.mode);
    out.field("peak memory", format_size(proved.peak_memory_bytes));
    for phase in &proved.phases {
        let cpu = phase
            .core_seconds
            .map(|seconds| format!(", {seconds:.2} s CPU"))
            .unwrap_or_default();
        out.field(
            &format!("  {}", phase.name),
            format_args!("{:.2} s{cpu}", phase.seconds),
        );
    }
}

/// Returns the token ids of an encoder's input.
fn encoder_input(out: &Out, model: &ModelFolder, args: &ProveArgs) -> Result<Vec<u32>, Failure> {
    let completions = &args.completions;
    let decoder_options = [
        (args.chat.chat, "--chat"),
        (
            completions.ignore_eos || completions.ids_out.is_some(),
            "--ignore-eos and --ids-out",
        ),
        (completions.sampling.temperature.is_some(), "--temperature"),
        (
            args.served.is_given(),
            "--completion, --completion-ids and --logprobs",
        ),
    ];
    if let Some((_, flags)) = decoder_options.iter().find(|(is_given, _)| *is_given) {
        return Err(Failure::input(format!(
            "this model is an encoder and generates no completions: give --text without {flags}"
        )));
    }
    let ids = match (&args.text, &args.ids) {
        (Some(text), _) => tokens(model, text)?,
        (None, Some(ids)) => ids.clone(),
        (None, None) => {
            return Err(Failure::input(
                "this model is an encoder: give --text or --ids, because it cannot complete \
                 prompts",
            ));
        }
    };
    prove::check_encoder_input(model, &ids)?;
    if args.ids.is_some()
        && ModelFiles::of(model)
            .tokenizer()
            .is_ok_and(|tokenizer| !tokenizer.has_special_ends(&ids))
    {
        out.note(
            "these ids lack the encoder's first and last special token, so their vector is not \
             that of any text; use --text",
        );
    }
    Ok(ids)
}

/// Prints how the GPUs divide a proof.
fn print_split(out: &Out, gpus: &[Gpu], split: usize) {
    if !gpus.is_empty() && split > 1 {
        out.field(
            "each segment",
            format_args!("split over {split} GPUs or more"),
        );
    }
}

/// Proves on the CPU in this process, in any mode.
pub fn here(out: &Out, model: &ModelFolder, spec: &JobSpec) -> Result<ProofWithCost, Failure> {
    Ok(prove::prove_in_process(
        out,
        model,
        spec,
        DevicePlan::default(),
    )?)
}

/// Proves on child processes of this machine.
pub fn on_nodes(
    out: &Out,
    home: &Home,
    model: &ModelFolder,
    spec: &JobSpec,
    nodes: u32,
) -> Result<ProofWithCost, Failure> {
    let cpu_before = usage::cpu_time();
    let mut proved = ProofWithCost::from(local_cluster::prove(out, home, model, spec, nodes)?);
    proved.core_seconds += (usage::cpu_time() - cpu_before).as_secs_f64();
    Ok(proved)
}

/// Proves on a running cluster, and verifies the result.
pub fn at_coordinator(
    out: &Out,
    home: &Home,
    model: &ModelFolder,
    spec: &JobSpec,
    address: &str,
    credential: Option<&Path>,
    origin: local_cluster::JobOrigin,
) -> Result<ProofWithCost, Failure> {
    let address = address.parse()?;
    let identity = client_credentials::find_credential(home, &address, credential)?;
    let segments =
        obelysk_node::job_bytes::items_per_kind(&model.registered, spec.input().tokens());
    let result = local_cluster::submit(out, &address, identity.as_ref(), spec, segments, origin)?;
    Ok(prove::accept_from_cluster(model, spec, result)?)
}
