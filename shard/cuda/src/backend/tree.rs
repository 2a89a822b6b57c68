//! Builds Merkle trees. Blake2s and Poseidon252 trees are hashed on the device. A hash suite that
//! another crate defines is hashed on the CPU from downloaded symbols.

use super::CudaBackend;
use super::launch::{Buffer, threads_for};
use super::poseidon;
use crate::device::{Arg, Device, DeviceError, abort_step};
use bytemuck::cast_slice_mut;
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::{Blake2s, Digest, HashSuite, Poseidon252};
use obelysk_protocol::verifier::merkle::flat_index;
use obelysk_shard::kernels::Hasher;

/// Number of tree levels in a launch over many nodes. A thread block computes them over 2,048 nodes,
/// so its threads are idle only in the few narrow levels.
const WIDE_LAUNCH_LEVELS: u32 = 11;
/// Maximum number of levels in the last two launches, which cannot fill a GPU. Each thread then
/// hashes one node of a level.
const NARROW_LAUNCH_LEVELS: u32 = 9;
/// Size of a digest in bytes.
pub(super) const DIGEST_BYTES: usize = 32;
/// Number of rows whose symbols fill one block of a leaf's hash, in both suites.
pub(super) const ROWS_PER_HASH_BLOCK: usize = 16;

/// All nodes of a tree, leaves first.
pub struct Tree<D: Device> {
    depth: u32,
    nodes: Nodes<D>,
}

enum Nodes<D: Device> {
    Device(Buffer<D>),
    Host(Vec<Digest>),
}

/// A hash suite that has kernels.
#[derive(Clone, Copy)]
pub(super) enum DeviceSuite {
    Blake2s,
    Poseidon252,
}

impl DeviceSuite {
    pub(super) fn from_id(id: u8) -> Option<Self> {
        match id {
            Blake2s::ID => Some(Self::Blake2s),
            Poseidon252::ID => Some(Self::Poseidon252),
            _ => None,
        }
    }

    /// Returns the CPU's implementation of this suite.
    pub(super) fn cpu_hasher(self) -> Hasher {
        match self {
            Self::Blake2s => Hasher::of::<Blake2s>(),
            Self::Poseidon252 => Hasher::of::<Poseidon252>(),
        }
    }

    /// Returns the size in bytes of the state of an unfinished leaf.
    fn state_bytes(self) -> usize {
        match self {
            Self::Blake2s => DIGEST_BYTES,
            Self::Poseidon252 => poseidon::STATE_BYTES,
        }
    }
}

/// The names of a kernel in each suite.
#[derive(Clone, Copy)]
pub(super) struct HashKernel {
    blake2s: &'static str,
    poseidon252: &'static str,
}

impl HashKernel {
    const ABSORB_ROWS: Self = Self {
        blake2s: "absorb_rows",
        poseidon252: "poseidon_absorb_rows",
    };
    const HASH_BLOCKS: Self = Self {
        blake2s: "hash_blocks",
        poseidon252: "poseidon_hash_blocks",
    };
    const TREE_LEVELS: Self = Self {
        blake2s: "tree_levels",
        poseidon252: "poseidon_tree_levels",
    };
    pub(super) const PACK_PARTS: Self = Self {
        blake2s: "pack_parts",
        poseidon252: "poseidon_pack_parts",
    };
    pub(super) const ABSORB_PARTS: Self = Self {
        blake2s: "absorb_parts",
        poseidon252: "poseidon_absorb_parts",
    };
    pub(super) const GRIND: Self = Self {
        blake2s: "grind",
        poseidon252: "poseidon_grind",
    };
}

/// Hashes codewords, a batch at a time, into a tree with one leaf for each position. The batches
/// may be on different GPUs of a group.
pub(super) struct LeafHasher<D: Device> {
    suite: DeviceSuite,
    depth: u32,
    /// The number of codewords in the tree.
    total: usize,
    /// The number of codewords hashed so far.
    absorbed: usize,
    /// The hash state of every leaf, between two batches.
    states: Option<Buffer<D>>,
    /// The tree, with only its leaves written, after the last batch.
    nodes: Option<Buffer<D>>,
}

impl<D: Device> LeafHasher<D> {
    /// Starts a tree over `total` codewords of `2^depth` symbols.
    pub(super) fn new(suite: DeviceSuite, depth: u32, total: usize) -> Self {
        Self {
            suite,
            depth,
            total,
            absorbed: 0,
            states: None,
            nodes: None,
        }
    }

    /// Hashes the next `count` codewords, which are on `gpu`. Unless they are the last, `count`
    /// must be a multiple of [`ROWS_PER_HASH_BLOCK`].
    pub(super) fn absorb(&mut self, gpu: &CudaBackend<D>, words: &Buffer<D>, count: usize) {
        let is_last = self.absorbed + count == self.total;
        debug_assert!(is_last || count.is_multiple_of(ROWS_PER_HASH_BLOCK));
        let states = match self.states.take() {
            Some(states) => Some(gpu.to_local(&states)),
            None => (!is_last).then(|| gpu.buffer(self.suite.state_bytes() << self.depth)),
        };
        self.nodes = is_last.then(|| gpu.allocate_tree(self.depth));
        // The kernel does not access a buffer that is absent.
        let address =
            |buffer: &Option<Buffer<D>>| buffer.as_ref().map_or(Arg::Address(0), Buffer::arg);
        let args = [
            words.arg(),
            Arg::U32(count as u32),
            Arg::U64(1 << self.depth),
            Arg::U64(self.absorbed as u64),
            Arg::U64(self.total as u64),
            address(&states),
            address(&self.nodes),
        ];
        gpu.hash_leaves(self.suite, HashKernel::ABSORB_ROWS, self.depth, &args);
        self.absorbed += count;
        self.states = states.filter(|_| !is_last);
    }

    /// Returns the tree's nodes, of which only the leaves are written.
    pub(super) fn into_nodes(self) -> Buffer<D> {
        self.nodes.unwrap_or_else(|| {
            abort_step(DeviceError::Kernel {
                kernel: HashKernel::ABSORB_ROWS.blake2s.to_owned(),
                reason: format!("it got {} of {} codewords", self.absorbed, self.total),
            })
        })
    }

    /// Completes the tree on `gpu`.
    pub(super) fn finish(self, gpu: &CudaBackend<D>) -> Tree<D> {
        let Self { suite, depth, .. } = self;
        gpu.build_tree_levels(suite, self.into_nodes(), depth)
    }
}

impl<D: Device> CudaBackend<D> {
    /// Launches a suite's version of a kernel.
    pub(super) fn launch_hash(
        &self,
        suite: DeviceSuite,
        kernel: HashKernel,
        blocks: u64,
        threads: u32,
        args: &[Arg],
    ) {
        match suite {
            DeviceSuite::Blake2s => self.launch_grid(kernel.blake2s, blocks, threads, 0, args),
            DeviceSuite::Poseidon252 => {
                self.launch_poseidon(kernel.poseidon252, blocks, threads, args)
            }
        }
    }

    /// Launches a kernel with one thread for each of `2^depth` leaves.
    pub(super) fn hash_leaves(
        &self,
        suite: DeviceSuite,
        kernel: HashKernel,
        depth: u32,
        args: &[Arg],
    ) {
        let threads = threads_for(1 << depth);
        let blocks = (1u64 << depth).div_ceil(u64::from(threads));
        self.launch_hash(suite, kernel, blocks, threads, args);
    }

    /// Builds a tree with `2^depth` leaves, each of `per_leaf` consecutive symbols.
    pub(super) fn tree_of_blocks(
        &self,
        suite: DeviceSuite,
        symbols: &Buffer<D>,
        per_leaf: usize,
        depth: u32,
    ) -> Tree<D> {
        let nodes = self.allocate_tree(depth);
        let args = [
            symbols.arg(),
            Arg::U32(per_leaf as u32),
            Arg::U64(1 << depth),
            nodes.arg(),
        ];
        self.hash_leaves(suite, HashKernel::HASH_BLOCKS, depth, &args);
        self.build_tree_levels(suite, nodes, depth)
    }

    /// Allocates the nodes of a tree with `2^depth` leaves.
    pub(super) fn allocate_tree(&self, depth: u32) -> Buffer<D> {
        self.buffer(DIGEST_BYTES * ((2 << depth) - 1))
    }

    /// Computes the levels above the leaves.
    pub(super) fn build_tree_levels(
        &self,
        suite: DeviceSuite,
        mut nodes: Buffer<D>,
        depth: u32,
    ) -> Tree<D> {
        if !self.is_local(&nodes) {
            let leaves = nodes.slice(0, DIGEST_BYTES << depth);
            nodes = self.allocate_tree(depth);
            self.copy_into(&leaves, &nodes, 0);
        }
        let mut remaining = depth;
        while remaining > 0 {
            let levels = match remaining.div_ceil(NARROW_LAUNCH_LEVELS) {
                launches @ ..=2 => remaining.div_ceil(launches),
                _ => WIDE_LAUNCH_LEVELS,
            };
            let args = [
                nodes.arg_at(DIGEST_BYTES * flat_index(depth, depth - remaining, 0)),
                Arg::U32(remaining),
                Arg::U32(levels),
            ];
            remaining -= levels;
            let threads = threads_for(1 << (levels - 1));
            self.launch_hash(
                suite,
                HashKernel::TREE_LEVELS,
                1 << remaining,
                threads,
                &args,
            );
        }
        Tree {
            depth,
            nodes: Nodes::Device(nodes),
        }
    }

    /// Builds a tree on the CPU, for a suite that the device does not implement. Each leaf has
    /// `per_leaf` symbols.
    pub(super) fn host_tree<S: HashSuite>(symbols: &[M31], per_leaf: usize) -> Tree<D> {
        let hasher = Hasher::of::<S>();
        let mut nodes = hasher.blocks(symbols, per_leaf);
        let depth = nodes.len().trailing_zeros();
        for level in 0..depth {
            nodes.extend(hasher.level(&nodes[flat_index(depth, level, 0)..]));
        }
        Tree {
            depth,
            nodes: Nodes::Host(nodes),
        }
    }

    /// Returns the nodes at these (level, index) pairs.
    pub(super) fn read_nodes(&self, tree: &Tree<D>, requested: &[(u32, usize)]) -> Vec<Digest> {
        if let Nodes::Host(nodes) = &tree.nodes {
            let node = |&(level, index): &(u32, usize)| nodes[flat_index(tree.depth, level, index)];
            return requested.iter().map(node).collect();
        }
        self.gather_nodes(tree, requested)
            .map_or_else(Vec::new, |out| read_digests(&out, 0, requested.len()))
    }

    /// Like [`Self::read_nodes`], but leaves them on the tree's GPU. Returns `None` if it has none.
    pub(super) fn gather_nodes(
        &self,
        tree: &Tree<D>,
        requested: &[(u32, usize)],
    ) -> Option<Buffer<D>> {
        let Nodes::Device(nodes) = &tree.nodes else {
            return None;
        };
        let flat_indices = requested
            .iter()
            .map(|&(level, index)| flat_index(tree.depth, level, index));
        let gpu = self.owner_of(nodes);
        Some(gpu.gather_blocks(nodes, DIGEST_BYTES, flat_indices))
    }

    /// Concatenates the blocks of `block_bytes` bytes that have these indices in `data`.
    pub(super) fn gather_blocks(
        &self,
        data: &Buffer<D>,
        block_bytes: usize,
        indices: impl ExactSizeIterator<Item = usize>,
    ) -> Buffer<D> {
        let bytes = block_bytes * indices.len();
        let positions = self.upload_positions(indices);
        let out = self.buffer(bytes);
        let words = bytes as u64 / 4;
        let args = [
            data.arg(),
            Arg::U64(block_bytes as u64 / 4),
            positions.arg(),
            Arg::U64(words),
            out.arg(),
        ];
        self.launch_over("gather_blocks", words, &args);
        out.slice(0, bytes)
    }

    /// Copies the nodes from this level up into a tree of their own, on the same GPU.
    pub(super) fn tree_above(&self, tree: &Tree<D>, level: u32) -> Tree<D> {
        let first = flat_index(tree.depth, level, 0);
        let depth = tree.depth - level;
        let nodes = match &tree.nodes {
            Nodes::Host(nodes) => Nodes::Host(nodes[first..].to_vec()),
            Nodes::Device(nodes) => {
                let upper = self.allocate_tree(depth);
                self.copy(&nodes.slice(DIGEST_BYTES * first, upper.len()), upper.arg());
                Nodes::Device(upper)
            }
        };
        Tree { depth, nodes }
    }

    pub(super) fn read_all_nodes(&self, tree: &Tree<D>) -> Vec<Digest> {
        self.read_levels(tree, 0)
    }

    /// Returns the nodes from this level up to the root.
    pub(super) fn read_levels(&self, tree: &Tree<D>, level: u32) -> Vec<Digest> {
        let first = flat_index(tree.depth, level, 0);
        match &tree.nodes {
            Nodes::Host(nodes) => nodes[first..].to_vec(),
            Nodes::Device(nodes) => read_digests(nodes, first, (2 << tree.depth) - 1 - first),
        }
    }

    pub(super) fn read_root(&self, tree: &Tree<D>) -> Digest {
        match &tree.nodes {
            Nodes::Host(nodes) => nodes[nodes.len() - 1],
            Nodes::Device(nodes) => {
                read_digests(nodes, flat_index(tree.depth, tree.depth, 0), 1)[0]
            }
        }
    }
}

fn read_digests<D: Device>(nodes: &Buffer<D>, from: usize, count: usize) -> Vec<Digest> {
    let mut out: Vec<Digest> = bytemuck::zeroed_vec(count);
    nodes.read(DIGEST_BYTES * from, cast_slice_mut(&mut out));
    out
}
