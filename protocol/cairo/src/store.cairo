//! Storage: one felt per (kind, key), at an address that is a hash of both. Nothing else of the contract is stored.
//!
//! A slot that was never written reads zero, so every value stored here is a hash or holds a one: none is zero.

use core::poseidon::poseidon_hash_span;
use starknet::SyscallResultTrait;
use starknet::storage_access::{StorageAddress, storage_address_from_base, storage_base_address_from_felt252};
use starknet::syscalls::{storage_read_syscall, storage_write_syscall};

/// Models: one once registered.
pub const MODEL: felt252 = 'model';
/// Statements: the digest of the proof that was accepted first.
pub const VERIFIED: felt252 = 'verified';
/// Sessions: hash of what the statement was opened to; `CLOSED` at the end.
pub const SESSION: felt252 = 'session';
/// Segments of sessions: hash of what a verified segment leaves.
pub const SEGMENT: felt252 = 'segment';
/// Openings of sessions: hash of how far one has come.
pub const OPENING: felt252 = 'opening';
/// Lists at points: the value, packed with a one.
pub const VALUE: felt252 = 'value';

#[inline(never)]
fn address(kind: felt252, key: felt252) -> StorageAddress {
    storage_address_from_base(storage_base_address_from_felt252(poseidon_hash_span([kind, key].span())))
}

/// The value of a slot, zero if it was never written.
#[inline(never)]
pub fn read(kind: felt252, key: felt252) -> felt252 {
    storage_read_syscall(0, address(kind, key)).unwrap_syscall()
}

/// Writes a slot.
#[inline(never)]
pub fn write(kind: felt252, key: felt252, value: felt252) {
    storage_write_syscall(0, address(kind, key), value).unwrap_syscall()
}
