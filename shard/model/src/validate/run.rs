//! Estimates a *run*: steps that each add tokens to one text, and are each proved before the next.
//! A step has either a continued proof, or a proof of its whole history.

use super::operations::{Caches, OperationCounts};
use crate::cuts::{LinkLimits, LinkModel, plan_links};
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::continued::{Answer, MAX_CONTINUED_TOKENS, state_cells};
use obelysk_protocol::circuit::descriptor::{Int16Model, MAX_TOKENS};
use obelysk_protocol::circuit::int16::delta::{end_slot, prompt_slot};
use obelysk_protocol::circuit::lists::SequenceLists;
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::aggregate::LazyStatement;
use obelysk_protocol::verifier::continued::Link;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::{Checkpoint, VerifyError};
use std::ops::Range;
use thiserror::Error;

/// A link may use a prover's memory divided by this number. Weights, waiting groups, products and
/// the reserve take the rest.
const LINK_MEMORY_DIVISOR: u64 = 3;

/// Returns the limits under which a link fits a prover that has this much memory.
#[must_use]
pub const fn link_limits(prover_bytes: u64) -> LinkLimits {
    LinkLimits {
        memory_bytes: prover_bytes / LINK_MEMORY_DIVISOR,
        max_rows: MAX_TOKENS,
    }
}

/// The reason why no run has the given lengths.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum RunError {
    /// The first step inherits its whole prompt, or more.
    #[error(
        "{inherited} tokens cannot be inherited with a prompt of {prompt}: the prompt includes \
         them, and at least one new token"
    )]
    Inherited {
        /// The inherited tokens.
        inherited: usize,
        /// The tokens of the prompt.
        prompt: usize,
    },
    /// A later step has no room for its answer.
    #[error(
        "a step of {step} tokens cannot end with an answer of {answer}: make the steps longer, or \
         the first answer shorter"
    )]
    ShortStep {
        /// The tokens that a step adds.
        step: usize,
        /// The tokens of each answer.
        answer: usize,
    },
    /// The last step has this many tokens.
    #[error(
        "the text grows to {0} tokens, but a continued proof covers at most {MAX_CONTINUED_TOKENS}: \
         use fewer or shorter steps"
    )]
    TooLong(usize),
}

/// One answer of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Step {
    /// The whole history as the prompt, and the answer.
    pub sequence: Sequence,
    /// The tokens of the prompt that an earlier proof covers.
    pub inherited_tokens: usize,
}

impl Step {
    /// Returns the number of tokens that pass through the layers, which the last one does not.
    #[must_use]
    pub const fn tokens(self) -> usize {
        (self.sequence.prompt as usize + self.sequence.completion as usize).saturating_sub(1)
    }

    /// Returns the statement of a proof of the whole history, with tokens that are all 0. There is
    /// none if the passes of the model's layers would be too many segments.
    ///
    /// # Errors
    /// [`VerifyError::Input`] if the text exceeds the model's context.
    pub fn whole_history(self, model: &Registered) -> Result<Option<LazyStatement>, VerifyError> {
        let input = PublicInput {
            ids: vec![0; self.tokens() + 1],
            sequences: vec![self.sequence],
            output: Vec::new(),
        };
        let statement =
            || LazyStatement::for_registered_suite(model, input, model.default_mode() as u8);
        (self.tokens() <= model.max_tokens())
            .then(statement)
            .transpose()
    }

    /// Returns the statement of each link of a continued proof, cut as a prover would cut it.
    ///
    /// # Errors
    /// [`VerifyError::Input`] if the model's proofs cannot be continued, or the text exceeds its
    /// context.
    pub fn links(
        self,
        model: &Registered,
        limits: LinkLimits,
    ) -> Result<Vec<LazyStatement>, VerifyError> {
        let link_model = LinkModel::new(model)?;
        let [prompt, completion] =
            [self.sequence.prompt, self.sequence.completion].map(|count| vec![0; count as usize]);
        let answer = Answer::new(&prompt, &completion, None, SequenceLists::default())
            .ok_or_else(|| VerifyError::Input("a step needs a prompt and an answer".to_owned()))?;
        let model_id = model.id();
        let roots = vec![Digest::default(); model.groups().count()];
        let own_slot = (model.descriptor.is_hybrid()).then(|| prompt_slot(prompt.len()));
        let statement = |rows: Range<usize>| {
            let has_parent = rows.start > 0;
            let slot = own_slot.map(|slot| slot.min(rows.start));
            let (input, prefix) = answer.link(rows);
            let parent =
                has_parent.then(|| Checkpoint::claimed(model_id, prefix.ids(), &roots, slot));
            LazyStatement::for_link(model, input, Link::new(prefix, parent, roots.clone()))
        };
        // A hybrid proves the tokens after its parent's last slot again.
        let inherited = own_slot.map_or(self.inherited_tokens, |slot| {
            slot.min(end_slot(self.inherited_tokens))
        });
        let links = plan_links(link_model, &answer, inherited, limits);
        links.into_iter().map(statement).collect()
    }

    /// Returns the size of the state that a prover retains in order to continue this step.
    #[must_use]
    pub fn state_bytes(self, model: &Int16Model) -> u64 {
        let cells = (0..model.layers.len()).map(|layer| state_cells(model, layer, self.tokens()));
        cells.sum::<u64>() * size_of::<i16>() as u64
    }

    fn estimate(self, model: &Registered, caches: Caches) -> Result<StepEstimate, VerifyError> {
        let count =
            |statement: &LazyStatement| OperationCounts::of_statement(model, statement, caches);
        let links = self.links(model, link_limits(caches.memory_bytes as u64))?;
        let continued: Vec<_> = links.iter().map(count).collect::<Result<_, _>>()?;
        Ok(StepEstimate {
            step: self,
            links: links.len(),
            continued: OperationCounts::sum(&continued),
            whole_history: self.whole_history(model)?.as_ref().map(count).transpose()?,
        })
    }
}

/// The work of proving one step on a CPU.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StepEstimate {
    /// The step.
    pub step: Step,
    /// The number of links in its continued proof.
    pub links: usize,
    /// The operations of all those links.
    pub continued: OperationCounts,
    /// The operations of [`Step::whole_history`].
    pub whole_history: Option<OperationCounts>,
}

/// One or more steps, each of which inherits all tokens of the step before.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Run(Vec<Step>);

impl Run {
    /// Creates a run of `steps` steps. Each after the first adds `step_tokens` tokens, which end
    /// with an answer as long as the first.
    ///
    /// # Errors
    /// [`RunError`] if the lengths contradict each other, or exceed the limit of a text.
    pub fn new(first: Step, steps: usize, step_tokens: usize) -> Result<Self, RunError> {
        let prompt = first.sequence.prompt as usize;
        let answer = first.sequence.completion as usize;
        let later_steps = steps.saturating_sub(1);
        let inherited = first.inherited_tokens;
        if inherited >= prompt {
            return Err(RunError::Inherited { inherited, prompt });
        }
        if later_steps > 0 && step_tokens < answer.max(1) {
            let step = step_tokens;
            return Err(RunError::ShortStep { step, answer });
        }
        let tokens = (later_steps.saturating_mul(step_tokens)).saturating_add(first.tokens());
        if tokens > MAX_CONTINUED_TOKENS {
            return Err(RunError::TooLong(tokens));
        }
        let later = (0..later_steps).map(|index| Step {
            sequence: Sequence {
                prompt: (prompt + (index + 1) * step_tokens) as u32,
                ..first.sequence
            },
            inherited_tokens: first.tokens() + index * step_tokens,
        });
        Ok(Self(std::iter::once(first).chain(later).collect()))
    }

    /// Returns the steps in order.
    #[must_use]
    pub fn steps(&self) -> &[Step] {
        &self.0
    }

    /// Returns the step with the longest text.
    #[must_use]
    pub fn last(&self) -> Step {
        self.0[self.0.len() - 1]
    }

    /// Counts the operations of both kinds of proof for each step.
    ///
    /// # Errors
    /// As [`Step::links`].
    pub fn estimate(
        &self,
        model: &Registered,
        caches: Caches,
    ) -> Result<Vec<StepEstimate>, VerifyError> {
        // The last step is the first to exceed a context, and the others take a while.
        self.last().links(model, link_limits(u64::MAX))?;
        let steps = self.0.par_iter().map(|step| step.estimate(model, caches));
        steps.collect::<Vec<_>>().into_iter().collect()
    }
}
