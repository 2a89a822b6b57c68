//! Implements the Fiat–Shamir transcript of suite 2 (Poseidon252), with labelled absorption,
//! domain-separated challenges and grinding. Mirrors `protocol/src/transcript`.
//!
//! The order of calls is part of the protocol and is defined by the verifier. The transcript
//! rejects lengths that do not fit in a tag, and invalid grinding nonces.

use core::poseidon::hades_permutation;
use crate::field::kernel::{append_seven, draw_four, words_seven};
use crate::field::{M31, QM31, pack2, zero};

/// Domain separators, one for each use of the hash.
mod domain {
    pub const ABSORB: felt252 = 1;
    pub const DRAW: felt252 = 2;
    pub const STREAM: felt252 = 3;
    pub const POW_PREFIX: felt252 = 4;
    pub const POW: felt252 = 5;
    pub const FORK: felt252 = 6;
    pub const DIGEST: felt252 = 7;
    pub const ABSORB_FELTS: felt252 = 8;
    pub const ABSORB_DIGEST: felt252 = 9;
    pub const ABSORB_U64: felt252 = 10;
    pub const ABSORB_U32S: felt252 = 11;
}

/// Number of 32-bit words in a hash output that are practically uniform.
const BLOCK: u32 = 7;

/// A running transcript: the state commits to everything absorbed and drawn so far.
#[derive(Copy, Drop)]
pub struct Transcript {
    pub state: felt252,
}

/// Returns the tag that separates uses of the hash: a label, a domain and a length, packed into one
/// felt.
#[inline(always)]
fn tag(domain: felt252, label: felt252, n: felt252) -> felt252 {
    label * 0x10000000000 + domain * 0x100000000 + n
}

/// Returns the Poseidon hash of a list of two felts.
#[inline(always)]
pub fn hash2(a: felt252, b: felt252) -> felt252 {
    let (s0, s1, s2) = hades_permutation(a, b, 0);
    let (h, _, _) = hades_permutation(s0 + 1, s1, s2);
    h
}

/// Returns the Poseidon hash of a list of three felts.
#[inline(always)]
pub fn hash3(a: felt252, b: felt252, c: felt252) -> felt252 {
    let (s0, s1, s2) = hades_permutation(a, b, 0);
    let (h, _, _) = hades_permutation(s0 + c, s1 + 1, s2);
    h
}

/// Returns the Poseidon hash of a list of four felts.
#[inline(always)]
pub fn hash4(a: felt252, b: felt252, c: felt252, d: felt252) -> felt252 {
    let (s0, s1, s2) = hades_permutation(a, b, 0);
    let (s0, s1, s2) = hades_permutation(s0 + c, s1 + d, s2);
    let (h, _, _) = hades_permutation(s0 + 1, s1, s2);
    h
}

/// Returns the Poseidon hash of one felt followed by a list.
pub fn hash_span(a: felt252, mut rest: Span<felt252>) -> felt252 {
    match rest.pop_front() {
        Option::Some(b) => hash2_span(a, *b, rest),
        Option::None => {
            let (h, _, _) = hades_permutation(a, 1, 0);
            h
        },
    }
}

/// Returns the Poseidon hash of two felts followed by a list.
#[inline(never)]
pub fn hash2_span(a: felt252, b: felt252, mut rest: Span<felt252>) -> felt252 {
    let (mut s0, mut s1, mut s2) = hades_permutation(a, b, 0);
    loop {
        match rest.pop_front() {
            Option::Some(x) => {
                match rest.pop_front() {
                    Option::Some(y) => {
                        let (t0, t1, t2) = hades_permutation(s0 + *x, s1 + *y, s2);
                        s0 = t0;
                        s1 = t1;
                        s2 = t2;
                    },
                    Option::None => {
                        let (h, _, _) = hades_permutation(s0 + *x, s1 + 1, s2);
                        break h;
                    },
                }
            },
            Option::None => {
                let (h, _, _) = hades_permutation(s0 + 1, s1, s2);
                break h;
            },
        }
    }
}

/// Packs extension-field elements, two per felt. An odd last element goes in the low half of its
/// felt.
#[inline(never)]
pub fn pack(mut values: Span<QM31>) -> Array<felt252> {
    let mut out: Array<felt252> = array![];
    while let Option::Some(a) = values.pop_front() {
        match values.pop_front() {
            Option::Some(b) => out.append(pack2(*a, *b)),
            Option::None => out.append(pack2(*a, zero())),
        }
    }
    out
}

/// The state of the hash function in the middle of a list of elements.
#[derive(Copy, Drop, Serde)]
pub struct Sponge {
    pub s0: felt252,
    pub s1: felt252,
    pub s2: felt252,
}

/// Hashes elements four at a time, packed as by [`pack`], and leaves up to three in `values`.
#[inline(never)]
pub fn continue_list(sponge: Sponge, ref values: Span<QM31>) -> Sponge {
    let Sponge { mut s0, mut s1, mut s2 } = sponge;
    while let Option::Some(four) = values.multi_pop_front::<4>() {
        let [a, b, c, d] = (*four).unbox();
        let (t0, t1, t2) = hades_permutation(s0 + pack2(a, b), s1 + pack2(c, d), s2);
        s0 = t0;
        s1 = t1;
        s2 = t2;
    }
    Sponge { s0, s1, s2 }
}

/// Hashes the last elements of a list, and returns the transcript's next state.
#[inline(never)]
pub fn finish_list(sponge: Sponge, mut values: Span<QM31>) -> felt252 {
    let Sponge { mut s0, mut s1, mut s2 } = continue_list(sponge, ref values);
    // Up to three elements remain, in up to two felts. They are followed by the padding value 1.
    let (first, second) = match values.pop_front() {
        Option::None => (1, 0),
        Option::Some(a) => match values.pop_front() {
            Option::None => (pack2(*a, zero()), 1),
            Option::Some(b) => match values.pop_front() {
                Option::None => (pack2(*a, *b), 1),
                Option::Some(c) => {
                    let (t0, t1, t2) = hades_permutation(s0 + pack2(*a, *b), s1 + pack2(*c, zero()), s2);
                    s0 = t0;
                    s1 = t1;
                    s2 = t2;
                    (1, 0)
                },
            },
        },
    };
    let (h, _, _) = hades_permutation(s0 + first, s1 + second, s2);
    h
}

/// Returns a new transcript for `(kind, index)`. The derivation is injective in all arguments.
#[inline(never)]
pub fn fork(seed: felt252, version: u32, suite: u8, mode: u8, kind: u8, index: u32) -> Transcript {
    let name = version.into()
        + suite.into() * 0x100000000
        + mode.into() * 0x10000000000
        + kind.into() * 0x1000000000000
        + index.into() * 0x100000000000000;
    Transcript { state: hash3(tag(domain::FORK, 0, 0), seed, name) }
}

/// Returns block `k` of the pseudorandom stream that is derived from a state.
#[inline(always)]
fn block(seed: felt252, k: felt252) -> felt252 {
    hash2(tag(domain::STREAM, 0, k), seed)
}

/// Draws at least `n` base-field coordinates from a state. Each is a 32-bit word without its top
/// bit, and values equal to p are skipped.
#[inline(never)]
pub(crate) fn coordinates(seed: felt252, n: u32) -> Array<M31> {
    let mut out: Array<M31> = array![];
    let mut k = 0;
    while out.len() < n {
        append_seven(ref out, block(seed, k));
        k += 1;
    }
    out
}

/// Groups consecutive coordinates into `n` extension-field elements.
#[inline(never)]
pub(crate) fn elements(mut coordinates: Span<M31>, n: u32) -> Array<QM31> {
    let mut out: Array<QM31> = array![];
    while out.len() < n {
        let [a, b, c, d] = (*coordinates.multi_pop_front::<4>().unwrap()).unbox();
        out.append(QM31 { c0: a.v, c1: b.v, c2: c.v, c3: d.v });
    }
    out
}

#[generate_trait]
pub impl TranscriptImpl of TranscriptTrait {
    /// Starts a transcript whose first absorbed datum is `label`, a short string.
    #[inline(never)]
    fn new(label: felt252) -> Transcript {
        let (mut len, mut rest): (u32, u256) = (0, label.into());
        while rest != 0 {
            rest = rest / 256;
            len += 1;
        }
        let mut t = Transcript { state: 0 };
        t.absorb_bytes31('init', label, len);
        t
    }

    /// Absorbs at most 31 bytes, given as their big-endian integer.
    #[inline(never)]
    fn absorb_bytes31(ref self: Transcript, label: felt252, data: felt252, len: u32) {
        assert(len <= 31, 'too many bytes');
        let (mut bound, mut left): (u256, u32) = (1, len);
        while left != 0 {
            bound *= 256;
            left -= 1;
        }
        assert(data.into() < bound, 'more bytes than said');
        let tag = tag(domain::ABSORB, label, len.into());
        self.state = if len == 0 {
            hash2(tag, self.state)
        } else {
            hash3(tag, self.state, data)
        };
    }

    /// Absorbs field elements.
    #[inline(never)]
    fn absorb_felts(ref self: Transcript, label: felt252, values: Span<QM31>) {
        self.state = finish_list(self.begin_list(label, values.len()), values);
    }

    /// Begins to absorb `n` field elements.
    #[inline(always)]
    fn begin_list(self: Transcript, label: felt252, n: u32) -> Sponge {
        let (s0, s1, s2) = hades_permutation(tag(domain::ABSORB_FELTS, label, n.into()), self.state, 0);
        Sponge { s0, s1, s2 }
    }

    /// Absorbs `n` packed field elements. The caller must have packed them itself, or validated
    /// them by unpacking them.
    #[inline(never)]
    fn absorb_packed(ref self: Transcript, label: felt252, n: u32, packed: Span<felt252>) {
        let (felts, odd) = DivRem::div_rem(n, 2);
        assert(packed.len() == felts + odd, 'other length than packed');
        self.state = hash2_span(tag(domain::ABSORB_FELTS, label, n.into()), self.state, packed);
    }

    /// Absorbs one or two field elements (`n`) that are packed in one felt, which the caller has
    /// validated.
    #[inline(never)]
    fn absorb_one(ref self: Transcript, label: felt252, n: felt252, packed: felt252) {
        self.state = hash3(tag(domain::ABSORB_FELTS, label, n), self.state, packed);
    }

    /// Absorbs three or four field elements (`n`) that are packed in two felts, which the caller
    /// has validated.
    #[inline(never)]
    fn absorb_two(ref self: Transcript, label: felt252, n: felt252, first: felt252, second: felt252) {
        self.state = hash4(tag(domain::ABSORB_FELTS, label, n), self.state, first, second);
    }

    /// Absorbs a Merkle root or another digest.
    #[inline(never)]
    fn absorb_digest(ref self: Transcript, label: felt252, digest: felt252) {
        self.state = hash3(tag(domain::ABSORB_DIGEST, label, 1), self.state, digest);
    }

    /// Absorbs an unsigned integer.
    #[inline(never)]
    fn absorb_u64(ref self: Transcript, label: felt252, v: u64) {
        self.state = hash3(tag(domain::ABSORB_U64, label, 1), self.state, v.into());
    }

    /// Absorbs 32-bit integers, seven per felt, lowest first.
    #[inline(never)]
    fn absorb_u32s(ref self: Transcript, label: felt252, mut values: Span<u32>) {
        let n = values.len();
        let mut packed: Array<felt252> = array![];
        while !values.is_empty() {
            let (mut felt, mut scale, mut left) = (0, 1, BLOCK);
            while left != 0 {
                match values.pop_front() {
                    Option::Some(v) => felt += scale * (*v).into(),
                    Option::None => { break; },
                }
                scale *= 0x100000000;
                left -= 1;
            }
            packed.append(felt);
        }
        self.state = hash2_span(tag(domain::ABSORB_U32S, label, n.into()), self.state, packed.span());
    }

    /// Draws one challenge, uniform in QM31.
    #[inline(never)]
    fn draw(ref self: Transcript, label: felt252) -> QM31 {
        self.state = hash2(tag(domain::DRAW, label, 0), self.state);
        match draw_four(block(self.state, 0)) {
            Option::Some(drawn) => drawn,
            // This rare case uses loops, which cost gas only when they run. Other branches are
            // always charged.
            Option::None => *elements(coordinates(self.state, 4).span(), 1).at(0),
        }
    }

    /// Draws `n` challenges at once.
    #[inline(never)]
    fn draw_many(ref self: Transcript, label: felt252, n: u32) -> Array<QM31> {
        self.state = hash2(tag(domain::DRAW, label, 0), self.state);
        elements(coordinates(self.state, 4 * n).span(), n)
    }

    /// Draws `count` independent, uniform positions in `[0, 2^log)`. Duplicates are kept.
    #[inline(never)]
    fn draw_positions(ref self: Transcript, label: felt252, log: u32, count: u32) -> Array<u32> {
        self.state = hash2(tag(domain::DRAW, label, 0), self.state);
        assert(log <= 32, 'positions above 32 bits');
        let size: NonZero<u128> = wide_power(log).try_into().unwrap();
        let mut out: Array<u32> = array![];
        let mut k = 0;
        while out.len() < count {
            for word in words_seven(block(self.state, k)).span() {
                if out.len() < count {
                    let (_, position) = DivRem::div_rem((*word).into(), size);
                    out.append(position.try_into().unwrap());
                }
            }
            k += 1;
        }
        out
    }

    /// Checks and absorbs a grinding nonce; `bits` may be 0.
    #[inline(never)]
    fn accept_pow(ref self: Transcript, bits: u32, nonce: u64) {
        assert(bits <= 64, 'grinding');
        let prefix = hash2(tag(domain::POW_PREFIX, 0, bits.into()), self.state);
        let hash: u256 = hash3(tag(domain::POW, 0, 0), prefix, nonce.into()).into();
        let size: NonZero<u128> = wide_power(bits).try_into().unwrap();
        let (_, rest) = DivRem::div_rem(hash.low, size);
        assert(rest == 0, 'grinding');
        self.absorb_u64('pow', nonce);
    }

    /// Returns a domain-separated digest of the current state.
    #[inline(never)]
    fn digest(self: Transcript) -> felt252 {
        hash2(tag(domain::DIGEST, 0, 0), self.state)
    }
}

/// `2^n` for `n < 32`.
#[inline(never)]
pub fn power(n: u32) -> u32 {
    wide_power(n).try_into().expect('power of 32 bits')
}

/// `2^n` for `n <= 64`.
#[inline(never)]
fn wide_power(n: u32) -> u128 {
    assert(n <= 64, 'power of 65 bits');
    let (high, low) = DivRem::div_rem(n, 8);
    *LOW_POWERS.span().at(low) * *HIGH_POWERS.span().at(high)
}

/// `2^i` and `2^(8 i)`: the two factors from which [`wide_power`] builds a power of two.
const LOW_POWERS: [u128; 8] = [1, 0x2, 0x4, 0x8, 0x10, 0x20, 0x40, 0x80];
const HIGH_POWERS: [u128; 9] = [
    1, 0x100, 0x10000, 0x1000000, 0x100000000, 0x10000000000, 0x1000000000000, 0x100000000000000, 0x10000000000000000,
];
