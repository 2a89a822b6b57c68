//! Registers hidden weights with separate trees, and proves segments that have their own opening.

use crate::hiding::{BoundaryValues, Fork, HidingProver, MaskedSegment, Secret, masked_rows};
use crate::job::{Backend, JobError};
use crate::prover::group_tree::GroupTree;
use crate::prover::masked::prove_masked;
use crate::registration::{
    EncodeTask, OracleFile, RegisterError, WeightEncoder, code_shape, open_weight_tree, oracle_path,
};
use obelysk_model::WeightSource;
use obelysk_protocol::circuit::segment_count;
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::{Digest, HashSuite, Seed};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::{ForkSeeds, StatementView};
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::proof::SegmentProof;
use obelysk_protocol::verifier::registered::Registered;
use std::path::Path;

/// Commits to each segment's masked weights in a tree and a file of its own, and returns the roots.
pub(crate) fn commit_separate_trees<S: HashSuite, E: WeightEncoder>(
    encoder: &E,
    registered: &Registered,
    model: &dyn WeightSource,
    secret: &Key,
    dir: &Path,
    progress: &dyn Fn(usize),
) -> Result<Vec<Option<Digest>>, E::Error> {
    let code = code_shape(&registered.descriptor);
    let mut roots = Vec::new();
    for segment in 0..segment_count(&registered.descriptor) {
        let file = OracleFile {
            path: &oracle_path(dir, segment),
            segment,
            stores_codewords: false,
        };
        let root = masked_rows(registered, model, secret, segment)?
            .map(|rows| file.write::<S, E>(encoder, EncodeTask::new(rows, code)));
        roots.push(root.transpose()?);
        progress(segment + 1);
    }
    Ok(roots)
}

/// Returns the single tree of weights in the form of a group's, or `None` for separate trees.
pub(crate) fn trees_to_link(
    registered: &Registered,
    dir: &Path,
) -> Result<Option<Vec<GroupTree>>, RegisterError> {
    let open = || Ok(vec![GroupTree::prune(&open_weight_tree(registered, dir)?)]);
    registered.is_joint().then(open).transpose()
}

impl<B: Backend, K: Secret> HidingProver<'_, B, K> {
    /// Proves a committed segment and returns the proof with the masked values of both boundaries.
    ///
    /// Consumes `committed`, because a second proof would reuse the same one-time pads.
    ///
    /// # Errors
    /// Fails if the weights cannot be read, the witness does not satisfy the claims, too few pads
    /// remain, or the segments of this statement share one opening.
    pub fn prove_segment<S: HashSuite>(
        &self,
        statement: &impl StatementView,
        seed: &Seed,
        segment: usize,
        committed: MaskedSegment<B>,
    ) -> Result<(SegmentProof, BoundaryValues), JobError> {
        if !Mode::from_id(statement.mode()).is_some_and(|mode| self.registered.opens_each(mode)) {
            let reason = "in mode 2 or with joint trees, a segment has no opening of its own";
            return Err(VerifyError::Input(reason.to_owned()).into());
        }
        let fork = self.prove_fork::<S>(statement, ForkSeeds::new(*seed), segment, &committed)?;
        Ok((fork.proof, fork.boundary_values))
    }

    /// Like [`Self::prove_segment`], for a transcript fork that need not start from the seed.
    pub(super) fn prove_fork<S: HashSuite>(
        &self,
        statement: &impl StatementView,
        seeds: ForkSeeds,
        segment: usize,
        committed: &MaskedSegment<B>,
    ) -> Result<Fork<()>, JobError> {
        let mut fork = self.run_fork::<S, _>(statement, seeds, segment, committed, prove_masked)?;
        fork.proof.opening.combined = Some(fork.result);
        Ok(Fork {
            proof: fork.proof,
            boundary_values: fork.boundary_values,
            closing: fork.closing,
            result: (),
        })
    }
}
