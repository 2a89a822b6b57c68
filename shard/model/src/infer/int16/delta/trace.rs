//! Defines the trace of a delta slice. `docs/specification/delta-rule.md` has the symbols.

use super::super::trace::ProjectionTrace;

/// An intermediate value of one head. Unless stated, each row has one for each channel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Value {
    /// The convolution y.
    Convolved,
    /// Its SiLU.
    Silu,
    /// The norm of a query, a key or an output.
    Normed,
    /// A query's or key's products with each key of its chunk.
    Products,
    /// The gate a, of which a row has one, like the values up to `Whole`.
    DecayGate,
    /// The gate b.
    StrengthGate,
    /// The slowness of a.
    Slowness,
    /// The row's decay, in 2^-24 nats.
    Rate,
    /// The clock's fraction f.
    Fraction,
    /// f in the row before.
    FractionBefore,
    /// The clock I.
    Clock,
    /// I in the row before, within the chunk.
    ClockBefore,
    /// The sigmoid of b.
    Sigmoid,
    /// β.
    Strength,
    /// μ.
    Gain,
    /// γ.
    Decay,
    /// γ β.
    Weight,
    /// The decay from the row to the end of a chunk that has a successor.
    ToEnd,
    /// I in the last row of such a chunk.
    LastClock,
    /// γ in that row.
    Whole,
    /// I of each key of the chunk.
    KeyClock,
    /// D, for each key.
    PairDecay,
    /// D times the product of two keys.
    Overlap,
    /// A.
    UpdateFactor,
    /// B.
    OutputFactor,
    /// k'.
    FadedKey,
    /// q'.
    FadedQuery,
    /// k''.
    WrittenKey,
    /// The sum that the key reads from the low limbs of the state and the updates.
    PredictedLow,
    /// The same for the high limbs.
    PredictedHigh,
    /// u.
    Update,
    /// The low accumulator of o.
    OutputLow,
    /// The high one.
    OutputHigh,
    /// o.
    Output,
    /// The low limb of the state that enters the chunk. It and the rest are indexed by entry.
    StateLow,
    /// Its high limb.
    StateHigh,
    /// The sum of k'' times the updates' low limbs.
    WrittenLow,
    /// The same for their high limbs.
    WrittenHigh,
    /// The low limb of the next state.
    NextLow,
    /// Its high limb.
    NextHigh,
}

const VALUES: usize = Value::NextHigh as usize + 1;

/// The values of one head in one chunk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeadTrace {
    rows: usize,
    tiles: Vec<Vec<i32>>,
}

impl HeadTrace {
    pub(super) fn new(rows: usize) -> Self {
        Self {
            rows,
            tiles: vec![Vec::new(); VALUES],
        }
    }

    /// Returns a value's cells, indexed by `[channel or key][row]`. Cells beyond the end are 0.
    #[must_use]
    pub fn tile(&self, value: Value) -> &[i32] {
        &self.tiles[value as usize]
    }

    /// Records the leading channels or keys of one row.
    pub(super) fn set_row<T: Copy + Into<i32>>(&mut self, value: Value, row: usize, cells: &[T]) {
        let tile = &mut self.tiles[value as usize];
        if tile.len() < cells.len() * self.rows {
            tile.resize(cells.len() * self.rows, 0);
        }
        for (line, &cell) in tile.chunks_exact_mut(self.rows).zip(cells) {
            line[row] = cell.into();
        }
    }

    /// Records all cells of a value.
    pub(super) fn set<T: Copy + Into<i32>>(&mut self, value: Value, cells: &[T]) {
        self.tiles[value as usize] = cells.iter().map(|&cell| cell.into()).collect();
    }
}

/// Trace of a delta slice, up to the input of its output gate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeltaTrace {
    /// The projection to queries, keys and values, in the token rows.
    pub projected: ProjectionTrace,
    /// The accumulators of the gates, without their biases.
    pub gate_sums: Vec<i32>,
    /// The gates, indexed by `[decay or strength][head][row]`.
    pub gates: Vec<i16>,
    /// The taps, indexed by `[block][tap][channel]`.
    pub taps: Vec<i32>,
    /// For each head of the queries, the keys and the values in turn, its aligned chunks.
    pub heads: Vec<Vec<HeadTrace>>,
    /// The normalised outputs, in the token rows.
    pub outputs: Vec<i16>,
}
