//! Defines the public input of a proof: the token ids, their division into sequences, and the
//! claimed output.

use super::continued::Text;
use super::descriptor::{Descriptor, MAX_TOKENS};
use super::sampling::{NoiseSource, Sampling};

/// The lengths of a prompt and its completion, whose tokens are in [`PublicInput::ids`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sequence {
    /// Number of prompt tokens, at least 1.
    pub prompt: u32,
    /// Number of generated tokens, at least 1.
    pub completion: u32,
    /// The sampling parameters, or `None` for greedy decoding.
    pub sampling: Option<Sampling>,
}

/// Flag bit in an encoded completion length: a temperature and a seed follow.
const SAMPLED_FLAG: u32 = 1 << 31;

impl Sequence {
    /// Returns a sequence with a greedy completion.
    #[must_use]
    pub const fn greedy(prompt: u32, completion: u32) -> Self {
        Self {
            prompt,
            completion,
            sampling: None,
        }
    }

    /// Returns the 32-bit words that encode the sequence in statements and files: two if it is
    /// greedy, five if it is sampled.
    pub fn words(&self) -> impl Iterator<Item = u32> + use<> {
        let flag = if self.sampling.is_some() {
            SAMPLED_FLAG
        } else {
            0
        };
        let sampling_words = self
            .sampling
            .map(|s| [s.temperature, s.seed as u32, (s.seed >> 32) as u32]);
        [self.prompt, self.completion | flag]
            .into_iter()
            .chain(sampling_words.into_iter().flatten())
    }

    /// Reads a sequence from the words that [`Self::words`] produces.
    ///
    /// # Errors
    /// Any error that `word` returns.
    pub fn read<E>(mut word: impl FnMut() -> Result<u32, E>) -> Result<Self, E> {
        let prompt = word()?;
        let completion = word()?;
        let mut sampling = None;
        if completion & SAMPLED_FLAG != 0 {
            let [temperature, low, high] = [word()?, word()?, word()?];
            sampling = Some(Sampling {
                temperature,
                seed: u64::from(low) | u64::from(high) << 32,
            });
        }
        Ok(Self {
            prompt,
            completion: completion & !SAMPLED_FLAG,
            sampling,
        })
    }
}

/// Placeholder id of a token that the statement hides.
pub const HIDDEN_ID: u32 = u32::MAX;

/// The public data of a job, on which the segments' circuits depend.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PublicInput {
    /// Token ids. For an encoder, the text. For a decoder, each sequence's prompt and completion,
    /// one sequence after the other.
    pub ids: Vec<u32>,
    /// For a decoder, the division of `ids` into sequences. Empty for an encoder.
    pub sequences: Vec<Sequence>,
    /// For an encoder, the claimed pooled sums, one per channel. For a decoder, the encoded
    /// [token lists](super::lists), of which exact answers have none.
    pub output: Vec<i64>,
}

/// The input of one row of the token axis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenRow {
    /// Token id.
    pub id: u32,
    /// Position of the token in its sequence.
    pub position: u32,
    /// Index of the first row of the token's sequence.
    pub start: u32,
}

/// A *checked* row: a row of the token axis whose next token is proven.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CheckedRow {
    /// Index of the row on the token axis.
    pub row: u32,
    /// The claimed next token, which must be the smallest index of the largest logit in this row.
    /// In a row with a [token list](super::lists), it is the list's anchor.
    pub target: u32,
    /// Position of the row in its sequence.
    pub position: u32,
    /// The parameters that determine the sampling noise on the logits, or `None` for greedy
    /// decoding.
    pub draws: Option<NoiseSource>,
}

/// The division of an int16 decoder's token rows into blocks of `2^log` rows. Blocks make the cost
/// follow the text's length instead of the next power of two, and let attention skip any pair of
/// blocks in which no query sees a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokenBlocks {
    /// log2 of the number of rows in a block.
    pub log: usize,
    /// Number of blocks.
    pub count: usize,
}

impl TokenBlocks {
    /// log2 of the minimum block size for a text with several blocks. Shorter columns are not worth
    /// their overhead.
    const MIN_LOG: usize = 6;
    /// log2 of the maximum number of blocks. The number of block pairs in attention grows
    /// quadratically.
    const MAX_LOG: usize = 3;

    /// Returns the blocks for `rows` rows. Beyond [`MAX_TOKENS`] they grow in number, not in size.
    #[must_use]
    pub const fn blocks(rows: usize) -> Self {
        if rows <= MAX_TOKENS {
            return Self::of_head(rows);
        }
        let log = Self::of_head(MAX_TOKENS).log;
        Self {
            log,
            count: rows.div_ceil(1 << log),
        }
    }

    /// Returns the blocks for the head's `rows` checked rows, of which there are at most eight.
    #[must_use]
    pub const fn of_head(rows: usize) -> Self {
        let rows = if rows == 0 { 1 } else { rows };
        let padded_log = rows.next_power_of_two().trailing_zeros() as usize;
        let needed_log = padded_log.saturating_sub(Self::MAX_LOG);
        let block_log = if needed_log > Self::MIN_LOG {
            needed_log
        } else {
            Self::MIN_LOG
        };
        let log = if padded_log < block_log {
            padded_log
        } else {
            block_log
        };
        Self {
            log,
            count: rows.div_ceil(1 << log),
        }
    }

    /// Returns the total number of rows, including the padding in the last block.
    #[must_use]
    pub const fn rows(self) -> usize {
        self.count << self.log
    }
}

/// The locations of a statement's hidden tokens, which are numbered in order of appearance.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TextLayout {
    /// For each hidden token, its index in [`PublicInput::ids`].
    pub places: Vec<u32>,
    /// For each real row, the number of the hidden token that it reads, if any.
    pub read: Vec<Option<u32>>,
    /// For each checked row, the number of the hidden token that it predicts, if any.
    pub predicted: Vec<Option<u32>>,
}

impl TextLayout {
    /// Computes the layout for a public input.
    #[must_use]
    pub fn of(input: &PublicInput) -> Self {
        let hidden_indices: Vec<u32> = input
            .ids
            .iter()
            .zip(0..)
            .filter(|(id, _)| **id == HIDDEN_ID)
            .map(|(_, at)| at)
            .collect();
        let hidden_token_number =
            |at: u32| hidden_indices.binary_search(&at).ok().map(|k| k as u32);
        let indices = PublicInput {
            ids: (0..input.ids.len() as u32).collect(),
            ..input.clone()
        };
        let read = indices
            .rows()
            .iter()
            .map(|row| hidden_token_number(row.id))
            .collect();
        let predicted = indices
            .checked()
            .iter()
            .map(|row| hidden_token_number(row.target))
            .collect();
        Self {
            places: hidden_indices,
            read,
            predicted,
        }
    }
}

impl PublicInput {
    /// Returns a statement of `rows` rows whose tokens are all 0, to size or check a model's
    /// circuits. A decoder's sequences are as long as its context allows, and as many of their
    /// tokens are generated as a proof allows.
    #[must_use]
    pub fn blank(descriptor: &Descriptor, rows: usize) -> Self {
        if let Descriptor::Encoder(encoder) = descriptor {
            return Self {
                ids: vec![0; rows],
                sequences: Vec::new(),
                output: vec![0; encoder.width as usize],
            };
        }
        let longest = descriptor.positions().saturating_sub(1).max(1);
        let mut excess = rows.saturating_sub(MAX_TOKENS) as u32;
        let sequence = |start| {
            let length = (rows as u32).saturating_sub(start).min(longest);
            let prompted = excess.min(length.saturating_sub(1));
            excess = excess.saturating_sub(prompted);
            Sequence::greedy(prompted.saturating_add(1), length.saturating_sub(prompted))
        };
        let sequences: Vec<_> = (0..rows as u32)
            .step_by(longest as usize)
            .map(sequence)
            .collect();
        Self {
            ids: vec![0; rows.saturating_add(sequences.len())],
            sequences,
            output: Vec::new(),
        }
    }

    /// Returns the number of hidden tokens.
    #[must_use]
    pub fn hidden_tokens(&self) -> usize {
        self.ids.iter().filter(|&&id| id == HIDDEN_ID).count()
    }

    /// Returns the number of extra roots, and of extra boundary values, that a proof has for hidden
    /// tokens: 1 if there are any, else 0.
    #[must_use]
    pub fn text_values(&self) -> usize {
        self.hidden_tokens().min(1)
    }

    /// Returns the number of variables of the column of hidden tokens, or `None` if no token is
    /// hidden.
    #[must_use]
    pub fn text_vars(&self) -> Option<usize> {
        let tokens = self.hidden_tokens();
        (tokens > 0).then(|| tokens.max(2).next_power_of_two().trailing_zeros() as usize)
    }

    /// Returns an encoder's input for a text.
    #[must_use]
    pub fn text(ids: Vec<u32>) -> Self {
        Self {
            ids,
            ..Self::default()
        }
    }

    /// Returns the number of real (non-padding) rows of the token axis. The last token of a
    /// sequence is predicted but never read, so it has no row.
    #[must_use]
    pub fn tokens(&self) -> usize {
        self.ids.len().saturating_sub(self.sequences.len())
    }

    /// Returns log2 of the token count, padded to a power of two.
    #[must_use]
    pub fn token_log(&self) -> usize {
        self.tokens().next_power_of_two().trailing_zeros() as usize
    }

    /// Returns the real rows, in order.
    #[must_use]
    pub fn rows(&self) -> Vec<TokenRow> {
        let mut out = Vec::with_capacity(self.tokens());
        let mut ids = self.ids.iter();
        if self.sequences.is_empty() {
            out.extend(ids.zip(0..).map(|(&id, position)| TokenRow {
                id,
                position,
                start: 0,
            }));
            return out;
        }
        for sequence in &self.sequences {
            let start = out.len() as u32;
            let length = u64::from(sequence.prompt).saturating_add(sequence.completion.into());
            let row = |(&id, position)| TokenRow {
                id,
                position,
                start,
            };
            out.extend(
                ids.by_ref()
                    .take(length.saturating_sub(1) as usize)
                    .zip(0..)
                    .map(row),
            );
            ids.next();
        }
        out
    }

    /// Returns the rows of the head, in order: those whose next token is proven, as the statement's
    /// token lists define them.
    #[must_use]
    pub fn checked(&self) -> Vec<CheckedRow> {
        Text::from(self).checked()
    }

    /// Returns one row for each token of a completion, with that token as its target.
    pub(crate) fn served_rows(&self) -> Vec<CheckedRow> {
        let mut out = Vec::new();
        let mut row = 0u32;
        let mut sequence_start = 0usize;
        for sequence in &self.sequences {
            // Saturating arithmetic: a malformed statement is rejected elsewhere, and must not
            // cause a panic before then.
            let first_checked_row = row.saturating_add(sequence.prompt).saturating_sub(1);
            let prompt = self.ids.get(sequence_start..).map_or(&[][..], |ids| {
                &ids[..ids.len().min(sequence.prompt as usize)]
            });
            let noise_source = sequence
                .sampling
                .map(|sampling| sampling.for_prompt(prompt));
            for k in 0..sequence.completion {
                let target = self
                    .ids
                    .get(
                        sequence_start
                            .saturating_add(sequence.prompt as usize)
                            .saturating_add(k as usize),
                    )
                    .copied()
                    .unwrap_or(0);
                let position = sequence.prompt.saturating_sub(1).saturating_add(k);
                out.push(CheckedRow {
                    row: first_checked_row.saturating_add(k),
                    target,
                    position,
                    draws: noise_source,
                });
            }
            row = first_checked_row.saturating_add(sequence.completion);
            sequence_start = sequence_start
                .saturating_add(sequence.prompt as usize)
                .saturating_add(sequence.completion as usize);
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_token_of_each_sequence_is_checked_but_has_no_row() {
        let sequences = vec![Sequence::greedy(2, 2), Sequence::greedy(1, 1)];
        let input = PublicInput {
            ids: vec![5, 6, 7, 8, 9, 4],
            sequences,
            output: Vec::new(),
        };
        assert_eq!((input.tokens(), input.token_log()), (4, 2));
        let rows: Vec<_> = input
            .rows()
            .iter()
            .map(|r| (r.id, r.position, r.start))
            .collect();
        assert_eq!(rows, [(5, 0, 0), (6, 1, 0), (7, 2, 0), (9, 0, 3)]);
        let checked: Vec<_> = input.checked().iter().map(|c| (c.row, c.target)).collect();
        assert_eq!(checked, [(1, 7), (2, 8), (3, 4)]);
    }

    #[test]
    fn sequence_words_round_trip_and_greedy_uses_two() {
        let greedy = Sequence::greedy(3, 4);
        let sampled = Sequence {
            sampling: Some(Sampling {
                temperature: 700,
                seed: 1 << 52 | 9,
            }),
            ..greedy
        };
        assert_eq!(greedy.words().collect::<Vec<_>>(), [3, 4]);
        assert_eq!(
            sampled.words().collect::<Vec<_>>(),
            [3, 1 << 31 | 4, 700, 9, 1 << 20]
        );
        for s in [greedy, sampled] {
            let mut words = s.words();
            assert_eq!(Sequence::read(|| words.next().ok_or(())), Ok(s));
            assert_eq!(words.next(), None);
        }
        let mut truncated = sampled.words().take(4);
        assert_eq!(Sequence::read(|| truncated.next().ok_or(())), Err(()));
    }

    #[test]
    fn blocks_follow_the_number_of_rows() {
        let blocks = |rows| {
            (
                TokenBlocks::blocks(rows).log,
                TokenBlocks::blocks(rows).count,
            )
        };
        assert_eq!(
            [0, 1, 2, 50, 65].map(blocks),
            [(0, 1), (0, 1), (1, 1), (6, 1), (6, 2)]
        );
        assert_eq!(
            [129, 512, 600, 1023, 1025].map(blocks),
            [(6, 3), (6, 8), (7, 5), (7, 8), (8, 5)]
        );
    }

    #[test]
    fn empty_prompts_do_not_panic() {
        let sequences = vec![Sequence::greedy(0, 1), Sequence::greedy(0, 0)];
        let input = PublicInput {
            ids: vec![7],
            sequences,
            output: Vec::new(),
        };
        assert_eq!((input.tokens(), input.checked().len()), (0, 1));
    }

    #[test]
    fn an_encoder_reads_every_token() {
        let input = PublicInput::text(vec![3, 1, 2]);
        assert_eq!(
            (input.tokens(), input.token_log(), input.rows().len()),
            (3, 2, 3)
        );
        assert!(input.checked().is_empty());
    }
}
