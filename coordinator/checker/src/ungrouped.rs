//! Checks the job of a model without layer groups. It has one group, whose piece is the whole proof.
//! Its node draws the seed itself, so the forward result, the commit and the challenge are empty.

use std::marker::PhantomData;

use obelysk_net::engine::{CheckError, GroupChecker, GroupWork, Verdict};
use obelysk_protocol::circuit::segment_count;
use obelysk_protocol::transcript::HashSuite;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::{self, Rejection, VerifyError, VerifyOptions};
use obelysk_runtime::proving::admission::admit;
use obelysk_runtime::proving::hidden::GroupShare;

use crate::error::{reject, results_error, spec_error};
use crate::job::Job;
use crate::memory::segment_peak_bytes;
use crate::permit::check_permit;

/// A job whose model has no layer groups.
pub(super) struct UngroupedJob<S> {
    job: Job,
    suite: PhantomData<S>,
}

impl<S: HashSuite> UngroupedJob<S> {
    pub(super) const fn new(job: Job) -> Self {
        Self {
            job,
            suite: PhantomData,
        }
    }

    /// Verifies a proof as any verifier does, and compares its statement with the job's.
    fn verify(&self, proof: &[u8]) -> Result<(), Rejection> {
        let Job { model, spec } = &self.job;
        let header = Header::read(&mut Reader::new(proof))
            .map_err(|error| VerifyError::Malformed(error.to_string()))?;
        let input = spec.input();
        // An encoder's output is the result of the proof. A decoder's is the job's token lists.
        let has_own_output = self.job.output_channels(self.job.segment_count() - 1) > 0;
        // A verifier also accepts the id that the model had before it could sample.
        let is_for_job = header.model_id == spec.model
            && header.mode == spec.mode
            && header.ids == input.ids
            && header.sequences == input.sequences
            && (has_own_output || header.output == input.output);
        if !is_for_job {
            return Err(VerifyError::Input("the proof is for another job".to_owned()).into());
        }
        let options = VerifyOptions::any_statement()
            .any_masks(true)
            .any_decoding(true)
            .opening(spec.text().cloned());
        verifier::verify(model, proof, &options).map(drop)
    }
}

impl<S: HashSuite> GroupChecker for UngroupedJob<S> {
    fn plan(&self) -> Result<u32, CheckError> {
        let Job { model, spec } = &self.job;
        check_permit(model, spec).or_else(spec_error)?;
        admit::<S>(model, spec)?;
        Ok(1)
    }

    fn peak_bytes(&self) -> Vec<u64> {
        // The prover holds one segment at a time, and computes again what it cannot cache.
        Vec::from_iter(segment_peak_bytes(&self.job).into_iter().max())
    }

    fn share(&self, _: u32) -> Option<Vec<u8>> {
        let segments = 0..segment_count(&self.job.model.descriptor);
        GroupShare::for_group(&self.job.spec, segments).map(|share| share.encode())
    }

    fn is_oversized(&self, work: GroupWork, _: u32, bytes: u64) -> bool {
        // Only the coordinator's limit on all blobs bounds the proof.
        work != GroupWork::Prove && bytes > 0
    }

    fn check(&self, work: GroupWork, group: u32, _: &[&[u8]], _: &[u8], output: &[u8]) -> Verdict {
        match work {
            _ if group > 0 => reject("no such group"),
            GroupWork::Prove => self
                .verify(output)
                .map_or_else(reject, |()| Verdict::Accept),
            _ if output.is_empty() => Verdict::Accept,
            _ => reject("without layer groups, only the prove item has a result"),
        }
    }

    fn challenge(&self, _: &[&[u8]]) -> Result<Vec<u8>, CheckError> {
        Ok(Vec::new())
    }

    /// Verifies the proof again, because an earlier leader may have accepted it.
    fn assemble(&self, _: &[u8], pieces: &[&[u8]]) -> Result<Vec<u8>, CheckError> {
        let [proof] = pieces else {
            return Err(results_error(format!(
                "got {} pieces for one group",
                pieces.len()
            )));
        };
        self.verify(proof).map_err(results_error)?;
        Ok(proof.to_vec())
    }

    fn contested_boundary(&self, _: &[u8], _: &[&[u8]]) -> Option<u32> {
        None
    }
}
