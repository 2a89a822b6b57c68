//! Commits to the histogram of a span's indexed scores, and retains it for the group's opening.

use super::value_tree::ValueTreeBuilder;
use crate::job::Backend;
use crate::kernels::CodeShape;
use crate::prover::commitment::CommittedValues;
use crate::prover::group_tree::GroupTree;
use obelysk_protocol::field::{M31, QM31};
use obelysk_protocol::transcript::HashSuite;
use obelysk_protocol::verifier::continued::histogram::PLANES;
use std::sync::Arc;

/// A histogram with its tree. Its committed rows are laid out when a step reads them.
pub(crate) struct CommittedHistogram {
    /// The planes, without padding.
    cells: Vec<M31>,
    code: CodeShape,
    pub tree: Arc<GroupTree>,
}

impl CommittedHistogram {
    pub(crate) fn new<S: HashSuite, B: Backend>(
        backend: &B,
        code: CodeShape,
        rows: &[QM31],
    ) -> Self {
        let plane = |plane: usize| rows.iter().map(move |row| row.to_m31_array()[plane]);
        let cells: Vec<M31> = (0..PLANES).flat_map(plane).collect();
        let oracle = std::iter::once_with(|| lay_out(backend, code, &cells));
        let builder = ValueTreeBuilder::from_oracles::<S>(backend, code, oracle);
        let tree = Arc::new(builder.finish_resident::<S>(backend));
        Self { cells, code, tree }
    }

    /// Returns the committed rows.
    pub(crate) fn load<B: Backend>(&self, backend: &B) -> CommittedValues<B> {
        let mut rows = lay_out(backend, self.code, &self.cells);
        rows.set_tree_root(self.tree.root());
        rows
    }

    /// Returns the host memory in use.
    pub(crate) fn bytes(&self) -> usize {
        size_of_val(self.cells.as_slice()) + GroupTree::bytes(self.code.log_n()) as usize
    }
}

fn lay_out<B: Backend>(backend: &B, code: CodeShape, planes: &[M31]) -> CommittedValues<B> {
    let rows = planes.len().div_ceil(1 << code.h);
    let cells = backend.padded_base(planes, rows << code.h);
    CommittedValues::in_joint_tree(code, cells, rows, None)
}
