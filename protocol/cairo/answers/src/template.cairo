//! Builds prompts and reads answers without a tokenizer, from the ids that `obelysk chain template` prints.

use crate::words;

#[derive(Copy, Drop, Serde)]
pub struct Template {
    /// The fixed parts of the prompt. There is a *slot* between each two.
    pub parts: Span<Span<u32>>,
    /// The first token of each text in `--choices`, in their order.
    pub options: Span<u32>,
    /// The first and the last id of each range of ordinary tokens.
    pub ordinary: Span<u32>,
    /// The tokens that end an answer.
    pub ends: Span<u32>,
    /// The tokens of 0 to 9, if the model has them all.
    pub digits: Span<u32>,
    /// The token of a single space, if the model has one.
    pub space: Span<u32>,
    /// The most tokens of a prompt and its answer that can be proved under the model key.
    pub max_tokens: u32,
}

#[generate_trait]
pub impl TemplateImpl of TemplateTrait {
    /// Stores the contract's template.
    fn save(self: Template) {
        let (mut felts, mut list) = (array![], array![]);
        self.serialize(ref felts);
        while let Some(felt) = felts.pop_front() {
            list.append(felt.try_into().unwrap());
        }
        words::write('template', 0, list.span());
    }

    fn load() -> Template {
        let (mut list, mut felts) = (words::read('template', 0), array![]);
        while let Some(word) = list.pop_front() {
            felts.append((*word).into());
        }
        let mut felts = felts.span();
        Serde::deserialize(ref felts).expect('no template')
    }

    /// Returns the prompt with these ids in its slots. Fails if a slot has a token that could end the user's
    /// message, or if an answer of `answer_tokens` could never be proved.
    fn fill(self: Template, slots: Span<Span<u32>>, answer_tokens: u32) -> Span<u32> {
        assert(self.parts.len() == slots.len() + 1, 'another number of slots');
        let prompt = interleave(self.parts, slots, self.ordinary);
        assert(prompt.len() + answer_tokens <= self.max_tokens, 'the prompt is too long');
        prompt
    }

    /// Returns the ids of a number's decimal digits.
    fn spell(self: Template, number: u128) -> Span<u32> {
        let (rest, digit) = DivRem::div_rem(number, 10);
        let mut ids = array![];
        if rest != 0 {
            ids.append_span(self.spell(rest));
        }
        ids.append(*self.digits.at(digit.try_into().unwrap()));
        ids.span()
    }

    /// Returns the number that these digits' ids spell.
    fn read_number(self: Template, mut ids: Span<u32>) -> u128 {
        let mut number = 0;
        while let Some(id) = ids.pop_front() {
            number = 10 * number + index_of(self.digits, *id).expect('not a digit').into();
        }
        number
    }

    /// Returns whether an answer stops at its first end token, or has `max_tokens` without one. Every
    /// beginning of an answer can be proved, but only one passes this test.
    fn is_whole(self: Template, answer: Span<u32>, max_tokens: u32) -> bool {
        let (mut length, mut has_ended) = (0, false);
        while length != answer.len() && !has_ended {
            length += 1;
            has_ended = length == max_tokens || index_of(self.ends, *answer.at(length - 1)).is_some();
        }
        has_ended && length == answer.len()
    }
}

/// Returns the first position of an id in a list.
pub fn index_of(ids: Span<u32>, id: u32) -> Option<u32> {
    let mut index = 0;
    while index != ids.len() && *ids.at(index) != id {
        index += 1;
    }
    if index == ids.len() {
        None
    } else {
        Some(index)
    }
}

fn interleave(mut parts: Span<Span<u32>>, mut slots: Span<Span<u32>>, ordinary: Span<u32>) -> Span<u32> {
    let mut prompt: Array<u32> = array![];
    while let Some(part) = parts.pop_front() {
        prompt.append_span(*part);
        if let Some(slot) = slots.pop_front() {
            let mut ids = *slot;
            while let Some(id) = ids.pop_front() {
                assert(is_in_ranges(*id, ordinary), 'not an ordinary token');
                prompt.append(*id);
            }
        }
    }
    prompt.span()
}

fn is_in_ranges(id: u32, mut ranges: Span<u32>) -> bool {
    // The pinned compiler cannot compile a `return` inside a loop.
    loop {
        let [first, last] = match ranges.multi_pop_front::<2>() {
            Some(range) => (*range).unbox(),
            None => { break false; },
        };
        if first <= id && id <= last {
            break true;
        }
    }
}
