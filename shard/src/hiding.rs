//! Registers models with hidden weights, and proves their segments. These proofs send their values
//! masked with one-time pads.
//!
//! This module is the counterpart of `registration` and `job` for models registered with an epoch,
//! the id of one set of masked weight commitments. [`crate::group`] puts its steps in order. The
//! verifier's `hiding` module describes what is proved.
//!
//! Commitments are masked with tails (random coefficients appended to each row) and salts (random
//! symbols in each Merkle leaf). Each segment is proved in a fork, its own Fiat-Shamir transcript.
//!
//! The caller must count the proofs made for each registration and generate a fresh random key for
//! each proof.

mod keys;
mod link;
mod pad_capacity;
mod paths;
mod weights;
mod witness;

pub use keys::{EdgeKeys, ProofKeys, Secret, SegmentKeys, SegmentSecret, SharedKeys};
pub use link::link;
pub use pad_capacity::row_log_for_pads;
pub(crate) use paths::OpenedOracles;
pub use weights::{
    commit_weights, commit_weights_with, rebuild_group, register_hidden, uncommitted_registration,
};
pub(crate) use weights::{masked_rows, missing_key};

use crate::group::Masking;
use crate::group::settings::PipelineSettings;
use crate::job::{Backend, BackendGrinder, JobError, SegmentRun};
use crate::kernels::layer::WitnessBuffers;
use crate::kernels::proof::{ProofKernels, ResidentWeights, Weights};
use crate::kernels::{CodeShape, CommitKernels, Masks};
use crate::local::{Phases, Progress, prove_with_masking};
use crate::prover::blinder::Blinder;
use crate::prover::commitment::{CommittedValues, Oracle};
use crate::prover::masked::MaskedPart;
use crate::prover::opening::{OpeningInput, row_phase};
use crate::prover::{line, segment};
use crate::registration::{code_shape, matrix_rows};
use keys::{padded_boundary, qm31_from_cells};
use obelysk_model::WeightSource;
use obelysk_protocol::circuit::{Circuit, LayerForm, PublicInput, segment_count};
use obelysk_protocol::field::{FieldExpOps as _, M31, QM31, ZERO};
use obelysk_protocol::masks::{Key, Stream};
use obelysk_protocol::transcript::{Digest, HashSuite, Seed, Transcript};
use obelysk_protocol::verifier::aggregate::{
    ForkSeeds, LazyStatement, SegmentBoundaries, StatementView, segment_fork,
};
use obelysk_protocol::verifier::boundary::{input_for_span, segment_before};
use obelysk_protocol::verifier::final_sumcheck::value_rows;
use obelysk_protocol::verifier::hiding::{self, PadsProof, add_mask_column, shared_pads};
use obelysk_protocol::verifier::opening::{
    BatchedSegment, Claim, FRESH_ROWS, MaskedClaims, OpeningError, OpeningParams, OpeningProof,
};
use obelysk_protocol::verifier::parsed::BatchedPads;
use obelysk_protocol::verifier::proof::{Proof, SegmentProof};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::seed::input_digest;
use obelysk_protocol::verifier::segment::ClaimsProof;
use obelysk_protocol::verifier::{VerifyError, line as lines};
use std::path::Path;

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
pub(crate) struct Fork<T> {
    /// The segment's proof, with only the row step of its opening.
    pub proof: SegmentProof,
    pub boundary_values: BoundaryValues,
    /// The closing digest of the fork's transcript.
    pub closing: Digest,
    /// The opening, or the batched claim.
    pub result: T,
}

/// A segment's witness, committed together with random rows.
pub struct MaskedSegment<B: Backend> {
    columns: Vec<<B as ProofKernels>::Base>,
    pub(crate) values: CommittedValues<B>,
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
    pub(crate) fn forward_segment(
        &self,
        public_input: &PublicInput,
        segment: usize,
        input_state: &[i32],
        keys: &SegmentKeys,
    ) -> Result<Vec<i32>, JobError> {
        let input = keys.edges.input(self.registered, public_input, segment)?;
        let run = SegmentRun {
            form: LayerForm::Plain,
            short_block: None,
            link: None,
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
    pub(crate) fn commit_witness<S: HashSuite>(
        &self,
        public_input: &PublicInput,
        segment: usize,
        input_state: &[i32],
        keys: &SegmentKeys,
    ) -> Result<MaskedSegment<B>, JobError> {
        let input = keys.edges.input(self.registered, public_input, segment)?;
        let run = SegmentRun {
            form: LayerForm::Plain,
            short_block: None,
            link: None,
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
        let circuit = add_mask_column(self.registered, circuit);
        let pads = random[1]
            .as_chunks::<4>()
            .0
            .iter()
            .map(qm31_from_cells)
            .collect();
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

    /// Commits to a segment's values under the masks of `key`. They are encoded only when they are
    /// added to their group's tree.
    fn commit_rows<S: HashSuite>(
        &self,
        stacked: <B as CommitKernels>::Base,
        rows: usize,
        key: &Key,
    ) -> CommittedValues<B> {
        let code = code_shape(&self.registered.descriptor);
        let masks = Some(self.masks(key.clone()));
        match PipelineSettings::of(self.registered).own_tree {
            None => CommittedValues::in_joint_tree(code, stacked, rows, masks),
            Some(_) => CommittedValues::with_masks::<S>(self.backend, code, stacked, rows, masks),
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

    /// Runs the fork of a segment that shares its group's opening, up to its batched claim.
    pub(crate) fn batch_fork<S: HashSuite>(
        &self,
        statement: &impl StatementView,
        seeds: ForkSeeds,
        segment: usize,
        committed: &MaskedSegment<B>,
    ) -> Result<Fork<(BatchedSegment, MaskedPart<B>)>, JobError> {
        let mut fork =
            self.run_fork::<S, _>(statement, seeds, segment, committed, MaskedPart::batch)?;
        let (_, part) = &fork.result;
        let with_sigma = |pads| BatchedPads::new(pads, part.sigma()).into_stored();
        fork.proof.pads = fork.proof.pads.map(with_sigma);
        Ok(fork)
    }

    /// Runs a segment's fork, and passes the claims that remain on its oracles to `open`.
    pub(crate) fn run_fork<S: HashSuite, T>(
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
        let registration = self.registered;
        let pads = &committed.pads[..];
        let circuit = statement.circuit(self.registered, segment)?;
        let boundary_values = self.boundaries::<S>(statement, seed, segment, committed);
        let padded_input = hiding::input_with_pads::<S>(
            registration,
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
                .with_stretching(registration.security.is_stretched)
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
        let segment_input = input_for_span::<S>(
            registration,
            statement,
            seed,
            segment..segment + 1,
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
        let params = registration.opening();
        let mut pending_claims = hiding::reduce_padded_claims(
            &mut transcript,
            registration,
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
        let keys = self.job_keys::<S>(input, self.registered.default_mode() as u8, job_key)?;
        self.prove_with_keys::<S>(input, &keys, progress)
    }

    /// Derives a proof's keys from the job's key and the statement, which includes the mode.
    pub(crate) fn job_keys<S: HashSuite>(
        &self,
        input: &PublicInput,
        mode: u8,
        job_key: &Key,
    ) -> Result<ProofKeys, VerifyError> {
        let registration = self.registered;
        let statement = LazyStatement::new::<S>(registration, input.clone(), mode)?;
        let digest = input_digest::<S>(registration, &statement);
        Ok(ProofKeys::from_job_key(job_key, &digest))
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
        let mode = self.registered.default_mode() as u8;
        prove_with_masking::<S, B>(&self.masking(keys), input, mode, progress)
    }

    /// Returns the masking of one proof, for every segment that the secret covers.
    #[must_use]
    pub fn masking(&self, keys: &ProofKeys) -> Masking<'_, B> {
        let segments = segment_count(&self.registered.descriptor);
        let mut masking = Masking::new(self.backend, self.registered, self.model, self.dir);
        for segment in 0..segments {
            if let Some(key) = self.secret.of_rows(self.registered, segment) {
                masking.add_segment(
                    SegmentSecret { segment, key },
                    keys.for_segment(segment, segments),
                );
            }
        }
        masking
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
