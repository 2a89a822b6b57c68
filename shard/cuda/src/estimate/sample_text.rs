//! Makes up the text with which a layer group is timed: a whole prompt, or a link after a history.

use obelysk_protocol::circuit::continued::{Answer, Prefix, Text};
use obelysk_protocol::circuit::lists::SequenceLists;
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_shard::continued::TextState;
use obelysk_shard::job::{Backend, JobError, LinkRun, LoadedModel};

/// The size of a prompt, which one generated token follows.
#[derive(Clone, Copy, Debug)]
pub struct SampleSize {
    /// All tokens of the prompt, inherited or not.
    pub tokens: u32,
    /// The tokens that a link may inherit, or `None` if the proof is not a continued one.
    pub inherited: Option<u32>,
}

impl From<u32> for SampleSize {
    fn from(tokens: u32) -> Self {
        Self {
            tokens,
            inherited: None,
        }
    }
}

/// The rows of one proof, with the state from which it starts if it is a link.
pub struct SampleText {
    input: PublicInput,
    prefix: Option<Prefix>,
    parent: Option<TextState>,
}

impl From<PublicInput> for SampleText {
    fn from(input: PublicInput) -> Self {
        Self {
            input,
            prefix: None,
            parent: None,
        }
    }
}

impl SampleText {
    /// Creates a text whose answer is token 0. The backend computes the state of its history.
    ///
    /// # Errors
    /// [`JobError`] if the model cannot continue a proof of this history.
    pub fn new<B: Backend>(
        backend: &B,
        model: &LoadedModel<Blake2s, B>,
        size: SampleSize,
    ) -> Result<Self, JobError> {
        let vocab = model.registered.descriptor.vocab();
        let prompt: Vec<u32> = (0..size.tokens).map(|i| i % vocab).collect();
        let Some(inherited) = size.inherited else {
            return Ok(Self::from(PublicInput {
                ids: [prompt, vec![0]].concat(),
                sequences: vec![Sequence::greedy(size.tokens, 1)],
                output: Vec::new(),
            }));
        };
        let history = prompt.get(..inherited as usize).ok_or(JobError::Place)?;
        let parent = (inherited > 0).then(|| TextState::compute(backend, model, history));
        let parent = parent.transpose()?;
        let start = (parent.as_ref()).map_or(0, |it| it.checkpoint().inheritable(&prompt));
        let answer = Answer::new(&prompt, &[0], None, SequenceLists::default());
        let (input, prefix) = answer.ok_or(JobError::Place)?.link(start..prompt.len());
        Ok(Self {
            input,
            prefix: Some(prefix),
            parent: parent.filter(|_| start > 0),
        })
    }

    /// Changes the own rows' tokens, as the next request would.
    pub fn change_tokens(&mut self, vocab: u32) {
        let rows = self.input.tokens();
        for id in &mut self.input.ids[..rows] {
            *id = (*id + 1) % vocab;
        }
    }

    /// Returns the own rows.
    #[must_use]
    pub const fn input(&self) -> &PublicInput {
        &self.input
    }

    /// Returns the own rows with the prefix that they inherit.
    #[must_use]
    pub const fn text(&self) -> Text<'_> {
        Text {
            input: &self.input,
            prefix: self.prefix.as_ref(),
        }
    }

    pub(super) fn start_link(&self, model: &Registered) -> Option<LinkRun> {
        let prefix = self.prefix.clone()?;
        Some(LinkRun::after(model, prefix, self.parent.as_ref()))
    }
}
