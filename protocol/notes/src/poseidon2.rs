//! The permutation P: Poseidon2 (Grassi, Khovratovich and Schofnegger, ePrint 2023/323) over M31,
//! with width 16 and the S-box x^5.
//!
//! Matrices and constants are those of Plonky3's `p3-mersenne-31` 0.8 (MIT or Apache-2.0), which
//! derives the constants from the paper's Grain generator. P applies the external layer, four full
//! rounds, the partial rounds, and four more full rounds.

use crate::{M31, P};
use std::ops::{Add, Mul};

/// Number of elements in the state.
pub const WIDTH: usize = 16;
/// Number of full rounds, which apply the S-box to every element. Half of them come first, and half
/// last.
pub const FULL_ROUNDS: usize = 8;
/// Number of partial rounds, which apply the S-box to the first element only.
pub const PARTIAL_ROUNDS: usize = 14;

/// The state that P permutes.
pub type State = [M31; WIDTH];

/// Round constants of the full rounds, added before the S-boxes.
pub const FULL_CONSTANTS: [[u32; WIDTH]; FULL_ROUNDS] = [
    [
        0x768bab52, 0x70e0ab7d, 0x3d266c8a, 0x6da42045, 0x600fef22, 0x41dace6b, 0x64f9bdd4,
        0x5d42d4fe, 0x76b1516d, 0x6fc9a717, 0x70ac4fb6, 0x00194ef6, 0x22b644e2, 0x1f7916d5,
        0x47581be2, 0x2710a123,
    ],
    [
        0x6284e867, 0x018d3afe, 0x5df99ef3, 0x4c1e467b, 0x566f6abc, 0x2994e427, 0x538a6d42,
        0x5d7bf2cf, 0x7fda2dab, 0x0fd854c4, 0x46922fca, 0x3d7763a1, 0x19fd05ca, 0x0a4bbb43,
        0x15075851, 0x3d903d76,
    ],
    [
        0x2d290ff7, 0x40809fa0, 0x59dac6ec, 0x127927a2, 0x6bbf0ea0, 0x0294140f, 0x24742976,
        0x6e84c081, 0x22484f4a, 0x354cae59, 0x0453ffe1, 0x3f47a3cc, 0x0088204e, 0x6066e109,
        0x3b7c4b80, 0x6b55665d,
    ],
    [
        0x3bc4b897, 0x735bf378, 0x508daf42, 0x1884fc2b, 0x7214f24c, 0x7498be0a, 0x1a60e640,
        0x3303f928, 0x29b46376, 0x5c96bb68, 0x65d097a5, 0x1d358e9f, 0x4a9a9017, 0x4724cf76,
        0x347af70f, 0x1e77e59a,
    ],
    [
        0x57090613, 0x1fa42108, 0x17bbef50, 0x1ff7e11c, 0x047b24ca, 0x4e140275, 0x4fa086f5,
        0x079b309c, 0x1159bd47, 0x6d37e4e5, 0x075d8dce, 0x12121ca0, 0x7f6a7c40, 0x68e182ba,
        0x5493201b, 0x0444a80e,
    ],
    [
        0x0064f4c6, 0x6467abe6, 0x66975762, 0x2af68f9b, 0x345b33be, 0x1b70d47f, 0x053db717,
        0x381189cb, 0x43b915f8, 0x20df3694, 0x0f459d26, 0x77a0e97b, 0x2f73e739, 0x1876c2f9,
        0x65a0e29a, 0x4cabefbe,
    ],
    [
        0x5abd1268, 0x4d34a760, 0x12771799, 0x69a0c9ac, 0x39091e55, 0x7f611cd0, 0x3af055da,
        0x7ac0bbdf, 0x6e0f3a24, 0x41e3b6f7, 0x49b3756d, 0x568bc538, 0x20c079d8, 0x1701c72c,
        0x7670dc6c, 0x5a439035,
    ],
    [
        0x7c93e00e, 0x561fbb4d, 0x1178907b, 0x02737406, 0x32fb24f1, 0x6323b60a, 0x6ab12418,
        0x42c99cea, 0x155a0b97, 0x53d1c6aa, 0x2bd20347, 0x279b3d73, 0x4f5f3c70, 0x0245af6c,
        0x238359d3, 0x49966a59,
    ],
];
/// Round constants of the partial rounds, added to the first element before its S-box.
pub const PARTIAL_CONSTANTS: [u32; PARTIAL_ROUNDS] = [
    0x7f7ec4bf, 0x0421926f, 0x5198e669, 0x34db3148, 0x4368bafd, 0x66685c7f, 0x78d3249a, 0x60187881,
    0x76dad67a, 0x0690b437, 0x1ea95311, 0x40e5369a, 0x38f103fc, 0x1d226a21,
];
/// The internal layer's matrix is the all-ones matrix plus this diagonal. The constant `P` here is
/// the modulus `2^31 - 1`, not the permutation.
pub(crate) const DIAGONAL: [u32; WIDTH] = [
    P - 2,
    1,
    2,
    4,
    8,
    16,
    32,
    64,
    128,
    256,
    1 << 10,
    1 << 12,
    1 << 13,
    1 << 14,
    1 << 15,
    1 << 16,
];

/// Applies the linear layer of the full rounds, for any type with addition. It multiplies each
/// block of four elements by the circulant matrix (2, 3, 1, 1), and then adds the sum of all blocks
/// to each block.
pub fn external_layer<T: Clone + Add<Output = T>>(state: &[T; WIDTH]) -> [T; WIDTH] {
    let mixed: [T; WIDTH] = std::array::from_fn(|i| {
        let at = |k: usize| state[i / 4 * 4 + (i + k) % 4].clone();
        let pair = at(0) + at(1);
        pair.clone() + pair + at(1) + at(2) + at(3)
    });
    let sums: [T; 4] = std::array::from_fn(|k| {
        mixed[k].clone() + mixed[k + 4].clone() + mixed[k + 8].clone() + mixed[k + 12].clone()
    });
    std::array::from_fn(|i| mixed[i].clone() + sums[i % 4].clone())
}

/// Applies the linear layer of the partial rounds, for any type with addition and scalar
/// multiplication.
pub fn internal_layer<T: Clone + Add<Output = T> + Mul<M31, Output = T>>(
    state: &[T; WIDTH],
) -> [T; WIDTH] {
    let sum = state[1..].iter().cloned().fold(state[0].clone(), Add::add);
    std::array::from_fn(|i| sum.clone() + state[i].clone() * M31::from_u32_unchecked(DIAGONAL[i]))
}

/// Computes the S-box x^5.
#[must_use]
pub(crate) fn sbox(x: M31) -> M31 {
    let square = x * x;
    square * square * x
}

/// Applies a full round: adds the round constants, applies the S-box to all elements, and then the
/// external layer.
#[must_use]
pub(crate) fn full_round(state: &State, constants: &[u32; WIDTH]) -> State {
    external_layer(&std::array::from_fn(|i| {
        sbox(state[i] + M31::from_u32_unchecked(constants[i]))
    }))
}

/// Applies a partial round: adds the round constant to the first element, applies the S-box to it,
/// and then the internal layer.
#[must_use]
pub(crate) fn partial_round(state: &State, constant: u32) -> State {
    let mut after_sbox = *state;
    after_sbox[0] = sbox(state[0] + M31::from_u32_unchecked(constant));
    internal_layer(&after_sbox)
}

/// Applies the permutation P.
#[must_use]
pub fn permute(state: &State) -> State {
    let (initial_rounds, final_rounds) = FULL_CONSTANTS.split_at(FULL_ROUNDS / 2);
    let state = initial_rounds
        .iter()
        .fold(external_layer(state), |state, constants| {
            full_round(&state, constants)
        });
    let state = PARTIAL_CONSTANTS
        .iter()
        .fold(state, |state, &constant| partial_round(&state, constant));
    final_rounds
        .iter()
        .fold(state, |state, constants| full_round(&state, constants))
}
