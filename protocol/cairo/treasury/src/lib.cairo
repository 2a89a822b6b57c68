//! An example that lets a model spend a token. A named proposer posts requests, and anyone brings the
//! model's answer: a recipient, an amount of three digits, and then a reason in its own words.
//!
//! A proof shows what the model answered, not that the answer is wise. It does not stop prompt injection, so
//! assume that the proposer can obtain any answer. Only the recipients and the limit of a payment bind it.

use starknet::ContractAddress;

#[starknet::interface]
pub trait ITreasury<T> {
    /// Posts a request. Only the proposer may. Requests have the ids 1, 2 and so on, and each replaces an
    /// unanswered one.
    fn request(ref self: T, text: Span<u32>);
    /// Returns the id of the latest request.
    fn latest_request(self: @T) -> u32;
}

#[starknet::interface]
trait IToken<T> {
    fn balance_of(self: @T, account: ContractAddress) -> u256;
    fn transfer(ref self: T, recipient: ContractAddress, amount: u256) -> bool;
}

#[starknet::contract]
mod Treasury {
    use obelysk_answers::question::{IQuestions, Question, QuestionTrait};
    use obelysk_answers::template::{Template, TemplateTrait, index_of};
    use obelysk_answers::words;
    use starknet::storage::{StoragePointerReadAccess, StoragePointerWriteAccess};
    use starknet::{ContractAddress, get_caller_address, get_contract_address};
    use super::{ITokenDispatcher, ITokenDispatcherTrait};

    /// Five tokens for the recipient, a space and the amount, and the rest for the reason.
    const MAX_ANSWER_TOKENS: u32 = 32;
    /// Amounts are in whole tokens of 18 decimals, such as STRK.
    const UNIT: u256 = 1_000_000_000_000_000_000;

    #[storage]
    struct Storage {
        answers: ContractAddress,
        model_key: felt252,
        proposer: ContractAddress,
        token: ContractAddress,
        limit: u128,
        first_recipient: ContractAddress,
        second_recipient: ContractAddress,
        nonce: u32,
        balance_at_request: u128,
    }

    #[event]
    #[derive(Drop, starknet::Event)]
    enum Event {
        Answered: Answered,
    }

    #[derive(Drop, starknet::Event)]
    struct Answered {
        #[key]
        id: felt252,
        recipient: ContractAddress,
        /// Zero if the model's amount exceeds the limit, or the balance at the request or now.
        paid: u128,
        reason: Span<u32>,
    }

    /// `obelysk chain template` prints the first three arguments. The template has slots for the request's id,
    /// the balance and the request's text, and its two choices name the recipients.
    #[constructor]
    fn constructor(
        ref self: ContractState,
        answers: ContractAddress,
        model_key: felt252,
        template: Template,
        proposer: ContractAddress,
        token: ContractAddress,
        limit: u128,
        first_recipient: ContractAddress,
        second_recipient: ContractAddress,
    ) {
        assert(template.parts.len() == 4, 'the template needs three slots');
        assert(template.options.len() == 2, 'the template needs two choices');
        assert(template.digits.len() == 10 && template.space.len() == 1, 'the model needs digits');
        template.save();
        self.answers.write(answers);
        self.model_key.write(model_key);
        self.proposer.write(proposer);
        self.token.write(token);
        self.limit.write(limit);
        self.first_recipient.write(first_recipient);
        self.second_recipient.write(second_recipient);
    }

    #[abi(embed_v0)]
    impl Treasury of super::ITreasury<ContractState> {
        fn request(ref self: ContractState, text: Span<u32>) {
            assert(get_caller_address() == self.proposer.read(), 'not the proposer');
            // The nonce makes each prompt new, so an earlier verdict cannot answer it.
            let (template, nonce) = (TemplateTrait::load(), self.nonce.read() + 1);
            self.nonce.write(nonce);
            // The balance is fixed now. Otherwise anyone could donate until it likes the answer.
            let funds = balance(@self);
            self.balance_at_request.write(funds);
            let slots = [template.spell(nonce.into()), template.spell(funds), text];
            words::write('prompt', 0, template.fill(slots.span(), MAX_ANSWER_TOKENS));
        }

        fn latest_request(self: @ContractState) -> u32 {
            self.nonce.read()
        }
    }

    #[abi(embed_v0)]
    impl Questions of IQuestions<ContractState> {
        fn question(self: @ContractState, id: felt252) -> Question {
            let (Template { options, space, digits, .. }, prompt) = (TemplateTrait::load(), words::read('prompt', 0));
            assert(id == self.nonce.read().into() && !prompt.is_empty(), 'no open request');
            Question {
                answers: self.answers.read(),
                model_key: self.model_key.read(),
                prompt,
                choices: [options, space, digits, digits, digits].span(),
                max_tokens: MAX_ANSWER_TOKENS,
            }
        }

        fn answer(ref self: ContractState, id: felt252, answer: Span<u32>) {
            let (question, template) = (self.question(id), TemplateTrait::load());
            // Whoever brings the answer chooses its length, and could cut "is safe only if" after "safe".
            assert(template.is_whole(answer, MAX_ANSWER_TOKENS), 'not the whole answer');
            assert(question.is_proved(answer), 'not proved');
            // The request is closed before the token's code runs, which could call back.
            words::write('prompt', 0, [].span());

            let is_first = index_of(template.options, *answer.at(0)) == Some(0);
            let recipient = if is_first { self.first_recipient.read() } else { self.second_recipient.read() };
            let amount = template.read_number(answer.slice(2, 3));
            // Later donations do not count, or whoever brings the answer could decide whether it is paid.
            let is_covered = amount <= self.balance_at_request.read() && amount <= balance(@self);
            let paid = if amount <= self.limit.read() && is_covered { amount } else { 0 };
            let token = ITokenDispatcher { contract_address: self.token.read() };
            assert(paid == 0 || token.transfer(recipient, paid.into() * UNIT), 'the transfer failed');
            self.emit(Answered { id, recipient, paid, reason: answer.slice(5, answer.len() - 5) });
        }
    }

    fn balance(self: @ContractState) -> u128 {
        let token = ITokenDispatcher { contract_address: self.token.read() };
        (token.balance_of(get_contract_address()) / UNIT).try_into().unwrap()
    }
}
