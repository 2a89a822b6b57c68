//! Carries what the steps of a link of a continued proof need besides its own rows.

use crate::continued::{GroupState, TextState};
use crate::prover::group_tree::GroupTree;
use obelysk_model::infer::int16::LayerState;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::continued::{Prefix, Text};
use obelysk_protocol::verifier::Checkpoint;
use obelysk_protocol::verifier::continued::{Link, StateTree};
use obelysk_protocol::verifier::registered::Registered;
use std::sync::{Arc, OnceLock};

/// The state of a layer without attention, and that of the parent of a first link.
pub(super) static NO_STATE: LayerState = LayerState::new(Vec::new());

/// A link while it is proved. Its groups fill in their parts of its state as they are committed.
pub struct LinkRun {
    prefix: Prefix,
    parent: Option<Checkpoint>,
    /// The parent's states of the groups that are proved here.
    inherited: Vec<GroupState>,
    layers: Vec<OnceLock<LayerState>>,
    trees: Vec<OnceLock<Arc<GroupTree>>>,
}

impl LinkRun {
    /// Starts a link. With a parent, `inherited` must have its state of each group that is proved.
    #[must_use]
    pub fn new(
        model: &Registered,
        prefix: Prefix,
        parent: Option<Checkpoint>,
        inherited: Vec<GroupState>,
    ) -> Self {
        let layers = model.descriptor.layer_count();
        Self {
            prefix,
            parent,
            inherited,
            layers: (0..layers).map(|_| OnceLock::new()).collect(),
            trees: (0..model.groups().count())
                .map(|_| OnceLock::new())
                .collect(),
        }
    }

    /// Like [`Self::new`], in a process that has the parent's whole state.
    #[must_use]
    pub fn after(model: &Registered, prefix: Prefix, parent: Option<&TextState>) -> Self {
        let checkpoint = parent.map(|parent| parent.checkpoint().clone());
        let inherited = parent.map_or(&[][..], TextState::groups).to_vec();
        Self::new(model, prefix, checkpoint, inherited)
    }

    /// Returns a layer's keys and values. Its own exist once its witness has been computed.
    pub(crate) fn layer(&self, tree: StateTree, layer: usize) -> &LayerState {
        let state = match tree {
            StateTree::Own => self.layers[layer].get(),
            StateTree::Parent => self.inherited.iter().find_map(|group| group.layer(layer)),
        };
        state.unwrap_or(&NO_STATE)
    }

    /// Retains a layer's keys and values. A witness that is computed again gives the same ones.
    pub(crate) fn set_layer(&self, layer: usize, state: &LayerState) {
        self.layers[layer].get_or_init(|| state.clone());
    }

    pub(crate) fn set_tree(&self, group: usize, tree: GroupTree) {
        self.trees[group].get_or_init(|| Arc::new(tree));
    }

    /// Returns a committed group's tree of its own state and that of the parent, if it has them.
    pub(crate) fn trees(&self, group: usize) -> impl Iterator<Item = &GroupTree> {
        let parent = self.inherited.iter().find(|state| state.group() == group);
        let own = self.trees[group].get().map(Arc::as_ref);
        own.into_iter().chain(parent.and_then(GroupState::tree))
    }

    /// Returns the link's part of the statement, once all groups are committed.
    #[must_use]
    pub fn statement(&self) -> Link {
        let trees = self.trees.iter().map(OnceLock::get);
        let roots = trees.map(|tree| tree.map(|it| it.root()).unwrap_or_default());
        Link::new(self.prefix.clone(), self.parent.clone(), roots.collect())
    }

    /// Returns the memory of the parent's states, which stays in use as long as this link.
    #[must_use]
    pub fn inherited_bytes(&self) -> usize {
        self.inherited.iter().map(GroupState::bytes).sum()
    }

    /// Returns the link's own state of a committed group.
    #[must_use]
    pub fn own_state(&self, model: &Registered, group: usize) -> GroupState {
        let layer = |layer: usize| self.layer(StateTree::Own, layer).clone();
        GroupState::new(model, group, layer, self.trees[group].get().cloned())
    }
}

/// The input from which a span's witness is computed.
#[derive(Clone, Copy)]
pub(crate) struct JobInput<'a> {
    pub input: &'a PublicInput,
    pub link: Option<&'a LinkRun>,
}

impl<'a> From<&'a PublicInput> for JobInput<'a> {
    fn from(input: &'a PublicInput) -> Self {
        Self { input, link: None }
    }
}

impl<'a> JobInput<'a> {
    pub(crate) fn text(self) -> Text<'a> {
        Text {
            input: self.input,
            prefix: self.link.map(|link| &link.prefix),
        }
    }
}
