//! Retains the matrix products of generation, so that a proof's forward pass need not repeat them.
//!
//! A product is found by its matrix and its whole input column, never by a token's position. The
//! cache therefore needs to know nothing about sequences, batches or padding, and a miss only costs
//! time.

use super::kernel::{accumulate, accumulate_inputs, transpose};
use crate::packed::{PackedMatrix, multiply_all, rows_per_task};
use crate::weights::Matrix;
use obelysk_parallel::prelude::*;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Outputs that one task copies from the cache. A decoded token's values then fill whole cache lines.
const OUTPUTS_PER_TASK: usize = 64;
/// A generous size for the allocations that index a batch.
const BATCH_OVERHEAD_BYTES: usize = 512;

/// A memory limit that all its clones share.
#[derive(Clone, Debug)]
pub struct ProductBudget(Arc<AtomicUsize>);

impl ProductBudget {
    /// Creates a budget of `bytes`.
    #[must_use]
    pub fn new(bytes: usize) -> Self {
        Self(Arc::new(AtomicUsize::new(bytes)))
    }

    /// Returns the bytes that no cache uses.
    #[must_use]
    pub fn free_bytes(&self) -> usize {
        self.0.load(Relaxed)
    }

    fn reserve(&self, bytes: usize) -> Option<Reservation> {
        let subtract = |free: usize| free.checked_sub(bytes);
        self.0.fetch_update(Relaxed, Relaxed, subtract).ok()?;
        Some(Reservation {
            budget: self.clone(),
            bytes,
        })
    }
}

/// Returns its bytes to the budget when it is dropped.
struct Reservation {
    budget: ProductBudget,
    bytes: usize,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.0.fetch_add(self.bytes, Relaxed);
    }
}

/// The products of one int16 decoder's weights. It takes no more once its budget is used up. Attach
/// it with [`StoredModel::with_products`](crate::StoredModel::with_products).
pub struct ProductCache {
    budget: ProductBudget,
    entries: Mutex<BTreeMap<MatrixKey, Vec<Entry>>>,
    hits: AtomicUsize,
    misses: AtomicUsize,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct MatrixKey {
    segment: usize,
    slot: usize,
    /// Selects an expert of a stacked matrix.
    first_input: usize,
}

/// Input columns, and their products with one or more matrices.
struct Batch {
    /// Consecutive columns, which may be padded.
    columns: Vec<i16>,
    count: usize,
    /// Indexed by `[matrix][output][column]`.
    sums: Arc<Vec<i32>>,
    _reservation: Reservation,
}

/// One matrix's part of a batch.
#[derive(Clone)]
struct Entry {
    batch: Arc<Batch>,
    sums: Range<usize>,
}

/// The product of one column: output `n` is at `n * stride`.
#[derive(Clone, Copy)]
struct ColumnSums<'a> {
    values: &'a [i32],
    stride: usize,
}

impl ColumnSums<'_> {
    const ZERO: Self = Self {
        values: &[0],
        stride: 0,
    };
}

/// Omits the values, which may belong to a hidden text.
impl std::fmt::Debug for ProductCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ProductCache").finish_non_exhaustive()
    }
}

impl ProductCache {
    /// Creates an empty cache.
    #[must_use]
    pub fn new(budget: &ProductBudget) -> Self {
        Self {
            budget: budget.clone(),
            entries: Mutex::default(),
            hits: AtomicUsize::new(0),
            misses: AtomicUsize::new(0),
        }
    }

    /// Returns the number of columns that forward passes did not have to multiply.
    pub fn hits(&self) -> usize {
        self.hits.load(Relaxed)
    }

    /// Returns the number of columns that they multiplied.
    pub fn misses(&self) -> usize {
        self.misses.load(Relaxed)
    }

    /// Frees the products of these segments.
    pub fn release(&self, segments: Range<usize>) {
        self.entries()
            .retain(|key, _| !segments.contains(&key.segment));
    }

    /// Frees all products.
    pub fn clear(&self) {
        self.entries().clear();
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<MatrixKey, Vec<Entry>>> {
        self.entries.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Multiplies by the matrices of one segment. Products with packed matrices enter the cache, if
/// there is one, and products with plain matrices are looked up in it.
pub(super) struct SegmentProducts<'a, M> {
    pub cache: Option<&'a ProductCache>,
    pub segment: usize,
    pub matrices: &'a [M],
}

impl<M> SegmentProducts<'_, M> {
    fn key(&self, matrix: &M, first_input: usize) -> Option<MatrixKey> {
        let is_same = |other: &M| std::ptr::eq(other, matrix);
        Some(MatrixKey {
            segment: self.segment,
            slot: self.matrices.iter().position(is_same)?,
            first_input,
        })
    }
}

impl SegmentProducts<'_, PackedMatrix> {
    /// Computes [`multiply_all`] for at least one matrix.
    pub fn multiply_all(&self, matrices: &[&PackedMatrix], columns: &[i16]) -> Arc<Vec<i32>> {
        let sums = Arc::new(multiply_all(matrices.iter().copied(), columns));
        let count = columns.len() / matrices[0].stride();
        self.retain(matrices, 0, columns, count, &sums);
        sums
    }

    /// Computes [`PackedMatrix::map_products`] for the segment's first matrix.
    pub fn map_products<T: Send>(
        &self,
        outputs: usize,
        columns: &[i16],
        map: impl Fn(Range<usize>, &[i32]) -> T + Sync,
    ) -> Vec<T> {
        let matrix = &self.matrices[0];
        let count = columns.len() / matrix.stride();
        let bytes = size_of::<i32>() * matrix.outputs * count;
        let has_space = |cache: &ProductCache| cache.budget.free_bytes() > bytes;
        if !self.cache.is_some_and(has_space) {
            return matrix.map_products(outputs, columns, map);
        }
        let rows = rows_per_task(matrix.stride());
        self.multiply_all(&[matrix], columns)[..outputs.min(matrix.outputs) * count]
            .par_chunks(rows * count)
            .enumerate()
            .map(|(task, sums)| map(task * rows..task * rows + sums.len() / count, sums))
            .collect()
    }

    fn retain(
        &self,
        matrices: &[&PackedMatrix],
        first_input: usize,
        columns: &[i16],
        count: usize,
        sums: &Arc<Vec<i32>>,
    ) {
        let Some(cache) = self.cache else { return };
        let bytes = size_of_val(columns) + size_of_val(&sums[..]) + BATCH_OVERHEAD_BYTES;
        let Some(reservation) = cache.budget.reserve(bytes) else {
            return;
        };
        let batch = Arc::new(Batch {
            columns: columns.to_vec(),
            count,
            sums: sums.clone(),
            _reservation: reservation,
        });
        let mut entries = cache.entries();
        let mut range = 0..0;
        for matrix in matrices {
            range = range.end..range.end + matrix.outputs * count;
            if let Some(key) = self.key(matrix, first_input) {
                entries.entry(key).or_default().push(Entry {
                    batch: batch.clone(),
                    sums: range.clone(),
                });
            }
        }
    }
}

impl SegmentProducts<'_, Matrix> {
    /// Computes [`accumulate`].
    pub fn accumulate(&self, matrix: &Matrix, x: &[i16], count: usize) -> Vec<i32> {
        self.look_up(matrix, 0, x, count)
            .unwrap_or_else(|| accumulate(matrix, x, count))
    }

    /// Like [`StackedProducts::product_from`], but returns `None` if the matrix has no entries.
    fn look_up(&self, matrix: &Matrix, first: usize, x: &[i16], count: usize) -> Option<Vec<i32>> {
        let cache = self.cache?;
        let Some(entries) = cache.entries().get(&self.key(matrix, first)?).cloned() else {
            cache.misses.fetch_add(count, Relaxed);
            return None;
        };
        let inputs = x.len() / count;
        // The head's padding rows are zero.
        let zeros = vec![0; inputs];
        let mut index = BTreeMap::from([(Column(&zeros), ColumnSums::ZERO)]);
        for Entry { batch, sums } in &entries {
            let columns = batch
                .columns
                .chunks_exact(batch.columns.len() / batch.count);
            for (t, column) in columns.enumerate() {
                let sums = ColumnSums {
                    values: &batch.sums[sums.start + t..sums.end],
                    stride: batch.count,
                };
                index.insert(Column(column.get(..inputs)?), sums);
            }
        }
        let mut sources = vec![ColumnSums::ZERO; count];
        let mut missing = Vec::new();
        for (t, column) in transpose(x, count, inputs).chunks_exact(inputs).enumerate() {
            match index.get(&Column(column)) {
                Some(&sums) => sources[t] = sums,
                None => missing.push(t),
            }
        }
        cache.hits.fetch_add(count - missing.len(), Relaxed);
        cache.misses.fetch_add(missing.len(), Relaxed);

        // The missing columns form one narrower product.
        let computed;
        if !missing.is_empty() {
            let mut narrow = Vec::with_capacity(inputs * missing.len());
            for line in x.chunks_exact(count) {
                narrow.extend(missing.iter().map(|&t| line[t]));
            }
            computed = accumulate_inputs(matrix, first..first + inputs, &narrow, missing.len());
            for (at, &t) in missing.iter().enumerate() {
                sources[t] = ColumnSums {
                    values: &computed[at..],
                    stride: missing.len(),
                };
            }
        }
        Some(gather(&sources, matrix.outputs))
    }
}

/// An input column as a key.
#[derive(PartialEq, Eq)]
struct Column<'a>(&'a [i16]);

impl Ord for Column<'_> {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        // Slices are tested for equality with vector instructions, but ordered value by value.
        if self == other {
            std::cmp::Ordering::Equal
        } else {
            self.0.cmp(other.0)
        }
    }
}

impl PartialOrd for Column<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

/// Returns the columns' sums, indexed by `[output][column]`.
fn gather(columns: &[ColumnSums<'_>], outputs: usize) -> Vec<i32> {
    let mut out = vec![0; outputs * columns.len()];
    out.par_chunks_mut(OUTPUTS_PER_TASK * columns.len())
        .enumerate()
        .for_each(|(task, out)| {
            for (n, line) in (task * OUTPUTS_PER_TASK..).zip(out.chunks_exact_mut(columns.len())) {
                for (out, column) in line.iter_mut().zip(columns) {
                    *out = column.values[n * column.stride];
                }
            }
        });
    out
}

/// Multiplies by matrices in which experts are stacked along the inputs.
pub(super) trait StackedProducts<M>: Sync {
    /// Computes `out[n][t] = sum_k matrix[n][first + k] x[k][t]` for `count` values of `t`.
    fn product_from(&self, matrix: &M, first: usize, x: &[i16], count: usize) -> Vec<i32>;
}

impl StackedProducts<Matrix> for SegmentProducts<'_, Matrix> {
    fn product_from(&self, matrix: &Matrix, first: usize, x: &[i16], count: usize) -> Vec<i32> {
        self.look_up(matrix, first, x, count)
            .unwrap_or_else(|| accumulate_inputs(matrix, first..first + x.len() / count, x, count))
    }
}

impl StackedProducts<PackedMatrix> for SegmentProducts<'_, PackedMatrix> {
    fn product_from(
        &self,
        matrix: &PackedMatrix,
        first: usize,
        x: &[i16],
        count: usize,
    ) -> Vec<i32> {
        let sums = Arc::new(matrix.multiply_inputs(first, x, count));
        if self.cache.is_some() {
            let columns = transpose(x, count, x.len() / count);
            self.retain(&[matrix], first, &columns, count, &sums);
        }
        Arc::unwrap_or_clone(sums)
    }
}
