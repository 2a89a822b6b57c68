//! Gives each tool call its id.
//!
//! Some chat templates write ids into the next prompt, and programs store approvals under them. An id
//! that the server chooses would thus let it steer an agent.

use obelysk_protocol::circuit::Sampling;
use std::collections::BTreeSet;

/// Length of a call's id. Mistral's templates accept only nine letters or digits.
const LENGTH: usize = 9;
const CONTEXT: &str = "obelysk call id 1";
const ALPHABET: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789";
/// An id begins with a capital, so it never has the form of one that a server chose.
const CAPITALS: usize = 26;

/// Derives a call's id from the id of its chat response, as levels before 0.2.2 do.
#[must_use]
pub fn call_id(response_id: &str, choice: usize, call: usize) -> String {
    let digest = blake3::hash(format!("\"{response_id}\" {choice} {call}").as_bytes());
    digest.to_hex()[..LENGTH].to_owned()
}

/// Whether an id has the form that [`call_id`] gives, so that a server may have chosen it.
pub(super) fn is_from_response_id(id: &str) -> bool {
    let is_digit = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    id.len() == LENGTH && id.bytes().all(is_digit)
}

/// Derives the ids of one answer's calls from what its proof fixes.
pub(super) struct CallIds {
    /// The hash of the prompt's length, and of all tokens so far.
    tokens: blake3::Hasher,
    choice: usize,
    sampling: Option<Sampling>,
    position: usize,
    /// The ids in the request's history, and those of this answer.
    taken: BTreeSet<String>,
}

impl CallIds {
    pub fn new(prompt: &[u32], earlier_ids: BTreeSet<String>) -> Self {
        let mut ids = Self {
            tokens: blake3::Hasher::new_derive_key(CONTEXT),
            choice: 0,
            sampling: None,
            position: 0,
            taken: earlier_ids,
        };
        ids.tokens.update(&(prompt.len() as u64).to_le_bytes());
        prompt.iter().for_each(|&token| ids.push(token));
        ids
    }

    pub(crate) const fn set_choice(&mut self, choice: usize, sampling: Option<Sampling>) {
        self.choice = choice;
        self.sampling = sampling;
    }

    pub fn push(&mut self, token: u32) {
        self.tokens.update(&token.to_le_bytes());
    }

    /// Returns the id of the call that the last token has revealed. A stream names a call before its
    /// arguments exist, so later tokens cannot count.
    pub fn next_id(&mut self) -> String {
        // A sampled answer's temperature is never 0.
        let (temperature, seed) = self.sampling.map_or((0, 0), |it| (it.temperature, it.seed));
        let mut hasher = self.tokens.clone();
        let place = [self.choice as u64, self.position as u64];
        for number in [temperature.into(), seed].into_iter().chain(place) {
            hasher.update(&number.to_le_bytes());
        }
        self.position += 1;
        let mut output = hasher.finalize_xof();
        // A client that shortens its history can send the same prompt again, with the earlier call.
        loop {
            let mut bytes = [0; LENGTH];
            output.fill(&mut bytes);
            bytes[0] %= CAPITALS as u8;
            let letter = |byte: u8| char::from(ALPHABET[usize::from(byte) % ALPHABET.len()]);
            let id: String = bytes.into_iter().map(letter).collect();
            if self.taken.insert(id.clone()) {
                return id;
            }
        }
    }
}
