//! Implements `compare-builds`, which compares the CPU time of our build and another build (the
//! peer) on the same work.
//!
//! Each build runs `bench layer` as a child process. They alternate, because a machine's speed
//! varies from minute to minute. The comparison uses the proving time that each build reports,
//! which excludes registration.

use crate::output::Out;
use crate::program::{Program, run_benchmark};
use anyhow::{Result, ensure};
use clap::Args;
use obelysk_runtime::models::home::HomeFolder;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};

/// Arguments of `compare-builds`.
#[derive(Debug, Args)]
pub struct CompareBuildsArgs {
    #[command(flatten)]
    program: Program,
    /// Path of another obelysk binary.
    #[arg(long, value_name = "PROGRAM")]
    peer: PathBuf,
    /// Number of runs per binary. The default is the smallest number whose median is unaffected by
    /// one slow run.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// The options of `obelysk bench layer`, which both binaries get.
    #[arg(last = true, required = true)]
    options: Vec<String>,
}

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

/// Runs `compare-builds`.
pub fn run(out: &Out, home: &HomeFolder, args: &CompareBuildsArgs) -> Result<()> {
    let program = args.program.path()?;
    let mut workloads = None;
    let mut measure_costs = |program: &Path| {
        let report: Report = run_benchmark(program, home, "layer", &args.options)?;
        let proofs = report.models.iter().flat_map(|model| {
            let rows = model.rows.iter();
            rows.map(|proof| ((model.layers, proof.tokens), proof.cost))
        });
        let (proved, costs): (Vec<_>, Vec<_>) = proofs.unzip();
        ensure!(
            *workloads.get_or_insert_with(|| proved.clone()) == proved,
            "the two binaries did not report the same proofs"
        );
        Ok(costs)
    };
    let mut pairs = Vec::new();
    for run in 1..=args.runs {
        let spinner = out.spinner(format!("pair {run} of {}", args.runs));
        pairs.push([measure_costs(&program)?, measure_costs(&args.peer)?]);
        spinner.finish_and_clear();
    }
    let pairs_for = |index: usize| {
        pairs
            .iter()
            .map(|[own, peer]| [own[index], peer[index]])
            .collect()
    };
    let rows: Vec<Row> = (workloads.into_iter().flatten())
        .enumerate()
        .map(|(index, (layers, tokens))| compare(layers, tokens, pairs_for(index)))
        .collect();
    print_rows(out, &rows);
    out.json(&serde_json::json!({ "options": args.options, "runs": args.runs, "rows": rows }));
    Ok(())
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
