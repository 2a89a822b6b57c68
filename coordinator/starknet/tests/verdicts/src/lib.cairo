//! Stands in for the verifier of compressed proofs, in tests that cannot afford to prove. It records any
//! verdict that it is given.

#[starknet::contract]
mod Verdicts {
    use core::poseidon::poseidon_hash_span;
    use starknet::SyscallResultTrait;
    use starknet::storage_access::{StorageAddress, storage_address_from_base, storage_base_address_from_felt252};
    use starknet::syscalls::{storage_read_syscall, storage_write_syscall};

    #[storage]
    struct Storage {}

    #[external(v0)]
    fn record(ref self: ContractState, key: felt252, claim: felt252) {
        storage_write_syscall(0, address(key, claim), 1).unwrap_syscall();
    }

    #[external(v0)]
    fn is_verified(self: @ContractState, key: felt252, claim: felt252) -> bool {
        storage_read_syscall(0, address(key, claim)).unwrap_syscall() == 1
    }

    fn address(key: felt252, claim: felt252) -> StorageAddress {
        storage_address_from_base(storage_base_address_from_felt252(poseidon_hash_span([key, claim].span())))
    }
}
