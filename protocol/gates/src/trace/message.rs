//! Collects the bytes of a message, and hashes them. A label of any length moves the following words
//! off their boundaries, so those are split into bytes and joined again.

use crate::{Tape, Wire, Word};
use obelysk_protocol::field::signed;

#[derive(Clone, Copy, PartialEq)]
enum Byte {
    Constant(u8),
    /// The byte of a word with this index.
    Of(Word, u8),
}

/// A message of constant bytes and of words on wires.
#[derive(Default)]
pub(super) struct Message(Vec<Byte>);

impl Message {
    pub(crate) fn bytes(mut self, bytes: &[u8]) -> Self {
        self.0.extend(bytes.iter().copied().map(Byte::Constant));
        self
    }

    pub(crate) fn words(mut self, words: &[Word]) -> Self {
        let bytes = |&word: &Word| (0..4).map(move |index| Byte::Of(word, index));
        self.0.extend(words.iter().flat_map(bytes));
        self
    }

    pub(crate) const fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn followed_by(mut self, other: &Self) -> Self {
        self.0.extend(&other.0);
        self
    }

    /// Returns the hash under a personalisation.
    pub(crate) fn hash(mut self, tape: &mut Tape, personal: [u8; 8]) -> [Word; 8] {
        let length = self.0.len();
        self.0.resize(length.next_multiple_of(4), Byte::Constant(0));
        let mut last_split = None;
        let chunks = self.0.as_chunks().0.iter();
        let words: Vec<Word> = chunks
            .map(|&bytes| join(tape, bytes, &mut last_split))
            .collect();
        tape.hash_bytes(personal, &words, length)
    }
}

/// Returns the word of four bytes. `last_split` holds the last word that was split, with its bytes,
/// because the next call needs the rest of them.
fn join(tape: &mut Tape, bytes: [Byte; 4], last_split: &mut Option<(Word, [Wire; 4])>) -> Word {
    use Byte::{Constant, Of};
    match bytes {
        [Constant(a), Constant(b), Constant(c), Constant(d)] => {
            return tape.constant_word(u32::from_le_bytes([a, b, c, d]));
        }
        // The other three bytes of a word always follow its first.
        [Of(word, 0), ..] => return word,
        _ => {}
    }
    let wires = bytes.map(|byte| match byte {
        Constant(value) => tape.constant(signed(value.into())),
        Of(word, index) => {
            let known = last_split.filter(|(last, _)| *last == word);
            let split = known.unwrap_or_else(|| (word, tape.bytes(word)));
            last_split.insert(split).1[usize::from(index)]
        }
    });
    tape.join_bytes(wires)
}
