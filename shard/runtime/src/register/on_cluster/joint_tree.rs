//! Has the nodes build a registration's joint tree of weights from the quantised segments. This
//! process receives only the root and one digest per segment.

use super::driver::{Driver, Input, Job};
use super::pipeline::download_digest;
use crate::Error;
use crate::register::tasks::{RANGES, TaskSpec, TreeStep};
use obelysk_net::service::tasks::Blob;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::encode::encode;
use obelysk_protocol::transcript::Digest;
use obelysk_shard::registration::{code_shape, weight_tree_bytes};

const DIGEST_BYTES: u64 = size_of::<Digest>() as u64;

/// A joint tree in the coordinator's store.
pub struct WeightTree {
    pub root: Digest,
    /// The digest of each segment's parts of the leaves.
    pub segment_digests: Vec<Digest>,
    pub file: Blob,
}

/// Returns the size of one segment's parts, which is also the size of all leaves.
pub fn part_bytes(descriptor: &Descriptor) -> u64 {
    DIGEST_BYTES << code_shape(descriptor).log_n()
}

/// Builds the tree of a model whose segments' files are `weights`.
pub fn build(
    driver: &mut Driver<'_>,
    suite: u8,
    descriptor: &Descriptor,
    weights: &[Blob],
) -> Result<WeightTree, Error> {
    let job = |label: String, step, inputs, output_count| {
        Ok::<_, Error>(Job {
            label,
            spec: serde_json::to_string(&TaskSpec::JointTree { suite, step })?,
            inputs,
            output_count,
            max_output_bytes: weight_tree_bytes(descriptor) + DIGEST_BYTES,
            segment: None,
        })
    };
    let output = |job, index| Input::Output { job, index };
    let descriptor_input = driver.add_input(encode(descriptor));
    let segments = weights.len();
    let mut jobs = Vec::new();
    for (segment, &file) in weights.iter().enumerate() {
        let label = format!("encoding segment {segment}");
        let inputs = vec![descriptor_input, Input::Blob(file)];
        jobs.push(job(label, TreeStep::Parts { segment }, inputs, 1 + RANGES)?);
    }
    for range in 0..RANGES {
        let label = format!("hashing range {range} of the tree's leaves");
        let inputs = (0..segments).map(|segment| output(segment, 1 + range));
        jobs.push(job(label, TreeStep::Leaves, inputs.collect(), 1)?);
    }
    let label = "hashing the tree's inner nodes".to_owned();
    let inputs = (0..RANGES).map(|range| output(segments + range, 0));
    jobs.push(job(label, TreeStep::Nodes, inputs.collect(), 2)?);
    let outputs = driver.run("committing weights", &jobs)?;
    let segment_digests = outputs[..segments]
        .iter()
        .map(|outputs| download_digest(driver, outputs[0]))
        .collect::<Result<_, _>>()?;
    let tree = &outputs[segments + RANGES];
    Ok(WeightTree {
        root: download_digest(driver, tree[0])?,
        segment_digests,
        file: tree[1],
    })
}
