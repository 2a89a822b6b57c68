//! Checks and combines the aggregated opening of mode 2 (aggregated proofs): the single opening of
//! all segments' commitments, which the nodes compute together.
//!
//! The opening proceeds in steps (sumcheck rounds, values at the resulting point, the combined row,
//! query answers), and each segment contributes one *part* to each step. A part is checked on its
//! own against its segment's claim, values and Merkle trees. When all parts of a step have arrived
//! they are summed, the transcript advances, and the next step is issued. A step depends only on
//! its [`AggregatedRecord`] and its parts, so any coordinator can recompute it. The *combined row* is a
//! random linear combination of all committed rows; the segments' shares of it are large and are
//! summed as they arrive (see [`super::share_sums`]).

use std::sync::Arc;

use obelysk_model::bounded_cache::Key;
use obelysk_node::aggregated_bytes::{AggregatedRecord, AggregatedStep, Payload, read_part};
use obelysk_node::engine::{CheckError, JoinOutcome, JointStep, Pieces, Verdict};
use obelysk_node::joint_trees::Tree;
use obelysk_protocol::field::{M31, QM31};
use obelysk_protocol::transcript::{HashSuite, Transcript};
use obelysk_protocol::verifier::aggregate::{VerifiedFork, absorb_closing, open_statement};
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::opening::{CombinedProof, OpeningParams, TreeOpening};
use obelysk_protocol::wire::BlobRef;
use obelysk_shard::job::Backend;
use obelysk_shard::prover::aggregate::checks::{
    matches_claim, share_matches_values, share_symbols, verify_weighted_symbols, weighted_values,
};
use obelysk_shard::prover::aggregate::join::{AggregateError, AggregatorFold, AggregatorRounds};

use super::error::SegmentError;
use super::joint_trees::{Answers, Audit, OpenedTrees};
use super::{SegmentResults, StepBlobs};
use crate::ProofChecker;
use crate::error::{reject, results_error};
use crate::job::{Job, cache_key};

pub(super) fn require(condition: bool, reason: &str) -> Result<(), Verdict> {
    if condition {
        Ok(())
    } else {
        Err(reject(reason))
    }
}

/// Returns the number of rows in each of a segment's oracles (committed matrices).
pub(super) fn oracle_rows(verified_fork: &VerifiedFork) -> Vec<usize> {
    verified_fork
        .reduced
        .iter()
        .map(|oracle| oracle.residual.coefficients.len())
        .collect()
}

/// Returns the cache key of a verified segment.
fn verified_fork_key(
    job: &Job,
    challenge: &[u8],
    segment: usize,
    claims: &[u8],
    opening_bytes: &[u8],
) -> Key {
    cache_key(
        job,
        &[
            challenge,
            &(segment as u64).to_le_bytes(),
            claims,
            opening_bytes,
        ],
    )
}

/// Returns the payload's field elements, or `None` if it is of another kind.
fn into_felts(payload: Payload) -> Option<Vec<QM31>> {
    if let Payload::Felts(values) = payload {
        Some(values)
    } else {
        None
    }
}

/// Returns the payload's Merkle openings, or none if it is of another kind.
pub(super) fn into_openings(payload: Payload) -> Vec<TreeOpening<M31>> {
    match payload {
        Payload::Trees(openings) => openings,
        Payload::Round(_) | Payload::Felts(_) => Vec::new(),
    }
}

impl<S: HashSuite, B: Backend> ProofChecker<S, B> {
    /// Verifies a segment in its forked transcript, up to the aggregated opening. The result is
    /// cached because every aggregated step needs it.
    pub(super) fn verify_fork_cached(
        &self,
        job: &Job,
        challenge: &[u8],
        segment: usize,
        results: SegmentResults<'_>,
    ) -> Result<Arc<VerifiedFork>, SegmentError> {
        let SegmentResults {
            claims,
            opening_bytes,
        } = results;
        self.segment_caches.verified_forks.get_or_compute(
            verified_fork_key(job, challenge, segment, claims, opening_bytes),
            || {
                let verified_fork = self.verify_fork(job, challenge, segment, results)?;
                // The cache needs the entry's size. Each oracle's remaining claim has one weight
                // per row and one per slot (a subdivision of a row).
                let felt_count: usize = verified_fork
                    .reduced
                    .iter()
                    .map(|oracle| oracle.residual.coefficients.len() + oracle.residual.slots.len())
                    .sum();
                Ok((verified_fork, size_of::<QM31>() * felt_count))
            },
        )
    }

    /// Checks one segment's part of an aggregated step. `inputs` are the hidden state before the segment
    /// (except for segment 0), the results of prove and open, the challenge, and the segment's part
    /// of the previous step.
    pub(super) fn check_aggregated(
        &self,
        job: &Job,
        segment: usize,
        inputs: &[&[u8]],
        blobs: StepBlobs<'_>,
    ) -> Result<(), Verdict> {
        let StepBlobs {
            public_input: record_bytes,
            output,
        } = blobs;
        let [.., claims, opening_bytes, challenge, previous] = inputs else {
            return Err(reject("too few inputs"));
        };
        let params = job.model.opening();
        let (audited_tree, record_bytes) = Tree::audited_by(record_bytes);
        let record = AggregatedRecord::decode(record_bytes).map_err(reject)?;
        let verified_fork = self
            .verify_fork_cached(
                job,
                challenge,
                segment,
                SegmentResults {
                    claims,
                    opening_bytes,
                },
            )
            .map_err(reject)?;
        let oracles = &*verified_fork.reduced;
        let rows = oracle_rows(&verified_fork);
        // Batching coefficients: `delta` weights the oracles' claims in the sumcheck, and `theta`
        // weights the shares of the combined row. `record.zeta` is the sumcheck's point.
        let delta = record.segment_entries(&record.delta, segment);
        let theta = record.segment_entries(&record.theta, segment);
        if !record.fits(job.segment_count(), &params) || delta.len() != oracles.len() {
            return Err(reject("this job has no such joint step"));
        }
        // A committed row has `2^params.h` elements, so the sumcheck has `params.h` rounds.
        let step = record.step(params.h as usize);
        // A part begins with the digest of the segment's previous part.
        let follows_previous = |digest: &[u8; 32]| {
            if digest == blake3::hash(previous).as_bytes() {
                return Ok(());
            }
            Err(Verdict::Dispute(
                "the segment's part of the previous step differs from the accepted one".to_owned(),
            ))
        };
        // The step before the answers, `Fold`, delivered the segment's share of the combined row.
        // At the queried positions, its codeword must equal the segment's weighted symbols.
        let matches_share = |symbols: Vec<QM31>| {
            let (_, share) =
                read_part(previous, (AggregatedStep::Fold, &params), &rows).map_err(reject)?;
            let share = into_felts(share).unwrap_or_default();
            require(
                share_symbols(&self.backend, &params, share, &record.positions) == symbols,
                "the share of the combined row was computed from other data than the segment's \
                 Merkle trees",
            )
        };
        let positions = &record.positions;
        if let Some(tree) = audited_tree {
            let (digest, data) = output
                .split_first_chunk()
                .ok_or_else(|| reject("the part has no digest"))?;
            follows_previous(digest)?;
            let audit = Audit {
                tree,
                segment,
                challenge,
                positions,
                answers: previous,
                data,
            };
            return self.check_audit(job, &verified_fork, &audit);
        }
        if step == AggregatedStep::Answers && job.model.is_joint() {
            let answers = Answers::read(job, &verified_fork, output).map_err(reject)?;
            follows_previous(&answers.previous)?;
            let symbols = answers.weighted_symbols::<S>(job, segment, oracles, theta, positions)?;
            return matches_share(symbols);
        }
        let (digest, payload) = read_part(output, (step, &params), &rows).map_err(reject)?;
        follows_previous(&digest)?;
        let claim = record.claims[segment];
        match payload {
            Payload::Round(share) => require(
                matches_claim(&share, claim),
                "the share of the round contradicts the segment's claim",
            ),
            Payload::Felts(values) if step == AggregatedStep::Values => {
                let is_valid = weighted_values(oracles, delta, &record.zeta, &values) == claim;
                require(
                    is_valid,
                    "the values at the joint point contradict the segment's claim",
                )
            }
            Payload::Felts(share) => {
                let backend = &self.backend;
                let values = record.segment_entries(&record.values, segment);
                let share = backend.ext(share);
                let is_valid = share_matches_values(backend, &record.zeta, theta, values, &share);
                require(
                    is_valid,
                    "the share of the combined row contradicts the segment's values",
                )?;
                self.segment_caches.share_sums.add(
                    backend,
                    cache_key(job, &[challenge, record_bytes]),
                    segment,
                    BlobRef::of(output),
                    share,
                );
                Ok(())
            }
            Payload::Trees(trees) => {
                let symbols =
                    verify_weighted_symbols::<S>(&params, oracles, theta, positions, &trees)
                        .map_err(|(oracle, e)| reject(format!("oracle {oracle}: {e}")))?;
                matches_share(symbols)
            }
        }
    }

    /// Combines all segment results and the parts of the current step. Returns the next step, or
    /// the finished proof.
    pub(crate) fn join_segments(
        &self,
        job: &Job,
        results: Pieces<'_>,
        step: &JointStep<'_>,
    ) -> Result<JoinOutcome, CheckError> {
        if job.has_aggregated_opening() {
            self.next_step(job, results, step)
        } else {
            self.stitch(job, results, None).map(JoinOutcome::Proof)
        }
    }

    /// Combines the parts of a step, or issues the first step if its record is empty.
    fn next_step(
        &self,
        job: &Job,
        results: Pieces<'_>,
        finished: &JointStep<'_>,
    ) -> Result<JoinOutcome, CheckError> {
        let step = finished.record;
        let segment_count = job.segment_count();
        if results.proves.len() != segment_count || results.opens.len() != segment_count {
            return Err(results_error("a segment is missing"));
        }
        let verify_segment = |segment: usize| {
            self.verify_fork_cached(
                job,
                results.challenge,
                segment,
                SegmentResults {
                    claims: results.proves[segment],
                    opening_bytes: results.opens[segment],
                },
            )
            .map_err(results_error)
        };
        let verified_forks = (0..segment_count)
            .map(verify_segment)
            .collect::<Result<Vec<_>, _>>()?;
        let params = job.model.opening();
        let resume_rounds = |record: &AggregatedRecord| {
            self.resume_sumcheck(job, results.challenge, &verified_forks, record)
                .map_err(results_error)
        };
        if step.is_empty() {
            let oracle_counts = verified_forks
                .iter()
                .map(|fork| fork.reduced.len() as u32)
                .collect();
            let initial_record = AggregatedRecord {
                counts: oracle_counts,
                ..AggregatedRecord::default()
            };
            let joint = resume_rounds(&initial_record)?;
            let delta = joint
                .deltas()
                .iter()
                .take(
                    initial_record
                        .counts
                        .iter()
                        .map(|count| *count as usize)
                        .sum(),
                )
                .copied()
                .collect();
            return Ok(JoinOutcome::Step(
                AggregatedRecord {
                    delta,
                    claims: joint.claims().to_vec(),
                    ..initial_record
                }
                .encode(),
            ));
        }
        if let (Some(_), _) = Tree::audited_by(step) {
            return Err(results_error(
                "every segment passed its audit, so the registration's digests of the weights do \
                 not belong to its root; register the model again",
            ));
        }
        let record = AggregatedRecord::decode(step).map_err(results_error)?;
        if finished.parts.len() != segment_count || !record.fits(segment_count, &params) {
            return Err(results_error("the parts do not belong to this joint step"));
        }
        let current_step = record.step(params.h as usize);
        let load_payload = |segment: usize| {
            Ok(read_part(
                &(finished.load_part)(segment)?,
                (current_step, &params),
                &oracle_rows(&verified_forks[segment]),
            )
            .map_err(results_error)?
            .1)
        };
        let all_parts = || {
            (0..segment_count)
                .map(load_payload)
                .collect::<Result<Vec<_>, CheckError>>()
        };
        match current_step {
            AggregatedStep::Round(_) => {
                let mut joint = resume_rounds(&record)?;
                let shares: Vec<_> = all_parts()?
                    .into_iter()
                    .filter_map(|part| {
                        if let Payload::Round(share) = part {
                            Some(share)
                        } else {
                            None
                        }
                    })
                    .collect();
                joint.round(&shares).map_err(results_error)?;
                let polys = joint.polys().to_vec();
                let zeta = joint.zeta().to_vec();
                let claims = joint.claims().to_vec();
                Ok(JoinOutcome::Step(
                    AggregatedRecord {
                        polys,
                        zeta,
                        claims,
                        ..record
                    }
                    .encode(),
                ))
            }
            AggregatedStep::Values => {
                let values: Vec<Vec<QM31>> =
                    all_parts()?.into_iter().filter_map(into_felts).collect();
                let fold = resume_rounds(&record)?
                    .values(&self.backend, &values)
                    .map_err(results_error)?;
                let values = values.concat();
                let nonces = fold.theta_nonces().to_vec();
                let theta = fold.thetas().iter().take(values.len()).copied().collect();
                Ok(JoinOutcome::Step(
                    AggregatedRecord {
                        values,
                        theta_nonces: nonces,
                        theta,
                        ..record
                    }
                    .encode(),
                ))
            }
            AggregatedStep::Fold => {
                let mut fold = self
                    .resume_fold(resume_rounds(&record)?, &record, &verified_forks)
                    .map_err(results_error)?;
                if let Some(sum) = self
                    .segment_caches
                    .share_sums
                    .take(&cache_key(job, &[results.challenge, step]), finished.parts)
                {
                    fold.summed_shares(sum);
                } else {
                    for segment in 0..segment_count {
                        let share = self
                            .backend
                            .ext(into_felts(load_payload(segment)?).unwrap_or_default());
                        fold.share(&self.backend, segment, &share)
                            .map_err(results_error)?;
                    }
                }
                self.issue_query_step(fold, record).map_err(results_error)
            }
            AggregatedStep::Answers => {
                let openings = if job.model.is_joint() {
                    match self.open_joint_trees(
                        job,
                        &verified_forks,
                        &record.positions,
                        finished.load_part,
                        finished.load_commit,
                    )? {
                        OpenedTrees::Valid(openings) => openings,
                        OpenedTrees::Mismatch(tree) => {
                            return Ok(JoinOutcome::Step(tree.audit_record(step)));
                        }
                    }
                } else {
                    all_parts()?.into_iter().flat_map(into_openings).collect()
                };
                let opening = assemble_opening(&params, record, openings)?;
                let proof = self.stitch(job, results, Some(opening))?;
                (0..segment_count).for_each(|segment| {
                    self.segment_caches
                        .verified_forks
                        .remove(&verified_fork_key(
                            job,
                            results.challenge,
                            segment,
                            results.proves[segment],
                            results.opens[segment],
                        ))
                });
                Ok(JoinOutcome::Proof(proof))
            }
        }
    }

    /// Rebuilds the state of the sumcheck rounds so far from the record.
    fn resume_sumcheck(
        &self,
        job: &Job,
        challenge: &[u8],
        verified_forks: &[Arc<VerifiedFork>],
        record: &AggregatedRecord,
    ) -> Result<AggregatorRounds<S>, SegmentError> {
        // The transcript up to the seed does not depend on the boundary values, so zeros serve as
        // placeholders.
        let zeros = vec![QM31::default(); (job.segment_count() - 1) * job.boundary_columns()];
        let header = job.header::<S>(challenge, zeros)?;
        let (_, mut transcript, _): (_, Transcript<S>, _) =
            open_statement::<S>(&job.model, &header)?;
        verified_forks
            .iter()
            .for_each(|fork| absorb_closing(&mut transcript, &fork.digest));
        let params = job.model.opening();
        let reduced = verified_forks
            .iter()
            .map(|fork| fork.reduced.clone())
            .collect();
        let joint = if record.claims.is_empty() {
            AggregatorRounds::new(transcript, params, reduced)
        } else {
            AggregatorRounds::from_rounds(
                transcript,
                params,
                reduced,
                &record.polys,
                record.claims.clone(),
            )
        };
        joint.map_err(SegmentError::from)
    }

    /// Rebuilds the state after the values step, in which the shares of the combined row are
    /// summed.
    fn resume_fold(
        &self,
        joint: AggregatorRounds<S>,
        record: &AggregatedRecord,
        verified_forks: &[Arc<VerifiedFork>],
    ) -> Result<AggregatorFold<S, B>, AggregateError> {
        let values: Vec<Vec<QM31>> = (0..verified_forks.len())
            .map(|segment| record.segment_entries(&record.values, segment).to_vec())
            .collect();
        joint.values_with_nonces(&self.backend, &values, Some(&record.theta_nonces))
    }

    /// Draws the query positions and returns the last step, which asks the segments to open them.
    fn issue_query_step(
        &self,
        fold: AggregatorFold<S, B>,
        record: AggregatedRecord,
    ) -> Result<JoinOutcome, AggregateError> {
        let queries = fold.fold(&self.backend)?;
        let partial_proof = queries.without_trees(&self.backend);
        let mut opening = Vec::new();
        CombinedProof {
            values: Vec::new(),
            theta_nonces: Vec::new(),
            ..partial_proof
        }
        .write(&mut opening);
        Ok(JoinOutcome::Step(
            AggregatedRecord {
                positions: queries.positions().to_vec(),
                opening,
                ..record
            }
            .encode(),
        ))
    }
}

/// Assembles the aggregated opening proof from the record and the segments' Merkle openings.
fn assemble_opening(
    params: &OpeningParams,
    record: AggregatedRecord,
    oracles: Vec<TreeOpening<M31>>,
) -> Result<CombinedProof, CheckError> {
    let partial_proof = CombinedProof::read(&mut Reader::new(&record.opening), params, &[])
        .map_err(results_error)?;
    let AggregatedRecord {
        values,
        theta_nonces,
        ..
    } = record;
    Ok(CombinedProof {
        values,
        theta_nonces,
        oracles,
        ..partial_proof
    })
}
