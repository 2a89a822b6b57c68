//! Reads a JSON number byte by byte, and decides exactly whether it can still end within bounds
//! and as a multiple of a step.

use super::Result;
use super::budget::Budget;
use super::decimal::{Decimal, length};
use std::ops::RangeInclusive;

/// Maximum number of digits before the exponent. It ends a model's loop of digits, is twice what a
/// double needs, and lets the digits fit 128 bits.
const MAX_DIGITS: u8 = 38;
/// Maximum number of digits of an exponent.
const MAX_EXPONENT_DIGITS: u8 = 3;
const MAX_EXPONENT: i16 = 999;
/// The range of positive doubles. Parsers turn other numbers into 0, infinity or an error.
const SMALLEST: Decimal = Decimal::new(5, -324);
const LARGEST: Decimal = Decimal::new(17_976_931_348_623_157, 292);

/// One end of an interval.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Bound {
    pub value: Decimal,
    pub is_exclusive: bool,
}

impl Bound {
    pub(crate) const fn inclusive(value: Decimal) -> Self {
        Self {
            value,
            is_exclusive: false,
        }
    }

    const fn negated(self) -> Self {
        Self {
            value: self.value.negated(),
            ..self
        }
    }
}

/// The numbers between two bounds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Interval {
    pub low: Bound,
    pub high: Bound,
}

impl Interval {
    pub const ALL: Self = Self::closed(LARGEST.negated(), LARGEST);

    pub const fn closed(low: Decimal, high: Decimal) -> Self {
        Self {
            low: Bound::inclusive(low),
            high: Bound::inclusive(high),
        }
    }

    /// Returns the numbers from a bound on. Below a million, an exclusive bound moves to the next
    /// double, so that no parser rounds an allowed number to it.
    pub fn above(mut low: Bound) -> Self {
        let is_small = |double: &f64| low.is_exclusive && double.abs() < 1e6;
        let double = low.value.to_double().filter(is_small);
        if let Some(next) = double.and_then(|double| Decimal::from_double(double.next_up())) {
            low = Bound::inclusive(next);
        }
        Self { low, ..Self::ALL }
    }

    /// Returns the numbers up to a bound, like [`Self::above`].
    pub fn below(high: Bound) -> Self {
        Self::above(high.negated()).negated()
    }

    const fn negated(self) -> Self {
        Self {
            low: self.high.negated(),
            high: self.low.negated(),
        }
    }

    pub fn intersection(self, other: Self) -> Option<Self> {
        let low = self.low.max(other.low);
        let high = self.high.negated().max(other.high.negated()).negated();
        let is_point = low == high && !low.is_exclusive;
        (low.value < high.value || is_point).then_some(Self { low, high })
    }
}

/// A set of numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct NumberRule {
    /// The absolute values of the positive and of the negative numbers.
    sizes: [Option<Interval>; 2],
    has_zero: bool,
    step: Option<Decimal>,
    /// Whether the texts have neither a point nor an exponent.
    is_integer: bool,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Phase {
    #[default]
    Start,
    Sign,
    Whole,
    Point,
    Fraction,
}

/// The part of a number's mantissa that has been read.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mantissa {
    phase: Phase,
    is_negative: bool,
    /// The digits as one integer, or another that has the same continuations.
    digits: u128,
    count: u8,
    fraction_count: u8,
}

/// The part of an exponent that has been read, and the values that it may have.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Exponent {
    min: i16,
    max: i16,
    /// Whether the sign has been read. If it was a minus, `min` and `max` are mirrored.
    has_sign: bool,
    value: i16,
    count: u8,
}

/// The beginning of a number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NumberState {
    Mantissa(Mantissa),
    Exponent(Exponent),
}

impl Default for NumberState {
    fn default() -> Self {
        Self::Mantissa(Mantissa::default())
    }
}

impl Exponent {
    fn read(mut self, byte: u8) -> Option<Self> {
        match byte {
            b'+' if !self.has_sign => {}
            b'-' if !self.has_sign => (self.min, self.max) = (-self.max, -self.min),
            b'0'..=b'9' if self.count < MAX_EXPONENT_DIGITS => {
                self.value = 10 * self.value + i16::from(byte - b'0');
                self.count += 1;
            }
            _ => return None,
        }
        self.has_sign = true;
        let can_end = (0..=MAX_EXPONENT_DIGITS - self.count).any(|more| {
            let unit = 10i16.pow(more.into());
            self.value * unit <= self.max && (self.value + 1) * unit > self.min
        });
        if self.count == MAX_EXPONENT_DIGITS && can_end {
            // All exponents that are full continue alike.
            self.value = self.max;
        }
        can_end.then_some(self)
    }
}

impl NumberRule {
    pub fn new(interval: Interval, step: Option<Decimal>, is_integer: bool) -> Self {
        let positive = Interval::closed(step.unwrap_or(SMALLEST), LARGEST);
        let zero = Interval::closed(Decimal::ZERO, Decimal::ZERO);
        Self {
            sizes: [interval, interval.negated()].map(|side| side.intersection(positive)),
            has_zero: interval.intersection(zero).is_some(),
            step,
            is_integer,
        }
    }

    pub fn is_empty(&self, budget: &mut Budget) -> Result<bool> {
        for byte in *b"0123456789-" {
            if self.read(NumberState::default(), byte, budget)?.is_some() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns the state after a byte, if some number of the set begins so.
    pub fn read(
        &self,
        state: NumberState,
        byte: u8,
        budget: &mut Budget,
    ) -> Result<Option<NumberState>> {
        let mut read = match state {
            NumberState::Mantissa(mantissa) => mantissa,
            NumberState::Exponent(exponent) => {
                return Ok(exponent.read(byte).map(NumberState::Exponent));
            }
        };
        let has_room = read.count < MAX_DIGITS;
        match (byte, read.phase) {
            (b'-', Phase::Start) => {
                read.phase = Phase::Sign;
                read.is_negative = true;
            }
            (b'0'..=b'9', Phase::Whole) if read.digits == 0 => return Ok(None),
            (b'0'..=b'9', _) if has_room => {
                read.digits = 10 * read.digits + u128::from(byte - b'0');
                read.count += 1;
                if read.phase >= Phase::Point {
                    read.phase = Phase::Fraction;
                    read.fraction_count += 1;
                } else {
                    read.phase = Phase::Whole;
                }
            }
            (b'.', Phase::Whole) if has_room && !self.is_integer => read.phase = Phase::Point,
            (b'e' | b'E', Phase::Whole | Phase::Fraction) if !self.is_integer => {
                return Ok(self.exponent(read, budget)?.map(NumberState::Exponent));
            }
            _ => return Ok(None),
        }
        let can_end = self.can_end(read, budget)?;
        Ok(can_end.then(|| NumberState::Mantissa(self.representative(read))))
    }

    /// Whether the bytes so far are a number of the set.
    pub fn is_complete(&self, state: NumberState) -> bool {
        match state {
            NumberState::Exponent(read) => {
                read.count > 0 && (read.min..=read.max).contains(&read.value)
            }
            NumberState::Mantissa(read) => match read.phase {
                Phase::Start | Phase::Sign | Phase::Point => false,
                _ if read.digits == 0 => self.allows_zero(read),
                _ => {
                    let scale = -i32::from(read.fraction_count);
                    self.has_any(read, read.digits..=read.digits, scale)
                }
            },
        }
    }

    fn sizes(&self, read: Mantissa) -> Option<Interval> {
        self.sizes[usize::from(read.is_negative)]
    }

    /// Zero takes a minus only beside negative numbers, so that `minimum: 0` forbids that sign.
    fn allows_zero(&self, read: Mantissa) -> bool {
        self.has_zero && (!read.is_negative || (!self.is_integer && self.sizes[1].is_some()))
    }

    /// Whether the set has `n × 10^scale` for some positive `n` of a range, with this sign.
    fn has_any(&self, read: Mantissa, range: RangeInclusive<u128>, scale: i32) -> bool {
        let Some(Interval { low, high }) = self.sizes(read) else {
            return false;
        };
        let (units, is_exact) = low.value.in_units(scale);
        let first = units.saturating_add((!is_exact || low.is_exclusive).into());
        let (units, is_exact) = high.value.in_units(scale);
        let last = units.saturating_sub((is_exact && high.is_exclusive).into());
        let period = self.step.map_or(Some(1), |step| step.period(scale));
        period
            .and_then(|period| first.max(*range.start()).checked_next_multiple_of(period))
            .is_some_and(|multiple| multiple <= last.min(*range.end()))
    }

    /// Returns the largest or the least scale for which [`Self::has_any`] is true.
    fn find_scale(
        &self,
        read: Mantissa,
        range: RangeInclusive<u128>,
        largest: bool,
        budget: &mut Budget,
    ) -> Result<Option<i32>> {
        let Some(Interval { low, high }) = self.sizes(read) else {
            return Ok(None);
        };
        let first = low.value.magnitude() - length(*range.end());
        let last = high.value.magnitude() - length(*range.start());
        for offset in 0..=last - first {
            budget.spend(1)?;
            let scale = if largest {
                last - offset
            } else {
                first + offset
            };
            if self.has_any(read, range.clone(), scale) {
                return Ok(Some(scale));
            }
        }
        Ok(None)
    }

    fn can_end(&self, read: Mantissa, budget: &mut Budget) -> Result<bool> {
        if read.digits == 0 && self.allows_zero(read) {
            return Ok(true);
        }
        let with_more = |more: u8| {
            let unit = 10u128.pow(more.into());
            (read.digits * unit).max(1)..=(read.digits + 1) * unit - 1
        };
        let room = MAX_DIGITS - read.count;
        if self.is_integer {
            budget.spend(room.into())?;
            let is_zero = read.digits == 0 && read.phase == Phase::Whole;
            return Ok(!is_zero && (0..=room).any(|more| self.has_any(read, with_more(more), 0)));
        }
        // Without this rule, a model could pass the maximum, and would then need an exponent.
        let exceeds = |sizes: Interval| read.digits > sizes.high.value.in_units(0).0;
        if read.phase == Phase::Whole && read.count > 1 && self.sizes(read).is_none_or(exceeds) {
            return Ok(false);
        }
        // An exponent can move the digits to any scale.
        let scale = self.find_scale(read, with_more(room), true, budget)?;
        Ok(scale.is_some())
    }

    /// Begins the exponent. Its valid values are consecutive, since ten times a multiple is one.
    fn exponent(&self, read: Mantissa, budget: &mut Budget) -> Result<Option<Exponent>> {
        let mut limit = |largest: bool| -> Result<Option<i16>> {
            if read.digits == 0 {
                let limit = if largest { MAX_EXPONENT } else { -MAX_EXPONENT };
                return Ok(self.allows_zero(read).then_some(limit));
            }
            let scale = self.find_scale(read, read.digits..=read.digits, largest, budget)?;
            Ok(scale.map(|scale| scale as i16 + i16::from(read.fraction_count)))
        };
        Ok(limit(false)?.zip(limit(true)?).map(|(min, max)| Exponent {
            min,
            max,
            has_sign: false,
            value: 0,
            count: 0,
        }))
    }

    /// Replaces the digits by the least that compare alike with both bounds, so that most tokens
    /// of digits lead to the same few states.
    fn representative(&self, mut read: Mantissa) -> Mantissa {
        let ignores_digits = self.step == self.is_integer.then_some(Decimal::ONE);
        let sizes = self.sizes(read);
        if let Some(sizes) = sizes.filter(|_| ignores_digits && read.digits > 0) {
            let count = length(read.digits);
            let leading = |bound: Bound| bound.value.in_units(bound.value.magnitude() - count).0;
            read.digits = [leading(sizes.low), leading(sizes.high)]
                .into_iter()
                .flat_map(|digits| [digits, digits + 1])
                .filter(|&digits| digits <= read.digits)
                .fold(10u128.pow(count as u32 - 1), u128::max);
        }
        read
    }
}
