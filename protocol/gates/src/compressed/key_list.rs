//! Defines the list from which the keys of all padded statements of a model follow, and its hash
//! (`docs/specification/padded.md`, "The key list").

use super::statement::MODEL_WORDS;
use super::{
    PADDED_DERIVATION, Statement, VerificationKey, WITHDRAWN_DERIVATIONS, check_not_withdrawn,
};
use crate::GateError;
use crate::circuit::words_of;
use obelysk_protocol::circuit::padded::Class;
use obelysk_protocol::transcript::{Digest, Poseidon252, Transcript};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::registered::Registered;

/// The tokens that a list covers by default, without the answer's last.
pub const DEFAULT_LIST_TOKENS: u32 = 1024;

const MAGIC: &[u8] = b"OBKL";
const LIST_FORMAT: u32 = 1;
/// The words of a class: its two sizes, and its root.
const CLASS_WORDS: usize = 10;
/// More than any model has.
const MAX_CLASSES: usize = 64;

/// A line for each known model, with its id, its model key, and its list's file in hexadecimal.
/// `configs/known/reproduce.py` derives them.
pub(super) const KNOWN_LISTS: &str = include_str!("../../../../configs/known/key_lists.txt");

/// The keys of all compressed proofs of a model's padded answers, up to some length.
///
/// Anyone can prove anything under a list of their own. Trust only one that was derived from the registration, or whose
/// [`Self::model_key`] comes from a party that you trust.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyList {
    context: [u32; MODEL_WORDS],
    /// Each class in order, with the root of its last step's fixed columns. There is at least one.
    roots: Vec<(Class, Digest)>,
}

fn digest_of(words: &[u32]) -> Digest {
    std::array::from_fn(|byte| words[byte / 4].to_le_bytes()[byte % 4])
}

impl Statement {
    /// Returns the key that a verifier expects for this statement, given its caller's key and list. The key is either
    /// the statement's own or a model key. Returns `None` if it has neither, and the model's list is not known.
    ///
    /// # Errors
    /// [`VerifyError::Input`] if the list does not have that model key, or as [`KeyList::key`].
    ///
    /// # Soundness
    /// The caller must have compared the statement's model id with its own.
    pub fn trusted_key(
        &self,
        key: Option<VerificationKey>,
        list: Option<&KeyList>,
    ) -> Result<Option<VerificationKey>, VerifyError> {
        let known = KeyList::known(&self.header.model_id);
        match (key, list.or(known.as_ref())) {
            (Some(key), Some(own)) if own.model_key() == key => own.key(self).map(Some),
            (Some(key), Some(own)) if list.is_some() => Err(VerifyError::Input(format!(
                "the key list has the model key {}, not {key}",
                own.model_key()
            ))),
            (Some(key), _) => Ok(Some(key)),
            (None, Some(own)) if list.is_some() => own.key(self).map(Some),
            // A statement beyond the known list may still get a derived key.
            (None, own) => Ok(own.and_then(|own| own.key(self).ok())),
        }
    }
}

impl KeyList {
    /// Returns the classes of a model's list that covers `max_tokens`, or else all that the model has.
    #[must_use]
    pub fn classes(model: &Registered, max_tokens: u32) -> Vec<Class> {
        let mut classes = Class::all(&model.descriptor);
        if let Some(last) = classes.iter().copied().find(|it| it.rows >= max_tokens) {
            classes.retain(|class| class.rows <= last.rows);
        }
        classes
    }

    /// Makes the list of [`Self::classes`]. `root` derives that of a class.
    ///
    /// # Errors
    /// [`GateError`] if the model's answers cannot be padded and compressed, or from `root`.
    pub fn derive(
        model: &Registered,
        max_tokens: u32,
        mut root: impl FnMut(Class) -> Result<Digest, GateError>,
    ) -> Result<Self, GateError> {
        let classes = Self::classes(model, max_tokens);
        // The largest class is the likeliest to be refused, which is better learnt before the work.
        let largest = classes.last().ok_or(GateError::TooLarge)?;
        let context =
            Statement::of_class(model, *largest, model.default_mode() as u8)?.model_context();
        let roots = classes.into_iter().map(|class| Ok((class, root(class)?)));
        Ok(Self {
            context,
            roots: roots.collect::<Result<_, GateError>>()?,
        })
    }

    /// Returns the list that this release has for a known model. It covers [`DEFAULT_LIST_TOKENS`].
    #[must_use]
    pub fn known(model_id: &Digest) -> Option<Self> {
        let id = hex::encode(model_id);
        let line = KNOWN_LISTS.lines().find(|line| line.starts_with(&id))?;
        Self::read(&hex::decode(line.rsplit(' ').next()?).ok()?).ok()
    }

    /// Returns the first classes of this list of the model, if they cover `max_tokens`.
    #[must_use]
    pub fn shortened(self, model: &Registered, max_tokens: u32) -> Option<Self> {
        let count = Self::classes(model, max_tokens).len();
        let roots = self.roots.get(..count)?.to_vec();
        Some(Self { roots, ..self })
    }

    /// Reads a list's file.
    ///
    /// # Errors
    /// [`VerifyError::Input`] if it is none, or has an unknown format or derivation.
    pub fn read(bytes: &[u8]) -> Result<Self, VerifyError> {
        let refusal = |reason: &str| VerifyError::Input(format!("the key list {reason}"));
        let damaged = || refusal("is damaged, or is not a file from `obelysk chain key --out`");
        let (words, []) = bytes.strip_prefix(MAGIC).ok_or_else(damaged)?.as_chunks() else {
            return Err(damaged());
        };
        let words = words.iter().copied().map(u32::from_le_bytes);
        // A longer file leaves a rest below, without being copied.
        let words = Vec::from_iter(words.take(2 + MODEL_WORDS + MAX_CLASSES * CLASS_WORDS));
        let (&format, words) = words.split_first().ok_or_else(damaged)?;
        let (&context, classes) = words.split_first_chunk().ok_or_else(damaged)?;
        if (format, context[0]) != (LIST_FORMAT, PADDED_DERIVATION) {
            return Err(refusal("is of a later release: use that release"));
        }
        check_not_withdrawn(context[0], WITHDRAWN_DERIVATIONS)?;
        let (classes @ [_, ..], []) = classes.as_chunks::<CLASS_WORDS>() else {
            return Err(damaged());
        };
        let class = |words: &[u32; _]| (Class::new(words[0], words[1]), digest_of(&words[2..]));
        let roots: Vec<_> = classes.iter().map(class).collect();
        let ascend = roots.is_sorted_by(|a, b| a.0 < b.0);
        ascend
            .then_some(Self { context, roots })
            .ok_or_else(damaged)
    }

    /// Returns the bytes of the list's file.
    #[must_use]
    pub fn write(&self) -> Vec<u8> {
        let words = [LIST_FORMAT].into_iter().chain(self.words());
        let bytes = words.flat_map(u32::to_le_bytes);
        MAGIC.iter().copied().chain(bytes).collect()
    }

    /// Returns the words that the model key hashes, and that a contract stores.
    #[must_use]
    pub fn words(&self) -> Vec<u32> {
        let mut words = self.context.to_vec();
        for (class, root) in &self.roots {
            words.extend([class.rows, class.checked]);
            words.extend(words_of(root));
        }
        words
    }

    /// Returns the *model key*, the one value that an application needs to store.
    #[must_use]
    pub fn model_key(&self) -> VerificationKey {
        let mut transcript = Transcript::<Poseidon252>::new("obelysk key list");
        transcript.absorb_u32s("list", &self.words());
        VerificationKey(transcript.digest())
    }

    /// Returns the id of the list's model.
    #[must_use]
    pub fn model_id(&self) -> Digest {
        digest_of(&self.context[4..])
    }

    /// Returns the most tokens of a prompt and its answer, without the last.
    #[must_use]
    pub fn max_tokens(&self) -> u32 {
        self.roots.last().map_or(0, |(class, _)| class.rows)
    }

    /// Returns the key that the list gives a statement.
    ///
    /// # Errors
    /// [`VerifyError::Input`] if the statement is not padded, is of another model, or is too long for the list.
    pub fn key(&self, statement: &Statement) -> Result<VerificationKey, VerifyError> {
        let refusal = |reason: String| Err(VerifyError::Input(reason));
        let (true, [sequence]) = (statement.is_padded(), &statement.header.sequences[..]) else {
            return refusal(
                "the proof is not padded, so a model key does not cover it: prove the answer with --padded".to_owned(),
            );
        };
        if statement.model_context() != self.context {
            let id = hex::encode(self.model_id());
            return refusal(format!(
                "the key list is for another model or release: its model id is {id}"
            ));
        }
        match self.roots.iter().find(|(class, _)| class.holds(sequence)) {
            Some((_, root)) => Ok(statement.key(root)),
            None => refusal(format!(
                "the key list covers greedy texts of up to {} tokens, but the proof has a prompt of {} and an answer of {}",
                self.max_tokens(),
                sequence.prompt,
                sequence.completion
            )),
        }
    }
}
