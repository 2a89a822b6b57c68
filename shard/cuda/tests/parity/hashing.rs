//! Compares Poseidon252 trees and grinding with the reference backend, which hashes with the
//! protocol's suite, and with the CPU's vectorised Poseidon. The sizes are small, because one
//! permutation takes tens of thousands of emulated instructions.

use crate::commit::{check_codewords, check_int8_codewords};
use crate::rng::Rng;
use obelysk_cuda::{CudaBackend, Device};
use obelysk_protocol::field::{M31, P, QM31};
use obelysk_protocol::transcript::{Blake2s, Datum, Digest, ForkName, HashSuite, Poseidon252};
use obelysk_shard::kernels::reference::Reference;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::kernels::{CodeShape, CommitKernels};

/// The smallest code: a tree of 8 leaves.
const CODE: CodeShape = CodeShape {
    h: 2,
    blowup_log: 1,
};

/// Checks leaves whose final 1 falls on either element of the sponge, with full and partial packs
/// of symbols. The most rows take several batches, and reach every GPU of a group.
pub fn poseidon_leaves<D: Device>(backend: &CudaBackend<D>) {
    for rows in [1, 8, 9, 16, 17, 67] {
        check_codewords::<Poseidon252, D>(backend, CODE, rows);
    }
    for digits in [1, 2] {
        check_int8_codewords::<Poseidon252, D>(backend, CODE, 3, digits);
    }
}

/// Checks trees over blocks, including those of the smallest and the largest symbols, and a tree
/// that is a single leaf.
pub fn poseidon_blocks<D: Device>(backend: &CudaBackend<D>) {
    let constant = |symbol: u32| {
        let coordinates = [M31::from_u32_unchecked(symbol); 4];
        vec![QM31::from_m31_array(coordinates); 8]
    };
    for word in [constant(0), constant(P - 1), Rng::new(4).felts(8)] {
        let on_device = CommitKernels::ext(backend, word.clone());
        for step in 0..=3 {
            assert_eq!(
                backend.all_nodes(&backend.blocks_tree::<Poseidon252>(&on_device, step)),
                Reference.blocks_tree::<Poseidon252>(&word, step).flat()
            );
        }
    }
}

/// Checks the search at the lowest difficulty that runs on the device. The prefix is not a
/// canonical field element.
pub fn poseidon_nonces<D: Device>(backend: &CudaBackend<D>) {
    let prefix = [0xff; 32];
    let nonce = backend.grind::<Poseidon252>(&prefix, 9);
    assert_eq!(nonce, Simd::default().grind::<Poseidon252>(&prefix, 9));
    assert_eq!(nonce, Reference.grind::<Poseidon252>(&prefix, 9));
}

/// Blake2s under an id that no device knows.
#[derive(Clone, Copy, Debug, Default)]
struct ForeignSuite;

impl HashSuite for ForeignSuite {
    const ID: u8 = 99;
    const NAME: &'static str = "foreign";

    fn absorb(state: &Digest, label: &str, datum: Datum<'_>) -> Digest {
        Blake2s::absorb(state, label, datum)
    }

    fn draw(state: &Digest, label: &str) -> Digest {
        Blake2s::draw(state, label)
    }

    fn stream(seed: &Digest, index: u64) -> Digest {
        Blake2s::stream(seed, index)
    }

    fn pow_prefix(state: &Digest, bits: u32) -> Digest {
        Blake2s::pow_prefix(state, bits)
    }

    fn pow(prefix: &Digest, nonce: u64) -> Digest {
        Blake2s::pow(prefix, nonce)
    }

    fn digest(state: &Digest) -> Digest {
        Blake2s::digest(state)
    }

    fn fork(seed: &Digest, name: &ForkName) -> Digest {
        Blake2s::fork(seed, name)
    }

    fn leaf(symbols: &[M31]) -> Digest {
        Blake2s::leaf(symbols)
    }

    /// Swaps the children, so that the device's Blake2s kernels would give other nodes.
    fn node(left: &Digest, right: &Digest) -> Digest {
        Blake2s::node(right, left)
    }
}

/// Checks that a suite without kernels is hashed on the CPU from the device's codewords.
pub fn foreign_suite<D: Device>(backend: &CudaBackend<D>) {
    crate::commit::check_suite::<ForeignSuite, D>(backend);
}
