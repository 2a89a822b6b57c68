//! Carries what the steps of a link of a continued proof need besides its own rows.

use crate::continued::TextState;
use crate::prover::group_tree::GroupTree;
use obelysk_model::infer::int16::LayerState;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::continued::{Prefix, Text};
use obelysk_protocol::verifier::continued::{Link, StateTree};
use std::sync::OnceLock;

/// The state of a layer without attention, and that of the parent of a first link.
static NO_STATE: LayerState = LayerState::new(Vec::new());

/// A link while it is proved. Its groups fill in their parts of its state as they are committed.
pub(crate) struct LinkRun<'a> {
    prefix: &'a Prefix,
    parent: Option<&'a TextState>,
    layers: Vec<OnceLock<LayerState>>,
    trees: Vec<OnceLock<GroupTree>>,
}

impl<'a> LinkRun<'a> {
    pub fn new(
        prefix: &'a Prefix,
        parent: Option<&'a TextState>,
        layers: usize,
        groups: usize,
    ) -> Self {
        Self {
            prefix,
            parent,
            layers: (0..layers).map(|_| OnceLock::new()).collect(),
            trees: (0..groups).map(|_| OnceLock::new()).collect(),
        }
    }

    /// Returns a layer's keys and values. Its own exist once its witness has been computed.
    pub fn layer(&self, tree: StateTree, layer: usize) -> &LayerState {
        let state = match tree {
            StateTree::Own => self.layers[layer].get(),
            StateTree::Parent => self.parent.map(|parent| &parent.layers[layer]),
        };
        state.unwrap_or(&NO_STATE)
    }

    /// Retains a layer's keys and values. A witness that is computed again gives the same ones.
    pub fn set_layer(&self, layer: usize, state: &LayerState) {
        self.layers[layer].get_or_init(|| state.clone());
    }

    pub fn set_tree(&self, group: usize, tree: GroupTree) {
        self.trees[group].get_or_init(|| tree);
    }

    /// Returns a committed group's tree of its own state and that of the parent, if it has them.
    pub fn trees(&self, group: usize) -> impl Iterator<Item = &GroupTree> {
        let parent = self.parent.and_then(|parent| parent.trees[group].as_ref());
        self.trees[group].get().into_iter().chain(parent)
    }

    /// Returns the link's part of the statement, once all groups are committed.
    pub fn statement(&self) -> Link {
        let root = |tree: &OnceLock<GroupTree>| tree.get().map(GroupTree::root).unwrap_or_default();
        Link::new(
            self.prefix.clone(),
            self.parent.map(|parent| parent.checkpoint.clone()),
            self.trees.iter().map(root).collect(),
        )
    }

    /// Returns the state of each layer, and the tree of each group.
    pub fn into_state(self) -> (Vec<LayerState>, Vec<Option<GroupTree>>) {
        let layers = self.layers.into_iter().map(OnceLock::into_inner);
        let trees = self.trees.into_iter().map(OnceLock::into_inner);
        (
            layers.map(Option::unwrap_or_default).collect(),
            trees.collect(),
        )
    }
}

/// The input from which a span's witness is computed.
#[derive(Clone, Copy)]
pub(crate) struct JobInput<'a> {
    pub input: &'a PublicInput,
    pub link: Option<&'a LinkRun<'a>>,
}

impl<'a> From<&'a PublicInput> for JobInput<'a> {
    fn from(input: &'a PublicInput) -> Self {
        Self { input, link: None }
    }
}

impl<'a> JobInput<'a> {
    pub fn text(self) -> Text<'a> {
        Text {
            input: self.input,
            prefix: self.link.map(|link| link.prefix),
        }
    }
}
