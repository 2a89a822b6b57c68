//! Values packed in felts, as calldata and state carry them. Refuses coordinates that are not canonical and padding that is
//! not zero, so that every value has one encoding.

use obelysk_bounded::{Counting, range};
use crate::field::{QM31, unpack2, zero};

/// The next felt.
pub fn take(ref data: Span<felt252>) -> felt252 {
    *data.pop_front().expect('calldata too short')
}

/// The next `n` felts.
#[inline(never)]
pub fn take_felts(ref data: Span<felt252>, n: u32) -> Span<felt252> {
    let left = data.len();
    assert(n <= left, 'calldata too short');
    let taken = data.slice(0, n);
    data = data.slice(n, left - n);
    taken
}

/// The next felt as a nonce.
#[inline(never)]
pub fn take_u64(ref data: Span<felt252>) -> u64 {
    take(ref data).try_into().expect('not a u64')
}

/// Felts that hold `n` values of the extension field.
pub fn felts_of(n: u32) -> u32 {
    (n + 1) / 2
}

/// The next `n` values, two per felt.
#[inline(never)]
pub fn take_many(ref data: Span<felt252>, n: u32) -> Span<QM31> {
    unpack_many(take_felts(ref data, felts_of(n)), n).span()
}

/// Unpacks `n` values, two per felt; an odd last one fills the low half.
#[inline(never)]
pub fn unpack_many(mut felts: Span<felt252>, n: u32) -> Array<QM31> {
    assert(felts.len() == felts_of(n), 'packed length');
    let mut values = array![];
    while let Some(felt) = felts.pop_front() {
        let (low, high) = unpack2(*felt);
        values.append(low);
        if values.len() == n {
            assert(high == zero(), 'padding');
        } else {
            values.append(high);
        }
    }
    values
}

/// The next `n` of values that are unpacked already.
#[inline(never)]
pub fn take_values(ref values: Span<QM31>, n: u32) -> Span<QM31> {
    let taken = values.slice(0, n);
    values = values.slice(n, values.len() - n);
    taken
}

/// 32-bit words in one felt.
const WORDS: u32 = 7;

/// Appends words, seven per felt, lowest first.
#[inline(never)]
pub fn pack_words(ref out: Array<felt252>, mut words: Span<u32>) {
    while !words.is_empty() {
        let (mut felt, mut unit) = (0, 1);
        let mut turns = range(0, WORDS);
        while let Some(_) = turns.step() {
            if let Some(word) = words.pop_front() {
                felt += (*word).into() * unit;
                unit *= 0x100000000;
            }
        }
        out.append(felt);
    }
}

/// Inverse of `pack_words` for the next `n` words.
#[inline(never)]
pub fn take_words(ref data: Span<felt252>, n: u32) -> Array<u32> {
    let mut words = array![];
    while words.len() != n {
        let felt: u256 = take(ref data).into();
        let mut rest = felt.low;
        let mut each_k = range(0, WORDS);
        while let Some(k) = each_k.step() {
            if k == 4 {
                rest = felt.high;
            }
            let (later, word) = DivRem::div_rem(rest, 0x100000000);
            rest = later;
            if words.len() == n {
                assert(word == 0, 'padding');
            } else {
                words.append(word.try_into().unwrap());
            }
        }
        assert(rest == 0, 'padding');
    }
    words
}
