//! Warns when a value leaves the range that a model was calibrated for.
//!
//! The integer function is defined, and provable, for every input: the residual stream wraps around
//! and a clamped activation table clips. Either makes it differ from the float model, so the fast
//! executors report it, and generation marks the rows that it affects. Its callers fail an answer
//! after a wraparound. Padding rows affect no token and are ignored.

use super::forward::wrap_stream;
use obelysk_protocol::circuit::descriptor::{Int16Layer, Int16Model};
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Mutex, PoisonError};

/// Number of warnings that are remembered, so that they are not repeated. Each model has at most
/// four.
const MAX_REMEMBERED: usize = 1024;
/// An activation table is clamped if this many of its last entries are equal. Any other table rises
/// by at least half a unit per entry there.
const PLATEAU_ENTRIES: usize = 16;

/// The warnings given so far.
static WARNINGS: Mutex<VecDeque<Warning>> = Mutex::new(VecDeque::new());

/// A value that can leave its calibrated range.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Overflow {
    /// The residual stream.
    Stream,
    /// A branch's output before its post-norm.
    Branch,
    /// An activation.
    Activation,
    /// A convolution, a gate, an update, the state or the output of a delta slice.
    Recurrence,
}

impl Overflow {
    /// All kinds.
    pub const ALL: [Self; 4] = [
        Self::Activation,
        Self::Branch,
        Self::Stream,
        Self::Recurrence,
    ];

    /// Returns the kinds that a row's flags have recorded.
    pub(super) fn in_flags(flags: &AtomicU8) -> impl Iterator<Item = Self> {
        let bits = flags.load(Ordering::Relaxed);
        Self::ALL
            .into_iter()
            .filter(move |kind| bits & kind.bit() != 0)
    }

    const fn bit(self) -> u8 {
        1 << self as u8
    }
}

/// The first rows of a sequence in which values have left their calibrated range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OverflowRows {
    /// The first with any overflow.
    pub any: Option<usize>,
    /// The first with a wraparound. A clipped value stays near the true one, but a wrapped one does not.
    pub wrapped: Option<usize>,
}

impl OverflowRows {
    pub(crate) fn mark(&mut self, row: usize, kind: Overflow) {
        let earliest = |first: Option<usize>| Some(first.map_or(row, |first| first.min(row)));
        self.any = earliest(self.any);
        if kind != Overflow::Activation {
            self.wrapped = earliest(self.wrapped);
        }
    }

    /// Returns the marks of the sequence's first `rows` rows.
    pub(crate) fn within(self, rows: usize) -> Self {
        Self {
            any: self.any.filter(|&row| row < rows),
            wrapped: self.wrapped.filter(|&row| row < rows),
        }
    }
}

/// The first overflow of one kind in a model.
#[derive(Clone, Debug, thiserror::Error)]
#[error(
    "layer {layer} of {model:?} exceeded its calibrated range: {}. Proofs remain valid, but the \
     output may differ from the float model's. Register the model again with a calibration.txt \
     that resembles this input",
    match overflow {
        Overflow::Stream => "the residual stream wrapped around",
        Overflow::Branch => "a branch's output wrapped around",
        Overflow::Activation => "an activation was clipped",
        Overflow::Recurrence => "a value of the recurrence wrapped around",
    }
)]
struct Warning {
    model: String,
    layer: usize,
    overflow: Overflow,
}

/// Watches the values of one layer.
#[derive(Clone, Copy, Debug)]
pub struct RangeMonitor<'a> {
    descriptor: &'a Int16Model,
    layer: usize,
    /// The value at which the activation table is clamped, if it is.
    clamp: Option<i32>,
    /// The flags of each watched row, in which every warning sets its kind. It is empty outside generation.
    flags: &'a [AtomicU8],
}

impl<'a> RangeMonitor<'a> {
    /// Creates the monitor of the layer with index `layer` and parameters `spec`.
    #[must_use]
    pub fn new(descriptor: &'a Int16Model, layer: usize, spec: &Int16Layer) -> Self {
        Self {
            descriptor,
            layer,
            clamp: Self::clipped_activation(spec),
            flags: &[],
        }
    }

    /// Makes every warning set these flags, of which there is one for each row of a pass.
    pub(super) fn marking(self, flags: &'a [AtomicU8]) -> Self {
        Self { flags, ..self }
    }

    /// Returns the monitor of one row, whose warnings do not mark the other sequences of the pass.
    pub(super) fn of_row(self, row: usize) -> Self {
        self.marking(self.flags.get(row..=row).unwrap_or_default())
    }

    /// Returns the magnitude of a clipped activation, if the layer can clip one.
    #[must_use]
    pub fn clipped_activation(spec: &Int16Layer) -> Option<i32> {
        let end = spec.activation.last_chunk::<PLATEAU_ENTRIES>();
        // Experts that clamp their up projection also clamp the gate, as their float original does.
        let experts = spec.features.experts;
        end.filter(|_| experts.is_none_or(|experts| experts.up_clamp.is_none()))
            // The sigmoid that gates attention's output levels off by itself.
            .filter(|_| !spec.features.output_gate)
            .filter(|end| end[0] > 0 && **end == [end[0]; PLATEAU_ENTRIES])
            .map(|end| end[0])
    }

    /// Wraps `sums` to the residual stream's bits, and warns if that changes one of the first
    /// `watched`.
    pub(super) fn wrap(&self, overflow: Overflow, sums: &mut [i32], watched: usize) {
        let wrap = |sum: i32| wrap_stream(self.descriptor, sum);
        // A loop without an early exit vectorises.
        if sums[..watched]
            .iter()
            .fold(0, |changed, &sum| changed | (sum ^ wrap(sum)))
            != 0
        {
            self.warn(overflow);
        }
        sums.iter_mut().for_each(|sum| *sum = wrap(*sum));
    }

    /// Warns if one of the activations was clipped. They are read only if the table is clamped.
    pub(super) fn watch_activations(&self, mut activations: impl Iterator<Item = i32>) {
        if self
            .clamp
            .is_some_and(|clamp| activations.any(|value| value.wrapping_abs() == clamp))
        {
            self.warn(Overflow::Activation);
        }
    }

    /// Like [`Self::watch_activations`], for activations of several rows, each with its row.
    pub(super) fn watch_rows(&self, activations: impl Iterator<Item = (usize, i32)>) {
        if let Some(clamp) = self.clamp {
            for (row, _) in activations.filter(|(_, value)| value.wrapping_abs() == clamp) {
                self.of_row(row).warn(Overflow::Activation);
            }
        }
    }

    /// Warns once for each model and kind, because an overflow tends to recur in later layers and
    /// tokens.
    #[cold]
    pub fn warn(&self, overflow: Overflow) {
        for flag in self.flags {
            flag.fetch_or(overflow.bit(), Ordering::Relaxed);
        }
        let model = &self.descriptor.name;
        let mut warnings = WARNINGS.lock().unwrap_or_else(PoisonError::into_inner);
        if warnings
            .iter()
            .any(|given| given.overflow == overflow && given.model == *model)
        {
            return;
        }
        let warning = Warning {
            model: model.clone(),
            layer: self.layer,
            overflow,
        };
        warnings.truncate(MAX_REMEMBERED - 1);
        warnings.push_front(warning.clone());
        drop(warnings);
        tracing::warn!("{warning}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::infer::generate_batch;
    use crate::infer::int16::run;
    use crate::infer::int16::tests::random_input;
    use crate::reference::int16::run_reference;
    use crate::toy::{self, Int16Toy};
    use obelysk_protocol::circuit::descriptor::{Descriptor, Int16Layer, LayerFeatures};

    /// Changes layer 1 of a toy, and asserts that a forward pass and generation each give exactly
    /// the expected warning.
    fn assert_warns(features: &LayerFeatures, change: fn(&mut Int16Layer), expected: Option<&str>) {
        for generates in [false, true] {
            let toy = Int16Toy::default();
            let mut model = toy::int16_with_features(&toy, std::slice::from_ref(features));
            let Descriptor::Int16(descriptor) = &mut model.descriptor else {
                panic!("not an int16 decoder")
            };
            let name = blake3::hash(format!("{generates} {expected:?} {features:?}").as_bytes())
                .to_string();
            descriptor.name.clone_from(&name);
            change(&mut descriptor.layers[1]);
            let input = random_input(1, toy.vocab, &[(9, 2)]);
            if generates {
                generate_batch(&model.descriptor, &model.weights, &[&input.ids], 3, &[]).unwrap();
            } else {
                assert!(run(&model, &input) == run_reference(&model, &input));
            }
            let mut warnings = WARNINGS.lock().unwrap().clone();
            warnings.retain(|warning| warning.model == name);
            assert_eq!(warnings.len(), expected.iter().len(), "{warnings:?}");
            for (text, expected) in warnings.iter().map(Warning::to_string).zip(expected) {
                assert!(
                    text.starts_with("layer 1 ") && text.contains(expected),
                    "{text}"
                );
            }
        }
    }

    #[test]
    fn each_overflow_gives_one_warning_that_names_its_layer() {
        for (features, wrapped) in [
            (LayerFeatures::default(), "residual stream wrapped"),
            (
                toy::all_features(&Int16Toy::default()),
                "branch's output wrapped",
            ),
        ] {
            assert_warns(&features, |_| (), None);
            assert_warns(
                &features,
                |layer| layer.o.bias = vec![1 << 26; 16],
                Some(wrapped),
            );
            let clamp = |layer: &mut Int16Layer| toy::clip_activation(layer, 2000);
            assert_warns(&features, clamp, Some("clipped"));
        }
    }
}
