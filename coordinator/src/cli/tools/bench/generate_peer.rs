//! Implements `obelysk bench generate --peer`, which alternates our generation with llama.cpp's
//! `llama-bench` on the same workload and threads, and reports the ratios of their rates.

use super::args::{GenerateBenchArgs, GeneratePeerArgs};
use crate::cli::common::exit::Failure;
use crate::cli::common::output::Out;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::process::{Command, Stdio};

/// The rates of one sequence, in tokens per second.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Rates {
    pub prompt_tokens_per_second: f64,
    pub tokens_per_second: f64,
}

/// The result of a comparison. All figures are medians.
#[derive(Debug, Serialize)]
pub struct Comparison {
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

/// Alternates `measure_own` with the peer and prints the medians. Returns `None` without a peer.
pub fn compare(
    out: &Out,
    args: &GenerateBenchArgs,
    measure_own: impl Fn() -> Result<Rates, Failure>,
) -> Result<Option<Comparison>, Failure> {
    let GeneratePeerArgs {
        peer: Some(program),
        peer_model: Some(model),
        peer_build: Some(build),
        runs,
    } = &args.peer
    else {
        return Ok(None);
    };
    let threads = rayon::current_num_threads();
    let (mut own, mut peer, mut ratio) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..*runs {
        let theirs = measure_peer(program, model, args, threads)?;
        let ours = measure_own()?;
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
    out.field("peer's build", build);
    for (label, rates) in [("obelysk", own), ("peer", peer), ("ratio", ratio)] {
        out.field(
            label,
            format_args!(
                "generating {:.2}, reading a prompt {:.2}",
                rates.tokens_per_second, rates.prompt_tokens_per_second
            ),
        );
    }
    Ok(Some(Comparison {
        build: build.clone(),
        threads,
        own,
        peer,
        ratio,
    }))
}

fn measure_peer(
    program: &Path,
    model: &Path,
    args: &GenerateBenchArgs,
    threads: usize,
) -> Result<Rates, Failure> {
    let name = program.display();
    let output = Command::new(program)
        .arg("--model")
        .arg(model)
        .args(["--threads", &threads.to_string()])
        .args(["--n-prompt", &args.prompt_tokens.to_string()])
        .args(["--n-gen", &args.tokens.to_string()])
        .args(["--repetitions", "1", "--output", "json"])
        .stdin(Stdio::null())
        .output()
        .map_err(|e| Failure::input(format!("cannot start {name}: {e}")))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let reason = stderr.lines().last().unwrap_or("it gave no reason");
        let status = output.status;
        return Err(Failure::input(format!(
            "{name} failed ({status}): {reason}"
        )));
    }
    parse_rates(&output.stdout).ok_or_else(|| {
        Failure::input(format!(
            "{name} did not print the rates of a prompt and of generation: give the path of \
             llama.cpp's llama-bench"
        ))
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
