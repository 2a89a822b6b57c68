//! Converts between a matrix product, which is indexed by `[output][column]`, and its columns.
//!
//! Lines are often a power of two apart, and would evict each other from the CPU's cache. Both
//! directions therefore pass through a small block, and touch each cache line once.

use super::Sums;
use obelysk_parallel::prelude::*;
use std::ops::Range;
use std::sync::Arc;

/// The sums in a cache line, and so the columns in a block.
pub(super) const BLOCK_COLUMNS: usize = 16;
const BLOCK_OUTPUTS: usize = 64;

/// Returns these columns of a product that has `count`.
pub(super) fn split(product: &[i32], count: usize, columns: Range<usize>) -> Vec<Sums> {
    if count < BLOCK_COLUMNS {
        let lines = || product.chunks_exact(count);
        let column = |t: usize| Arc::new(lines().map(|line| line[t].to_le_bytes()).collect());
        return columns.map(column).collect();
    }
    (0..columns.len().div_ceil(BLOCK_COLUMNS))
        .into_par_iter()
        .concat_map(|block| {
            let first = columns.start + block * BLOCK_COLUMNS;
            split_block(
                product,
                count,
                first..columns.end.min(first + BLOCK_COLUMNS),
            )
        })
}

fn split_block(product: &[i32], count: usize, columns: Range<usize>) -> Vec<Sums> {
    let outputs = product.len() / count;
    let mut out: Vec<_> = (columns.clone().map(|_| Vec::with_capacity(outputs))).collect();
    let mut block = [[[0; 4]; BLOCK_OUTPUTS]; BLOCK_COLUMNS];
    for lines in product.chunks(BLOCK_OUTPUTS * count) {
        for (n, line) in (0..BLOCK_OUTPUTS).zip(lines.chunks_exact(count)) {
            for (column, sum) in block.iter_mut().zip(&line[columns.clone()]) {
                column[n] = sum.to_le_bytes();
            }
        }
        for (out, column) in out.iter_mut().zip(&block) {
            out.extend_from_slice(&column[..lines.len() / count]);
        }
    }
    out.into_iter().map(Arc::new).collect()
}

/// Writes `columns` into a product that has `count`, from column `first` on. Missing ones are zero.
pub(super) fn join(product: &mut [i32], count: usize, first: usize, columns: &[Option<Sums>]) {
    product
        .par_chunks_mut(BLOCK_OUTPUTS * count)
        .enumerate()
        .for_each(|(task, lines)| {
            let outputs = task * BLOCK_OUTPUTS..task * BLOCK_OUTPUTS + lines.len() / count;
            let mut block = [[0; BLOCK_COLUMNS]; BLOCK_OUTPUTS];
            for (index, columns) in columns.chunks(BLOCK_COLUMNS).enumerate() {
                for (t, column) in (0..BLOCK_COLUMNS).zip(columns) {
                    let zeros = &[[0; 4]; BLOCK_OUTPUTS][..];
                    let sums = column.as_ref().map_or(zeros, |sums| &sums[outputs.clone()]);
                    for (line, sum) in block.iter_mut().zip(sums) {
                        line[t] = i32::from_le_bytes(*sum);
                    }
                }
                for (line, sums) in lines.chunks_exact_mut(count).zip(&block) {
                    line[first + index * BLOCK_COLUMNS..][..columns.len()]
                        .copy_from_slice(&sums[..columns.len()]);
                }
            }
        });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_split_and_joined_at_any_size() {
        for (outputs, count) in [(1, 1), (70, 3), (64, 16), (130, 37)] {
            let product: Vec<i32> = (0..outputs * count).map(|i| -(i as i32)).collect();
            let mut joined = vec![1; product.len()];
            for part in [0..count / 2, count / 2..count] {
                let columns = split(&product, count, part.clone());
                for (t, sums) in part.clone().zip(&columns) {
                    let expected = product[t..].iter().step_by(count);
                    assert!(expected.map(|sum| sum.to_le_bytes()).eq(sums.to_vec()));
                }
                let columns: Vec<_> = columns.into_iter().map(Some).collect();
                join(&mut joined, count, part.start, &columns);
            }
            assert_eq!(joined, product);
        }
    }
}
