//! A toy stand-in for the prover. Every result is a hash of its inputs, so tests can tell correct
//! results from wrong ones without real proving.
//!
//! A job has layer groups, which are in `toy_groups`, unless a test asks for the separate segments
//! of an earlier format, which are here.
//!
//! Such a job may have aggregated steps, the rounds of the single opening that all nodes compute together in
//! aggregated mode (mode 2). Each segment contributes one part to each step. In such a job the
//! checker (the coordinator's verifier of results) can verify only a prefix of each proof, opening
//! and part until the last step, which alone binds them to the root. A lie can therefore go
//! undetected for a long time.

use std::sync::Arc;

use crate::toy_groups::{Cheat, GroupJob, REGISTRATION};
use obelysk_coordinator::core::{Input, JobId, Work};
use obelysk_node::engine::{
    CheckError, Checker, Engine, EngineError, GroupChecker, GroupWork, JoinOutcome, Pieces,
    Verdict, WorkKind, WorkOutput, WorkRequest,
};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::wire::BlobRef;

pub const MODEL: [u8; 32] = [7; 32];
/// The model under which a real coordinator gets the jobs of earlier formats.
pub const UNGROUPED_MODEL: [u8; 32] = [8; 32];
/// The length of a specification with layer groups. The others have one more byte.
const GROUPED_SPEC_BYTES: usize = 12;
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

/// Like [`spec`], but with separate segments and `steps` aggregated steps, which may be none.
pub fn ungrouped_spec(segments: u32, seed: u64, steps: u8) -> Vec<u8> {
    [&spec(segments, seed)[..], &[steps][..]].concat()
}

/// Returns the number of aggregated steps.
fn aggregated_step_count(spec: &[u8]) -> usize {
    spec.get(GROUPED_SPEC_BYTES)
        .map_or(0, |steps| usize::from(*steps))
}

/// Returns a job's number of groups or segments.
pub fn item_count(spec: &[u8]) -> Result<u32, CheckError> {
    let count = spec.first_chunk().map(|bytes| u32::from_le_bytes(*bytes));
    let valid = count.filter(|count| (1..=64).contains(count));
    valid.ok_or_else(|| CheckError::Spec("1 to 64 segments".to_owned()))
}

pub fn forward(spec: &[u8], segment: u32, input_boundary: &[u8], size: usize) -> Vec<u8> {
    let seed = hash(&[b"forward", spec, &segment.to_le_bytes(), input_boundary]);
    let mut boundary = seed.repeat(size.div_ceil(seed.len()));
    boundary.truncate(size);
    boundary
}

/// Returns the segment's root, followed by the digest of the boundary after the segment.
fn commit(spec: &[u8], segment: u32, input_boundary: &[u8], size: usize) -> Vec<u8> {
    let root = hash(&[b"commit", spec, &segment.to_le_bytes(), input_boundary]);
    [
        root,
        BlobRef::of(&forward(spec, segment, input_boundary, size)).digest,
    ]
    .concat()
}

fn prove(commit: &[u8], segment: u32, challenge: &[u8]) -> Vec<u8> {
    hash(&[b"prove", commit, &segment.to_le_bytes(), challenge]).to_vec()
}

fn open(proof: &[u8], segment: u32, challenge: &[u8]) -> Vec<u8> {
    hash(&[b"open", proof, &segment.to_le_bytes(), challenge]).to_vec()
}

/// Returns a segment's commit, as repeated inside the challenge: a 32-byte hash followed by 64
/// bytes per segment.
fn commit_in_challenge(challenge: &[u8], segment: u32) -> Option<&[u8]> {
    challenge.get(32 + 64 * segment as usize..)?.get(..64)
}

fn challenge(commits: &[&[u8]]) -> Vec<u8> {
    let all = commits.concat();
    [&hash(&[b"challenge", &all])[..], &all].concat()
}

/// Builds a result from a prefix that the checker can verify and a suffix that it cannot.
fn with_unchecked_suffix(checked_prefix: &[u8], commitment: &[u8]) -> Vec<u8> {
    [
        checked_prefix,
        &hash(&[b"veiled", checked_prefix, commitment])[..8],
    ]
    .concat()
}

/// Splits a record, the coordinator's request for an aggregated step, into the challenges drawn before
/// each step so far.
fn step_challenges(record: &[u8]) -> Vec<&[u8]> {
    record.chunks(32).collect()
}

fn first_record(pieces: &Pieces<'_>) -> Vec<u8> {
    hash(&[
        b"join",
        pieces.challenge,
        &pieces.proves.concat(),
        &pieces.opens.concat(),
    ])
    .to_vec()
}

fn next_record(record: &[u8], parts: &[&[u8]]) -> Vec<u8> {
    [record, &hash(&[b"join", record, &parts.concat()])].concat()
}

/// Returns the portion of a joint part that the checker can verify.
fn share(opening: &[u8], segment: u32, step_challenge: &[u8]) -> [u8; 32] {
    hash(&[b"share", opening, &segment.to_le_bytes(), step_challenge])
}

/// Builds a joint part: the digest of the previous part, the verifiable share, and the unchecked
/// suffix.
fn part(
    previous_part: &[u8],
    opening: &[u8],
    commitment: &[u8],
    segment: u32,
    step_challenge: &[u8],
) -> Vec<u8> {
    [
        &BlobRef::of(previous_part).digest[..],
        &with_unchecked_suffix(&share(opening, segment, step_challenge), commitment),
    ]
    .concat()
}

/// Returns the honest part for the last step in `record`, for a segment with this `opening`.
fn honest_part(opening: &[u8], commitment: &[u8], segment: u32, record: &[u8]) -> Vec<u8> {
    step_challenges(record)
        .into_iter()
        .fold(opening.to_vec(), |previous_part, step_challenge| {
            part(&previous_part, opening, commitment, segment, step_challenge)
        })
}

/// Computes the honest result of a work item. Returns an error if the inputs cannot be correct.
pub fn compute(
    kind: WorkKind,
    spec: &[u8],
    segment: u32,
    inputs: &[&[u8]],
    extra: &[u8],
    size: usize,
) -> Result<Vec<u8>, EngineError> {
    if let Some(job) = (Toy { size }).group_job(spec) {
        return job.compute(kind, segment, inputs, extra, None);
    }
    if aggregated_step_count(spec) > 0 && kind >= WorkKind::Prove {
        return compute_aggregated(kind, spec, segment, inputs, extra);
    }
    let missing = || EngineError::Malformed("too few inputs".to_owned());
    let input_boundary = if segment == 0 {
        &[][..]
    } else {
        inputs.first().ok_or_else(missing)?
    };
    let commitment = commit(spec, segment, input_boundary, size);
    if matches!(kind, WorkKind::Prove | WorkKind::Open)
        && commit_in_challenge(extra, segment) != Some(&commitment)
    {
        return Err(EngineError::Disagrees(
            "the committed root is another".to_owned(),
        ));
    }
    let proof = prove(&commitment, segment, extra);
    Ok(match kind {
        WorkKind::Forward => forward(spec, segment, input_boundary, size),
        WorkKind::Commit => commitment,
        WorkKind::Prove => proof,
        WorkKind::Open if inputs.last() != Some(&&proof[..]) => {
            return Err(EngineError::Disagrees("the proof is another".to_owned()));
        }
        WorkKind::Open => open(&proof, segment, extra),
        WorkKind::Joint => return Err(EngineError::Malformed("no joint steps".to_owned())),
    })
}

/// Like [`compute`], for the items after the challenge in a job with aggregated steps.
fn compute_aggregated(
    kind: WorkKind,
    spec: &[u8],
    segment: u32,
    inputs: &[&[u8]],
    extra: &[u8],
) -> Result<Vec<u8>, EngineError> {
    let malformed = || EngineError::Malformed("too few inputs".to_owned());
    let input_boundary = if segment == 0 {
        &[][..]
    } else {
        inputs.first().ok_or_else(malformed)?
    };
    let root = hash(&[b"commit", spec, &segment.to_le_bytes(), input_boundary]);
    let challenge = if kind == WorkKind::Joint {
        inputs.last().ok_or_else(malformed)?
    } else {
        extra
    };
    let commitment =
        commit_in_challenge(challenge, segment).filter(|commitment| commitment[..32] == root);
    let commitment = commitment
        .ok_or_else(|| EngineError::Disagrees("the committed root is another".to_owned()))?;
    let proof = with_unchecked_suffix(&prove(commitment, segment, challenge), commitment);
    // Locate the segment's proof. It is the last input of an open item, and a joint item's inputs
    // end with the proof, the opening and the challenge.
    let index = match kind {
        WorkKind::Open => inputs.len().checked_sub(1),
        WorkKind::Joint => inputs.len().checked_sub(3),
        _ => return Ok(proof),
    };
    if index.and_then(|index| inputs.get(index)) != Some(&&proof[..]) {
        return Err(EngineError::Disagrees("the proof is another".to_owned()));
    }
    let opening = with_unchecked_suffix(&open(&proof[..32], segment, challenge), commitment);
    Ok(if kind == WorkKind::Joint {
        honest_part(&opening, commitment, segment, extra)
    } else {
        opening
    })
}

/// Forges a result that is correct only in the portion that the checker can verify. Returns `None`
/// for forward and commit items.
pub fn forge_plausible_result(
    kind: WorkKind,
    segment: u32,
    inputs: &[&[u8]],
    extra: &[u8],
) -> Option<Vec<u8>> {
    let input_from_end = |back: usize| {
        inputs
            .len()
            .checked_sub(back)
            .map(|input_from_end| inputs[input_from_end])
    };
    Some(match kind {
        WorkKind::Prove => with_unchecked_suffix(
            &prove(commit_in_challenge(extra, segment)?, segment, extra),
            b"?",
        ),
        WorkKind::Open => {
            with_unchecked_suffix(&open(input_from_end(1)?.get(..32)?, segment, extra), b"?")
        }
        WorkKind::Joint => {
            let opening = input_from_end(2)?;
            step_challenges(extra).into_iter().fold(
                opening.to_vec(),
                |previous_part, step_challenge| {
                    part(&previous_part, opening, b"?", segment, step_challenge)
                },
            )
        }
        WorkKind::Forward | WorkKind::Commit => return None,
    })
}

/// Checks the verifiable portion of a result after the challenge, in a job with aggregated steps.
fn check_aggregated(
    kind: WorkKind,
    spec: &[u8],
    segment: u32,
    inputs: &[&[u8]],
    extra: &[u8],
    output: &[u8],
) -> Verdict {
    let reject = |reason: &str| Verdict::Reject(reason.to_owned());
    let checked_prefix = match kind {
        WorkKind::Prove => {
            commit_in_challenge(extra, segment).map(|commitment| prove(commitment, segment, extra))
        }
        WorkKind::Open => inputs
            .last()
            .and_then(|proof| Some(open(proof.get(..32)?, segment, extra))),
        _ => {
            let [item_inputs @ .., previous_part] = inputs else {
                return reject("too few inputs");
            };
            // A part has a 32-byte digest, a 32-byte share and an 8-byte suffix.
            if output.len() != 72 {
                return reject("part of wrong shape");
            }
            if output[..32] != BlobRef::of(previous_part).digest {
                return Verdict::Dispute("the part before is another".to_owned());
            }
            let (Some(step_challenge), [.., opening, _]) =
                (step_challenges(extra).last().copied(), item_inputs)
            else {
                return reject("no step");
            };
            if output[32..64] != share(opening, segment, step_challenge) {
                return reject("share does not fit");
            }
            let is_last_step = step_challenges(extra).len() == aggregated_step_count(spec);
            let valid = !is_last_step
                || compute_aggregated(kind, spec, segment, item_inputs, extra).as_deref()
                    == Ok(output);
            return if valid {
                Verdict::Accept
            } else {
                reject("the answers are not those of the shares")
            };
        }
    };
    // A proof or opening has a 32-byte prefix and an 8-byte suffix.
    let valid = output.len() == 40
        && checked_prefix.is_some_and(|checked_prefix| output[..32] == checked_prefix[..]);
    if valid {
        Verdict::Accept
    } else {
        reject("it does not verify")
    }
}

/// Returns the proof that a fault-free run produces.
pub fn expected_proof(spec: &[u8], size: usize) -> Vec<u8> {
    if let Some(job) = (Toy { size }).group_job(spec) {
        return job.expected_proof();
    }
    let aggregated_steps = aggregated_step_count(spec);
    let segments = item_count(spec).expect("a toy spec");
    let mut boundaries: Vec<Vec<u8>> = Vec::new();
    let mut commits = Vec::new();
    for segment in 0..segments {
        let input_boundary = boundaries.last().map_or(&[][..], Vec::as_slice);
        commits.push(commit(spec, segment, input_boundary, size));
        let next = forward(spec, segment, input_boundary, size);
        boundaries.push(next);
    }
    let parts: Vec<&[u8]> = commits.iter().map(Vec::as_slice).collect();
    let challenge = challenge(&parts);
    let commitment = |segment: u32| commits[segment as usize].as_slice();
    let add_suffix = |checked_prefix: Vec<u8>, segment: u32| {
        if aggregated_steps > 0 {
            with_unchecked_suffix(&checked_prefix, commitment(segment))
        } else {
            checked_prefix
        }
    };
    let proves: Vec<_> = (0..segments)
        .map(|segment| add_suffix(prove(commitment(segment), segment, &challenge), segment))
        .collect();
    let opens: Vec<_> = (0..segments)
        .map(|segment| {
            add_suffix(
                open(&proves[segment as usize][..32], segment, &challenge),
                segment,
            )
        })
        .collect();
    let [prove_slices, open_slices] =
        [&proves, &opens].map(|list| list.iter().map(Vec::as_slice).collect::<Vec<_>>());
    let mut record = first_record(&Pieces {
        commits: &[],
        challenge: &challenge,
        proves: &prove_slices,
        opens: &open_slices,
    });
    let mut last_parts = Vec::new();
    for step in 0..aggregated_steps {
        last_parts = (0..segments)
            .map(|segment| {
                honest_part(
                    &opens[segment as usize],
                    commitment(segment),
                    segment,
                    &record,
                )
            })
            .collect::<Vec<_>>();
        if step + 1 < aggregated_steps {
            record = next_record(
                &record,
                &last_parts.iter().map(Vec::as_slice).collect::<Vec<_>>(),
            );
        }
    }
    [
        commits.concat(),
        challenge,
        proves.concat(),
        opens.concat(),
        last_parts.concat(),
    ]
    .concat()
}

/// An honest engine with boundaries of `size` bytes.
#[derive(Debug, Clone, Copy)]
pub struct Toy {
    pub size: usize,
}

impl Engine for Toy {
    fn models(&self) -> Vec<[u8; 32]> {
        vec![MODEL, UNGROUPED_MODEL]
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
            segment,
            spec,
            extra,
            ..
        } = request;
        let blob = compute(*kind, spec, *segment, &inputs, extra, self.size)?;
        Ok(WorkOutput {
            blob,
            core_us: 10,
            peak_bytes: 1000 + u64::from(*segment),
        })
    }
}

/// Checks only what a real checker can: the shape of forward results, the consistency of commits,
/// and the validity of proofs and openings given their inputs.
impl Checker for Toy {
    fn groups(&self, spec: &[u8]) -> Option<Box<dyn GroupChecker + '_>> {
        Some(Box::new(self.group_job(spec)?))
    }

    fn registration(&self, model: &[u8; 32]) -> Option<Arc<Registered>> {
        (*model == MODEL).then(|| REGISTRATION.clone())
    }

    fn segments(&self, spec: &[u8]) -> Result<u32, CheckError> {
        item_count(spec)
    }

    fn check(
        &self,
        spec: &[u8],
        kind: WorkKind,
        segment: u32,
        inputs: &[&[u8]],
        extra: &[u8],
        output: &[u8],
    ) -> Verdict {
        if let Some(job) = self.group_job(spec) {
            return match GroupWork::from_kind(kind) {
                Some(work) => job.check(work, segment, inputs, extra, output),
                None if output.is_empty() => Verdict::Accept,
                None => Verdict::Reject("a group's opening is part of its piece".to_owned()),
            };
        }
        if aggregated_step_count(spec) > 0 && kind >= WorkKind::Prove {
            return check_aggregated(kind, spec, segment, inputs, extra, output);
        }
        let honest_result = || compute(kind, spec, segment, inputs, extra, self.size);
        match kind {
            WorkKind::Forward if output.len() == self.size => Verdict::Accept,
            WorkKind::Forward => Verdict::Reject("boundary of wrong shape".to_owned()),
            WorkKind::Commit if output.len() != 64 => {
                Verdict::Reject("commit of wrong shape".to_owned())
            }
            WorkKind::Commit => {
                let after = inputs.last().map(|after| BlobRef::of(after).digest);
                if output.get(32..) == after.as_ref().map(|d| &d[..]) {
                    Verdict::Accept
                } else {
                    Verdict::Dispute("boundary digest differs".to_owned())
                }
            }
            // No proof verifies under a root that does not match the computation. In that case
            // `honest_result` is an error.
            WorkKind::Prove if honest_result().as_deref() == Ok(output) => Verdict::Accept,
            WorkKind::Prove => Verdict::Reject("proof does not verify".to_owned()),
            WorkKind::Open if honest_result().as_deref() == Ok(output) => Verdict::Accept,
            WorkKind::Open | WorkKind::Joint => {
                Verdict::Reject("opening does not verify".to_owned())
            }
        }
    }

    fn challenge(&self, spec: &[u8], commits: &[&[u8]]) -> Result<Vec<u8>, CheckError> {
        match self.group_job(spec) {
            Some(job) => job.challenge(commits),
            None => Ok(challenge(commits)),
        }
    }

    fn finish(&self, spec: &[u8], pieces: Pieces<'_>) -> Result<Vec<u8>, CheckError> {
        self.assemble_proof(spec, pieces, &[])
    }

    fn join(
        &self,
        spec: &[u8],
        pieces: Pieces<'_>,
        step: &[u8],
        parts: &[&[u8]],
    ) -> Result<JoinOutcome, CheckError> {
        match (aggregated_step_count(spec), step_challenges(step).len()) {
            (0, _) => self.finish(spec, pieces).map(JoinOutcome::Proof),
            (_, 0) => Ok(JoinOutcome::Step(first_record(&pieces))),
            (total_steps, steps_done) if steps_done < total_steps => {
                Ok(JoinOutcome::Step(next_record(step, parts)))
            }
            _ => self
                .assemble_proof(spec, pieces, parts)
                .map(JoinOutcome::Proof),
        }
    }
}

impl Toy {
    /// Returns the job of a specification, if it has layer groups.
    pub fn group_job(self, spec: &[u8]) -> Option<GroupJob> {
        (spec.len() == GROUPED_SPEC_BYTES).then(|| GroupJob {
            toy: self,
            spec: spec.to_vec(),
        })
    }

    /// Computes an item as a node does that may cheat in a job with layer groups.
    pub fn compute_with(
        self,
        cheat: Option<Cheat>,
        spec: &[u8],
        work: Work,
        inputs: &[&[u8]],
        extra: &[u8],
    ) -> Result<Vec<u8>, EngineError> {
        match self.group_job(spec) {
            Some(job) => job.compute(work.kind, work.segment, inputs, extra, cheat),
            None => compute(work.kind, spec, work.segment, inputs, extra, self.size),
        }
    }

    fn assemble_proof(
        &self,
        spec: &[u8],
        pieces: Pieces<'_>,
        parts: &[&[u8]],
    ) -> Result<Vec<u8>, CheckError> {
        let pieces = [
            pieces.commits.concat(),
            pieces.challenge.to_vec(),
            pieces.proves.concat(),
            pieces.opens.concat(),
            parts.concat(),
        ];
        let proof = pieces.concat();
        if proof == expected_proof(spec, self.size) {
            Ok(proof)
        } else {
            Err(CheckError::Pieces("the whole does not verify".to_owned()))
        }
    }
}

pub fn toy() -> Arc<Toy> {
    Arc::new(Toy { size: 64 })
}

/// An aggregated step, and each segment's part of it.
pub struct CompletedStep {
    pub blob: BlobRef,
    pub bytes: Vec<u8>,
    pub parts: Vec<Vec<u8>>,
}

/// Combines all results as a coordinator does, and returns the scheduler input for the next joint
/// step or the finished proof. `store_blob` stores the bytes of that step or proof.
pub fn join_results(
    job: JobId,
    spec: &[u8],
    pieces: &[Vec<Vec<u8>>; 3],
    challenge: &[u8],
    joint: Option<CompletedStep>,
    store_blob: impl FnOnce(Vec<u8>) -> BlobRef,
) -> Input {
    fn as_slices(blobs: &[Vec<u8>]) -> Vec<&[u8]> {
        blobs.iter().map(Vec::as_slice).collect()
    }
    let [commits, proves, opens] = pieces.each_ref().map(|blobs| as_slices(blobs));
    let toy = Toy { size: 64 };
    if let Some(groups) = toy.group_job(spec) {
        let result = groups
            .assemble(challenge, &proves)
            .map(store_blob)
            .map_err(|error| {
                let contested = groups.contested_boundary(challenge, &proves);
                contested.map_or_else(|| error.to_string(), |group| format!("{CONTESTED}{group}"))
            });
        return Input::Finished { job, result };
    }
    let pieces = Pieces {
        commits: &commits,
        challenge,
        proves: &proves,
        opens: &opens,
    };
    let (after, step, parts) = joint.map_or((None, Vec::new(), Vec::new()), |joint| {
        (Some(joint.blob), joint.bytes, joint.parts)
    });
    match toy.join(spec, pieces, &step, &as_slices(&parts)) {
        Ok(JoinOutcome::Proof(proof)) => Input::Finished {
            job,
            result: Ok(store_blob(proof)),
        },
        Ok(JoinOutcome::Step(step)) => Input::Joined {
            job,
            after,
            step: store_blob(step),
        },
        Err(e) => Input::Finished {
            job,
            result: Err(e.to_string()),
        },
    }
}

/// Returns the group that a result of [`join_results`] contests, if any.
pub fn contested_group(result: &Result<BlobRef, String>) -> Option<u32> {
    result.as_ref().err()?.strip_prefix(CONTESTED)?.parse().ok()
}
