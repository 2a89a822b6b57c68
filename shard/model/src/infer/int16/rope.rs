//! Applies the rotary embedding (RoPE) to all rows of a layer's queries and keys.

use super::attention::HeadLayout;
use super::forward::rotate_pair;
use crate::bounded_cache::BoundedCache;
use obelysk_protocol::circuit::descriptor::Int16Model;
use obelysk_protocol::circuit::int16::rope_tables;
use std::convert::Infallible;
use std::sync::{Arc, LazyLock};

/// The memory for cached rotations: two sets of frequencies for 4,096 rows and heads of 256.
const MAX_CACHED_BYTES: usize = 8 << 20;
/// Rotations count as at least this large, which bounds their number.
const MIN_ENTRY_BYTES: usize = MAX_CACHED_BYTES / 8;

/// The cosines and sines of each part of a head, indexed by `[pair][row]`.
type Rotations = Vec<[Arc<Vec<i32>>; 2]>;

#[derive(Clone, PartialEq)]
struct RotationKey {
    frequencies: Vec<u64>,
    positions: Vec<u32>,
    part_log: usize,
}

/// Returns the rotations of rows at these positions. They are cached, because all layers of a text
/// need the same.
pub(super) fn rotations(frequencies: &[u64], positions: &[u32], part_log: usize) -> Arc<Rotations> {
    static CACHE: LazyLock<BoundedCache<Rotations, RotationKey>> =
        LazyLock::new(|| BoundedCache::new(MAX_CACHED_BYTES));
    let key = RotationKey {
        frequencies: frequencies.to_vec(),
        positions: positions.to_vec(),
        part_log,
    };
    let Ok(rotations) = CACHE.get_or_compute(key, || {
        // Treat all rows as a single block.
        let block_log = positions.len().next_power_of_two().ilog2() as usize;
        let tables = rope_tables(frequencies, positions, block_log, part_log).concat();
        let bytes = size_of::<[i32; 2]>() * frequencies.len() * positions.len();
        Ok::<_, Infallible>((tables, bytes.max(MIN_ENTRY_BYTES)))
    });
    rotations
}

/// Rotates the queries or keys `y`, whose rows are the last of `rotations`.
pub(super) fn rotate_heads(
    descriptor: &Int16Model,
    heads: u32,
    y: &[i16],
    rotations: &Rotations,
) -> Vec<i16> {
    let rows = y.len() / (heads as usize * descriptor.head_dim as usize);
    let part_log = descriptor.qk_part_log();
    let half = descriptor.head_dim as usize / 2;
    let layout = HeadLayout::new(descriptor, heads, part_log);
    let mut out = vec![0i16; y.len()];
    for head in 0..heads as usize {
        for j in 0..half {
            let [cos, sin] = &rotations[j >> part_log];
            let at = ((j & ((1 << part_log) - 1)) + 1) * (cos.len() >> part_log) - rows;
            let a = layout.channel(head, j) * rows;
            let b = layout.channel(head, j + half) * rows;
            let [first, second] = out
                .get_disjoint_mut([a..a + rows, b..b + rows])
                .expect("the halves of a head have different channels");
            let pairs = y[a..].iter().zip(&y[b..]);
            let angles = cos[at..].iter().zip(&sin[at..]);
            let outputs = first.iter_mut().zip(second);
            crate::wide!(for ((first, second), ((&a, &b), (&cos, &sin))) in
                outputs.zip(pairs.zip(angles))
            {
                [*first, *second] = rotate_pair([a, b], [cos, sin]);
            });
        }
    }
    out
}
