//! Registers and proves models with hidden weights in a single process. These proofs send their
//! values masked with one-time pads.
//!
//! This module is the counterpart of `registration`, `job` and `local` for models registered with
//! an epoch, the id of one set of masked weight commitments. It rejects models without an epoch,
//! and `job` rejects models that have an epoch. The verifier's `hiding` module describes what is
//! proved.
//!
//! Commitments are masked with tails (random coefficients appended to each row) and salts (random
//! symbols in each Merkle leaf). Each segment is proved in a fork, its own Fiat-Shamir transcript.
//!
//! The caller must count the proofs made for each registration and generate a fresh random key for
//! each proof.

mod aggregated;
mod commitments;
mod keys;
mod link;
mod pad_capacity;
mod weights;
mod witness;

#[doc(hidden)]
pub use aggregated::Recommit;
#[doc(hidden)]
pub use commitments::{Commitments, CommitmentsBuilder};
pub use keys::{EdgeKeys, ProofKeys, Secret, SegmentKeys, SegmentSecret, SharedKeys};
pub use link::link;
pub use pad_capacity::row_log_for_pads;
pub use weights::{commit_weights, register_hidden};

use crate::job::{Backend, BackendGrinder, JobError, SegmentRun};
use crate::kernels::layer::WitnessBuffers;
use crate::kernels::proof::{ProofKernels, ResidentWeights, Weights};
use crate::kernels::{CodeShape, CommitKernels, Masks};
use crate::local::{Phases, Progress, draw_seed, witness_cache_bytes};
use crate::prover::blinder::Blinder;
use crate::prover::commitment::{CommittedValues, Oracle};
use crate::prover::masked::prove_masked;
use crate::prover::opening::{OpeningInput, row_phase};
use crate::prover::{line, segment};
use crate::registration::{code_shape, matrix_rows};
use keys::{padded_boundary, qm31_from_cells};
use obelysk_model::WeightSource;
use obelysk_protocol::circuit::{Circuit, PublicInput, segment_count};
use obelysk_protocol::field::{FieldExpOps as _, M31, QM31, ZERO};
use obelysk_protocol::masks::{Key, Stream};
use obelysk_protocol::transcript::{Digest, HashSuite, Seed, Transcript};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::{
    ForkSeeds, LazyStatement, SegmentBoundaries, SegmentInstance, StatementView, input_digest,
    input_for_segment, next_start, read_proof, segment_before, segment_fork, verify_segment,
};
use obelysk_protocol::verifier::final_sumcheck::value_rows;
use obelysk_protocol::verifier::hiding::{
    self, PadsProof, check_supported, shared_pads, with_mask_column,
};
use obelysk_protocol::verifier::line as lines;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::opening::{
    Claim, FRESH_ROWS, MaskedClaims, OpeningError, OpeningParams, OpeningProof,
};
use obelysk_protocol::verifier::proof::{Header, Proof, SegmentProof};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::segment::ClaimsProof;
use obelysk_protocol::verifier::text::TextOpening;
use std::path::Path;

#[doc(hidden)]
pub use crate::compat::hiding::*;

/// A prover for one model with hidden weights: the backend, the model, and the secret from which
/// the tails and salts of its weight commitments are derived.
pub struct HidingProver<'a, B: Backend, K: Secret = Key> {
    /// The backend that runs the kernels.
    pub backend: &'a B,
    /// The model's public registration.
    pub registered: &'a Registered,
    /// The source of the model's weights.
    pub model: &'a dyn WeightSource,
    /// The directory of the commitment files written by [`register_hidden`].
    pub dir: &'a Path,
    /// The model's secret. It is enough to unmask the weights of the segments it covers, in every
    /// proof.
    pub secret: &'a K,
}

/// The masked values of the boundaries before and after a segment, one per limb.
pub type BoundaryValues = (Vec<QM31>, Vec<QM31>);

/// A segment's fork, which ends with its own opening or with its batched claim.
struct Fork<T> {
    /// The segment's proof, with only the row step of its opening.
    proof: SegmentProof,
    boundary_values: BoundaryValues,
    /// The closing digest of the fork's transcript.
    closing: Digest,
    /// The opening, or the batched claim.
    result: T,
}

/// A segment's witness, committed together with random rows.
pub struct MaskedSegment<B: Backend> {
    columns: Vec<<B as ProofKernels>::Base>,
    values: CommittedValues<B>,
    /// The one-time pads in the pad row. Each pad occupies four cells.
    pub pads: Vec<QM31>,
    input_state: Vec<i32>,
    output_state: Vec<i32>,
}

impl<B: Backend> MaskedSegment<B> {
    /// Returns the Merkle root of the commitment. With joint trees, a segment has no root of its
    /// own.
    #[must_use]
    pub fn root(&self) -> Digest {
        self.values.root()
    }

    /// Returns the hidden state passed to the next segment. For the last segment, it holds instead
    /// the ids of the hidden tokens, those that the statement omits.
    #[must_use]
    pub fn output_state(&self) -> &[i32] {
        &self.output_state
    }

    /// Returns the approximate memory use in bytes: the cells, stored both as columns and as rows,
    /// and the Merkle tree.
    #[must_use]
    pub fn bytes(&self, code: CodeShape) -> usize {
        // Two copies of a four-byte cell take 8 bytes, and a row has `2^code.h` cells.
        ((self.values.rows() * 8) << code.h) + self.values.tree_bytes()
    }
}

/// Generates the random rows of a segment's witness commitment: a column that no constraint reads,
/// the pads, and the four coordinates of a random vector. The pad row starts with the `shared`
/// pads, which the neighbouring segments also use.
#[must_use]
pub fn random_rows(
    backend: &impl CommitKernels,
    key: &Key,
    row_log: u32,
    shared: &[M31],
) -> Vec<Vec<M31>> {
    // Row 0 is the unread column. The `FRESH_ROWS` rows after it are the pad row and the four
    // coordinates.
    let row = |row| match row {
        PAD_ROW => pad_row(backend, key, row_log, shared),
        _ => backend.random(key, Stream::Cells(row), 1 << row_log),
    };
    (0..=FRESH_ROWS as u32).map(row).collect()
}

/// The index of the pad row among the random rows.
const PAD_ROW: u32 = 1;

/// Generates the pad row of [`random_rows`].
fn pad_row(backend: &impl CommitKernels, key: &Key, row_log: u32, shared: &[M31]) -> Vec<M31> {
    let mut row = backend.random(key, Stream::Cells(PAD_ROW), 1 << row_log);
    row.iter_mut()
        .zip(shared)
        .for_each(|(cell, &shared)| *cell = shared);
    row
}

impl<B: Backend, K: Secret> HidingProver<'_, B, K> {
    /// Returns the tails and salts that `key` generates, at this registration's lengths.
    fn masks(&self, key: Key) -> Masks {
        weights::masks(self.registered, key)
    }

    /// Runs one segment and returns the hidden state for the next segment. The result is empty for
    /// the last segment.
    ///
    /// # Errors
    /// Fails if the input or hidden state is invalid, hidden tokens are missing, or the weights
    /// cannot be read.
    pub fn forward_with_keys(
        &self,
        public_input: &PublicInput,
        segment: usize,
        input_state: &[i32],
        keys: &ProofKeys,
    ) -> Result<Vec<i32>, JobError> {
        self.forward_segment(
            public_input,
            segment,
            input_state,
            &keys.for_segment(segment, segment_count(&self.registered.descriptor)),
        )
    }

    /// Like [`Self::forward_with_keys`], but needs only this segment's keys.
    ///
    /// # Errors
    /// As for [`Self::forward_with_keys`].
    pub fn forward_segment(
        &self,
        public_input: &PublicInput,
        segment: usize,
        input_state: &[i32],
        keys: &SegmentKeys,
    ) -> Result<Vec<i32>, JobError> {
        let input = keys.edges.input(self.registered, public_input, segment)?;
        let run = SegmentRun {
            model: self.model,
            public_input,
            input: &input,
            segment,
            input_state,
        };
        Ok(self.output_state(&run).map_err(redact)?.unwrap_or_default())
    }

    /// Computes a segment's witness and commits to it. `keys` supplies all randomness and any
    /// tokens that the statement omits.
    ///
    /// # Errors
    /// Fails like [`Self::forward_with_keys`], or if the circuit or its witness cannot be built.
    pub fn commit_with_keys<S: HashSuite>(
        &self,
        public_input: &PublicInput,
        segment: usize,
        input_state: &[i32],
        keys: &ProofKeys,
    ) -> Result<MaskedSegment<B>, JobError> {
        let keys = keys.for_segment(segment, segment_count(&self.registered.descriptor));
        self.commit_witness::<S>(public_input, segment, input_state, &keys)
    }

    /// Like [`Self::commit_with_keys`], but needs only this segment's keys.
    ///
    /// # Errors
    /// As for [`Self::commit_with_keys`].
    pub fn commit_witness<S: HashSuite>(
        &self,
        public_input: &PublicInput,
        segment: usize,
        input_state: &[i32],
        keys: &SegmentKeys,
    ) -> Result<MaskedSegment<B>, JobError> {
        let input = keys.edges.input(self.registered, public_input, segment)?;
        let run = SegmentRun {
            model: self.model,
            public_input,
            input: &input,
            segment,
            input_state,
        };
        self.commit_run::<S>(&run, keys).map_err(redact)
    }

    /// Commits to the witness columns and the random rows. The input and output hidden states are
    /// stored for the boundary claims.
    #[must_use]
    pub fn commit_columns<S: HashSuite>(
        &self,
        circuit: Circuit,
        mut columns: Vec<Vec<M31>>,
        key: &Key,
        random: Vec<Vec<M31>>,
        input_state: Vec<i32>,
        output_state: Vec<i32>,
    ) -> MaskedSegment<B> {
        let code = code_shape(&self.registered.descriptor);
        let mask_column = circuit.columns.len();
        let circuit = with_mask_column(self.registered, circuit);
        let pads = random[1].chunks_exact(4).map(qm31_from_cells).collect();
        // The random rows go after the committed columns and before the rows of the sums, which are
        // uncommitted columns that the product sumcheck proves.
        columns.splice(mask_column..mask_column, random);
        let rows = value_rows(&circuit, code.h as usize);
        let mut offsets = circuit.stack().0;
        offsets.extend((rows..rows + FRESH_ROWS).map(|row| row << code.h));
        let rows = rows + FRESH_ROWS;
        // `laid` loads the columns into the backend and copies them to their offsets in one buffer.
        let WitnessBuffers {
            mut columns,
            rows: stacked,
            ..
        } = self.backend.laid(columns, &offsets, rows << code.h);
        // Of the random rows, only the first is a column of the circuit.
        columns.drain(mask_column + 1..=mask_column + FRESH_ROWS);
        let values = self.commit_rows::<S>(stacked, rows, key);
        MaskedSegment {
            columns,
            values,
            pads,
            input_state,
            output_state,
        }
    }

    /// Commits to the rows of a fresh tree under the masks of `key`. With joint trees, they are
    /// encoded only when they are added to one.
    fn commit_rows<S: HashSuite>(
        &self,
        stacked: <B as CommitKernels>::Base,
        rows: usize,
        key: &Key,
    ) -> CommittedValues<B> {
        let code = code_shape(&self.registered.descriptor);
        let masks = Some(self.masks(key.clone()));
        if self.registered.is_joint() {
            CommittedValues::in_joint_tree(code, stacked, rows, masks)
        } else {
            CommittedValues::with_masks::<S>(self.backend, code, stacked, rows, masks)
        }
    }

    /// Returns the masked values of the boundaries before and after a segment.
    fn boundaries<S: HashSuite>(
        &self,
        statement: &impl StatementView,
        seed: &Seed,
        segment: usize,
        committed: &MaskedSegment<B>,
    ) -> BoundaryValues {
        let registered = self.registered;
        let mut pads = committed.pads.iter().copied();
        let mut masked_boundary = |boundary: usize, state: &[i32]| {
            padded_boundary::<S>(registered, statement, seed, boundary, state, &mut pads)
        };
        (
            masked_boundary(segment_before(registered, segment), &committed.input_state),
            masked_boundary(segment, &committed.output_state),
        )
    }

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
            let reason = "in mode 2 or with joint trees, hidden weights are proved in one process";
            return Err(VerifyError::Input(reason.to_owned()).into());
        }
        self.prove_fork::<S>(statement, ForkSeeds::new(*seed), segment, &committed)
    }

    /// Like [`Self::prove_segment`], for a transcript fork that need not start from the seed.
    fn prove_fork<S: HashSuite>(
        &self,
        statement: &impl StatementView,
        seeds: ForkSeeds,
        segment: usize,
        committed: &MaskedSegment<B>,
    ) -> Result<(SegmentProof, BoundaryValues), JobError> {
        let mut fork = self.run_fork::<S, _>(statement, seeds, segment, committed, prove_masked)?;
        fork.proof.opening.combined = Some(fork.result);
        Ok((fork.proof, fork.boundary_values))
    }

    /// Runs a segment's fork, and passes the claims that remain on its oracles to `open`.
    fn run_fork<S: HashSuite, T>(
        &self,
        statement: &impl StatementView,
        seeds: ForkSeeds,
        segment: usize,
        committed: &MaskedSegment<B>,
        open: impl FnOnce(
            &B,
            &mut Transcript<S>,
            &OpeningParams,
            &[&dyn Oracle<B>],
            &MaskedClaims<'_>,
        ) -> Result<T, OpeningError>,
    ) -> Result<Fork<T>, JobError> {
        let ForkSeeds { seed, start, .. } = &seeds;
        let backend = self.backend;
        let registered = self.registered;
        let pads = &committed.pads[..];
        let circuit = statement.circuit(registered, segment)?;
        let boundary_values = self.boundaries::<S>(statement, seed, segment, committed);
        let padded_input = hiding::padded_input::<S>(
            registered,
            statement,
            seed,
            segment,
            &circuit,
            SegmentBoundaries::default()
                .with_incoming(&boundary_values.0)
                .with_outgoing(&boundary_values.1),
        );
        let first_private_pad = shared_pads(&padded_input) as usize;
        let fork = || {
            segment_fork::<S>(start, statement, segment)
                .with_stretching(registered.security.is_stretched())
        };

        // Prove the claims, masking every value sent with a pad.
        // A backend that folds resident weights reads those that it opens below.
        let resident_oracle = if backend.folds_kept() {
            self.weight_oracle::<S>(segment)?
        } else {
            None
        };
        let weights = self.model.segment(segment).map_err(JobError::Store)?;
        let matrices = matrix_rows(&circuit, &weights.matrices);
        let matrices = resident_oracle
            .as_ref()
            .map_or(Weights::Rows(&matrices), |oracle| {
                Weights::Kept(ResidentWeights {
                    weights: oracle.values(),
                    digits: oracle.digits(),
                    plane: oracle.plane(),
                })
            });
        let segment_input = input_for_segment::<S>(
            registered,
            statement,
            seed,
            segment,
            &circuit,
            SegmentBoundaries::default()
                .with_incoming(&boundary_values.0)
                .with_outgoing(&boundary_values.1),
        );

        let (claims, _) = segment::prove_blinded(
            &mut fork(),
            Blinder::Under(&pads[first_private_pad..]),
            backend,
            &segment_input,
            &committed.columns,
            matrices,
            &BackendGrinder(backend),
        )?;
        let inverse = masked_inverse(&claims, &pads[first_private_pad..]);

        // Replay the claims as the verifier does, then run the row sumchecks.
        let mut transcript = fork();
        let params = registered.opening();
        let mut pending_claims = hiding::reduce_claims(
            &mut transcript,
            registered,
            &padded_input,
            segment,
            committed.root(),
            &claims,
            inverse,
        )?;
        let weight_oracle = match resident_oracle {
            Some(oracle) => Some(oracle),
            None => self.weight_oracle::<S>(segment)?,
        };
        let weights = weight_oracle.iter().map(|tree| tree as &dyn Oracle<B>);
        let oracles: Vec<&dyn Oracle<B>> = weights
            .chain([&committed.values as &dyn Oracle<B>])
            .collect();
        // `free` is the index of the first unused pad.
        let mut blinder = Blinder::Under(&pads[(pending_claims.free as usize).min(pads.len())..]);
        let mut rows_transcript = transcript.clone();
        let mut rows = Vec::with_capacity(oracles.len());
        for (&oracle, claim) in oracles.iter().zip(&pending_claims.oracles) {
            let claim = match claim.claim.clone() {
                Claim::Point { r, value } => Claim::Point {
                    r,
                    value: value.constant,
                },
                Claim::Tiles {
                    weights,
                    point,
                    value,
                } => Claim::Tiles {
                    weights,
                    point,
                    value: value.constant,
                },
            };
            rows.push(
                row_phase(
                    backend,
                    &mut rows_transcript,
                    &params,
                    &OpeningInput {
                        oracle,
                        claim,
                        partials: None,
                    },
                    &mut blinder,
                )
                .0,
            );
        }
        let reduced = hiding::rows(&mut transcript, &params, &mut pending_claims, &rows)?;
        pad_capacity::check_spare_pads(&params, &pending_claims)?;

        // Prove the equations between the masked values, then open all oracles at once.
        let line = line::prove_equations(
            &mut transcript.clone(),
            &pending_claims.equations,
            pads,
            pending_claims.free,
        )?;
        let zeros = lines::verify(
            &mut transcript,
            &pending_claims.equations,
            pending_claims.free,
            &line,
        )?;
        let masked_claims = MaskedClaims {
            oracles: &reduced,
            zeros: &zeros,
        };
        let result = open(backend, &mut transcript, &params, &oracles, &masked_claims)
            .map_err(|e| JobError::Opening(e.to_string()))?;
        let opening = OpeningProof {
            rows,
            combined: None,
        };
        Ok(Fork {
            proof: SegmentProof {
                claims,
                pads: Some(PadsProof { inverse, line }),
                opening,
            },
            boundary_values,
            closing: transcript.digest(),
            result,
        })
    }

    /// Proves inference on a public input, one segment at a time.
    ///
    /// # Errors
    /// Fails if the model's weights are not hidden, or a segment cannot be committed, proved or
    /// verified.
    ///
    /// # Secrecy
    /// `job_key` must be a fresh random key used only for this input. Two proofs of different
    /// values under the same key leak those values.
    pub fn prove<S: HashSuite>(
        &self,
        input: &PublicInput,
        job_key: &Key,
        progress: &Progress<'_>,
    ) -> Result<(Proof, Phases), JobError> {
        self.prove_with_mode::<S>(input, self.registered.default_mode(), job_key, progress)
    }

    /// Like [`Self::prove`], in the given mode.
    ///
    /// # Errors
    /// As for [`Self::prove`].
    pub fn prove_with_mode<S: HashSuite>(
        &self,
        input: &PublicInput,
        mode: Mode,
        job_key: &Key,
        progress: &Progress<'_>,
    ) -> Result<(Proof, Phases), JobError> {
        let statement = LazyStatement::new::<S>(self.registered, input.clone(), mode as u8)?;
        self.prove_with_keys_and_mode::<S>(
            input,
            mode,
            &ProofKeys::from_job_key(job_key, &input_digest::<S>(self.registered, &statement)),
            progress,
        )
    }

    /// Like [`Self::prove`], with explicit keys and a statement that may omit tokens. The proof is
    /// byte-identical to a cluster's proof with the same keys.
    ///
    /// # Errors
    /// As for [`Self::prove`].
    pub fn prove_with_keys<S: HashSuite>(
        &self,
        input: &PublicInput,
        keys: &ProofKeys,
        progress: &Progress<'_>,
    ) -> Result<(Proof, Phases), JobError> {
        self.prove_with_keys_and_mode::<S>(input, self.registered.default_mode(), keys, progress)
    }

    /// Like [`Self::prove_with_keys`], in the given mode.
    ///
    /// # Errors
    /// As for [`Self::prove_with_mode`].
    ///
    /// # Secrecy
    /// The mode is part of the statement, so keys used for one mode must not be reused for another.
    pub fn prove_with_keys_and_mode<S: HashSuite>(
        &self,
        input: &PublicInput,
        mode: Mode,
        keys: &ProofKeys,
        progress: &Progress<'_>,
    ) -> Result<(Proof, Phases), JobError> {
        let registered = self.registered;
        let descriptor = &self.registered.descriptor;
        check_supported(registered, mode as u8)?;
        if registered.epoch.is_none() {
            // Without an epoch the rows have no random tails, so the opened symbols would reveal
            // the pads.
            let reason = "the model is registered without an epoch, so its weights are not \
                          hidden: prove it as an ordinary job";
            return Err(VerifyError::Input(reason.to_owned()).into());
        }
        let statement = LazyStatement::new::<S>(registered, input.clone(), mode as u8)?;
        let segments = segment_count(descriptor);
        let commit = |segment: usize, input_state: &[i32]| {
            self.commit_with_keys::<S>(input, segment, input_state, keys)
        };
        // A missing file is reported before any work is done.
        self.weight_tree()?;
        let mut phases = Phases::default();
        let mut states = vec![Vec::new()];
        let mut builder =
            CommitmentsBuilder::new::<S>(registered, witness_cache_bytes(self.backend));
        for segment in 0..segments {
            let committed = phases.time("commit", || commit(segment, &states[segment]))?;
            states.push(committed.output_state.clone());
            phases.time("commit", || builder.push::<S>(self.backend, committed));
            progress("commit", segment + 1, segments);
        }
        let commitments = phases.time("commit", || builder.finish());
        let text_root = keys.shared.text.as_ref().map(TextOpening::root);
        let recommit = &|segment: usize| commit(segment, &states[segment]);
        // Both paths verify before releasing the proof. If an invalid proof were released, a
        // corrected second proof would reuse its pads.
        let proof = if registered.opens_each(mode) {
            self.prove_each::<S>(
                &statement,
                commitments,
                text_root,
                recommit,
                progress,
                &mut phases,
            )?
        } else {
            let proof = self.prove_aggregated::<S>(
                &statement,
                commitments,
                text_root,
                recommit,
                progress,
                &mut phases,
            )?;
            phases.time("verify", || read_proof::<S>(registered, &proof.write()))?;
            proof
        };
        Ok((proof, phases))
    }

    /// Proves and verifies committed segments, each with its own opening.
    fn prove_each<S: HashSuite>(
        &self,
        statement: &LazyStatement,
        commitments: Commitments<B>,
        text_root: Option<Digest>,
        recommit: Recommit<'_, B>,
        progress: &Progress<'_>,
        phases: &mut Phases,
    ) -> Result<Proof, JobError> {
        let registered = self.registered;
        let Commitments {
            cached, mut roots, ..
        } = commitments;
        roots.extend(text_root);
        let (seed, seed_nonce) = draw_seed::<S, B>(self.backend, registered, statement, &roots);
        let mut header = header::<S>(registered, statement, roots, seed_nonce);
        let segments = cached.len();
        let mut proofs = Vec::with_capacity(segments);
        let mut fork_start = seed;
        for (segment, cached) in cached.into_iter().enumerate() {
            let committed = match cached {
                Some(committed) => committed,
                None => phases.time("commit again", || recommit(segment))?,
            };
            let seeds = ForkSeeds::new(seed).with_start(fork_start);
            let (proof, (before, after)) = phases.time("prove", || {
                self.prove_fork::<S>(statement, seeds, segment, &committed)
            })?;
            let circuit = statement.circuit(registered, segment)?;
            let verify_proof = || {
                verify_segment::<S>(
                    registered,
                    statement,
                    seeds,
                    SegmentInstance::new(segment, &circuit, header.roots[segment]),
                    SegmentBoundaries::default()
                        .with_incoming(&before)
                        .with_outgoing(&after),
                    &proof,
                )
            };
            let closing = phases.time("verify", verify_proof)?.digest;
            fork_start = next_start(statement.mode, fork_start, closing);
            proofs.push(proof);
            header.boundaries.extend(after);
            progress("prove", segment + 1, segments);
        }
        Ok(Proof {
            header,
            segments: proofs,
            opening: None,
        })
    }
}

/// Returns a proof's header without its boundary values.
fn header<S: HashSuite>(
    registered: &Registered,
    statement: &LazyStatement,
    roots: Vec<Digest>,
    seed_nonce: u64,
) -> Header {
    Header {
        version: registered.proof_version(),
        suite: S::ID,
        mode: statement.mode as u8,
        model_id: statement.model_id,
        ids: statement.input.ids.clone(),
        sequences: statement.input.sequences.clone(),
        output: statement.input.output.clone(),
        roots,
        seed_nonce,
        boundaries: Vec::new(),
    }
}

/// Removes token and activation values from an error, because errors reach logs and clients.
fn redact(error: JobError) -> JobError {
    match error {
        JobError::Completion { .. } => {
            JobError::Redacted("the completion is not the model's output")
        }
        JobError::Infer(_) | JobError::HiddenValue(_) => {
            JobError::Redacted("the input or hidden state is invalid for this model")
        }
        JobError::Witness(_) => JobError::Redacted("a value is outside the provable range"),
        error => error,
    }
}

/// Returns the masked inverse of the lookups' common denominator. Its pad comes after the pads of
/// all claims.
fn masked_inverse(claims: &ClaimsProof, pads: &[QM31]) -> QM31 {
    // The first LogUp message holds the two numerators and then the two denominators of the root's
    // children. Adding their pads back gives the true denominators.
    let denominator = |layer: &[QM31; 4]| (layer[2] + pads[2]) * (layer[3] + pads[3]);
    let value = claims
        .logup
        .first()
        .map_or(ZERO, |root| denominator(&root.mask));
    let inverse = if value == ZERO { ZERO } else { value.inverse() };
    Blinder::Under(pads).nth(claims.count(), inverse)
}
