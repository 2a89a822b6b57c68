//! Encodes a proof's token ids and output, and hashes them to the claim that a contract records.

use crate::{Felt, HALVES};
use obelysk_protocol::verifier::proof::Header;
use starknet_types_core::hash::{Poseidon, StarkHash as _};

/// Encodes text as a Cairo short string.
pub(crate) fn short_string(text: &[u8]) -> Felt {
    Felt::from_bytes_be_slice(text)
}

/// Encodes the public input and output of a proof: the number of token ids and of output channels,
/// then both lists, packed by `HALVES` as 32-bit numbers, seven to a felt. Each output value takes
/// two such numbers.
#[must_use]
pub fn public_data(header: &Header) -> Vec<Felt> {
    let mut out = vec![
        Felt::from(header.ids.len() as u64),
        Felt::from(header.output.len() as u64),
    ];
    HALVES.put(
        &header.ids.iter().map(|&id| id.into()).collect::<Vec<_>>(),
        &mut out,
    );
    let halves: Vec<u64> = header
        .output
        .iter()
        .flat_map(|&v| [v as u64 & 0xffff_ffff, v as u64 >> 32])
        .collect();
    HALVES.put(&halves, &mut out);
    out
}

/// Returns the hash of a proof's public data, under which a verified claim can be looked up on
/// chain.
#[must_use]
pub fn claim(header: &Header) -> Felt {
    let mut felts = vec![short_string(b"obelysk claim")];
    felts.extend(public_data(header));
    Poseidon::hash_array(&felts)
}
