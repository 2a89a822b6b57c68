//! Checks the part of a link's statement that other proofs lack, and adds it to the transcript.

use super::Checkpoint;
use crate::circuit::continued::{Prefix, Text, layers_with_state};
use crate::circuit::descriptor::{Descriptor, Int16Model, MAX_TOKENS};
use crate::circuit::int16::delta;
use crate::transcript::{Digest, Machine, Transcript};
use crate::verifier::error::VerifyError;
use crate::verifier::registered::Registered;

const NO_SLOT: &str = "a hybrid's link must start at one of its parent's slots";

/// Checks that proofs of this registration can be continued, and returns its model.
///
/// # Errors
/// [`VerifyError::Input`] with the reason, and with what to do instead.
pub fn check_model(model: &Registered) -> Result<&Int16Model, VerifyError> {
    let reason = match model.descriptor.int16() {
        None => "only the proofs of an int16 decoder can be continued: prove each text on its own",
        Some(decoder) if decoder.hidden_weights || model.has_hidden_weights() => {
            "proofs with hidden weights cannot be continued: prove each step with its whole \
             history, or register the model without --hidden"
        }
        Some(_) if model.tables.is_some() => {
            "a contract cannot verify continued proofs: prove each step with its whole history, or \
             register the model with the default suite"
        }
        Some(_) if !model.has_default_commitments() => {
            "continued proofs need a registration with layer groups: register the model again with \
             the current defaults"
        }
        Some(decoder) => return Ok(decoder),
    };
    Err(VerifyError::Input(reason.to_owned()))
}

fn require(condition: bool, reason: &str) -> Result<(), VerifyError> {
    let error = || VerifyError::Input(reason.to_owned());
    condition.then_some(()).ok_or_else(error)
}

/// Checks a text's prefix, if it has one, against its own rows and the model's limits.
pub(in crate::verifier) fn check_prefix(
    descriptor: &Descriptor,
    text: Text<'_>,
) -> Result<(), VerifyError> {
    let Some(prefix) = text.prefix else {
        return Ok(());
    };
    let [sequence] = text.input.sequences[..] else {
        return require(false, "a continued proof has exactly one sequence");
    };
    let is_known = prefix.ids().iter().all(|&id| descriptor.accepts_id(id));
    require(is_known, "an inherited token is outside the vocabulary")?;
    // A link has no passes.
    let rows = text.input.tokens();
    if rows > MAX_TOKENS {
        let reason = format!("{rows} new tokens in one link; the limit is {MAX_TOKENS}");
        return Err(VerifyError::Input(reason));
    }
    let length = text.end() + 1;
    let limit = (descriptor.positions() as usize).min(descriptor.max_continued_tokens() + 1);
    if length > limit {
        let reason = format!("a sequence of {length} tokens; this model takes up to {limit}");
        return Err(VerifyError::Input(reason));
    }
    let start = prefix.answer_start();
    let is_valid = if start == length {
        // A link within the prompt has one encoding, and claims nothing about its last id.
        sequence.completion == 1 && sequence.sampling.is_none() && text.input.output.is_empty()
    } else {
        // An answer starts in this link, or it started before and every row of the link is checked.
        start == text.first_checked()
            || ((1..=text.inherited()).contains(&start) && sequence.prompt == 1)
    };
    require(is_valid, "the answer's start does not fit the checked rows")?;
    if descriptor.is_hybrid() {
        let inherited = text.inherited();
        require(inherited == delta::end_slot(inherited), NO_SLOT)?;
        // The link that starts the answer must pass the prompt slot, which later ones only copy.
        require(
            start <= inherited || inherited <= delta::prompt_slot(start),
            "the link starts after its own prompt slot",
        )?;
    }
    Ok(())
}

/// The part of a link's statement that other proofs lack.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Link {
    prefix: Prefix,
    parent: Option<Checkpoint>,
    state_roots: Vec<Digest>,
}

impl Link {
    /// Takes a link's prefix, its parent if it inherits any rows, and each group's root of its state.
    /// A [statement](crate::verifier::statement::LazyStatement::for_link) checks them.
    #[must_use]
    pub const fn new(prefix: Prefix, parent: Option<Checkpoint>, state_roots: Vec<Digest>) -> Self {
        Self {
            prefix,
            parent,
            state_roots,
        }
    }

    /// Returns the inherited ids and the answer's start.
    #[must_use]
    pub const fn prefix(&self) -> &Prefix {
        &self.prefix
    }

    /// Returns the checkpoint from which rows are inherited.
    #[must_use]
    pub const fn parent(&self) -> Option<&Checkpoint> {
        self.parent.as_ref()
    }

    /// Returns the root of each group's state.
    #[must_use]
    pub fn state_roots(&self) -> &[Digest] {
        &self.state_roots
    }

    /// Checks the parent and the roots against the model.
    pub(in crate::verifier) fn check(
        &self,
        model: &Registered,
        model_id: &Digest,
    ) -> Result<(), VerifyError> {
        let decoder = check_model(model)?;
        require(
            self.parent.is_some() != self.prefix.ids().is_empty(),
            "a link has a parent exactly if it inherits rows",
        )?;
        if let Some(parent) = &self.parent {
            let is_same_model = parent.model_id() == model_id
                && parent.state_roots().len() == model.groups().count()
                && parent.prompt_slot().is_some() == decoder.is_hybrid()
                && parent.has_valid_slots();
            require(is_same_model, "the checkpoint belongs to another model")?;
            // A row's keys and values depend only on the ids up to it, so equal ids suffice.
            require(
                parent.ids().starts_with(self.prefix.ids()),
                "the inherited tokens are not the first tokens of the checkpoint",
            )?;
            parent.slots().map_or(Ok(()), |it| self.check_slots(it))?;
        }
        require(
            self.state_roots.len() == model.groups().count(),
            "a link has one state for each group",
        )?;
        // Nothing opens the root of a group without a state, so it has only one encoding.
        let groups = model.groups();
        let is_canonical = groups
            .ranges()
            .iter()
            .zip(&self.state_roots)
            .all(|(group, root)| {
                *root == Digest::default() || !layers_with_state(decoder, group.clone()).is_empty()
            });
        require(is_canonical, "a group without attention has a state")
    }

    /// Checks a hybrid's link against the positions of its parent's slots.
    fn check_slots(&self, parent: [usize; 2]) -> Result<(), VerifyError> {
        let inherited = self.prefix.ids().len();
        require(parent.contains(&inherited), NO_SLOT)?;
        // A link that resumes the answer copies the parent's first slot into its own.
        let start = self.prefix.answer_start();
        require(
            start > inherited || parent[0] == delta::prompt_slot(start),
            "the link resumes an answer, but its parent has another prompt slot",
        )
    }

    /// Adds the link to the main transcript, so that both states precede the seed.
    pub(in crate::verifier) fn absorb<M: Machine>(&self, transcript: &mut Transcript<M>) {
        transcript.absorb_u32s("inherited", self.prefix.ids());
        transcript.absorb_u64("answer start", self.prefix.answer_start() as u64);
        // The parent's id covers the roots of its state.
        let parent = self.parent().map_or_else(Digest::default, |it| *it.id());
        let machine = transcript.machine();
        transcript.absorb_digest("parent", &machine.constant_digest(&parent));
        for root in &self.state_roots {
            transcript.absorb_digest("state", &machine.constant_digest(root));
        }
    }
}
