//! Tabulates the probability of a token relative to its row's anchor, as a function of its gap. The
//! head sums these values over a row, which gives the denominator of the softmax.

use super::{ListsError, ScoredRow};
use crate::circuit::descriptor::Int16Model;

/// Numbers of bits in the low and the high part of a gap, in a head that proves log-probabilities.
/// The high part indexes the table.
pub const MASS_GAP_LOGS: [usize; 2] = [14, 16];
/// Number of bits in each of the two limbs of a table entry.
pub const MASS_LIMB_LOG: usize = 12;
/// The table's value for a relative probability of 1.
const MASS_ONE: u64 = (1 << (2 * MASS_LIMB_LOG)) - 1;
/// The supported numbers of fractional bits of a logit. With fewer, one row of the table spans more
/// than a quarter of a nat. With more, the padding tokens are too close to the real ones.
const FRACTIONS: std::ops::RangeInclusive<u8> = 16..=24;
/// Maximum number of logits in a row, so that the equation of a limb's sum stays below p.
const MAX_LOGITS: usize = 1 << 18;
/// Number of fractional bits in the result of [`exp_negative`].
const EXP_FRACTION: u32 = 62;

/// Checks that a model can prove log-probabilities, and returns the number of fractional bits of
/// its logits.
///
/// # Errors
/// [`ListsError::Logprobs`] or [`ListsError::Model`].
pub fn check_logprobs(model: &Int16Model) -> Result<u8, ListsError> {
    let fraction = model.head.fraction.ok_or(ListsError::Model)?;
    if !FRACTIONS.contains(&fraction) {
        return Err(ListsError::Logprobs(
            "its logits need between 16 and 24 fractional bits",
        ));
    }
    if model.head_outputs() > MAX_LOGITS {
        return Err(ListsError::Logprobs(
            "its vocabulary has more than 262,144 tokens",
        ));
    }
    Ok(fraction)
}

/// Returns `exp(-x / unit)` with [`EXP_FRACTION`] fractional bits. It uses only integers, so it is
/// the same on every machine.
pub(super) fn exp_negative(x: u32, unit: u32) -> u64 {
    /// The exponent is halved this often before the series, and the result is squared as often.
    const HALVINGS: u32 = 7;
    /// Enough terms for an exponent below 1/2.
    const TERMS: u64 = 16;
    if u64::from(x) >= u64::from(unit) << (HALVINGS - 1) {
        return 0;
    }
    let multiply = |a: u64, b: u64| ((u128::from(a) * u128::from(b)) >> EXP_FRACTION) as u64;
    let exponent = ((u128::from(x) << (EXP_FRACTION - HALVINGS)) / u128::from(unit)) as u64;
    let one = 1u64 << EXP_FRACTION;
    let series = (1..=TERMS)
        .rev()
        .fold(one, |rest, k| one - multiply(exponent, rest) / k);
    (0..HALVINGS).fold(series, |value, _| multiply(value, value))
}

/// The relative probability for each high part of a gap: `(2^24 - 1) exp(-g)`, rounded, where `g`
/// is the middle of the gaps with that high part, in nats.
#[derive(Clone, Debug)]
pub struct MassTable {
    fraction: u8,
    /// The entries before the first that is 0.
    entries: Vec<u32>,
}

impl MassTable {
    /// Computes the table of a model.
    ///
    /// # Errors
    /// As [`check_logprobs`].
    pub fn new(model: &Int16Model) -> Result<Self, ListsError> {
        let fraction = check_logprobs(model)?;
        let entry = |high: u32| {
            let middle = (2 * high + 1) << (MASS_GAP_LOGS[0] - 1);
            let scaled = u128::from(exp_negative(middle, 1 << fraction)) * u128::from(MASS_ONE);
            ((scaled + (1 << (EXP_FRACTION - 1))) >> EXP_FRACTION) as u32
        };
        let entries = (0..1 << MASS_GAP_LOGS[1])
            .map(entry)
            .take_while(|&entry| entry > 0);
        Ok(Self {
            fraction,
            entries: entries.collect(),
        })
    }

    /// Returns the entries before the first that is 0. All later ones are 0 too.
    #[must_use]
    pub fn entries(&self) -> &[u32] {
        &self.entries
    }

    /// Returns the low and the high limb of the entry for a gap.
    #[must_use]
    pub fn limbs(&self, gap: i64) -> [u32; 2] {
        let row = usize::try_from(gap >> MASS_GAP_LOGS[0]).ok();
        let entry = row
            .and_then(|row| self.entries.get(row))
            .copied()
            .unwrap_or(0);
        [entry & ((1 << MASS_LIMB_LOG) - 1), entry >> MASS_LIMB_LOG]
    }

    /// Returns the sum of each limb over the gaps of a row.
    #[must_use]
    pub fn sums(&self, gaps: impl IntoIterator<Item = i64>) -> [u32; 2] {
        let add = |sums: [u32; 2], limbs: [u32; 2]| [sums[0] + limbs[0], sums[1] + limbs[1]];
        gaps.into_iter()
            .map(|gap| self.limbs(gap))
            .fold([0; 2], add)
    }

    /// Returns the log-probability of a row's anchor. Listed tokens are committed with a gap of 0,
    /// so their entries are replaced with their exact values.
    #[must_use]
    pub(crate) fn anchor_logprob(&self, row: &ScoredRow) -> f64 {
        let join = |[low, high]: [u32; 2]| u64::from(low) + (u64::from(high) << MASS_LIMB_LOG);
        let listed = join(self.limbs(0)) * row.list.tokens().count() as u64;
        let unlisted = join(row.mass).saturating_sub(listed) as f64 / MASS_ONE as f64;
        let unit = f64::from(1u32 << self.fraction);
        let nats = || {
            row.list
                .tokens()
                .map(|token| f64::from(token.difference) / unit)
        };
        // The largest term is taken out, so that no exponential overflows.
        let largest = nats().fold(0.0, f64::max);
        let listed: f64 = nats().map(|nats| (nats - largest).exp()).sum();
        -largest - (listed + unlisted * (-largest).exp()).ln()
    }

    /// Returns a bound in nats on the distance of a proved log-probability from that of the
    /// integer logits: half a row of the table, plus the rounding of `logits` entries.
    #[must_use]
    pub(crate) fn error_bound(&self, logits: usize) -> f64 {
        let half_row = f64::from((1u32 << (MASS_GAP_LOGS[0] - 1)) + 1);
        let in_nats = half_row / f64::from(1u32 << self.fraction);
        in_nats + logits as f64 / MASS_ONE as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_integer_exponential_matches_the_real_one() {
        for (x, unit) in [
            (0, 1),
            (1, 1 << 24),
            (5, 7),
            (700, 41),
            (63, 1),
            (u32::MAX, 1 << 27),
        ] {
            let found = exp_negative(x, unit) as f64 / (1u64 << EXP_FRACTION) as f64;
            let expected = (-f64::from(x) / f64::from(unit)).exp();
            assert!((found - expected).abs() < 1e-14, "{x} / {unit}");
        }
        assert_eq!([exp_negative(64, 1), exp_negative(0, 0)], [0, 0]);
    }
}
