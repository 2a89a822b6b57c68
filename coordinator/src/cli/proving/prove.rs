//! Implements `obelysk prove`, which proves in this process, on child processes or on a running
//! cluster. All three give the same bytes.

use super::given_completions::given_completion;
use super::prompts::{PromptSource, Prompts, ProofScope, usable_prompts};
use super::proof_report::ProofReport;
use super::{compress, continuing, hidden_text};
use crate::cli::args::ProveArgs;
use crate::cli::common::device;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use crate::cli::starknet::model_cost::{JobCost, unsupported};
use obelysk_coordinator_server::STARKNET_CLIENT;
use obelysk_gates::compressed::Statement;
use obelysk_sdk::error::RequestError;
use obelysk_sdk::{Inference, Job, Model, ProveOptions, Prover};

pub(crate) use crate::cli::ungrouped::mode;

/// The refusal of `--device` together with a cluster.
pub(crate) const DEVICE_ON_CLUSTER: &str = "--device is for a proof in this process, not on a cluster: \
                                     remove it, and give it to `node join`";

/// The name under which jobs are submitted to a cluster.
pub(crate) const CLIENT_NAME: &str = "obelysk prove";

/// Runs `prove`.
pub(crate) fn run(out: &Out, home: &Home, args: &ProveArgs) -> Result<(), Failure> {
    check_detach(args)?;
    // Saving would refuse too, but by then a proof of the hidden weights is used up.
    if let Some(path) = args.out.as_ref().filter(|_| !args.hide.is_empty()) {
        obelysk_runtime::text::hidden_text::check_unused(path)?;
    }
    let earlier = continuing::read_earlier(args)?;
    let options = options(args.mode)?
        .priority(args.priority)
        .padded(args.padded);
    let mut options = continuing::extend_options(options, &args.continuing, earlier.as_ref());
    if let Some(parts) = hidden_text::hidden_parts(&args.hide) {
        options = options.hide(parts);
    }
    let sdk = home.sdk(out);
    let mut prover = open_prover(out, &sdk, args)?;
    let is_local = prover.gpus().is_empty() && args.nodes == 0 && args.coordinator.is_none();
    if is_local && !args.compress {
        join_thread_pool();
    }
    let model = sdk.open_for_proving(&args.model, &prover)?;
    check(&prover, &model, &options, args)?;
    device::print_link(out, prover.link_gpus()?);

    let (lines, inference) = infer(out, &mut prover, &model, args)?;
    if let Some(path) = &args.completions.ids_out {
        lines.write_ids(&inference, path)?;
    }
    let job = prover.plan(&model, &inference, &options)?;
    if args.compress {
        Statement::blank(model.registration(), &job.input(), job.mode() as u8)
            .map_err(obelysk_sdk::Error::from)?;
    }
    let chain_cost = announce(out, &model, &job, args)?;
    let report = ProofReport {
        args,
        model: &model,
        lines,
        inference,
        chain_cost,
        earlier,
    };
    if let Some(path) = &args.out {
        note_if_unrepeatable(out, &model, &report.inference, args);
        let proof = job.run()?;
        proof.save(path)?;
        let replace = || compress::replace(out, args, &model, &proof, path);
        let compressed = args.compress.then(replace).transpose()?;
        report.print_proof(out, home, &proof, compressed.as_ref(), path);
    } else {
        report.print_detached(out, home, &job.detach()?);
    }
    Ok(())
}

/// Refuses the options that need this process until the proof exists.
fn check_detach(args: &ProveArgs) -> Result<(), Failure> {
    if args.detach && args.out.is_some() {
        return Err(Failure::input(
            "--detach returns before the proof exists: remove --out, and give it to \
             `cluster job fetch`",
        ));
    }
    if args.detach && !args.hide.is_empty() {
        return Err(RequestError::DetachHiddenText.into());
    }
    Ok(())
}

/// Says how to recover a cluster's job if repeating this command would not join it.
fn note_if_unrepeatable(out: &Out, model: &Model, inference: &Inference, args: &ProveArgs) {
    if args.coordinator.is_none() {
        return;
    }
    let sampling = inference.sequences().iter().find_map(|s| s.sampling);
    if model.registration().has_hidden_weights() {
        out.note(
            "if this command is killed, use `obelysk cluster job fetch`: repeating it uses up \
             another proof of the hidden weights",
        );
    } else if let Some(sampling) = sampling.filter(|_| args.completions.sampling.seed.is_none()) {
        out.note(&format!(
            "if this command is killed, repeat it with --seed {} to join its job",
            sampling.seed
        ));
    }
}

/// Makes this thread one of the global pool's, so that it takes part in its parallel loops instead of
/// sleeping through each. It may be the only one, so it must not wait for another user of the pool.
fn join_thread_pool() {
    // A pool that is already running works too.
    let _ = rayon::ThreadPoolBuilder::new()
        .use_current_thread()
        .build_global();
}

/// Returns the default options, in the mode with this number if the user gave one.
pub(crate) fn options(mode_number: Option<u8>) -> Result<ProveOptions, Failure> {
    Ok(mode(mode_number)?
        .into_iter()
        .fold(ProveOptions::default(), ProveOptions::mode))
}

/// Opens the devices or the cluster that the arguments select.
fn open_prover(out: &Out, sdk: &obelysk_sdk::Home, args: &ProveArgs) -> Result<Prover, Failure> {
    if args.device.device.is_some() && (args.nodes > 0 || args.coordinator.is_some()) {
        return Err(Failure::input(DEVICE_ON_CLUSTER));
    }
    let prover = device::open_prover(out, sdk, &args.device)?.split(args.split)?;
    let Some(address) = &args.coordinator else {
        return Ok(prover.nodes(args.nodes));
    };
    let cluster = sdk
        .cluster(address, args.client.as_deref())?
        .generate_on(args.generate_on)
        .draft(args.draft.source.clone())
        .client_name(match args.verifier {
            Some(_) => STARKNET_CLIENT,
            None => CLIENT_NAME,
        });
    Ok(prover.cluster(Some(cluster)))
}

/// Refuses a proof that could not be made or submitted, before anything is generated.
fn check(
    prover: &Prover,
    model: &Model,
    options: &ProveOptions,
    args: &ProveArgs,
) -> Result<(), Failure> {
    let registered = model.registration();
    if args.verifier.is_some()
        && let Some(reason) = unsupported(registered)
    {
        return Err(unsubmittable(reason));
    }
    if args.verifier.is_some() && args.completions.has_options()? {
        return Err(unsubmittable(
            "a contract verifies only exact answers with at most a temperature and a seed: remove \
             the other options of decoding, or --for",
        ));
    }
    let is_sampled = args.completions.sampling.temperature.unwrap_or(0) > 0;
    prover.check(model, options, is_sampled)?;
    Ok(())
}

/// Returns the prompts, and what is to be proved: an encoder's input, generated completions or
/// given ones.
fn infer(
    out: &Out,
    prover: &mut Prover,
    model: &Model,
    args: &ProveArgs,
) -> Result<(Prompts, Inference), Failure> {
    if !model.is_decoder() {
        return Ok((Prompts::default(), encoder_input(out, model, args)?));
    }
    if args.text.is_some() {
        return Err(RequestError::NotAnEncoder.into());
    }
    let source = PromptSource::try_from(args)?;
    let is_continued = args.continuing.is_given();
    let scope = if is_continued {
        ProofScope::Chain
    } else {
        ProofScope::OneProof
    };
    let lines = usable_prompts(out, model.folder(), &source, scope)?;
    if lines.prompts.iter().all(|line| line.completion.is_none()) {
        let request = lines.request(&source).long_answer(is_continued);
        return Ok((lines, prover.generate(model, &request)?));
    }
    prover.check_scoring(model, args.served.logprobs.is_some())?;
    if args.served.completion.is_some() {
        out.warn_on_stderr(
            "tokenising --completion may give other tokens than were served, with larger \
             gaps; prefer --completion-ids",
        );
    }
    let mut given = Vec::new();
    for line in &lines.prompts {
        given.push(given_completion(line)?.decoded(source.decoding.clone()));
    }
    if let Some(constraint) = &source.constraint {
        given = model.constrain(given, constraint)?;
    }
    Ok((lines, prover.score(model, &given)?))
}

/// Prints what is known of a job before it starts. Returns its cost on Starknet, if it is meant
/// for a contract.
fn announce(
    out: &Out,
    model: &Model,
    job: &Job<'_>,
    args: &ProveArgs,
) -> Result<Option<JobCost>, Failure> {
    let forecast = || JobCost::new(model.registration(), &job.input(), job.mode());
    let chain_cost = args
        .verifier
        .is_some()
        .then(forecast)
        .transpose()
        .map_err(unsubmittable)?;
    if let Some(cost) = chain_cost {
        out.field("on Starknet", cost);
    }
    if let Some(split @ 2..) = job.gpus_per_segment() {
        out.field(
            "each segment",
            format_args!("split over {split} GPUs or more"),
        );
    }
    Ok(chain_cost)
}

fn unsubmittable(reason: impl std::fmt::Display) -> Failure {
    Failure::input(format!(
        "the proof could not be submitted, so nothing was proved: {reason}"
    ))
}

/// Returns an encoder's input.
fn encoder_input(out: &Out, model: &Model, args: &ProveArgs) -> Result<Inference, Failure> {
    let completions = &args.completions;
    let decoder_options = [
        (args.chat.chat, "--chat"),
        (
            completions.ignore_eos || completions.ids_out.is_some(),
            "--ignore-eos and --ids-out",
        ),
        (completions.sampling.temperature.is_some(), "--temperature"),
        (
            completions.has_options()?,
            "penalties, a bias or a constraint",
        ),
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
    let input = match (&args.text, &args.ids) {
        (Some(text), _) => match &args.text_pair {
            Some(pair) => model.pair_input(text, pair)?,
            None => model.encoder_input(text)?,
        },
        (None, Some(ids)) => model.encoder_ids(ids.clone())?,
        (None, None) => {
            return Err(Failure::input(
                "this model is an encoder: give --text or --ids, because it cannot complete \
                 prompts",
            ));
        }
    };
    if args.ids.is_some()
        && model
            .text_decoder()
            .tokenizer()
            .is_ok_and(|tokenizer| !tokenizer.has_special_ends(input.ids()))
    {
        out.note(
            "these ids lack the encoder's first and last special token, so their vector is not \
             that of any text; use --text",
        );
    }
    Ok(input)
}
