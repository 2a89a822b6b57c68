//! Hashes the leaves of a joint tree, whose parts arrive one oracle at a time.

use super::lanes::InstructionSet;
use super::{HASHES_PER_TASK, State, U256, absorb, from_digest, from_u64, squeeze};
use obelysk_protocol::transcript::Digest;
use rayon::prelude::*;

/// Domain separator in the tag of a joint leaf.
const JOINT_LEAF_DOMAIN: u64 = 17;

/// One sponge for each leaf of a joint tree.
pub struct JointSponges {
    states: Vec<State>,
    /// Whether the sponges have absorbed the first element of a pair.
    is_half_full: bool,
}

impl JointSponges {
    /// Starts `count` leaves of `part_count` parts each.
    #[must_use]
    pub fn new(count: usize, part_count: usize) -> Self {
        let tag = from_u64(JOINT_LEAF_DOMAIN << 32 | part_count as u64);
        Self {
            states: vec![[tag, from_u64(0), from_u64(0)]; count],
            is_half_full: true,
        }
    }

    /// Absorbs `part(i)`, a canonical digest, into leaf `i`.
    pub fn absorb(&mut self, part: &(dyn Fn(usize) -> Digest + Sync)) {
        self.absorb_element(&|i| from_digest(&part(i)));
    }

    /// Returns the words of all sponges, for a checkpoint.
    #[must_use]
    pub fn states(&self) -> &[u64] {
        self.states.as_flattened().as_flattened()
    }

    /// Counts `absorbed` parts as absorbed, and returns the words for the caller to overwrite with
    /// those of a checkpoint.
    pub fn skip_to(&mut self, absorbed: usize) -> &mut [u64] {
        // The tag precedes the parts.
        self.is_half_full = absorbed.is_multiple_of(2);
        self.states.as_flattened_mut().as_flattened_mut()
    }

    /// Returns the leaf hashes, once all parts are absorbed.
    #[must_use]
    pub fn finish(mut self) -> Vec<Digest> {
        // The padding is a one, followed by a zero if that completes the pair.
        self.absorb_element(&|_| from_u64(1));
        if self.is_half_full {
            self.absorb_element(&|_| from_u64(0));
        }
        let mut out = vec![Digest::default(); self.states.len()];
        squeeze(&self.states, &mut out);
        out
    }

    fn absorb_element(&mut self, element: &(dyn Fn(usize) -> U256 + Sync)) {
        let instruction_set = InstructionSet::best();
        let completes_pair = self.is_half_full;
        let tasks = self.states.par_chunks_mut(HASHES_PER_TASK).enumerate();
        tasks.for_each(|(task, states)| {
            for (i, state) in (task * HASHES_PER_TASK..).zip(states.iter_mut()) {
                let mut pair = [from_u64(0); 2];
                pair[usize::from(completes_pair)] = element(i);
                absorb(state, pair);
            }
            if completes_pair {
                instruction_set.permute(states);
            }
        });
        self.is_half_full = !completes_pair;
    }
}
