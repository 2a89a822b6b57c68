//! Hashes the leaves of a joint tree from the parts of one oracle at a time.
//!
//! Every position has a hash state that absorbs the parts as they arrive, so memory use does not
//! depend on the number of oracles. This is the version for the CPU.

use super::simd::{JointLeafStates, build_tree};
use super::{Hasher, HostTree, LeafParts};
use crate::packed::{N_LANES, Registers};
use bytemuck::{cast_slice, cast_slice_mut};
use obelysk_poseidon::JointSponges;
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::{Blake2s, Digest, HashSuite, Poseidon252};
use obelysk_protocol::verifier::merkle::flat_index;

/// The unfinished leaf hashes of a joint tree.
pub(crate) struct JointLeaves {
    hasher: Hasher,
    pack_symbols: fn(&[M31]) -> Digest,
    hash_parts: fn(&[Digest]) -> Digest,
    states: States,
}

enum States {
    Blake2s(JointLeafStates),
    Poseidon(JointSponges),
    /// All parts so far, for the suite's own leaf hash. This is the reference, and also serves
    /// trees that are too small for SIMD lanes.
    Collected(Vec<LeafParts>),
}

impl JointLeaves {
    /// Starts `positions` leaves of `part_count` parts each.
    pub(crate) fn new<S: HashSuite>(
        registers: Registers,
        positions: usize,
        part_count: usize,
    ) -> Self {
        let states = match S::ID {
            Blake2s::ID if positions >= N_LANES => {
                States::Blake2s(JointLeafStates::new(registers, positions, part_count))
            }
            Poseidon252::ID => States::Poseidon(JointSponges::new(positions, part_count)),
            _ => States::Collected(Vec::new()),
        };
        Self {
            states,
            ..Self::reference::<S>()
        }
    }

    /// Like [`Self::new`], but keeps all parts and hashes one leaf at a time.
    pub(crate) fn reference<S: HashSuite>() -> Self {
        Self {
            hasher: Hasher::of::<S>(),
            pack_symbols: S::packed_part,
            hash_parts: S::joint_leaf,
            states: States::Collected(Vec::new()),
        }
    }

    /// Absorbs the next oracle's parts.
    pub(crate) fn absorb(&mut self, parts: LeafParts) {
        let pack = self.pack_symbols;
        match &mut self.states {
            States::Blake2s(states) => states.absorb(parts),
            States::Poseidon(sponges) => {
                sponges.absorb(&|position| parts.part_with(pack, position));
            }
            States::Collected(all) => all.push(parts),
        }
    }

    /// Returns the hash states, if they contain all parts so far.
    pub(crate) fn saved_states(&self) -> Option<&[u8]> {
        match &self.states {
            States::Blake2s(states) => states.saved(),
            States::Poseidon(sponges) => Some(cast_slice(sponges.states())),
            States::Collected(_) => None,
        }
    }

    /// Replaces the hash states by those that were saved after `absorbed` parts. Returns `None` if
    /// they have another size.
    pub(crate) fn restore(&mut self, absorbed: usize, saved: &[u8]) -> Option<()> {
        if self.saved_states()?.len() != saved.len() {
            return None;
        }
        let states: &mut [u8] = match &mut self.states {
            States::Blake2s(states) => states.skip_to(absorbed),
            States::Poseidon(sponges) => cast_slice_mut(sponges.skip_to(absorbed)),
            States::Collected(_) => return None,
        };
        states.copy_from_slice(saved);
        Some(())
    }

    /// Like [`Self::into_tree`], without the levels below `level`.
    pub(crate) fn into_tree_above(mut self, level: u32) -> HostTree {
        if let States::Blake2s(states) = &mut self.states
            && let Some(nodes) = states.take_level(level)
        {
            return build_tree(Registers::best(), self.hasher, nodes);
        }
        let tree = self.into_tree();
        HostTree::from_flat(tree.flat()[flat_index(tree.depth(), level, 0)..].to_vec())
    }

    /// Builds the tree, once all parts are absorbed.
    pub(crate) fn into_tree(self) -> HostTree {
        let leaves = match self.states {
            States::Blake2s(states) => states.finish(),
            States::Poseidon(sponges) => sponges.finish(),
            States::Collected(all) => {
                let leaf = |position| {
                    let part = |parts: &LeafParts| parts.part_with(self.pack_symbols, position);
                    (self.hash_parts)(&all.iter().map(part).collect::<Vec<_>>())
                };
                let positions = all.first().map_or(0, LeafParts::positions);
                (0..positions).map(leaf).collect()
            }
        };
        build_tree(Registers::best(), self.hasher, leaves)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernels::reference::Reference;
    use crate::kernels::simd::Simd;
    use crate::kernels::{CodeShape, CommitKernels};

    /// Returns the parts of oracles with these row counts, alternately of values and of weights.
    fn parts_on<S: HashSuite, B: CommitKernels>(
        backend: &B,
        code: CodeShape,
        row_counts: &[usize],
    ) -> Vec<LeafParts> {
        let parts = |(index, &rows): (usize, &usize)| {
            let cell = |i: usize| (i + index).wrapping_mul(0x9e37_79b1) as u32 >> 2;
            if index % 2 == 0 {
                let values = (0..rows << code.h).map(|i| M31::from_u32_unchecked(cell(i)));
                backend.base_parts::<S>(&backend.base(values.collect()), rows, code)
            } else {
                let digits = (0..(2 * rows) << code.h).map(|i| (cell(i) >> 9) as i8);
                backend.int8_parts::<S>(&backend.int8(digits.collect()), 2, rows, code)
            }
        };
        row_counts.iter().enumerate().map(parts).collect()
    }

    fn tree_of(mut leaves: JointLeaves, parts: Vec<LeafParts>) -> HostTree {
        parts.into_iter().for_each(|parts| leaves.absorb(parts));
        leaves.into_tree()
    }

    fn assert_matches_reference<S: HashSuite>(h: u32, row_counts: &[usize]) {
        let code = CodeShape { h, blowup_log: 1 };
        let positions = 1 << code.log_n();
        let parts = parts_on::<S, _>(&Reference, code, row_counts);
        for (parts, &rows) in parts.iter().zip(row_counts) {
            let decoded = LeafParts::from_bytes(parts.as_bytes(), positions, rows).unwrap();
            assert_eq!(decoded.digest(), parts.digest());
            assert!(LeafParts::from_bytes(&parts.as_bytes()[4..], positions, rows).is_none());
        }
        let expected = tree_of(JointLeaves::reference::<S>(), parts);
        for (backend, registers) in Simd::all().iter().zip(Registers::all()) {
            let leaves = JointLeaves::new::<S>(registers, positions, row_counts.len());
            let actual = tree_of(leaves, parts_on::<S, _>(backend, code, row_counts));
            assert!(actual == expected, "{registers:?} {h} {row_counts:?}");
            let mut leaves = JointLeaves::new::<S>(registers, positions, row_counts.len());
            for parts in parts_on::<S, _>(backend, code, row_counts) {
                leaves.absorb(parts);
            }
            let upper = &expected.flat()[flat_index(code.log_n(), 3, 0)..];
            assert_eq!(leaves.into_tree_above(3).flat(), upper);
        }
    }

    #[test]
    fn vectorised_joint_trees_match_the_reference() {
        for row_counts in [&[1][..], &[9, 8], &[8, 9, 3], &[17, 33, 16, 1]] {
            for h in [2, 3, 5, 9] {
                assert_matches_reference::<Blake2s>(h, row_counts);
            }
            assert_matches_reference::<Poseidon252>(3, row_counts);
        }
        assert_matches_reference::<Poseidon252>(7, &[2, 9]);
    }

    #[test]
    fn a_tree_of_all_oracles_at_once_matches_the_reference() {
        let mut rng = crate::prover::tests::Rng::new(5);
        for (h, row_counts) in [(8, &[1][..]), (8, &[17, 33, 16, 1]), (13, &[8, 9, 3])] {
            let code = CodeShape { h, blowup_log: 2 };
            let oracles: Vec<Vec<M31>> = row_counts.iter().map(|&rows| rng.rows(rows, h)).collect();
            let parts = oracles
                .iter()
                .map(|rows| Reference.base_parts::<Blake2s>(rows, rows.len() >> h, code));
            let whole = tree_of(JointLeaves::reference::<Blake2s>(), parts.collect());
            let expected =
                &whole.flat()[flat_index(code.log_n(), crate::kernels::PRUNED_LEVELS, 0)..];
            for backend in Simd::all() {
                let oracles: Vec<_> = oracles
                    .iter()
                    .map(|rows| backend.base(rows.clone()))
                    .collect();
                let tree = backend.pruned_joint_tree::<Blake2s>(&Vec::from_iter(&oracles), code);
                assert!(
                    tree.unwrap().flat() == expected,
                    "{backend:?} {row_counts:?}"
                );
            }
        }
    }

    #[test]
    fn a_symbol_outside_the_field_is_refused() {
        let symbols = [0, obelysk_protocol::field::P].map(u32::to_le_bytes);
        assert!(LeafParts::from_bytes(symbols.as_flattened(), 2, 1).is_none());
    }
}
