//! Has a cluster's nodes commit a model's weights to one joint tree, or to a tree for each segment.
//! This process receives only roots and digests.

use super::trees::UngroupedTrees;
use crate::Error;
use crate::register::Trees;
use crate::register::on_cluster::driver::Driver;
use crate::register::on_cluster::invalid_output;
use crate::register::tasks::{RANGES, Step, TaskSpec, TreeStep};
use obelysk_net::models::{ModelFile, WEIGHT_TREE_FILE};
use obelysk_net::service::task_jobs::{self, Input};
use obelysk_net::service::tasks::Blob;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::encode::encode;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_shard::registration::{Codewords, committed_bytes_of, weight_tree_bytes};

const DIGEST_BYTES: u64 = size_of::<Digest>() as u64;
/// A joint tree and a copy of its leaves are as large as this many segments' parts.
const TREE_PARTS: u64 = 3;
/// The index of a separate tree's root among the outputs of [`Step::Quantise`].
const ROOT_OUTPUT: usize = 2;

impl UngroupedTrees {
    /// Returns the trees of a registration, unless they are layer groups.
    pub(crate) fn of(registered: &Registered) -> Option<Self> {
        Trees::of(registered).ungrouped()
    }

    /// Returns the step that quantises a segment. With separate trees, it also commits it.
    pub(crate) const fn quantise_step(self, suite: u8) -> Step {
        match self {
            Self::Joint => Step::QuantiseOnly,
            Self::Separate => Step::Quantise { suite },
        }
    }

    /// Estimates the bytes that these trees leave in the coordinator's store. `part_bytes` is the
    /// size of one segment's parts of the leaves.
    pub(crate) fn store_bytes(self, segments: usize, part_bytes: u64) -> u64 {
        match self {
            Self::Joint => (segments as u64 + TREE_PARTS) * part_bytes,
            Self::Separate => 0,
        }
    }

    /// Estimates the disk space that committing adds to the task of a segment with this many bytes
    /// of weights.
    pub(crate) fn task_bytes(
        self,
        descriptor: &Descriptor,
        segments: usize,
        part_bytes: u64,
        weight_bytes: u64,
    ) -> u64 {
        match self {
            Self::Joint => part_bytes * TREE_PARTS.max(segments.div_ceil(RANGES) as u64 + 1),
            Self::Separate => {
                // Each 16-bit weight takes two bytes.
                let weights = (weight_bytes / 2) as usize;
                committed_bytes_of(descriptor, Codewords::Recomputed, weights)
            }
        }
    }

    /// Fills in the roots of a blank registration, and returns it with the file of its joint tree.
    /// `weights` are the segments' files, and `quantised` all outputs of their quantising steps.
    pub(crate) fn commit_on_nodes(
        self,
        driver: &mut Driver<'_>,
        suite: u8,
        mut registered: Registered,
        weights: &[Blob],
        quantised: &[Vec<Blob>],
    ) -> Result<(Registered, Option<ModelFile>), Error> {
        match self {
            Self::Joint => {
                let tree = build_joint_tree(driver, suite, &registered.descriptor, weights)?;
                let registered = registered
                    .with_joint_root(tree.root)
                    .with_segment_digests(tree.segment_digests.into_iter().map(Some).collect());
                let file = ModelFile {
                    name: WEIGHT_TREE_FILE.to_owned(),
                    blob: tree.file.into(),
                };
                Ok((registered, Some(file)))
            }
            Self::Separate => {
                registered.roots = quantised
                    .iter()
                    .map(|outputs| download_digest(driver, outputs[ROOT_OUTPUT]).map(Some))
                    .collect::<Result<_, _>>()?;
                Ok((registered, None))
            }
        }
    }
}

/// A joint tree in the coordinator's store.
struct WeightTree {
    root: Digest,
    /// The digest of each segment's parts of the leaves.
    segment_digests: Vec<Digest>,
    file: Blob,
}

/// Builds the tree of a model whose segments' files are `weights`.
fn build_joint_tree(
    driver: &mut Driver<'_>,
    suite: u8,
    descriptor: &Descriptor,
    weights: &[Blob],
) -> Result<WeightTree, Error> {
    let task = |label: String, step, inputs, output_count| {
        Ok::<_, Error>(task_jobs::Step {
            label,
            spec: serde_json::to_string(&TaskSpec::JointTree { suite, step })?,
            inputs,
            output_count,
            max_output_bytes: weight_tree_bytes(descriptor) + DIGEST_BYTES,
            segment: None,
        })
    };
    let output = |task, index| Input::Output { step: task, index };
    let descriptor_input = driver.add_input(encode(descriptor));
    let segments = weights.len();
    let mut tasks = Vec::new();
    for (segment, &file) in weights.iter().enumerate() {
        let label = format!("encoding segment {segment}");
        let inputs = vec![descriptor_input, Input::Blob(file)];
        tasks.push(task(
            label,
            TreeStep::Parts { segment },
            inputs,
            1 + RANGES,
        )?);
    }
    for range in 0..RANGES {
        let label = format!("hashing range {range} of the tree's leaves");
        let inputs = (0..segments).map(|segment| output(segment, 1 + range));
        tasks.push(task(label, TreeStep::Leaves, inputs.collect(), 1)?);
    }
    let label = "hashing the tree's inner nodes".to_owned();
    let inputs = (0..RANGES).map(|range| output(segments + range, 0));
    tasks.push(task(label, TreeStep::Nodes, inputs.collect(), 2)?);
    let outputs = driver.run("committing weights", &tasks)?;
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

/// Downloads an output that is one digest.
fn download_digest(driver: &mut Driver<'_>, output: Blob) -> Result<Digest, Error> {
    Digest::try_from(driver.download(output)?).map_err(|_| invalid_output("a root"))
}
