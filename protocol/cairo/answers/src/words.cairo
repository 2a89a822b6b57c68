//! Packs lists of 32-bit words, such as token ids, into felts, and stores them.

use core::poseidon::poseidon_hash_span;
use starknet::SyscallResultTrait;
use starknet::storage_access::{StorageAddress, storage_address_from_base, storage_base_address_from_felt252};
use starknet::syscalls::{storage_read_syscall, storage_write_syscall};

const WORDS_PER_FELT: u32 = 7;

/// Appends words, seven to a felt, the first in its lowest 32 bits.
pub fn append_packed(ref felts: Array<felt252>, mut words: Span<u32>) {
    while !words.is_empty() {
        let (mut packed, mut weight, mut count): (felt252, felt252, u32) = (0, 1, 0);
        while count != WORDS_PER_FELT {
            if let Some(word) = words.pop_front() {
                packed += (*word).into() * weight;
            }
            weight *= 0x100000000;
            count += 1;
        }
        felts.append(packed);
    }
}

fn append_lowest(ref words: Array<u32>, mut packed: u128, mut count: felt252) {
    while count != 0 {
        let (rest, word) = DivRem::div_rem(packed, 0x100000000);
        words.append(word.try_into().unwrap());
        packed = rest;
        count -= 1;
    }
}

fn address(slot: felt252) -> StorageAddress {
    storage_address_from_base(storage_base_address_from_felt252(slot))
}

/// Stores a list, after its length, in the slots that begin at the hash of `kind` and `key`.
pub fn write(kind: felt252, key: felt252, words: Span<u32>) {
    let (mut counted, mut felts) = (array![words.len()], array![]);
    counted.append_span(words);
    append_packed(ref felts, counted.span());
    let mut slot = poseidon_hash_span([kind, key].span());
    while let Some(felt) = felts.pop_front() {
        storage_write_syscall(0, address(slot), felt).unwrap_syscall();
        slot += 1;
    }
}

/// Returns a stored list. It is empty if it was never written.
pub fn read(kind: felt252, key: felt252) -> Span<u32> {
    let mut counted: Array<u32> = array![];
    let mut slot = poseidon_hash_span([kind, key].span());
    loop {
        let u256 { low, high } = storage_read_syscall(0, address(slot)).unwrap_syscall().into();
        append_lowest(ref counted, low, 4);
        append_lowest(ref counted, high, 3);
        let length = *counted.at(0);
        if length < counted.len() {
            break counted.span().slice(1, length);
        }
        slot += 1;
    }
}
