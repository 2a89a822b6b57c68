//! Builds joint trees on the device. A leaf hashes one part per oracle: the oracle's symbols if it
//! has few rows, or else their leaf hash. The columns here hold one part or hash state per leaf.

use super::CudaBackend;
use super::encode::BASE;
use super::launch::{Buffer, Column};
use super::poseidon;
use super::tree::{DIGEST_BYTES, DeviceSuite, HashKernel, LeafHasher, Tree};
use crate::device::{Arg, Device};
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::joint::MAX_PACKED_ROWS;
use obelysk_shard::kernels::groups::{JointTreeKernels, ResidentTree};
use obelysk_shard::kernels::{CodeShape, Masks};

/// A group's tree stays on the GPU if it takes at most the free memory divided by this number. Their
/// total has no limit of its own: 16 trees take at most a sixteenth of that memory.
const RESIDENT_TREE_DIVISOR: usize = 256;

/// The upper levels of a joint tree, with their GPU.
struct UpperTree<D: Device> {
    gpu: CudaBackend<D>,
    tree: Tree<D>,
}

impl<D: Device> ResidentTree for UpperTree<D> {
    fn nodes(&self, ids: &[(u32, usize)]) -> Vec<Digest> {
        self.gpu.read_nodes(&self.tree, ids)
    }
}

/// The kernels of joint trees in one suite.
pub(super) struct JointHasher<'a, D: Device> {
    pub backend: &'a CudaBackend<D>,
    pub suite: DeviceSuite,
}

impl<D: Device> JointHasher<'_, D> {
    fn packed_parts(&self, rows: &Column<D>, code: CodeShape) -> Buffer<D> {
        let gpu = self.backend;
        let log_n = code.log_n();
        let row_count = rows.len >> code.h;
        let rows = gpu.to_local(&rows.data);
        let words = gpu.buffer((size_of::<M31>() * row_count) << log_n);
        gpu.encode(BASE, &[rows.arg()], row_count, code, &words);
        let parts = gpu.buffer(DIGEST_BYTES << log_n);
        let args = [
            words.arg(),
            Arg::U32(row_count as u32),
            Arg::U64(1 << log_n),
            parts.arg(),
        ];
        gpu.hash_leaves(self.suite, HashKernel::PACK_PARTS, log_n, &args);
        parts
    }

    fn hashed_parts(&self, rows: &Column<D>, code: CodeShape, masks: Option<&Masks>) -> Buffer<D> {
        let words = match masks {
            Some(masks) => self.backend.masked_codewords(rows, code, masks),
            None => self.backend.codewords(rows, code),
        };
        let mut hasher = LeafHasher::new(self.suite, code.log_n(), words.codeword_count(code));
        self.backend.absorb_all(&words, code, &mut hasher);
        hasher.into_nodes().slice(0, DIGEST_BYTES << code.log_n())
    }

    /// Returns the size in bytes of the state of an unfinished leaf.
    fn state_bytes(&self) -> usize {
        match self.suite {
            DeviceSuite::Blake2s => 2 * DIGEST_BYTES,
            DeviceSuite::Poseidon252 => poseidon::STATE_BYTES,
        }
    }
}

impl<D: Device> JointTreeKernels<Column<D>> for JointHasher<'_, D> {
    fn parts(&self, rows: &Column<D>, code: CodeShape, masks: Option<&Masks>) -> Column<D> {
        let data = if masks.is_none() && rows.len >> code.h <= MAX_PACKED_ROWS {
            self.packed_parts(rows, code)
        } else {
            self.hashed_parts(rows, code, masks)
        };
        Column {
            data,
            len: 1 << code.log_n(),
        }
    }

    fn absorb(
        &self,
        states: Option<Column<D>>,
        parts: Column<D>,
        index: usize,
        count: usize,
    ) -> Column<D> {
        // In a group, this is the GPU with the last rows. It is the same for equal layers.
        let gpu = self.backend.owner_of(&parts.data);
        let len = parts.len;
        let states = match states {
            Some(states) => gpu.to_local(&states.data),
            None => gpu.buffer(self.state_bytes() * len),
        };
        let nodes = (index + 1 == count).then(|| gpu.allocate_tree(len.ilog2()));
        let args = [
            parts.data.arg(),
            Arg::U32(index as u32),
            Arg::U32(count as u32),
            Arg::U64(len as u64),
            states.arg(),
            nodes.as_ref().map_or(Arg::Address(0), Buffer::arg),
        ];
        gpu.hash_leaves(self.suite, HashKernel::ABSORB_PARTS, len.ilog2(), &args);
        Column {
            data: nodes.unwrap_or(states),
            len,
        }
    }

    fn nodes_from(&self, states: Column<D>, level: u32) -> Vec<Digest> {
        let gpu = self.backend.owner_of(&states.data);
        let tree = gpu.build_tree_levels(self.suite, states.data, states.len.ilog2());
        gpu.read_levels(&tree, level)
    }

    fn resident_from(&self, states: &Column<D>, level: u32) -> Option<Box<dyn ResidentTree>> {
        let gpu = self.backend.owner_of(&states.data);
        let fits = states.data.len() >> level <= gpu.free_bytes() / RESIDENT_TREE_DIVISOR;
        fits.then(|| {
            let whole = gpu.build_tree_levels(self.suite, states.data.clone(), states.len.ilog2());
            let tree = gpu.tree_above(&whole, level);
            // A handle of its own holds none of the span's buffers.
            let gpu = CudaBackend::from_shared_device(gpu.memory.clone());
            Box::new(UpperTree { gpu, tree }) as Box<dyn ResidentTree>
        })
    }
}
