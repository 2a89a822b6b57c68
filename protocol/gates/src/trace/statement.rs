//! Puts a statement's token ids and output on wires, so that one key serves all statements of one
//! length, and evaluates the parts of a circuit that read them.

use super::padded::PaddedWires;
use super::padded_head::PaddedHead;
use super::token_use::{EntryUse, TokenUse};
use super::{Traced, TracedDigest, Tracer};
use crate::Word;
use crate::compressed::Statement;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::descriptor::{Descriptor, SECOND_TYPE_OFFSET, TypedToken};
use obelysk_protocol::circuit::expr::Source;
use obelysk_protocol::circuit::padded::announced_class;
use obelysk_protocol::circuit::segment::{Circuit, log2_ceil};
use obelysk_protocol::field::mle::{eq_at_index, eq_eval, identity_mle, lt_mle};
use obelysk_protocol::field::{Element, signed};
use obelysk_protocol::transcript::{Blake2s, domain};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::statement_data::StatementData;
use std::array::from_fn;
use std::cell::OnceCell;
use std::ops::Range;

/// Bits of an encoder's output value, with its sign. Two such values are not equal mod p.
const OUTPUT_BITS: usize = 30;

/// Returns whether a model's tokens may have the second type.
pub(super) fn has_types(descriptor: &Descriptor) -> bool {
    descriptor.encoder().is_some() && descriptor.accepts_id(SECOND_TYPE_OFFSET)
}

/// Returns the positions of each sampled answer's prompt among the ids.
pub(super) fn sampled_prompts(input: &PublicInput) -> Vec<Range<usize>> {
    let mut prompts = Vec::new();
    let mut start = 0;
    for sequence in &input.sequences {
        let end = start + sequence.prompt as usize;
        prompts.extend(sequence.sampling.map(|_| start..end));
        start = end + sequence.completion as usize;
    }
    prompts
}

pub(super) struct Token<'t> {
    /// The bits of its row in the vocabulary.
    pub bits: Vec<Traced<'t>>,
    is_second_type: Traced<'t>,
}

impl<'t> Token<'t> {
    /// Returns a token of the first type.
    pub(crate) const fn of_bits(bits: Vec<Traced<'t>>) -> Self {
        Self {
            bits,
            is_second_type: Traced::ZERO,
        }
    }

    /// Returns the first `count` bits, with zeros beyond the vocabulary's.
    fn low_bits(&self, count: usize) -> Vec<Traced<'t>> {
        let padded = self.bits.iter().copied().chain([Traced::ZERO; 32]);
        padded.take(count).collect()
    }
}

/// A statement on wires.
pub(super) struct StatementWires<'t> {
    tracer: Tracer<'t>,
    tokens: Vec<Token<'t>>,
    /// Each sampled answer's prompt, and its hash once a head has needed it.
    prompts: Vec<(Range<usize>, OnceCell<[Word; 2]>)>,
    /// An encoder's output.
    pub output: Vec<Traced<'t>>,
    /// The ids as the transcript absorbs them.
    pub id_words: Vec<Word>,
    /// An encoder's output as the transcript absorbs it.
    pub output_words: Vec<Word>,
    pub padded: Option<PaddedWires<'t>>,
}

impl<'t> StatementWires<'t> {
    /// Makes hints of the ids and the output, and requires that the model accepts the ids.
    pub(crate) fn new(tracer: Tracer<'t>, descriptor: &Descriptor, input: &PublicInput) -> Self {
        let vocab = descriptor.vocab() as usize;
        let prompts = sampled_prompts(input).into_iter();
        let mut wires = Self {
            tracer,
            prompts: prompts.map(|prompt| (prompt, OnceCell::new())).collect(),
            tokens: Vec::new(),
            output: Vec::new(),
            id_words: Vec::new(),
            output_words: Vec::new(),
            padded: None,
        };
        let mut ids = Vec::new();
        for &id in &input.ids {
            let typed = TypedToken::of(id);
            let bits = tracer.hint_bits(typed.token, log2_ceil(vocab));
            // On bits, the multilinear extension of `[i < vocab]` is that comparison.
            tracer.require(lt_mle(vocab, &bits), Traced::ONE);
            let is_second_type = match has_types(descriptor) {
                true => tracer.hint_bit(typed.token_type == 1),
                false => Traced::ZERO,
            };
            let id = identity_mle(&bits) + is_second_type * signed(SECOND_TYPE_OFFSET.into());
            ids.push(id);
            wires.id_words.push(tracer.encode(id));
            wires.tokens.push(Token {
                bits,
                is_second_type,
            });
        }
        if let Some((model, class)) = descriptor.int16().zip(announced_class(input)) {
            wires.padded = Some(PaddedWires::new(tracer, model, class, input, ids));
            return wires;
        }
        for &value in &input.output {
            let bits = tracer.hint_bits(value as u32, OUTPUT_BITS);
            let sign = bits[OUTPUT_BITS - 1];
            let value = identity_mle(&bits) - sign * signed(1 << OUTPUT_BITS);
            wires.output.push(value);
            let low = from_fn(|k| bits.get(k).copied().unwrap_or(sign));
            let halves = [low, [sign; 32]].map(|half| tracer.word_of_bits(&half));
            wires.output_words.extend(halves);
        }
        wires
    }

    /// Returns the output's words, as the seed absorbs them.
    pub(crate) fn seed_words(&self) -> Vec<Word> {
        (self.padded.as_ref()).map_or_else(|| self.output_words.clone(), PaddedWires::output_words)
    }

    /// Records the digest by which steps name a statement with these ids and this output. That is its
    /// [claim](Statement::claim), unless it is padded: steps must also agree on the filler.
    pub(crate) fn digest(&self, tracer: Tracer<'t>, statement: &Statement) -> TracedDigest<'t> {
        if let Some(padded) = &self.padded {
            let words = [&self.id_words[..], &padded.words].concat();
            return tracer.hash(Blake2s::personal(domain::PADDED), &words);
        }
        let constants = statement.claim_prefix().into_iter();
        let mut words: Vec<_> = constants
            .map(|word| tracer.tape().constant_word(word))
            .collect();
        words.extend(self.id_words.iter().chain(&self.output_words));
        tracer.hash(Blake2s::personal(domain::CLAIM), &words)
    }
}

/// A statement on wires, as one span's circuit reads it.
pub(super) struct SpanWires<'a, 't> {
    pub wires: &'a StatementWires<'t>,
    pub token_use: TokenUse,
    /// Present if the span is the head of a padded statement.
    pub head: Option<PaddedHead<'a, 't>>,
}

impl<'t> SpanWires<'_, 't> {
    /// Returns the token that takes the place of the one at this position of the blank statement.
    fn token(&self, position: usize) -> &Token<'t> {
        match &self.head {
            // The blank statement's answer begins at position 1, and the head reads nothing else.
            Some(head) => &head.wires.answer().targets[position - 1],
            None => &self.wires.tokens[position],
        }
    }
}

impl<'t> StatementData<Traced<'t>> for SpanWires<'_, 't> {
    fn selected(&self, selection: usize, entry: usize, y: &[Traced<'t>]) -> Option<Traced<'t>> {
        let &(position, entry_use) = self.token_use.entries.get(&(selection, entry))?;
        let token = self.token(position);
        Some(match entry_use {
            EntryUse::Id { shift, low } => {
                let (below_id, at_id) = y.split_at(shift);
                eq_at_index(low as usize, below_id) * eq_eval(&token.low_bits(at_id.len()), at_id)
            }
            EntryUse::Type { first } => {
                let [first, second] = [first, first + 1].map(|k| eq_at_index(k as usize, y));
                first.plus_product(token.is_second_type, second - first)
            }
        })
    }

    fn selection(
        &self,
        selection: usize,
        rho_t: &[Traced<'t>],
        y: &[Traced<'t>],
    ) -> Option<Traced<'t>> {
        self.head.as_ref()?.selection(selection, rho_t, y)
    }

    fn numerator(
        &self,
        circuit: &Circuit,
        z: &[Traced<'t>],
        source: Source,
    ) -> Option<Result<Traced<'t>, VerifyError>> {
        self.head.as_ref()?.mask(circuit, z, source)
    }

    fn below(&self, column: usize, row: usize, z: &[Traced<'t>]) -> Option<Traced<'t>> {
        let &(position, first) = self.token_use.thresholds.get(&(column, row))?;
        let token = self.token(position);
        // A channel is below the id's low bits if it is at the highest bit where they differ.
        let compare = |lower: Traced<'t>, (&bit, &z): (&Traced<'t>, &Traced<'t>)| {
            (bit * (Traced::ONE - z)).plus_product(eq_eval(&[bit], &[z]), lower)
        };
        let low_bits = token.low_bits(z.len());
        let within_block = low_bits.iter().zip(z).fold(Traced::ZERO, compare);
        // The id's high bits name a block. All channels of an earlier block are below it.
        let high_bits = token.bits.get(z.len()..).unwrap_or_default();
        let block = first as usize >> z.len();
        let is_later = Traced::ONE - lt_mle(block + 1, high_bits);
        Some(is_later.plus_product(eq_at_index(block, high_bits), within_block))
    }

    fn noise(&self, column: usize, row: usize, z: &[Traced<'t>]) -> Option<Traced<'t>> {
        let (prompt, noise) = self.token_use.noise.get(&(column, row))?;
        let StatementWires {
            tracer,
            id_words,
            prompts,
            ..
        } = self.wires;
        let (positions, hash) = &prompts[*prompt];
        let hash = hash.get_or_init(|| tracer.prompt_hash(&id_words[positions.clone()]));
        Some(tracer.noise(noise, *hash, z))
    }

    fn output(&self) -> Option<Vec<Traced<'t>>> {
        Some(self.wires.output.clone())
    }
}
