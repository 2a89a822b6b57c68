//! Defines the tasks that a client gives a cluster's nodes to register a model.

use obelysk_model::fetch::remote::{FileDigests, WeightsFile};
use obelysk_net::identity::Id;
use serde::{Deserialize, Serialize};

/// The computation that a task asks for. Alongside it, the node receives access data: the JSON of
/// the checkpoint's download links.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TaskSpec {
    /// Hashes a weights file. Input: its [`WeightsFile`]. Output: its [`FileDigests`].
    Digest {
        /// Identifies the file's content, so that a file which has changed is hashed again.
        version: String,
    },
    /// Runs one step for one segment. Inputs: the [`Checkpoint`], the `files`, and then the step's
    /// own inputs.
    Step {
        /// The digest of the plan (the model's shape, the options and the tokenised texts that all
        /// steps share), which a node of another release may compute differently.
        plan: Id<32>,
        /// The names of the checkpoint's small files.
        files: Vec<String>,
        /// The step to run.
        step: Step,
        /// Index of the segment.
        segment: usize,
        /// The largest number of weights in a slice of a layer, unless it is the default.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        slice_weights: Option<u64>,
    },
    /// Builds a part of the joint tree of weights.
    JointTree {
        /// The hash suite of the tree.
        suite: u8,
        /// The part to build.
        step: TreeStep,
    },
    /// Builds a layer group's tree of weights. Inputs: the descriptor, the files of the group's
    /// segments. Output: its [`super::GroupDigests`].
    GroupTree {
        /// The hash suite of the tree.
        suite: u8,
        /// Index of the group's first segment.
        first_segment: usize,
    },
}

/// A step of [`obelysk_model::steps::Steps`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Step {
    /// Scans a segment's activations before quantisation. Input: the residual stream. Outputs: the
    /// next residual stream, and a summary of value ranges and admissible scales.
    Scan,
    /// Quantises a segment and commits to its weights. Inputs: the settings, the residual stream.
    /// Outputs: the description (the segment's part of the descriptor), the segment's file, its
    /// root.
    Quantise {
        /// The hash suite of the root.
        suite: u8,
    },
    /// Like [`Self::Quantise`], without the root: shared trees are built afterwards.
    QuantiseOnly,
    /// Measures how closely the quantised segment follows the float one. Inputs: the description,
    /// the segment's file, the float and integer residual streams. Outputs: the next residual
    /// streams, the statistics.
    Measure,
}

/// The weights files of a checkpoint with their digests. It identifies content only, and names no
/// server.
pub type Checkpoint = Vec<(WeightsFile, FileDigests)>;

/// Number of ranges into which the positions are divided. One range of all segments of a 70B model
/// takes under 3 GB.
pub const RANGES: usize = 16;

/// A task that builds a part of the joint tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TreeStep {
    /// Encodes a segment's weights. Inputs: the descriptor, the segment's file. Outputs: the
    /// segment's digest, then its parts of the leaves in each of the [`RANGES`].
    Parts {
        /// Index of the segment.
        segment: usize,
    },
    /// Hashes one range of leaves. Inputs: each segment's parts in that range. Output: the leaves.
    Leaves,
    /// Hashes the inner nodes. Inputs: the leaves of each range. Outputs: the root, the tree's
    /// file.
    Nodes,
}
