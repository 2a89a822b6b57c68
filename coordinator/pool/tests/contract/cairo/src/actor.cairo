//! A test contract that batches many calls into one transaction. It can also turn itself into a
//! pool whose storage the test has written.

#[starknet::contract]
mod Actor {
    use obelysk_pool::store;
    use starknet::syscalls::{call_contract_syscall, emit_event_syscall, replace_class_syscall};
    use starknet::{ClassHash, ContractAddress, SyscallResultTrait};

    #[storage]
    struct Storage {}

    /// Makes each call and emits an event that says whether the call succeeded, with its return
    /// data or revert reason. A call that reverts does not undo the others.
    #[external(v0)]
    fn run(ref self: ContractState, mut calls: Span<(ContractAddress, felt252, Span<felt252>)>) {
        while let Some(call) = calls.pop_front() {
            let (to, selector, data) = *call;
            let (returned, felts) = match call_contract_syscall(to, selector, data) {
                Ok(answer) => (1, answer),
                Err(reason) => (0, reason.span()),
            };
            emit_event_syscall([returned].span(), felts).unwrap_syscall();
        }
    }

    /// Makes a call with this contract as the caller.
    #[external(v0)]
    fn forward(ref self: ContractState, to: ContractAddress, selector: felt252, data: Span<felt252>) -> Span<felt252> {
        call_contract_syscall(to, selector, data).unwrap_syscall()
    }

    /// Writes the given storage slots, then replaces this contract's class.
    #[external(v0)]
    fn turn_into(ref self: ContractState, class: ClassHash, mut slots: Span<(felt252, felt252)>) {
        while let Some(pair) = slots.pop_front() {
            let (slot, value) = *pair;
            store::write(slot, value);
        }
        replace_class_syscall(class).unwrap_syscall();
    }

    /// Acts as a verifier that rejects by returning `false` instead of reverting.
    #[external(v0)]
    fn verify(self: @ContractState, statement: Span<felt252>, proof: Span<felt252>) -> bool {
        false
    }
}
