//! An example of a contract that acts on a verified answer. It is deployed with a model and a
//! question, and approves a proposal if that model's answer begins with an agreed token.
//!
//! Anyone may bring the answer. The contract trusts only the verifier and its own constructor.

use core::poseidon::poseidon_hash_span;

/// The part of the verifier that a consumer needs.
#[starknet::interface]
pub trait IVerifier<T> {
    fn is_verified(self: @T, key: felt252, claim: felt252) -> bool;
}

#[starknet::interface]
pub trait IDecision<T> {
    /// Decides, once, from the token ids of the question and of its verified answer.
    fn decide(ref self: T, prompt: Span<u32>, answer: Span<u32>);
    /// Returns `'approved'` or `'rejected'`, or zero before the decision.
    fn outcome(self: @T) -> felt252;
}

/// Returns the verifier's claim for a decoder's prompt and answer. A claim does not say where the
/// prompt ends: the model key does.
pub fn claim(prompt: Span<u32>, answer: Span<u32>) -> felt252 {
    let mut ids: Array<u32> = array![];
    ids.append_span(prompt);
    ids.append_span(answer);
    // The zero is the number of output channels, which only an encoder has.
    let mut felts: Array<felt252> = array!['obelysk claim', ids.len().into(), 0];
    // Seven ids share a felt, the first in its lowest 32 bits.
    while !ids.is_empty() {
        let mut packed: felt252 = 0;
        let mut weight: felt252 = 1;
        let mut count = 0_u32;
        while count != 7 {
            packed += ids.pop_front().unwrap_or(0).into() * weight;
            weight *= 0x100000000;
            count += 1;
        }
        felts.append(packed);
    }
    poseidon_hash_span(felts.span())
}

#[starknet::contract]
mod Decision {
    use starknet::ContractAddress;
    use starknet::storage::{StoragePointerReadAccess, StoragePointerWriteAccess};
    use super::{IVerifierDispatcher, IVerifierDispatcherTrait, claim};

    #[storage]
    struct Storage {
        verifier: ContractAddress,
        model_key: felt252,
        approving_token: u32,
        prompt_hash: felt252,
        outcome: felt252,
    }

    /// `model_key` must come from `obelysk chain key`, for a proof of one prompt of exactly this
    /// length. With the key of a longer prompt, the caller could choose the start of the answer.
    #[constructor]
    fn constructor(
        ref self: ContractState, verifier: ContractAddress, model_key: felt252, approving_token: u32, prompt: Span<u32>,
    ) {
        self.verifier.write(verifier);
        self.model_key.write(model_key);
        self.approving_token.write(approving_token);
        self.prompt_hash.write(claim(prompt, [].span()));
    }

    #[abi(embed_v0)]
    impl Decision of super::IDecision<ContractState> {
        fn decide(ref self: ContractState, prompt: Span<u32>, answer: Span<u32>) {
            assert(self.outcome.read() == 0, 'already decided');
            assert(claim(prompt, [].span()) == self.prompt_hash.read(), 'another prompt');
            let verifier = IVerifierDispatcher { contract_address: self.verifier.read() };
            assert(verifier.is_verified(self.model_key.read(), claim(prompt, answer)), 'not verified');
            let is_approved = *answer.at(0) == self.approving_token.read();
            self.outcome.write(if is_approved { 'approved' } else { 'rejected' });
        }

        fn outcome(self: @ContractState) -> felt252 {
            self.outcome.read()
        }
    }
}
