//! Commits public weights to one joint tree, or to a tree for each segment, on this machine.

use super::trees::UngroupedTrees;
use crate::Error;
use crate::host::Host;
use crate::models::home::write_atomic;
use crate::models::manifest::MANIFEST_FILE;
use crate::models::model_folder::REGISTERED_FILE;
use crate::proving::local_prover;
use crate::register::encoder::Encoder;
use crate::register::groups::WeightCommit;
use crate::register::{CommitOptions, Trees, file_digest};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::transcript::{Blake2s, Digest, HashSuite, Poseidon252};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_shard::registration::{Codewords, Committer, JointRegistrar};
use std::path::Path;
use std::time::{Duration, Instant};

/// The least time between two checkpoints. One takes up to 96 bytes for each leaf of the tree.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);

impl UngroupedTrees {
    /// Commits the weights under the hash suite with this id.
    pub(crate) fn commit(self, commit: &WeightCommit<'_>, suite: u8) -> Result<Registered, Error> {
        match (self, suite) {
            (Self::Joint, Poseidon252::ID) => commit_joint_tree::<Poseidon252>(commit),
            (Self::Joint, _) => commit_joint_tree::<Blake2s>(commit),
            (Self::Separate, _) => local_prover::register_with(
                commit.encoder,
                suite,
                commit.model,
                commit.security,
                commit.manifest,
                commit.dest,
                commit.progress,
            ),
        }
    }
}

/// Builds the joint tree, and saves checkpoints from which an interrupted run resumes.
fn commit_joint_tree<S: HashSuite>(commit: &WeightCommit<'_>) -> Result<Registered, Error> {
    let mut registrar = JointRegistrar::<S>::new(commit.model)?;
    let saved = commit.checkpoint.and_then(|path| std::fs::read(path).ok());
    if let Some(segments) = saved.and_then(|saved| registrar.resume(&saved)) {
        commit.host.note(&format!(
            "resumed: {segments} segments were committed already"
        ));
    }
    let mut last_saved = Instant::now();
    while !registrar.is_complete() {
        registrar.commit_next(commit.encoder)?;
        (commit.progress)(registrar.segments_done());
        if let Some(path) = commit.checkpoint
            && last_saved.elapsed() >= CHECKPOINT_INTERVAL
            && let Some(checkpoint) = registrar.checkpoint()
        {
            write_atomic(path, &checkpoint)?;
            last_saved = Instant::now();
        }
    }
    registrar.finish(
        commit.encoder,
        commit.security,
        commit.manifest,
        commit.dest,
    )
}

impl CommitOptions {
    /// Returns these options if a segment can be committed as soon as it is quantised. The row
    /// length of shared trees depends on the finished descriptor, and hidden weights are committed
    /// with a secret, after all segments have been quantised.
    pub(crate) fn while_quantising(self, trees: Trees) -> Option<Self> {
        (trees == Trees::Separate && !self.hidden).then_some(self)
    }
}

/// Writes the registration of a model whose segments were committed while they were quantised.
pub(crate) fn finish_separate_trees(
    host: &dyn Host,
    encoder: &Encoder<'_>,
    descriptor: Descriptor,
    roots: &[Digest],
    commit_options: CommitOptions,
    dest: &Path,
) -> Result<(), Error> {
    host.release_memory();
    let spinner = host.spinner("checking circuits");
    let manifest = file_digest(&dest.join(MANIFEST_FILE))?;
    let security = commit_options
        .security
        .parameters(&descriptor, commit_options.suite)?;
    let registered = Committer::new(commit_options.suite, dest, Codewords::Recomputed)
        .finish_with(encoder, descriptor, roots, manifest);
    spinner.finish();
    let mut registered = registered?;
    registered.security = security;
    // This file is written last, because its presence marks the folder as complete.
    Ok(std::fs::write(
        dest.join(REGISTERED_FILE),
        registered.write(),
    )?)
}
