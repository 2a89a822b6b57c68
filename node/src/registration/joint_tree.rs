//! The tasks that build a registration's joint tree of weights. A leaf covers one position of all
//! segments, so the work is first divided by segment and then by range of positions. No machine
//! handles more than one segment, or one range of all segments.

use std::path::{Path, PathBuf};

use obelysk_net::service::tasks::TaskFailure;
use obelysk_protocol::circuit::encode::decode;
use obelysk_protocol::transcript::{Blake2s, Digest, HashSuite, Poseidon252};
use obelysk_shard::kernels::LeafParts;
use obelysk_shard::prover::joint_tree::{JointTree, JointTreeBuilder};
use obelysk_shard::registration::{
    EncodeTask, WEIGHT_TREE_FILE, WeightEncoder as _, code_shape, weight_stack,
};

use super::{
    RANGES, TreeStep, load_weights, node_failure, read_file, release_memory, release_mismatch,
    write_file,
};
use obelysk_runtime::register::encoder::Encoder;

/// Computes the task, and returns its output files in `scratch`.
pub(super) fn run(
    step: TreeStep,
    suite: u8,
    encoder: &Encoder<'_>,
    inputs: &[PathBuf],
    scratch: &Path,
) -> Result<Vec<PathBuf>, TaskFailure> {
    match suite {
        Blake2s::ID => run_with::<Blake2s>(step, encoder, inputs, scratch),
        Poseidon252::ID => run_with::<Poseidon252>(step, encoder, inputs, scratch),
        _ => Err(release_mismatch()),
    }
}

fn run_with<S: HashSuite>(
    step: TreeStep,
    encoder: &Encoder<'_>,
    inputs: &[PathBuf],
    scratch: &Path,
) -> Result<Vec<PathBuf>, TaskFailure> {
    match (step, inputs) {
        (TreeStep::Parts { segment }, [descriptor, weights]) => {
            let descriptor = decode(&read_file(descriptor)?).map_err(node_failure)?;
            let weights = load_weights(weights, segment, scratch)?;
            let stack = weight_stack(&descriptor, &weights.matrices);
            drop(weights);
            release_memory();
            let task = EncodeTask::new(stack, code_shape(&descriptor));
            let parts = encoder.weight_parts::<S>(task).map_err(node_failure)?;
            write_ranges::<S>(&parts, scratch)
        }
        (TreeStep::Leaves, [_, ..]) => {
            let leaves = hash_leaves::<S>(inputs)?;
            Ok(vec![write_file(scratch, "leaves", leaves.as_flattened())?])
        }
        (TreeStep::Nodes, _) if inputs.len() == RANGES => {
            let mut leaves = Vec::new();
            for range in inputs {
                leaves.extend(read_digests(range)?);
            }
            let tree = JointTree::from_leaves::<S>(leaves).ok_or_else(release_mismatch)?;
            let path = scratch.join(WEIGHT_TREE_FILE);
            tree.write(&path).map_err(node_failure)?;
            Ok(vec![write_file(scratch, "root", &tree.root())?, path])
        }
        _ => Err(release_mismatch()),
    }
}

/// Writes a segment's digest, and then its parts in each range.
fn write_ranges<S: HashSuite>(
    parts: &LeafParts,
    scratch: &Path,
) -> Result<Vec<PathBuf>, TaskFailure> {
    let length = parts.positions() / RANGES;
    let mut outputs = vec![write_file(scratch, "digest", &parts.digest())?];
    for range in 0..RANGES {
        let positions = range * length..(range + 1) * length;
        let digests: Vec<Digest> = positions.map(|at| parts.part::<S>(at)).collect();
        let name = format!("range-{range}");
        outputs.push(write_file(scratch, &name, digests.as_flattened())?);
    }
    Ok(outputs)
}

/// Returns the leaves of one range, with one segment's parts in memory at a time.
fn hash_leaves<S: HashSuite>(segments: &[PathBuf]) -> Result<Vec<Digest>, TaskFailure> {
    let mut parts = read_digests(&segments[0])?;
    let length = parts.len();
    let mut builder = JointTreeBuilder::new::<S>(length.ilog2(), segments.len());
    for next in &segments[1..] {
        builder.push(LeafParts::from_digests(parts));
        parts = read_digests(next)?;
        if parts.len() != length {
            return Err(release_mismatch());
        }
    }
    builder.push(LeafParts::from_digests(parts));
    let subtree = builder.finish();
    Ok((0..length).map(|at| subtree.leaf(at)).collect())
}

/// Reads a file of digests, whose number must be a power of two.
fn read_digests(path: &Path) -> Result<Vec<Digest>, TaskFailure> {
    match read_file(path)?.as_chunks() {
        (digests, []) if digests.len().is_power_of_two() => Ok(digests.to_vec()),
        _ => Err(release_mismatch()),
    }
}
