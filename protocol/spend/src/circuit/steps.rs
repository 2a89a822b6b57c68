//! Which permutation each step of the circuit is, and which steps it reads. Either half of the steps has one input and one output.

use crate::shape::{LINKS, STEPS};
use obelysk_notes::{DEPTH, LIMB_BITS};
use std::ops::Range;

/// The first step of each half. All steps below count from there.
pub const HALVES: [usize; 2] = [0, STEPS / 2];
/// O = C(a, n), and the balance. In the second half this step is idle, as are the last two of both.
pub const OWNER: usize = 0;
/// h = C(O, b).
pub const INNER: usize = 1;
/// The input's commitment takes in h.
pub const NOTE: usize = 2;
/// It takes in asset and value.
pub const BODY: usize = 3;
/// The nodes above it.
pub const PATH: Range<usize> = 4..4 + DEPTH;
/// The last of them.
pub const TOP: usize = PATH.end - 1;
/// The nullifier takes in n.
pub const KEY: usize = PATH.end;
/// It takes in the commitment.
pub const NULLIFIER: usize = KEY + 1;
/// The output's commitment takes in its h.
pub const OUTPUT: usize = KEY + 2;
/// It takes in asset and value.
pub const OUTPUT_BODY: usize = KEY + 3;
/// Steps that hold the digits in base 4 of the input's limbs, lowest first, beside their permutations.
pub const INPUT_DIGITS: Range<usize> = 0..LIMB_BITS as usize / 2;
/// Those of the output's limbs.
pub const OUTPUT_DIGITS: Range<usize> = 16..16 + LIMB_BITS as usize / 2;

/// A public selection: under it a step has the sum of a column over the steps that it reads, or 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Link {
    /// The digest that a permutation takes in.
    Digest,
    /// The nullifier key, from where it made the owner.
    Key,
    /// What a sponge keeps between its blocks.
    Capacity,
    /// The bits of a path, to the nullifier.
    Index,
    /// The digits of a limb, to where its value is needed.
    Limb,
    /// The limbs of all four notes, to the balance.
    Balance,
}

impl Link {
    /// In the order of their kernels.
    pub const ALL: [Self; LINKS] = [Self::Digest, Self::Key, Self::Capacity, Self::Index, Self::Limb, Self::Balance];

    /// Pairs of a step and a step that it reads.
    #[must_use]
    pub fn entries(self) -> Vec<(usize, usize)> {
        let of_half = |half: usize| {
            let within = |(to, from): (usize, usize)| (half + to, half + from);
            let all = |to: usize, from: Range<usize>| from.map(move |from| within((to, from)));
            match self {
                Self::Digest => {
                    let path = PATH.map(|step| within((step, step - 1)));
                    path.chain([(half + INNER, OWNER), within((NOTE, INNER)), within((NULLIFIER, BODY))]).collect()
                }
                Self::Key => vec![(half + KEY, OWNER)],
                Self::Capacity => [(BODY, NOTE), (NULLIFIER, KEY), (OUTPUT_BODY, OUTPUT)].map(within).to_vec(),
                Self::Index => all(KEY, PATH).collect(),
                Self::Limb => {
                    all(BODY, INPUT_DIGITS).chain(all(TOP, INPUT_DIGITS)).chain(all(OUTPUT_BODY, OUTPUT_DIGITS)).collect()
                }
                Self::Balance => vec![(OWNER, half + BODY), (OWNER, half + OUTPUT_BODY)],
            }
        };
        HALVES.into_iter().flat_map(of_half).collect()
    }
}
