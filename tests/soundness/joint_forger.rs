//! Builds the joint trees of `aggregated_forger`'s proofs in the simplest way, from the format's
//! description and independently of the prover, so that a test can commit to any parts.

use crate::harness::{Toy, backend};
use obelysk_protocol::field::{M31, QM31};
use obelysk_protocol::transcript::{Blake2s, Digest, HashSuite};
use obelysk_protocol::verifier::merkle::{flat_index, proof_nodes};
use obelysk_protocol::verifier::opening::TreeOpening;
use obelysk_shard::kernels::simd::{Simd, SimdExt};
use obelysk_shard::prover::commitment::Oracle;

/// An oracle's symbols, position by position.
pub type Symbols = Vec<Vec<M31>>;

/// Returns an oracle's symbols at all `2^depth` positions.
pub fn symbols(oracle: &dyn Oracle<Simd>, depth: u32) -> Symbols {
    let positions: Vec<usize> = (0..1 << depth).collect();
    let flat = oracle.leaves(backend(), &positions);
    flat.chunks(oracle.rows()).map(<[M31]>::to_vec).collect()
}

/// Packs the first 8 symbols.
pub fn packed(symbols: &[M31]) -> Digest {
    let mut bytes: Vec<u8> = symbols.iter().flat_map(|s| s.0.to_le_bytes()).collect();
    bytes.resize(32, 0);
    bytes.try_into().unwrap()
}

/// Returns the part that the format prescribes for these symbols.
pub fn honest_part(symbols: &[M31]) -> Digest {
    if symbols.len() <= 8 {
        packed(symbols)
    } else {
        Blake2s::leaf(symbols)
    }
}

/// A whole joint tree, in the layout of [`flat_index`].
pub struct JointTree {
    depth: u32,
    nodes: Vec<Digest>,
}

impl JointTree {
    /// Builds the tree whose leaf hashes `parts` of the oracles' symbols at that position.
    pub fn new(oracles: &[Symbols], parts: impl Fn(&[&[M31]]) -> Vec<Digest>) -> Self {
        let positions = oracles[0].len();
        let leaf = |position: usize| {
            let symbols: Vec<&[M31]> = oracles.iter().map(|o| &o[position][..]).collect();
            Blake2s::joint_leaf(&parts(&symbols))
        };
        let mut nodes: Vec<Digest> = (0..positions).map(leaf).collect();
        for parent in 0..positions - 1 {
            nodes.push(Blake2s::node(&nodes[2 * parent], &nodes[2 * parent + 1]));
        }
        Self {
            depth: positions.ilog2(),
            nodes,
        }
    }

    /// Builds the tree of a model's weights.
    pub fn of_weights(toy: &Toy) -> Self {
        let depth = toy.registered.opening().log_n();
        let oracles = toy.oracles.iter().flatten();
        let oracles: Vec<_> = oracles.map(|oracle| symbols(oracle, depth)).collect();
        Self::new(&oracles, |all| all.iter().map(|s| honest_part(s)).collect())
    }

    pub fn root(&self) -> Digest {
        *self.nodes.last().unwrap()
    }

    fn multiproof(&self, positions: &[usize]) -> Vec<Digest> {
        let node = |(level, index)| self.nodes[flat_index(self.depth, level, index)];
        let ids = proof_nodes(self.depth, positions);
        ids.into_iter().map(node).collect()
    }
}

/// Replaces the oracles' own multiproofs by those of the trees of weights and of values. The first
/// segment has an oracle in each.
pub fn attach_multiproofs(
    trees: &[JointTree],
    positions: &[usize],
    oracles: &mut [TreeOpening<M31>],
) {
    for (index, oracle) in oracles.iter_mut().enumerate() {
        let multiproof = trees.get(index).map(|tree| tree.multiproof(positions));
        oracle.nodes = multiproof.unwrap_or_default();
    }
}

/// An oracle that presents the given root, such as that of the joint tree that contains it.
pub struct Rooted<'a> {
    pub oracle: &'a dyn Oracle<Simd>,
    pub root: Digest,
}

impl Oracle<Simd> for Rooted<'_> {
    fn rows(&self) -> usize {
        self.oracle.rows()
    }
    fn root(&self) -> Digest {
        self.root
    }
    fn partials(&self, backend: &Simd, point: &[QM31]) -> Vec<QM31> {
        self.oracle.partials(backend, point)
    }
    fn combine(&self, backend: &Simd, coefficients: &[QM31]) -> SimdExt {
        self.oracle.combine(backend, coefficients)
    }
    fn leaves(&self, backend: &Simd, positions: &[usize]) -> Vec<M31> {
        self.oracle.leaves(backend, positions)
    }
    fn nodes(&self, backend: &Simd, node_ids: &[(u32, usize)]) -> Vec<Digest> {
        self.oracle.nodes(backend, node_ids)
    }
}
