//! Reads `configs/layer-times.toml`, which has the cost model's times for a layer of Llama 3 70B at
//! several lengths, and converts them to layers of other sizes.

use obelysk_model::weights::segment_shapes;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::LazyStatement;
use obelysk_protocol::verifier::registered::Registered;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::sync::LazyLock;

const FILE: &str = include_str!("../../../../configs/layer-times.toml");

/// The memory that generation with the 70B model leaves on each of eight H100s, and of three. The
/// second is also about all that an RTX 4090 has.
pub const BUDGETS_GIB: [u64; 2] = [52, 21];

/// The runs by ascending length and descending budget. Tests check that the file parses.
pub static RUNS: LazyLock<Vec<Run>> =
    LazyLock::new(|| toml::from_str::<Table>(FILE).map_or_else(|_| Vec::new(), |table| table.run));

#[derive(Deserialize)]
struct Table {
    run: Vec<Run>,
}

/// One proof of a group by the cost model.
#[derive(Deserialize)]
pub struct Run {
    /// The size of each of the group's layers.
    pub layer: Size,
    /// The GPU memory that the prover was given.
    pub budget_gib: u64,
    /// The most memory in use, without the resident weights of the group's other layers.
    pub working_bytes: u64,
    /// The times on each GPU, by its short name.
    pub gpus: BTreeMap<String, LayerTimes>,
}

/// The times of one layer on one GPU.
#[derive(Clone, Copy, Deserialize)]
pub struct LayerTimes {
    /// The low end of the estimate.
    pub low: Steps,
    /// The high end of the estimate.
    pub high: Steps,
    /// The share of the time in which the GPU does not wait for its host, at the low end.
    pub kernel_share: f64,
    /// The seconds of the longest kernel, at the low end.
    pub longest_kernel: f64,
}

impl LayerTimes {
    /// Converts the times of a layer of size `from` to one of size `to`. At best, smaller layers
    /// share their waits for the host, because several are proved as one span. At worst, each waits
    /// as long as a large one.
    pub fn scaled(self, from: Size, to: Size) -> Self {
        let smallness = (1.0 - to.weight_bytes as f64 / from.weight_bytes as f64).max(0.0);
        let wait_share = smallness * (1.0 - self.kernel_share);
        let low = self.low.scaled(from, to);
        let high = self.high.scaled(from, to);
        Self {
            low,
            high: high.zip(self.low, |high, large| high + wait_share * large),
            longest_kernel: self.longest_kernel * low.total() / self.low.total(),
            ..self
        }
    }
}

/// The quantities that determine the work of one segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub struct Size {
    /// The size of the weights.
    pub weight_bytes: u64,
    /// The tokens that are multiplied by the weights.
    pub rows: u64,
    /// The committed values.
    pub values: u64,
}

impl Size {
    /// Returns the size of a decoder's average layer, for an input that needs only one pass.
    ///
    /// # Errors
    /// [`VerifyError`] if the model cannot prove this input.
    pub fn of_average_layer(model: &Registered, input: &PublicInput) -> Result<Self, VerifyError> {
        let descriptor = &model.descriptor;
        let mode = model.default_mode() as u8;
        let statement = LazyStatement::for_registered_suite(model, input.clone(), mode)?;
        let layers = descriptor.layer_count();
        let mut weights = 0;
        let mut values = 0;
        // Segment 0 is the embedding.
        for segment in 1..=layers {
            for (_, inputs, outputs) in segment_shapes(descriptor, segment) {
                weights += inputs * outputs;
            }
            let circuit = statement.segment_circuit(model, segment)?;
            values += circuit.placement().1;
        }
        Ok(Self {
            weight_bytes: (weights * descriptor.weight_digits() / layers.max(1)) as u64,
            rows: input.tokens() as u64,
            values: values / layers.max(1) as u64,
        })
    }
}

/// The seconds of a segment's steps.
#[derive(Clone, Copy, Deserialize)]
pub struct Steps {
    /// The forward pass.
    pub forward: f64,
    /// The part of committing that follows the forward pass.
    pub encode: f64,
    /// Proving, without the opening.
    pub prove: f64,
    /// The opening.
    pub open: f64,
}

impl Steps {
    /// Combines the times of equal steps.
    pub fn zip(self, other: Self, combine: impl Fn(f64, f64) -> f64) -> Self {
        Self {
            forward: combine(self.forward, other.forward),
            encode: combine(self.encode, other.encode),
            prove: combine(self.prove, other.prove),
            open: combine(self.open, other.open),
        }
    }

    /// Returns the time of all steps.
    pub fn total(self) -> f64 {
        self.forward + self.encode + self.prove + self.open
    }

    /// Converts the times of a segment of size `from` to one of size `to`. Every step handles the
    /// committed values, whose number grows faster than the text. About half of the forward pass
    /// is matrix products instead, and half of the opening reads the weights.
    pub fn scaled(self, from: Size, to: Size) -> Self {
        let weights = to.weight_bytes as f64 / from.weight_bytes as f64;
        let values = to.values as f64 / from.values as f64;
        let products = weights * to.rows as f64 / from.rows as f64;
        Self {
            forward: self.forward * products.midpoint(values),
            encode: self.encode * values,
            prove: self.prove * values,
            open: self.open * weights.midpoint(values),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::estimate::GpuSpec;

    #[test]
    fn the_table_of_times_has_every_gpu() {
        assert!(!RUNS.is_empty());
        for run in RUNS.iter() {
            for spec in GpuSpec::all() {
                assert!(run.gpus[&spec.name].low.total() > 0.0);
            }
        }
    }
}
