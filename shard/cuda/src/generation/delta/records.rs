//! Computes the sizes of one GPU's groups of heads, and the place of each layer in their records.

use crate::generation::layout::layers_of;
use crate::generation::slice::Slice;
use obelysk_model::infer::int16::delta::Retention;
use obelysk_protocol::circuit::descriptor::{DeltaRule, Int16Model};
use std::collections::BTreeMap;
use std::ops::Range;

/// Size of `Clock` in `kernels/generation/delta.cu`.
const CLOCK_BYTES: usize = 16;

/// The dimensions of one GPU's slice of a delta rule.
#[derive(Clone, Copy)]
pub(crate) struct DeltaSize {
    pub first_group: usize,
    pub groups: usize,
    /// The value heads of a group.
    pub ratio: usize,
    pub dim: usize,
}

impl DeltaSize {
    pub(crate) fn of(rule: &DeltaRule, slice: Slice) -> Self {
        let key_heads = rule.key_heads as usize;
        let groups = slice.kv_heads(key_heads);
        Self {
            first_group: groups.start,
            groups: groups.len(),
            ratio: rule.heads.len() / key_heads.max(1),
            dim: rule.head_dim as usize,
        }
    }

    pub(crate) const fn value_heads(self) -> usize {
        self.groups * self.ratio
    }

    pub(crate) const fn value_width(self) -> usize {
        self.value_heads() * self.dim
    }

    /// Returns the number of query, key and value heads.
    pub(crate) const fn all_heads(self) -> usize {
        2 * self.groups + self.value_heads()
    }

    /// Returns the number of outputs of the stacked projection: all channels, and two gates a head.
    pub(crate) const fn outputs(self) -> usize {
        self.all_heads() * self.dim + 2 * self.value_heads()
    }

    /// Returns the size of a state's record: the convolution's earlier inputs, and each head's clock
    /// and entries.
    pub(crate) const fn state_bytes(self) -> usize {
        (DeltaRule::TAPS - 1) * self.all_heads() * self.dim * size_of::<i16>()
            + self.value_heads() * (CLOCK_BYTES + self.dim * self.dim * size_of::<[i16; 2]>())
    }

    /// Returns the size of a row's record: its inputs and keys, and each head's clock and update.
    pub(crate) const fn row_bytes(self) -> usize {
        (self.all_heads() + self.groups) * self.dim * size_of::<i16>()
            + self.value_heads() * (CLOCK_BYTES + self.dim * size_of::<[i16; 2]>())
    }
}

/// One layer's bytes in the record of a state, and in that of a row.
pub(in crate::generation) struct LayerRecords {
    pub state: Range<usize>,
    pub row: Range<usize>,
}

/// The records of one GPU's slice of consecutive segments. Each has all their delta slices in turn.
#[derive(Default)]
pub(in crate::generation) struct RecordLayout {
    pub layers: BTreeMap<usize, LayerRecords>,
    pub state_bytes: usize,
    pub row_bytes: usize,
}

impl RecordLayout {
    pub(crate) fn new(model: &Int16Model, slice: Slice, segments: &Range<usize>) -> Self {
        let mut layout = Self::default();
        for layer in layers_of(model, segments) {
            let Some(rule) = &model.layers[layer].features.delta_rule else {
                continue;
            };
            let size = DeltaSize::of(rule, slice);
            let records = LayerRecords {
                state: layout.state_bytes..layout.state_bytes + size.state_bytes(),
                row: layout.row_bytes..layout.row_bytes + size.row_bytes(),
            };
            layout.state_bytes = records.state.end;
            layout.row_bytes = records.row.end;
            layout.layers.insert(layer, records);
        }
        layout
    }

    /// Returns the most memory that the records of a sequence take until it has this length.
    pub(crate) fn sequence_bytes(&self, positions: usize) -> usize {
        let states = (positions / DeltaRule::CHUNK).min(Retention::MAX_STATES);
        states * self.state_bytes + DeltaRule::CHUNK * self.row_bytes
    }
}
