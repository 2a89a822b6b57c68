//! Implements `obelysk compress`, which replaces a proof with a small proof that it is valid.

use super::proof_report::print_job_commands;
use super::verify::MAX_PROOF_BYTES;
use crate::cli::args::{DeviceArgs, ProveArgs};
use crate::cli::common::device;
use crate::cli::common::exit::{Code, Failure};
use crate::cli::common::home::{Home, read_bounded};
use crate::cli::common::output::{Out, format_size, hex};
use crate::cli::model::register;
use clap::Args;
use obelysk_net::usage;
use obelysk_runtime::compression::{self, refuse_continued};
use obelysk_sdk::{CompressOptions, CompressedProof, DeviceChoice, Model, Proof};
use std::path::{Path, PathBuf};
use std::time::Instant;

/// Arguments of `compress`.
#[derive(Debug, Args)]
pub(crate) struct CompressArgs {
    /// Proof of greedy or sampled answers, or of an encoder's output, with up to 4,096 tokens.
    proof: PathBuf,
    /// The proof's model, as for `verify`. Its weights are not needed.
    #[arg(long)]
    model: String,
    /// File for the compressed proof; required without `--detach`.
    #[arg(long, value_name = "FILE", required_unless_present = "detach")]
    out: Option<PathBuf>,
    /// Device to prove on: cpu, or cuda:N for GPU N. A step that the GPU cannot do falls back to the CPU
    /// [default: cpu].
    #[arg(long, value_name = "DEVICE", conflicts_with = "coordinator")]
    device: Option<DeviceChoice>,
    /// Compress on the nodes of the cluster with this address, instead of on this machine.
    #[arg(long, value_name = "ADDRESS")]
    coordinator: Option<String>,
    /// That cluster's admin credential file [default: `coordinator/admin.toml` in the home folder].
    #[arg(long, value_name = "FILE", requires = "coordinator")]
    admin: Option<PathBuf>,
    /// A client's credential file, whose team owns the job [default: `client.toml` in the home folder, unless
    /// that has an admin credential].
    #[arg(
        long,
        value_name = "FILE",
        requires = "coordinator",
        conflicts_with = "admin"
    )]
    client: Option<PathBuf>,
    /// Return once the cluster has stored the job, and print its id. `cluster job fetch` gets the result.
    #[arg(long, requires = "coordinator", conflicts_with = "out")]
    detach: bool,
}

/// Converts an error of compressing. A command that rejects a proof must print the reason itself.
pub(crate) fn report_rejection(out: &Out, error: obelysk_sdk::Error) -> Failure {
    let failure = Failure::from(error);
    if failure.code == Code::Rejected {
        crate::cli::print_failure(out, &failure);
    }
    failure
}

/// Fails if a file cannot be written, which is better learnt before minutes of work.
pub(crate) fn check_writable(path: &Path) -> Result<(), Failure> {
    let folder = path
        .parent()
        .filter(|folder| !folder.as_os_str().is_empty());
    tempfile::tempfile_in(folder.unwrap_or(".".as_ref()))
        .map_err(|error| obelysk_sdk::Error::Write(path.to_owned(), error))?;
    Ok(())
}

/// Returns the options that compress a proof on the device or the cluster that has made it.
pub(crate) fn where_proved(
    device: &DeviceArgs,
    coordinator: Option<&str>,
    client: Option<&Path>,
) -> Result<CompressOptions, Failure> {
    let gpu = match device::parse_choice(device)? {
        DeviceChoice::Cuda(indices) => indices.first().copied(),
        _ => None,
    };
    Ok(CompressOptions::default()
        .gpu(gpu)
        .coordinator(coordinator.map(str::to_owned))
        .client(client.map(Path::to_owned)))
}

/// Compresses the proof that `prove` has saved at `path`, where it was proved, and replaces the file.
pub(crate) fn replace(
    out: &Out,
    args: &ProveArgs,
    model: &Model,
    proof: &Proof,
    path: &Path,
) -> Result<CompressedProof, Failure> {
    let options = where_proved(
        &args.device,
        args.coordinator.as_deref(),
        args.client.as_deref(),
    )?;
    let compressed = model.compress(proof, &options).map_err(|error| {
        out.note(&format!(
            "{} has the proof as it was before compressing; try again with `obelysk compress`",
            path.display()
        ));
        report_rejection(out, error)
    })?;
    compressed.save(path)?;
    Ok(compressed)
}

/// Runs `compress`.
pub(crate) fn run(out: &Out, home: &Home, args: &CompressArgs) -> Result<(), Failure> {
    let gpu = match &args.device {
        None | Some(DeviceChoice::Cpu) => None,
        Some(DeviceChoice::Cuda(indices)) if indices.len() == 1 => Some(indices[0]),
        Some(_) => {
            return Err(Failure::input(
                "compress uses one GPU: give --device cuda:N, or --coordinator for a cluster's GPUs",
            ));
        }
    };
    let proof = read_bounded(&args.proof, MAX_PROOF_BYTES)?;
    refuse_continued(&proof)?;
    if let Some(path) = &args.out {
        check_writable(path)?;
    }
    let model = register::with_advice(home, &args.model, || {
        home.sdk(out).open_for_proof(&args.model, &proof, None)
    })?;
    model.warning().inspect(|warning| out.note(warning));
    let options = CompressOptions::default()
        .gpu(gpu)
        .coordinator(args.coordinator.clone());
    let options = match &args.client {
        Some(file) => options.client(Some(file.clone())),
        None => options.admin(args.admin.clone()),
    };
    let Some(path) = &args.out else {
        let job = compression::detach(out, home, model.registration(), &proof, &options)
            .map_err(|error| report_rejection(out, error))?;
        out.json(&serde_json::json!({
            "job": job.job, "joined": job.is_joined, "model_id": hex(&model.id()),
        }));
        out.field("job", job.job);
        let address = args.coordinator.as_deref().unwrap_or_default();
        let credential = args.client.as_deref().or(args.admin.as_deref());
        print_job_commands(
            out,
            job.job,
            address,
            credential,
            Some((&args.model, "compressed.obk")),
        );
        return Ok(());
    };
    let (started, cpu_before) = (Instant::now(), usage::cpu_time());
    let compressed = model
        .compress(&proof, &options)
        .map_err(|error| report_rejection(out, error))?;
    let seconds = started.elapsed().as_secs_f64();
    let core_seconds = (usage::cpu_time() - cpu_before).as_secs_f64();
    compressed.save(path)?;

    let peak_memory_bytes = usage::peak_memory_bytes();
    out.json(&serde_json::json!({
        "proof": path,
        "model_id": hex(&model.id()),
        "key": compressed.key().to_string(),
        "proof_bytes": compressed.bytes().len(),
        "original_bytes": proof.len(),
        "seconds": seconds,
        "core_seconds": core_seconds,
        "peak_memory_bytes": peak_memory_bytes,
    }));
    let [before, after] =
        [&proof[..], compressed.bytes()].map(|bytes| format_size(bytes.len() as u64));
    out.field("proof", path.display());
    out.field("proof size", format_args!("{after}, from {before}"));
    out.field("key", compressed.key());
    out.field(
        "compressed in",
        format_args!(
            "{seconds:.1} s; this process used {core_seconds:.1} core-s and {}",
            format_size(peak_memory_bytes)
        ),
    );
    Ok(())
}
