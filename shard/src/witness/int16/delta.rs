//! Fills the columns of a delta slice, up to the input of its output gate.
//!
//! The trace has a tile for each head, chunk and value. A column over (row, head, channel) takes one run
//! of a chunk's rows from each tile in turn.

use super::super::{ColumnBuilder, column, write_in_parallel};
use super::row_blocks::{TraceRows, element};
use super::{fill_projection, norm, state_cells};
use obelysk_model::infer::int16::StateTrace;
use obelysk_model::infer::int16::delta::{
    DeltaTrace, HeadTrace, Value, limbs, norm_of_rows, slot_cells,
};
use obelysk_model::wide;
use obelysk_protocol::circuit::continued::Text;
use obelysk_protocol::circuit::descriptor::{DeltaRule, Int16Model};
use obelysk_protocol::circuit::int16::delta::{
    AlignedRows, DECAY_END, DECAY_LOG, FAR, LIMB_BITS, SETTLE_SHIFT, SlotPlan, SlotSource,
    TAIL_ROWS_LOG, slot_block_logs,
};
use obelysk_protocol::field::M31;

/// Stands for the run of a tile that is shorter than its column, or absent.
const ZEROS: [i32; DeltaRule::CHUNK] = [0; DeltaRule::CHUNK];

const fn rounded(value: i32, bits: u8) -> i32 {
    (value + (1 << (bits - 1))) >> bits
}

/// Returns the multiple of 2^14 that brings an index into the table of decays.
fn far(index: i32) -> i32 {
    (index - DECAY_END).max(0) >> DECAY_LOG
}

/// Returns the bits of a low accumulator's carry above the low 16.
const fn carry_top(low: i32) -> i32 {
    rounded(low, LIMB_BITS) >> 16
}

/// Returns the part of two accumulators that `result` lacks: the `shift` bits rounded off, and any wraparound.
const fn dropped([low, high]: [i32; 2], result: i32, shift: u8) -> i32 {
    high + rounded(low, LIMB_BITS) + (1 << shift >> 1) - (result << shift)
}

/// One value of a tile, as a column reads it.
#[derive(Clone, Copy)]
enum Operand {
    /// The tile has the column's channels, keys or entries.
    Cells(Value),
    /// The tile has one cell for each row, which all channels read.
    OfRow(Value),
    /// 1 where the column's key is before the row, -1 where it is after it, and otherwise 0.
    KeyOrder,
}

use Operand::{Cells, KeyOrder, OfRow};

/// The heads of one set in one aligned block.
struct Tiles<'a> {
    /// The prefix of the columns' names.
    name: String,
    /// Indexed by chunk and head, with the chunk running fastest.
    traces: Vec<&'a HeadTrace>,
    chunk_log: usize,
    key_order: &'a [i32],
}

impl Tiles<'_> {
    /// Returns the run of an operand that the column's run number `run` reads.
    #[inline(always)]
    fn run(&self, operand: Operand, run: usize) -> &[i32] {
        let trace = self.traces[run % self.traces.len()];
        let first = (run / self.traces.len()) << self.chunk_log;
        let cells = match operand {
            Cells(value) => trace.tile(value).get(first..),
            OfRow(value) => Some(trace.tile(value)),
            KeyOrder => self.key_order.get(first..),
        };
        let rows = 1 << self.chunk_log;
        cells
            .and_then(|cells| cells.get(..rows))
            .unwrap_or(&ZEROS[..rows])
    }

    /// Sets a column or sum, if the circuit has it, to a function of the operands.
    fn set<const N: usize>(
        &self,
        builder: &mut ColumnBuilder<'_>,
        suffix: &str,
        operands: [Operand; N],
        function: impl Fn([i32; N]) -> i32 + Sync,
    ) {
        builder.set_written(&format!("{}.{suffix}", self.name), &|first, cells| {
            let runs = cells.chunks_exact_mut(1 << self.chunk_log);
            wide!(for (cells, run) in runs.zip(first >> self.chunk_log..) {
                let inputs = operands.map(|operand| &self.run(operand, run)[..cells.len()]);
                for (i, cell) in cells.iter_mut().enumerate() {
                    *cell = element(function(std::array::from_fn(|k| inputs[k][i])));
                }
            });
        });
    }

    /// Sets columns and sums that equal values of the trace.
    fn copy(&self, builder: &mut ColumnBuilder<'_>, columns: &[(&str, Value)]) {
        for &(suffix, value) in columns {
            self.set(builder, suffix, [Cells(value)], |[cell]| cell);
        }
    }

    /// Fills the norm of each head of a value, which is first shifted left.
    fn fill_norm(
        &self,
        builder: &mut ColumnBuilder<'_>,
        value: Value,
        shift: u8,
        dim: usize,
        eps: &[u64],
    ) {
        let runs = (0..self.traces.len() * dim).flat_map(|run| self.run(Cells(value), run));
        let x: Vec<i32> = runs.map(|cell| cell << shift).collect();
        let rows = self.traces.len() << self.chunk_log;
        let eps_of_row = |row: usize| eps[row * eps.len() / rows];
        let trace = norm_of_rows((0..rows).map(eps_of_row).collect(), &x);
        let rows = TraceRows::one_block(rows.ilog2() as usize);
        norm::fill_rows(
            builder,
            rows,
            0,
            &format!("{}.norm", self.name),
            &x,
            &trace,
            &eps_of_row,
        );
    }
}

impl ColumnBuilder<'_> {
    /// Returns the number of cells in a column or sum that the circuit has and that must be filled.
    fn needed_len(&self, name: &str) -> Option<usize> {
        let index = self
            .column_indices
            .get(name)
            .copied()
            .filter(|&index| self.needs(index))?;
        let columns = &self.circuit.columns;
        let sum = || self.circuit.sums[index - columns.len()].log_size;
        Some(
            1 << columns
                .get(index)
                .map_or_else(sum, |column| column.log_size),
        )
    }

    /// Sets such a column from a writer of its parts. Which ones a delta slice has depends on the text.
    fn set_written(&mut self, name: &str, write: &(dyn Fn(usize, &mut [M31]) + Sync)) {
        if let Some(len) = self.needed_len(name) {
            self.set_elements(name, write_in_parallel(len, write));
        }
    }

    /// Like [`Self::set_written`], for a column `name` and the sum `{name}.sum` that it copies.
    fn set_copy(&mut self, name: &str, cell: impl Fn(usize) -> i32 + Sync) {
        for name in [name, &format!("{name}.sum")] {
            if let Some(len) = self.needed_len(name) {
                self.set_elements(name, column(len, |index| cell(index).into()));
            }
        }
    }
}

/// The inputs that all steps share.
struct DeltaWitness<'a> {
    rule: &'a DeltaRule,
    trace: &'a DeltaTrace,
    rows: TraceRows,
    aligned: AlignedRows,
    /// The cells of [`KeyOrder`].
    key_order: Vec<i32>,
    /// The slot from which a link starts. It is empty if that is 0.
    inherited: &'a [i16],
    /// The numbers of own rows before a link's cuts.
    cuts: Vec<usize>,
}

/// Fills the columns of a delta slice. Only a link has a `state`.
pub(super) fn fill(
    builder: &mut ColumnBuilder<'_>,
    model: &Int16Model,
    rule: &DeltaRule,
    text: Text<'_>,
    rows: TraceRows,
    trace: &DeltaTrace,
    state: Option<&StateTrace>,
) {
    let aligned = AlignedRows::new(text.input);
    let chunk_rows = 1 << aligned.chunk_log();
    let key_order =
        (0..chunk_rows * chunk_rows).map(|i: i32| (i % chunk_rows - i / chunk_rows).signum());
    let inherited = state.and_then(|state| state.inherited.slot_at(text.inherited()));
    let mut witness = DeltaWitness {
        rule,
        trace,
        rows,
        key_order: key_order.collect(),
        aligned,
        inherited: inherited
            .filter(|_| text.inherited() > 0)
            .map_or(&[], |slot| slot),
        cuts: Vec::new(),
    };
    fill_projection(builder, rows, "delta.qkv", &trace.projected);
    witness.fill_gates(builder, model);
    if let Some((plan, state)) = SlotPlan::of(text).zip(state) {
        witness.fill_slots(builder, plan, state);
    }
    for index in 0..rule.projected_blocks().count {
        witness.fill_convolution(builder, index);
    }
    for block in 0..witness.aligned.blocks() {
        for set in 0..rule.key_sets() {
            witness.fill_keys(builder, set, block);
        }
        for set in 0..rule.value_blocks().count {
            let tiles = witness.tiles(
                format!("delta.{set}.{block}"),
                2 * rule.key_sets() + set,
                block,
            );
            DeltaWitness::fill_rows(builder, &tiles);
            witness.fill_sums(builder, &tiles, set);
            witness.fill_states(builder, &tiles, block);
        }
    }
    let channels = 1 << rule.value_blocks().log;
    for (set, outputs) in trace
        .outputs
        .chunks_exact(channels * rows.rows())
        .enumerate()
    {
        for t in 0..rows.count {
            let cell = |index| witness.token_cell(outputs, t, index);
            builder.set_copy(&format!("delta.gathered.{set}.{t}"), cell);
        }
    }
}

impl DeltaWitness<'_> {
    /// Returns the tiles of one projected block.
    fn tiles(&self, name: String, index: usize, block: usize) -> Tiles<'_> {
        let set_log = self.rule.set_log();
        let chunks = self.aligned.block_chunks();
        let heads = &self.trace.heads[index << set_log..(index + 1) << set_log];
        Tiles {
            name,
            traces: heads
                .iter()
                .flat_map(|head| &head[block * chunks..][..chunks])
                .collect(),
            chunk_log: self.aligned.chunk_log(),
            key_order: &self.key_order,
        }
    }

    /// Returns a cell of token block `t`, from values that are indexed by `[channel][row]`.
    fn token_cell<T: Copy + Into<i32>>(&self, values: &[T], t: usize, index: usize) -> i32 {
        let log = self.rows.log;
        values[(index >> log) * self.rows.rows() + (t << log) + index % (1 << log)].into()
    }

    fn fill_gates(&self, builder: &mut ColumnBuilder<'_>, model: &Int16Model) {
        let rows = self.rows.rows();
        let gates = self.trace.gates.chunks_exact(rows << self.rule.set_log());
        let sums = self
            .trace
            .gate_sums
            .chunks_exact(rows << self.rule.gate_blocks(model).log);
        for (i, (gates, sums)) in gates.zip(sums).enumerate() {
            for t in 0..self.rows.count {
                builder.set_copy(&format!("delta.gate.{i}.{t}"), |index| {
                    self.token_cell(gates, t, index)
                });
                builder.set_copy(&format!("delta.gate.{i}.{t}.acc"), |index| {
                    self.token_cell(sums, t, index)
                });
            }
        }
    }

    fn fill_slots(&mut self, builder: &mut ColumnBuilder<'_>, plan: SlotPlan, state: &StateTrace) {
        let zeros = vec![0; slot_cells(self.rule)];
        for source in plan.sources() {
            let own = plan.own().iter().position(|&own| own == source);
            let own = own.and_then(|slot| state.state.pages().get(slot));
            let mut cells = match source {
                SlotSource::In if !self.inherited.is_empty() => self.inherited,
                _ => own.map_or(&zeros[..], |slot| slot),
            };
            for (block, log) in slot_block_logs(self.rule).enumerate() {
                let block_cells = cells.split_off(..1 << log).unwrap_or_default();
                builder.set_elements(
                    &source.column_name(block),
                    state_cells(block_cells).collect(),
                );
            }
            match source {
                SlotSource::In => self.cuts.push(0),
                SlotSource::Out(rows) => self.cuts.push(rows),
                SlotSource::Kept => {}
            }
        }
    }

    fn fill_convolution(&self, builder: &mut ColumnBuilder<'_>, index: usize) {
        let rule = self.rule;
        let log = self.rows.log;
        let rows = self.rows.rows();
        let channels = 1 << rule.projected_blocks().log;
        let x = &self.trace.projected.y[index * channels * rows..];
        // The tails end a slot.
        let later_tails = ((rule.projected_blocks().count - index) * channels) << TAIL_ROWS_LOG;
        let tail = &self.inherited[self.inherited.len().saturating_sub(later_tails)..];
        for back in 0..DeltaRule::TAPS {
            let taps = &self.trace.taps[(DeltaRule::TAPS * index + back) * channels..];
            builder.set_copy(&format!("delta.tap.{index}.{back}"), |cell| {
                taps[cell >> log]
            });
        }
        for block in 0..self.aligned.blocks() {
            let tiles = self.tiles(format!("delta.conv.{index}.{block}"), index, block);
            for back in 0..DeltaRule::TAPS {
                let source = |row| self.aligned.source(row, back);
                let sources: Vec<Option<usize>> =
                    (block << log..(block + 1) << log).map(source).collect();
                builder.set_copy(&format!("{}.x{back}", tiles.name), |cell| {
                    let (channel, row) = (cell >> log, cell % (1 << log));
                    // In a link, only the first rows lack a source. In any other text, the tail is empty.
                    let inherited = || {
                        tail.get(((channel + 1) << TAIL_ROWS_LOG) + row - back)
                            .copied()
                    };
                    sources[row]
                        .map(|row| x[channel * rows + row])
                        .or_else(inherited)
                        .unwrap_or(0)
                        .into()
                });
            }
            tiles.copy(builder, &[("y", Value::Convolved), ("silu", Value::Silu)]);
            tiles.set(builder, "low", [Cells(Value::Silu)], |[silu]| silu & 255);
            tiles.set(builder, "high", [Cells(Value::Silu)], |[silu]| silu >> 8);
            if let Some(&eps) = rule.eps.get(index / rule.key_sets()) {
                tiles.fill_norm(builder, Value::Silu, 8, rule.head_dim as usize, &[eps]);
            }
        }
    }

    fn fill_keys(&self, builder: &mut ColumnBuilder<'_>, set: usize, block: usize) {
        let name = format!("delta.keys.{set}.{block}");
        let queries = self.tiles(name.clone(), set, block);
        queries.copy(builder, &[("qk.sum", Value::Products)]);
        queries.set(builder, "qk", [Cells(Value::Products)], |[sum]| {
            rounded(sum, 15)
        });
        let keys = self.tiles(name, self.rule.key_sets() + set, block);
        keys.copy(builder, &[("kk.sum", Value::Products)]);
        keys.set(
            builder,
            "kk",
            [Cells(Value::Products), KeyOrder],
            |[sum, order]| rounded(sum, 15) * order.max(0),
        );
    }

    /// Fills the gates, the clock, and the factors that follow from them.
    fn fill_rows(builder: &mut ColumnBuilder<'_>, tiles: &Tiles<'_>) {
        tiles.copy(
            builder,
            &[
                ("gate0", Value::DecayGate),
                ("gate0.sum", Value::DecayGate),
                ("gate1", Value::StrengthGate),
                ("gate1.sum", Value::StrengthGate),
                ("slowness", Value::Slowness),
                ("rate", Value::Rate),
                ("fraction", Value::Fraction),
                ("fraction.before", Value::FractionBefore),
                ("clock", Value::Clock),
                ("clock.before", Value::ClockBefore),
                ("clock.key", Value::KeyClock),
                ("clock.last", Value::LastClock),
                ("sigmoid", Value::Sigmoid),
                ("strength", Value::Strength),
                ("pair", Value::PairDecay),
                ("overlap", Value::Overlap),
                ("a", Value::UpdateFactor),
                ("b", Value::OutputFactor),
                ("decay", Value::Decay),
                ("weight", Value::Weight),
                ("faded.k", Value::FadedKey),
                ("faded.q", Value::FadedQuery),
                ("to_end", Value::ToEnd),
                ("whole", Value::Whole),
                ("whole.sum", Value::Whole),
                ("written", Value::WrittenKey),
            ],
        );
        tiles.set(builder, "gain0", [Cells(Value::Gain)], |[gain]| {
            gain % (1 << LIMB_BITS)
        });
        tiles.set(builder, "gain1", [Cells(Value::Gain)], |[gain]| {
            gain >> LIMB_BITS
        });
        tiles.set(builder, "decay.far", [Cells(Value::Clock)], |[clock]| {
            far(clock)
        });
        let operands = [OfRow(Value::Clock), Cells(Value::KeyClock), KeyOrder];
        tiles.set(builder, "pair.far", operands, |[own, key, order]| {
            far(own - key - FAR * order.min(0))
        });
        builder.set_copy(&format!("{}.to_end.far", tiles.name), |cell| {
            let trace = tiles.traces[cell >> tiles.chunk_log];
            // Only a chunk with a successor has a last clock.
            let last = trace.tile(Value::LastClock).first().copied().unwrap_or(FAR);
            far(last - trace.tile(Value::Clock)[cell % (1 << tiles.chunk_log)])
        });
    }

    /// Fills the updates and the outputs.
    fn fill_sums(&self, builder: &mut ColumnBuilder<'_>, tiles: &Tiles<'_>, set: usize) {
        tiles.copy(
            builder,
            &[
                ("predicted0", Value::PredictedLow),
                ("predicted1", Value::PredictedHigh),
                ("output.0.low", Value::OutputLow),
                ("output.0.high", Value::OutputHigh),
            ],
        );
        let update = Cells(Value::Update);
        tiles.set(builder, "update0", [update], |[update]| limbs(update)[0]);
        tiles.set(builder, "update1", [update], |[update]| limbs(update)[1]);
        let [gain, value] = [OfRow(Value::Gain), Cells(Value::Silu)];
        let [low, high] = [Value::PredictedLow, Value::PredictedHigh].map(Cells);
        let low_sum =
            |gain: i32, value: i32, low: i32| (gain & ((1 << LIMB_BITS) - 1)) * value - low;
        tiles.set(
            builder,
            "update.top",
            [gain, value, low],
            |[gain, value, low]| carry_top(low_sum(gain, value, low)),
        );
        tiles.set(
            builder,
            "update.wrap",
            [gain, value, low, high, update],
            |[gain, value, low, high, update]| {
                let sums = [
                    low_sum(gain, value, low),
                    (gain >> LIMB_BITS) * value - high,
                ];
                dropped(sums, update, SETTLE_SHIFT)
            },
        );
        let [low, high, output] = [Value::OutputLow, Value::OutputHigh, Value::Output].map(Cells);
        tiles.set(builder, "output.0.x0", [output], |[output]| output & 255);
        tiles.set(builder, "output.0.x1", [output], |[output]| {
            output >> 8 & 255
        });
        tiles.set(builder, "output.0.x2", [output], |[output]| output >> 16);
        tiles.set(builder, "output.0.top", [low], |[low]| carry_top(low));
        tiles.set(
            builder,
            "output.0.wrap",
            [low, high, output],
            |[low, high, output]| dropped([low, high], output, 0),
        );
        let set_log = self.rule.set_log();
        let heads = &self.rule.heads[set << set_log..(set + 1) << set_log];
        let eps: Vec<u64> = heads.iter().map(|head| head.eps).collect();
        tiles.fill_norm(builder, Value::Output, 0, self.rule.head_dim as usize, &eps);
    }

    /// Fills each chunk's state, and the step to the next.
    fn fill_states(&self, builder: &mut ColumnBuilder<'_>, tiles: &Tiles<'_>, block: usize) {
        tiles.copy(
            builder,
            &[
                ("state0", Value::StateLow),
                ("state1", Value::StateHigh),
                ("written0", Value::WrittenLow),
                ("written1", Value::WrittenHigh),
                ("next0", Value::NextLow),
                ("next1", Value::NextHigh),
            ],
        );
        let chunks = self.aligned.block_chunks();
        for (limb, value) in [Value::StateLow, Value::StateHigh].into_iter().enumerate() {
            // This sum has the state of each chunk that starts at a cut.
            builder.set_copy(&format!("{}.start{limb}", tiles.name), |cell| {
                let run = cell >> tiles.chunk_log;
                let row = (block * chunks + run % chunks) << tiles.chunk_log;
                let state = tiles.run(Cells(value), run)[cell % (1 << tiles.chunk_log)];
                state * i32::from(self.cuts.contains(&row))
            });
        }
        let whole = OfRow(Value::Whole);
        let [low, high] = [Value::StateLow, Value::StateHigh].map(Cells);
        let [added_low, added_high] = [Value::WrittenLow, Value::WrittenHigh].map(Cells);
        let [next_low, next_high] = [Value::NextLow, Value::NextHigh].map(Cells);
        tiles.set(
            builder,
            "next.top",
            [whole, low, added_low],
            |[whole, low, added]| carry_top(whole * low + added),
        );
        let operands = [whole, low, added_low, high, added_high, next_low, next_high];
        tiles.set(
            builder,
            "next.wrap",
            operands,
            |[whole, low, added_low, high, added_high, next_low, next_high]| {
                let sums = [whole * low + added_low, whole * high + added_high];
                dropped(sums, next_low + (next_high << LIMB_BITS), SETTLE_SHIFT)
            },
        );
    }
}
