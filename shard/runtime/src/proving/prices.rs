//! Converts counted operations to CPU time, with the prices in `configs/cpu-prices.toml`.

use obelysk_model::validate::internal::{Operation, OperationCounts};
use serde::Deserialize;
use std::collections::BTreeMap;
use std::sync::LazyLock;

const FILE: &str = include_str!("../../../../configs/cpu-prices.toml");

/// The prices of this release. A test checks that the file parses.
pub static PRICES: LazyLock<Prices> = LazyLock::new(|| toml::from_str(FILE).unwrap_or_default());

/// The speed of one CPU.
#[derive(Default, Deserialize)]
pub struct Prices {
    /// The name of the CPU.
    pub cpu: String,
    /// This CPU's time over that of the CPU for which [`obelysk_model::validate::Costs`] estimates.
    pub slowdown: f64,
    /// This CPU's time for the proof that `model validate --measure` makes.
    pub sample_core_seconds: f64,
    nanoseconds: BTreeMap<Operation, f64>,
}

impl Prices {
    /// Returns the time of all operations in `counts`.
    #[must_use]
    pub fn core_seconds(&self, counts: &OperationCounts) -> f64 {
        let operations: Vec<Operation> = self.nanoseconds.keys().copied().collect();
        self.core_seconds_of(counts, &operations)
    }

    /// Returns the time of some operations in `counts`.
    #[must_use]
    pub(crate) fn core_seconds_of(
        &self,
        counts: &OperationCounts,
        operations: &[Operation],
    ) -> f64 {
        let prices = self.nanoseconds.iter();
        prices
            .filter(|(operation, _)| operations.contains(operation))
            .map(|(&operation, price)| 1e-9 * price * counts.count(operation))
            .sum()
    }
}
