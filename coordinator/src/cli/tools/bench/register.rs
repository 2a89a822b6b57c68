//! Implements `obelysk bench register`, which measures the time and memory needed to register a
//! bf16 checkpoint of a given shape.
//!
//! The checkpoint has seeded random weights. A child process registers it, so that the peak memory
//! is that of one registration.

use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, format_size, hex};
use crate::cli::model::register::{self, RegisterOptions};
use clap::Args;
use obelysk_model::fetch::space;
use obelysk_model::preset;
use obelysk_model::quantise::QuantiseOptions;
use obelysk_model::random_model::Shape;
use obelysk_model::seeded::{seeded_bytes, tokenizer::MIN_VOCAB, write_seeded};
use obelysk_model::steps::Plan;
use obelysk_net::usage;
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

/// Attention head dimension for shapes given with `--width`.
const HEAD_DIM: u32 = 128;

/// Arguments of `bench register`.
#[derive(Debug, Args)]
pub(crate) struct RegisterBenchArgs {
    /// Model shape: a preset such as llama3-70b, or width,heads,kv_heads,head_dim,ffn such as
    /// 512,8,4,64,1536.
    #[arg(long, required_unless_present_any = ["width", "child"], conflicts_with = "width")]
    shape: Option<String>,
    /// Hidden size, a multiple of 128. The other dimensions are scaled in the proportions of Llama
    /// 3 70B.
    #[arg(long, value_parser = clap::value_parser!(u32).range(128..=32_768))]
    width: Option<u32>,
    /// Layer counts to benchmark, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "1", value_parser = clap::value_parser!(u32).range(1..=1024))]
    layers: Vec<u32>,
    /// Vocabulary size. Below 2,048, the calibration and test texts have more tokens than with a
    /// published tokenizer.
    #[arg(long, default_value_t = 2048, value_parser = clap::value_parser!(u32).range(MIN_VOCAB as i64..=1 << 20))]
    vocab: u32,
    /// Seed for the random weights.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Write the checkpoint and its tokenizer to this new folder, without registering it.
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Run as the child process: register this checkpoint and print the measurements.
    #[arg(long, hide = true)]
    child: Option<PathBuf>,
}

/// Measurements of one registration.
#[derive(Debug, Serialize, Deserialize)]
struct Row {
    layers: usize,
    calibration_tokens: usize,
    test_tokens: usize,
    seconds: f64,
    core_seconds: f64,
    peak_memory_bytes: u64,
    /// Size of the registered model's folder.
    disk_bytes: u64,
    /// Fraction of positions at which the integer and float models predict the same next token.
    top1_agreement: Option<f64>,
    /// Divergence between the two models' next-token distributions, in nats.
    divergence: Option<f64>,
    model_id: String,
}

/// Runs `bench register`.
pub(crate) fn run(out: &Out, home: &Home, args: &RegisterBenchArgs) -> Result<(), Failure> {
    if let Some(checkpoint) = &args.child {
        out.json(&register_in_process(out, home, checkpoint)?);
        return Ok(());
    }
    let shape = Shape {
        vocab: args.vocab,
        ..resolve_shape(args)?
    };
    if let Some(folder) = &args.out {
        let [layers] = args.layers[..] else {
            return Err(Failure::input(
                "--out writes one checkpoint: give --layers one number",
            ));
        };
        return write_only(out, &Shape { layers, ..shape }, args.seed, folder);
    }
    std::fs::create_dir_all(home.root())?;
    let mut rows = Vec::new();
    for &layers in &args.layers {
        let dir = tempfile::Builder::new()
            .prefix(".bench-")
            .tempdir_in(home.root())?;
        let checkpoint = dir.path().join("checkpoint");
        write_checkpoint(out, &Shape { layers, ..shape }, args.seed, &checkpoint)?;
        let row = register_in_child(&checkpoint, &dir.path().join("home"))?;
        print_row(out, &row);
        rows.push(row);
    }
    let dimensions = [
        shape.width,
        shape.heads,
        shape.kv_heads,
        shape.head_dim,
        shape.ffn,
    ];
    out.json(
        &json!({ "shape": dimensions, "vocab": shape.vocab, "seed": args.seed, "rows": rows }),
    );
    Ok(())
}

/// Returns the shape given by `--shape`, or derives one from `--width` in the proportions of Llama
/// 3 70B.
fn resolve_shape(args: &RegisterBenchArgs) -> Result<Shape, Failure> {
    let Some(width) = args.width else {
        let text = args.shape.as_deref().unwrap_or_default();
        return if text.contains(',') {
            Ok(text.parse()?)
        } else {
            Ok(Shape::from(&preset::named(text)?))
        };
    };
    if !width.is_multiple_of(HEAD_DIM) {
        return Err(Failure::input(format!(
            "--width must be a multiple of {HEAD_DIM}; --shape takes other dimensions"
        )));
    }
    // Llama 3 70B has eight query heads per key-value head, and a feed-forward width of 3.5 times
    // its hidden size.
    let heads = width / HEAD_DIM;
    let kv_heads = if heads.is_multiple_of(8) {
        heads / 8
    } else {
        1
    };
    Ok(Shape {
        width,
        heads,
        kv_heads,
        head_dim: HEAD_DIM,
        ffn: width / 2 * 7,
        layers: 1,
        vocab: args.vocab,
    })
}

/// Implements `--out`: writes the checkpoint to an empty folder without registering it.
fn write_only(out: &Out, shape: &Shape, seed: u64, folder: &Path) -> Result<(), Failure> {
    if std::fs::read_dir(folder).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(Failure::input(format!(
            "{} is not empty; remove it or choose another folder",
            folder.display()
        )));
    }
    write_checkpoint(out, shape, seed, folder)?;
    out.json(&json!({ "folder": folder, "weight_bytes": seeded_bytes(shape) }));
    out.field("folder", folder.display());
    out.field("weights", format_size(seeded_bytes(shape)));
    Ok(())
}

fn write_checkpoint(out: &Out, shape: &Shape, seed: u64, folder: &Path) -> Result<(), Failure> {
    let write_error = |e: std::io::Error| {
        Failure::input(format!(
            "cannot write a checkpoint into {}: {e}",
            folder.display()
        ))
    };
    std::fs::create_dir_all(folder).map_err(write_error)?;
    space::ensure(folder, seeded_bytes(shape))?;
    let spinner = out.spinner(format!("writing {} layers of random weights", shape.layers));
    let written = write_seeded(shape, seed, folder);
    spinner.finish_and_clear();
    written.map_err(write_error)
}

fn register_in_child(checkpoint: &Path, home: &Path) -> Result<Row, Failure> {
    let mut command = Command::new(std::env::current_exe()?);
    command
        .args(["bench", "register", "--json", "--child"])
        .arg(checkpoint)
        .arg("--home")
        .arg(home);
    let output = command
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()?;
    if !output.status.success() {
        return Err(Failure::input(format!(
            "the registration failed ({}); if no cause is shown above, it ran out of memory",
            output.status
        )));
    }
    serde_json::from_slice(&output.stdout).code(Code::Internal)
}

/// Registers the checkpoint in this process, as `model register` does, and measures the cost.
fn register_in_process(out: &Out, home: &Home, checkpoint: &Path) -> Result<Row, Failure> {
    let start = Instant::now();
    let model =
        register::register_with(out, home, checkpoint, "bench", &RegisterOptions::default())?;
    let seconds = start.elapsed().as_secs_f64();
    let core_seconds = usage::cpu_time().as_secs_f64();
    let peak_memory_bytes = usage::peak_memory_bytes();
    let plan = Plan::read(checkpoint, &QuantiseOptions::default())?;
    let report = crate::cli::model::commands::fidelity_report(out, &model).unwrap_or_default();
    let measured = plan
        .sample()
        .filter(|sample| report["tokens"] == sample.predicted_tokens());
    Ok(Row {
        layers: plan.config().layers,
        calibration_tokens: plan.calibration_tokens(),
        test_tokens: measured.as_ref().unwrap_or(&plan).test_tokens(),
        seconds,
        core_seconds,
        peak_memory_bytes,
        disk_bytes: register::folder_bytes(&model.path),
        top1_agreement: report["top1_agreement"].as_f64(),
        divergence: report["divergence"].as_f64(),
        model_id: hex(&model.id),
    })
}

fn print_row(out: &Out, row: &Row) {
    out.heading(&format!(
        "{} layers, {} calibration tokens, {} test tokens",
        row.layers, row.calibration_tokens, row.test_tokens
    ));
    out.field(
        "time",
        format_args!("{:.1} s wall, {:.1} core-s", row.seconds, row.core_seconds),
    );
    out.field("peak memory", format_size(row.peak_memory_bytes));
    out.field("disk", format_size(row.disk_bytes));
    if let Some((agreement, divergence)) = row.top1_agreement.zip(row.divergence) {
        out.field(
            "fidelity",
            format_args!(
                "{:.2} % of next tokens agree, {divergence:.6} nats",
                100.0 * agreement
            ),
        );
    }
    out.field("model id", &row.model_id);
}
