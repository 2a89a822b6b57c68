//! Compiles and launches the Poseidon252 kernels. They are a module of their own, which is compiled
//! on first use, because only models that are verified on chain need them.

use super::CudaBackend;
use super::launch::{Buffer, or_abort};
use super::module::KernelModule;
use crate::device::{Arg, Device};
use crate::source;
use bytemuck::cast_slice;
use obelysk_protocol::transcript::Digest;
use sha2::{Digest as _, Sha256};
use starknet_types_core::felt::Felt;
use starknet_types_core::hash::Poseidon;
use std::sync::{Arc, Mutex, PoisonError};

/// Number of limbs of a field element, as in `felt252.cuh`.
const LIMBS: usize = 9;
/// Number of bits in a limb.
const LIMB_BITS: usize = 29;
/// Number of field elements in the state of the permutation.
const STATE_WIDTH: usize = 3;
/// Size in bytes of a state on the device.
pub(super) const STATE_BYTES: usize = 4 * LIMBS * STATE_WIDTH;
/// Number of rounds of the permutation.
const ROUNDS: usize = 91;
/// The tag that the hash of a grinding nonce starts with: its domain, shifted past an empty length.
const GRIND_TAG: u64 = 5 << 32;

/// The compiled kernels, and their constants on the device.
pub(super) struct PoseidonModule<D: Device> {
    kernels: KernelModule<D>,
    constants: Buffer<D>,
}

/// Holds a device's [`PoseidonModule`] once it has been compiled.
pub(super) type PoseidonCache<D> = Mutex<Option<Arc<PoseidonModule<D>>>>;

/// Returns the factor by which the kernels scale every element.
fn montgomery_factor() -> Felt {
    Felt::TWO.pow((LIMBS * LIMB_BITS) as u32)
}

/// Returns the limbs of an element's Montgomery form, lowest first.
fn montgomery_limbs(element: Felt) -> [u32; LIMBS] {
    let words = (element * montgomery_factor()).to_le_digits();
    std::array::from_fn(|i| {
        let word = |offset| u128::from(*words.get(LIMB_BITS * i / 64 + offset).unwrap_or(&0));
        ((word(0) | word(1) << 64) >> (LIMB_BITS * i % 64)) as u32 & ((1 << LIMB_BITS) - 1)
    })
}

/// Returns the words of `PoseidonConstants` in `poseidon.cu`.
fn constants() -> Vec<u32> {
    let mut words = Vec::new();
    for round in 0..=ROUNDS {
        for index in STATE_WIDTH * round..STATE_WIDTH * (round + 1) {
            // The round constants are derived as in Starknet.
            let constant = Felt::from_bytes_be_slice(&Sha256::digest(format!("Hades{index}")));
            words.extend(montgomery_limbs(if round < ROUNDS {
                constant
            } else {
                Felt::ZERO
            }));
        }
        words.push(0);
    }
    words.extend(montgomery_limbs(montgomery_factor()));
    words.extend(montgomery_limbs(Felt::TWO));
    // The struct is aligned to 16 bytes.
    words.resize(words.len().next_multiple_of(4), 0);
    words
}

/// Returns the bytes of the state from which the `poseidon_grind` kernel hashes every nonce. The
/// sponge has permuted the tag and the prefix, and holds the final 1 that follows the nonce.
pub(super) fn grinding_state(prefix: &Digest) -> Vec<u8> {
    let mut state = [GRIND_TAG.into(), Felt::from_bytes_be(prefix), Felt::ZERO];
    Poseidon::hades_permutation(&mut state);
    state[1] += Felt::ONE;
    cast_slice(state.map(montgomery_limbs).as_flattened()).to_vec()
}

impl<D: Device> CudaBackend<D> {
    /// Launches a Poseidon kernel. This function appends its last argument, the constants.
    pub(super) fn launch_poseidon(
        &self,
        kernel: &'static str,
        blocks: u64,
        threads: u32,
        args: &[Arg],
    ) {
        let module = self.poseidon_module();
        let args = [args, &[module.constants.arg()]].concat();
        self.launch_grid_in(Some(&module.kernels), kernel, blocks, threads, 0, &args);
    }

    fn poseidon_module(&self) -> Arc<PoseidonModule<D>> {
        // A poisoned lock is harmless, because only a complete module is stored.
        let mut cached = self.poseidon.lock().unwrap_or_else(PoisonError::into_inner);
        let compile = || {
            let text = source::poseidon_text();
            let kinds = source::declarations(text)
                .into_iter()
                .map(|(name, kinds)| (name.to_owned(), kinds))
                .collect();
            let module = or_abort(self.device.compile(text));
            Arc::new(PoseidonModule {
                kernels: KernelModule { module, kinds },
                constants: self.upload(cast_slice(&constants())),
            })
        };
        cached.get_or_insert_with(compile).clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::Host;
    use obelysk_protocol::transcript::{HashSuite as _, Poseidon252};

    /// Only this test can choose the inputs of a permutation, because those of a tree are hashes.
    #[test]
    #[ignore = "slow"]
    fn nodes_of_extreme_children_match_the_protocol() {
        let folder = tempfile::tempdir().unwrap();
        let host = match Host::from_source(folder.path(), "", 0) {
            Ok(host) => host,
            Err(error) => {
                let is_required = std::env::var("REQUIRE_KERNELS").as_deref() == Ok("1");
                assert!(!is_required, "REQUIRE_KERNELS=1, and {error}");
                return println!("SKIPPED, no emulated device is available: {error}");
            }
        };
        let mut modulus = Felt::MAX.to_bytes_be();
        modulus[31] += 1;
        let from_limbs = montgomery_factor().inverse().unwrap();
        let all_ones = Felt::TWO.pow(251u32) - Felt::ONE;
        // Two values are extreme in Montgomery form, and two are not below the modulus.
        let canonical = [
            Felt::ZERO,
            Felt::ONE,
            Felt::MAX,
            all_ones,
            Felt::MAX * from_limbs,
            all_ones * from_limbs,
        ];
        let values = [
            &canonical.map(|v| v.to_bytes_be())[..],
            &[modulus, [0xff; 32]],
        ]
        .concat();
        let pairs: Vec<[Digest; 2]> = (values.iter())
            .flat_map(|&left| values.iter().map(move |&right| [left, right]))
            .collect();
        let children = pairs.as_flattened();
        let mut parents = vec![Digest::default(); pairs.len()];
        let backend = CudaBackend::new(host);
        let nodes = backend.upload([children, &parents].concat().as_flattened());
        let args = [nodes.arg(), Arg::U32(children.len().ilog2()), Arg::U32(1)];
        backend.launch_poseidon("poseidon_tree_levels", pairs.len() as u64, 32, &args);
        nodes.read(size_of_val(children), parents.as_flattened_mut());
        assert_eq!(parents, Poseidon252::nodes(&pairs));
    }
}
