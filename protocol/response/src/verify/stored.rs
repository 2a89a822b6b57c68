//! Finds one turn's reply in the proof of a whole conversation, which releases 0.2.1 and 0.2.2 made
//! (`docs/specification/conversations.md`).
//!
//! Such a proof states what the model would choose after each token of a text, but not who wrote
//! which token. The turn's boundaries therefore come from the caller's request.

use super::answer::{Answer, Candidate, RequiredSeed, candidates};
use super::error::Mismatch;
use super::replay::Replay;
use obelysk_protocol::circuit::decoding::Decoding;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::lists::{self, SequenceLists, Truncation};
use obelysk_protocol::circuit::{PublicInput, Sampling, Sequence};
use obelysk_protocol::verifier::CompletionScore;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::proof::Header;

/// The token lists of a valid proof. Its verdict has only the gaps that follow from them, and those
/// do not say which token the noise selects.
pub(super) struct EncodedLists(Option<PublicInput>);

impl EncodedLists {
    /// Takes the lists from each proof's header. A proof with masks or bounds has no conversation,
    /// and a continued one has its lists in several headers.
    pub(super) fn of_all(proofs: &[&[u8]]) -> Vec<Self> {
        let read = |proof: &&[u8]| {
            let header = Header::read(&mut Reader::new(proof)).ok();
            let statement = header.and_then(|header| Some(header.unpadded().ok()?.input()));
            let is_raw =
                |input: &PublicInput| !lists::has_masks(input) && !lists::has_bounds(input);
            Self(statement.filter(is_raw))
        };
        proofs.iter().map(read).collect()
    }

    /// Returns the lists of each sequence.
    fn decode(&self) -> Option<Vec<SequenceLists>> {
        lists::decode(self.0.as_ref()?).ok()
    }
}

/// Counts the tokens of an unsampled completion, from `first_row` and up to `limit`, that are the
/// likeliest. Returns `None` if its rows rank other values than the model's logits.
fn greedy_tokens(score: &CompletionScore, first_row: usize, limit: usize) -> Option<usize> {
    let is_raw = score.masks().is_empty() && !score.decoding().needs_bounds(false);
    let tokens = score.tokens().get(first_row..).filter(|_| is_raw)?;
    let own = tokens
        .iter()
        .take(limit)
        .take_while(|token| token.choice == token.id);
    Some(own.count())
}

/// The way in which a turn's tokens are chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TurnDecoding {
    /// Each token is the likeliest.
    Greedy,
    /// Each token is sampled from the likeliest few, to which the verifier adds the noise.
    Truncated(Sampling, Truncation),
}

impl TurnDecoding {
    /// Returns `None` if a conversation's proof cannot cover such a turn. Without a small top-k, any token
    /// of the vocabulary can be sampled, and a list has only a few. A penalty or a bias can likewise
    /// select a token that is not listed.
    fn new(decoding: &Decoding) -> Option<Self> {
        match (decoding.sampling(), decoding.truncation()) {
            _ if decoding.needs_bounds(false) => None,
            (None, None) => Some(Self::Greedy),
            (Some(sampling), Some(truncation)) => Some(Self::Truncated(sampling, truncation)),
            _ => None,
        }
    }
}

/// A sequence whose rows state the model's logits without noise, masks or bounds.
#[derive(Clone, Copy, Debug)]
struct Conversation<'a> {
    descriptor: &'a Descriptor,
    ids: &'a [u32],
    /// The number of leading tokens that have no row.
    first_prompt: usize,
    lists: &'a SequenceLists,
}

impl<'a> Conversation<'a> {
    /// Reads a sequence with these ids and lists. Returns `None` if it is sampled, masked or bounded, since
    /// its rows then rank other values than the model's logits.
    fn new(
        descriptor: &'a Descriptor,
        ids: &'a [u32],
        sequence: Sequence,
        lists: &'a SequenceLists,
    ) -> Option<Self> {
        let is_raw = lists.masks.is_empty() && lists.bounded.is_none();
        (sequence.sampling.is_none() && is_raw).then_some(Self {
            descriptor,
            ids,
            first_prompt: sequence.prompt as usize,
            lists,
        })
    }

    /// Counts the tokens after `prompt` that the model itself generates from it, up to `limit`.
    /// Returns `None` unless the sequence continues `prompt` and has a row for every later token.
    ///
    /// # Soundness
    /// The sequence must be from a valid proof, and `prompt` and `decoding` from the caller's
    /// request. The caller must end the reply where the request does.
    fn own_tokens(&self, prompt: &[u32], decoding: TurnDecoding, limit: usize) -> Option<usize> {
        let first_row = prompt.len().checked_sub(self.first_prompt)?;
        let rest = self.ids.strip_prefix(prompt)?;
        // The noise depends on the turn's prompt, not on the sequence's.
        let sampler = match decoding {
            TurnDecoding::Greedy => None,
            TurnDecoding::Truncated(sampling, truncation) => {
                Some((sampling.for_prompt(prompt), truncation))
            }
        };
        let choice = |index: usize, id: u32| {
            let list = self.lists.choice(false, first_row + index, id);
            let Some((source, truncation)) = sampler else {
                return Some(list.ranking().first()?.id);
            };
            let position = (prompt.len() + index).checked_sub(1)? as u32;
            let noise = source.noise(self.descriptor.logit_fraction()?, position)?;
            truncation.choose(&list, &noise, self.descriptor.vocab())
        };
        let tokens = rest.iter().take(limit).enumerate();
        let own = tokens.take_while(|&(index, &id)| choice(index, id) == Some(id));
        Some(own.count())
    }
}

impl<'a> Replay<'a> {
    /// Looks for the choice among the turns of conversations.
    pub(super) fn find_turn(&self, index: usize) -> Result<Answer<'a>, Mismatch> {
        let prompt = &self.prompt(index).ids;
        let mut reason = None;
        for (verdict, encoded_lists) in self.model.verdicts.iter().zip(&self.model.lists) {
            let mut found: Vec<_> = candidates(verdict).collect();
            found.retain(|candidate| {
                candidate.sequence.prompt as usize <= prompt.len()
                    && candidate.ids.len() > prompt.len()
                    && candidate.ids.starts_with(prompt)
            });
            // An echoed prompt needs scores of its own.
            if found.is_empty() || self.request.decoding.scores_prompt {
                continue;
            }
            let all_lists = encoded_lists.decode();
            if all_lists.is_none() && verdict.checkpoint().is_none() {
                continue;
            }
            let required = self.required_seed(index)?;
            for whole in found {
                let lists = all_lists.as_ref().map(|all| &all[whole.position]);
                for turn in self.turns(index, whole, lists, required) {
                    let answer = self.judge(index, &turn, required);
                    match answer.and_then(|answer| self.compare_choice(&answer).map(|()| answer)) {
                        Ok(answer) => return Ok(answer),
                        Err(mismatch) => reason = reason.or(Some(mismatch)),
                    }
                }
            }
            reason = reason.or(Some(Mismatch::Sampling(index)));
        }
        Err(reason.unwrap_or(Mismatch::Prompt(index)))
    }

    /// Cuts a sequence that continues a choice's prompt where its reply can end: where the request
    /// ends it, or else before the first token that is not the model's. A continued proof has no `lists`.
    fn turns(
        &self,
        index: usize,
        whole: Candidate<'a>,
        lists: Option<&SequenceLists>,
        required: RequiredSeed,
    ) -> Vec<Candidate<'a>> {
        let prompt = &self.prompt(index).ids;
        let resampled = match self.request.sampling() {
            None => None,
            Some(requested) => match required.seed.or(self.exchange.claimed_seed(index)) {
                None => return Vec::new(),
                Some(seed) => Some(Sampling { seed, ..requested }),
            },
        };
        let rest = &whole.ids[prompt.len()..];
        let limit = rest
            .len()
            .min(self.request.max_tokens.unwrap_or(usize::MAX));
        let requested = self.read(index, resampled, &rest[..limit]).tokens;
        let descriptor = &self.model.registered.descriptor;
        let first_row = prompt.len() - whole.sequence.prompt as usize;
        let decoding = TurnDecoding::new(&self.request.decoding.sampled(resampled));
        let own = decoding.and_then(|decoding| match lists {
            Some(lists) => Conversation::new(descriptor, whole.ids, *whole.sequence, lists)?
                .own_tokens(prompt, decoding, requested),
            None if decoding == TurnDecoding::Greedy && whole.sequence.sampling.is_none() => {
                greedy_tokens(whole.score, first_row, requested)
            }
            None => None,
        });
        let Some(own) = own else {
            return Vec::new();
        };
        // The gaps of a greedy reply are judged later, with the tolerance. A sampled one has none.
        let mut lengths = vec![if resampled.is_some() { own } else { requested }, own];
        lengths.dedup();
        lengths.retain(|&length| length > 0);
        let cut = |length: usize| Candidate {
            ids: &whole.ids[..prompt.len() + length],
            scores: &whole.scores[first_row..][..length],
            resampled,
            ..whole
        };
        lengths.into_iter().map(cut).collect()
    }
}
