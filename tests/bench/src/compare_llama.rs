//! Implements `compare-llama`, which alternates our generation with llama.cpp's
//! `llama-bench` on the same workload and threads, and reports the ratios of their rates.

use crate::output::Out;
use crate::program::{Program, run_benchmark};
use anyhow::{Result, anyhow};
use clap::Args;
use obelysk_runtime::models::home::HomeFolder;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::process::{Command, Stdio};

/// Arguments of `compare-llama`.
#[derive(Debug, Args)]
pub struct CompareLlamaArgs {
    #[command(flatten)]
    program: Program,
    /// A registered model's name or folder, a preset, or hf:OWNER/NAME.
    #[arg(long, default_value = "smollm2")]
    model: String,
    /// Number of tokens to generate.
    #[arg(long, default_value_t = 64)]
    tokens: u32,
    /// Number of prompt tokens.
    #[arg(long, default_value_t = 40)]
    prompt_tokens: u32,
    /// The llama-bench program of llama.cpp. Compile it for this CPU: packaged builds may lack
    /// vector instructions.
    #[arg(long, value_name = "PROGRAM")]
    peer: PathBuf,
    /// The same model as a GGUF file, for the peer.
    #[arg(long, value_name = "FILE")]
    peer_model: PathBuf,
    /// The peer's version and build flags, which are recorded with the result.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    peer_build: String,
    /// Number of alternating pairs of runs.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
}

/// The output of `obelysk bench generate` for two batches.
#[derive(Deserialize)]
struct OwnReport {
    rows: [Rates; 2],
}

/// The rates of one sequence, in tokens per second.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize, Serialize)]
struct Rates {
    prompt_tokens_per_second: f64,
    tokens_per_second: f64,
}

/// The result of a comparison. All figures are medians.
#[derive(Debug, Serialize)]
struct Comparison {
    /// How the peer was compiled, as the user stated it.
    build: String,
    threads: usize,
    own: Rates,
    peer: Rates,
    /// Our rates divided by the peer's, taken per pair of runs.
    ratio: Rates,
}

/// One test in the JSON output of `llama-bench`, which either reads a prompt or generates.
#[derive(Deserialize)]
struct PeerTest {
    n_gen: u32,
    avg_ts: f64,
}

/// Alternates the two programs, and prints the medians.
pub fn run(out: &Out, home: &HomeFolder, args: &CompareLlamaArgs) -> Result<()> {
    let runs = args.runs;
    let threads = rayon::current_num_threads();
    let (mut own, mut peer, mut ratio) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..runs {
        let theirs = measure_peer(args, threads)?;
        let ours = measure_own(home, args)?;
        ratio.push(Rates {
            prompt_tokens_per_second: ours.prompt_tokens_per_second
                / theirs.prompt_tokens_per_second,
            tokens_per_second: ours.tokens_per_second / theirs.tokens_per_second,
        });
        own.push(ours);
        peer.push(theirs);
    }
    let (own, peer, ratio) = (median(&own), median(&peer), median(&ratio));
    out.heading(&format!(
        "One sequence on {threads} threads, median of {runs}"
    ));
    out.field("peer's build", &args.peer_build);
    for (label, rates) in [("obelysk", own), ("peer", peer), ("ratio", ratio)] {
        out.field(
            label,
            format_args!(
                "generating {:.2}, reading a prompt {:.2}",
                rates.tokens_per_second, rates.prompt_tokens_per_second
            ),
        );
    }
    out.json(&Comparison {
        build: args.peer_build.clone(),
        threads,
        own,
        peer,
        ratio,
    });
    Ok(())
}

fn measure_own(home: &HomeFolder, args: &CompareLlamaArgs) -> Result<Rates> {
    let options = [
        format!("--model={}", args.model),
        format!("--tokens={}", args.tokens),
        format!("--prompt-tokens={}", args.prompt_tokens),
        // The first batch warms the process up, as llama-bench does for itself.
        "--sequences=1,1".to_owned(),
    ];
    let report: OwnReport = run_benchmark(&args.program.path()?, home, "generate", &options)?;
    Ok(report.rows[1])
}

fn measure_peer(args: &CompareLlamaArgs, threads: usize) -> Result<Rates> {
    let name = args.peer.display();
    let output = Command::new(&args.peer)
        .arg("--model")
        .arg(&args.peer_model)
        .args(["--threads", &threads.to_string()])
        .args(["--n-prompt", &args.prompt_tokens.to_string()])
        .args(["--n-gen", &args.tokens.to_string()])
        .args(["--repetitions", "1", "--output", "json"])
        .stdin(Stdio::null())
        .output()
        .map_err(|e| anyhow!("cannot start {name}: {e}"))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let reason = stderr.lines().last().unwrap_or("it gave no reason");
        let status = output.status;
        return Err(anyhow!("{name} failed ({status}): {reason}"));
    }
    parse_rates(&output.stdout).ok_or_else(|| {
        anyhow!(
            "{name} did not print the rates of a prompt and of generation: give the path of \
             llama.cpp's llama-bench"
        )
    })
}

fn parse_rates(json: &[u8]) -> Option<Rates> {
    let tests: Vec<PeerTest> = serde_json::from_slice(json).ok()?;
    let rate = |generates: bool| {
        let test = tests.iter().find(|test| (test.n_gen > 0) == generates)?;
        (test.avg_ts > 0.0).then_some(test.avg_ts)
    };
    Some(Rates {
        prompt_tokens_per_second: rate(false)?,
        tokens_per_second: rate(true)?,
    })
}

/// Returns the upper median of each rate. There must be at least one run.
fn median(runs: &[Rates]) -> Rates {
    let median_of = |rate: fn(&Rates) -> f64| {
        let mut values: Vec<f64> = runs.iter().map(rate).collect();
        values.sort_by(f64::total_cmp);
        values[values.len() / 2]
    };
    Rates {
        prompt_tokens_per_second: median_of(|run| run.prompt_tokens_per_second),
        tokens_per_second: median_of(|run| run.tokens_per_second),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_rates_are_needed_in_any_order() {
        let both =
            br#"[{"n_gen": 64, "avg_ts": 87.5}, {"n_gen": 0, "n_prompt": 40, "avg_ts": 400}]"#;
        let expected = Rates {
            prompt_tokens_per_second: 400.0,
            tokens_per_second: 87.5,
        };
        assert_eq!(parse_rates(both), Some(expected));
        for unusable in [r#"[{"n_gen": 64, "avg_ts": 87.5}]"#, "[]", "| model |"] {
            assert_eq!(parse_rates(unusable.as_bytes()), None, "{unusable}");
        }
    }
}
