//! Commits to the keys and values of a group's layers, and prepares them for its opening.
//!
//! Their 16-bit pages are all that is retained. Committed rows are laid out when a step reads them.

use super::value_tree::ValueTreeBuilder;
use crate::job::{Backend, LinkRun};
use crate::kernels::layer::state_row_count;
use crate::prover::commitment::CommittedValues;
use crate::prover::group_tree::GroupTree;
use crate::registration::code_shape;
use obelysk_model::infer::int16::LayerState;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::transcript::HashSuite;
use obelysk_protocol::verifier::continued::StateOracle;

/// Lays layers out as the rows of one oracle. Each layer starts a new row.
fn lay_out<B: Backend>(
    backend: &B,
    descriptor: &Descriptor,
    layers: &[&LayerState],
) -> CommittedValues<B> {
    let code = code_shape(descriptor);
    let row_log = code.h as usize;
    let rows = state_row_count(layers, row_log);
    CommittedValues::in_joint_tree(code, backend.state_rows(layers, row_log), rows, None)
}

/// Returns the joint tree of a group's layers that have a state, unless there are none. Each layer
/// has its own part of a leaf, so the tree does not depend on how a proof merges layers.
pub(crate) fn commit_layers<S: HashSuite, B: Backend>(
    backend: &B,
    descriptor: &Descriptor,
    layers: &[&LayerState],
) -> Option<GroupTree> {
    let oracles = layers.iter().map(|&it| lay_out(backend, descriptor, &[it]));
    let builder = || ValueTreeBuilder::from_oracles::<S>(backend, code_shape(descriptor), oracles);
    (!layers.is_empty()).then(|| builder().finish_group::<S>(backend))
}

/// Returns the rows of a span's oracles of keys and values.
pub(super) fn load_oracles<B: Backend>(
    backend: &B,
    descriptor: &Descriptor,
    link: Option<&LinkRun>,
    oracles: &[StateOracle],
) -> Vec<CommittedValues<B>> {
    let load = |oracle: &StateOracle| {
        let link = link?;
        let layers = oracle.layers.iter();
        let layers: Vec<_> = layers.map(|&it| link.layer(oracle.tree, it)).collect();
        let mut rows = lay_out(backend, descriptor, &layers);
        rows.set_tree_root(oracle.root);
        Some(rows)
    };
    oracles.iter().filter_map(load).collect()
}
