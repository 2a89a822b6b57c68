//! Defines [`WeightEncoder`], the part of a registration that encodes and hashes weights, and
//! writes its result to a segment's file. Everything else in a registration is the same on every
//! device.

use super::RegisterError;
use crate::kernels::reference::join_digit_planes;
use crate::kernels::{CodeShape, CommitKernels, LeafParts};
use crate::prover::commitment::{ByteRows, OracleWriter};
use obelysk_protocol::transcript::{Digest, HashSuite};
use std::path::Path;

/// The weights of one segment, or a model's function tables, to be encoded and hashed.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct EncodeTask {
    /// The weights: at least one whole row.
    pub rows: ByteRows,
    /// The code of the rows.
    pub code: CodeShape,
    /// The registered root, if the tree is being rebuilt. The caller compares the result with it.
    pub expected_root: Option<Digest>,
}

impl EncodeTask {
    /// Creates a task for rows that have no registered root yet.
    #[must_use]
    pub fn new(rows: ByteRows, code: CodeShape) -> Self {
        Self {
            rows,
            code,
            expected_root: None,
        }
    }

    /// Sets the registered root.
    #[must_use]
    pub(crate) fn expecting(self, root: Digest) -> Self {
        Self {
            expected_root: Some(root),
            ..self
        }
    }

    /// Computes the rows' parts of a joint tree from their own tree, which `encoder` builds.
    ///
    /// # Errors
    /// Fails if the encoder's device does.
    pub fn parts_from_tree<S: HashSuite, E: WeightEncoder + ?Sized>(
        self,
        encoder: &E,
    ) -> Result<LeafParts, E::Error> {
        // Leaves with salts are always hashed.
        if self.rows.masks.is_some() {
            let nodes = encoder.encode_weights::<S>(self, None)?;
            return Ok(LeafParts::from_tree_nodes(nodes));
        }
        LeafParts::from_own_tree(self.row_count(), self.code, |leaves| {
            encoder.encode_weights::<S>(self, leaves)
        })
    }

    fn row_count(&self) -> usize {
        self.rows.rows(self.code.h).unwrap_or(0)
    }
}

/// Computes the Merkle trees of weights. Every backend is an encoder; other encoders choose a
/// device for each tree.
pub trait WeightEncoder {
    /// The error of a registration that uses this encoder.
    type Error: From<RegisterError>;

    /// Encodes the rows and returns all nodes of their tree, level by level from the leaves. If
    /// `leaves` is given, it is filled as by [`CommitKernels::encode_int8`]; masked rows have none.
    ///
    /// # Errors
    /// Fails if the encoder's device does.
    fn encode_weights<S: HashSuite>(
        &self,
        task: EncodeTask,
        leaves: Option<&mut [u8]>,
    ) -> Result<Vec<Digest>, Self::Error>;

    /// Encodes the rows and returns their parts of a joint tree's leaves.
    ///
    /// # Errors
    /// Fails if the encoder's device does.
    fn weight_parts<S: HashSuite>(&self, task: EncodeTask) -> Result<LeafParts, Self::Error> {
        task.parts_from_tree::<S, Self>(self)
    }
}

impl<B: CommitKernels> WeightEncoder for B {
    type Error = RegisterError;

    fn encode_weights<S: HashSuite>(
        &self,
        task: EncodeTask,
        leaves: Option<&mut [u8]>,
    ) -> Result<Vec<Digest>, RegisterError> {
        let ByteRows {
            bytes,
            digits,
            masks,
        } = task.rows;
        let tree = match masks {
            Some(masks) => {
                let values = join_digit_planes(&bytes, digits);
                drop(bytes);
                self.masked_tree::<S>(&self.base(values), task.code, &masks)
            }
            None => self.encode_int8::<S>(&self.int8(bytes), digits, task.code, leaves),
        };
        Ok(self.all_nodes(&tree))
    }

    fn weight_parts<S: HashSuite>(&self, task: EncodeTask) -> Result<LeafParts, RegisterError> {
        if task.rows.masks.is_some() {
            return task.parts_from_tree::<S, B>(self);
        }
        let row_count = task.row_count();
        let rows = self.int8(task.rows.bytes);
        Ok(self.int8_parts::<S>(&rows, task.rows.digits, row_count, task.code))
    }
}

/// The file that receives a segment's committed weights.
#[derive(Clone, Copy)]
pub(crate) struct OracleFile<'a> {
    pub(crate) path: &'a Path,
    /// The index of the segment, for error messages.
    pub(crate) segment: usize,
    /// Whether the file gets the codewords as well as their tree.
    pub(crate) stores_codewords: bool,
}

impl OracleFile<'_> {
    /// Encodes the rows into this file and returns their root.
    pub(crate) fn write<S: HashSuite, E: WeightEncoder>(
        self,
        encoder: &E,
        task: EncodeTask,
    ) -> Result<Digest, E::Error> {
        let file_error = |source| RegisterError::Oracle {
            segment: self.segment,
            source,
        };
        let mut writer =
            OracleWriter::create(self.path, task.code, &task.rows, self.stores_codewords)
                .map_err(file_error)?;
        let nodes = encoder.encode_weights::<S>(task, writer.leaves())?;
        writer.finish::<S>(&nodes).map_err(file_error)?;
        Ok(nodes.last().copied().unwrap_or_default())
    }

    /// Like [`Self::write`], but the file appears atomically, and only if the rows have the
    /// registered `root`.
    pub(crate) fn rebuild<S: HashSuite, E: WeightEncoder>(
        self,
        encoder: &E,
        task: EncodeTask,
        root: Option<Digest>,
    ) -> Result<(), E::Error> {
        let segment = self.segment;
        let root = root.ok_or(RegisterError::Weights { segment })?;
        let temporary = OracleFile {
            path: &self.path.with_extension("new"),
            ..self
        };
        let install = |actual_root| {
            if actual_root != root {
                return Err(RegisterError::Weights { segment });
            }
            obelysk_files::rename(temporary.path, self.path).map_err(|e| RegisterError::Oracle {
                segment,
                source: e.into(),
            })
        };
        let result = temporary
            .write::<S, E>(encoder, task.expecting(root))
            .and_then(|actual_root| Ok(install(actual_root)?));
        if result.is_err() {
            let _ = std::fs::remove_file(temporary.path);
        }
        result
    }
}
