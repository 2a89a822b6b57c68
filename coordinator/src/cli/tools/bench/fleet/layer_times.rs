//! Derives the time of a job's layers from `configs/layer-times.toml`.

use super::costs::Bound;
use super::plan::Plan;
use super::workload::Workload;
use obelysk_cuda::estimate::layer_times::{BUDGETS_GIB, RUNS, Run, Steps};
use obelysk_cuda::estimate::{PROVING_SLOWDOWN, TimeRange};

/// The times of one of a job's layers on a fleet's GPUs.
#[derive(Clone, Copy)]
pub(crate) struct GpuLayer {
    low: Steps,
    high: Steps,
    /// The share of the time in which the GPU does not wait for its host.
    pub kernel_share: f64,
    /// Whether the times already include computing witnesses again for lack of memory.
    pub is_short_of_memory: bool,
    /// The longest that a token waits for one of the prover's kernels.
    pub longest_kernel: TimeRange,
}

/// Returns the fastest run of a length that would fit a GPU's memory if it had this many values at a
/// time, or else the run that takes the least memory.
fn run_within(rows: u64, values: u64, available_bytes: u64) -> Option<&'static Run> {
    let runs = || RUNS.iter().filter(move |run| run.layer.rows == rows);
    let fits = |run: &&Run| {
        let scale = values as f64 / run.layer.values as f64;
        run.working_bytes as f64 * scale <= available_bytes as f64
    };
    runs().find(fits).or_else(|| runs().next_back())
}

impl GpuLayer {
    /// Interpolates between the two nearest lengths. Returns `None` if the CPU proves.
    pub(crate) fn new(plan: &Plan<'_>, workload: &Workload) -> Option<Self> {
        let spec = plan.fleet.gpu.as_ref().filter(|_| plan.proves_on_gpus())?;
        let layer = workload.layer.size;
        let rows = workload.equivalent_rows;
        let pass_values = layer.values / workload.passes as u64;
        let provers = plan.gpus().filter(|gpu| gpu.proving.weight_bytes > 0);
        let available_bytes = provers.map(|gpu| gpu.proving.available_bytes).min()? as u64;
        let lengths = || RUNS.iter().map(|run| run.layer.rows);
        let shorter = lengths().filter(|length| *length <= rows).max();
        let longer = lengths().filter(|length| *length >= rows).min();
        let shorter = run_within(shorter.or(longer)?, pass_values, available_bytes)?;
        let longer = run_within(
            longer.unwrap_or(shorter.layer.rows),
            pass_values,
            available_bytes,
        )?;
        let log = |rows: u64| (rows as f64).ln();
        let distance = log(longer.layer.rows) - log(shorter.layer.rows);
        let longer_weight = if distance > 0.0 {
            (log(rows) - log(shorter.layer.rows)) / distance
        } else {
            0.0
        };
        let between = |short: f64, long: f64| short + (long - short) * longer_weight;
        let scaled = |run: &Run| Some(run.gpus.get(&spec.name)?.scaled(run.layer, layer));
        let [short, long] = [scaled(shorter)?, scaled(longer)?];
        let longest_kernel =
            between(short.longest_kernel, long.longest_kernel) / workload.passes as f64;
        let nearest = if longer_weight > 0.5 { longer } else { shorter };
        Some(Self {
            low: short.low.zip(long.low, between),
            high: short.high.zip(long.high, between),
            kernel_share: between(short.kernel_share, long.kernel_share),
            is_short_of_memory: nearest.budget_gib < BUDGETS_GIB[0],
            longest_kernel: TimeRange::new(longest_kernel, longest_kernel * PROVING_SLOWDOWN),
        })
    }

    pub(crate) const fn steps(&self, bound: Bound) -> Steps {
        match bound {
            Bound::Low => self.low,
            Bound::High => self.high,
        }
    }
}
