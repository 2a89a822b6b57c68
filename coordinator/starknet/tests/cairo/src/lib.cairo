//! A minimal contract with a multi-call session. The submission tests send their transactions to
//! it.

#[starknet::interface]
pub trait ISteps<T> {
    /// Starts a new session, owned by the caller.
    fn open(ref self: T, steps: u32);
    /// Runs step `index` and adds `data` to a running sum. Steps must be called in order.
    fn step(ref self: T, index: u32, data: Array<felt252>);
    /// Closes the session and emits `Closed`. All steps must have run.
    fn close(ref self: T);
    /// Reverts with this reason.
    fn refuse(ref self: T, reason: felt252);
    /// Returns the total number of calls that have been executed.
    fn executed(self: @T) -> u32;
}

#[starknet::contract]
mod Steps {
    use starknet::storage::{StoragePointerReadAccess, StoragePointerWriteAccess};
    use starknet::{ContractAddress, get_caller_address};

    #[storage]
    struct Storage {
        owner: ContractAddress,
        steps: u32,
        next: u32,
        sum: felt252,
        executed: u32,
        label: felt252,
    }

    #[event]
    #[derive(Drop, starknet::Event)]
    enum Event {
        Closed: Closed,
    }

    #[derive(Drop, starknet::Event)]
    struct Closed {
        #[key]
        owner: ContractAddress,
        #[key]
        label: felt252,
        sum: felt252,
        parts: Array<felt252>,
        wide: u256,
    }

    #[constructor]
    fn constructor(ref self: ContractState, label: felt252) {
        self.label.write(label);
    }

    #[abi(embed_v0)]
    impl StepsImpl of super::ISteps<ContractState> {
        fn open(ref self: ContractState, steps: u32) {
            self.owner.write(get_caller_address());
            self.steps.write(steps);
            self.next.write(0);
            self.sum.write(0);
            count(ref self);
        }

        fn step(ref self: ContractState, index: u32, data: Array<felt252>) {
            assert(get_caller_address() == self.owner.read(), 'not your session');
            assert(index == self.next.read(), 'step out of order');
            let mut sum = self.sum.read();
            for felt in data {
                sum += felt;
            }
            self.sum.write(sum);
            self.next.write(index + 1);
            count(ref self);
        }

        fn close(ref self: ContractState) {
            assert(self.next.read() == self.steps.read(), 'steps are missing');
            let sum = self.sum.read();
            let parts = array![self.steps.read().into(), self.executed.read().into()];
            self
                .emit(
                    Event::Closed(
                        Closed { owner: self.owner.read(), label: self.label.read(), sum, parts, wide: sum.into() },
                    ),
                );
            count(ref self);
        }

        fn refuse(ref self: ContractState, reason: felt252) {
            count(ref self);
            core::panic_with_felt252(reason)
        }

        fn executed(self: @ContractState) -> u32 {
            self.executed.read()
        }
    }

    fn count(ref self: ContractState) {
        self.executed.write(self.executed.read() + 1);
    }
}
