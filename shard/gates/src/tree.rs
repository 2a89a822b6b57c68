//! Runs all steps of a [`Tree`] in one process: proves them, or derives their keys.

use crate::{GateProof, derive_key};
use obelysk_gates::compressed::{CompressedProof, Tree, TreeStep};
use obelysk_gates::{GateError, Key, Recording};
use obelysk_protocol::transcript::Blake2s;
use obelysk_shard::job::Backend;

/// Receives each step before it begins.
pub type Progress<'a> = dyn Fn(&TreeStep) + 'a;

/// Records a step. A prover consumes the recording, so a second attempt needs another.
pub type Recorder<'a> = dyn Fn() -> Result<Recording, GateError> + 'a;

/// Proves a tree, given the bytes of each group. `prove` proves the step with the given index. Also returns
/// the key of each step.
///
/// # Errors
/// [`GateError`] if a group has too few bits of security, or too many gates.
pub fn compress(
    tree: &Tree<'_>,
    groups: &[Vec<u8>],
    progress: &Progress<'_>,
    prove: impl Fn(usize, &Recorder<'_>) -> Result<GateProof, GateError>,
) -> Result<(CompressedProof, Vec<Key>), GateError> {
    let mut keys = Vec::new();
    let mut proofs: Vec<Vec<u8>> = Vec::new();
    for step in tree.steps() {
        progress(step);
        let inputs: Vec<&[u8]> = match step.children[..] {
            [] => vec![&groups[step.groups.start]],
            _ => step
                .children
                .iter()
                .map(|&child| &proofs[child][..])
                .collect(),
        };
        let proof = prove(keys.len(), &|| tree.record(&keys, &inputs))?;
        keys.push(proof.key);
        if tree.is_complete(&keys) {
            return Ok((
                CompressedProof::new(tree.statement(), &proof.key, proof.bytes),
                keys,
            ));
        }
        proofs.push(proof.bytes);
    }
    Err(GateError::TooLarge)
}

/// Derives the keys of a tree, given the keys of some first steps, and those of the next leaves.
///
/// # Errors
/// As [`compress`].
pub fn derive_later_keys<B: Backend>(
    backend: &B,
    tree: &Tree<'_>,
    mut keys: Vec<Key>,
    leaves: Vec<Key>,
    progress: &Progress<'_>,
) -> Result<Vec<Key>, GateError> {
    let mut leaves = leaves.into_iter();
    for step in tree.steps().iter().skip(keys.len()) {
        progress(step);
        keys.push(
            match step.children.is_empty().then(|| leaves.next()).flatten() {
                Some(key) => key,
                None => derive_key::<Blake2s, B>(backend, &tree.record(&keys, &[])?),
            },
        );
        if tree.is_complete(&keys) {
            return Ok(keys);
        }
    }
    Err(GateError::TooLarge)
}
