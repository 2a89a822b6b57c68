//! The contract's only storage: one felt per (kind, key), at an address that is a hash of both.
//!
//! A slot that was never written reads as zero, so no stored value may be zero: each is a hash or
//! contains a 1.

use core::poseidon::poseidon_hash_span;
use starknet::SyscallResultTrait;
use starknet::storage_access::{StorageAddress, storage_address_from_base, storage_base_address_from_felt252};
use starknet::syscalls::{storage_read_syscall, storage_write_syscall};

/// Keyed by model key: 1 once the model is registered.
pub const MODEL: felt252 = 'model';
/// Keyed by model and claim: the digest of the first accepted proof.
pub const VERIFIED: felt252 = 'verified';
/// Keyed by session: a hash of the seed and the transcript state, or `CLOSED` once the session has
/// ended.
pub const SESSION: felt252 = 'session';
/// Keyed by session and index: a hash of a verified segment's result.
pub const SEGMENT: felt252 = 'segment';
/// Keyed by session and index: a hash of an opening's progress.
pub const OPENING: felt252 = 'opening';
/// Keyed by session, index and position: one felt of a divided segment's `Progress`. These may be
/// zero, except for the first, which tells whether the segment has begun.
pub const PROGRESS: felt252 = 'progress';
/// Keyed by list and point: the list's value at the point, packed with a 1.
pub const VALUE: felt252 = 'value';

#[inline(never)]
fn address(kind: felt252, key: felt252) -> StorageAddress {
    storage_address_from_base(storage_base_address_from_felt252(poseidon_hash_span([kind, key].span())))
}

/// Returns the value of a slot, or zero if it was never written.
#[inline(never)]
pub fn read(kind: felt252, key: felt252) -> felt252 {
    storage_read_syscall(0, address(kind, key)).unwrap_syscall()
}

/// Writes a slot.
#[inline(never)]
pub fn write(kind: felt252, key: felt252, value: felt252) {
    storage_write_syscall(0, address(kind, key), value).unwrap_syscall()
}
