//! An ERC-20 test token that any account can mint and that can be configured to misbehave.

#[starknet::contract]
mod Token {
    use core::poseidon::poseidon_hash_span;
    use starknet::storage_access::{StorageAddress, storage_address_from_base, storage_base_address_from_felt252};
    use starknet::syscalls::{call_contract_syscall, storage_read_syscall, storage_write_syscall};
    use starknet::{SyscallResultTrait, get_caller_address};

    #[storage]
    struct Storage {}

    /// Returns the storage address for a kind of value and up to two keys.
    fn slot(kind: felt252, one: felt252, other: felt252) -> StorageAddress {
        storage_address_from_base(storage_base_address_from_felt252(poseidon_hash_span([kind, one, other].span())))
    }

    fn read(kind: felt252, one: felt252, other: felt252) -> felt252 {
        storage_read_syscall(0, slot(kind, one, other)).unwrap_syscall()
    }

    fn write(kind: felt252, one: felt252, other: felt252, value: felt252) {
        storage_write_syscall(0, slot(kind, one, other), value).unwrap_syscall()
    }

    fn raise(kind: felt252, one: felt252, other: felt252, amount: u256) {
        write(kind, one, other, (read(kind, one, other).into() + amount).try_into().unwrap());
    }

    fn lower(kind: felt252, one: felt252, other: felt252, amount: u256, reason: felt252) {
        let before: u256 = read(kind, one, other).into();
        assert(amount <= before, reason);
        write(kind, one, other, (before - amount).try_into().unwrap());
    }

    /// Makes the re-entrant call that `behave` has stored.
    fn call_back() {
        let mut data = array![];
        while data.len().into() != read('length', 0, 0) {
            data.append(read('data', data.len().into(), 0));
        }
        call_contract_syscall(read('to', 0, 0).try_into().unwrap(), read('selector', 0, 0), data.span()).unwrap_syscall();
    }

    /// Moves tokens, misbehaving in the `manner` that `behave` has set. Returns the transfer's result.
    fn carry(from: felt252, to: felt252, amount: u256) -> bool {
        let manner = read('manner', 0, 0);
        if manner == 'refuses' || manner == 'lies' {
            return manner == 'lies';
        }
        if manner == 'calls back' {
            write('manner', 0, 0, 0);
            call_back();
        }
        lower('balance', from, 0, amount, 'token: balance too low');
        raise('balance', to, 0, amount);
        if manner == 'charges payee' {
            lower('balance', to, 0, 1, 'token: balance too low');
        } else if manner == 'charges payer' {
            lower('balance', from, 0, 1, 'token: balance too low');
        }
        manner != 'moves and denies'
    }

    #[constructor]
    fn constructor(ref self: ContractState, decimals: u8) {
        write('decimals', 0, 0, decimals.into());
    }

    /// Sets the behaviour of later transfers (0 means honest), and the call that the 'calls back'
    /// behaviour makes.
    #[external(v0)]
    fn behave(ref self: ContractState, manner: felt252, to: felt252, selector: felt252, mut data: Span<felt252>) {
        write('manner', 0, 0, manner);
        write('to', 0, 0, to);
        write('selector', 0, 0, selector);
        write('length', 0, 0, data.len().into());
        while let Some(felt) = data.pop_back() {
            write('data', data.len().into(), 0, *felt);
        }
    }

    #[external(v0)]
    fn mint(ref self: ContractState, to: felt252, amount: u256) {
        raise('balance', to, 0, amount);
    }

    #[external(v0)]
    fn approve(ref self: ContractState, spender: felt252, amount: u256) -> bool {
        write('allowance', get_caller_address().into(), spender, amount.try_into().unwrap());
        true
    }

    #[external(v0)]
    fn transfer(ref self: ContractState, to: felt252, amount: u256) -> bool {
        carry(get_caller_address().into(), to, amount)
    }

    #[external(v0)]
    fn transfer_from(ref self: ContractState, from: felt252, to: felt252, amount: u256) -> bool {
        lower('allowance', from, get_caller_address().into(), amount, 'token: allowance too low');
        carry(from, to, amount)
    }

    #[external(v0)]
    fn balance_of(self: @ContractState, account: felt252) -> u256 {
        read('balance', account, 0).into()
    }

    #[external(v0)]
    fn allowance(self: @ContractState, owner: felt252, spender: felt252) -> u256 {
        read('allowance', owner, spender).into()
    }

    #[external(v0)]
    fn decimals(self: @ContractState) -> u8 {
        read('decimals', 0, 0).try_into().unwrap()
    }

    #[external(v0)]
    fn symbol(self: @ContractState) -> felt252 {
        'TEST'
    }
}
