//! Implements `obelysk bench layer --peer`, which compares the CPU time of this build and another
//! build (the peer) on the same work.
//!
//! Each build runs `bench layer` as a child process. They alternate, because a machine's speed
//! varies from minute to minute. The comparison uses the proving time that each build reports,
//! which excludes registration.

use super::args::LayerArgs;
use super::layout::LayoutArgs;
use crate::cli::args::{CodewordStorage, Weights};
use crate::cli::common::exit::{Code, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use clap::ValueEnum;
use obelysk_model::random_model::Shape;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::process::{Command, Output, Stdio};

/// Default number of runs per build: the smallest number whose median is unaffected by one slow
/// run.
const DEFAULT_RUNS: u32 = 3;

/// The part of the `bench layer` JSON output that every release has.
#[derive(Deserialize)]
struct Report {
    models: Vec<ModelReport>,
}

#[derive(Deserialize)]
struct ModelReport {
    layers: u32,
    rows: Vec<ProofReport>,
}

#[derive(Deserialize)]
struct ProofReport {
    tokens: usize,
    #[serde(flatten)]
    cost: Cost,
}

/// The cost of one proof.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct Cost {
    core_seconds: f64,
    parameter_tokens_per_core_second: f64,
    proof_bytes: u64,
}

/// Results for one layer count and token count.
#[derive(Debug, Serialize)]
struct Row {
    layers: u32,
    tokens: usize,
    /// The median run of this build.
    own: Cost,
    /// The median run of the peer.
    peer: Cost,
    /// This build's CPU time divided by the peer's: the median over all pairs of runs.
    ratio: f64,
    /// Minimum and maximum of that ratio.
    ratio_range: [f64; 2],
}

/// Runs `bench layer --peer`.
pub fn run(
    out: &Out,
    home: &Home,
    args: &LayerArgs,
    shape: &Shape,
    peer: &Path,
) -> Result<(), Failure> {
    // Releases without the `--weights` option support only int8 weights.
    let peer_has_weights_flag = String::from_utf8_lossy(
        &run_to_completion(bench_layer_command(peer).arg("--help"))?.stdout,
    )
    .contains("--weights");
    let peer_weights = if peer_has_weights_flag {
        args.weights
    } else {
        Weights::Int8
    };
    if peer_weights != args.weights {
        out.note("the peer supports only int8 weights, so it proves the same shape with int8");
    }
    let current_exe = std::env::current_exe()?;
    let runs = args.runs.unwrap_or(DEFAULT_RUNS);
    let bar = out.bar(runs as usize, "pairs of runs");
    let mut pairs = Vec::new();
    for _ in 0..runs {
        pairs.push([
            measure_costs(&current_exe, home, args, shape, true, args.layout())?,
            measure_costs(
                peer,
                home,
                args,
                shape,
                peer_has_weights_flag,
                LayoutArgs::default(),
            )?,
        ]);
        bar.inc(1);
    }
    bar.finish_and_clear();
    let pairs_for = |index: usize| {
        pairs
            .iter()
            .map(|[own, peer]| [own[index], peer[index]])
            .collect()
    };
    let rows: Vec<Row> = workloads(args)
        .enumerate()
        .map(|(index, (layers, tokens))| compare(layers, tokens, pairs_for(index)))
        .collect();
    print_rows(out, &rows);
    out.json(&serde_json::json!({
        "shape": args.shape, "weights": value_name(&args.weights), "peer_weights": value_name(&peer_weights), "runs": runs, "rows": rows,
    }));
    Ok(())
}

/// Returns the layer count and token count of every proof, in report order.
fn workloads(args: &LayerArgs) -> impl Iterator<Item = (u32, usize)> {
    args.layers
        .iter()
        .flat_map(|&layers| args.tokens.iter().map(move |&tokens| (layers, tokens)))
}

/// Runs `program` once and returns the cost of each proof in [`workloads`].
fn measure_costs(
    program: &Path,
    home: &Home,
    args: &LayerArgs,
    shape: &Shape,
    has_weights_flag: bool,
    layout: LayoutArgs,
) -> Result<Vec<Cost>, Failure> {
    let mut command = bench_layer_command(program);
    command.arg("--json").arg("--home").arg(home.root());
    // Pass the shape as numbers, because presets differ between releases.
    command.args([
        "--shape",
        &comma_separated(&[
            shape.width,
            shape.heads,
            shape.kv_heads,
            shape.head_dim,
            shape.ffn,
        ]),
    ]);
    let codewords = match args.codewords {
        // Earlier releases know only the old spelling.
        CodewordStorage::Cached => "kept".to_owned(),
        other => value_name(&other),
    };
    command.args([
        "--vocab",
        &args.vocab.to_string(),
        "--codewords",
        &codewords,
    ]);
    command.args([
        "--layers",
        &comma_separated(&args.layers),
        "--tokens",
        &comma_separated(&args.tokens),
    ]);
    if has_weights_flag {
        command.args(["--weights", &value_name(&args.weights)]);
    }
    if let Some(groups) = layout.groups {
        command.args(["--groups", &groups.to_string()]);
    }
    if let Some(trees) = layout.trees {
        command.args(["--trees", &value_name(&trees)]);
    }
    let unexpected_report = || {
        Failure::input(format!(
            "{} did not report the requested proofs: check that it is an obelysk binary",
            program.display()
        ))
    };
    let report: Report = serde_json::from_slice(&run_to_completion(&mut command)?.stdout)
        .map_err(|_| unexpected_report())?;
    let proofs = || {
        report
            .models
            .iter()
            .flat_map(|model| model.rows.iter().map(|proof| (model.layers, proof)))
    };
    if !proofs()
        .map(|(layers, proof)| (layers, proof.tokens))
        .eq(workloads(args))
    {
        return Err(unexpected_report());
    }
    Ok(proofs().map(|(_, proof)| proof.cost).collect())
}

fn bench_layer_command(program: &Path) -> Command {
    let mut command = Command::new(program);
    command.args(["bench", "layer"]).stdin(Stdio::null());
    command
}

/// Runs a command and returns its output. If it fails, the error includes the command's own error
/// message.
fn run_to_completion(command: &mut Command) -> Result<Output, Failure> {
    let program = command.get_program().display().to_string();
    let output = command
        .output()
        .map_err(|e| Failure::input(format!("cannot start {program}: {e}")))?;
    if output.status.success() {
        return Ok(output);
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let reason = stderr
        .lines()
        .find_map(|line| line.strip_prefix("error: "))
        .unwrap_or("it gave no reason");
    let code = if output.status.code() == Some(Code::Internal as i32) {
        Code::Internal
    } else {
        Code::Input
    };
    Err(Failure {
        code,
        error: anyhow::anyhow!(
            "`{program} bench layer` failed ({}): {reason}",
            output.status
        ),
    })
}

/// Summarises pairs of runs. With an even number of pairs, it uses the upper median.
fn compare(layers: u32, tokens: usize, mut pairs: Vec<[Cost; 2]>) -> Row {
    let mut ratios: Vec<f64> = pairs
        .iter()
        .map(|[own, peer]| own.core_seconds / peer.core_seconds)
        .collect();
    ratios.sort_by(f64::total_cmp);
    let middle = pairs.len() / 2;
    let [own, peer] = [0, 1].map(|side| {
        pairs.sort_by(|a, b| a[side].core_seconds.total_cmp(&b[side].core_seconds));
        pairs[middle][side]
    });
    Row {
        layers,
        tokens,
        own,
        peer,
        ratio: ratios[middle],
        ratio_range: [ratios[0], ratios[ratios.len() - 1]],
    }
}

fn print_rows(out: &Out, rows: &[Row]) {
    out.heading(
        "layers  tokens     core-s peer core-s       rate   peer rate   time relative to peer",
    );
    for Row {
        layers,
        tokens,
        own,
        peer,
        ratio,
        ratio_range: [min, max],
    } in rows
    {
        let times = format!("{:>10.2} {:>11.2}", own.core_seconds, peer.core_seconds);
        let [rate, peer_rate] = [own, peer].map(|cost| cost.parameter_tokens_per_core_second / 1e6);
        out.line(format_args!(
            "{layers:>6} {tokens:>7} {times} {rate:>10.0} {peer_rate:>11.0}   {ratio:.2} \
             ({min:.2} to {max:.2})"
        ));
    }
    out.line("rate: millions of weights times tokens per core-second");
}

fn comma_separated(numbers: &[impl ToString]) -> String {
    numbers
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(",")
}

/// Returns an option's value as written on the command line.
fn value_name(value: &impl ValueEnum) -> String {
    value
        .to_possible_value()
        .map(|value| value.get_name().to_owned())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_are_per_pair_and_median_costs_are_per_build() {
        let cost = |core_seconds| Cost {
            core_seconds,
            parameter_tokens_per_core_second: 1.0 / core_seconds,
            proof_bytes: 1,
        };
        let row = compare(
            1,
            8,
            [[4.0, 16.0], [1.0, 8.0], [2.0, 2.0]]
                .map(|pair| pair.map(cost))
                .to_vec(),
        );
        assert_eq!((row.own.core_seconds, row.peer.core_seconds), (2.0, 8.0));
        assert_eq!((row.ratio, row.ratio_range), (0.25, [0.125, 1.0]));
    }
}
