//! Caches the int8 decoder's rotary coefficient tables across the circuits of a statement. All
//! layers use the same angles, and most use the same default gains. There is one table per *part*,
//! a power-of-two group of a head's channel pairs.
//!
//! The cache always returns the same values as [`rotary::tables`](super::rotary::tables). It holds
//! the angles of one statement and a bounded number of tables, however many layers and gains the
//! descriptor has.

use super::descriptor::Decoder;
use super::rotary::{coefficients, cos_sin};
use std::sync::{Arc, Mutex, PoisonError};

/// Maximum number of cached tables: the cosine and sine of each part, for one query gain and one
/// key gain. Gains that differ between layers do not benefit from caching.
const MAX_CACHED_TABLES: usize = 16;

/// Cosines and sines for every channel pair and row.
#[derive(Debug)]
struct Angles {
    frequencies: Vec<u64>,
    positions: Vec<u32>,
    /// The entry for pair `j` in row `t` is at `t + j * positions.len()`.
    cos: Vec<i64>,
    sin: Vec<i64>,
}

/// One cached table: the cosines or sines of one part, multiplied by one gain per pair.
#[derive(Debug)]
struct CachedTable {
    part: usize,
    is_sine: bool,
    gains: Vec<i32>,
    values: Arc<Vec<i32>>,
}

#[derive(Debug, Default)]
struct CacheState {
    angles: Option<Arc<Angles>>,
    tables: Vec<CachedTable>,
}

/// A cache of rotary coefficient tables. Clones share the same cache.
#[derive(Clone, Debug, Default)]
pub(crate) struct RotationCache(Arc<Mutex<CacheState>>);

impl RotationCache {
    /// Returns the coefficients of [`rotary::tables`](super::rotary::tables). Equal tables share
    /// one allocation while they are cached.
    pub(super) fn tables(
        &self,
        model: &Decoder,
        gain: &[i32],
        positions: &[u32],
        part: usize,
    ) -> [Arc<Vec<i32>>; 4] {
        let half = model.head_dim as usize / 2;
        let pairs = part << model.pair_log()..(part + 1) << model.pair_log();
        let gains = |from: usize| {
            pairs
                .clone()
                .map(|j| gain.get(j + from).copied().unwrap_or(0))
                .collect::<Vec<_>>()
        };
        let first = gains(0);
        let second = gains(half);
        let angles = self.angles(&model.frequencies, half, positions);
        [
            (&first, false),
            (&second, true),
            (&first, true),
            (&second, false),
        ]
        .map(|(g, is_sine)| self.table(&angles, part, is_sine, g))
    }

    fn angles(&self, frequencies: &[u64], pairs: usize, positions: &[u32]) -> Arc<Angles> {
        let matches = |a: &&Arc<Angles>| {
            a.frequencies.get(..pairs) == Some(frequencies) && a.positions == positions
        };
        let cached = self
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .angles
            .as_ref()
            .filter(matches)
            .cloned();
        cached.unwrap_or_else(|| {
            let angles = Arc::new(Angles::new(frequencies, pairs, positions));
            let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            // The cached tables were computed from the old angles, so they are dropped.
            *state = CacheState {
                angles: Some(angles.clone()),
                tables: Vec::new(),
            };
            angles
        })
    }

    fn table(
        &self,
        angles: &Arc<Angles>,
        part: usize,
        is_sine: bool,
        gains: &[i32],
    ) -> Arc<Vec<i32>> {
        let has_same_angles = |state: &CacheState| {
            state
                .angles
                .as_ref()
                .is_some_and(|a| Arc::ptr_eq(a, angles))
        };
        let state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let cached = state
            .tables
            .iter()
            .find(|t| t.part == part && t.is_sine == is_sine && t.gains == gains);
        if let Some(cached) = cached.filter(|_| has_same_angles(&state)) {
            return cached.values.clone();
        }
        drop(state);
        let values = Arc::new(angles.table(part, is_sine, gains));
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if state.tables.len() < MAX_CACHED_TABLES && has_same_angles(&state) {
            state.tables.push(CachedTable {
                part,
                is_sine,
                gains: gains.to_vec(),
                values: values.clone(),
            });
        }
        values
    }
}

impl Angles {
    fn new(frequencies: &[u64], pairs: usize, positions: &[u32]) -> Self {
        let mut frequencies = frequencies.to_vec();
        frequencies.resize(pairs, 0);
        let angle = |(&f, &p): (&u64, &u32)| cos_sin(u64::from(p).wrapping_mul(f));
        let (cos, sin) = frequencies
            .iter()
            .flat_map(|f| positions.iter().map(move |p| (f, p)))
            .map(angle)
            .unzip();
        Self {
            frequencies,
            positions: positions.to_vec(),
            cos,
            sin,
        }
    }

    fn table(&self, part: usize, is_sine: bool, gains: &[i32]) -> Vec<i32> {
        let values = if is_sine { &self.sin } else { &self.cos };
        let rows = self.positions.len();
        let first = part * gains.len() * rows;
        let part_values = values.get(first..first + gains.len() * rows).unwrap_or(&[]);
        let pairs = part_values.chunks_exact(rows.max(1)).zip(gains);
        pairs
            .flat_map(|(values, &gain)| values.iter().map(move |&v| coefficients(gain, v)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::descriptor::{Head, NormSpec, Stop, TokenEmbed};
    use super::super::rotary;
    use super::*;

    fn decoder(head_dim: u32) -> Decoder {
        Decoder {
            name: String::new(),
            vocab: 8,
            positions: 64,
            width: 8,
            heads: 1,
            kv_heads: 1,
            head_dim,
            ffn: 8,
            tile_k_log: 0,
            tile_n_log: 0,
            row_log: 14,
            blowup_log: 2,
            embed: TokenEmbed {
                limbs: 1,
                scale: Vec::new(),
                shift: 1,
            },
            frequencies: (0..u64::from(head_dim) / 2)
                .map(|j| 0x0123_4567_89ab_cdef_u64.rotate_left(7 * j as u32))
                .collect(),
            layers: Vec::new(),
            head: Head {
                norm: NormSpec { eps: 1 << 14 },
                linear: Stop { e: 8 },
                mult: Vec::new(),
            },
        }
    }

    fn assert_matches_uncached(
        cache: &RotationCache,
        model: &Decoder,
        gain: &[i32],
        positions: &[u32],
    ) {
        for part in 0..model.delta() {
            let cached = cache
                .tables(model, gain, positions, part)
                .map(|t| t.to_vec());
            assert_eq!(
                cached,
                rotary::tables(model, gain, positions, part),
                "part {part} of {gain:?} at {positions:?}"
            );
        }
    }

    #[test]
    fn cached_tables_match_uncached_ones_after_any_history() {
        let cache = RotationCache::default();
        // Three parts of four pairs, and one part of eight.
        let three_parts = decoder(24);
        let one_part = decoder(16);
        let uniform_gains = vec![1 << 14; 24];
        let varied_gains: Vec<i32> = (0..24).map(|c| 20_000 - 1700 * c).collect();
        let rows: Vec<u32> = (0..13).chain(0..3).collect();
        let later_positions: Vec<u32> = (5..21).collect();
        for _ in 0..2 {
            for positions in [&rows, &later_positions] {
                assert_matches_uncached(&cache, &three_parts, &uniform_gains, positions);
                assert_matches_uncached(&cache, &three_parts, &varied_gains, positions);
                assert_matches_uncached(&cache, &one_part, &varied_gains, positions);
            }
        }
        // The cache stays bounded however many distinct gains a descriptor has.
        (0..20).for_each(|g| assert_matches_uncached(&cache, &three_parts, &[g * 1000; 24], &rows));
        assert!(cache.0.lock().unwrap().tables.len() <= MAX_CACHED_TABLES);
        // Frequencies missing from the descriptor count as zero.
        let short = Decoder {
            frequencies: vec![1 << 60; 2],
            ..decoder(16)
        };
        assert_matches_uncached(&cache, &short, &uniform_gains, &rows);
        assert_matches_uncached(&cache, &one_part, &uniform_gains[..5], &rows);
        assert_matches_uncached(&cache, &one_part, &uniform_gains, &[]);
    }

    #[test]
    fn equal_gains_share_their_tables_between_halves_and_layers() {
        let cache = RotationCache::default();
        let model = decoder(16);
        let rows: Vec<u32> = (0..8).collect();
        let [a, b] = [0, 0].map(|part| cache.tables(&model, &[1 << 14; 16], &rows, part));
        assert!(Arc::ptr_eq(&a[0], &a[3]) && Arc::ptr_eq(&a[1], &a[2]));
        assert!(a.iter().zip(&b).all(|(a, b)| Arc::ptr_eq(a, b)));
        assert!(!Arc::ptr_eq(&a[0], &a[1]));
    }
}
