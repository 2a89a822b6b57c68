//! Records Blake2s-256 (RFC 7693). A compression takes 80 mixing gates and 8 XORs.

use crate::{Tape, Word};
use obelysk_protocol::transcript::blake2s_constants::{IV, SIGMA};
use std::array::from_fn;

/// The first word of the parameters: 32 bytes of output, no key and no tree.
const PARAMETERS: u32 = 0x0101_0020;
pub(crate) const BLOCK_WORDS: usize = 16;

impl Tape {
    /// Returns the hash of little-endian words.
    pub fn hash(&mut self, message: &[Word]) -> [Word; 8] {
        self.hash_bytes([0; 8], message, 4 * message.len())
    }

    /// Returns the hash of `length` bytes under a personalisation. The rest of the last word must be 0.
    pub(crate) fn hash_bytes(
        &mut self,
        personal: [u8; 8],
        message: &[Word],
        length: usize,
    ) -> [Word; 8] {
        let mut state = self.start_hash(personal);
        let zero = self.constant_word(0);
        // The empty message has one block too.
        for first in (0..message.len().max(1)).step_by(BLOCK_WORDS) {
            let block = from_fn(|i| message.get(first + i).copied().unwrap_or(zero));
            let end = message.len().min(first + BLOCK_WORDS);
            state = self.compress(
                state,
                &block,
                length.min(4 * end) as u64,
                end == message.len(),
            );
        }
        state
    }

    /// Returns the state before the first block.
    pub(crate) fn start_hash(&mut self, personal: [u8; 8]) -> [Word; 8] {
        let mut start = IV;
        start[0] ^= PARAMETERS;
        for (word, &bytes) in start[6..].iter_mut().zip(personal.as_chunks().0) {
            *word ^= u32::from_le_bytes(bytes);
        }
        start.map(|word| self.constant_word(word))
    }

    /// Compresses one block. `bytes` is the length of the message up to the block's end.
    pub(crate) fn compress(
        &mut self,
        state: [Word; 8],
        block: &[Word; BLOCK_WORDS],
        bytes: u64,
        is_last: bool,
    ) -> [Word; 8] {
        let mut constants = IV;
        constants[4] ^= bytes as u32;
        constants[5] ^= (bytes >> 32) as u32;
        if is_last {
            constants[6] ^= u32::MAX;
        }
        let constants = constants.map(|word| self.constant_word(word));
        self.rounds(state, block, constants)
    }

    /// Compresses the last block of a message whose length in bytes is on a wire.
    pub(crate) fn compress_last(
        &mut self,
        state: [Word; 8],
        block: &[Word; BLOCK_WORDS],
        bytes: Word,
    ) -> [Word; 8] {
        let mut constants = IV;
        constants[6] ^= u32::MAX;
        let mut constants = constants.map(|word| self.constant_word(word));
        let zero = self.constant_word(0);
        constants[4] = self.xor([constants[4], bytes, zero]);
        self.rounds(state, block, constants)
    }

    /// Runs a compression, given the second half of its matrix.
    fn rounds(
        &mut self,
        state: [Word; 8],
        block: &[Word; BLOCK_WORDS],
        constants: [Word; 8],
    ) -> [Word; 8] {
        let mut halves = [state, constants];
        let matrix = halves.as_flattened_mut();
        for order in &SIGMA {
            for (step, pair) in order.as_chunks::<2>().0.iter().enumerate() {
                // The first four steps mix the matrix's columns, and the others its diagonals.
                let indices: [usize; 4] = from_fn(|row| 4 * row + (step + step / 4 * row) % 4);
                let mixed = self.mix(indices.map(|i| matrix[i]), pair.map(|i| block[i]));
                for (i, word) in indices.into_iter().zip(mixed) {
                    matrix[i] = word;
                }
            }
        }
        from_fn(|i| self.xor([state[i], matrix[i], matrix[8 + i]]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_equal_those_of_a_library() {
        for length in [0, 1, 15, 16, 17, 32, 50] {
            let words: Vec<u32> = (0..length)
                .map(|i| !0x9e37_79b9_u32.wrapping_mul(i))
                .collect();
            let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
            let mut tape = Tape::default();
            let message: Vec<Word> = words.iter().map(|&word| tape.hint_word(word)).collect();
            let digest = tape.hash(&message);
            let recording = tape.finish(digest).unwrap();
            assert_eq!(recording.output(), blake2s_simd::blake2s(&bytes).as_array());
            assert_eq!(recording.failed_gate(), None);
        }
    }
}
