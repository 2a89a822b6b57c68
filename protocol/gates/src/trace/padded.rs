//! Puts the lengths and the choices of a padded statement on wires, checks their rules, and computes its claim
//! (`docs/specification/padded.md`, "The gates").

use super::statement::Token;
use super::variable::{below, number, select, shift_down, shift_up};
use super::{Traced, TracedDigest, Tracer};
use crate::Word;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::descriptor::Int16Model;
use obelysk_protocol::circuit::int16::padding_token;
use obelysk_protocol::circuit::padded::{
    CHOICE_POSITIONS, CHOICES_FORMAT, Class, MAX_CHOICE_IDS, PADDED_FORMAT,
};
use obelysk_protocol::circuit::segment::log2_ceil;
use obelysk_protocol::field::mle::{eq_eval, lt_mle, mle_eval};
use obelysk_protocol::field::{Element, M31, signed};
use obelysk_protocol::transcript::{Blake2s, domain};
use obelysk_protocol::verifier::seed::output_words;
use std::cell::OnceCell;

/// The bits of a position with choices.
const POSITION_BITS: usize = CHOICE_POSITIONS.ilog2() as usize;

/// One of the slots for a choice. An unused one is 0 in all fields.
pub(super) struct Choice<'t> {
    pub is_used: Traced<'t>,
    /// Whether it is used, and no earlier choice has its position.
    pub is_first: Traced<'t>,
    pub position: Vec<Traced<'t>>,
    pub token: Token<'t>,
}

/// The checked rows and the choices, whose rules are required.
pub(super) struct Answer<'t> {
    /// For each checked row, whether it has a token of the answer.
    pub is_real: Vec<Traced<'t>>,
    /// For each checked row, its token, or else the padding token.
    pub targets: Vec<Token<'t>>,
    pub choices: Vec<Choice<'t>>,
}

/// The parts of a padded statement that an ordinary one has as constants.
pub(super) struct PaddedWires<'t> {
    pub tracer: Tracer<'t>,
    pub class: Class,
    vocab: usize,
    padding_token: u32,
    /// The prompt, the answer and the filler.
    ids: Vec<Traced<'t>>,
    /// The output's words after its first pair, as elements: the two lengths, the format and the number of the
    /// choices, and their pairs.
    values: Vec<Traced<'t>>,
    /// The same as words.
    pub words: Vec<Word>,
    /// Recorded on first use. A step that never needs it has the same gates for any number of checked rows.
    answer: OnceCell<Answer<'t>>,
}

impl<'t> PaddedWires<'t> {
    /// Makes hints of a padded statement's output. `ids` must be known to be in the vocabulary.
    pub(crate) fn new(
        tracer: Tracer<'t>,
        model: &Int16Model,
        class: Class,
        input: &PublicInput,
        ids: Vec<Traced<'t>>,
    ) -> Self {
        let given = output_words(input).into_iter().skip(2);
        let (values, words) = given.map(|word| tracer.hint_base(M31::from(word))).unzip();
        Self {
            tracer,
            class,
            vocab: model.vocab as usize,
            padding_token: padding_token(model),
            ids,
            values,
            words,
            answer: OnceCell::new(),
        }
    }

    pub(crate) fn prompt(&self) -> Traced<'t> {
        self.values[0]
    }

    fn completion(&self) -> Traced<'t> {
        self.values[1]
    }

    /// Returns enough bits for any number of ids.
    fn length_bits(&self) -> usize {
        log2_ceil(self.ids.len() + 1)
    }

    /// Returns all words of the output, as the seed absorbs them.
    pub(crate) fn output_words(&self) -> Vec<Word> {
        let first = [PADDED_FORMAT, self.class.checked];
        let first = first.map(|word| self.tracer.tape().constant_word(word));
        [&first[..], &self.words].concat()
    }

    pub(crate) fn answer(&self) -> &Answer<'t> {
        self.answer.get_or_init(|| self.record_answer())
    }

    fn record_answer(&self) -> Answer<'t> {
        let (tracer, bits) = (self.tracer, self.length_bits());
        let (prompt, completion) = (self.prompt(), self.completion());
        let checked = self.class.checked as usize;
        // The class holds the lengths. The first two slacks make them small, so the others cannot wrap.
        let slacks = [
            prompt - Traced::ONE,
            completion - Traced::ONE,
            number(checked) - completion,
            number(self.ids.len()) - prompt - completion,
        ];
        for slack in slacks {
            tracer.bits_below(slack, bits);
        }
        let is_real = below(
            &tracer.bits_below(completion, log2_ceil(checked + 1)),
            checked,
        );
        let served = shift_down(&self.ids, &tracer.bits_below(prompt, bits), checked);
        let padding = number(self.padding_token as usize);
        let target = |(&is_real, &id)| self.token(select(is_real, padding, id));
        Answer {
            targets: is_real.iter().zip(&served).map(target).collect(),
            choices: self.record_choices(served),
            is_real,
        }
    }

    fn token(&self, id: Traced<'t>) -> Token<'t> {
        Token::of_bits(self.tracer.bits_below(id, log2_ceil(self.vocab)))
    }

    /// Requires the rules of choices, for an answer that begins with the `served` ids.
    fn record_choices(&self, mut served: Vec<Traced<'t>>) -> Vec<Choice<'t>> {
        let tracer = self.tracer;
        let (format, count) = (self.values[2], self.values[3]);
        tracer.require(format, number(CHOICES_FORMAT as usize));
        let count = tracer.bits_below(count, log2_ceil(MAX_CHOICE_IDS + 1));
        tracer.require(lt_mle(MAX_CHOICE_IDS + 1, &count), Traced::ONE);
        served.resize(CHOICE_POSITIONS as usize, Traced::ZERO);
        let id_bits = log2_ceil(self.vocab);
        let mut choices: Vec<Choice<'t>> = Vec::new();
        // The positions with choices, minus the choices that were served.
        let mut unserved = Traced::ZERO;
        let mut previous_rank = -Traced::ONE;
        let slots = self.values[4..].as_chunks().0.iter();
        for (&[position, id], is_used) in slots.zip(below(&count, MAX_CHOICE_IDS)) {
            let position_bits = tracer.bits_below(position, POSITION_BITS);
            let token = self.token(id);
            tracer.require(lt_mle(self.vocab, &token.bits), Traced::ONE);
            // A rank orders choices by position and then by id. It is 0 only if both are.
            let rank = id + position * signed(1 << id_bits);
            tracer.require_product(is_used, rank, rank);
            // No cell is allowed twice, so a mask has only the values 0 and 1.
            let rise = rank - previous_rank - Traced::ONE;
            tracer.bits_below(is_used * rise, POSITION_BITS + id_bits);
            previous_rank = rank;
            // The row is real. An unused slot has position 0, which always is.
            let later_rows = self.completion() - Traced::ONE - position;
            tracer.bits_below(later_rows, self.length_bits());

            let repeats = (choices.last()).map(|last| eq_eval(&last.position, &position_bits));
            let is_first = is_used * (Traced::ONE - repeats.unwrap_or_default());
            let difference = is_used * (mle_eval(&served, &position_bits) - id);
            let [used, differs] = [is_used, difference].map(|it| tracer.limbs_of(it) != [0; 4]);
            let is_served = tracer.hint_bit(used && !differs);
            tracer.require_product(is_served, is_used, is_served);
            tracer.require_product(is_served, difference, Traced::ZERO);
            unserved += is_first - is_served;
            choices.push(Choice {
                is_used,
                is_first,
                position: position_bits,
                token,
            });
        }
        // At most one choice of each position is its token, so now every position has that one.
        tracer.require(unserved, Traced::ZERO);
        choices
    }

    /// Records the claim of the statement without its filler. `context` is that of a key list.
    pub(crate) fn claim(&self, context: &[u32; 12]) -> TracedDigest<'t> {
        let tracer = self.tracer;
        let has_choices = self.answer().choices[0].is_used;
        let id_count = self.prompt() + self.completion();
        let output_count = has_choices + self.values[3];
        // The output has no format without choices. Its other words are then 0 already.
        let mut output = self.values[2..].to_vec();
        output[0] *= has_choices;
        let end = tracer.bits_below(id_count, self.length_bits());
        let mut text = shift_up(&output, &end, self.ids.len() + output.len());
        for ((word, &id), is_real) in text
            .iter_mut()
            .zip(&self.ids)
            .zip(below(&end, self.ids.len()))
        {
            *word = word.plus_product(is_real, id);
        }
        // The first block ends with the prompt's length, so it is never the last.
        let constant = |word: u32| tracer.tape().constant_word(word);
        let first = std::array::from_fn(|i| match i {
            0 => constant(context.len() as u32 + 2),
            1 => tracer.encode(id_count),
            2 => tracer.encode(output_count),
            15 => self.words[0],
            _ => constant(context[i - 3]),
        });
        let rest = [&[self.completion()][..], &text].concat();
        let length = Traced::ONE + id_count + output_count + output_count;
        tracer.hash_up_to(Blake2s::personal(domain::CLAIM), &first, &rest, length)
    }
}
