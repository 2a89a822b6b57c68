//! Makes temperature sampling provable by adding Gumbel noise to the logits. Any verifier can
//! recompute the noise from the temperature, seed, prompt and position.
//!
//! With Gumbel noise of scale `T` added to every logit, token `j` has the largest sum with
//! probability `softmax(logits / T)_j` (Gumbel 1954; Maddison, Tarlow and Minka 2014, section 2). A
//! sampled token is therefore the argmax of the noisy logits, and the head proves it in the same
//! way as a greedy token. All arithmetic is on integers, so the noise is identical on every
//! machine.

use std::sync::{Arc, OnceLock};

/// Fixed-point scale of a temperature: 700 means 0.7.
pub const TEMPERATURE_PARTS: u32 = 1000;
/// Maximum temperature, in thousandths.
pub const MAX_TEMPERATURE: u32 = 2 * TEMPERATURE_PARTS;
/// Exclusive upper bound on seeds, so that clients that parse all numbers as floating point lose no
/// precision.
pub const SEED_LIMIT: u64 = 1 << 53;
/// Maximum number of fractional bits of a logit.
const MAX_LOGIT_FRACTION_BITS: u8 = 30;
/// Largest noise on a logit that the head's equations can accommodate.
pub const MAX_NOISE: i64 = 3 << 27;
/// Number of fractional bits of a Gumbel sample.
const GUMBEL_FRACTION_BITS: u32 = 20;
/// Integer bounds on a Gumbel sample. The smallest sample is `-ln(33 ln 2) = -3.13` and the largest
/// is `-ln(-ln(1 - 2^-33)) = 22.9`.
const GUMBEL_RANGE: (i64, i64) = (-4, 23);
/// log2 of the number of table nodes between consecutive powers of two. Linear interpolation
/// between two nodes has an error below `2^-16`.
const STEPS_LOG: u32 = 7;
/// `2^62 ln 2`, rounded.
const LN_2: i128 = 0x2c5c_85fd_f473_de6b;
/// `-2^62 ln(ln 2)`, rounded.
const NEG_LN_LN_2: i128 = 0x1774_f29b_dd6b_9ea1;

/// The sampling parameters of a completion.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Sampling {
    /// Temperature in units of 1/[`TEMPERATURE_PARTS`], from 1 to [`MAX_TEMPERATURE`].
    pub temperature: u32,
    /// Seed of all the noise, below [`SEED_LIMIT`]. A prover that is free to choose the seed can
    /// try many.
    pub seed: u64,
}

/// The source of noise for one completion. Different prompts get independent noise, even with the
/// same seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoiseSource {
    sampling: Sampling,
    /// Hash of the prompt's token ids.
    prompt_hash: [u32; 2],
}

impl std::fmt::Display for Sampling {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let temperature = f64::from(self.temperature) / f64::from(TEMPERATURE_PARTS);
        write!(f, "temperature {temperature}, seed {}", self.seed)
    }
}

impl Sampling {
    /// Returns the temperature as a logit with `fraction` fractional bits, which is the scale of
    /// the noise. Returns `None` if the parameters are out of range or the noise could exceed
    /// [`MAX_NOISE`].
    fn noise_scale(self, fraction: u8) -> Option<i64> {
        let in_range = (1..=MAX_TEMPERATURE).contains(&self.temperature)
            && self.seed < SEED_LIMIT
            && fraction <= MAX_LOGIT_FRACTION_BITS;
        let scale = in_range.then(|| {
            ((i64::from(self.temperature) << fraction) + 500) / i64::from(TEMPERATURE_PARTS)
        })?;
        (scale > 0 && scale * GUMBEL_RANGE.1 <= MAX_NOISE).then_some(scale)
    }

    /// Returns whether a model whose logits have `fraction` fractional bits supports these sampling
    /// parameters.
    #[must_use]
    pub fn fits(self, fraction: u8) -> bool {
        self.noise_scale(fraction).is_some()
    }

    /// Returns the noise source for the completion of `prompt`.
    #[must_use]
    pub fn for_prompt(self, prompt: &[u32]) -> NoiseSource {
        let prompt_hash = prompt.iter().fold([0; 2], |prompt_hash, &id| {
            let [a, b, ..] = philox([id, 0, 0, 0], prompt_hash);
            [a, b]
        });
        NoiseSource {
            sampling: self,
            prompt_hash,
        }
    }
}

impl NoiseSource {
    /// Returns the noise on the logits that follow the token at `position`, for logits with
    /// `fraction` fractional bits. Returns `None` if the head cannot accommodate the noise.
    #[must_use]
    pub fn noise(self, fraction: u8, position: u32) -> Option<Noise> {
        let Sampling { seed, .. } = self.sampling;
        let prompt_hash = self.prompt_hash;
        Some(Noise {
            scale: self.sampling.noise_scale(fraction)?,
            key: [seed as u32, (seed >> 32) as u32],
            position,
            prompt_hash,
            offset: None,
            masked_row: None,
        })
    }
}

/// Public values that are added to the logits at one position: the sampling noise on all of them,
/// or the offset of one listed token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Noise {
    /// Scale of the noise: the temperature in the logits' fixed-point format.
    scale: i64,
    /// Philox key: the two halves of the sampling seed.
    key: [u32; 2],
    position: u32,
    prompt_hash: [u32; 2],
    /// If this is set, it replaces the noise.
    offset: Option<TokenOffset>,
    /// If this is set, the values are the mask or the bounds of this row of the head. Only a
    /// verifier's own circuits have such rows, which it evaluates with the statement.
    masked_row: Option<u32>,
}

/// A value that is added to the logit of one token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TokenOffset {
    pub id: u32,
    pub value: i32,
}

impl Noise {
    /// Returns `value` on the logit of token `id`, and 0 on all others.
    pub(crate) const fn on_token(id: u32, value: i32) -> Self {
        Self {
            scale: 0,
            key: [0; 2],
            position: 0,
            prompt_hash: [0; 2],
            offset: Some(TokenOffset { id, value }),
            masked_row: None,
        }
    }

    /// Returns a reference to the mask or the bounds of a row of the head.
    pub(crate) const fn mask_of_row(row: u32) -> Self {
        Self {
            masked_row: Some(row),
            ..Self::on_token(0, 0)
        }
    }

    /// Returns the row, if this is a reference to a mask or to bounds.
    #[must_use]
    pub const fn masked_row(&self) -> Option<u32> {
        self.masked_row
    }

    /// Returns the only value, if this is not sampling noise.
    pub(crate) const fn offset(&self) -> Option<TokenOffset> {
        self.offset
    }

    /// Returns the temperature in the logits' fixed-point format.
    pub(crate) const fn temperature(&self) -> u32 {
        self.scale as u32
    }

    /// Returns the noise on the logit of token `id`.
    #[must_use]
    pub fn for_token(&self, id: u32) -> i32 {
        if let Some(offset) = self.offset {
            return if offset.id == id { offset.value } else { 0 };
        }
        self.noise_from_word(self.random_words(id >> 2)[(id & 3) as usize])
    }

    /// Adds noise to `logits`, which belong to consecutive tokens starting at `first`.
    pub fn add_to(&self, first: u32, logits: &mut [i32]) {
        if self.offset.is_some() {
            for (logit, id) in logits.iter_mut().zip(first..) {
                *logit = logit.wrapping_add(self.for_token(id));
            }
            return;
        }
        let mut id = first;
        let mut unprocessed = logits;
        while !unprocessed.is_empty() {
            let skip = (id & 3) as usize;
            let (chunk, remaining) = unprocessed.split_at_mut(unprocessed.len().min(4 - skip));
            let random = self.random_words(id >> 2);
            chunk
                .iter_mut()
                .zip(&random[skip..])
                .for_each(|(logit, &u)| *logit = logit.wrapping_add(self.noise_from_word(u)));
            id += chunk.len() as u32;
            unprocessed = remaining;
        }
    }

    /// Returns all that determines the noise, for provers that compute it on a GPU: the scale, the
    /// two words of the Philox key, the position, and the two words of the prompt's hash.
    #[must_use]
    pub const fn parameters(&self) -> [u32; 6] {
        [
            self.scale as u32,
            self.key[0],
            self.key[1],
            self.position,
            self.prompt_hash[0],
            self.prompt_hash[1],
        ]
    }

    /// Returns the uniform random words of the four tokens starting at `4 * group`.
    fn random_words(&self, group: u32) -> [u32; 4] {
        philox(
            [
                group,
                self.position,
                self.prompt_hash[0],
                self.prompt_hash[1],
            ],
            self.key,
        )
    }

    /// Maps a uniform word to Gumbel noise in the logits' fixed-point format.
    fn noise_from_word(&self, word: u32) -> i32 {
        ((self.scale * i64::from(gumbel(word)) + (1 << (GUMBEL_FRACTION_BITS - 1)))
            >> GUMBEL_FRACTION_BITS) as i32
    }
}

/// The noise of one block of logits, as a public column indexed by (checked row, logit).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogitNoise {
    /// The noise of each row, or `None` for a greedy row.
    pub rows: Arc<Vec<Option<Noise>>>,
    /// The block's first token.
    pub first: u32,
    /// Number of real tokens in the block. Padding tokens get no noise.
    pub count: u32,
    /// log2 of the number of logits in the block.
    pub log_channels: usize,
}

impl LogitNoise {
    /// Returns the noise on logit `c` of the block in row `t`.
    #[must_use]
    pub fn value(&self, t: usize, c: usize) -> i32 {
        let noise = self
            .rows
            .get(t)
            .copied()
            .flatten()
            .filter(|_| c < self.count as usize);
        noise.map_or(0, |noise| noise.for_token(self.first + c as u32))
    }

    /// Returns the noise on all logits of row `t`, or `None` if the row is greedy.
    #[must_use]
    pub fn row(&self, t: usize) -> Option<Vec<i32>> {
        let noise = self.rows.get(t).copied().flatten()?;
        let mut row = vec![0; self.count as usize];
        noise.add_to(self.first, &mut row);
        Some(row)
    }

    /// Returns the whole column for `2^token_log` rows. The entry for row `t` and logit `c` is at
    /// `t + (c << token_log)`.
    #[must_use]
    pub fn table(&self, token_log: usize) -> Vec<i32> {
        let mut out = vec![0; 1 << (token_log + self.log_channels)];
        for t in 0..1 << token_log {
            let row = self.row(t).unwrap_or_default();
            out.iter_mut()
                .skip(t)
                .step_by(1 << token_log)
                .zip(row)
                .for_each(|(out, noise)| *out = noise);
        }
        out
    }

    /// Returns lower and upper bounds on the noise.
    #[must_use]
    pub fn window(&self) -> (i64, i64) {
        let scale = self
            .rows
            .iter()
            .flatten()
            .map(|noise| noise.scale)
            .max()
            .unwrap_or(0);
        let offsets = self.rows.iter().flatten().filter_map(Noise::offset);
        offsets.fold(
            (scale * GUMBEL_RANGE.0, scale * GUMBEL_RANGE.1),
            |(low, high), offset| (low.min(offset.value.into()), high.max(offset.value.into())),
        )
    }
}

/// Computes Philox4x32-10 (Salmon et al. 2011, "Parallel random numbers: as easy as 1, 2, 3"). The
/// generator is counter-based, so any output can be computed without the earlier ones.
fn philox(mut counter: [u32; 4], mut key: [u32; 2]) -> [u32; 4] {
    let halves = |a: u32, b: u32| {
        let product = u64::from(a) * u64::from(b);
        [(product >> 32) as u32, product as u32]
    };
    for _ in 0..10 {
        let [high_0, low_0] = halves(0xd251_1f53, counter[0]);
        let [high_1, low_1] = halves(0xcd9e_8d57, counter[2]);
        counter = [
            high_1 ^ counter[1] ^ key[0],
            low_1,
            high_0 ^ counter[3] ^ key[1],
            low_0,
        ];
        key = [
            key[0].wrapping_add(0x9e37_79b9),
            key[1].wrapping_add(0xbb67_ae85),
        ];
    }
    counter
}

/// Returns the tables between whose nodes Gumbel samples are interpolated, for the lower and the
/// upper half of the unit interval.
#[must_use]
pub fn gumbel_tables() -> &'static [Vec<i32>; 2] {
    static TABLES: OnceLock<[Vec<i32>; 2]> = OnceLock::new();
    TABLES.get_or_init(|| [false, true].map(gumbel_table))
}

/// Maps a uniform `u` to the Gumbel sample `-ln(-ln((u + 1/2) / 2^32))`, with
/// [`GUMBEL_FRACTION_BITS`] fractional bits.
fn gumbel(u: u32) -> i32 {
    let tables = gumbel_tables();
    // `x` counts half steps from the nearer end of the interval, because both tails need full
    // precision.
    let is_upper_half = u >> 31 == 1;
    let x = 2 * u64::from(if is_upper_half { !u } else { u }) + 1;
    // Interpolates linearly between two table nodes. The leading 1 of `x` gives the octave, the
    // next `STEPS_LOG` bits give the node within it, and the rest give the weight.
    let octave = x.ilog2();
    let mantissa = x << (63 - octave) << 1;
    let node = ((octave << STEPS_LOG) as usize) + (mantissa >> (64 - STEPS_LOG)) as usize;
    let weight = (mantissa << STEPS_LOG >> 32) as i64;
    let table = &tables[usize::from(is_upper_half)];
    let a = i64::from(table[node]);
    let b = i64::from(table[node + 1]);
    (a + (((b - a) * weight) >> 32)) as i32
}

/// Tabulates the Gumbel quantile function at distance `2^k (1 + s / 2^STEPS_LOG) / 2^33` from the
/// lower or upper end of `(0, 1)`, for `k` from 0 to 31, and at the midpoint.
fn gumbel_table(is_upper_half: bool) -> Vec<i32> {
    const ONE_LOG: u32 = 33 + STEPS_LOG;
    let quantile_at = |node: u32| {
        let octave = node >> STEPS_LOG;
        let step = node & ((1 << STEPS_LOG) - 1);
        let x = ((1u64 << STEPS_LOG) + u64::from(step)) << octave;
        // Takes -log2 of the probability, then -log2 of the result.
        let inner_log = (u64::from(ONE_LOG) << LOG_FRACTION)
            - log2(if is_upper_half { (1 << ONE_LOG) - x } else { x });
        let outer_log = (i128::from(LOG_FRACTION) << LOG_FRACTION) - i128::from(log2(inner_log));
        let exact = ((outer_log * LN_2) >> LOG_FRACTION) + NEG_LN_LN_2;
        (((exact >> (61 - GUMBEL_FRACTION_BITS)) + 1) >> 1) as i32
    };
    (0..=32 << STEPS_LOG).map(quantile_at).collect()
}

/// Number of fractional bits in the result of [`log2`].
const LOG_FRACTION: u32 = 56;

/// Returns `log2(x)` for a positive `x` in fixed point, rounded down.
fn log2(x: u64) -> u64 {
    let integer_part = x.ilog2();
    let mut mantissa = u128::from(x) << (63 - integer_part);
    let mut out = u64::from(integer_part);
    for _ in 0..LOG_FRACTION {
        mantissa = (mantissa * mantissa) >> 63;
        let bit = (mantissa >> 64) as u64;
        mantissa >>= bit;
        out = out << 1 | bit;
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uses the known-answer vectors from the authors' library.
    #[test]
    fn philox_matches_known_answers() {
        assert_eq!(
            philox([0; 4], [0; 2]),
            [0x6627_e8d5, 0xe169_c58d, 0xbc57_ac4c, 0x9b00_dbd8]
        );
        assert_eq!(
            philox([u32::MAX; 4], [u32::MAX; 2]),
            [0x408f_276d, 0x41c8_3b0e, 0xa20b_c7c6, 0x6d54_51fd]
        );
        let pi = [0x243f_6a88, 0x85a3_08d3, 0x1319_8a2e, 0x0370_7344];
        assert_eq!(
            philox(pi, [0xa409_3822, 0x299f_31d0]),
            [0xd16c_fe09, 0x94fd_cceb, 0x5001_e420, 0x2412_6ea1]
        );
    }

    #[test]
    fn gumbel_is_accurate_and_monotonic_over_the_whole_interval() {
        let exact = |u: u32| {
            // Computing 1 - x would lose precision near the upper end.
            let x = (f64::from(u) + 0.5) / 2f64.powi(32);
            let y = (f64::from(!u) + 0.5) / 2f64.powi(32);
            -(if u >> 31 == 1 { -(-y).ln_1p() } else { -x.ln() }).ln()
        };
        let ends = (0..32).flat_map(|k| [1u32 << k, (1 << k) - 1, !(1 << k), !((1 << k) - 1)]);
        let all: Vec<u32> = ends.chain((0..1 << 16).map(|i| i * 65_537)).collect();
        for &u in &all {
            let error = f64::from(gumbel(u)) / f64::from(1 << GUMBEL_FRACTION_BITS) - exact(u);
            assert!(error.abs() < 2f64.powi(-16), "{u}: {error}");
        }
        let low = i64::from(gumbel(0));
        let high = i64::from(gumbel(u32::MAX));
        assert!(
            low > GUMBEL_RANGE.0 << GUMBEL_FRACTION_BITS
                && high < GUMBEL_RANGE.1 << GUMBEL_FRACTION_BITS
        );
        let mut sorted = all;
        sorted.sort_unstable();
        assert!(sorted.windows(2).all(|w| gumbel(w[0]) <= gumbel(w[1])));
    }

    #[test]
    fn sampled_frequencies_match_softmax() {
        // Logits 0, 1 and 2 at temperature 2, with 16 fractional bits.
        let samples = 40_000u32;
        let mut counts = [0u32; 3];
        for position in 0..samples {
            let noise = Sampling {
                temperature: 2000,
                seed: 7,
            }
            .for_prompt(&[1])
            .noise(16, position)
            .unwrap();
            let mut logits = [0, 1 << 16, 2 << 16];
            noise.add_to(0, &mut logits);
            let largest = (0..3).max_by_key(|&j| logits[j]).unwrap();
            counts[largest] += 1;
        }
        let weights = [0.0f64, 0.5, 1.0].map(f64::exp);
        for (count, weight) in counts.iter().zip(weights) {
            let observed = f64::from(*count) / f64::from(samples);
            let expected = weight / weights.iter().sum::<f64>();
            // Four standard deviations are below 0.01.
            assert!(
                (observed - expected).abs() < 0.01,
                "{counts:?}: observed {observed}, expected {expected}"
            );
        }
    }

    #[test]
    fn noise_is_the_same_per_token_per_row_and_per_table() {
        let sampling = Sampling {
            temperature: 700,
            seed: 1 << 40 | 5,
        };
        let noise = sampling.for_prompt(&[3, 4]).noise(21, 9).unwrap();
        assert_ne!(sampling.for_prompt(&[4, 3]).noise(21, 9), Some(noise));
        let column = LogitNoise {
            rows: Arc::new(vec![None, Some(noise)]),
            first: 6,
            count: 13,
            log_channels: 4,
        };
        let row = column.row(1).unwrap();
        let table = column.table(1);
        assert_eq!((row.len(), column.row(0), column.row(2)), (13, None, None));
        for c in 0..16 {
            let expected = row.get(c).copied().unwrap_or(0);
            assert_eq!(
                (column.value(1, c), table[1 + 2 * c], table[2 * c]),
                (expected, expected, 0),
                "{c}"
            );
            assert_eq!(
                expected,
                if c < 13 {
                    noise.for_token(6 + c as u32)
                } else {
                    0
                }
            );
        }
        let (low, high) = column.window();
        assert!(row.iter().all(|&v| (low..=high).contains(&i64::from(v))));
    }

    #[test]
    fn unsupported_sampling_parameters_are_rejected() {
        let fits = |temperature, fraction| {
            Sampling {
                temperature,
                seed: SEED_LIMIT - 1,
            }
            .fits(fraction)
        };
        assert!(fits(2000, 23) && fits(1000, 24) && fits(1, 20));
        assert!(
            !fits(0, 20)
                && !fits(2001, 20)
                && !fits(u32::MAX, 20)
                && !fits(1100, 24)
                && !fits(1, 0)
                && !fits(1, u8::MAX)
        );
        assert!(
            !Sampling {
                temperature: 700,
                seed: SEED_LIMIT
            }
            .fits(20)
        );
    }
}
