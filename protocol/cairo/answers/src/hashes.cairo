//! Computes a model key, and the key and the claim under which the verifier records an answer. Mirrors
//! `protocol/gates/src/compressed`.

use core::poseidon::poseidon_hash_span;
use crate::words::append_packed;

/// The transcript's domains, as in `protocol/cairo/src/transcript.cairo`.
const ABSORB_BYTES: felt252 = 1;
const DIGEST: felt252 = 7;
const ABSORB_WORDS: felt252 = 11;
/// The format of the token lists that hold choices.
const CHOICES_FORMAT: u32 = 5;

fn tag(domain: felt252, label: felt252, length: felt252) -> felt252 {
    label * 0x10000000000 + domain * 0x100000000 + length
}

fn start(name: felt252, bytes: felt252) -> felt252 {
    poseidon_hash_span([tag(ABSORB_BYTES, 'init', bytes), 0, name].span())
}

fn absorb(state: felt252, label: felt252, words: Span<u32>) -> felt252 {
    let mut felts = array![tag(ABSORB_WORDS, label, words.len().into()), state];
    append_packed(ref felts, words);
    poseidon_hash_span(felts.span())
}

fn digest(state: felt252) -> felt252 {
    poseidon_hash_span([tag(DIGEST, 0, 0), state].span())
}

pub fn model_key(list: Span<u32>) -> felt252 {
    digest(absorb(start('obelysk key list', 16), 'list', list))
}

/// The key binds both lengths, so no token can move between the prompt and the answer.
pub fn key(root: Span<u32>, model: Span<u32>, prompt_tokens: u32, answer_tokens: u32) -> felt252 {
    let mut context = array![];
    context.append_span(model);
    context.append(prompt_tokens);
    context.append(answer_tokens);
    digest(absorb(absorb(start('obelysk key', 11), 'root', root), 'context', context.span()))
}

pub fn claim(prompt: Span<u32>, answer: Span<u32>, choices: Span<Span<u32>>) -> felt252 {
    let (mut ids, mut output) = (array![], array![]);
    ids.append_span(prompt);
    ids.append_span(answer);
    let pairs = sorted_pairs(choices);
    if !pairs.is_empty() {
        output.append(CHOICES_FORMAT);
        output.append(pairs.len() / 2);
        output.append_span(pairs);
    }
    let mut felts = array!['obelysk claim', ids.len().into(), (output.len() / 2).into()];
    append_packed(ref felts, ids.span());
    append_packed(ref felts, output.span());
    poseidon_hash_span(felts.span())
}

/// Returns the position and the id of each choice, in the strictly ascending order that a proof has.
fn sorted_pairs(mut choices: Span<Span<u32>>) -> Span<u32> {
    let (mut pairs, mut position) = (array![], 0);
    while let Some(ids) = choices.pop_front() {
        let mut floor = 0;
        while let Some(id) = least_from(*ids, floor) {
            pairs.append(position);
            pairs.append(id);
            floor = id + 1;
        }
        position += 1;
    }
    pairs.span()
}

fn least_from(mut ids: Span<u32>, floor: u32) -> Option<u32> {
    let mut least = None;
    while let Some(id) = ids.pop_front() {
        if *id >= floor && *id <= least.unwrap_or(*id) {
            least = Some(*id);
        }
    }
    least
}
