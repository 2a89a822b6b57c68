//! Runs the sumcheck of a chip (the sub-circuit of one operation, such as a norm) on the device. It
//! sums the non-linear monomials of all chips with the same row count. A source is one factor of a
//! monomial: a column, a parameter or a public value.
//!
//! Columns are read in place, and a column is bound to a challenge only if its index depends on the
//! row's lowest bit. Columns that repeat or are indexed by channel are therefore never expanded.

use super::CudaBackend;
use super::jobs::Jobs;
use super::launch::{Buffer, Column, EXT_BYTES, Ext, ext_arg};
use super::layout::{Binding, NO_SOURCE, Source as SourceAccess};
use super::monomials::{GroupedMonomials, Monomial};
use super::sources::{RowShard, SourceList};
use crate::device::Device;
use bytemuck::{Pod, Zeroable, cast_slice};
use obelysk_protocol::circuit::expr::{MAX_DEGREE, Source};
use obelysk_protocol::circuit::segment::{Circuit, log2_ceil};
use obelysk_protocol::field::QM31;

/// Number of work items that a chip's round is divided into if possible, about as many as a large
/// GPU runs threads at once. A chip with fewer pairs of rows is also divided by its monomials.
const MIN_ITEMS: usize = 1 << 16;
/// Approximate number of instructions that bind one pair of rows.
const BINDING_COST: usize = 64;

/// The state of a chip group during its sumcheck.
pub struct Chip<D: Device> {
    pub(super) sources: Vec<SourceAccess>,
    /// The buffers that the sources point into, held to keep them alive.
    pub(super) buffers: Vec<Option<Buffer<D>>>,
    /// For each source, the index of its buffer. Sources that were bound together share one.
    pub(super) buffer_indices: Vec<usize>,
    terms: Terms<D>,
    /// The rows that remain after the bindings so far.
    pub(super) rows: RowShard,
    /// Sorted indices of the sources of which this GPU holds only its own rows.
    pub(super) sharded_sources: Vec<usize>,
    /// If the chip is split across a GPU group: each GPU's chip. The other fields are then unused.
    pub(super) shards: Vec<Self>,
}

/// A chip's [`GroupedMonomials`] in device memory.
struct Terms<D: Device> {
    groups: Buffer<D>,
    coefs: Buffer<D>,
    factors: Buffer<D>,
    group_count: usize,
    group_cost: usize,
    is_cubic: bool,
}

/// A chip whose sums a round needs.
pub(super) struct ChipSum<'a, D: Device> {
    pub(super) chip: &'a Chip<D>,
    /// One weight for each pair of rows. `None` asks for the chip's value, once all variables are
    /// bound.
    pub(super) eq_weights: Option<&'a Ext<D>>,
    /// The address of the totals for the round polynomial's values at 0 to 3, or for the value.
    pub(super) totals: u64,
}

/// One chip's part of a round. `ChipJob` in `chip.cu` must match, and describes the fields.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct ChipJob {
    sources: u64,
    groups: u64,
    coefs: u64,
    factors: u64,
    weights: u64,
    totals: u64,
    first_pair: u32,
    pairs: u32,
    pairs_log: u32,
    group_count: u32,
    groups_per_slice: u32,
    points: u32,
}

impl<D: Device> CudaBackend<D> {
    /// Sets up the sumcheck of `terms` (coefficients with their factors) over this GPU's rows.
    pub(super) fn new_chip(
        &self,
        circuit: &Circuit,
        rows: RowShard,
        terms: &[(QM31, Vec<Source>)],
        columns: &[Column<D>],
    ) -> Chip<D> {
        let mut sources = SourceList::new(self, circuit, columns);
        let monomial = |(coef, term_sources): &(QM31, Vec<Source>)| {
            let mut factors = [NO_SOURCE; MAX_DEGREE];
            for (slot, &source) in factors.iter_mut().zip(term_sources) {
                *slot = sources.index_of(source, &rows);
            }
            Monomial {
                coef: *coef,
                factors,
            }
        };
        let monomials = terms.iter().map(monomial).collect();
        let grouped = GroupedMonomials::new(monomials, sources.accesses.len());
        Chip {
            sources: sources.accesses,
            buffer_indices: (0..sources.buffers.len()).collect(),
            buffers: sources.buffers.into_iter().map(Some).collect(),
            terms: Terms {
                groups: self.constant(cast_slice(&grouped.groups)),
                coefs: self.upload_ext(&grouped.coefs),
                factors: self.constant(cast_slice(&grouped.factors)),
                group_count: grouped.groups.len(),
                group_cost: grouped.group_cost(),
                is_cubic: grouped.is_cubic(),
            },
            rows,
            sharded_sources: sources.sharded,
            shards: Vec::new(),
        }
    }

    /// Adds the sums of all these chips to their totals, in one launch.
    pub(super) fn launch_chip_sums(&self, sums: &[ChipSum<'_, D>]) {
        if sums.is_empty() {
            return;
        }
        let sources: Vec<SourceAccess> = sums
            .iter()
            .flat_map(|sum| sum.chip.sources.iter().copied())
            .collect();
        let uploaded = self.upload(cast_slice(&sources));
        let mut next_sources = uploaded.address();
        let mut jobs = Jobs::default();
        for sum in sums {
            let terms = &sum.chip.terms;
            let pairs = sum.eq_weights.map_or(1, |weights| weights.len);
            let pairs_log = log2_ceil(pairs);
            let groups_per_slice =
                (terms.group_count * pairs / MIN_ITEMS).clamp(1, terms.group_count.max(1));
            let job = ChipJob {
                sources: next_sources,
                groups: terms.groups.address(),
                coefs: terms.coefs.address(),
                factors: terms.factors.address(),
                weights: sum.eq_weights.map_or(0, |weights| weights.data.address()),
                totals: sum.totals,
                first_pair: (sum.chip.rows.range.start / 2) as u32,
                pairs: pairs as u32,
                pairs_log: pairs_log as u32,
                group_count: terms.group_count as u32,
                groups_per_slice: groups_per_slice as u32,
                points: sum.eq_weights.map_or(1, |_| 3 + u32::from(terms.is_cubic)),
            };
            let items = terms.group_count.div_ceil(groups_per_slice) << pairs_log;
            jobs.push(job, items, terms.group_cost * groups_per_slice);
            next_sources += size_of_val(sum.chip.sources.as_slice()) as u64;
        }
        let kernel = if sources.iter().any(|source| source.is_ext != 0) {
            "chip_round_ext"
        } else {
            "chip_round_base"
        };
        self.launch_jobs(kernel, &jobs, &[]);
    }

    /// Binds the lowest row variable to the challenge `r`, which halves the number of rows.
    pub(super) fn bind_chip(&self, chip: &mut Chip<D>, r: QM31) {
        let local_rows = chip.rows.range.len() as u64;
        chip.rows = RowShard {
            range: chip.rows.range.start / 2..chip.rows.range.end / 2,
            total: chip.rows.total / 2,
        };
        let mut bindings = Vec::with_capacity(chip.sources.len());
        let mut total = 0;
        for (i, source) in chip.sources.iter_mut().enumerate() {
            // A column ends at the largest index that its source can read.
            let length = if chip.sharded_sources.binary_search(&i).is_ok() {
                local_rows
            } else {
                source.element_count()
            } / 2;
            source.first /= 2;
            if source.bind_lowest_bit() {
                let binding = Binding {
                    from: source.data,
                    to: EXT_BYTES as u64 * total,
                    length,
                    is_ext: source.is_ext,
                    unused: 0,
                };
                bindings.push((i, binding));
                total += length;
            }
        }
        if bindings.is_empty() {
            return;
        }
        let out = self.buffer(EXT_BYTES * total as usize);
        let mut jobs = Jobs::default();
        for (_, binding) in &mut bindings {
            binding.to += out.address();
            jobs.push(*binding, binding.length as usize, BINDING_COST);
        }
        self.launch_jobs("bind_all", &jobs, &[ext_arg(r)]);
        for (i, binding) in bindings {
            chip.sources[i].data = binding.to;
            chip.sources[i].is_ext = 1;
            chip.buffer_indices[i] = chip.buffers.len();
        }
        chip.push_buffer(out);
    }
}

impl<D: Device> Chip<D> {
    /// Combines the chips of a group's GPUs. `shards` must not be empty.
    pub(super) fn from_shards(shards: Vec<Self>) -> Self {
        let terms = &shards[0].terms;
        Self {
            sources: Vec::new(),
            buffers: Vec::new(),
            buffer_indices: Vec::new(),
            terms: Terms {
                groups: terms.groups.clone(),
                coefs: terms.coefs.clone(),
                factors: terms.factors.clone(),
                ..*terms
            },
            rows: RowShard::default(),
            sharded_sources: Vec::new(),
            shards,
        }
    }

    /// Appends a buffer, and frees those that no source points into any longer.
    pub(super) fn push_buffer(&mut self, buffer: Buffer<D>) {
        self.buffers.push(Some(buffer));
        let mut is_used = vec![false; self.buffers.len()];
        self.buffer_indices.iter().for_each(|&i| is_used[i] = true);
        for (buffer, is_used) in self.buffers.iter_mut().zip(is_used) {
            buffer.take_if(|_| !is_used);
        }
    }

    /// Returns the remaining values of every sharded source. One download suffices, because they
    /// were all bound into the same buffer.
    pub(super) fn sharded_values(&self) -> Vec<Vec<u8>> {
        let buffer_of = |&i: &usize| self.buffers[self.buffer_indices[i]].as_ref();
        let Some(bound) = self.sharded_sources.first().and_then(buffer_of) else {
            return Vec::new();
        };
        let mut bytes = vec![0; bound.len()];
        bound.read(0, &mut bytes);
        let values = |&i: &usize| {
            bytes[(self.sources[i].data - bound.address()) as usize..]
                [..EXT_BYTES * self.rows.range.len()]
                .to_vec()
        };
        self.sharded_sources.iter().map(values).collect()
    }
}

impl SourceAccess {
    /// Returns the number of elements that this source can address. Row `i` reads element `(i &
    /// low_mask) | (((i >> shift) & high_mask) << place)`.
    fn element_count(&self) -> u64 {
        let high = if self.high_mask == 0 {
            0
        } else {
            u64::from(self.high_mask) << self.place
        };
        (u64::from(self.low_mask) | high) + 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn element_count_covers_the_addressable_range() {
        let table = SourceAccess {
            low_mask: 3,
            shift: 4,
            high_mask: 7,
            place: 2,
            ..SourceAccess::default()
        };
        assert_eq!(
            (
                table.element_count(),
                SourceAccess::default().element_count()
            ),
            (32, 1)
        );
    }
}
