//! Passes the hidden state from group to group, and uses the time in which a GPU waits for it.

use super::pipeline::{assign, create_pipelines};
use super::{GroupProver, HiddenState};
use crate::job::{Backend, JobError};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::transcript::HashSuite;
use obelysk_protocol::verifier::groups::Group;
use std::sync::mpsc::{Receiver, RecvError, TryRecvError};

impl<B: Backend> Clone for HiddenState<B> {
    /// Returns another handle to the same memory.
    fn clone(&self) -> Self {
        Self {
            values: self.values.clone(),
            on_device: self.on_device.clone(),
        }
    }
}

impl<'a, S: HashSuite, B: Backend> GroupProver<'a, S, B> {
    /// Names the group that the same devices take next. A GPU prepares its first span meanwhile.
    #[must_use]
    pub(crate) fn with_next_group(self, next_group: Option<&'a Group>) -> Self {
        Self { next_group, ..self }
    }

    /// Returns the state after a group with public weights, without committing to anything. The
    /// first device computes it, and another GPU can fetch it from there.
    ///
    /// # Errors
    /// As [`Self::commit`].
    pub fn forward(
        &self,
        input: &PublicInput,
        state: HiddenState<B>,
    ) -> Result<HiddenState<B>, JobError> {
        let assigned = assign(self.group.spans(), 1, &self.memory);
        let mut pipelines = create_pipelines(self, input, assigned);
        let pipeline = pipelines.first_mut().ok_or(JobError::Place)?;
        self.prebuilding(input, || pipeline.forward(input, state))
    }

    /// Runs `work`, and meanwhile builds the circuits of the group's later spans and of the next
    /// group, because a GPU computes a witness faster than one core builds its circuit. A node does not
    /// know its next group, and expects the one that follows in the model.
    pub(super) fn prebuilding<T>(&self, input: &PublicInput, work: impl FnOnce() -> T) -> T {
        let [device] = self.devices else {
            return work();
        };
        let text = self.job_input(input).text();
        let layout = self.registration.layout_of(text);
        let next = (self.next_group).or(layout.groups().get(self.group.index() + 1));
        let later = self.group.spans().iter().skip(1);
        let spans = later.chain(next.into_iter().flat_map(Group::spans));
        device.model.prebuilding(device.backend, text, spans, work)
    }

    /// Waits for the group's input. Until it arrives, a GPU loads the weights that fit, so that
    /// all GPUs of a machine load theirs at the same time.
    pub(crate) fn wait_for_input(
        &self,
        input: &PublicInput,
        previous: &Receiver<HiddenState<B>>,
    ) -> Result<HiddenState<B>, RecvError> {
        let mut received = Err(TryRecvError::Empty);
        let assigned = assign(self.group.spans(), self.devices.len(), &self.memory);
        for mut pipeline in create_pipelines(self, input, assigned) {
            pipeline.preload(input, &mut || {
                if received.is_err() {
                    received = previous.try_recv();
                }
                matches!(received, Err(TryRecvError::Empty))
            });
        }
        received.or_else(|_| previous.recv())
    }
}
