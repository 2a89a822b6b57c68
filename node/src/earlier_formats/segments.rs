//! Runs the work items of one segment (the embedding, a layer or the head): forward computes its
//! output, commit commits to its activations, prove runs its sumchecks, and open shows that the
//! resulting claims match the commitments. In mode 2 and with joint trees, joint items follow, in
//! which all segments compute one shared opening.

use super::aggregated::OpeningState;
use super::aggregated_bytes::{AggregatedRecord, AggregatedStep};
use super::item::{DecodedItem, commit_blob};
use super::joint_trees::{JobChallenge, Tree};
use crate::engine::{EngineError, WorkKind, WorkRequest};
use crate::job_bytes::{OpenJob, claims_to_bytes, hidden_to_bytes};
use crate::prover_engine::ProverEngine;
use crate::prover_engine::errors::{check_root, job_error, malformed};
use obelysk_protocol::transcript::HashSuite;
use obelysk_shard::job::{self, Backend, Committed, LoadedModel};
use obelysk_shard::prover::commitment::RegisteredWords;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl<S: HashSuite, B: Backend> ProverEngine<S, B> {
    /// Runs a work item of a segment, and returns its result.
    pub(crate) fn run_segment(
        &self,
        model: &LoadedModel<S, B>,
        request: &WorkRequest,
        inputs: &[Vec<u8>],
        progress: &dyn Fn(u32),
    ) -> Result<Vec<u8>, EngineError> {
        let item = DecodedItem::decode(model, request, inputs)?;
        self.fit_caches(model, &item.input, None);
        Ok(match request.kind {
            // Only a registration with hidden weights has an epoch.
            kind if model.registered.epoch.is_some() => {
                self.run_with_hidden_weights(&item, kind, &request.extra, progress)?
            }
            WorkKind::Forward => {
                let output_state = job::hidden_after(
                    self.backend(),
                    model,
                    &item.input,
                    item.segment,
                    &item.input_state,
                )
                .map_err(job_error)?;
                hidden_to_bytes(
                    &model.registered.descriptor,
                    &output_state.unwrap_or_default(),
                )
            }
            WorkKind::Commit => {
                let committed = self.get_or_commit(&item)?;
                let (values, root) = if model.registered.is_joint() {
                    self.encode_values(&item, &committed)
                } else {
                    (Vec::new(), committed.root())
                };
                let commit = commit_blob(&item, root, &committed.hidden().unwrap_or_default());
                [commit.encode(), values].concat()
            }
            WorkKind::Prove => {
                let (job, committed) = self.statement_and_values(&item, &request.extra)?;
                progress(500);
                let statement = &job.statement;
                let seed = &job.seed;
                let claims = job::prove(
                    self.backend(),
                    model,
                    statement,
                    seed,
                    item.segment,
                    &committed,
                )
                .map_err(job_error)?;
                claims_to_bytes(&claims.boundaries, &claims.proof)
            }
            WorkKind::Open => {
                let claims_blob = inputs.last().map_or(&[][..], Vec::as_slice);
                if item.has_aggregated_opening() {
                    let (state, encoded_sumchecks) =
                        self.reduce_segment(&item, &request.extra, claims_blob, progress)?;
                    self.caches.segments.joint.insert(
                        self.backend(),
                        item.aggregated_key(&request.extra, claims_blob),
                        state,
                    );
                    encoded_sumchecks
                } else {
                    self.open_segment(&item, &request.extra, claims_blob, progress)?
                }
            }
            WorkKind::Joint => self.run_aggregated_step(&item, &request.extra, inputs, progress)?,
        })
    }

    /// Computes the segment's opening in mode 1.
    fn open_segment(
        &self,
        item: &DecodedItem<'_, S, B>,
        challenge: &[u8],
        claims_blob: &[u8],
        progress: &dyn Fn(u32),
    ) -> Result<Vec<u8>, EngineError> {
        let (job, committed) = self.statement_and_values(item, challenge)?;
        progress(500);
        let claims = item.decode_segment_claims(&job, claims_blob)?;
        let opening = job::open_claims(
            self.backend(),
            item.model,
            &job.statement,
            &job.seed,
            item.segment,
            &committed,
            &claims,
        )
        .map_err(job_error)?;
        self.caches.segments.committed.remove(&item.cache_key);
        let mut out = Vec::new();
        opening.write(&mut out);
        Ok(out)
    }

    /// Runs the sumchecks of the segment's rows in mode 2. Returns the state before the first joint
    /// step, and the encoded sumchecks.
    fn reduce_segment(
        &self,
        item: &DecodedItem<'_, S, B>,
        challenge: &[u8],
        claims_blob: &[u8],
        progress: &dyn Fn(u32),
    ) -> Result<(OpeningState<B>, Vec<u8>), EngineError> {
        let (job, committed) = self.statement_and_values(item, challenge)?;
        progress(500);
        let claims = item.decode_segment_claims(&job, claims_blob)?;
        let reduction = job::reduce_claims(
            self.backend(),
            item.model,
            &job.statement,
            &job.seed,
            item.segment,
            &committed,
            &claims,
        )
        .map_err(job_error)?;
        // No earlier check binds the claims to the committed values, and the node that continues
        // from here is accountable for both.
        if !reduction.segment.part.satisfies_claims(self.backend()) {
            return Err(EngineError::Disagrees(
                "the claims do not match the committed values".to_owned(),
            ));
        }
        let mut encoded_sumchecks = Vec::new();
        reduction.rows.write(&mut encoded_sumchecks);
        let row_log = item.model.registered.opening().h as usize;
        Ok((
            OpeningState::new(reduction, &encoded_sumchecks, row_log),
            encoded_sumchecks,
        ))
    }

    /// Computes the segment's part in an aggregated step of mode 2. The last inputs are the results of
    /// prove and open, and the challenge.
    fn run_aggregated_step(
        &self,
        item: &DecodedItem<'_, S, B>,
        record_bytes: &[u8],
        inputs: &[Vec<u8>],
        progress: &dyn Fn(u32),
    ) -> Result<Vec<u8>, EngineError> {
        let (audited_tree, record_bytes) = Tree::audited_by(record_bytes);
        let record = AggregatedRecord::decode(record_bytes).map_err(malformed)?;
        if !item.has_aggregated_opening()
            || !record.fits(item.segments(), &item.model.registered.opening())
        {
            return Err(EngineError::Malformed(
                "this job has no such joint step".to_owned(),
            ));
        }
        let Some(([.., claims_blob, _], challenge)) = inputs
            .split_last()
            .map(|(challenge, rest)| (rest, challenge))
        else {
            return Err(EngineError::Malformed(
                "a joint step takes claims, rows and challenge".to_owned(),
            ));
        };
        let key = item.aggregated_key(challenge, claims_blob);
        let mut state =
            match self
                .caches
                .segments
                .joint
                .take(self.backend(), &key, &record, item.segment)
            {
                Some(state) => state,
                None => {
                    self.reduce_segment(item, challenge, claims_blob, progress)?
                        .0
                }
            };
        progress(700);
        let open_trees = |weight_codewords: Option<&RegisteredWords>, positions: &[usize]| {
            let (_, committed) = self.statement_and_values(item, challenge)?;
            job::answer_queries(
                self.backend(),
                item.model,
                item.segment,
                &*committed,
                weight_codewords,
                positions,
            )
            .map_err(job_error)
        };
        let mut part = state.part(self.backend(), &record, item.segment, &open_trees)?;
        if record.step(item.model.registered.opening().h as usize) != AggregatedStep::Answers {
            self.caches
                .segments
                .joint
                .insert(self.backend(), key, state);
            return Ok(part);
        }
        if item.model.registered.is_joint() {
            Self::weight_paths(item, &record.positions)?.append_to(&mut part);
        }
        if let Some(tree) = audited_tree {
            let data = self.audited_data(item, challenge, tree)?;
            part = [blake3::hash(&part).as_bytes(), data.as_slice()].concat();
        }
        self.caches.segments.committed.remove(&item.cache_key);
        Ok(part)
    }

    /// Returns the segment's committed values, computing them unless they are cached. Callers evict
    /// them after the opening, since they are needed again only if its result is lost. If they were
    /// freed late, the next job would have to get fresh memory from the system, page by page.
    pub(super) fn get_or_commit(
        &self,
        item: &DecodedItem<'_, S, B>,
    ) -> Result<Arc<Committed<B>>, EngineError> {
        self.caches
            .segments
            .committed
            .get_or_compute(item.cache_key, || {
                let committed = self.commit(item)?;
                let bytes = committed.bytes();
                Ok((committed, bytes))
            })
    }

    pub(super) fn commit(&self, item: &DecodedItem<'_, S, B>) -> Result<Committed<B>, EngineError> {
        let committed = job::commit(
            self.backend(),
            item.model,
            &item.input,
            item.segment,
            &item.input_state,
        )
        .map_err(job_error)?;
        self.caches.commit_count.fetch_add(1, Ordering::Relaxed);
        Ok(committed)
    }

    /// Returns the statement and the committed values for an item that follows the challenge, after
    /// checking the segment's root.
    pub(super) fn statement_and_values(
        &self,
        item: &DecodedItem<'_, S, B>,
        challenge_bytes: &[u8],
    ) -> Result<(Arc<OpenJob>, Arc<Committed<B>>), EngineError> {
        let (job, challenge) = self.decode_statement(item, challenge_bytes)?;
        if item.model.registered.is_joint() {
            return Ok((job, self.values_in_joint_tree(item, &challenge)?));
        }
        let committed = self.get_or_commit(item)?;
        check_root(challenge.commit_root(item.segment), committed.root())?;
        Ok((job, committed))
    }

    /// Decodes a challenge, and returns it after the statement with its seed.
    pub(super) fn decode_statement(
        &self,
        item: &DecodedItem<'_, S, B>,
        challenge_bytes: &[u8],
    ) -> Result<(Arc<OpenJob>, JobChallenge), EngineError> {
        let registered = &item.model.registered;
        let challenge = JobChallenge::decode(challenge_bytes, registered, item.segments())
            .map_err(malformed)?;
        let key = blake3::Hasher::new()
            .update(&item.spec.encode())
            .update(challenge_bytes)
            .finalize();
        let job = self
            .caches
            .segments
            .statements
            .get_or_compute(key.into(), || {
                let job = challenge.challenge().open::<S>(registered, &item.spec);
                job.map(|job| (job, 1))
                    .map_err(|e| EngineError::Malformed(format!("challenge: {e}")))
            })?;
        Ok((job, challenge))
    }
}
