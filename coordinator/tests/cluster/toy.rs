//! A toy stand-in for the prover. Every result is a hash of its inputs, so tests can tell correct
//! results from wrong ones without real proving. `toy_groups` defines those results.

use std::sync::Arc;

use crate::toy_groups::{GroupJob, REGISTRATION};
use obelysk_coordinator::core::{Input, JobId};
use obelysk_net::engine::{
    CheckError, Checker, Engine, EngineError, GroupChecker, GroupWork, Verdict, WorkKind,
    WorkOutput, WorkRequest,
};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_wire::BlobRef;

pub const MODEL: [u8; 32] = [7; 32];
/// Begins the failure of a simulated assembly, and is followed by the contested group.
const CONTESTED: &str = "the pieces disagree before group ";

pub fn hash(parts: &[&[u8]]) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new();
    for part in parts {
        hasher
            .update(&(part.len() as u64).to_le_bytes())
            .update(part);
    }
    hasher.finalize().into()
}

/// Builds a job specification: the number of layer groups in four bytes, followed by a seed that stands
/// for the input.
pub fn spec(groups: u32, seed: u64) -> Vec<u8> {
    [&groups.to_le_bytes()[..], &seed.to_le_bytes()[..]].concat()
}

/// Returns a job's number of groups.
pub fn item_count(spec: &[u8]) -> Result<u32, CheckError> {
    let count = spec.first_chunk().map(|bytes| u32::from_le_bytes(*bytes));
    let valid = count.filter(|count| (1..=64).contains(count));
    valid.ok_or_else(|| CheckError::Spec("1 to 64 groups".to_owned()))
}

pub fn forward(spec: &[u8], group: u32, input_boundary: &[u8], size: usize) -> Vec<u8> {
    let seed = hash(&[b"forward", spec, &group.to_le_bytes(), input_boundary]);
    let mut boundary = seed.repeat(size.div_ceil(seed.len()));
    boundary.truncate(size);
    boundary
}

/// Computes the honest result of a work item. Returns an error if the inputs cannot be correct.
pub fn compute(
    kind: WorkKind,
    spec: &[u8],
    group: u32,
    inputs: &[&[u8]],
    extra: &[u8],
    size: usize,
) -> Result<Vec<u8>, EngineError> {
    Toy { size }
        .group_job(spec)
        .compute(kind, group, inputs, extra, None)
}

/// Returns the proof that a fault-free run produces.
pub fn expected_proof(spec: &[u8], size: usize) -> Vec<u8> {
    Toy { size }.group_job(spec).expected_proof()
}

/// An honest engine with boundaries of `size` bytes.
#[derive(Debug, Clone, Copy)]
pub struct Toy {
    pub size: usize,
}

impl Engine for Toy {
    fn models(&self) -> Vec<[u8; 32]> {
        vec![MODEL]
    }

    fn run(
        &self,
        request: &WorkRequest,
        inputs: &[Vec<u8>],
        progress: &dyn Fn(u32),
    ) -> Result<WorkOutput, EngineError> {
        progress(500);
        let inputs: Vec<&[u8]> = inputs.iter().map(Vec::as_slice).collect();
        let WorkRequest {
            kind,
            group,
            spec,
            extra,
            ..
        } = request;
        let blob = compute(*kind, spec, *group, &inputs, extra, self.size)?;
        Ok(WorkOutput {
            blob,
            core_us: 10,
            peak_bytes: 1000 + u64::from(*group),
        })
    }
}

impl Checker for Toy {
    fn job(&self, spec: &[u8]) -> Result<Box<dyn GroupChecker + '_>, CheckError> {
        Ok(Box::new(self.group_job(spec)))
    }

    fn registration(&self, model: &[u8; 32]) -> Option<Arc<Registered>> {
        (*model == MODEL).then(|| REGISTRATION.clone())
    }
}

impl Toy {
    /// Returns the job of a specification.
    pub fn group_job(self, spec: &[u8]) -> GroupJob {
        GroupJob {
            toy: self,
            spec: spec.to_vec(),
        }
    }

    /// Checks the result of one of a job's items.
    pub fn check(
        self,
        spec: &[u8],
        kind: WorkKind,
        group: u32,
        boundaries: &[&[u8]],
        challenge: &[u8],
        output: &[u8],
    ) -> Verdict {
        let work = GroupWork::from_kind(kind).expect("an item of a group");
        self.group_job(spec)
            .check(work, group, boundaries, challenge, output)
    }

    /// Derives a job's challenge.
    pub fn challenge(self, spec: &[u8], commits: &[&[u8]]) -> Result<Vec<u8>, CheckError> {
        self.group_job(spec).challenge(commits)
    }
}

pub fn toy() -> Arc<Toy> {
    Arc::new(Toy { size: 64 })
}

/// Assembles a proof as a coordinator does, and returns the scheduler's input. `store_blob` stores the
/// proof.
pub fn join_results(
    job: JobId,
    spec: &[u8],
    pieces: &[Vec<u8>],
    challenge: &[u8],
    store_blob: impl FnOnce(Vec<u8>) -> BlobRef,
) -> Input {
    let pieces: Vec<&[u8]> = pieces.iter().map(Vec::as_slice).collect();
    let groups = toy().group_job(spec);
    let result = groups
        .assemble(challenge, &pieces)
        .map(store_blob)
        .map_err(|error| {
            let contested = groups.contested_boundary(challenge, &pieces);
            contested.map_or_else(|| error.to_string(), |group| format!("{CONTESTED}{group}"))
        });
    Input::Finished { job, result }
}

/// Returns the group that a result of [`join_results`] contests, if any.
pub fn contested_group(result: &Result<BlobRef, String>) -> Option<u32> {
    result.as_ref().err()?.strip_prefix(CONTESTED)?.parse().ok()
}
