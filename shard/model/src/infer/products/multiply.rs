//! Multiplies by the matrices of one segment, through the cache if there is one.

use super::super::kernel::{accumulate_inputs, transpose};
use super::super::source::Source;
use super::columns::{BLOCK_COLUMNS, join, split};
use super::keys::{Key, MatrixId, text_digest};
use super::table::Use;
use super::{Product, ProductCache};
use crate::packed::{PackedMatrix, multiply_all, rows_per_task};
use crate::weights::Matrix;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::PublicInput;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;

/// Columns enter and leave the cache in batches of this size, which bounds the memory for copies.
const BATCH_BYTES: usize = 16 << 20;
/// The number of inputs whose hashing is worth a separate task.
const MIN_INPUTS_PER_TASK: usize = 1 << 16;

/// Multiplies by matrices in which experts are stacked along the inputs.
pub(in crate::infer) trait StackedProducts<M>: Sync {
    /// Computes `out[n][t] = sum_k matrix[n][first + k] x[k][t]` for `count` values of `t`.
    fn product_from(&self, matrix: &M, first: usize, x: &[i16], count: usize) -> Vec<i32>;
}

/// A segment's matrices, and the cache of their products.
struct CachedSegment<'a, M> {
    cache: &'a ProductCache,
    used_by: Use,
    matrices: &'a [M],
}

impl<M> CachedSegment<'_, M> {
    /// Returns the keys of columns that have `inputs` values, and begin `stride` apart.
    fn column_keys(&self, columns: &[i16], stride: usize, inputs: usize) -> Vec<Option<Key>> {
        let keys = &self.cache.keys;
        columns
            .par_chunks_exact(stride)
            .with_min_len(MIN_INPUTS_PER_TASK.div_ceil(stride))
            .map(|column| keys.column_key(&column[..inputs]))
            .collect()
    }

    /// Turns the keys of columns into those of their products with a matrix of the segment.
    fn product_keys(
        &self,
        matrix: &M,
        inputs: Range<usize>,
        columns: &[Option<Key>],
    ) -> Vec<Option<Key>> {
        let is_same = |other: &M| std::ptr::eq(other, matrix);
        let slot = self.matrices.iter().position(is_same);
        let matrix = self.cache.keys.matrix_key(MatrixId {
            segment: self.used_by.segment,
            slot: slot.expect("the matrix belongs to the segment"),
            first_input: inputs.start,
            inputs: inputs.len(),
        });
        columns.iter().map(|key| Some((*key)? ^ matrix)).collect()
    }

    /// Like [`Self::product_keys`], for an input that is indexed by `[input][column]`.
    fn keys_of(&self, matrix: &M, first: usize, x: &[i16], count: usize) -> Vec<Option<Key>> {
        let inputs = x.len() / count;
        let columns = self.column_keys(&transpose(x, count, inputs), inputs, inputs);
        self.product_keys(matrix, first..first + inputs, &columns)
    }

    /// Returns the product with these keys from the cache. `multiply` computes the columns that it
    /// lacks, which are then retained.
    fn reuse(
        &self,
        keys: &[Option<Key>],
        outputs: usize,
        multiply: &dyn Fn(&[usize]) -> Vec<i32>,
    ) -> Vec<i32> {
        let count = keys.len();
        let mut product = Vec::new();
        let mut missing = MissingColumns::default();
        for batch in batches(count, outputs) {
            let keys = &keys[batch.clone()];
            let wanted: Vec<Key> = keys.iter().flatten().copied().collect();
            let mut found = self.cache.get(self.used_by, &wanted).into_iter();
            let mut columns = Vec::with_capacity(keys.len());
            for (t, key) in batch.clone().zip(keys) {
                let sums = key.and_then(|_| found.next().flatten());
                let sums = sums.filter(|sums| sums.len() == outputs);
                if let (Some(key), None) = (key, &sums) {
                    missing.push(t, *key);
                }
                columns.push(sums);
            }
            if columns.iter().any(Option::is_some) {
                allocate(&mut product, outputs * count);
                join(&mut product, count, batch.start, &columns);
            }
        }
        let multiplied = missing.distinct.len();
        self.cache.hits.fetch_add(count - multiplied, Relaxed);
        self.cache.misses.fetch_add(multiplied, Relaxed);
        if multiplied > 0 {
            let narrow = multiply(&missing.distinct);
            let keys: Vec<_> = missing.distinct.iter().map(|&t| keys[t]).collect();
            self.retain(&keys, &narrow);
            if multiplied == count {
                return narrow;
            }
            allocate(&mut product, outputs * count);
            missing.fill(&mut product, count, &narrow);
        }
        allocate(&mut product, outputs * count);
        product
    }

    /// Retains the columns of `product` that have a key.
    fn retain(&self, keys: &[Option<Key>], product: &[i32]) {
        for batch in batches(keys.len(), product.len() / keys.len()) {
            let products = (keys[batch.clone()].iter())
                .zip(split(product, keys.len(), batch))
                .filter_map(|(key, sums)| Some(Product { key: (*key)?, sums }));
            self.cache.put(self.used_by, products.collect());
        }
    }
}

/// Divides `count` columns of `outputs` sums into batches.
fn batches(count: usize, outputs: usize) -> impl Iterator<Item = Range<usize>> {
    let size =
        (BATCH_BYTES / (size_of::<i32>() * outputs.max(1)) + 1).next_multiple_of(BLOCK_COLUMNS);
    (0..count)
        .step_by(size)
        .map(move |first| first..count.min(first + size))
}

/// Generation's multiplier. It fills the cache, and reads it only for a [repeated](Source::repeats_text)
/// text.
pub(in crate::infer) struct GenerationProducts<'a> {
    cached: Option<CachedSegment<'a, PackedMatrix>>,
}

/// The access of a source's passes to its cache.
#[derive(Clone, Copy)]
pub(in crate::infer) struct CacheAccess<'a> {
    cache: Option<&'a ProductCache>,
    reads: bool,
}

impl<'a> CacheAccess<'a> {
    pub(crate) fn of(source: &'a (impl Source + ?Sized)) -> Self {
        Self {
            cache: source.product_cache(),
            reads: source.repeats_text(),
        }
    }

    pub(crate) fn segment(
        self,
        segment: usize,
        matrices: &'a [PackedMatrix],
    ) -> GenerationProducts<'a> {
        let cached = self.cache.map(|cache| CachedSegment {
            cache,
            used_by: Use {
                segment,
                text: None,
                reads: self.reads,
            },
            matrices,
        });
        GenerationProducts { cached }
    }
}

impl GenerationProducts<'_> {
    /// Computes [`multiply_all`] for at least one matrix. All must have the same number of inputs.
    pub(crate) fn multiply_all(&self, matrices: &[&PackedMatrix], columns: &[i16]) -> Vec<i32> {
        let multiply = || multiply_all(matrices.iter().copied(), columns);
        let Some(cached) = &self.cached else {
            return multiply();
        };
        let inputs = matrices[0].inputs;
        let stride = matrices[0].stride();
        let column_keys = cached.column_keys(columns, stride, inputs);
        let keys = |matrix: &PackedMatrix| cached.product_keys(matrix, 0..inputs, &column_keys);
        if cached.used_by.reads {
            let reuse = |&matrix: &&PackedMatrix| {
                cached.reuse(&keys(matrix), matrix.outputs, &|missing| {
                    let narrow = missing.iter().map(|t| &columns[t * stride..][..stride]);
                    multiply_all([matrix], &Vec::from_iter(narrow).concat())
                })
            };
            return Vec::from_iter(matrices.iter().map(reuse)).concat();
        }
        let products = multiply();
        let mut remaining = &products[..];
        for matrix in matrices {
            let (product, rest) = remaining.split_at(matrix.outputs * column_keys.len());
            cached.retain(&keys(matrix), product);
            remaining = rest;
        }
        products
    }

    /// Computes [`PackedMatrix::map_products`].
    pub(crate) fn map_products<T: Send>(
        &self,
        matrix: &PackedMatrix,
        outputs: usize,
        columns: &[i16],
        map: impl Fn(Range<usize>, &[i32]) -> T + Sync,
    ) -> Vec<T> {
        if self.cached.is_none() {
            return matrix.map_products(outputs, columns, map);
        }
        let count = columns.len() / matrix.stride();
        let rows = rows_per_task(matrix.stride());
        self.multiply_all(&[matrix], columns)[..outputs.min(matrix.outputs) * count]
            .par_chunks(rows * count)
            .enumerate()
            .map(|(task, sums)| map(task * rows..task * rows + sums.len() / count, sums))
            .collect()
    }
}

impl StackedProducts<PackedMatrix> for GenerationProducts<'_> {
    fn product_from(
        &self,
        matrix: &PackedMatrix,
        first: usize,
        x: &[i16],
        count: usize,
    ) -> Vec<i32> {
        let Some(cached) = &self.cached else {
            return matrix.multiply_inputs(first, x, count);
        };
        let keys = cached.keys_of(matrix, first, x, count);
        if cached.used_by.reads {
            return cached.reuse(&keys, matrix.outputs, &|columns| {
                matrix.multiply_inputs(first, &select(x, count, columns), columns.len())
            });
        }
        let product = matrix.multiply_inputs(first, x, count);
        cached.retain(&keys, &product);
        product
    }
}

/// A proof's multiplier. It reads the cache, and adds what was missing.
pub(in crate::infer) struct ProofProducts<'a> {
    cached: Option<CachedSegment<'a, Matrix>>,
}

impl<'a> ProofProducts<'a> {
    pub(crate) fn new(
        cache: Option<&'a ProductCache>,
        input: &PublicInput,
        segment: usize,
        matrices: &'a [Matrix],
    ) -> Self {
        let cached = cache.map(|cache| CachedSegment {
            cache,
            used_by: Use {
                segment,
                text: Some(cache.keys.text_key(&text_digest(input))),
                reads: true,
            },
            matrices,
        });
        Self { cached }
    }

    /// Computes [`accumulate`](super::super::kernel::accumulate). It reads the cache first.
    pub(crate) fn accumulate(&self, matrix: &Matrix, x: &[i16], count: usize) -> Vec<i32> {
        self.product_from(matrix, 0, x, count)
    }
}

impl StackedProducts<Matrix> for ProofProducts<'_> {
    fn product_from(&self, matrix: &Matrix, first: usize, x: &[i16], count: usize) -> Vec<i32> {
        let inputs = first..first + x.len() / count;
        let Some(cached) = self.cached.as_ref().filter(|_| !inputs.is_empty()) else {
            return accumulate_inputs(matrix, inputs, x, count);
        };
        let keys = cached.keys_of(matrix, first, x, count);
        cached.reuse(&keys, matrix.outputs, &|columns| {
            accumulate_inputs(
                matrix,
                inputs.clone(),
                &select(x, count, columns),
                columns.len(),
            )
        })
    }
}

/// Returns some columns of an input that is indexed by `[input][column]`.
fn select<'a>(x: &'a [i16], count: usize, columns: &[usize]) -> Cow<'a, [i16]> {
    if columns.len() == count {
        return x.into();
    }
    let mut narrow = Vec::with_capacity(x.len() / count * columns.len());
    for line in x.chunks_exact(count) {
        narrow.extend(columns.iter().map(|&t| line[t]));
    }
    narrow.into()
}

/// Gives an empty product its zeros.
fn allocate(product: &mut Vec<i32>, len: usize) {
    if product.is_empty() {
        *product = vec![0; len];
    }
}

/// The columns that the cache lacks. The distinct ones form one narrower product.
#[derive(Default)]
struct MissingColumns {
    /// The columns of the narrow product.
    distinct: Vec<usize>,
    /// Each key's index in `distinct`.
    indices: BTreeMap<Key, usize>,
    /// Maps each missing column to its index in `distinct`.
    sources: BTreeMap<usize, usize>,
}

impl MissingColumns {
    fn push(&mut self, column: usize, key: Key) {
        let index = self.indices.entry(key).or_insert_with(|| {
            self.distinct.push(column);
            self.distinct.len() - 1
        });
        self.sources.insert(column, *index);
    }

    /// Copies the narrow product into the whole one.
    fn fill(&self, product: &mut [i32], count: usize, narrow: &[i32]) {
        let columns: Vec<usize> = self.sources.keys().copied().collect();
        let indices: Vec<usize> = self.sources.values().copied().collect();
        product
            .par_chunks_exact_mut(count)
            .zip(narrow.par_chunks_exact(self.distinct.len()))
            .with_min_len(MIN_INPUTS_PER_TASK.div_ceil(columns.len()))
            .for_each(|(line, sums)| {
                for (&t, &index) in columns.iter().zip(&indices) {
                    line[t] = sums[index];
                }
            });
    }
}
