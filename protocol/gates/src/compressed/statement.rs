//! Defines the statement of a compressed proof, and the two hashes that name it: its claim and its key.

use crate::circuit::words_of;
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::circuit::padded::Padded;
use obelysk_protocol::transcript::{Blake2s, Digest, Poseidon252, Transcript, domain};
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::seed::output_words;
use std::fmt;
use std::str::FromStr;

/// The version of the derivation of keys for statements that are not padded. It needs an unused number if any
/// step of a tree gets other gates, for example because a step of the verifier is reordered. Earlier proofs then still
/// verify under their keys.
pub const DERIVATION: u32 = 1;
/// The version of the derivation for padded statements. Contracts store its model keys, so its gates must stay
/// available for ever: other gates need a further derivation beside it.
pub const PADDED_DERIVATION: u32 = 2;
/// The derivations that were found to be unsound. Their proofs are rejected under any key.
pub(crate) const WITHDRAWN_DERIVATIONS: &[u32] = &[];
/// The number of words in a context before its sequences.
pub(super) const MODEL_WORDS: usize = 12;

/// A model's id, token ids, and an encoder's output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Statement {
    pub(super) derivation: u32,
    /// The original proof's header, without its commitments and any filler.
    pub(super) header: Header,
}

impl Statement {
    /// Returns the statement of the proof with this header.
    #[must_use]
    pub fn of(header: &Header) -> Self {
        // Malformed padding stays as it is, and no tree takes it.
        let (derivation, input) = match Padded::read(&header.input()) {
            Ok(Some(padded)) => (PADDED_DERIVATION, padded.claimed()),
            Ok(None) | Err(_) => (DERIVATION, header.input()),
        };
        Self {
            derivation,
            header: Header {
                ids: input.ids,
                sequences: input.sequences,
                output: input.output,
                roots: Vec::new(),
                seed_nonce: 0,
                boundaries: Vec::new(),
                ..*header
            },
        }
    }

    /// Returns whether the original proof was padded, so that a [key list](super::KeyList) has its key.
    #[must_use]
    pub const fn is_padded(&self) -> bool {
        self.derivation == PADDED_DERIVATION
    }

    /// Returns the original proof's header, without its commitments.
    #[must_use]
    pub const fn header(&self) -> &Header {
        &self.header
    }

    /// Returns the version of the derivation that gives the statement's key.
    #[must_use]
    pub const fn derivation(&self) -> u32 {
        self.derivation
    }

    /// Returns the *context*: all of the statement but its ids and output.
    #[must_use]
    pub fn context(&self) -> Vec<u32> {
        let lengths = self.header.sequences.iter().flat_map(Sequence::words);
        self.model_context().into_iter().chain(lengths).collect()
    }

    /// Returns the context without its sequences.
    pub(crate) fn model_context(&self) -> [u32; MODEL_WORDS] {
        let header = &self.header;
        let (suite, mode) = (header.suite.into(), header.mode.into());
        let [a, b, c, d, e, f, g, h] = words_of(&header.model_id);
        [
            self.derivation,
            header.version,
            suite,
            mode,
            a,
            b,
            c,
            d,
            e,
            f,
            g,
            h,
        ]
    }

    /// Describes the lengths, for a message. A batch has only its total.
    pub(super) fn describe_lengths(&self) -> String {
        match self.header.sequences[..] {
            [
                Sequence {
                    prompt, completion, ..
                },
            ] => {
                format!("for a prompt of {prompt} tokens and an answer of {completion}")
            }
            _ => format!("for {} tokens", self.header.ids.len()),
        }
    }

    /// Returns the words before the ids in the claim: the lengths of context, ids and output, and the
    /// context. They are constants of the gates.
    #[must_use]
    pub fn claim_prefix(&self) -> Vec<u32> {
        let context = self.context();
        let lengths = [
            context.len(),
            self.header.ids.len(),
            self.header.output.len(),
        ];
        [lengths.map(|length| length as u32).to_vec(), context].concat()
    }

    /// Returns the *claim*, a digest of the whole statement. It is the output of a compressed proof.
    #[must_use]
    pub fn claim(&self) -> Digest {
        let output = output_words(&self.header.input());
        let words = [&self.claim_prefix()[..], &self.header.ids, &output].concat();
        let bytes: Vec<u8> = words.into_iter().flat_map(u32::to_le_bytes).collect();
        Blake2s::hash(domain::CLAIM, &bytes)
    }

    /// Returns the key of all statements with this context, whose tree ends in these fixed columns.
    #[must_use]
    pub fn key(&self, root: &Digest) -> VerificationKey {
        let mut transcript = Transcript::<Poseidon252>::new("obelysk key");
        transcript.absorb_u32s("root", &words_of(root));
        transcript.absorb_u32s("context", &self.context());
        VerificationKey(transcript.digest())
    }
}

/// Identifies the compressed proofs of one model with one length of prompts and answers, or as a *model key* all its
/// padded ones. It is also their key on Starknet, and is written as a felt: `0x` and up to 64 hexadecimal digits.
///
/// Anyone can prove anything under a key of their own. Trust only a key that was derived from the
/// registration, by you or by a party that you trust.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VerificationKey(pub(super) Digest);

impl VerificationKey {
    /// Returns the key as a big-endian number.
    #[must_use]
    pub const fn to_bytes(self) -> [u8; 32] {
        self.0
    }
}

impl fmt::Display for VerificationKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "0x{:0>1}", hex::encode(self.0).trim_start_matches('0'))
    }
}

/// A text is not a [`VerificationKey`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a key is 0x and up to 64 hexadecimal digits, as `obelysk chain key` prints it")]
#[non_exhaustive]
pub struct InvalidKey;

impl FromStr for VerificationKey {
    type Err = InvalidKey;

    fn from_str(text: &str) -> Result<Self, InvalidKey> {
        let text = text.trim().to_ascii_lowercase();
        let digits = text.strip_prefix("0x").filter(|digits| !digits.is_empty());
        let mut key = Digest::default();
        hex::decode_to_slice(format!("{:0>64}", digits.ok_or(InvalidKey)?), &mut key)
            .map_err(|_| InvalidKey)?;
        Ok(Self(key))
    }
}
