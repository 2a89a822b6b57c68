//! Sets the times of `model validate` for one CPU: that of the prices, or this machine's.

use super::steps::{ProvingTimes, RunReport, StepReport};
use obelysk_model::validate::internal::{Caches, OperationCounts, ProofSize, Run, StepEstimate};
use obelysk_model::validate::{Costs, ResourceEstimate};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_runtime::machine::MemoryBudget;
use obelysk_runtime::proving::prices::PRICES;
use obelysk_shard::codeword_cache::CodewordCache;
use serde::Serialize;
use std::path::Path;

/// The basis of the estimated times.
#[derive(Serialize)]
pub(crate) struct Timing {
    pub cpu: &'static str,
    /// The factor by which the library's times were multiplied.
    slowdown: f64,
    /// This machine's time for the sample proof, if it was measured.
    sample_core_seconds: Option<f64>,
    /// The operations of the proof, if they could be counted.
    operations: Option<OperationCounts>,
}

impl Timing {
    pub(crate) fn new(sample_core_seconds: Option<f64>) -> Self {
        Self {
            cpu: sample_core_seconds.map_or(PRICES.cpu.as_str(), |_| "this machine"),
            slowdown: PRICES.slowdown * scale(sample_core_seconds),
            sample_core_seconds,
            operations: None,
        }
    }

    pub(crate) const fn is_measured(&self) -> bool {
        self.sample_core_seconds.is_some()
    }

    /// Counts the next proof of the model in `folder`. Nothing is counted if the registration
    /// allows no proof of this length.
    pub(crate) fn count(&mut self, model: &Registered, folder: &Path, size: ProofSize) {
        let input = size.blank_input(&model.descriptor);
        self.operations = OperationCounts::of_proof(model, &input, caches(model, folder)).ok();
    }

    /// Returns the core-seconds of proving each step of a run.
    pub(crate) fn price_run(
        &self,
        model: &Registered,
        folder: &Path,
        run: &Run,
    ) -> Result<RunReport<f64>, VerifyError> {
        let price = |estimate: &StepEstimate| {
            let whole_history = estimate.whole_history.as_ref();
            let times = ProvingTimes {
                continued: self.core_seconds(&estimate.continued),
                whole_history: whole_history.map(|counts| self.core_seconds(counts)),
            };
            StepReport::new(estimate.step, estimate.links, times)
        };
        let steps = run.estimate(model, caches(model, folder))?;
        Ok(RunReport::new(
            model,
            run,
            steps.iter().map(price).collect(),
        ))
    }

    fn core_seconds(&self, counts: &OperationCounts) -> f64 {
        PRICES.core_seconds(counts) * scale(self.sample_core_seconds)
    }

    /// Replaces the library's times. If the user gave a rate, it alone sets the time of proving.
    pub(crate) fn apply(
        &self,
        estimate: &mut ResourceEstimate,
        costs: &mut Costs,
        is_rate_given: bool,
    ) {
        let tasks = [&mut costs.register, &mut costs.prove];
        for cost in tasks.into_iter().chain(&mut costs.generate) {
            cost.core_seconds *= self.slowdown;
        }
        if is_rate_given {
            costs.prove.core_seconds = estimate.core_seconds;
            return;
        }
        if let Some(counts) = &self.operations {
            costs.prove.core_seconds = self.core_seconds(counts);
        }
        estimate.core_seconds = costs.prove.core_seconds;
        estimate.rate = estimate.parameters as f64 * estimate.tokens as f64 / estimate.core_seconds;
    }
}

/// Returns the caches that the next proof of the model in `folder` finds on this machine.
fn caches(model: &Registered, folder: &Path) -> Caches {
    let cached_share =
        |cache: CodewordCache<'_>| 1.0 - cache.missing_bytes() as f64 / cache.bytes().max(1) as f64;
    Caches {
        has_products: model.descriptor.int16().is_some(),
        codeword_share: CodewordCache::new(model, folder).map_or(0.0, cached_share),
        memory_bytes: MemoryBudget::of_node(1).total_bytes(),
    }
}

/// Returns this machine's time over that of the prices' CPU, or 1 if it was not measured.
fn scale(sample_core_seconds: Option<f64>) -> f64 {
    sample_core_seconds.map_or(1.0, |seconds| seconds / PRICES.sample_core_seconds)
}
