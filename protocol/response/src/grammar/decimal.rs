//! Represents the numbers of schemas exactly, in base ten.

use serde_json::Number;
use std::cmp::Ordering;

/// The number `digits × 10^exponent`. The digits have no trailing zeros.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Decimal {
    pub digits: i128,
    pub exponent: i32,
}

/// Returns the number of decimal digits, which is 0 for 0.
pub fn length(number: u128) -> i32 {
    number.checked_ilog10().map_or(0, |log| log as i32 + 1)
}

/// Returns `number × 10^exponent` for an exponent that is not negative, unless it overflows.
pub fn shifted(number: u128, exponent: i32) -> Option<u128> {
    number.checked_mul(10u128.checked_pow(exponent.unsigned_abs())?)
}

fn gcd(mut a: u128, mut b: u128) -> u128 {
    while b != 0 {
        (a, b) = (b, a % b);
    }
    a
}

impl Decimal {
    pub const ZERO: Self = Self::new(0, 0);
    pub const ONE: Self = Self::new(1, 0);

    pub const fn new(mut digits: i128, mut exponent: i32) -> Self {
        while digits != 0 && digits % 10 == 0 {
            digits /= 10;
            exponent += 1;
        }
        Self {
            digits,
            exponent: if digits == 0 { 0 } else { exponent },
        }
    }

    /// Reads a number of a schema. A whole double is the same as that integer.
    pub fn from_json(number: &Number) -> Option<Self> {
        if let Some(integer) = number.as_i64().map(i128::from) {
            return Some(Self::new(integer, 0));
        }
        match number.as_u64() {
            Some(integer) => Some(Self::new(integer.into(), 0)),
            None => Self::from_double(number.as_f64()?),
        }
    }

    /// Returns a whole double below 2^64 exactly, and else the shortest decimal that rounds to it.
    pub(crate) fn from_double(double: f64) -> Option<Self> {
        if double.fract() == 0.0 && double.abs() < u64::MAX as f64 {
            return Some(Self::new(double as i128, 0));
        }
        let shortest = format!("{double:e}");
        // Only a fixed precision rounds ties to even, as Python and JavaScript do.
        let places = shortest
            .find('e')?
            .saturating_sub(shortest.find('.').unwrap_or(usize::MAX));
        let nearest = format!("{double:.*e}", places.saturating_sub(1));
        let text = if nearest.parse() == Ok(double) {
            nearest
        } else {
            shortest
        };
        let (mantissa, exponent) = text.split_once('e')?;
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        Some(Self::new(
            format!("{whole}{fraction}").parse().ok()?,
            exponent.parse::<i32>().ok()? - fraction.len() as i32,
        ))
    }

    pub(crate) fn to_double(self) -> Option<f64> {
        format!("{}e{}", self.digits, self.exponent).parse().ok()
    }

    pub const fn negated(self) -> Self {
        Self::new(-self.digits, self.exponent)
    }

    /// Returns the least `m` for which the absolute value is below `10^m`.
    pub fn magnitude(self) -> i32 {
        length(self.digits.unsigned_abs()) + self.exponent
    }

    /// Returns the absolute value in units of `10^scale`, rounded down, and whether that is exact.
    /// Saturates.
    pub fn in_units(self, scale: i32) -> (u128, bool) {
        let digits = self.digits.unsigned_abs();
        if digits == 0 {
            return (0, true);
        }
        if self.exponent >= scale {
            let units = shifted(digits, self.exponent - scale);
            return (units.unwrap_or(u128::MAX), true);
        }
        let unit = shifted(1, scale - self.exponent);
        (unit.map_or(0, |unit| digits / unit), false)
    }

    /// Returns the least positive `n` for which `n × 10^scale` is a multiple of this positive
    /// number, unless it overflows.
    pub fn period(self, scale: i32) -> Option<u128> {
        let mut period = self.digits.unsigned_abs();
        if scale < self.exponent {
            return shifted(period, self.exponent - scale);
        }
        for factor in [2, 5] {
            for _ in self.exponent..scale {
                if !period.is_multiple_of(factor) {
                    break;
                }
                period /= factor;
            }
        }
        Some(period)
    }

    pub fn is_multiple_of(self, step: Self) -> bool {
        let divides = |period| self.digits.unsigned_abs().is_multiple_of(period);
        self.digits == 0 || step.period(self.exponent).is_some_and(divides)
    }

    /// Returns the least common multiple of two positive numbers, if its digits fit 64 bits.
    pub(crate) fn common_multiple(self, other: Self) -> Option<Self> {
        // Every common multiple ends at the larger exponent or before it.
        let scale = self.exponent.max(other.exponent);
        let a = self.period(scale)?;
        let b = other.period(scale)?;
        let digits = u64::try_from((a / gcd(a, b)).checked_mul(b)?).ok()?;
        Some(Self::new(digits.into(), scale))
    }

    /// Returns the shortest text without an exponent.
    pub fn text(self) -> String {
        let sign = if self.digits < 0 { "-" } else { "" };
        let digits = self.digits.unsigned_abs();
        let places = self.exponent.unsigned_abs() as usize;
        if self.exponent >= 0 {
            return format!("{sign}{digits}{}", "0".repeat(places));
        }
        let padded = format!("{digits:0>width$}", width = places + 1);
        let (whole, fraction) = padded.split_at(padded.len() - places);
        format!("{sign}{whole}.{fraction}")
    }

    /// Returns the texts with an exponent that Python, JavaScript and Rust would print, if any.
    pub(crate) fn scientific_texts(self) -> Vec<String> {
        let power = self.magnitude() - 1;
        if (-4..16).contains(&power) {
            return Vec::new();
        }
        let mantissa = Self::new(self.digits, self.exponent - power).text();
        vec![
            format!("{mantissa}e{power}"),
            format!("{mantissa}e{power:+03}"),
        ]
    }
}

impl Ord for Decimal {
    fn cmp(&self, other: &Self) -> Ordering {
        // At most one of the two can saturate, and it is then the larger.
        let scale = self.exponent.min(other.exponent);
        let by_size = self.in_units(scale).0.cmp(&other.in_units(scale).0);
        let by_sign = self.digits.signum().cmp(&other.digits.signum());
        by_sign.then(if self.digits < 0 {
            by_size.reverse()
        } else {
            by_size
        })
    }
}

impl PartialOrd for Decimal {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
