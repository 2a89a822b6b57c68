//! Registers a model: checks every property of the weights that proofs rely on, lays the weights
//! out in tiles, and encodes and commits each segment once. Start at [`register_groups`].
//!
//! Layout (`docs/specification/soundness.md`, "Tiles"): a tile has `2^a` inputs by `2^b` outputs,
//! where `a` is `tile_k_log` and `b` is `tile_n_log`, with the input index varying fastest. The
//! tiles of a matrix are ordered by output tile, then by input tile, and the matrices are in
//! segment order. A committed row of `2^h` weights holds `2^(h-a-b)` tiles, and the last row is
//! padded with zero tiles. Weights are split into base-256 digits, and a digit plane holds one
//! digit of every weight.

mod encoder;
mod groups;

pub use crate::ungrouped::separate_trees::{
    committed_bytes, committed_bytes_of, register, register_with_codewords,
};
pub(crate) use crate::ungrouped::single_tree::open_weight_tree;
pub use crate::ungrouped::single_tree::{
    JointRegistrar, WEIGHT_TREE_FILE, register_joint, weight_tree_bytes, weight_tree_path,
};
pub(crate) use encoder::OracleFile;
pub use encoder::{EncodeTask, WeightEncoder};
pub use groups::{GroupWeights, group_tree_path, open_group_tree, rebuild_group, register_groups};

use crate::kernels::simd::Simd;
use crate::kernels::{CodeShape, CommitKernels};
use crate::prover::commitment::{ByteRows, RegisteredOracle, RegistrationError};
use obelysk_model::check::{CheckError, Checker, check_segment_weights};
use obelysk_model::store::StoreError;
use obelysk_model::{Matrix, WeightSource};
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::functions::FunctionLayout;
use obelysk_protocol::circuit::{
    self, BuildError, Circuit, PublicInput, exp_tables, segment_count,
};
use obelysk_protocol::transcript::{Blake2s, Digest, HashSuite, Poseidon252};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::opening::OpeningParams;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use std::path::{Path, PathBuf};

/// The reason why a model cannot be registered or loaded.
#[derive(Debug, thiserror::Error)]
pub enum RegisterError {
    /// The weights fail the registration check.
    #[error("the model breaks a bound the proof relies on: {0}")]
    Check(#[from] CheckError),
    /// The circuits cannot be built for this model.
    #[error("the model cannot be proved: {0}")]
    Circuit(#[from] BuildError),
    /// The code's size is not supported.
    #[error(
        "rows of 2^{h} at rate 2^-{blowup_log} are not supported: choose row_log in 2..=24 and \
         blowup_log in 1..=4"
    )]
    Code {
        /// log2 of the row length.
        h: u32,
        /// log2 of the inverse rate.
        blowup_log: u32,
    },
    /// The file of a segment's committed weights cannot be written or used.
    #[error("segment {segment}: {source}")]
    Oracle {
        /// Index of the segment.
        segment: usize,
        /// The underlying error.
        source: RegistrationError,
    },
    /// The files of the integer model cannot be read.
    #[error("cannot read the integer model: {0}")]
    Store(#[from] StoreError),
    /// This kind of model does not support proofs that are blinded with one-time pads.
    #[error(
        "this kind of model cannot be registered with an epoch (masked weight commitments): {0}"
    )]
    Epoch(VerifyError),
    /// The secret for the hidden weights is not available.
    #[error("{0}")]
    Secret(String),
    /// The weights on disk differ from the registered weights.
    #[error(
        "segment {segment}: the local weights do not match the registered root: fetch or register \
         the model again"
    )]
    Weights {
        /// Index of the segment.
        segment: usize,
    },
}

/// Selects whether the codewords of a segment's weights are stored on disk, or only their Merkle
/// tree. The proof bytes are the same either way.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Codewords {
    /// Stored if a segment's codewords take at most this many bytes.
    UpTo(u64),
    /// Always stored.
    Kept,
    /// Recomputed from the weights, at the positions that a proof opens.
    #[default]
    Recomputed,
}

impl Codewords {
    /// Returns whether the codewords of this many rows are stored.
    pub(crate) fn should_store(self, code: CodeShape, rows: usize) -> bool {
        match self {
            // A codeword has `2^log_n` symbols of four bytes each.
            Self::UpTo(max_bytes) => (4 * rows as u64) << code.log_n() <= max_bytes,
            Self::Kept => true,
            Self::Recomputed => false,
        }
    }
}

/// Returns the shape of the code that a model's oracles use.
#[must_use]
pub fn code_shape(descriptor: &Descriptor) -> CodeShape {
    CodeShape {
        h: u32::from(descriptor.row_log()),
        blowup_log: u32::from(descriptor.blowup_log()),
    }
}

/// Lays out a segment's matrices as rows of `2^h` weights. The result is empty if there are no
/// matrices.
#[must_use]
pub fn weight_stack(descriptor: &Descriptor, matrices: &[Matrix]) -> ByteRows {
    span_weight_stack(descriptor, &[matrices])
}

/// Like [`weight_stack`], for several segments, each of which starts a new row.
pub(crate) fn span_weight_stack(descriptor: &Descriptor, segments: &[&[Matrix]]) -> ByteRows {
    let digits = descriptor.weight_digits();
    let row_len = 1 << descriptor.row_log();
    let padded_len = |matrices: &&[Matrix]| {
        let weight_count: usize = matrices.iter().map(|matrix| matrix.data.len()).sum();
        weight_count.next_multiple_of(row_len)
    };
    let plane_len: usize = segments.iter().map(padded_len).sum();
    let mut bytes = crate::unfilled::vec(digits * plane_len);
    for digit in 0..digits {
        let mut offset = digit * plane_len;
        for &matrices in segments {
            for matrix in matrices {
                let data = if digit == 0 {
                    &matrix.data
                } else {
                    &matrix.high
                };
                offset += write_tiles(descriptor, matrix, data, &mut bytes[offset..]);
            }
            let end = offset.next_multiple_of(row_len);
            bytes[offset..end].fill(0);
            offset = end;
        }
        bytes[offset..(digit + 1) * plane_len].fill(0);
    }
    ByteRows {
        bytes,
        digits,
        masks: None,
    }
}

/// Writes `data`, one digit of every weight of `matrix`, tile by tile to the start of `out`.
/// Returns the number of bytes written.
fn write_tiles(descriptor: &Descriptor, matrix: &Matrix, data: &[i8], out: &mut [i8]) -> usize {
    let tile_inputs = 1usize << descriptor.tile_k_log();
    let tile_outputs = 1usize << descriptor.tile_n_log();
    let tile_len = tile_inputs * tile_outputs;
    let input_tiles = matrix.inputs / tile_inputs;
    let len = input_tiles * (matrix.outputs / tile_outputs) * tile_len;
    out[..len]
        .par_chunks_exact_mut(tile_len)
        .enumerate()
        .for_each(|(index, tile)| {
            let first_output = index / input_tiles * tile_outputs;
            let first_input = index % input_tiles * tile_inputs;
            for (output, run) in (first_output..).zip(tile.chunks_exact_mut(tile_inputs)) {
                run.copy_from_slice(&data[output * matrix.inputs + first_input..][..tile_inputs]);
            }
        });
    len
}

/// Returns the digit planes of every matrix of a circuit, lowest digit first. One stored matrix may
/// be split by blocks of outputs into several of the circuit's matrices.
#[must_use]
pub fn matrix_rows<'a>(circuit: &Circuit, matrices: &'a [Matrix]) -> Vec<&'a [i8]> {
    split_matrices(
        circuit,
        matrices
            .iter()
            .map(|matrix| matrix.digits().collect())
            .collect(),
    )
}

/// Like [`matrix_rows`], from the digit planes of each stored matrix.
pub(crate) fn split_matrices<'a>(circuit: &Circuit, matrices: Vec<Vec<&'a [i8]>>) -> Vec<&'a [i8]> {
    let mut out = Vec::with_capacity(circuit.matrices.len());
    let mut stored = matrices.iter().peekable();
    let mut from = 0;
    for block in &circuit.matrices {
        let Some(matrix) = stored.peek() else { break };
        let to = from + block.inputs * block.outputs;
        out.extend(
            matrix
                .iter()
                .map(|&digits| &digits[from.min(digits.len())..to.min(digits.len())]),
        );
        from = if to < matrix[0].len() { to } else { 0 };
        if from == 0 {
            stored.next();
        }
    }
    out
}

/// Suffix of the files that hold committed weights. These files can be rebuilt from the weights at
/// any time.
pub const COMMITTED_SUFFIX: &str = ".obw";

/// Returns the path of a segment's committed weights. The index after the last segment refers to
/// the committed function tables (lookup tables such as activations and exponentials).
#[must_use]
pub fn oracle_path(dir: &Path, segment: usize) -> PathBuf {
    dir.join(format!("oracle-{segment:03}{COMMITTED_SUFFIX}"))
}

/// Builds an all-zero input of `rows` rows; circuits and security estimates depend only on its
/// shape. For a decoder, the input has as many checked rows (rows whose next token is proved) as
/// possible, in as few sequences as the context length allows.
#[must_use]
pub fn blank_input(descriptor: &Descriptor, rows: usize) -> PublicInput {
    PublicInput::blank(descriptor, rows)
}

/// Builds every circuit at the smallest token count, at the largest, and at one below the largest,
/// to ensure that a registered model can be proved.
pub(crate) fn check_provable(descriptor: &Descriptor) -> Result<(), RegisterError> {
    let exponentials = exp_tables();
    let limit = match descriptor {
        Descriptor::Encoder(encoder) => descriptor.max_tokens().min(encoder.positions as usize),
        Descriptor::Int8(_) | Descriptor::Int16(_) => descriptor.max_tokens(),
    };
    for tokens in [1, limit.saturating_sub(1).max(1), limit] {
        let input = blank_input(descriptor, tokens);
        for segment in 0..segment_count(descriptor) {
            circuit::build(descriptor, &exponentials, &input, segment)?;
        }
    }
    let code = code_shape(descriptor);
    let params = OpeningParams {
        h: code.h,
        blowup_log: code.blowup_log,
        tail: 0,
        salt: 0,
        queries: 1,
        g_fold: 0,
        g_query: 0,
    };
    params.validate().map_err(|_| RegisterError::Code {
        h: code.h,
        blowup_log: code.blowup_log,
    })
}

/// Commits a model's segments one by one, in any order and on any machine, before the model's
/// descriptor is complete. The result equals that of [`register_with_codewords`] with the standard
/// security parameters, but the caller must have run the registration check on each segment.
#[derive(Clone, Debug)]
pub struct Committer {
    suite: u8,
    dir: PathBuf,
    codewords: Codewords,
}

impl Committer {
    /// Creates a committer that uses the hash suite with this id, and writes its files into `dir`.
    #[must_use]
    pub fn new(suite: u8, dir: &Path, codewords: Codewords) -> Self {
        Self {
            suite,
            dir: dir.to_owned(),
            codewords,
        }
    }

    /// Builds the registration of a model whose segments have these roots. It checks that the
    /// descriptor is provable, and commits the function tables if the suite opens them.
    ///
    /// # Errors
    /// [`RegisterError`] if there is not one root per segment, the descriptor is invalid or not
    /// provable, or the file of the function tables cannot be written.
    pub fn finish(
        &self,
        descriptor: Descriptor,
        roots: &[Digest],
        manifest: Digest,
    ) -> Result<Registered, RegisterError> {
        self.finish_with(&Simd::default(), descriptor, roots, manifest)
    }

    /// Like [`Self::finish`], with any encoder for the function tables.
    ///
    /// # Errors
    /// As [`Self::finish`], or the encoder's error.
    pub fn finish_with<E: WeightEncoder>(
        &self,
        encoder: &E,
        descriptor: Descriptor,
        roots: &[Digest],
        manifest: Digest,
    ) -> Result<Registered, E::Error> {
        let segments = segment_count(&descriptor);
        if roots.len() != segments {
            let wrong_length = CheckError::Length {
                at: "roots".into(),
                found: roots.len(),
                expected: segments,
            };
            return Err(RegisterError::from(wrong_length).into());
        }
        Checker::new(&descriptor).map_err(RegisterError::from)?;
        check_provable(&descriptor)?;
        let opens_tables = if self.suite == Poseidon252::ID {
            Poseidon252::OPENS_TABLES
        } else {
            Blake2s::OPENS_TABLES
        };
        let mut tables = None;
        if opens_tables {
            let stack = function_stack(&descriptor)?;
            tables = Some(self.encode(encoder, &descriptor, stack, segments)?);
        }
        let security = SecurityParams::standard(descriptor.blowup_log());
        Ok(Registered {
            descriptor,
            roots: roots.iter().copied().map(Some).collect(),
            segment_digests: Vec::new(),
            tables,
            security,
            manifest,
            epoch: None,
        })
    }

    pub(crate) fn encode<E: WeightEncoder>(
        &self,
        encoder: &E,
        descriptor: &Descriptor,
        stack: ByteRows,
        segment: usize,
    ) -> Result<Digest, E::Error> {
        let encode = match self.suite {
            Poseidon252::ID => encode::<Poseidon252, E>,
            _ => encode::<Blake2s, E>,
        };
        encode(
            encoder,
            descriptor,
            stack,
            &self.dir,
            self.codewords,
            segment,
        )
    }
}

/// Lays out the function tables of all segments as rows.
pub(crate) fn function_stack(descriptor: &Descriptor) -> Result<ByteRows, RegisterError> {
    Ok(FunctionLayout::of_model(descriptor, &exp_tables())?
        .stack()
        .into())
}

/// Describes the file at `path` that receives the rows of `task`.
fn oracle_file<'a>(
    path: &'a Path,
    segment: usize,
    task: &EncodeTask,
    codewords: Codewords,
) -> OracleFile<'a> {
    let rows = task.rows.rows(task.code.h).unwrap_or(0);
    OracleFile {
        path,
        segment,
        stores_codewords: codewords.should_store(task.code, rows),
    }
}

/// Encodes a segment's rows into its file in `dir` and returns their root.
pub(crate) fn encode<S: HashSuite, E: WeightEncoder>(
    encoder: &E,
    descriptor: &Descriptor,
    stack: ByteRows,
    dir: &Path,
    codewords: Codewords,
    segment: usize,
) -> Result<Digest, E::Error> {
    let task = EncodeTask::new(stack, code_shape(descriptor));
    oracle_file(&oracle_path(dir, segment), segment, &task, codewords).write::<S, E>(encoder, task)
}

/// Rebuilds the file of one segment's committed weights in `dir`, from weights of any origin. The
/// file appears atomically, and only if the Merkle root shows that the weights are the registered
/// ones.
///
/// The segments of a joint registration have no file. Their weights are only compared with the
/// segment's registered digest.
///
/// # Errors
/// [`RegisterError::Weights`] if the weights differ from the registered ones, an error if a file
/// cannot be read or written, or the encoder's error.
pub fn rebuild_segment<S: HashSuite, E: WeightEncoder>(
    encoder: &E,
    model: &dyn WeightSource,
    registered: &Registered,
    dir: &Path,
    codewords: Codewords,
    segment: usize,
) -> Result<(), E::Error> {
    let descriptor = &registered.descriptor;
    let checked_stack = || {
        let segment_weights = model.segment(segment)?;
        check_segment_weights(descriptor, segment, &segment_weights)?;
        Ok::<_, RegisterError>(weight_stack(descriptor, &segment_weights.matrices))
    };
    let rows = checked_stack()?;
    rebuild_rows::<S, E>(encoder, rows, registered, dir, codewords, segment)
}

/// Like [`rebuild_segment`], from the segment's rows, which may have masks.
pub(crate) fn rebuild_rows<S: HashSuite, E: WeightEncoder>(
    encoder: &E,
    rows: ByteRows,
    registered: &Registered,
    dir: &Path,
    codewords: Codewords,
    segment: usize,
) -> Result<(), E::Error> {
    let task = EncodeTask::new(rows, code_shape(&registered.descriptor));
    let root = registered.roots.get(segment).copied().flatten();
    let is_registered = if task.rows.bytes.is_empty() {
        root.is_none()
    } else if has_own_tree(registered, segment) {
        return oracle_file(&oracle_path(dir, segment), segment, &task, codewords)
            .rebuild::<S, E>(encoder, task, root);
    } else {
        registered.segment_digest(segment) == Some(encoder.weight_parts::<S>(task)?.digest())
    };
    if is_registered {
        Ok(())
    } else {
        Err(RegisterError::Weights { segment }.into())
    }
}

/// Like [`rebuild_segment`] for a model's function tables, if its suite commits to them. The tables
/// are derived from the descriptor.
///
/// # Errors
/// [`RegisterError::Weights`] if the registration commits to different tables, an error if the
/// file cannot be written, or the encoder's error.
pub fn rebuild_tables<S: HashSuite, E: WeightEncoder>(
    encoder: &E,
    registered: &Registered,
    dir: &Path,
    codewords: Codewords,
) -> Result<(), E::Error> {
    let descriptor = &registered.descriptor;
    let segment = segment_count(&registered.descriptor);
    let path = oracle_path(dir, segment);
    if registered.tables.is_none() || path.exists() {
        return Ok(());
    }
    let task = EncodeTask::new(function_stack(descriptor)?, code_shape(descriptor));
    oracle_file(&path, segment, &task, codewords).rebuild::<S, E>(encoder, task, registered.tables)
}

/// Opens a segment's committed weights. The index after the last segment opens the model's
/// committed function tables.
///
/// # Errors
/// [`RegisterError::Oracle`] if the file is missing or belongs to different data.
pub fn open_oracle<S: HashSuite, B: CommitKernels>(
    backend: &B,
    model: &dyn WeightSource,
    registered: &Registered,
    dir: &Path,
    segment: usize,
) -> Result<Option<RegisteredOracle<B>>, RegisterError> {
    let descriptor = model.descriptor();
    let is_function_tables = segment == segment_count(descriptor);
    let root = if is_function_tables {
        registered.tables
    } else {
        registered.roots.get(segment).copied().flatten()
    };
    let Some(root) = root else { return Ok(None) };
    let stack = match is_function_tables {
        true => function_stack(descriptor)?,
        false => weight_stack(descriptor, &model.segment(segment)?.matrices),
    };
    open_rows::<S, B>(backend, stack, registered, dir, segment, &root).map(Some)
}

/// Like [`open_oracle`], from the segment's rows, which may have masks, and their tree's root.
pub(crate) fn open_rows<S: HashSuite, B: CommitKernels>(
    backend: &B,
    rows: ByteRows,
    registered: &Registered,
    dir: &Path,
    segment: usize,
    root: &Digest,
) -> Result<RegisteredOracle<B>, RegisterError> {
    let code = code_shape(&registered.descriptor);
    let oracle = if has_own_tree(registered, segment) {
        RegisteredOracle::open::<S>(backend, code, rows, &oracle_path(dir, segment), root)
    } else {
        RegisteredOracle::in_joint_tree::<S>(backend, code, rows, root)
    };
    oracle.map_err(|source| RegisterError::Oracle { segment, source })
}

/// Returns whether the rows with this index are committed in a tree and a file of their own. That is
/// so for the function tables, which follow the last segment, and in format 2 for every segment.
pub(crate) fn has_own_tree(registered: &Registered, segment: usize) -> bool {
    segment == segment_count(&registered.descriptor) || !registered.is_joint()
}
