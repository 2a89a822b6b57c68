//! Compares a tree of range checks with the CPU's. The toys' lookups are too short beside their tables
//! to fill a tile of range checks.

use super::kernels::Inputs;
use super::{CheckError, ensure_equal};
use crate::{CudaBackend, Device};
use obelysk_protocol::circuit::expr::Expr;
use obelysk_protocol::circuit::segment::{Circuit, Column, Lookup};
use obelysk_protocol::circuit::table::{RowIndex, Table, TableColumn};
use obelysk_protocol::transcript::{Blake2s, Transcript};
use obelysk_protocol::verifier::logup::GkrLayer;
use obelysk_shard::kernels::proof::ProofKernels;
use obelysk_shard::kernels::reference::Reference;
use obelysk_shard::prover::logup;

const TABLE_LOG: usize = 4;
const LOOKUP_LOG: usize = 12;

/// Checks the messages of a tree whose three lowest layers are not stored.
pub(super) fn range_checks<D: Device>(gpu: &CudaBackend<D>) -> Result<(), CheckError> {
    ensure_equal("a tree of range checks", layers(gpu), layers(&Reference))
}

/// The columns are random, because the messages do not depend on the lookups being valid.
fn layers<K: ProofKernels>(backend: &K) -> Vec<GkrLayer> {
    let logs = [TABLE_LOG, LOOKUP_LOG];
    let column = |log_size| Column {
        name: String::new(),
        log_size,
    };
    let circuit = Circuit {
        columns: logs.map(column).into(),
        lookups: vec![Lookup {
            table: 0,
            inputs: vec![Expr::col(1)],
            log_size: LOOKUP_LOG,
            masked: None,
        }],
        tables: vec![Table {
            name: String::new(),
            tag: 1,
            log_size: TABLE_LOG,
            columns: vec![TableColumn::Identity { offset: 0 }],
            index: RowIndex::First { offset: 0 },
            multiplicity: 0,
        }],
        ..Circuit::default()
    };
    let mut inputs = Inputs::new();
    let columns = logs.map(|log_size| backend.column(&inputs.bases(1 << log_size)));
    let challenges = (inputs.extension(), inputs.extension());
    let mut transcript = Transcript::<Blake2s>::new("range checks");
    logup::prove(&mut transcript, backend, &circuit, &columns, challenges).0
}
