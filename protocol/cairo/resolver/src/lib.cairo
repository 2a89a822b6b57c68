//! An example that has a model decide cases, such as the markets of a betting contract. A named reporter
//! posts each case's evidence, and anyone brings the model's choice.
//!
//! The reporter is trusted for the evidence and for its ids, because both can change the answer.

#[starknet::interface]
pub trait IResolver<T> {
    /// Posts the evidence of a case. Only the reporter may, and only once.
    fn report(ref self: T, id: felt252, evidence: Span<u32>);
    /// Returns the evidence of a case, so that anyone can read it with `obelysk tokenize --ids`.
    fn evidence(self: @T, id: felt252) -> Span<u32>;
    /// Returns 1 for the first of the template's choices, 2 for the second and so on, or 0 before the decision.
    fn outcome(self: @T, id: felt252) -> u32;
}

#[starknet::contract]
mod Resolver {
    use obelysk_answers::question::{IQuestions, Question, QuestionTrait};
    use obelysk_answers::template::{Template, TemplateTrait, index_of};
    use obelysk_answers::words;
    use starknet::storage::{StoragePointerReadAccess, StoragePointerWriteAccess};
    use starknet::{ContractAddress, get_caller_address};

    const ANSWER_TOKENS: u32 = 1;

    #[storage]
    struct Storage {
        answers: ContractAddress,
        model_key: felt252,
        reporter: ContractAddress,
    }

    /// `obelysk chain template` prints the first three arguments. The template has one slot, for the evidence.
    #[constructor]
    fn constructor(
        ref self: ContractState, answers: ContractAddress, model_key: felt252, template: Template, reporter: ContractAddress,
    ) {
        assert(template.parts.len() == 2, 'the template needs one slot');
        assert(template.options.len() > 1, 'the template needs choices');
        template.save();
        self.answers.write(answers);
        self.model_key.write(model_key);
        self.reporter.write(reporter);
    }

    #[abi(embed_v0)]
    impl Resolver of super::IResolver<ContractState> {
        fn report(ref self: ContractState, id: felt252, evidence: Span<u32>) {
            // Whoever chooses the ids can split a text in many ways, and keep the answer that it likes.
            assert(get_caller_address() == self.reporter.read(), 'not the reporter');
            assert(self.evidence(id).is_empty(), 'already reported');
            words::write('evidence', id, evidence);
            // This fails for evidence that must not or cannot be asked about.
            self.question(id);
        }

        fn evidence(self: @ContractState, id: felt252) -> Span<u32> {
            words::read('evidence', id)
        }

        fn outcome(self: @ContractState, id: felt252) -> u32 {
            let mut stored = words::read('outcome', id);
            *stored.pop_front().unwrap_or(@0)
        }
    }

    #[abi(embed_v0)]
    impl Questions of IQuestions<ContractState> {
        fn question(self: @ContractState, id: felt252) -> Question {
            let (template, evidence) = (TemplateTrait::load(), self.evidence(id));
            assert(!evidence.is_empty(), 'no evidence');
            // A verdict stays valid for ever, so the contract must remember that it has acted.
            assert(self.outcome(id) == 0, 'already decided');
            Question {
                answers: self.answers.read(),
                model_key: self.model_key.read(),
                prompt: template.fill([evidence].span(), ANSWER_TOKENS),
                choices: [template.options].span(),
                max_tokens: ANSWER_TOKENS,
            }
        }

        fn answer(ref self: ContractState, id: felt252, answer: Span<u32>) {
            let question = self.question(id);
            // Whoever brings the answer chooses its length.
            assert(answer.len() == ANSWER_TOKENS, 'not the whole answer');
            assert(question.is_proved(answer), 'not proved');
            let choice = index_of(*question.choices.at(0), *answer.at(0)).unwrap();
            words::write('outcome', id, [choice + 1].span());
        }
    }
}
