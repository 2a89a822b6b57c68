//! Tells other contracts whether an answer is a model's. It has no owner, and cannot be paused or upgraded.

use starknet::ContractAddress;

#[starknet::interface]
pub trait IAnswers<T> {
    /// Stores a key list under its hash, the *model key*, and returns that. Anyone may call it, because
    /// only the hash is trusted.
    fn register(ref self: T, list: Span<u32>) -> felt252;
    /// Returns whether it has been proved that the model's greedy answer to `prompt` begins with `answer`.
    /// `choices` has the ids that the model may choose from at each position; an empty list leaves one free.
    fn has_answer(self: @T, model_key: felt252, prompt: Span<u32>, answer: Span<u32>, choices: Span<Span<u32>>) -> bool;
    /// Returns a model key's list, which is empty until it is registered.
    fn key_list(self: @T, model_key: felt252) -> Span<u32>;
    /// Returns the verifier of compressed proofs whose verdicts count.
    fn verifier(self: @T) -> ContractAddress;
}

#[starknet::interface]
trait IVerifier<T> {
    fn is_verified(self: @T, key: felt252, claim: felt252) -> bool;
}

#[starknet::contract]
pub mod Answers {
    use starknet::ContractAddress;
    use starknet::storage::{StoragePointerReadAccess, StoragePointerWriteAccess};
    use crate::{hashes, words};
    use super::{IVerifierDispatcher, IVerifierDispatcherTrait};

    /// A list begins with the derivation, the version, the suite, the mode and the model id.
    const MODEL_WORDS: u32 = 12;
    /// Each class then has its rows, its checked rows and its root.
    const CLASS_WORDS: u32 = 10;

    #[storage]
    struct Storage {
        verifier: ContractAddress,
    }

    #[constructor]
    fn constructor(ref self: ContractState, verifier: ContractAddress) {
        self.verifier.write(verifier);
    }

    #[abi(embed_v0)]
    impl Answers of super::IAnswers<ContractState> {
        fn register(ref self: ContractState, list: Span<u32>) -> felt252 {
            assert(list.len() > MODEL_WORDS && (list.len() - MODEL_WORDS) % CLASS_WORDS == 0, 'not a key list');
            let model_key = hashes::model_key(list);
            words::write('list', model_key, list);
            model_key
        }

        fn has_answer(
            self: @ContractState, model_key: felt252, prompt: Span<u32>, answer: Span<u32>, choices: Span<Span<u32>>,
        ) -> bool {
            let list = words::read('list', model_key);
            let root = match find_root(list, prompt.len(), answer.len()) {
                Some(root) => root,
                None => { return false; },
            };
            let key = hashes::key(root, list.slice(0, MODEL_WORDS), prompt.len(), answer.len());
            let verifier = IVerifierDispatcher { contract_address: self.verifier.read() };
            verifier.is_verified(key, hashes::claim(prompt, answer, choices))
        }

        fn key_list(self: @ContractState, model_key: felt252) -> Span<u32> {
            words::read('list', model_key)
        }

        fn verifier(self: @ContractState) -> ContractAddress {
            self.verifier.read()
        }
    }

    /// Returns the root of the first class that holds these lengths.
    fn find_root(list: Span<u32>, prompt_tokens: u32, answer_tokens: u32) -> Option<Span<u32>> {
        if prompt_tokens == 0 || answer_tokens == 0 {
            return None;
        }
        // The last token is never fed back, so it needs no row.
        let rows = prompt_tokens + answer_tokens - 1;
        let mut start = MODEL_WORDS;
        loop {
            if start >= list.len() {
                break None;
            }
            if rows <= *list.at(start) && answer_tokens <= *list.at(start + 1) {
                break Some(list.slice(start + 2, CLASS_WORDS - 2));
            }
            start += CLASS_WORDS;
        }
    }
}
