//! Defines how a contract publishes its questions, so that `obelysk chain ask` can answer them.

use starknet::ContractAddress;
use crate::contract::{IAnswersDispatcher, IAnswersDispatcherTrait};

#[derive(Copy, Drop, Serde)]
pub struct Question {
    /// The address of the `Answers` contract.
    pub answers: ContractAddress,
    pub model_key: felt252,
    pub prompt: Span<u32>,
    /// The ids that the model may choose from at each position. An empty list leaves a position free.
    pub choices: Span<Span<u32>>,
    /// The answer has this many tokens, unless an end token comes earlier.
    pub max_tokens: u32,
}

#[starknet::interface]
pub trait IQuestions<T> {
    /// Returns the question with this id. Fails unless it awaits its answer.
    fn question(self: @T, id: felt252) -> Question;
    /// Acts on the model's answer. Anyone may bring it.
    fn answer(ref self: T, id: felt252, answer: Span<u32>);
}

#[generate_trait]
pub impl QuestionImpl of QuestionTrait {
    /// Returns whether it has been proved that the model's answer begins with these tokens. The caller must
    /// still check that they are the whole answer.
    fn is_proved(self: Question, answer: Span<u32>) -> bool {
        let answers = IAnswersDispatcher { contract_address: self.answers };
        answers.has_answer(self.model_key, self.prompt, answer, self.choices)
    }
}
