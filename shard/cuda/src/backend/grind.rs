//! Searches on the device for the smallest nonce of a proof of work.

use super::CudaBackend;
use super::launch::THREADS_PER_BLOCK;
use super::poseidon::grinding_state;
use super::tree::{DeviceSuite, HashKernel};
use crate::device::{Arg, Device};
use obelysk_protocol::transcript::Digest;

/// log2 of the factor by which a launch's Blake2s nonces exceed the expected number of tries. One
/// search in nine million needs a second launch.
const BLAKE2S_MARGIN_LOG: u32 = 4;
/// The same for Poseidon, where a single hash takes longer than another launch. One search in 55
/// needs one.
const POSEIDON_MARGIN_LOG: u32 = 2;
/// log2 of the maximum number of nonces in a launch.
const MAX_NONCES_LOG: u32 = 32;
/// Number of thread blocks in a search: few enough to run concurrently, so that small nonces are
/// tried first.
const GRIND_BLOCKS: u64 = 512;

impl<D: Device> CudaBackend<D> {
    /// Returns the smallest nonce whose hash with `prefix` has `bits` zero bits.
    pub(super) fn search_nonce(&self, suite: DeviceSuite, prefix: &Digest, bits: u32) -> u64 {
        let (prefix, margin_log) = match suite {
            DeviceSuite::Blake2s => (self.upload(prefix), BLAKE2S_MARGIN_LOG),
            DeviceSuite::Poseidon252 => (self.upload(&grinding_state(prefix)), POSEIDON_MARGIN_LOG),
        };
        let nonces_per_launch = 1u64 << (bits + margin_log).min(MAX_NONCES_LOG);
        let blocks = nonces_per_launch
            .div_ceil(u64::from(THREADS_PER_BLOCK))
            .min(GRIND_BLOCKS);
        let mut first_nonce = 0u64;
        while first_nonce < u64::MAX / 2 {
            let found = self.upload_u64(&[u64::MAX]);
            let args = [
                prefix.arg(),
                Arg::U32(bits),
                Arg::U64(first_nonce),
                Arg::U64(nonces_per_launch),
                found.arg(),
            ];
            self.launch_hash(suite, HashKernel::GRIND, blocks, THREADS_PER_BLOCK, &args);
            let words = found.read_words(0, 2);
            let nonce = u64::from(words[0]) | u64::from(words[1]) << 32;
            if nonce < u64::MAX {
                return nonce;
            }
            first_nonce += nonces_per_launch;
        }
        u64::MAX
    }
}
