//! Implements Starknet's Poseidon permutation with one state per SIMD lane. Inputs may be any
//! integers below 2^256; outputs are reduced modulo p.
//!
//! An element is stored as nine 29-bit limbs in Montgomery form, that is, multiplied by 2^261 mod p
//! (Montgomery 1985). With `p = 2^251 + 17·2^192 + 1`, each reduction step needs two
//! multiplications by small constants. Operands of a multiplication stay below 2^254 and are not
//! reduced further.

use crate::lanes::Lanes;
use crate::{State, U256, from_digest, set_bits};
use sha2::{Digest as _, Sha256};
use starknet_types_core::felt::{Felt, NonZeroFelt};
use std::sync::LazyLock;

const LIMBS: usize = 9;
const LIMB_BITS: usize = 29;
const LIMB_MASK: u64 = (1 << LIMB_BITS) - 1;
/// The limbs of the modulus p.
const P: [u64; LIMBS] = [1, 0, 0, 0, 0, 0, 17 << 18, 0, 1 << 19];
const ONE: [u64; LIMBS] = [1, 0, 0, 0, 0, 0, 0, 0, 0];
/// Number of full rounds, which cube all three elements, before the partial rounds and again after
/// them.
const HALF_FULL_ROUNDS: usize = 4;
/// Total number of rounds, including 83 partial rounds, which cube only the last element.
const ROUNDS: usize = 2 * HALF_FULL_ROUNDS + 83;
/// Number of lanes in the widest supported register.
const MAX_LANES: usize = 8;

type Limbs<L> = [L; LIMBS];

struct Constants {
    /// `2^522 mod p`. Montgomery multiplication by this value converts an integer to Montgomery
    /// form.
    r_squared: Limbs<u64>,
    half: Limbs<u64>,
    /// Zero modulo p. This and the following constants have a margin for [`add_and_reduce`].
    zero: Limbs<u64>,
    /// The constants that are added before each full round.
    full_rounds: Vec<[Limbs<u64>; 3]>,
    /// The constant that is added to the last element before each partial round, and after the last.
    partial_rounds: Vec<Limbs<u64>>,
}

static CONSTANTS: LazyLock<Constants> = LazyLock::new(|| {
    let montgomery_r = Felt::TWO.pow((LIMBS * LIMB_BITS) as u32);
    let to_limbs = |felt: Felt| limbs(&from_digest(&(felt * montgomery_r).to_bytes_be()));
    let with_margin = |felt: Felt| with_borrow_margin(to_limbs(felt));
    // The round constants are derived as in Starknet.
    let constant = |i: usize| Felt::from_bytes_be_slice(&Sha256::digest(format!("Hades{i}")));
    let round = |r: usize| [0, 1, 2].map(|k| constant(3 * r + k));
    let mut full_rounds: Vec<_> = (0..HALF_FULL_ROUNDS).map(round).collect();

    // Partial rounds are linear in the first two elements, so their constants can wait: `a` and `b`
    // are what those elements still lack.
    let [mut a, mut b, c] = round(HALF_FULL_ROUNDS);
    let mut partial_rounds = vec![c];
    for next in (HALF_FULL_ROUNDS + 1..=ROUNDS - HALF_FULL_ROUNDS).map(round) {
        let c = a + b + next[2];
        partial_rounds.push(c);
        // The small form of the sum includes `c`, which thus reaches the next `a` twice.
        [a, b] = [a + a + a + b + next[0] - c - c, a - b + next[1]];
    }
    full_rounds.push([a, b, Felt::ZERO]);
    full_rounds.extend((ROUNDS - HALF_FULL_ROUNDS + 1..ROUNDS).map(round));
    Constants {
        r_squared: to_limbs(montgomery_r),
        half: to_limbs(Felt::ONE.field_div(&NonZeroFelt::TWO)),
        zero: with_margin(Felt::ZERO),
        full_rounds: full_rounds
            .iter()
            .map(|round| round.map(with_margin))
            .collect(),
        partial_rounds: partial_rounds.into_iter().map(with_margin).collect(),
    }
});

/// Splits an integer into 29-bit limbs, least significant first.
fn limbs(number: &U256) -> Limbs<u64> {
    std::array::from_fn(|i| {
        let word = LIMB_BITS * i / 64;
        let bit = LIMB_BITS * i % 64;
        let pair =
            u128::from(number[word]) | u128::from(number.get(word + 1).copied().unwrap_or(0)) << 64;
        (pair >> bit) as u64 & LIMB_MASK
    })
}

/// Adds 16p and redistributes value between the limbs, so that the limbs of two elements and of a
/// multiple of p can be subtracted without underflow.
fn with_borrow_margin(limbs: Limbs<u64>) -> Limbs<u64> {
    // Every limb but the top one borrows 4 units from the limb above it, which leaves the value
    // unchanged.
    let borrowed = |i| if i + 1 < LIMBS { 4 << LIMB_BITS } else { 0 };
    let lent = |i| if i > 0 { 4 } else { 0 };
    std::array::from_fn(|i| limbs[i] + 16 * P[i] + borrowed(i) - lent(i))
}

/// Permutes `states` in place, `L::COUNT` states at a time.
#[inline(always)]
pub(crate) fn permute<L: Lanes>(states: &mut [State]) {
    let constants = &*CONSTANTS;
    for states in states.chunks_mut(L::COUNT) {
        let mut x = [[L::splat(0); LIMBS]; 3];
        for (k, x) in x.iter_mut().enumerate() {
            *x = montgomery_mul(&gather(states, k), &splat(&constants.r_squared));
        }
        for (round, constant) in constants.full_rounds.iter().enumerate() {
            if round == HALF_FULL_ROUNDS {
                partial_rounds(&mut x, constants);
            }
            for (x, constant) in x.iter_mut().zip(constant) {
                *x = add_and_reduce(x, constant);
            }
            for x in &mut x {
                *x = montgomery_mul(&montgomery_square(x), x);
            }
            mix(&mut x);
        }
        // Convert back from Montgomery form.
        for (k, x) in x.iter().enumerate() {
            let x = add_and_reduce(x, &constants.zero);
            scatter(&montgomery_mul(&x, &splat(&ONE)), states, k);
        }
    }
}

/// Runs the partial rounds, which cube only the `c` of a state `(a, b, c)`.
///
/// With `z = 2c³`, the sum `s = a + b` and the difference `d = a - b`, the MDS matrix gives `c' = s - z`,
/// `s' = 2(s + d) + z` and `d' = 2s`. Once `c'` is reduced, `c' + z` is a small form of `s`. So a round
/// reduces one element instead of three.
#[inline(always)]
fn partial_rounds<L: Lanes>([a, b, c]: &mut [Limbs<L>; 3], constants: &Constants) {
    *a = add_and_reduce(a, &constants.zero);
    *b = add_and_reduce(b, &constants.zero);
    let mut sum = add(a, b);
    let mut difference = add_and_reduce(&sub(a, b), &constants.zero);
    let first = add_and_reduce(c, &constants.partial_rounds[0]);
    let mut z = twice_cube(&first);
    for constant in &constants.partial_rounds[1..] {
        *c = add_and_reduce(&sub(&sum, &z), constant);
        let small_sum = add(c, &z);
        let both = add(&small_sum, &difference);
        sum = add(&add(&both, &both), &z);
        difference = add(&small_sum, &small_sum);
        // The cube follows its reduction within one iteration. Otherwise LLVM does not see that the limbs
        // have 32 bits, and emits whole 64-bit products.
        z = twice_cube(c);
    }
    let twice_a = add_and_reduce(&add(&sum, &difference), &constants.zero);
    *a = montgomery_mul(&twice_a, &splat(&constants.half));
    *b = sub(&sum, a);
}

#[inline(always)]
fn add<L: Lanes>(a: &Limbs<L>, b: &Limbs<L>) -> Limbs<L> {
    let mut out = *a;
    for (out, &b) in out.iter_mut().zip(b) {
        *out = out.add(b);
    }
    out
}

/// Subtracts limb by limb. Limbs may wrap around until [`add_and_reduce`].
#[inline(always)]
fn sub<L: Lanes>(a: &Limbs<L>, b: &Limbs<L>) -> Limbs<L> {
    let mut out = *a;
    for (out, &b) in out.iter_mut().zip(b) {
        *out = out.sub(b);
    }
    out
}

#[inline(always)]
fn splat<L: Lanes>(limbs: &Limbs<u64>) -> Limbs<L> {
    let mut out = [L::splat(0); LIMBS];
    for (out, &limb) in out.iter_mut().zip(limbs) {
        *out = L::splat(limb);
    }
    out
}

/// Loads element `k` of every state, one state per lane.
#[inline(always)]
fn gather<L: Lanes>(states: &[State], k: usize) -> Limbs<L> {
    let mut words = [[0; MAX_LANES]; LIMBS];
    for (lane, state) in states.iter().enumerate() {
        words
            .iter_mut()
            .zip(limbs(&state[k]))
            .for_each(|(words, limb)| words[lane] = limb);
    }
    let mut out = [L::splat(0); LIMBS];
    for (out, words) in out.iter_mut().zip(&words) {
        *out = L::load(words);
    }
    out
}

/// Stores each lane of `x` as element `k` of its state. Values must be at most p; p itself is
/// stored as 0.
#[inline(always)]
fn scatter<L: Lanes>(x: &Limbs<L>, states: &mut [State], k: usize) {
    let mut words = [[0; MAX_LANES]; LIMBS];
    for (words, limb) in words.iter_mut().zip(x) {
        limb.store(words);
    }
    for (lane, state) in states.iter_mut().enumerate() {
        let limbs = words.map(|words| words[lane]);
        state[k] = U256::default();
        if limbs != P {
            limbs
                .iter()
                .enumerate()
                .for_each(|(i, &limb)| set_bits(&mut state[k], LIMB_BITS * i, limb));
        }
    }
}

/// Applies the MDS matrix: `(3a + b + c, a - b + c, a + b - 2c)`. Limbs may wrap around until the
/// next round's constants are added.
#[inline(always)]
fn mix<L: Lanes>([a, b, c]: &mut [Limbs<L>; 3]) {
    for ((a, b), c) in a.iter_mut().zip(b).zip(c) {
        let sum = a.add(*b);
        let outer = a.add(*c);
        *a = sum.add(outer).add(*a);
        *b = outer.sub(*b);
        *c = sum.sub(c.add(*c));
    }
}

/// Adds a constant that has the margin of [`with_borrow_margin`], and reduces the sum to at most
/// slightly above 2^252, by subtracting a multiple of p estimated from its top limb. The sum must be
/// between 2^251 and 2^257.
#[inline(always)]
fn add_and_reduce<L: Lanes>(x: &Limbs<L>, constant: &Limbs<u64>) -> Limbs<L> {
    let mut x = add(x, &splat(constant));
    // Bit 19 of limb 8 is bit 251 of `x`. Only limbs 0, 6 and 8 of p are non-zero.
    let multiple = x[8].shifted::<19>().sub(L::splat(1));
    x[0] = x[0].sub(multiple);
    x[6] = x[6].sub(multiple.times(L::splat(P[6])));
    x[8] = x[8].and(L::splat(P[8] - 1)).add(L::splat(P[8]));
    propagate_carries(x)
}

#[inline(always)]
fn propagate_carries<L: Lanes>(mut x: Limbs<L>) -> Limbs<L> {
    for i in 0..LIMBS - 1 {
        x[i + 1] = x[i + 1].add(x[i].shifted::<29>());
        x[i] = x[i].and(L::splat(LIMB_MASK));
    }
    x
}

/// Unrolls a block over these indices, because sums stay in registers only if their indices are constants.
macro_rules! unrolled {
    ($i:ident in [$($n:literal)*] $body:block) => {
        $({
            let $i: usize = $n;
            $body
        })*
    };
}

#[inline(always)]
fn twice_cube<L: Lanes>(x: &Limbs<L>) -> Limbs<L> {
    montgomery_mul(&montgomery_square(x), &add(x, x))
}

#[inline(always)]
fn montgomery_mul<L: Lanes>(a: &Limbs<L>, b: &Limbs<L>) -> Limbs<L> {
    product::<L, false>(a, b)
}

#[inline(always)]
fn montgomery_square<L: Lanes>(a: &Limbs<L>) -> Limbs<L> {
    product::<L, true>(a, &add(a, a))
}

/// Computes `a·b / 2^261 mod p`, one column of limbs at a time. With `IS_SQUARE`, `b` must be `2a`, and the
/// numerator is `a²`. The result exceeds the quotient by at most p, and no sum reaches 2^63.
///
/// A multiple of p clears the low 29 bits of each of the first nine columns. Since p is 1 mod 2^29, that
/// multiple is their complement plus 1, and it carries 1. The carry stands in for the next column's "plus 1",
/// so only the first column and the result add a 1.
#[inline(always)]
fn product<L: Lanes, const IS_SQUARE: bool>(a: &Limbs<L>, b: &Limbs<L>) -> Limbs<L> {
    let mask = L::splat(LIMB_MASK);
    let mut carry = L::splat(0);
    let mut multiples = [L::splat(0); LIMBS];
    let mut out = [L::splat(0); LIMBS];
    unrolled!(column in [0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16] {
        let mut sum = L::splat((column == LIMBS).into());
        unrolled!(i in [0 1 2 3 4 5 6 7 8] {
            let j = column.wrapping_sub(i);
            if IS_SQUARE && i == j {
                sum = sum.add(a[i].times(a[i]));
            } else if j < LIMBS && (!IS_SQUARE || i < j) {
                sum = sum.add(a[i].times(b[j]));
            }
        });
        unrolled!(limb in [8 6] {
            if let Some(multiple) = multiples.get(column.wrapping_sub(limb)) {
                sum = sum.add(multiple.times(L::splat(P[limb])));
            }
        });
        sum = sum.add(carry);
        carry = sum.shifted::<29>();
        match multiples.get_mut(column) {
            Some(multiple) => *multiple = sum.not_and(mask).add(L::splat((column == 0).into())),
            None => out[column % LIMBS] = sum.and(mask),
        }
    });
    out[LIMBS - 1] = carry;
    out
}
