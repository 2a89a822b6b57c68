//! Holds the keys and values from which a link starts, and computes them again if they are lost.

use super::invalid;
use crate::group::state::commit_layers;
use crate::hidden_state::{is_in_range, state_len};
use crate::job::{Backend, JobError, JobInput, LinkRun, LoadedModel, job_hidden_after};
use crate::prover::group_tree::GroupTree;
use obelysk_model::infer::int16::LayerState;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::continued::{Answer, Prefix, Text, layers_with_state};
use obelysk_protocol::circuit::descriptor::{DeltaRule, Descriptor};
use obelysk_protocol::circuit::int16::delta;
use obelysk_protocol::circuit::lists::SequenceLists;
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::Checkpoint;
use obelysk_protocol::verifier::continued::{StateTree, check_model};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::statement::check_text;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A forward pass that restores a state takes this many rows at a time, which bounds its traces.
const RESTORED_ROWS: usize = 1024;

/// The keys and values of one group's layers, and their tree. Clones share both.
#[derive(Clone)]
pub struct GroupState {
    group: usize,
    /// Only the layers with a state, by their index in the model.
    layers: BTreeMap<usize, LayerState>,
    /// A group without such layers has none.
    tree: Option<Arc<GroupTree>>,
    tree_bytes: usize,
}

impl GroupState {
    pub(crate) fn new(
        model: &Registered,
        group: usize,
        mut layer: impl FnMut(usize) -> LayerState,
        tree: Option<Arc<GroupTree>>,
    ) -> Self {
        let segments = model.group_segments(group);
        let decoder = model.descriptor.int16();
        let layers = decoder.map(|decoder| layers_with_state(decoder, segments));
        let layers = layers.into_iter().flatten();
        Self {
            group,
            layers: layers.map(|index| (index, layer(index))).collect(),
            tree_bytes: (tree.as_ref())
                .map_or(0, |_| GroupTree::bytes(model.opening().log_n()) as usize),
            tree,
        }
    }

    pub(crate) const fn group(&self) -> usize {
        self.group
    }

    pub(crate) fn layer(&self, layer: usize) -> Option<&LayerState> {
        self.layers.get(&layer)
    }

    pub(crate) fn tree(&self) -> Option<&GroupTree> {
        self.tree.as_deref()
    }

    /// Returns the root that a checkpoint has for this group.
    #[must_use]
    pub fn root(&self) -> Digest {
        self.tree().map(GroupTree::root).unwrap_or_default()
    }

    /// Returns the memory in use, including the pages that other states share.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.tree_bytes + self.layers.values().map(LayerState::bytes).sum::<usize>()
    }

    /// Checks that this is the state to which a checkpoint commits.
    ///
    /// # Errors
    /// [`JobError::Verify`] if the roots differ.
    pub fn check(&self, checkpoint: &Checkpoint) -> Result<(), JobError> {
        if checkpoint.state_roots().get(self.group) == Some(&self.root()) {
            return Ok(());
        }
        Err(invalid(
            "the earlier proof does not commit to this model's keys and values: verify it, or \
             prove its text again",
        ))
    }
}

/// The rows of a checkpoint, in the parts in which a forward pass takes them. Between two groups,
/// their hidden states follow each other.
pub struct History {
    parts: Vec<(PublicInput, Prefix)>,
}

impl History {
    /// Divides the rows with these ids. A hybrid's state also depends on its prompt slot.
    #[must_use]
    pub fn new(ids: &[u32], prompt_slot: Option<usize>) -> Self {
        // The parts are the links of an answer that has this prompt slot. It starts with the next chunk, so
        // that every cut is valid, or else after the text. The zeros that end it have no rows.
        let after_text = ids.len() + 1;
        let start = prompt_slot.map_or(after_text, |slot| after_text.min(slot + DeltaRule::CHUNK));
        let text = [ids, &[0, 0]].concat();
        let (prompt, completion) = text.split_at(start);
        let answer = Answer::new(prompt, completion, None, SequenceLists::default())
            .expect("the answer starts after the first token and before the last");
        let starts = (0..ids.len()).step_by(RESTORED_ROWS);
        let rows = starts.map(|start| start..ids.len().min(start + RESTORED_ROWS));
        Self {
            parts: rows.map(|rows| answer.link(rows)).collect(),
        }
    }

    /// Returns the number of parts.
    #[must_use]
    pub const fn parts(&self) -> usize {
        self.parts.len()
    }

    fn texts(&self) -> impl Iterator<Item = Text<'_>> {
        self.parts.iter().map(|(input, prefix)| Text {
            input,
            prefix: Some(prefix),
        })
    }

    /// Returns the number of values in the hidden state that enters a segment.
    #[must_use]
    pub fn state_len(&self, descriptor: &Descriptor, segment: usize) -> usize {
        let len = |text: Text<'_>| state_len(descriptor, text.input, segment);
        self.texts().map(len).sum()
    }

    /// Divides the hidden state that enters a segment into those of the parts.
    ///
    /// # Errors
    /// [`JobError`] if it has another length, or a value that no segment can produce.
    pub fn split<'a>(
        &self,
        descriptor: &Descriptor,
        segment: usize,
        mut state: &'a [i32],
    ) -> Result<Vec<&'a [i32]>, JobError> {
        let expected = self.state_len(descriptor, segment);
        if state.len() != expected {
            let found = state.len();
            return Err(JobError::Hidden { found, expected });
        }
        let split_off = |text: Text<'_>| {
            let (part, rest) = state.split_at(state_len(descriptor, text.input, segment));
            state = rest;
            let error = || invalid("the hidden state has a value that no segment can produce");
            let is_valid = is_in_range(descriptor, text.input, part);
            is_valid.then_some(part).ok_or_else(error)
        };
        self.texts().map(split_off).collect()
    }

    /// Runs one group over all rows. It takes the hidden state before the group, and
    /// leaves the one after it. `on_part` is called whenever a part has passed a segment.
    ///
    /// # Errors
    /// [`JobError`] if the weights cannot be read, or the ids or the hidden state are invalid.
    pub fn forward<S: HashSuite, B: Backend>(
        &self,
        backend: &B,
        model: &LoadedModel<S, B>,
        group: usize,
        hidden_state: &mut Vec<i32>,
        on_part: &dyn Fn(),
    ) -> Result<GroupState, JobError> {
        let _span = tracing::info_span!("forward").entered();
        let registration = &model.registered;
        let descriptor = &registration.descriptor;
        let decoder = check_model(registration)?;
        let segments = registration.group_segments(group);
        let streams = self.split(descriptor, segments.start, hidden_state)?;
        let mut streams: Vec<Vec<i32>> = streams.into_iter().map(<[i32]>::to_vec).collect();
        *hidden_state = Vec::new();
        let mut layers = BTreeMap::new();
        // The head has no keys and values, and no group follows it.
        let head = decoder.layers.len() + 1;
        // All parts pass through a segment before the next, so that its weights are read once.
        for segment in segments.start..segments.end.min(head) {
            for ((input, prefix), stream) in self.parts.iter().zip(&mut streams) {
                let parent = GroupState {
                    group,
                    layers: layers.clone(),
                    tree: None,
                    tree_bytes: 0,
                };
                let link = &LinkRun::new(registration, prefix.clone(), None, vec![parent]);
                let link = Some(link);
                let job = JobInput { input, link };
                check_text(descriptor, job.text())?;
                *stream =
                    job_hidden_after(backend, model, job, segment, stream)?.unwrap_or_default();
                if let Some((layer, link)) = segment.checked_sub(1).zip(link) {
                    layers.insert(layer, link.layer(StateTree::Own, layer).clone());
                }
                // No proof follows. On a node, the products would let other clients confirm a guess
                // of this text by its speed.
                if let Some(products) = model.model.products() {
                    products.release_proved(input, segment..segment + 1);
                }
                on_part();
            }
        }
        if segments.end <= head {
            *hidden_state = streams.concat();
        }
        let with_state = layers_with_state(decoder, segments);
        let committed: Vec<_> = with_state.iter().map(|layer| &layers[layer]).collect();
        let tree = commit_layers::<S, B>(backend, descriptor, &committed).map(Arc::new);
        let layer = |layer: usize| layers.remove(&layer).unwrap_or_default();
        Ok(GroupState::new(registration, group, layer, tree))
    }
}

/// The state of a whole checkpoint, from which one process can continue it. It depends only on the
/// model, the ids and a hybrid's prompt slot.
pub struct TextState {
    checkpoint: Checkpoint,
    groups: Vec<GroupState>,
}

impl TextState {
    pub(super) fn new(
        model_id: Digest,
        ids: &[u32],
        prompt_slot: Option<usize>,
        groups: Vec<GroupState>,
    ) -> Self {
        let roots: Vec<Digest> = groups.iter().map(GroupState::root).collect();
        Self {
            checkpoint: Checkpoint::claimed(model_id, ids, &roots, prompt_slot),
            groups,
        }
    }

    /// Computes the state of a checkpoint again, with one forward pass.
    ///
    /// # Errors
    /// [`JobError`] if the weights cannot be read, or the model does not give this checkpoint.
    pub fn restore<S: HashSuite, B: Backend>(
        backend: &B,
        model: &LoadedModel<S, B>,
        checkpoint: &Checkpoint,
    ) -> Result<Self, JobError> {
        let groups = model.registered.groups().count();
        let prompt_slot = checkpoint.prompt_slot();
        if *checkpoint.model_id() != model.id
            || checkpoint.state_roots().len() != groups
            || prompt_slot.is_some() != model.registered.descriptor.is_hybrid()
        {
            return Err(invalid("the earlier proof belongs to another model"));
        }
        let state = Self::forward(backend, model, checkpoint.ids(), prompt_slot)?;
        for group in &state.groups {
            group.check(checkpoint)?;
        }
        Ok(state)
    }

    /// Computes the state that the proof of one token after this prompt has, without proving anything.
    ///
    /// # Errors
    /// [`JobError`] if the weights cannot be read, or the ids are invalid for the model.
    pub fn compute<S: HashSuite, B: Backend>(
        backend: &B,
        model: &LoadedModel<S, B>,
        ids: &[u32],
    ) -> Result<Self, JobError> {
        let is_hybrid = model.registered.descriptor.is_hybrid();
        let prompt_slot = is_hybrid.then(|| delta::prompt_slot(ids.len()));
        Self::forward(backend, model, ids, prompt_slot)
    }

    fn forward<S: HashSuite, B: Backend>(
        backend: &B,
        model: &LoadedModel<S, B>,
        ids: &[u32],
        prompt_slot: Option<usize>,
    ) -> Result<Self, JobError> {
        if ids.is_empty() {
            return Err(invalid("the checkpoint has no tokens"));
        }
        let history = History::new(ids, prompt_slot);
        let mut hidden_state = Vec::new();
        let groups = (0..model.registered.groups().count())
            .map(|group| history.forward(backend, model, group, &mut hidden_state, &|| ()))
            .collect::<Result<_, _>>()?;
        Ok(Self::new(model.id, ids, prompt_slot, groups))
    }

    /// Returns the checkpoint that a verifier gets from the proof of this text.
    #[must_use]
    pub const fn checkpoint(&self) -> &Checkpoint {
        &self.checkpoint
    }

    pub(crate) fn groups(&self) -> &[GroupState] {
        &self.groups
    }

    /// Returns a layer's keys and values, or its slots, if it has either.
    #[must_use]
    pub fn layer(&self, layer: usize) -> Option<&LayerState> {
        self.groups.iter().find_map(|group| group.layer(layer))
    }
}
