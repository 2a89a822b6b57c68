//! Commits the weights of an integer model to a joint tree, and saves checkpoints from which an
//! interrupted run resumes.

use super::encoder::Encoder;
use crate::Error;
use crate::host::Host;
use crate::models::home::write_atomic;
use obelysk_model::StoredModel;
use obelysk_protocol::transcript::{Blake2s, Digest, HashSuite, Poseidon252};
use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_shard::registration::JointRegistrar;
use std::path::Path;
use std::time::{Duration, Instant};

/// The least time between two checkpoints. One takes up to 96 bytes for each leaf of the tree.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);

/// A model with public weights that is about to be committed.
pub(super) struct JointCommit<'a> {
    pub host: &'a dyn Host,
    pub encoder: &'a Encoder<'a>,
    pub model: &'a StoredModel,
    /// The layer groups, or `None` for one tree of all weights.
    pub groups: Option<&'a Groups>,
    pub security: SecurityParams,
    pub manifest: Digest,
    /// The folder that receives the trees.
    pub dest: &'a Path,
    /// The file of the checkpoint, to which each group adds an extension. These files must be
    /// removed whenever the weights change.
    pub checkpoint: Option<&'a Path>,
}

impl JointCommit<'_> {
    /// Commits the weights under the hash suite with this id. `progress` is called with the number
    /// of finished segments.
    pub fn run(&self, suite: u8, progress: &dyn Fn(usize)) -> Result<Registered, Error> {
        match suite {
            Poseidon252::ID => self.run_with::<Poseidon252>(progress),
            _ => self.run_with::<Blake2s>(progress),
        }
    }

    fn run_with<S: HashSuite>(&self, progress: &dyn Fn(usize)) -> Result<Registered, Error> {
        if let Some(groups) = self.groups {
            return self.run_groups::<S>(groups, progress);
        }
        let mut registrar = JointRegistrar::<S>::new(self.model)?;
        let saved = self.checkpoint.and_then(|path| std::fs::read(path).ok());
        if let Some(segments) = saved.and_then(|saved| registrar.resume(&saved)) {
            self.host.note(&format!(
                "resumed: {segments} segments were committed already"
            ));
        }
        let mut last_saved = Instant::now();
        while !registrar.is_complete() {
            registrar.commit_next(self.encoder)?;
            progress(registrar.segments_done());
            if let Some(path) = self.checkpoint
                && last_saved.elapsed() >= CHECKPOINT_INTERVAL
                && let Some(checkpoint) = registrar.checkpoint()
            {
                write_atomic(path, &checkpoint)?;
                last_saved = Instant::now();
            }
        }
        registrar.finish(self.encoder, self.security, self.manifest, self.dest)
    }
}
