//! Measures a continued proof for `obelysk bench layer`. A forward pass gives its parent's keys and
//! values, so that a step after a long history can be timed without proving that history.

use super::{
    HISTOGRAM_PHASE, PHASES, PhaseRow, on_threads, phase_rows, print_phases, work_by_phase,
};
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::output::{Out, format_size, plural};
use obelysk_coordinator::bench::{Model, bench_input, spans};
use obelysk_model::validate::internal::Step;
use obelysk_net::usage;
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::verifier::{VerifyOptions, verify};
use obelysk_runtime::inference::generate::Tokens;
use obelysk_runtime::inference::score::MeasuredBatch;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::proving::chain::default_limits;
use obelysk_runtime::proving::in_process::{self, RetainedStates};
use obelysk_runtime::proving::job::Job;
use obelysk_runtime::proving::local_prover;
use obelysk_shard::peak::Operations;
use serde::Serialize;
use std::time::Instant;

/// Results for one token count.
#[derive(Debug, Serialize)]
pub(super) struct ContinuedRow {
    tokens: usize,
    inherited_tokens: usize,
    links: usize,
    /// Wall time of all links, and of verifying them once.
    seconds: f64,
    core_seconds: f64,
    /// CPU time of generating the text and computing the parent's state, which `core_seconds` excludes.
    generation_core_seconds: f64,
    verify_seconds: f64,
    proof_bytes: usize,
    peak_memory_bytes: u64,
    phases: Vec<PhaseRow>,
}

/// Proves and verifies `tokens` tokens, of which the first `inherited` are not proved. `folder` and
/// `model` must share their cache of products.
pub(super) fn measure(
    out: &Out,
    folder: &ModelFolder,
    model: &Model,
    peak: &Operations,
    tokens: usize,
    inherited: usize,
    threads: usize,
) -> Result<ContinuedRow, Failure> {
    let cpu_before = usage::cpu_time();
    let input = bench_input(model, tokens)?;
    let sequence = Sequence::greedy(tokens as u32, (input.ids.len() - tokens) as u32);
    let batch = MeasuredBatch {
        tokens: Tokens {
            ids: input.ids,
            sequences: vec![sequence],
        },
        ..MeasuredBatch::default()
    };
    let spinner = out.spinner(format!("proving {} new tokens", tokens - inherited));
    let prove = || {
        let prover = local_prover::load(folder, Vec::new())?;
        let parent = (inherited > 0).then(|| prover.compute_state(&batch.tokens.ids[..inherited]));
        let parent = parent.transpose()?;
        let generation = usage::cpu_time() - cpu_before;
        let checkpoint = parent.as_ref().map(|state| state.checkpoint().clone());
        let job = Job::continued(folder, &batch, checkpoint.as_ref(), None)?;
        let limits = default_limits();
        let links = job.links(folder, || Ok(limits))?;
        let mut states = RetainedStates(Vec::from_iter(parent));
        let (proved, spans) = spans::record(|| {
            in_process::prove_with(&Out::silent(), folder, &job, &links, &*prover, &mut states)
        });
        let proved = proved?;
        let inherited_tokens = links.first().map_or(0, |rows| rows.start);
        let options = (checkpoint.iter()).fold(VerifyOptions::default(), VerifyOptions::checkpoint);
        let start = Instant::now();
        verify(&folder.registered, &proved.proof, &options).code(Code::Internal)?;
        let verify_seconds = start.elapsed().as_secs_f64();
        // The work depends only on the lengths of the links.
        let step = Step {
            sequence,
            inherited_tokens,
        };
        let work = work_by_phase(model, &step.links(&folder.registered, limits)?)?;
        // Short links have no indexed scores.
        let has_histograms = spans.time_of(HISTOGRAM_PHASE).count > 0;
        let phases: Vec<_> = PHASES
            .into_iter()
            .chain(has_histograms.then_some(HISTOGRAM_PHASE))
            .collect();
        Ok::<_, Failure>(ContinuedRow {
            tokens,
            inherited_tokens,
            links: links.len(),
            seconds: proved.cost.seconds,
            core_seconds: proved.cost.core_seconds,
            generation_core_seconds: generation.as_secs_f64(),
            verify_seconds,
            proof_bytes: proved.proof.len(),
            peak_memory_bytes: proved.cost.peak_memory_bytes,
            phases: phase_rows(&spans, &phases, &work, peak),
        })
    };
    let row = on_threads(threads, prove)?;
    spinner.finish_and_clear();
    if let Some(products) = model.model.products() {
        products.clear();
    }
    row
}

pub(super) fn print(out: &Out, row: &ContinuedRow) {
    out.heading(&format!(
        "{} after {} inherited, in {}",
        plural(row.tokens - row.inherited_tokens, "token"),
        row.inherited_tokens,
        plural(row.links, "link")
    ));
    out.field(
        "proved",
        format_args!("{:.2} s, {:.2} core-s", row.seconds, row.core_seconds),
    );
    print_phases(out, &row.phases);
    out.field("proof", format_size(row.proof_bytes as u64));
    out.field("verified", format_args!("{:.3} s", row.verify_seconds));
    out.field("peak memory", format_size(row.peak_memory_bytes));
}
