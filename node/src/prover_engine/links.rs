//! Gives the item of a continued proof's link its parent's keys and values, and retains its own.
//!
//! The node has retained the parent's state of its group, or the job *restores* it: the item's input then
//! starts with the hidden state of the parent's rows, which pass through the group first.

use super::errors::{job_error, malformed};
use super::state_cache::StateCache;
use obelysk_model::bounded_cache::Key;
use obelysk_net::engine::EngineError;
use obelysk_net::engine::links::state_missing;
use obelysk_protocol::circuit::int16::delta;
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::Checkpoint;
use obelysk_protocol::verifier::groups::Group;
use obelysk_runtime::proving::job_bytes::{JobSpec, hidden_from_bytes, hidden_to_bytes};
use obelysk_runtime::proving::link_spec::LinkSpec;
use obelysk_shard::continued::{GroupState, History};
use obelysk_shard::job::{Backend, JobError, LinkRun, LoadedModel};

/// A group's state in a node's cache.
#[derive(Clone)]
pub(super) struct RetainedState {
    state: GroupState,
    /// If a job has just restored it: the hash of the hidden state that its rows have left.
    output: Box<blake3::Hasher>,
}

impl From<GroupState> for RetainedState {
    fn from(state: GroupState) -> Self {
        Self {
            state,
            output: Box::default(),
        }
    }
}

/// The part of a group's work item that only a link has.
pub(super) struct LinkItem<'a, S: HashSuite, B: Backend> {
    backend: &'a B,
    model: &'a LoadedModel<S, B>,
    cache: &'a StateCache<RetainedState>,
    link: LinkSpec,
    group: Group,
    /// The ids of all rows, up to the link's last.
    rows: Vec<u32>,
    /// The parent's rows, if the job restores their state.
    history: Option<History>,
    /// Their encoded hidden state before the group.
    history_blob: &'a [u8],
    /// The key of the restored state, from the forward item to the commit. It covers the job, so that the
    /// time of an item does not show what other clients have proved.
    restored_key: Key,
}

impl<'a, S: HashSuite, B: Backend> LinkItem<'a, S, B> {
    /// Describes the item if its job is a link, and takes the parent's rows off its input.
    pub(crate) fn split_off(
        backend: &'a B,
        model: &'a LoadedModel<S, B>,
        cache: &'a StateCache<RetainedState>,
        spec: &JobSpec,
        job: &Key,
        group: &Group,
        input_blob: &mut &'a [u8],
    ) -> Option<Self> {
        let link = spec.link.clone()?;
        let history = spec.history();
        let descriptor = &model.registered.descriptor;
        let len = |history: &History| history.state_len(descriptor, group.segments().start);
        let bytes = size_of::<i32>() * history.as_ref().map_or(0, len);
        // An input that is too short fails when it is decoded.
        let (history_blob, own) = input_blob.split_at(bytes.min(input_blob.len()));
        *input_blob = own;
        let mut rows = spec.with_prefix(&spec.input()).ids();
        rows.pop();
        let restored_key = blake3::Hasher::new()
            .update(job)
            .update(&group.index().to_le_bytes())
            .update(history_blob)
            .finalize();
        Some(Self {
            group: group.clone(),
            restored_key: restored_key.into(),
            backend,
            model,
            cache,
            link,
            rows,
            history,
            history_blob,
        })
    }

    /// Returns the number of parts in which the parent's rows pass through each segment.
    pub(crate) fn restored_parts(&self) -> usize {
        self.history.as_ref().map_or(0, History::parts)
    }

    /// Returns the cache key of this group's state of a text.
    fn key(&self, rows: &[u32], prompt_slot: Option<usize>, root: Digest) -> Key {
        let state = Checkpoint::claimed(self.model.id, rows, &[root], prompt_slot);
        let mut key = blake3::Hasher::new();
        key.update(state.id())
            .update(&self.group.index().to_le_bytes());
        key.finalize().into()
    }

    fn parent_key(&self) -> Option<Key> {
        let parent = self.link.parent.as_ref()?;
        let root = parent.state_roots().get(self.group.index())?;
        Some(self.key(parent.ids(), parent.prompt_slot(), *root))
    }

    /// Runs the parent's rows through the group. Returns their state, and their encoded hidden state.
    fn restore(
        &self,
        history: &History,
        on_part: &dyn Fn(),
    ) -> Result<(RetainedState, Vec<u8>), EngineError> {
        let descriptor = &self.model.registered.descriptor;
        let len = history.state_len(descriptor, self.group.segments().start);
        let mut values =
            hidden_from_bytes(descriptor, self.history_blob, len).map_err(malformed)?;
        let index = self.group.index();
        let state = history.forward(self.backend, self.model, index, &mut values, on_part);
        let blob = hidden_to_bytes(descriptor, &values);
        let mut restored = RetainedState::from(state.map_err(link_error)?);
        restored.output.update(&blob);
        let bytes = restored.state.bytes();
        self.cache
            .insert(self.restored_key, restored.clone(), bytes);
        Ok((restored, blob))
    }

    /// Returns the state that this node has retained of the parent, if there is a parent.
    fn retained(&self) -> Result<Option<GroupState>, EngineError> {
        let find = |key: Key| self.cache.get(&key).ok_or_else(state_missing);
        let retained = self.parent_key().map(find).transpose()?;
        Ok(retained.map(|it| it.state))
    }

    fn start(&self, inherited: Option<GroupState>) -> LinkRun {
        let LinkSpec { prefix, parent, .. } = self.link.clone();
        let inherited = inherited.into_iter().collect();
        LinkRun::new(&self.model.registered, prefix, parent, inherited)
    }

    /// Starts the link for a forward item. Also returns what precedes the own rows in the item's result.
    pub(crate) fn start_forward(
        &self,
        on_part: &dyn Fn(),
    ) -> Result<(LinkRun, Vec<u8>), EngineError> {
        let Some(history) = &self.history else {
            return Ok((self.start(self.retained()?), Vec::new()));
        };
        // Only the commit compares the state with the parent. If an earlier group's node has lied, the
        // coordinator needs all forward results to find it.
        let (restored, blob) = self.restore(history, on_part)?;
        Ok((self.start(Some(restored.state)), blob))
    }

    /// Starts the link for a commit. Also returns the hash of what precedes the own rows in the forward
    /// result.
    pub(crate) fn start_commit(
        &self,
        on_part: &dyn Fn(),
    ) -> Result<(LinkRun, blake3::Hasher), EngineError> {
        let Some((history, parent)) = self.history.as_ref().zip(self.link.parent.as_ref()) else {
            return Ok((self.start(self.retained()?), blake3::Hasher::new()));
        };
        let RetainedState { state, output } = match self.cache.get(&self.restored_key) {
            Some(restored) => restored,
            None => self.restore(history, on_part)?.0,
        };
        // With another state, this node's piece would be rejected, and it would be blamed.
        state.check(parent).map_err(link_error)?;
        self.cache.remove(&self.restored_key);
        self.retain(parent.ids(), parent.prompt_slot(), state.clone());
        Ok((self.start(Some(state)), *output))
    }

    fn retain(&self, rows: &[u32], prompt_slot: Option<usize>, state: GroupState) {
        let bytes = state.bytes();
        let key = self.key(rows, prompt_slot, state.root());
        self.cache.insert(key, state.into(), bytes);
    }

    /// Returns the link's own state of the committed group.
    pub(crate) fn own_state(&self, run: &LinkRun) -> GroupState {
        run.own_state(&self.model.registered, self.group.index())
    }

    /// Retains the link's own state once its group is proved, for the next link.
    pub(crate) fn finish(&self, run: &LinkRun) {
        if let Some(parent) = self.parent_key() {
            self.cache.note_child(&parent);
        }
        let is_hybrid = self.model.registered.descriptor.is_hybrid();
        let prompt_slot = is_hybrid.then(|| delta::prompt_slot(self.link.prefix.answer_start()));
        self.retain(&self.rows, prompt_slot, self.own_state(run));
    }
}

/// Attributes an error in the parent's rows. It contradicts no result of this group, so it starts no dispute.
fn link_error(error: JobError) -> EngineError {
    match error {
        JobError::Verify(error) => EngineError::Malformed(error.to_string()),
        error => job_error(error),
    }
}
