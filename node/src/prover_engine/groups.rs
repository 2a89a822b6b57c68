//! Runs the work items of a layer group through [`GroupProver`], as a single process does. Commit
//! returns the group's root, and prove its piece of the proof.

use super::ProverEngine;
use super::errors::{check_root, engine_error, job_error, malformed};
use super::group_cache::WaitingGroup;
use super::limits::WitnessBudget;
use super::links::LinkItem;
use crate::group_memory;
use obelysk_model::bounded_cache::Key;
use obelysk_net::engine::{EngineError, GroupWork, WorkRequest};
use obelysk_parallel::WorkMeter;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::transcript::HashSuite;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::groups::Group;
use obelysk_protocol::verifier::statement::check_text;
use obelysk_runtime::proving::hidden::{GroupPermit, GroupShare, HiddenError};
use obelysk_runtime::proving::job_bytes::{
    CommitBlob, JobSpec, hidden_from_bytes, hidden_to_bytes, state_salt, strip_salt,
};
use obelysk_runtime::proving::local_prover::TILE_MEMORY_DIVISOR;
use obelysk_shard::continued::GroupState;
use obelysk_shard::group::{GroupProver, HiddenState, ProofSeed, ProverDevice, weight_cache_bytes};
use obelysk_shard::hidden_state;
use obelysk_shard::job::{Backend, JobError, LinkRun, LoadedModel};
use obelysk_shard::prover::group_tree::GroupTree;
use std::panic::resume_unwind;
use std::sync::atomic::Ordering;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, OnceLock};

/// The progress at which an item's first pass over its segments starts, after the model is loaded.
const START_PERMILLE: usize = 100;
/// The progress of one such pass. A prove item takes two if it must commit again.
const PASS_PERMILLE: usize = 350;
/// A cached piece counts as at least this large, which bounds their number.
const MIN_PIECE_BYTES: usize = 1 << 18;
/// An input state is hashed in chunks of this size on all cores, because a GPU has no work meanwhile.
const HASHED_CHUNK_BYTES: usize = 1 << 20;

/// A callback that receives the number of segments in each finished span.
pub(super) type OnSpan<'a> = dyn Fn(usize) + Sync + 'a;

/// A group's work item with its inputs decoded.
pub(super) struct GroupItem<'a, S: HashSuite, B: Backend> {
    pub(super) engine: &'a ProverEngine<S, B>,
    pub(super) model: &'a LoadedModel<S, B>,
    request: &'a WorkRequest,
    pub(super) spec: JobSpec,
    pub(super) input: PublicInput,
    pub(super) group: Group,
    /// The group's keys, if the model has hidden weights.
    share: Option<GroupShare>,
    pub(super) permit: Option<GroupPermit>,
    link: Option<LinkItem<'a, S, B>>,
    /// The encoded hidden state of the own rows that enters the group; empty for the first.
    input_blob: &'a [u8],
    /// A digest of the specification, the group's index and that state.
    cache_key: Key,
}

impl<S: HashSuite, B: Backend> ProverEngine<S, B> {
    /// Runs a work item, and returns its result.
    pub(super) fn run_group(
        &self,
        model: &LoadedModel<S, B>,
        request: &WorkRequest,
        inputs: &[Vec<u8>],
        progress: &dyn Fn(u32),
    ) -> Result<Vec<u8>, EngineError> {
        let item = GroupItem::decode(self, model, request, inputs)?;
        let Some(work) = GroupWork::from_kind(request.kind) else {
            let kind = request.kind.name();
            return Err(EngineError::Malformed(format!(
                "a group has no {kind} item"
            )));
        };
        if !model.registered.is_grouped() {
            return item.run_ungrouped(work, progress);
        }
        self.caches.states.trim();
        // The rows of a parent that is restored pass through each segment too.
        let parts = 1 + item.link.as_ref().map_or(0, LinkItem::restored_parts);
        let steps = parts * item.group.segments().len();
        relay_progress(steps, progress, &|on_span| match work {
            GroupWork::Forward => item.forward(on_span),
            GroupWork::Commit => item.commit(on_span),
            GroupWork::Prove => item.prove(on_span),
        })
    }

    /// Returns the keys for a layer group, or `None` if its weights are public. Every item needs
    /// them: a client that can have layers computed freely could solve for their weights.
    fn group_permit(
        &self,
        model: &LoadedModel<S, B>,
        share: Option<&GroupShare>,
        group: &Group,
    ) -> Result<Option<GroupPermit>, EngineError> {
        let open = |_| {
            let share = share.ok_or(HiddenError::Forbidden)?;
            GroupPermit::new(&self.folder_of(model), &model.registered, share, group)
        };
        model
            .registered
            .epoch
            .map(open)
            .transpose()
            .map_err(engine_error)
    }
}

impl<'a, S: HashSuite, B: Backend> GroupItem<'a, S, B> {
    fn decode(
        engine: &'a ProverEngine<S, B>,
        model: &'a LoadedModel<S, B>,
        request: &'a WorkRequest,
        inputs: &'a [Vec<u8>],
    ) -> Result<Self, EngineError> {
        let share = GroupShare::decode(&request.spec).map_err(malformed)?;
        let spec = match &share {
            Some(share) => share.job().clone(),
            None => JobSpec::decode(&request.spec).map_err(malformed)?,
        };
        let input = spec.input();
        let is_valid = match spec.link {
            None => check_text(&model.registered.descriptor, (&input).into()),
            Some(_) => spec.uncommitted_link(&model.registered).map(drop),
        };
        is_valid.map_err(invalid_statement)?;
        let index = request.group as usize;
        let layout = spec.layout(&model.registered);
        let Some(group) = layout
            .groups()
            .get(index)
            .filter(|_| spec.model == request.model)
        else {
            return Err(EngineError::Malformed(format!(
                "group {index} of a job for another model"
            )));
        };
        // The coordinator's own engine gets the whole permit.
        let share = share.or_else(|| GroupShare::for_group(&spec, group.registered()));
        let mut input_blob = inputs
            .first()
            .filter(|_| index > 0)
            .map_or(&[][..], Vec::as_slice);
        let digest = |chunk: &[u8]| *blake3::hash(chunk).as_bytes();
        let chunks = input_blob.par_chunks(HASHED_CHUNK_BYTES);
        let digests: Vec<[u8; 32]> = chunks.map(digest).collect();
        let cache_key = blake3::Hasher::new()
            .update(&request.spec)
            .update(&request.group.to_le_bytes())
            .update(digests.as_flattened())
            .finalize();
        let link = LinkItem::split_off(
            engine.backend(),
            model,
            &engine.caches.states,
            &spec,
            &request.job,
            group,
            &mut input_blob,
        );
        Ok(Self {
            permit: engine.group_permit(model, share.as_ref(), group)?,
            group: group.clone(),
            cache_key: cache_key.into(),
            engine,
            model,
            request,
            spec,
            input,
            share,
            link,
            input_blob,
        })
    }

    fn is_last(&self) -> bool {
        self.group.segments().end == self.model.registered.segments(&self.input).count()
    }

    fn input_state(&self) -> Result<Vec<i32>, EngineError> {
        let descriptor = &self.model.registered.descriptor;
        let share = self.share.as_ref().filter(|_| self.group.index() > 0);
        let bytes =
            strip_salt(self.input_blob, share.map(GroupShare::incoming_key)).map_err(malformed)?;
        let len = hidden_state::state_len(descriptor, &self.input, self.group.segments().start);
        hidden_from_bytes(descriptor, bytes, len).map_err(malformed)
    }

    /// Encodes the hidden state after the group as a forward result.
    fn state_blob(&self, state: &[i32]) -> Vec<u8> {
        if self.is_last() {
            return Vec::new();
        }
        let mut blob = hidden_to_bytes(&self.model.registered.descriptor, state);
        blob.extend(
            self.share
                .iter()
                .flat_map(|share| state_salt(share.outgoing_key())),
        );
        blob
    }

    fn forward(&self, on_span: &OnSpan<'_>) -> Result<Vec<u8>, EngineError> {
        // No group waits for the last one, and its commit checks the text.
        if self.is_last() {
            return Ok(Vec::new());
        }
        let Self {
            engine,
            model,
            input,
            ..
        } = self;
        let mut state = self.input_state()?;
        let Some(permit) = &self.permit else {
            let start = |link: &LinkItem<'_, S, B>| link.start_forward(&|| on_span(1));
            let (link, before) = self.link.as_ref().map(start).transpose()?.unzip();
            let output = self.with_prover(link.as_ref(), on_span, |prover| {
                prover.forward(input, HiddenState::new(state))
            });
            let own = self.state_blob(output.map_err(job_error)?.values());
            return Ok(match before.filter(|blob| !blob.is_empty()) {
                Some(before) => [before, own].concat(),
                None => own,
            });
        };
        self.fit_caches();
        let masking = permit.masking(&*engine.hidden_backend, &model.registered, &*model.model);
        for segment in self.group.segments() {
            state = masking.forward(input, segment, &state).map_err(job_error)?;
            on_span(1);
        }
        Ok(self.state_blob(&state))
    }

    /// Makes room for the item. A group's prover evicts tiles itself when a span needs the room.
    fn fit_caches(&self) -> WitnessBudget {
        let Self { engine, model, .. } = *self;
        if engine.backend().own_memory().is_none() {
            let link_bytes = group_memory::link_bytes(&model.registered, &self.spec) as usize;
            return engine.fit_host_caches(model, &self.input, link_bytes, self.request);
        }
        // Hidden weights use only the first GPU, and are never kept there.
        let on_gpus = match self.permit {
            None => engine.fit_gpu_caches(model, self.input.tokens(), &self.group),
            Some(_) => None,
        };
        on_gpus.unwrap_or_else(|| {
            let gpu_bytes = engine.tile_bytes.map(|bytes| bytes * TILE_MEMORY_DIVISOR);
            let tile_bytes = gpu_bytes.map(|bytes| weight_cache_bytes(bytes, &model.registered));
            engine.fit_caches(model, &self.input, tile_bytes)
        })
    }

    /// Runs a step with a prover whose witnesses fit beside those of the waiting groups.
    fn with_prover<T>(
        &self,
        link: Option<&LinkRun>,
        on_span: &OnSpan<'_>,
        step: impl FnOnce(GroupProver<'_, S, B>) -> Result<T, JobError>,
    ) -> Result<T, JobError> {
        let Self { engine, model, .. } = *self;
        let witnesses = self.fit_caches();
        let devices = [ProverDevice {
            backend: engine.backend(),
            model,
        }];
        let masking = self.permit.as_ref().map(|permit| {
            permit.masking(&*engine.hidden_backend, &model.registered, &*model.model)
        });
        let mut prover = match &masking {
            Some(masking) => GroupProver::masked(masking, &self.group),
            None => GroupProver::new(&devices, &self.group)?.with_link(link),
        };
        // On a GPU, the prover measures the free memory itself.
        if engine.backend().own_memory().is_none() {
            prover = prover.with_cache_bytes(witnesses.limit_bytes);
        }
        step(
            prover
                .with_reserved_bytes(witnesses.waiting_bytes)
                .with_progress(on_span),
        )
    }

    /// Takes the committed group from the cache, or computes it.
    fn take_or_commit(&self, on_span: &OnSpan<'_>) -> Result<WaitingGroup<B>, EngineError> {
        let caches = &self.engine.caches;
        if let Some(waiting) = caches.groups.take(&self.cache_key) {
            return Ok(waiting);
        }
        let input_state = HiddenState::new(self.input_state()?);
        let start = |link: &LinkItem<'_, S, B>| link.start_commit(&|| on_span(1));
        let (link, before) = self.link.as_ref().map(start).transpose()?.unzip();
        let after = OnceLock::new();
        let hash_output = |state: &HiddenState<B>| {
            let mut hasher = before.clone().unwrap_or_default();
            after.get_or_init(|| hasher.update(&self.state_blob(state.values())).finalize());
        };
        let committed = std::thread::scope(|scope| {
            // Another thread hashes the output, so that a GPU gets the kernels of the tree at once.
            let on_output = |state: HiddenState<B>| {
                let shared = state.clone();
                let hash = move || hash_output(&shared);
                if std::thread::Builder::new()
                    .spawn_scoped(scope, hash)
                    .is_err()
                {
                    hash_output(&state);
                }
            };
            self.with_prover(link.as_ref(), on_span, |prover| {
                prover.commit(&self.input, input_state, &on_output)
            })
        });
        let committed = committed.map_err(|error| match error {
            // This contradicts the stage that chose the tokens, or a node that committed to them.
            JobError::Completion { .. } => EngineError::Disagrees(error.to_string()),
            error => job_error(error),
        })?;
        caches.commit_count.fetch_add(1, Ordering::Relaxed);
        let (&[root], Some(&after)) = (committed.roots(), after.get()) else {
            return Err(EngineError::Internal(
                "a group's commitment is incomplete".to_owned(),
            ));
        };
        let registered = &self.model.registered;
        // The passes of a layer share most of their input.
        let states = self.group.spans().len().min(self.group.registered().len());
        let state_bytes =
            size_of::<i32>() * hidden_state::hidden_len(&registered.descriptor, &self.input);
        let own_state =
            (self.link.as_ref().zip(link.as_ref())).map(|(item, run)| item.own_state(run));
        Ok(WaitingGroup {
            key: self.cache_key,
            job: self.request.job,
            commit: CommitBlob {
                root,
                after: after.into(),
                output: committed.output().unwrap_or_default().to_vec(),
                state_root: own_state.as_ref().map(GroupState::root),
            },
            committed,
            base_bytes: GroupTree::bytes(registered.opening().log_n()) as usize
                + states * state_bytes
                + own_state.as_ref().map_or(0, GroupState::bytes)
                + link.as_ref().map_or(0, LinkRun::inherited_bytes),
            link,
        })
    }

    fn commit(&self, on_span: &OnSpan<'_>) -> Result<Vec<u8>, EngineError> {
        let waiting = self.take_or_commit(on_span)?;
        let result = waiting.commit.encode();
        self.engine
            .caches
            .groups
            .insert(waiting, self.engine.limits.waiting_group_bytes());
        Ok(result)
    }

    /// Returns the group's piece. It is cached, because the coordinator asks for it again if
    /// another group's failure overtakes it.
    fn prove(&self, on_span: &OnSpan<'_>) -> Result<Vec<u8>, EngineError> {
        let key = blake3::Hasher::new()
            .update(&self.cache_key)
            .update(&self.request.job)
            .update(&self.request.extra)
            .finalize();
        let piece = self.engine.caches.pieces.get_or_compute(key.into(), || {
            let piece = self.compute_piece(on_span)?;
            let bytes = piece.len().max(MIN_PIECE_BYTES);
            Ok((piece, bytes))
        });
        piece.map(Arc::unwrap_or_clone)
    }

    fn compute_piece(&self, on_span: &OnSpan<'_>) -> Result<Vec<u8>, EngineError> {
        let registered = &self.model.registered;
        let challenge =
            (self.spec.decode_challenge(registered, &self.request.extra)).map_err(malformed)?;
        let statement = self
            .spec
            .statement::<S>(registered, &challenge.output, &challenge.state_roots)
            .map_err(invalid_statement)?;
        let seed = ProofSeed::<S>::from_nonce(
            registered,
            &statement,
            &challenge.roots,
            challenge.seed_nonce,
        )
        .map_err(invalid_statement)?;
        let WaitingGroup {
            commit,
            committed,
            link,
            ..
        } = self.take_or_commit(on_span)?;
        let index = self.group.index();
        check_root(challenge.roots.get(index).copied(), commit.root)?;
        if let Some(root) = commit.state_root {
            check_root(challenge.state_roots.get(index).copied(), root)?;
        }
        if self.is_last() && commit.output != challenge.output {
            return Err(EngineError::Disagrees(
                "the pooled output does not match".to_owned(),
            ));
        }
        if let Some(permit) = &self.permit {
            permit.bind_seed(seed.seed()).map_err(engine_error)?;
        }
        self.engine.cache_codewords(self.model, &self.group);
        let proved = self.with_prover(link.as_ref(), on_span, |prover| {
            prover.prove(&statement, &seed, committed)
        });
        if let Some((item, run)) = self.link.as_ref().zip(link).filter(|_| proved.is_ok()) {
            item.finish(&run);
        }
        // A failed item may be retried here.
        if let Some(products) = self.model.model.products().filter(|_| proved.is_ok()) {
            products.release_proved(&self.input, self.group.registered());
        }
        match proved {
            Ok((proof, _)) => Ok(proof.write()),
            // The opening is the first step to compare the weights with their tree. A GPU's
            // failure is repeated on the CPU before the files are blamed.
            Err(error @ (JobError::Aggregate(_) | JobError::Opening(_))) => {
                if self.engine.backend().own_memory().is_none() {
                    let remedy = "fetch or register the model again";
                    return Err(EngineError::Model(format!("{error}: {remedy}")));
                }
                self.engine.distrust_gpu_weights(self.model);
                Err(job_error(error))
            }
            Err(error) => Err(job_error(error)),
        }
    }
}

#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
fn invalid_statement(error: VerifyError) -> EngineError {
    EngineError::Malformed(error.to_string())
}

/// The work of an item, which reports its spans.
pub(super) type ItemWork<'a> = dyn Fn(&OnSpan<'_>) -> Result<Vec<u8>, EngineError> + Sync + 'a;

/// Runs `work` on another thread, because only this one may call `progress`. If that unwinds to
/// cancel the item, the work stops too.
pub(super) fn relay_progress(
    steps: usize,
    progress: &dyn Fn(u32),
    work: &ItemWork<'_>,
) -> Result<Vec<u8>, EngineError> {
    let meter = WorkMeter::of_this_thread();
    let span = tracing::Span::current();
    std::thread::scope(|scope| {
        let (sender, reports) = sync_channel(0);
        let worker = std::thread::Builder::new().spawn_scoped(scope, move || {
            // The second message gets through only if `progress` has returned from the first.
            let on_span = |finished| {
                if sender.send(finished).and_then(|()| sender.send(0)).is_err() {
                    resume_unwind(Box::new(()));
                }
            };
            span.in_scope(|| meter.measure(|| work(&on_span)))
        });
        let worker = worker
            .map_err(|error| EngineError::Resources(format!("memory or threads ({error})")))?;
        let mut done = 0;
        for finished in reports.into_iter().filter(|finished| *finished > 0) {
            done += finished;
            progress((START_PERMILLE + PASS_PERMILLE * done / steps) as u32);
        }
        worker.join().unwrap_or_else(|panic| resume_unwind(panic))
    })
}
