//! All of the prover's hashing but its transcript: the tree over the words, and grinding.

use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::merkle::proof_nodes;
use obelysk_spend::shape::{GRINDING, SYMBOLS};

/// Every level of a Merkle tree, leaves first.
pub struct Tree(Vec<Vec<Digest>>);

impl Tree {
    /// Over a power of two of leaves.
    #[must_use]
    pub fn new(leaves: &[[M31; SYMBOLS]]) -> Self {
        let mut levels: Vec<Vec<Digest>> =
            vec![obelysk_poseidon::leaves(leaves.len(), SYMBOLS, &|i, out| out.copy_from_slice(&leaves[i]))];
        while let Some(below) = levels.last().filter(|level| level.len() > 1) {
            levels.push(obelysk_poseidon::level(below));
        }
        Self(levels)
    }

    /// The root.
    #[must_use]
    pub fn root(&self) -> Digest {
        self.0[self.0.len() - 1][0]
    }

    /// The nodes that lead from these increasing positions to the root.
    #[must_use]
    pub fn nodes(&self, positions: &[usize]) -> Vec<Digest> {
        let needed = proof_nodes(self.0.len() as u32 - 1, positions);
        needed.into_iter().map(|(level, index)| self.0[level as usize][index]).collect()
    }
}

/// The least nonce under this prefix, however many threads search.
#[must_use]
pub fn grind(prefix: &Digest) -> u64 {
    obelysk_poseidon::grind(prefix, GRINDING)
}
