//! Storage. A slot's address is a table's number times 2^248, plus a key below 2^248: so no two share one, by arithmetic alone. Whoever
//! adds a key that came from outside has checked its range.

use starknet::SyscallResultTrait;
use starknet::syscalls::{storage_read_syscall, storage_write_syscall};

// Written by the constructor alone.
pub const OWNER: felt252 = 1;
pub const VERIFIER_CLASS: felt252 = 2;
pub const VERIFIER: felt252 = 3;
pub const DOMAIN: felt252 = 4;
pub const FIRST_BLOCK: felt252 = 5;
// The owner's settings.
pub const SCREENER: felt252 = 6;
pub const RELAYER: felt252 = 7;
pub const PAUSED: felt252 = 8;
/// One while a call that moves tokens or notes runs.
pub const ENTERED: felt252 = 9;
pub const ASSET_COUNT: felt252 = 10;
pub const DEPOSIT_COUNT: felt252 = 11;
pub const SIZE: felt252 = 12;
pub const ROOT: felt252 = 13;
// The rest of the constructor's arguments.
pub const FIRST_SCREENER: felt252 = 14;
pub const FIRST_RELAYER: felt252 = 15;
pub const SALT: felt252 = 16;
/// By height, 1 to 22.
pub const EDGE: felt252 = 0x100;

const TABLE: felt252 = 0x100000000000000000000000000000000000000000000000000000000000000;
/// By digest: one once spent.
pub const NULLIFIERS: felt252 = TABLE;
/// By digest: one if it was ever the root.
pub const ROOTS: felt252 = 2 * TABLE;
/// By id: the hash of a deposit while it waits.
pub const DEPOSITS: felt252 = 3 * TABLE;
/// By 8 times the id plus a field's number.
pub const ASSETS: felt252 = 4 * TABLE;
/// By the low 128 bits of the hash of a token's address: its asset's id.
pub const TOKENS: felt252 = 5 * TABLE;

/// The value of a slot, zero if it was never written.
#[inline(never)]
pub fn read(slot: felt252) -> felt252 {
    storage_read_syscall(0, slot.try_into().unwrap()).unwrap_syscall()
}

#[inline(never)]
pub fn write(slot: felt252, value: felt252) {
    storage_write_syscall(0, slot.try_into().unwrap(), value).unwrap_syscall()
}
