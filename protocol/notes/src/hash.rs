//! The two hashes made of P: C, which compresses two digests, and H, a sponge that means nothing outside its pool.

use crate::digest::{groups, pack, unpack};
use crate::poseidon2::{State, permute};
use crate::{Digest, Error, Felt, M31};
use starknet_types_core::hash::{Poseidon, StarkHash as _};

/// D: names one pool on one chain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Domain(pub [M31; 4]);

impl Domain {
    /// The lowest four groups of 31 bits, each mod p, of Starknet's Poseidon hash of `'obelysk.pool.1'`, chain id and address.
    #[must_use]
    pub fn new(chain_id: Felt, pool: Felt) -> Self {
        Self(groups(&Poseidon::hash_array(&[Felt::from_bytes_be_slice(b"obelysk.pool.1"), chain_id, pool])).map(M31::from))
    }

    /// 31 bits an element, the first lowest.
    #[must_use]
    pub fn felt(&self) -> Felt {
        pack(&self.0)
    }

    /// The domain that packs to `felt`.
    ///
    /// # Errors
    /// [`Error::Packing`] if there is none.
    pub fn from_felt(felt: &Felt) -> Result<Self, Error> {
        unpack(felt).map(Self)
    }
}

/// What H is used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tag {
    /// A note's commitment.
    Note = 1,
    /// A note's nullifier.
    Nullifier = 2,
}

fn joined(left: &[M31; 8], right: &[M31; 8]) -> State {
    std::array::from_fn(|i| if i < 8 { left[i] } else { right[i - 8] })
}

/// C: the first half of P(left ‖ right), plus `left`. Without that sum, P run backwards would give a preimage.
#[must_use]
pub fn compress(left: &Digest, right: &Digest) -> Digest {
    let state = permute(&joined(&left.0, &right.0));
    Digest(std::array::from_fn(|i| state[i] + left.0[i]))
}

/// The second half of H's first state: tag, index, the 16 elements that it will take in, 0, and D.
#[must_use]
pub fn capacity(tag: Tag, index: u32, domain: &Domain) -> [M31; 8] {
    let [d0, d1, d2, d3] = domain.0;
    [M31::from(tag as u32), M31::from(index), M31::from(16u32), M31::from(0u32), d0, d1, d2, d3]
}

/// H of two blocks. Each replaces the first half of the state, which is then permuted; the hash is the first half at the end.
#[must_use]
pub fn hash(tag: Tag, index: u32, domain: &Domain, blocks: [&[M31; 8]; 2]) -> Digest {
    let state = permute(&joined(blocks[0], &capacity(tag, index, domain)));
    let state = permute(&joined(blocks[1], &std::array::from_fn(|i| state[8 + i])));
    Digest(std::array::from_fn(|i| state[i]))
}
