//! Runs the recurrence of one value head, one row at a time. Generation and the traces of proofs share
//! it. Sums have 32 bits, which the specification shows to suffice for any input.

use super::super::decode::normalise_row;
use super::super::features::coarsen;
use super::trace::{HeadTrace, Value};
use crate::vector::dot_products;
use crate::wide;
use obelysk_protocol::circuit::descriptor::{DeltaHead, DeltaRule};
use obelysk_protocol::circuit::int16::delta::{
    DECAY_LOG, GAIN_SHIFT, GateTables, LIMB_BITS, OUTPUT_BITS, SETTLE_SHIFT, STATE_BITS,
    UPDATE_BITS, decays, rates, row,
};

const CHUNK: usize = DeltaRule::CHUNK;
/// Most channels in a head.
pub(super) const MAX_DIM: usize = 128;
/// Number of fractional bits of a query, a key and their products.
pub(super) const UNIT_LOG: u8 = 15;
const HALF_LIMB: i32 = 1 << (LIMB_BITS - 1);

/// Reduces a value to `bits` signed bits.
#[inline(always)]
pub(super) const fn wrap(value: i32, bits: u8) -> i32 {
    value << (32 - bits) >> (32 - bits)
}

/// Splits a value into a centred low limb and the rest.
#[must_use]
#[inline(always)]
pub const fn limbs(value: i32) -> [i32; 2] {
    let high = value.wrapping_add(HALF_LIMB) >> LIMB_BITS;
    [value.wrapping_sub(high << LIMB_BITS), high]
}

/// Adds the rounded low accumulator to the high one.
#[inline(always)]
const fn join(low: i32, high: i32) -> i32 {
    high.wrapping_add(coarsen(low, LIMB_BITS))
}

/// Returns the update or state of two accumulators, and a number that is 0 unless it wrapped.
#[inline(always)]
const fn settle(low: i32, high: i32, bits: u8) -> (i32, i32) {
    let exact = coarsen(join(low, high), SETTLE_SHIFT);
    let wrapped = wrap(exact + HALF_LIMB, bits) - HALF_LIMB;
    (wrapped, exact ^ wrapped)
}

fn decay(index: i32) -> i32 {
    decays().get(index as usize).copied().unwrap_or(0)
}

/// Multiplies a query or key by a factor with 14 fractional bits, which the result has too.
fn scale(factor: i32, vector: &[i16], out: &mut [i16]) {
    wide!(for (out, &value) in out.iter_mut().zip(vector) {
        *out = coarsen(factor.wrapping_mul(value.into()), UNIT_LOG) as i16;
    });
}

/// A head at the start of a chunk.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct HeadStart {
    /// The clock's fraction in the row before.
    pub fraction: i32,
    /// Indexed by `[limb][value channel][key channel]`. It is empty at position 0.
    pub state: Vec<i16>,
}

/// The inputs of a head in one row.
pub(super) struct HeadRow<'a> {
    pub spec: &'a DeltaHead,
    pub tables: &'a GateTables,
    /// The gates of the decay and of the strength.
    pub gates: [i16; 2],
    pub query: &'a [i16],
    pub key: &'a [i16],
    pub value: &'a [i32],
    /// The rounded products of the key, and of the query, with the chunk's keys up to this row's.
    pub products: &'a [[i32; 2]],
}

/// The rows of a head's open chunk.
#[derive(Clone, Debug, Default)]
pub(super) struct HeadChunk {
    clocks: Vec<i32>,
    fractions: Vec<i32>,
    /// Indexed by `[limb][channel][row]`. Rows beyond the last are stale, and only ever multiplied by 0.
    updates: Vec<i16>,
}

/// The factors with which a row reads the updates of its chunk.
struct PairFactors {
    of_update: [i16; CHUNK],
    of_output: [i16; CHUNK],
}

impl HeadChunk {
    pub(crate) fn truncate(&mut self, rows: usize) {
        self.clocks.truncate(rows);
        self.fractions.truncate(rows);
    }

    /// Appends a row, and writes its normalised output. Returns whether a value wrapped around.
    pub(crate) fn push(
        &mut self,
        start: &HeadStart,
        input: &HeadRow<'_>,
        out: &mut [i16],
        mut trace: Option<&mut HeadTrace>,
    ) -> bool {
        let dim = input.key.len();
        let t = self.clocks.len();
        self.updates.resize(2 * dim * CHUNK, 0);
        let clock = self.tick(start, input, trace.as_deref_mut());
        let sigmoid = input.tables.sigmoid[row(input.gates[1])];
        let strength = input.tables.strength[row(input.gates[1])];
        let gain = coarsen(
            sigmoid.wrapping_mul(input.spec.gain.cast_signed()),
            GAIN_SHIFT as u8,
        );
        let pairs = self.pair_factors(input, strength, trace.as_deref_mut());

        let since_start = decay(clock);
        let weight = coarsen(since_start * strength, DECAY_LOG as u8);
        let faded = &mut [0; 2 * MAX_DIM][..2 * dim];
        scale(weight, input.key, &mut faded[..dim]);
        scale(since_start, input.query, &mut faded[dim..]);
        // For each limb and channel, the sums that the key and the query read from the state.
        let from_state = &mut [[0; 2]; 2 * MAX_DIM][..2 * dim];
        if !start.state.is_empty() {
            dot_products(&start.state, faded, dim, from_state.as_flattened_mut(), 2);
        }
        let read = |updates: &[i16], factors: &[i16], side: usize| {
            let mut sums = [0; 2 * MAX_DIM];
            dot_products(updates, factors, CHUNK, &mut sums[..2 * dim], 1);
            wide!(for (sum, state) in sums.iter_mut().zip(&*from_state) {
                *sum = sum.wrapping_add(state[side]);
            });
            sums
        };

        let predicted = read(&self.updates, &pairs.of_update, 0);
        let gains = [gain & ((1 << LIMB_BITS) - 1), gain >> LIMB_BITS];
        let update = &mut [0; MAX_DIM][..dim];
        let mut changed = 0;
        for (c, (update, &value)) in update.iter_mut().zip(input.value).enumerate() {
            let [low, high] = [0, 1].map(|l| {
                gains[l]
                    .wrapping_mul(value)
                    .wrapping_sub(predicted[l * dim + c])
            });
            let wrapped;
            (*update, wrapped) = settle(low, high, UPDATE_BITS);
            changed |= wrapped;
            let [low, high] = limbs(*update);
            self.updates[c * CHUNK + t] = low as i16;
            self.updates[(dim + c) * CHUNK + t] = high as i16;
        }

        let sums = read(&self.updates, &pairs.of_output, 1);
        let output = &mut [0; MAX_DIM][..dim];
        for (c, output) in output.iter_mut().enumerate() {
            let exact = join(sums[c], sums[dim + c]);
            *output = wrap(exact, OUTPUT_BITS);
            changed |= exact ^ *output;
        }
        normalise_row(input.spec.eps, output, out);

        if let Some(trace) = trace {
            for (value, cells) in [
                (Value::Sigmoid, &[sigmoid][..]),
                (Value::Strength, &[strength]),
                (Value::Gain, &[gain]),
                (Value::Decay, &[since_start]),
                (Value::Weight, &[weight]),
                (Value::PredictedLow, &predicted[..dim]),
                (Value::PredictedHigh, &predicted[dim..2 * dim]),
                (Value::Update, update),
                (Value::OutputLow, &sums[..dim]),
                (Value::OutputHigh, &sums[dim..2 * dim]),
                (Value::Output, output),
            ] {
                trace.set_row(value, t, cells);
            }
            trace.set_row(Value::FadedKey, t, &faded[..dim]);
            trace.set_row(Value::FadedQuery, t, &faded[dim..]);
            trace.set_row(Value::Normed, t, out);
        }
        changed != 0
    }

    /// Advances the clock by a row's decay, and returns it.
    fn tick(
        &mut self,
        start: &HeadStart,
        input: &HeadRow<'_>,
        trace: Option<&mut HeadTrace>,
    ) -> i32 {
        let slowness = input.tables.slowness[row(input.gates[0])];
        let index = slowness as usize + input.spec.offset as usize;
        let rate = rates().get(index).copied().unwrap_or(0);
        let fraction_before = self.fractions.last().copied().unwrap_or(start.fraction);
        let clock_before = self.clocks.last().copied().unwrap_or(0);
        let total = fraction_before + rate;
        let fraction = total & ((1 << DECAY_LOG) - 1);
        let clock = clock_before + (total >> DECAY_LOG);
        if let Some(trace) = trace {
            for (value, cell) in [
                (Value::DecayGate, input.gates[0].into()),
                (Value::StrengthGate, input.gates[1].into()),
                (Value::Slowness, slowness),
                (Value::Rate, rate),
                (Value::FractionBefore, fraction_before),
                (Value::Fraction, fraction),
                (Value::ClockBefore, clock_before),
                (Value::Clock, clock),
            ] {
                trace.set_row(value, self.clocks.len(), &[cell]);
            }
        }
        self.fractions.push(fraction);
        self.clocks.push(clock);
        clock
    }

    /// Returns the factors of the last row, whose clock has advanced.
    fn pair_factors(
        &self,
        input: &HeadRow<'_>,
        strength: i32,
        trace: Option<&mut HeadTrace>,
    ) -> PairFactors {
        let t = self.clocks.len() - 1;
        let mut factors = PairFactors {
            of_update: [0; CHUNK],
            of_output: [0; CHUNK],
        };
        let mut pair_decays = [0; CHUNK];
        let mut overlaps = [0; CHUNK];
        for (j, (&clock, &[kk, qk])) in self.clocks.iter().zip(input.products).enumerate() {
            pair_decays[j] = decay(self.clocks[t] - clock);
            // An update does not read itself.
            if j < t {
                overlaps[j] = coarsen(pair_decays[j].wrapping_mul(kk), DECAY_LOG as u8);
            }
            factors.of_update[j] = coarsen(strength.wrapping_mul(overlaps[j]), UNIT_LOG) as i16;
            factors.of_output[j] = coarsen(pair_decays[j].wrapping_mul(qk), UNIT_LOG) as i16;
        }
        if let Some(trace) = trace {
            trace.set_row(Value::PairDecay, t, &pair_decays[..=t]);
            trace.set_row(Value::Overlap, t, &overlaps[..=t]);
            trace.set_row(Value::UpdateFactor, t, &factors.of_update[..=t]);
            trace.set_row(Value::OutputFactor, t, &factors.of_output[..=t]);
        }
        factors
    }

    /// Records the values that a traced chunk has once all its rows are known.
    pub(crate) fn finish(&self, start: &HeadStart, trace: &mut HeadTrace) {
        for t in 0..self.clocks.len() {
            trace.set_row(Value::KeyClock, t, &self.clocks);
        }
        let (low, high) = start.state.split_at(start.state.len() / 2);
        trace.set(Value::StateLow, low);
        trace.set(Value::StateHigh, high);
    }

    /// Returns the start of the chunk after this full one, whose `keys` are indexed by
    /// `[row][channel]`. Also returns whether a value wrapped around.
    pub(crate) fn next_start(
        &self,
        start: &HeadStart,
        keys: &[i16],
        mut trace: Option<&mut HeadTrace>,
    ) -> (HeadStart, bool) {
        let dim = keys.len() / CHUNK;
        let last = self.clocks[CHUNK - 1];
        let whole = decay(last);
        let mut written = vec![0; dim * CHUNK];
        for (j, (key, &clock)) in keys.chunks_exact(dim).zip(&self.clocks).enumerate() {
            let to_end = decay(last - clock);
            let faded = &mut [0; MAX_DIM][..dim];
            scale(to_end, key, faded);
            for (line, &value) in written.as_chunks_mut::<CHUNK>().0.iter_mut().zip(&*faded) {
                line[j] = value;
            }
            if let Some(trace) = trace.as_deref_mut() {
                trace.set_row(Value::ToEnd, j, &[to_end]);
            }
        }
        let entries = dim * dim;
        let mut sums = vec![0; 2 * entries];
        dot_products(&self.updates, &written, CHUNK, &mut sums, dim);
        let mut state = start.state.clone();
        state.resize(2 * entries, 0);
        let (state_low, state_high) = state.split_at_mut(entries);
        let (sums_low, sums_high) = sums.split_at(entries);
        let changed = wide!({
            let mut changed = 0;
            let cells = state_low.iter_mut().zip(state_high.iter_mut());
            for ((low, high), (&sum_low, &sum_high)) in cells.zip(sums_low.iter().zip(sums_high)) {
                let decayed = |limb: i16, sum: i32| sum.wrapping_add(whole * i32::from(limb));
                let (next, wrapped) =
                    settle(decayed(*low, sum_low), decayed(*high, sum_high), STATE_BITS);
                changed |= wrapped;
                let next = limbs(next);
                [*low, *high] = [next[0] as i16, next[1] as i16];
            }
            changed
        });
        if let Some(trace) = trace {
            trace.set(Value::LastClock, &[last; CHUNK]);
            trace.set(Value::Whole, &[whole; CHUNK]);
            trace.set(Value::WrittenKey, &written);
            trace.set(Value::WrittenLow, sums_low);
            trace.set(Value::WrittenHigh, sums_high);
            trace.set(Value::NextLow, state_low);
            trace.set(Value::NextHigh, state_high);
        }
        let fraction = self.fractions[CHUNK - 1];
        (HeadStart { fraction, state }, changed != 0)
    }
}
