//! Computes a delta slice up to the input of its output gate. `delta_witness.cu` describes the arrays,
//! and `obelysk_shard::witness::int16::delta` defines the columns.

use super::super::gather::Selection;
use super::state::{NewState, Page};
use super::{Cells, ColumnTargets, Int16Pass, NULL, optional_targets, u32_arg, u64_arg};
use crate::backend::launch::{Buffer, WARP_SIZE};
use crate::device::{Arg, Device};
use bytemuck::{Pod, Zeroable, bytes_of, cast_slice};
use obelysk_model::infer::int16::accelerator::Overflow;
use obelysk_model::infer::int16::delta::slot_cells;
use obelysk_protocol::circuit::TokenBlocks;
use obelysk_protocol::circuit::descriptor::{DeltaHead, DeltaRule, FeatureMatrix, PostNorm};
use obelysk_protocol::circuit::int16::delta::{
    self, AlignedRows, GateTables, SiluTable, SlotPlan, SlotSource, slot_block_logs,
};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

// `delta_witness.cu` repeats these constants.
const _: () = {
    assert!(DeltaRule::CHUNK == 64 && DeltaRule::TAPS == 4 && delta::TAIL_ROWS_LOG == 2);
    assert!(delta::DECAY_LOG == 14 && delta::DECAY_END == 10_647 && delta::GAIN_SHIFT == 12);
    assert!(delta::FAR == (1 << 20) + (1 << 14) && delta::SETTLE_SHIFT == 4);
    assert!(delta::LIMB_BITS == 10 && delta::UPDATE_BITS == 20);
    assert!(delta::STATE_BITS == 22 && delta::OUTPUT_BITS == 26);
};

/// Shared memory of `delta_recurrence`: the widest head's state for one channel, and a chunk's updates.
const RECURRENCE_SHARED_BYTES: usize = 4 * (128 + DeltaRule::CHUNK);
/// Words in a `DeltaLine`.
const LINE_WORDS: usize = 8;
/// Bits by which a query's or key's SiLU is shifted left before its norm.
const NORM_LIFT: usize = 8;

// The suffixes of each kernel's columns, in the order in which it writes them.
const CONVOLUTION_COLUMNS: [&str; 4] = [".y", ".silu", ".low", ".high"];
const PRODUCT_COLUMNS: [&str; 4] = [".kk", ".kk.sum", ".qk", ".qk.sum"];
const CLOCK_COLUMNS: [&str; 22] = [
    ".gate0",
    ".gate0.sum",
    ".gate1",
    ".gate1.sum",
    ".slowness",
    ".rate",
    ".fraction",
    ".fraction.before",
    ".clock",
    ".clock.before",
    ".clock.last",
    ".sigmoid",
    ".strength",
    ".gain0",
    ".gain1",
    ".decay",
    ".decay.far",
    ".weight",
    ".to_end",
    ".to_end.far",
    ".whole",
    ".whole.sum",
];
const PAIR_COLUMNS: [&str; 6] = [".clock.key", ".pair", ".pair.far", ".overlap", ".a", ".b"];
const FADED_COLUMNS: [&str; 3] = [".faded.k", ".faded.q", ".written"];
const ROW_COLUMNS: [&str; 13] = [
    ".predicted0",
    ".predicted1",
    ".update0",
    ".update1",
    ".update.top",
    ".update.wrap",
    ".output.0.low",
    ".output.0.high",
    ".output.0.x0",
    ".output.0.x1",
    ".output.0.x2",
    ".output.0.top",
    ".output.0.wrap",
];
const STATE_COLUMNS: [&str; 12] = [
    ".state0",
    ".state1",
    ".start0",
    ".start0.sum",
    ".start1",
    ".start1.sum",
    ".written0",
    ".written1",
    ".next0",
    ".next1",
    ".next.top",
    ".next.wrap",
];

/// `DeltaChunk` in the kernels.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct Chunk {
    slot: u64,
    rows: [u32; 2],
    position: u32,
    is_advanced: u32,
    starts_at_cut: u32,
    unused: u32,
}

/// `DeltaShape` in the kernels.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct Shape {
    chunks: u64,
    inherited: u64,
    sizes: [u32; 10],
}

/// The arrays with which rows read and write the state. A text in which every state is 0 has none.
struct StateFactors<D: Device> {
    faded: Cells<D>,
    written: Buffer<D>,
    /// The columns with a cell for each entry of each chunk's state.
    targets: ColumnTargets<D>,
}

/// The data that all steps of a slice share.
struct Slice<'a, D: Device> {
    rule: &'a DeltaRule,
    aligned: AlignedRows,
    /// log2 of the lines in a unit.
    unit_log: usize,
    /// A [`Shape`], and the chunks to which it points.
    shape: Buffer<D>,
    _chunks: Buffer<D>,
    /// The constants of each value head.
    heads: Buffer<D>,
    /// The slots of a link.
    slots: BTreeMap<SlotSource, Buffer<D>>,
    has_wrapped: Arg,
}

impl<D: Device> Slice<'_, D> {
    /// Returns the names `{prefix}.{set}.{block}` of the units of these sets.
    fn units(&self, prefix: &str, sets: Range<usize>) -> Vec<String> {
        let blocks = 0..self.aligned.blocks();
        let names = |set| blocks.clone().map(move |it| format!("{prefix}.{set}.{it}"));
        sets.flat_map(names).collect()
    }

    fn value_units(&self) -> Vec<String> {
        self.units("delta", 0..self.rule.value_blocks().count)
    }

    /// Returns the number of lines in this many sets.
    fn lines(&self, sets: usize) -> usize {
        (sets * self.aligned.blocks()) << self.unit_log
    }

    fn value_lines(&self) -> usize {
        self.lines(self.rule.value_blocks().count)
    }

    /// Returns the size of a block with a thread for each place of a chunk.
    fn chunk_threads(&self) -> u32 {
        WARP_SIZE.max(1 << self.aligned.chunk_log())
    }
}

impl<D: Device> Int16Pass<'_, '_, D> {
    /// Runs the gated delta rule on all rows of a text, and returns its normalised outputs.
    pub(super) fn delta_rule(&mut self, rule: &DeltaRule, normed: &Cells<D>) -> Option<Cells<D>> {
        let slice = &self.start_slice(rule)?;
        let acc = self.multiply_feature(FeatureMatrix::DeltaQkv, normed, 1, 0)?;
        let projected = self.finish_projection("delta.qkv", &acc, &[])?;
        drop(acc);
        let gates = self.delta_gates(slice, normed)?;
        let lines = self.delta_clocks(slice, &gates)?;
        let taps = self.taps(rule)?;
        let mut convolve = |kind| self.convolve(slice, kind, &projected, &taps);
        let heads = [convolve(0)?, convolve(1)?, convolve(2)?];
        let outputs = self.recur(slice, &lines, heads)?;
        self.write_slots(slice, &lines, &projected)?;
        self.gather_outputs(slice, &outputs)
    }

    /// Returns the parent's slot at a position, which must not lie after the inherited rows.
    fn inherited_slot(&self, rule: &DeltaRule, position: usize) -> Option<Arc<[i16]>> {
        let cells = slot_cells(rule);
        if position == 0 {
            return Some(std::iter::repeat_n(0, cells).collect());
        }
        let slot = self.input.parent.slot_at(position)?;
        (slot.len() == cells).then(|| slot.clone())
    }

    /// Describes the slice to the kernels, and provides the slots of a link.
    fn start_slice<'s>(&mut self, rule: &'s DeltaRule) -> Option<Slice<'s, D>> {
        let backend = self.pass.backend;
        let text = self.input.text();
        let mut slots = BTreeMap::new();
        // A link hands on two slots. Each is its starting state, another of its parent's, or a new
        // state that the kernels write when they reach its row.
        if let Some(plan) = SlotPlan::of(text) {
            let start = self.inherited_slot(rule, text.inherited())?;
            slots.insert(SlotSource::In, backend.page(&start));
            let mut own = |index: usize| {
                let position = plan.positions()[index];
                let source = plan.own()[index];
                let page = match source {
                    SlotSource::In => Page::Shared(start.clone()),
                    SlotSource::Kept => {
                        let kept = self.inherited_slot(rule, position)?;
                        slots.insert(source, backend.page(&kept));
                        Page::Shared(kept)
                    }
                    SlotSource::Out(_) => {
                        let allocate = || backend.buffer(size_of::<i16>() * slot_cells(rule));
                        Page::New(slots.entry(source).or_insert_with(allocate).clone())
                    }
                };
                Some((position, page))
            };
            self.pass.link_state = Some(NewState::Slots([own(0)?, own(1)?]));
        }
        let aligned = AlignedRows::new(text.input);
        let chunk_log = aligned.chunk_log();
        let slot_after = |rows: usize| match rows {
            0 => slots.get(&SlotSource::In),
            _ => slots.get(&SlotSource::Out(rows)),
        };
        let chunk = |(index, chunk): (usize, &delta::AlignedChunk)| {
            let slot = slot_after((index + 1) << chunk_log);
            Chunk {
                slot: slot.map_or(0, Buffer::address),
                rows: [chunk.sequence.start as u32, chunk.sequence.end as u32],
                position: chunk.position as u32,
                // The state after a chunk is computed only if a later chunk or a slot reads it.
                is_advanced: (chunk.has_successor || slot.is_some()).into(),
                starts_at_cut: slot_after(index << chunk_log).is_some().into(),
                unused: 0,
            }
        };
        let chunks: Vec<Chunk> = aligned.chunks().iter().enumerate().map(chunk).collect();
        let chunks = backend.upload(cast_slice(&chunks));
        let sizes = [
            self.blocks.log,
            chunk_log,
            rule.set_log(),
            rule.dim_log(),
            aligned.blocks(),
            rule.key_sets(),
            rule.value_blocks().count,
            self.rows(),
            text.input.tokens(),
            0,
        ];
        let shape = Shape {
            chunks: chunks.address(),
            inherited: slot_after(0).map_or(0, Buffer::address),
            sizes: sizes.map(|size| size as u32),
        };
        let heads = rule.heads.iter();
        let heads: Vec<_> =
            (heads.map(|it| [it.bias.cast_unsigned(), it.offset, it.gain])).collect();
        Some(Slice {
            rule,
            aligned,
            unit_log: self.blocks.log + rule.set_log(),
            shape: backend.upload(bytes_of(&shape)),
            _chunks: chunks,
            heads: backend.upload(cast_slice(&heads)),
            slots,
            has_wrapped: self.pass.findings.overflow_flag(Overflow::Recurrence),
        })
    }

    /// Writes an array over the token rows to the columns `{prefix}.{set}.{token block}{suffix}`, and
    /// to any sums that they copy.
    fn write_copies(
        &mut self,
        x: &Cells<D>,
        prefix: &str,
        sets: usize,
        suffix: &str,
    ) -> Option<()> {
        let names = |t| (0..sets).map(move |set| format!("{prefix}.{set}.{t}"));
        let blocks: Vec<_> = (0..self.blocks.count).flat_map(names).collect();
        let mut suffixes = vec![suffix.to_owned(), format!("{suffix}.sum")];
        suffixes.retain(|suffix| self.pass.store.contains(&format!("{prefix}.0.0{suffix}")));
        (suffixes.iter()).try_for_each(|suffix| self.write_limbs(x, &blocks, &[suffix], 0))
    }

    fn delta_gates(&mut self, slice: &Slice<'_, D>, normed: &Cells<D>) -> Option<Cells<D>> {
        let rule = slice.rule;
        let blocks = rule.gate_blocks(self.input.model);
        let sums = self.multiply_feature(FeatureMatrix::DeltaGates, normed, 1, 0)?;
        let args = [
            slice.shape.arg(),
            sums.arg(),
            slice.heads.arg(),
            u32_arg(blocks.log),
            Arg::U32(rule.gates.shift.into()),
            slice.has_wrapped,
        ];
        let gates = self.compute_cells("delta_gates", 2 * rule.heads.len() * self.rows(), &args);
        self.write_copies(&sums, "delta.gate", blocks.count, ".acc")?;
        self.write_copies(&gates, "delta.gate", blocks.count, "")?;
        Some(gates)
    }

    /// Returns the `DeltaLine` of each line of the value heads.
    fn delta_clocks(&mut self, slice: &Slice<'_, D>, gates: &Cells<D>) -> Option<Cells<D>> {
        let rule = slice.rule;
        let targets =
            self.take_targets(&slice.value_units(), &CLOCK_COLUMNS, slice.value_lines())?;
        let of_gates = GateTables::of(rule.gates.fraction);
        let tables = [
            &of_gates.slowness,
            &of_gates.sigmoid,
            &of_gates.strength,
            delta::rates(),
            delta::decays(),
        ];
        let tables = tables.map(|table| self.pass.upload_integers(table));
        let lines = self.pass.allocate_cells(LINE_WORDS * slice.value_lines());
        let mut args = vec![slice.shape.arg(), gates.arg(), slice.heads.arg()];
        args.extend(tables.iter().map(Buffer::arg));
        args.extend(targets.args());
        args.push(lines.arg());
        self.pass.backend.launch_grid(
            "delta_clocks",
            rule.heads.len() as u64,
            slice.chunk_threads(),
            size_of::<i32>() * DeltaRule::CHUNK,
            &args,
        );
        Some(lines)
    }

    /// Reads the convolution's taps from the weights. Like a gain, each takes two inputs.
    fn taps(&self, rule: &DeltaRule) -> Option<Cells<D>> {
        let count = DeltaRule::TAPS * rule.projected_blocks().count;
        let matrix = self.matrix_index(FeatureMatrix::DeltaTaps)?;
        let limb = |limb: u32| Selection {
            matrix,
            factor: 1 << (limb * PostNorm::LOW_LOG as u32),
            inputs: (0..count as u32).map(|tap| 2 * tap + limb).collect(),
        };
        self.pass.gather(&[limb(0), limb(1)], count)
    }

    /// Returns the normalised queries (`kind` 0) or keys (1), or the values (2).
    fn convolve(
        &mut self,
        slice: &Slice<'_, D>,
        kind: usize,
        projected: &Cells<D>,
        taps: &Cells<D>,
    ) -> Option<Cells<D>> {
        let rule = slice.rule;
        let sets = rule.projected_ranges()[kind].clone();
        let units = slice.units("delta.conv", sets.clone());
        let mut names = Vec::new();
        for (index, unit) in units.iter().enumerate() {
            let set = sets.start + index / slice.aligned.blocks();
            names.extend(CONVOLUTION_COLUMNS.map(|suffix| format!("{unit}{suffix}")));
            for back in 0..DeltaRule::TAPS {
                for column in [format!("{unit}.x{back}"), format!("delta.tap.{set}.{back}")] {
                    names.extend([column.clone(), column + ".sum"]);
                }
            }
        }
        let len = slice.lines(sets.len()) << rule.dim_log();
        let targets = (self.pass.store).take_targets(&names, names.len() / units.len(), len)?;
        let [addresses, log] = targets.args();
        let scale = rule.convolutions[kind];
        let silus = (self.pass).upload_integers(SiluTable::of(scale.fraction).values());
        let eps = rule.eps.get(kind);
        let args = [
            slice.shape.arg(),
            projected.arg(),
            taps.arg(),
            u32_arg(sets.start),
            Arg::U32(scale.shift.into()),
            silus.arg(),
            u32_arg(eps.map_or(0, |_| NORM_LIFT)),
            addresses,
            log,
            slice.has_wrapped,
        ];
        let silu = self.compute_cells("delta_convolve", len, &args);
        match eps {
            Some(&eps) => self.norm_of_heads(slice, &units, &silu, &[eps]),
            None => Some(silu),
        }
    }

    /// Normalises each line of these units.
    fn norm_of_heads(
        &mut self,
        slice: &Slice<'_, D>,
        units: &[String],
        x: &Cells<D>,
        eps: &[u64],
    ) -> Option<Cells<D>> {
        let lines = TokenBlocks {
            log: slice.unit_log,
            count: units.len(),
        };
        let names: Vec<_> = units.iter().map(|unit| format!("{unit}.norm")).collect();
        Some(self.with_blocks(lines).write_norm(&names, x, eps)?.values)
    }

    /// Returns the columns of the value heads that have `2^log` cells for each line.
    fn value_targets(
        &mut self,
        slice: &Slice<'_, D>,
        suffixes: &[&str],
        log: usize,
    ) -> Option<ColumnTargets<D>> {
        self.take_targets(&slice.value_units(), suffixes, slice.value_lines() << log)
    }

    /// Returns the factors with which each row reads the updates of its chunk.
    fn pair_factors(
        &mut self,
        slice: &Slice<'_, D>,
        lines: &Cells<D>,
        [queries, keys]: [&Cells<D>; 2],
    ) -> Option<Cells<D>> {
        let chunk_log = slice.aligned.chunk_log();
        let key_sets = slice.rule.key_sets();
        let len = slice.lines(key_sets) << chunk_log;
        let units = slice.units("delta.keys", 0..key_sets);
        let targets = self.take_targets(&units, &PRODUCT_COLUMNS, len)?;
        let products = self.pass.allocate_cells(2 * len);
        let inputs = [slice.shape.arg(), queries.arg(), keys.arg()];
        let args = [
            &inputs[..],
            &targets.args(),
            &[u64_arg(len), products.arg()],
        ]
        .concat();
        (self.pass.backend).launch_over("delta_products", len as u64, &args);

        let targets = self.value_targets(slice, &PAIR_COLUMNS, chunk_log)?;
        let decays = self.pass.upload_integers(delta::decays());
        let inputs = [slice.shape.arg(), lines.arg(), products.arg(), decays.arg()];
        let args = [&inputs[..], &targets.args()].concat();
        Some(self.compute_cells("delta_pairs", slice.value_lines() << chunk_log, &args))
    }

    fn state_factors(
        &mut self,
        slice: &Slice<'_, D>,
        lines: &Cells<D>,
        [queries, keys]: [&Cells<D>; 2],
    ) -> Option<StateFactors<D>> {
        let dim_log = slice.rule.dim_log();
        let len = slice.value_lines() << dim_log;
        let targets = self.value_targets(slice, &FADED_COLUMNS, dim_log)?;
        let written = self.pass.backend.buffer(size_of::<i16>() * len);
        let inputs = [slice.shape.arg(), lines.arg(), queries.arg(), keys.arg()];
        let args = [&inputs[..], &targets.args(), &[written.arg()]].concat();
        let state_log = 2 * dim_log - slice.aligned.chunk_log();
        Some(StateFactors {
            faded: self.compute_cells("delta_faded", len, &args),
            written,
            targets: self.value_targets(slice, &STATE_COLUMNS, state_log)?,
        })
    }

    /// Runs the recurrence, and returns its outputs by channel and line.
    fn recur(
        &mut self,
        slice: &Slice<'_, D>,
        lines: &Cells<D>,
        [queries, keys, values]: [Cells<D>; 3],
    ) -> Option<Cells<D>> {
        let rule = slice.rule;
        let dim_log = rule.dim_log();
        let pairs = self.pair_factors(slice, lines, [&queries, &keys])?;
        let state = match self.pass.store.contains("delta.0.0.state0") {
            true => Some(self.state_factors(slice, lines, [&queries, &keys])?),
            false => None,
        };
        let targets = self.value_targets(slice, &ROW_COLUMNS, dim_log)?;
        let outputs = self.pass.allocate_cells(values.len);
        let mut args = vec![slice.shape.arg(), lines.arg(), values.arg(), pairs.arg()];
        let state = state.as_ref();
        args.extend(state.map_or([NULL; 2], |it| [it.faded.arg(), it.written.arg()]));
        args.extend(targets.args());
        args.extend(optional_targets(state.map(|it| &it.targets)));
        args.extend([slice.has_wrapped, outputs.arg()]);
        self.pass.backend.launch_grid(
            "delta_recurrence",
            (rule.heads.len() << dim_log) as u64,
            slice.chunk_threads(),
            RECURRENCE_SHARED_BYTES,
            &args,
        );
        Some(outputs)
    }

    /// Completes a link's new slots, and writes the columns of all.
    fn write_slots(
        &mut self,
        slice: &Slice<'_, D>,
        lines: &Cells<D>,
        projected: &Cells<D>,
    ) -> Option<()> {
        let channels = projected.len / self.rows();
        for (&source, slot) in &slice.slots {
            if let SlotSource::Out(rows) = source {
                let inputs = [slice.shape.arg(), lines.arg(), projected.arg()];
                let args = [inputs, [u32_arg(rows), u64_arg(channels), slot.arg()]].concat();
                (self.pass.backend).launch_over("delta_tails", channels as u64, &args);
            }
            let blocks = 0..slot_block_logs(slice.rule).count();
            let names: Vec<_> = blocks.map(|block| source.column_name(block)).collect();
            self.write_pages(std::slice::from_ref(slot), &names, 0)?;
        }
        Some(())
    }

    /// Normalises the outputs, and moves them to the token rows.
    fn gather_outputs(&mut self, slice: &Slice<'_, D>, outputs: &Cells<D>) -> Option<Cells<D>> {
        let rule = slice.rule;
        let of_set = |heads: &[_]| {
            let eps = heads.iter().map(|head: &DeltaHead| head.eps);
            eps.collect::<Vec<_>>().repeat(slice.aligned.blocks())
        };
        let sets = rule.heads.chunks(1 << rule.set_log());
        let eps: Vec<u64> = sets.flat_map(of_set).collect();
        let normed = self.norm_of_heads(slice, &slice.value_units(), outputs, &eps)?;
        let destinations = slice.aligned.destinations().into_iter();
        let destinations: Vec<i32> = destinations.map(|row| row as i32).collect();
        let destinations = self.pass.upload_integers(&destinations);
        let len = (rule.heads.len() * self.rows()) << rule.dim_log();
        let args = [slice.shape.arg(), normed.arg(), destinations.arg()];
        let gathered = self.compute_cells("delta_gather", len, &args);
        self.write_copies(&gathered, "delta.gathered", rule.value_blocks().count, "")?;
        Some(gathered)
    }
}
