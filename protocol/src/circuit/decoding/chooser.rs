//! Chooses the tokens of one answer from its logits, for every generator and for the verifier.
//!
//! A token's *score* is its logit after the bias and the penalties. It includes the sampling noise
//! unless there is a top-k. The *candidates* are the allowed tokens with the best scores: top-k of
//! them, or else one. A score never falls as its logit rises. So the last candidate gives every
//! other token a largest logit, and a proof only has to show that no logit exceeds its bound. With a
//! large top-k, only the best candidates are listed, as few as decide the token.

use super::options::PARTS;
use super::{Decoding, DecodingError, DecodingOption, MAX_BIAS};
use crate::circuit::descriptor::Int16Model;
use crate::circuit::int16::LOGIT_TOP;
use crate::circuit::lists::{Draw, Nucleus, Rank, TokenMask, Truncation};
use crate::circuit::sampling::{Noise, NoiseSource};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

/// The amount by which a ban lowers a score. Other scores are below 2^40 in size, so a banned token
/// ranks after all that are not, and its weight beside them is 0.
const BAN: i64 = 1 << 50;
/// No logit is this large after its bias and the repetition penalty: `10 (2^29 + 100 * 2^24)` is
/// below 2^35. The product of this limit and a penalty in millionths stays below 2^60.
const SCALED_LIMIT: i64 = 1 << 36;

/// A token among the best of one position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Candidate {
    /// Token id.
    pub id: u32,
    /// The model's own logit, without any bias of the decoding, penalty or noise.
    pub logit: i32,
}

impl Candidate {
    /// Creates a candidate.
    #[must_use]
    pub const fn new(id: u32, logit: i32) -> Self {
        Self { id, logit }
    }
}

/// The token at one position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Chosen {
    /// Token id.
    pub id: u32,
    /// Number of candidates that a proof lists for it, if the lists [grow](Truncation::grows).
    /// Otherwise 0.
    pub listed: u32,
}

impl From<u32> for Chosen {
    fn from(id: u32) -> Self {
        Self { id, listed: 0 }
    }
}

/// All that a token's bias and penalties depend on.
#[derive(Clone, Debug, Default)]
struct TokenHistory {
    /// In the logits' fixed-point format.
    bias: i64,
    is_banned: bool,
    is_in_prompt: bool,
    /// The token's indices in the completion, ascending.
    uses: Vec<u32>,
}

/// The function from one token's logit to its score without noise, at one position.
struct Adjustment {
    bias: i64,
    /// The repetition penalty in millionths, which is 1 for a token that has not appeared.
    repetition: i64,
    /// The sum of the other penalties and of a ban.
    penalty: i64,
}

impl Adjustment {
    fn score(&self, logit: i32) -> i64 {
        let one = i64::from(PARTS);
        let biased = i64::from(logit) + self.bias;
        let scaled = if biased > 0 {
            biased * one / self.repetition
        } else {
            (biased * self.repetition).div_euclid(one)
        };
        scaled - self.penalty
    }

    /// Returns the largest logit whose score is at most `limit`. Beyond the range of logits, only
    /// the side on which the result lies is right.
    fn largest_logit(&self, limit: i64) -> i64 {
        let one = i64::from(PARTS);
        let limit = (limit + self.penalty).clamp(-SCALED_LIMIT, SCALED_LIMIT);
        // For b > 0, floor(x a / b) <= m exactly if x a <= (m + 1) b - 1. Scaling keeps a negative
        // value negative, and makes no other one so, so the limit's sign selects the factor.
        let biased = if limit >= 0 {
            ((limit + 1) * self.repetition - 1) / one
        } else {
            ((limit + 1) * one - 1).div_euclid(self.repetition)
        };
        biased - self.bias
    }
}

/// Applies a [`Decoding`] to one answer. Positions are given as indices into its completion.
#[derive(Clone, Debug)]
pub struct Chooser {
    decoding: Decoding,
    vocab: u32,
    /// The tokens that the model never generates, in ascending order.
    suppressed: Vec<u32>,
    /// Fractional bits of a logit. Nothing reads it if the model has no scale.
    fraction: u8,
    noise_source: Option<NoiseSource>,
    prompt_tokens: usize,
    completion_tokens: u32,
    /// The tokens whose score may differ from their logit.
    histories: BTreeMap<u32, TokenHistory>,
}

impl Chooser {
    /// Creates the chooser of the tokens in `completion`, and of the one after them.
    ///
    /// # Errors
    /// The decoding does not suit the model.
    pub fn new(
        decoding: &Decoding,
        model: &Int16Model,
        prompt: &[u32],
        completion: &[u32],
    ) -> Result<Self, DecodingError> {
        decoding.check_generation(model)?;
        let mut chooser = Self {
            decoding: decoding.clone(),
            vocab: model.vocab,
            suppressed: model.suppressed_tokens(),
            fraction: model.head.fraction.unwrap_or(0),
            noise_source: decoding.sampling.map(|it| it.for_prompt(prompt)),
            prompt_tokens: prompt.len(),
            completion_tokens: 0,
            histories: BTreeMap::new(),
        };
        for &(id, bias) in &decoding.biases {
            let history = TokenHistory {
                bias: chooser.as_logit(bias),
                is_banned: bias == -MAX_BIAS * PARTS,
                ..TokenHistory::default()
            };
            chooser.histories.insert(id, history);
        }
        if decoding.value(DecodingOption::RepetitionPenalty).is_some() {
            for &id in prompt {
                chooser.histories.entry(id).or_default().is_in_prompt = true;
            }
        }
        completion.iter().for_each(|&id| chooser.push(id));
        Ok(chooser)
    }

    /// Appends a token to the completion.
    pub fn push(&mut self, id: u32) {
        if self.decoding.is_adjusted() {
            let history = self.histories.entry(id).or_default();
            history.uses.push(self.completion_tokens);
        }
        self.completion_tokens += 1;
    }

    /// Returns the index of the token that follows the row at this position of the text, unless
    /// that token is in the prompt.
    #[must_use]
    pub const fn index_after(&self, position: usize) -> Option<usize> {
        (position + 1).checked_sub(self.prompt_tokens)
    }

    /// Returns whether [`Self::choose`] only adds [`Self::noise`] and takes the largest logit, which
    /// a generator can do without holding a row of logits.
    #[must_use]
    pub fn is_argmax(&self, mask: Option<&TokenMask>) -> bool {
        self.decoding.is_argmax() && mask.is_none_or(TokenMask::is_free)
    }

    /// Returns the noise with which token `index` is sampled.
    #[must_use]
    pub fn noise(&self, index: usize) -> Option<Noise> {
        let position = (self.prompt_tokens + index).checked_sub(1)?;
        self.noise_source?.noise(self.fraction, position as u32)
    }

    /// Returns token `index` of the completion, given the raw logits before it. Returns `None` if
    /// the mask allows none of them, or only suppressed ones.
    #[must_use]
    pub fn choose(&self, index: usize, logits: &[i32], mask: Option<&TokenMask>) -> Option<Chosen> {
        let candidates = self.candidates(index, logits, mask);
        let grows = self.decoding.has_growing_lists();
        Some(Chosen {
            id: self.draw(index, &candidates, mask)?,
            listed: if grows { candidates.len() as u32 } else { 0 },
        })
    }

    /// Returns the candidates that are listed for token `index`, by ascending id.
    #[must_use]
    pub fn candidates(
        &self,
        index: usize,
        logits: &[i32],
        mask: Option<&TokenMask>,
    ) -> Vec<Candidate> {
        let logits = &logits[..logits.len().min(self.vocab as usize)];
        let mut noise = vec![0; logits.len()];
        if let Some(source) = self.noise_in_scores(index) {
            source.add_to(0, &mut noise);
        }
        let mut histories = self.histories.iter().peekable();
        let ranks = (logits.iter().zip(noise).zip(0u32..)).map(|((&logit, noise), id)| {
            let score = match histories.next_if(|(own, _)| **own == id) {
                Some((_, history)) => self.adjustment(history, index).score(logit),
                None => logit.into(),
            };
            (Reverse(score + i64::from(noise)), id)
        });
        let mut best = match self.decoding.has_growing_lists() {
            true => self.fewest_deciding(index, ranks, mask).unwrap_or_default(),
            false => self.top_ranks(ranks, mask),
        };
        best.sort_unstable_by_key(|&(_, id)| id);
        let candidate = |(_, id): Rank| Candidate::new(id, logits[id as usize]);
        best.into_iter().map(candidate).collect()
    }

    /// Returns all candidates among the `ranks` of the vocabulary.
    fn top_ranks(&self, ranks: impl Iterator<Item = Rank>, mask: Option<&TokenMask>) -> Vec<Rank> {
        let count = self.max_candidates();
        let mut best: Vec<Rank> = Vec::with_capacity(count + 1);
        for rank @ (_, id) in ranks {
            let is_among_best = best.get(count - 1).is_none_or(|last| rank < *last);
            if is_among_best && self.allows(id, mask) {
                best.insert(best.partition_point(|other| *other < rank), rank);
                best.truncate(count);
            }
        }
        best
    }

    /// Returns the fewest best candidates that decide token `index`, among the `ranks` of the vocabulary.
    fn fewest_deciding(
        &self,
        index: usize,
        ranks: impl Iterator<Item = Rank>,
        mask: Option<&TokenMask>,
    ) -> Option<Vec<Rank>> {
        let allowed: Vec<Reverse<Rank>> = ranks
            .filter(|&(_, id)| self.allows(id, mask))
            .map(Reverse)
            .collect();
        let mut noise = vec![0; self.vocab as usize];
        self.noise(index)?.add_to(0, &mut noise);
        let with_noise = |&Reverse((Reverse(score), id)): &Reverse<Rank>| {
            (Reverse(score + i64::from(noise[id as usize])), id)
        };
        // An open draw also bounds the tokens beyond top-k, so its winner must be that of all tokens.
        let overall_winner = allowed.iter().map(with_noise).min()?;
        let is_true = |draw: Draw| !draw.is_open || draw.winner == overall_winner;
        let mut nucleus = self.nucleus(index, self.candidate_count(mask))?;
        let mut unlisted = BinaryHeap::from(allowed);
        let mut listed = Vec::new();
        while !nucleus.draw().is_some_and(is_true) {
            let Reverse(rank) = unlisted.pop()?;
            nucleus.push(rank);
            listed.push(rank);
        }
        Some(listed)
    }

    /// Returns whether a token can be a candidate at a position with this mask. No bias brings a
    /// suppressed token back.
    pub(crate) fn allows(&self, id: u32, mask: Option<&TokenMask>) -> bool {
        id < self.vocab
            && mask.is_none_or(|mask| mask.allows(id))
            && self.suppressed.binary_search(&id).is_err()
    }

    /// Returns the number of candidates at a position with this mask, which must fit the model.
    pub(crate) fn candidate_count(&self, mask: Option<&TokenMask>) -> usize {
        let mask = mask.filter(|mask| !mask.is_free());
        let in_mask = mask.map_or(self.vocab, TokenMask::count) as usize;
        let is_in_mask = |id: &&u32| mask.is_none_or(|mask| mask.allows(**id));
        let suppressed = self.suppressed.iter().filter(is_in_mask).count();
        self.max_candidates()
            .min(in_mask.saturating_sub(suppressed))
    }

    /// Returns token `index`, given its listed candidates, unless they do not decide it.
    #[must_use]
    pub fn draw(
        &self,
        index: usize,
        candidates: &[Candidate],
        mask: Option<&TokenMask>,
    ) -> Option<u32> {
        Some(self.decide(index, candidates, mask)?.winner.1)
    }

    /// Like [`Self::draw`], with all that [`Self::fill_bounds`] needs to know.
    pub(crate) fn decide(
        &self,
        index: usize,
        candidates: &[Candidate],
        mask: Option<&TokenMask>,
    ) -> Option<Draw> {
        let mut ranks: Vec<Rank> = self.ranks(index, candidates).collect();
        ranks.sort_unstable();
        let Some(mut nucleus) = self.nucleus(index, self.candidate_count(mask)) else {
            let is_open = false;
            return ranks.first().map(|&winner| Draw { winner, is_open });
        };
        nucleus.extend(ranks);
        nucleus.draw()
    }

    /// Starts the draw of token `index` from this many `candidates`, if there is a top-k.
    fn nucleus(&self, index: usize, candidates: usize) -> Option<Nucleus> {
        let truncation = self.decoding.truncation()?;
        let min_p = self.decoding.value_or_neutral(DecodingOption::MinP);
        Some(truncation.nucleus(self.noise(index)?, min_p.cast_unsigned(), candidates))
    }

    /// Returns the rank of the last candidate, which [`Self::fill_bounds`] needs.
    pub(crate) fn last_rank(&self, index: usize, candidates: &[Candidate]) -> Option<Rank> {
        self.ranks(index, candidates).max()
    }

    /// Writes a bound for each token from `first` on: the largest logit with which it ranks after
    /// `last` and does not win an open draw, or any logit if it is forbidden. All of them must be in the
    /// vocabulary.
    pub(crate) fn fill_bounds(
        &self,
        index: usize,
        last: Rank,
        draw: Draw,
        mask: Option<&TokenMask>,
        first: u32,
        bounds: &mut [i32],
    ) {
        let is_noisy = self.noise_in_scores(index).is_some();
        // Until it is replaced, each entry holds its token's noise, if that is needed.
        bounds.fill(0);
        if let Some(noise) = self.noise(index).filter(|_| is_noisy || draw.is_open) {
            noise.add_to(first, bounds);
        }
        let mut histories = self.histories.range(first..).peekable();
        for (bound, id) in bounds.iter_mut().zip(first..) {
            // An equal score ranks after another token's only with a larger id.
            let behind = |(Reverse(score), other): Rank| score - i64::from(id < other);
            let noise = i64::from(*bound);
            let limit = match draw.is_open {
                true => behind(last).min(behind(draw.winner) - noise),
                false => behind(last) - noise,
            };
            let largest = match histories.next_if(|(own, _)| **own == id) {
                _ if mask.is_some_and(|mask| !mask.allows(id)) => LOGIT_TOP,
                Some((_, history)) => self.adjustment(history, index).largest_logit(limit),
                None => limit,
            };
            // Clamping changes the bound for no logit within its range, and keeps the head's
            // equation below p.
            *bound = largest.clamp(-LOGIT_TOP - 1, LOGIT_TOP) as i32;
        }
        // A suppressed token has a padding token's logit, so it gets that token's bound. Its gap to
        // the largest bound would be one that the one-witness circuits exclude.
        for id in &self.suppressed {
            let offset = id.checked_sub(first);
            if let Some(bound) = offset.and_then(|offset| bounds.get_mut(offset as usize)) {
                *bound = 0;
            }
        }
    }

    fn ranks(&self, index: usize, candidates: &[Candidate]) -> impl Iterator<Item = Rank> {
        let noise = self.noise_in_scores(index);
        candidates.iter().map(move |&Candidate { id, logit }| {
            let score = match self.histories.get(&id) {
                Some(history) => self.adjustment(history, index).score(logit),
                None => logit.into(),
            };
            let noise = noise.map_or(0, |noise| noise.for_token(id));
            (Reverse(score + i64::from(noise)), id)
        })
    }

    fn max_candidates(&self) -> usize {
        self.decoding.truncation().map_or(1, Truncation::top_k) as usize
    }

    /// Returns the noise that is part of every score. With a top-k, it is added only after the
    /// candidates are known.
    fn noise_in_scores(&self, index: usize) -> Option<Noise> {
        let noise = self.noise(index);
        noise.filter(|_| self.decoding.truncation().is_none())
    }

    fn adjustment(&self, history: &TokenHistory, index: usize) -> Adjustment {
        let value = |option| self.decoding.value_or_neutral(option);
        let uses = history.uses.partition_point(|&at| (at as usize) < index) as i64;
        let presence = self.as_logit(value(DecodingOption::PresencePenalty));
        let frequency = self.as_logit(value(DecodingOption::FrequencyPenalty));
        let repetition = if history.is_in_prompt || uses > 0 {
            value(DecodingOption::RepetitionPenalty)
        } else {
            PARTS
        };
        Adjustment {
            bias: history.bias,
            repetition: repetition.into(),
            penalty: presence * uses.min(1) + frequency * uses + BAN * i64::from(history.is_banned),
        }
    }

    /// Converts millionths of a nat to the logits' fixed-point format, rounding halves up.
    fn as_logit(&self, millionths: i32) -> i64 {
        let one = i64::from(PARTS);
        ((i64::from(millionths) << self.fraction) + one / 2).div_euclid(one)
    }
}
