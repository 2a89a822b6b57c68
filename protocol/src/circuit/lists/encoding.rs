//! Encodes token lists as the output values of a statement (`docs/specification/proof-format.md`,
//! "Token lists"). The encoding is canonical, and a statement of exact answers has no values.

use super::{
    BoundedRows, DIFFERENCE_LIMIT, ListedToken, ListsError, MAX_LISTED, MAX_LONG_MASKED_TOKENS,
    MAX_MASKED_LOGITS, MAX_MASKED_TOKENS, MAX_TOP_K, MaskEncoder, ScoredRow, SequenceLists,
    TokenList, TokenMask, Truncation, completions,
};
use crate::circuit::decoding::{Candidate, Decoding};
use crate::circuit::{PublicInput, padded};
use std::ops::Range;

/// The number of this encoding.
const FORMAT: u32 = 1;
/// The number of the encoding in which masks follow the lists.
const MASKED_FORMAT: u32 = 2;
/// The number of the encoding in which masks cover only some runs of a completion's tokens.
const RUNS_FORMAT: u32 = 3;
/// The number of the encoding that adds bounded rows, masks beside log-probabilities, and larger
/// limits.
pub(crate) const DECODING_FORMAT: u32 = 4;
/// The number of the encoding in which bounded rows may have [growing](Truncation::grows) lists. It
/// has the layout of [`DECODING_FORMAT`].
pub(crate) const GROWING_FORMAT: u32 = 7;
/// Maximum number of output values before [`DECODING_FORMAT`].
const MAX_EARLIER_VALUES: usize = 1 << 19;
/// Maximum number of output values. The longest proof has room for its masks, and for the largest
/// top-k and log-probabilities in every row.
pub const MAX_OUTPUT_VALUES: usize = 1 << 21;

/// Returns the format that a statement's token lists announce, if it has any.
#[must_use]
pub fn format(input: &PublicInput) -> Option<u32> {
    let first = input.output.first().filter(|_| !input.sequences.is_empty());
    first.map(|&value| to_pair(value)[0])
}

/// Returns the numbers of masked and of bounded sequences, if the lists' format has them.
fn announced_counts(input: &PublicInput) -> Option<[u32; 2]> {
    let counts = input.output.get(1).copied().map(to_pair);
    counts.filter(|_| matches!(format(input), Some(DECODING_FORMAT | GROWING_FORMAT)))
}

/// Returns whether a statement announces masks. It is not validated.
#[must_use]
pub fn has_masks(input: &PublicInput) -> bool {
    matches!(format(input), Some(MASKED_FORMAT | RUNS_FORMAT))
        || announced_counts(input).is_some_and(|[masked, _]| masked > 0)
        || padded::has_choices(input)
}

/// Returns whether a statement announces bounded rows. It is not validated.
#[must_use]
pub fn has_bounds(input: &PublicInput) -> bool {
    announced_counts(input).is_some_and(|[_, bounded]| bounded > 0)
}

/// Returns the low and the high word of an output value.
pub(in crate::circuit) const fn to_pair(value: i64) -> [u32; 2] {
    [value as u32, (value >> 32) as u32]
}

/// Undoes [`to_pair`].
pub(in crate::circuit) fn from_pair([low, high]: [u32; 2]) -> i64 {
    (u64::from(low) | u64::from(high) << 32).cast_signed()
}

/// Returns the output values for the lists of all sequences.
#[must_use]
pub fn encode(sequences: &[SequenceLists]) -> Vec<i64> {
    if sequences.iter().all(|it| *it == SequenceLists::default()) {
        return Vec::new();
    }
    let mut bounded = sequences.iter().filter_map(|lists| lists.bounded.as_ref());
    let latest_format = match bounded.any(|rows| rows.rules.has_growing_lists()) {
        true => GROWING_FORMAT,
        false => DECODING_FORMAT,
    };
    // Every statement has the earliest format that can express it, for earlier verifiers.
    let pairs = lowest_format(sequences)
        .map(|format| encode_as(format, sequences))
        .filter(|pairs| pairs.len() <= MAX_EARLIER_VALUES)
        .unwrap_or_else(|| encode_as(latest_format, sequences));
    pairs.into_iter().map(from_pair).collect()
}

/// Returns the earliest of the formats 1 to 3 that can express these lists, if their size allows.
fn lowest_format(sequences: &[SequenceLists]) -> Option<u32> {
    let masks = || sequences.iter().flat_map(|lists| &lists.masks);
    let is_scored = sequences.iter().any(|lists| !lists.scores.is_empty());
    if sequences.iter().any(|lists| lists.bounded.is_some()) {
        None
    } else if masks().next().is_none() {
        Some(FORMAT)
    } else if is_scored || masks().filter(|mask| !mask.is_free()).count() > MAX_MASKED_TOKENS {
        None
    } else if masks().any(TokenMask::is_free) {
        Some(RUNS_FORMAT)
    } else {
        Some(MASKED_FORMAT)
    }
}

fn encode_as(format: u32, sequences: &[SequenceLists]) -> Vec<[u32; 2]> {
    let numbered = || sequences.iter().zip(0u32..);
    let is_listed = |(lists, _): &(&SequenceLists, u32)| {
        lists.truncation.is_some() || !lists.choices.is_empty() || !lists.scores.is_empty()
    };
    let listed: Vec<_> = numbered().filter(is_listed).collect();
    let masked: Vec<_> = numbered()
        .filter(|(lists, _)| !lists.masks.is_empty())
        .collect();
    let bounded: Vec<_> = numbered()
        .filter_map(|(lists, index)| Some((lists.bounded.as_ref()?, index)))
        .collect();
    let mut pairs = vec![[format, listed.len() as u32]];
    // The counts come early, so that a verifier can refuse masks without reading them.
    let counts = [masked.len() as u32, bounded.len() as u32];
    pairs.extend((format >= DECODING_FORMAT).then_some(counts));
    let put_list = |pairs: &mut Vec<[u32; 2]>, list: &TokenList| {
        pairs.push([list.anchor, list.others.len() as u32]);
        let others = list.others.iter();
        pairs.extend(others.map(|token| [token.id, token.difference.cast_unsigned()]));
    };
    for (lists, index) in listed {
        pairs.push([index, lists.scores.len() as u32]);
        pairs.push(lists.truncation.map_or([0; 2], Truncation::words));
        pairs.push([lists.choices.len() as u32, 0]);
        for (&token_index, list) in &lists.choices {
            pairs.push([token_index, 0]);
            put_list(&mut pairs, list);
        }
        for row in &lists.scores {
            pairs.push(row.mass);
            put_list(&mut pairs, &row.list);
        }
    }
    pairs.extend(matches!(format, MASKED_FORMAT | RUNS_FORMAT).then_some(counts));
    let mut encoder = MaskEncoder::default();
    for (lists, index) in masked {
        let runs = masked_runs(&lists.masks);
        let stated_runs = if format == MASKED_FORMAT {
            &[]
        } else {
            &runs[..]
        };
        pairs.push([index, stated_runs.len() as u32]);
        let run_pair = |run: &Range<usize>| [run.start as u32, run.len() as u32];
        pairs.extend(stated_runs.iter().map(run_pair));
        let masks = lists.masks.iter().filter(|mask| !mask.is_free());
        pairs.extend(masks.flat_map(|mask| encoder.encode(mask)));
    }
    for (rows, index) in bounded {
        pairs.push([index, 0]);
        pairs.extend(rows.rules.rule_pairs());
        for candidates in &rows.candidates {
            pairs.push([candidates.len() as u32, 0]);
            let pair = |candidate: &Candidate| [candidate.id, candidate.logit.cast_unsigned()];
            pairs.extend(candidates.iter().map(pair));
        }
    }
    pairs
}

/// Returns the longest runs of positions that are not free.
fn masked_runs(masks: &[TokenMask]) -> Vec<Range<usize>> {
    let mut runs = Vec::new();
    let mut start = 0usize;
    for run in masks.chunk_by(|a, b| a.is_free() == b.is_free()) {
        let end = start.saturating_add(run.len());
        runs.extend((!run[0].is_free()).then_some(start..end));
        start = end;
    }
    runs
}

/// Returns the lists of each sequence of a decoder's statement. Checks everything that does not
/// depend on the model.
///
/// # Errors
/// [`ListsError::Format`] or [`ListsError::Malformed`].
pub fn decode(input: &PublicInput) -> Result<Vec<SequenceLists>, ListsError> {
    decode_for_vocabulary(input, u32::MAX)
}

/// Like [`decode`], but refuses a mask that is longer than this vocabulary needs, before a few
/// values make it allocate thousands of long ones.
pub(super) fn decode_for_vocabulary(
    input: &PublicInput,
    vocab: u32,
) -> Result<Vec<SequenceLists>, ListsError> {
    let mut all_lists = vec![SequenceLists::default(); input.sequences.len()];
    if input.output.is_empty() {
        return Ok(all_lists);
    }
    require(input.output.len() <= MAX_OUTPUT_VALUES, "they are too long")?;
    let completions: Vec<&[u32]> = completions(input).collect();
    let mut reader = PairReader(input.output.iter());
    let [format, count] = reader.pair()?;
    let format = match format {
        FORMAT..=DECODING_FORMAT => format,
        // Encoding the lists again shows whether they have the right one of the two numbers.
        GROWING_FORMAT => DECODING_FORMAT,
        _ => return Err(ListsError::Format(format)),
    };
    let [masked, bounded] = if format == DECODING_FORMAT {
        reader.pair()?
    } else {
        let fits = input.output.len() <= MAX_EARLIER_VALUES;
        require(fits, "they are too long")?;
        [0; 2]
    };
    require(count > 0 || format != FORMAT, "they cover no sequence")?;
    let mut previous = None;
    for _ in 0..count {
        let [index, scores] = reader.pair()?;
        require(
            previous < Some(index),
            "sequences are repeated or out of order",
        )?;
        previous = Some(index);
        let index = index as usize;
        require(index < all_lists.len(), "a sequence does not exist")?;
        let is_sampled = input.sequences[index].sampling.is_some();
        all_lists[index] = reader.sequence(completions[index], is_sampled, scores as usize)?;
    }
    if format != FORMAT {
        let masked = match format {
            DECODING_FORMAT => masked,
            _ => reader.single()?,
        };
        reader.masks(format, masked, vocab, &completions, &mut all_lists)?;
        reader.bounded_rows(bounded, &completions, &mut all_lists)?;
        require(
            encode(&all_lists) == input.output,
            "the masks or the bounded rows are not canonical",
        )?;
    }
    require(reader.0.next().is_none(), "values follow the last list")?;
    Ok(all_lists)
}

fn require(condition: bool, reason: &'static str) -> Result<(), ListsError> {
    condition.then_some(()).ok_or(ListsError::Malformed(reason))
}

/// Reads each output value as its low and its high 32 bits.
struct PairReader<'a>(std::slice::Iter<'a, i64>);

impl PairReader<'_> {
    fn pair(&mut self) -> Result<[u32; 2], ListsError> {
        let pair = self.0.next().copied().map(to_pair);
        pair.ok_or(ListsError::Malformed("they are cut off"))
    }

    fn single(&mut self) -> Result<u32, ListsError> {
        let [value, unused] = self.pair()?;
        require(unused == 0, "an unused word is not 0")?;
        Ok(value)
    }

    fn sequence(
        &mut self,
        completion: &[u32],
        is_sampled: bool,
        scores: usize,
    ) -> Result<SequenceLists, ListsError> {
        let mut lists = SequenceLists::default();
        let words = self.pair()?;
        if words != [0; 2] {
            lists.truncation = Truncation::from_words(words).filter(|it| !it.grows());
            require(lists.truncation.is_some(), "top-k or top-p is out of range")?;
            require(is_sampled, "a greedy answer has top-k or top-p")?;
        }
        for _ in 0..self.single()? {
            let index = self.single()?;
            let is_next = lists.choices.keys().next_back() < Some(&index);
            require(is_next, "rows are repeated or out of order")?;
            let served = completion.get(index as usize);
            let list = self.list(*served.ok_or(ListsError::Malformed("a row does not exist"))?)?;
            require(!list.others.is_empty(), "a row lists only its served token")?;
            lists.choices.insert(index, list);
        }
        if scores > 0 {
            require(scores == completion.len(), "only some tokens are scored")?;
            let is_separate = lists.choices.is_empty() || lists.has_noise(is_sampled);
            require(is_separate, "a row has two lists")?;
            for &served in completion {
                let mass = self.pair()?;
                lists.scores.push(ScoredRow::new(self.list(served)?, mass));
            }
        }
        require(lists != SequenceLists::default(), "a sequence has no list")?;
        Ok(lists)
    }

    /// Adds the masks to the lists of all sequences. The caller checks that they are canonical.
    fn masks(
        &mut self,
        format: u32,
        count: u32,
        vocab: u32,
        completions: &[&[u32]],
        all_lists: &mut [SequenceLists],
    ) -> Result<(), ListsError> {
        let generated: usize = completions.iter().map(|ids| ids.len()).sum();
        require(
            format != MASKED_FORMAT || generated <= MAX_MASKED_TOKENS,
            "a proof with masks has too many tokens",
        )?;
        let is_unscored = all_lists.iter().all(|lists| lists.scores.is_empty());
        require(
            is_unscored || format == DECODING_FORMAT,
            "a proof has both masks and log-probabilities",
        )?;
        let max_masks = match format {
            DECODING_FORMAT => MAX_LONG_MASKED_TOKENS,
            _ => MAX_MASKED_TOKENS,
        };
        let mut bases = vec![TokenMask::default()];
        let mut encoder = MaskEncoder::default();
        for _ in 0..count {
            let [index, runs] = self.pair()?;
            let lists = all_lists
                .get_mut(index as usize)
                .ok_or(ListsError::Malformed("a sequence does not exist"))?;
            require(
                lists.masks.is_empty() && lists.truncation.is_none() && lists.choices.is_empty(),
                "a masked sequence has other lists",
            )?;
            let completion = completions[index as usize];
            let positions: Vec<usize> = if format == MASKED_FORMAT {
                (0..completion.len()).collect()
            } else {
                self.masked_positions(runs, completion.len())?
            };
            require(!positions.is_empty(), "a masked sequence has no mask")?;
            lists.masks = vec![TokenMask::free(); completion.len()];
            for position in positions {
                // The first base is the empty set, and the others are the masks so far.
                require(bases.len() <= max_masks, "too many tokens have masks")?;
                let unread = self.0.len();
                let mask = self.mask(&bases, vocab)?;
                // A short encoding of a long mask must be refused before all are encoded again.
                let is_shortest =
                    encoder.encode(&mask).len() == unread.saturating_sub(self.0.len());
                require(is_shortest, "the masks are not canonical")?;
                let allows_served = mask.allows(completion[position]);
                require(allows_served, "a mask omits its served token")?;
                bases.push(mask.clone());
                lists.masks[position] = mask;
            }
        }
        Ok(())
    }

    /// Adds the bounded rows to the lists of `count` sequences. The caller checks that they are
    /// canonical.
    fn bounded_rows(
        &mut self,
        count: u32,
        completions: &[&[u32]],
        all_lists: &mut [SequenceLists],
    ) -> Result<(), ListsError> {
        for _ in 0..count {
            let index = self.single()? as usize;
            let lists = all_lists
                .get_mut(index)
                .ok_or(ListsError::Malformed("a sequence does not exist"))?;
            require(
                lists.bounded.is_none() && lists.truncation.is_none() && lists.choices.is_empty(),
                "a bounded sequence has other lists",
            )?;
            let rules = Decoding::read_rules(&mut self.0.by_ref().copied().map(to_pair))
                .map_err(|_| ListsError::Malformed("an option or a bias is invalid"))?;
            let candidates = completions[index]
                .iter()
                .map(|&served| self.candidates(served))
                .collect::<Result<_, _>>()?;
            lists.bounded = Some(BoundedRows { rules, candidates });
        }
        Ok(())
    }

    fn candidates(&mut self, served: u32) -> Result<Vec<Candidate>, ListsError> {
        let count = self.single()?;
        require(count <= MAX_TOP_K, "a list has too many tokens")?;
        let mut candidates: Vec<Candidate> = Vec::new();
        for _ in 0..count {
            let [id, logit] = self.pair()?;
            let is_next = candidates.last().is_none_or(|last| last.id < id);
            require(is_next, "tokens are repeated or out of order")?;
            candidates.push(Candidate::new(id, logit.cast_signed()));
        }
        let has_served = candidates.iter().any(|candidate| candidate.id == served);
        require(has_served, "a list omits its served token")?;
        Ok(candidates)
    }

    /// Reads ascending runs of positions in a completion of `length` tokens.
    fn masked_positions(&mut self, runs: u32, length: usize) -> Result<Vec<usize>, ListsError> {
        let mut positions: Vec<usize> = Vec::new();
        for _ in 0..runs {
            let [first, count] = self.pair()?.map(|word| word as usize);
            let is_next = positions.last() < Some(&first);
            require(is_next, "runs of masks overlap or are out of order")?;
            let end = first.saturating_add(count);
            require(end <= length, "a row does not exist")?;
            positions.extend(first..end);
        }
        Ok(positions)
    }

    fn mask(&mut self, bases: &[TokenMask], vocab: u32) -> Result<TokenMask, ListsError> {
        let [base, count] = self.pair()?;
        let base = bases
            .get(base as usize)
            .ok_or(ListsError::Malformed("a mask's base does not exist"))?;
        if count == 0 {
            return Ok(base.clone());
        }
        let mut words = base.words().to_vec();
        for _ in 0..count {
            let [index, bits] = self.pair()?;
            require(
                index < vocab.div_ceil(32),
                "a token is outside the vocabulary",
            )?;
            let index = index as usize;
            require(index < MAX_MASKED_LOGITS / 32, "a mask is too long")?;
            words.resize(words.len().max(index.saturating_add(1)), 0);
            words[index] ^= bits;
        }
        Ok(TokenMask::from_words(words))
    }

    fn list(&mut self, served: u32) -> Result<TokenList, ListsError> {
        let [anchor, count] = self.pair()?;
        require((count as usize) < MAX_LISTED, "a list has too many tokens")?;
        let mut list = TokenList::new(anchor, Vec::new());
        for _ in 0..count {
            let [id, difference] = self.pair()?;
            let difference = difference.cast_signed();
            let is_next = id != anchor && list.others.last().is_none_or(|last| last.id < id);
            require(is_next, "tokens are repeated or out of order")?;
            let is_small = i64::from(difference.unsigned_abs()) < DIFFERENCE_LIMIT;
            require(is_small, "a difference is too large")?;
            list.others.push(ListedToken::new(id, difference));
        }
        require(
            list.difference(served).is_some(),
            "a list omits its served token",
        )?;
        Ok(list)
    }
}
