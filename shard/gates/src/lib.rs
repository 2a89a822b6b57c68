//! Proves gate circuits with the kernels that prove layers, on a CPU or a GPU. It mirrors
//! [`obelysk_gates::verifier`].
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.
#![forbid(unsafe_code)]

mod columns;
#[cfg(test)]
mod golden_tests;
#[cfg(test)]
mod tests;
pub mod tree;
pub mod workload;
mod wrap;

pub use columns::fixed as fixed_columns;
pub use wrap::prove_wrap;

use obelysk_gates::circuit::{GateCircuit, words_of};
use obelysk_gates::verifier::BUS_GRINDING_BITS;
use obelysk_gates::{GateError, Key, Recording};
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::final_sumcheck::value_rows;
use obelysk_protocol::verifier::proof::write_claims;
use obelysk_shard::job::{Backend, BackendGrinder};
use obelysk_shard::kernels::proof::{ProofKernels, Weights};
use obelysk_shard::prover::commitment::CommittedValues;
use obelysk_shard::prover::opening::{self, OpeningInput};
use obelysk_shard::prover::segment;
use tracing::info_span;

/// A proof, with the key under which it verifies.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct GateProof {
    /// The computation's key. A verifier must [derive](derive_key) its own.
    pub key: Key,
    /// The proof.
    pub bytes: Vec<u8>,
}

/// Returns the key of a computation. Its hints do not matter.
pub fn derive_key<S: HashSuite, B: Backend>(backend: &B, recording: &Recording) -> Key {
    let circuit = GateCircuit::new(recording.shape(), recording.output());
    let [_, layout] = circuit.stacks();
    let fixed = Stack::commit::<S>(backend, &circuit, &layout, columns::fixed(recording));
    Key::new(recording.shape(), fixed.commitment.root())
}

/// Proves a computation.
///
/// # Errors
/// [`GateError::Unsatisfied`] if its hints fail one of its checks.
pub fn prove<S: HashSuite, B: Backend>(
    backend: &B,
    recording: Recording,
) -> Result<GateProof, GateError> {
    prove_with_level::<S, B>(backend, recording, None)
}

/// Like [`prove`], for a caller that may know a level of the fixed columns' Merkle tree.
fn prove_with_level<S: HashSuite, B: Backend>(
    backend: &B,
    recording: Recording,
    fixed_level: Option<&[Digest]>,
) -> Result<GateProof, GateError> {
    if let Some(gate) = recording.failed_gate() {
        return Err(GateError::Unsatisfied(gate));
    }
    let shape = recording.shape();
    let output = *recording.output();
    let circuit = GateCircuit::new(shape, &output);
    let [witness_layout, fixed_layout] = circuit.stacks();
    let fixed = info_span!("key").in_scope(|| {
        let columns = columns::fixed(&recording);
        Stack::new::<S>(backend, &circuit, &fixed_layout, columns, fixed_level)
    });
    let witness = info_span!("witness").in_scope(|| columns::witness(&recording));
    drop(recording);
    let witness = info_span!("encode")
        .in_scope(|| Stack::commit::<S>(backend, &circuit, &witness_layout, witness));
    let key = Key::new(shape, fixed.commitment.root());
    let bytes = prove_stacks::<S, B>(backend, &circuit, &key, &output, witness, fixed)?;
    Ok(GateProof { key, bytes })
}

/// Columns in the backend's memory, and the commitment to them.
struct Stack<B: Backend> {
    columns: Vec<<B as ProofKernels>::Base>,
    commitment: CommittedValues<B>,
}

impl<B: Backend> Stack<B> {
    /// Commits to one of [`GateCircuit::stacks`]. The codewords are four times as large as the
    /// columns, so the queries compute their symbols again, and the tree's lowest levels too.
    fn commit<S: HashSuite>(
        backend: &B,
        circuit: &GateCircuit,
        layout: &Circuit,
        columns: Vec<Vec<M31>>,
    ) -> Self {
        Self::new::<S>(backend, circuit, layout, columns, None)
    }

    /// Like [`Self::commit`], but hashes no leaf if a level of the tree is known.
    fn new<S: HashSuite>(
        backend: &B,
        circuit: &GateCircuit,
        layout: &Circuit,
        columns: Vec<Vec<M31>>,
        known_level: Option<&[Digest]>,
    ) -> Self {
        let code = opening::code_shape(&circuit.params());
        let rows = value_rows(layout, code.h as usize);
        let (offsets, _) = layout.stack();
        let buffers = backend.laid(columns, &offsets, rows << code.h);
        Self {
            columns: buffers.columns,
            commitment: match known_level {
                Some(level) => {
                    CommittedValues::with_known_level::<S>(code, buffers.rows, rows, level)
                }
                None => CommittedValues::pruned::<S>(backend, code, buffers.rows, rows, false),
            },
        }
    }
}

fn prove_stacks<S: HashSuite, B: Backend>(
    backend: &B,
    circuit: &GateCircuit,
    key: &Key,
    output: &Digest,
    witness: Stack<B>,
    fixed: Stack<B>,
) -> Result<Vec<u8>, GateError> {
    let commitments = [witness.commitment, fixed.commitment];
    let roots = commitments.each_ref().map(CommittedValues::root);

    // Step 1.
    let transcript = &mut key.transcript::<S>(&words_of(output), &roots[0]);
    let mut proof = roots[0].to_vec();
    proof.extend(opening::grind(backend, transcript, BUS_GRINDING_BITS).to_le_bytes());

    // Step 2.
    let columns: Vec<_> = witness.columns.into_iter().chain(fixed.columns).collect();
    let (claims, pending) = segment::prove(
        transcript,
        backend,
        &circuit.segment_input(),
        &columns,
        Weights::Rows(&[]),
        &BackendGrinder::new(backend),
    )?;
    write_claims(&claims, &mut proof);

    // Step 3.
    let _span = info_span!("open").entered();
    let (r, _) = pending.claims.values;
    let oracles = circuit.stack_claims(roots, &r, &claims.last.columns)?;
    let inputs: Vec<_> = (commitments.iter().zip(oracles))
        .map(|(commitment, oracle)| OpeningInput {
            oracle: commitment,
            claim: oracle.claim,
            partials: None,
        })
        .collect();
    opening::prove(backend, transcript, &circuit.params(), &inputs)?.write(&mut proof);
    Ok(proof)
}
