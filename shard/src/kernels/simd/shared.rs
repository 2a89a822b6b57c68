//! Stores a witness in host memory as stacked rows: its columns laid end to end in one buffer,
//! which the commitment cuts into rows. Columns are shared views into that buffer.

use super::encode::aligned_unfilled;
use crate::packed::{N_LANES, PackedM31};
use bytemuck::{cast_slice, cast_slice_mut};
use obelysk_parallel::prelude::*;
use obelysk_protocol::field::M31;
use std::ops::Deref;
use std::sync::Arc;

/// A reference-counted slice of packs (vectors of 16 SIMD lanes).
#[derive(Clone, Debug)]
pub(super) struct SharedPacks {
    buffer: Buffer,
    start: usize,
    len: usize,
}

#[derive(Clone, Debug)]
enum Buffer {
    Packs(Arc<Vec<PackedM31>>),
    /// Elements that have the alignment and the length of whole packs.
    Elements(Arc<Vec<M31>>),
}

impl SharedPacks {
    /// Takes over a vector, and copies it only if it is not aligned like packs.
    pub(super) fn from_elements(values: Vec<M31>) -> Self {
        if bytemuck::try_cast_slice::<_, PackedM31>(&values).is_err() {
            return StackedRows::new(&values).view_all();
        }
        Self {
            start: 0,
            len: values.len() / N_LANES,
            buffer: Buffer::Elements(Arc::new(values)),
        }
    }
}

impl Deref for SharedPacks {
    type Target = [PackedM31];

    #[inline]
    fn deref(&self) -> &[PackedM31] {
        let packs: &[PackedM31] = match &self.buffer {
            Buffer::Packs(packs) => packs,
            Buffer::Elements(values) => cast_slice(values),
        };
        &packs[self.start..][..self.len]
    }
}

impl From<Vec<PackedM31>> for SharedPacks {
    fn from(packs: Vec<PackedM31>) -> Self {
        Self {
            start: 0,
            len: packs.len(),
            buffer: Buffer::Packs(Arc::new(packs)),
        }
    }
}

/// A shared, pack-aligned buffer of base-field elements that holds rows end to end.
#[derive(Clone, Debug)]
pub struct StackedRows {
    packs: Arc<Vec<PackedM31>>,
    len: usize,
}

impl Deref for StackedRows {
    type Target = [M31];

    #[inline]
    fn deref(&self) -> &[M31] {
        &cast_slice(&self.packs)[..self.len]
    }
}

impl StackedRows {
    /// Copies `values` into an aligned buffer.
    pub(super) fn new(values: &[M31]) -> Self {
        let mut packs = aligned_unfilled(values.len());
        cast_slice_mut(&mut packs)[..values.len()].copy_from_slice(values);
        Self {
            packs: Arc::new(packs),
            len: values.len(),
        }
    }

    /// Builds a buffer of `len` elements with each column of `values` at its offset. The gaps are
    /// zero.
    ///
    /// # Panics
    /// Panics if two columns overlap. A circuit's layout never overlaps.
    pub(super) fn from_columns(values: Vec<Vec<M31>>, offsets: &[usize], len: usize) -> Self {
        let mut packs = aligned_unfilled(len);
        let mut columns: Vec<(usize, Vec<M31>)> = offsets.iter().copied().zip(values).collect();
        columns.sort_unstable_by_key(|(offset, _)| *offset);
        let mut unwritten = &mut cast_slice_mut::<_, M31>(&mut packs)[..len];
        let mut end = 0;
        let mut copies = Vec::with_capacity(columns.len());
        for (offset, column) in columns {
            let (gap, rest) = std::mem::take(&mut unwritten).split_at_mut(offset - end);
            bytemuck::fill_zeroes(gap);
            let (destination, after) = rest.split_at_mut(column.len());
            unwritten = after;
            end = offset + destination.len();
            copies.push((column, destination));
        }
        bytemuck::fill_zeroes(unwritten);
        // Each column is freed as soon as it is copied.
        copies
            .into_par_iter()
            .for_each(|(column, destination)| destination.copy_from_slice(&column));
        Self {
            packs: Arc::new(packs),
            len,
        }
    }

    /// Allocates `len` elements and has `write` set all of them.
    pub(super) fn from_writer(len: usize, write: impl FnOnce(&mut [M31])) -> Self {
        let mut packs = aligned_unfilled(len);
        write(&mut cast_slice_mut(&mut packs)[..len]);
        Self {
            packs: Arc::new(packs),
            len,
        }
    }

    /// Returns all packs. Lanes past the last element are zero.
    pub(super) fn packs(&self) -> &[PackedM31] {
        &self.packs
    }

    /// Returns a shared view of all packs.
    pub(super) fn view_all(&self) -> SharedPacks {
        SharedPacks {
            buffer: Buffer::Packs(Arc::clone(&self.packs)),
            start: 0,
            len: self.packs.len(),
        }
    }

    /// Returns the element offset of `part`, if it is a view into this buffer.
    pub(super) fn offset_of(&self, part: &SharedPacks) -> Option<usize> {
        matches!(&part.buffer, Buffer::Packs(packs) if Arc::ptr_eq(&self.packs, packs))
            .then_some(part.start * N_LANES)
    }

    /// Returns a shared view of `len` elements starting at `offset`, if that range consists of
    /// whole packs.
    pub(super) fn view(&self, offset: usize, len: usize) -> Option<SharedPacks> {
        let aligned_to_packs = offset.is_multiple_of(N_LANES) && len.is_multiple_of(N_LANES);
        aligned_to_packs.then(|| SharedPacks {
            buffer: Buffer::Packs(Arc::clone(&self.packs)),
            start: offset / N_LANES,
            len: len / N_LANES,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vector_is_copied_only_if_it_is_not_aligned() {
        // So many live vectors of different lengths get all the alignments that the allocator has.
        let vectors: Vec<Vec<M31>> = (1..1000)
            .map(|len| (0..len).map(M31::from_u32_unchecked).collect())
            .collect();
        for values in vectors {
            let mut expected = values.clone();
            expected.resize(values.len().next_multiple_of(N_LANES), M31::default());
            let start = values.as_ptr().cast::<PackedM31>();
            let fits = start.is_aligned() && values.len() == expected.len();
            let packs = SharedPacks::from_elements(values);
            assert_eq!(cast_slice::<_, M31>(&packs), expected);
            assert_eq!(packs.as_ptr() == start, fits);
        }
    }
}
