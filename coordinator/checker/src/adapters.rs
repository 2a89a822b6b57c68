//! Implements the released [`Checker`] trait. Its methods for a job pass one with layer groups on
//! to the [`GroupChecker`], and any other to `earlier_formats`.

use std::sync::{Arc, PoisonError};

use obelysk_node::calibration;
use obelysk_node::engine::{
    CheckError, Checker, GroupChecker, GroupWork, JoinOutcome, JointStep, LoadPart, Pieces, Trial,
    Verdict, WorkKind,
};
use obelysk_node::hidden::Share;
use obelysk_node::job_bytes::{JobSpec, Permit};
use obelysk_node::service::task_jobs::CompressionPlan;
use obelysk_protocol::circuit::{PublicInput, segment_count};
use obelysk_protocol::transcript::HashSuite;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::wire::BlobRef;
use obelysk_shard::job::Backend;

use crate::earlier_formats::StepBlobs;
use crate::error::{reject, results_error};
use crate::memory::segment_peak_bytes;
use crate::{Format, ProofChecker};

impl<S: HashSuite, B: Backend + 'static> Checker for ProofChecker<S, B> {
    fn plan_compression(&self, spec: &[u8]) -> Result<CompressionPlan, String> {
        obelysk_node::plan_compression(spec)
    }

    fn groups(&self, spec: &[u8]) -> Option<Box<dyn GroupChecker + '_>> {
        match self.format_of(spec).ok()? {
            Format::Groups(job) => Some(Box::new(job)),
            Format::Earlier(_) => None,
        }
    }

    fn knows(&self, spec: &[u8]) -> Result<(), CheckError> {
        self.decode_job(spec).map(|_| ())
    }

    fn lacks(&self, model: &[u8; 32]) -> bool {
        !self.models().contains_key(model)
    }

    fn learn(&self, model: &[u8; 32], registration: &[u8]) -> bool {
        let matches_id = |registered: &Registered| {
            registered.suite() == S::ID && registered.model_id::<S>() == *model
        };
        let Some(registered) = Registered::read(registration).ok().filter(matches_id) else {
            return false;
        };
        self.models
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .entry(*model)
            .or_insert_with(|| Arc::new(registered));
        true
    }

    fn registration(&self, model: &[u8; 32]) -> Option<Arc<Registered>> {
        self.models()
            .get(model)
            .filter(|_| self.calibration_model != Some(*model))
            .cloned()
    }

    fn public_input(&self, model: &[u8; 32], spec: &[u8]) -> Option<PublicInput> {
        self.decode_job(spec)
            .ok()
            .filter(|job| job.spec.own.model == *model)
            .map(|job| job.spec.own.input())
    }

    fn ticket(&self, spec: &[u8]) -> Option<[u8; 32]> {
        JobSpec::decode(spec)
            .ok()?
            .permit
            .as_ref()
            .map(Permit::ticket)
    }

    /// Returns whether a job's specification may have to be divided, so that each node sees only
    /// its segment's share. That is so for a model with hidden weights. Also returns `true` for a
    /// model that is not known yet, as happens on a leader that has just started.
    fn divides(&self, model: &[u8; 32]) -> bool {
        self.models()
            .get(model)
            .is_none_or(|model| model.epoch.is_some())
    }

    /// Returns a job for calibrating a new node, a different one for each `number`.
    fn trial(&self, number: u64) -> Option<Trial> {
        let model = self.calibration_model?;
        let segments = segment_count(&self.models().get(&model)?.descriptor);
        let spec = calibration::spec(model, number).encode();
        Some(Trial {
            model,
            spec,
            segments: u32::try_from(segments).ok()?,
        })
    }

    fn segments(&self, spec: &[u8]) -> Result<u32, CheckError> {
        match self.format_of(spec)? {
            Format::Groups(job) => job.plan(),
            Format::Earlier(job) => self.plan_segments(&job),
        }
    }

    fn peak_bytes(&self, spec: &[u8]) -> Vec<u64> {
        match self.format_of(spec) {
            Ok(Format::Groups(job)) => job.peak_bytes(),
            Ok(Format::Earlier(job)) => segment_peak_bytes(&job),
            Err(_) => Vec::new(),
        }
    }

    fn share(&self, spec: &[u8], segment: u32) -> Option<Vec<u8>> {
        match self.groups(spec) {
            Some(job) => job.share(segment),
            None => Share::for_segment(&JobSpec::decode(spec).ok()?, segment)
                .map(|share| share.encode()),
        }
    }

    fn check(
        &self,
        spec: &[u8],
        kind: WorkKind,
        segment: u32,
        inputs: &[&[u8]],
        public_input: &[u8],
        output: &[u8],
    ) -> Verdict {
        match self.format_of(spec) {
            Ok(Format::Groups(job)) => match GroupWork::from_kind(kind) {
                Some(work) => job.check(work, segment, inputs, public_input, output),
                None if job.group(segment).is_none() => reject("no such group"),
                // The replicated log has an empty open result for every group.
                None if kind == WorkKind::Open && output.is_empty() => Verdict::Accept,
                None => reject("a group's opening is part of its piece"),
            },
            Ok(Format::Earlier(job)) => {
                let blobs = StepBlobs {
                    public_input,
                    output,
                };
                let outcome = self.check_segment(&job, kind, segment as usize, inputs, blobs);
                outcome.err().unwrap_or(Verdict::Accept)
            }
            Err(error) => reject(error),
        }
    }

    fn ignores_state_before(&self, kind: WorkKind) -> bool {
        matches!(kind, WorkKind::Forward | WorkKind::Open | WorkKind::Joint)
    }

    fn challenge(&self, spec: &[u8], commits: &[&[u8]]) -> Result<Vec<u8>, CheckError> {
        self.challenge_streamed(spec, commits.len(), &|segment| copy_of(commits, segment))
    }

    fn challenge_streamed(
        &self,
        spec: &[u8],
        count: usize,
        load: &LoadPart<'_>,
    ) -> Result<Vec<u8>, CheckError> {
        match self.format_of(spec)? {
            Format::Groups(job) => {
                let commits = (0..count).map(load).collect::<Result<Vec<_>, _>>()?;
                let commits: Vec<&[u8]> = commits.iter().map(|commit| commit.as_slice()).collect();
                job.challenge(&commits)
            }
            Format::Earlier(job) => self.challenge_segments(&job, count, load),
        }
    }

    fn finish(&self, spec: &[u8], results: Pieces<'_>) -> Result<Vec<u8>, CheckError> {
        match self.format_of(spec)? {
            Format::Groups(job) => job.assemble(results.challenge, results.proves),
            Format::Earlier(job) => self.finish_segments(&job, results),
        }
    }

    fn join(
        &self,
        spec: &[u8],
        results: Pieces<'_>,
        step: &[u8],
        parts: &[&[u8]],
    ) -> Result<JoinOutcome, CheckError> {
        let blob_refs: Vec<BlobRef> = parts.iter().map(|part| BlobRef::of(part)).collect();
        let load_part = |segment| copy_of(parts, segment);
        let load_commit = |segment| copy_of(results.commits, segment);
        self.join_loading_commits(spec, results, step, &blob_refs, &load_part, &load_commit)
    }

    fn join_loading_commits(
        &self,
        spec: &[u8],
        results: Pieces<'_>,
        step: &[u8],
        parts: &[BlobRef],
        load_part: &LoadPart<'_>,
        load_commit: &LoadPart<'_>,
    ) -> Result<JoinOutcome, CheckError> {
        match self.format_of(spec)? {
            Format::Groups(job) => job
                .assemble(results.challenge, results.proves)
                .map(JoinOutcome::Proof),
            Format::Earlier(job) => {
                let step = JointStep::new(step, parts, load_part, load_commit);
                self.join_segments(&job, results, &step)
            }
        }
    }
}

/// Loads a segment's result from a list of all results.
fn copy_of(results: &[&[u8]], segment: usize) -> Result<Arc<Vec<u8>>, CheckError> {
    let result = results.get(segment).map(|result| Arc::new(result.to_vec()));
    result.ok_or_else(|| results_error("a segment is missing"))
}
