//! Registers a model for proof format 3, with one joint tree over the weights of all segments.
//!
//! The tree is the only stored commitment. Opened symbols are recomputed from the weights, so a
//! segment needs no file of its own.

use crate::job::{Backend, LoadedModel};
use crate::kernels::LeafParts;
use crate::prover::commitment::RegistrationError;
use crate::prover::joint_tree::{JointTree, JointTreeBuilder};
use crate::registration::{
    Codewords, EncodeTask, RegisterError, WeightEncoder, check_provable, code_shape, encode,
    function_stack, weight_stack,
};
use obelysk_model::WeightSource;
use obelysk_model::check::Checker;
use obelysk_model::weights::segment_shapes;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::encode::encode as encode_descriptor;
use obelysk_protocol::circuit::segment_count;
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use std::marker::PhantomData;
use std::path::{Path, PathBuf};

/// Name of the file with the joint tree of a model's weights. Rebuilding it takes the weights of
/// all segments, so it travels with the model.
pub const WEIGHT_TREE_FILE: &str = "weights.obt";
/// Names the format of checkpoints in their checksum, so that one of another format is ignored.
const CHECKPOINT_CONTEXT: &str = "obelysk joint registration checkpoint 1";

/// Returns the path of the joint tree in a model's folder.
#[must_use]
pub fn weight_tree_path(dir: &Path) -> PathBuf {
    dir.join(WEIGHT_TREE_FILE)
}

/// Returns the size in bytes of the joint tree's file.
#[must_use]
pub fn weight_tree_bytes(descriptor: &Descriptor) -> u64 {
    JointTree::file_bytes(code_shape(descriptor).log_n())
}

/// The joint tree's file belongs to no segment, and its errors name the first.
fn tree_error(source: RegistrationError) -> RegisterError {
    RegisterError::Oracle { segment: 0, source }
}

/// Opens the joint tree of a registration's weights.
///
/// # Errors
/// [`RegisterError::Oracle`] if the registration is not joint, or the file is missing or belongs to
/// other weights.
pub(crate) fn open_weight_tree(
    registered: &Registered,
    dir: &Path,
) -> Result<JointTree, RegisterError> {
    let root = registered.joint_root();
    let root = root.ok_or(tree_error(RegistrationError::Root))?;
    let log_n = code_shape(&registered.descriptor).log_n();
    JointTree::open(&weight_tree_path(dir), log_n, &root).map_err(tree_error)
}

impl<S: HashSuite, B: Backend> LoadedModel<S, B> {
    /// Opens the joint tree of the weights, whose file is in the model's folder.
    ///
    /// # Errors
    /// As `open_weight_tree`.
    pub(crate) fn weight_tree(&self) -> Result<JointTree, RegisterError> {
        open_weight_tree(&self.registered, &self.dir)
    }
}

/// Commits the weights of all segments to one tree, and writes it into `dir`. `progress` is called
/// with the number of finished segments. Only one segment is in memory at a time.
///
/// The row length is that of the model's descriptor.
///
/// # Errors
/// As [`register`](crate::registration::register), or the encoder's error.
pub fn register_joint<S: HashSuite, E: WeightEncoder>(
    encoder: &E,
    model: &dyn WeightSource,
    security: SecurityParams,
    manifest: Digest,
    dir: &Path,
    progress: &dyn Fn(usize),
) -> Result<Registered, E::Error> {
    let mut registrar = JointRegistrar::<S>::new(model)?;
    while !registrar.is_complete() {
        registrar.commit_next(encoder)?;
        progress(registrar.segments_done());
    }
    registrar.finish(encoder, security, manifest, dir)
}

/// The steps of [`register_joint`], for a caller that saves its progress between segments.
pub struct JointRegistrar<'a, S: HashSuite> {
    model: &'a dyn WeightSource,
    checker: Checker<'a>,
    builder: JointTreeBuilder,
    /// The digest of each segment in the tree so far, or `None` for one without weights.
    digests: Vec<Option<Digest>>,
    /// Number of segments that have passed the registration check in this run.
    segments_done: usize,
    suite: PhantomData<S>,
}

impl<'a, S: HashSuite> JointRegistrar<'a, S> {
    /// Checks the descriptor and starts the tree.
    ///
    /// # Errors
    /// [`RegisterError`] if the descriptor is invalid or not provable.
    pub fn new(model: &'a dyn WeightSource) -> Result<Self, RegisterError> {
        let descriptor = model.descriptor();
        let checker = Checker::new(descriptor)?;
        check_provable(descriptor)?;
        let segments = 0..segment_count(descriptor);
        let oracles = segments.filter(|&segment| has_weights(descriptor, segment));
        Ok(Self {
            model,
            checker,
            builder: JointTreeBuilder::new::<S>(code_shape(descriptor).log_n(), oracles.count()),
            digests: Vec::new(),
            segments_done: 0,
            suite: PhantomData,
        })
    }

    /// Returns the number of finished segments.
    #[must_use]
    pub fn segments_done(&self) -> usize {
        self.segments_done
    }

    /// Returns whether all segments are finished.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.segments_done == segment_count(self.model.descriptor())
    }

    /// Checks the next segment and adds it to the tree, unless a checkpoint already contained it.
    ///
    /// # Errors
    /// As [`register_joint`].
    pub fn commit_next<E: WeightEncoder>(&mut self, encoder: &E) -> Result<(), E::Error> {
        let descriptor = self.model.descriptor();
        let segment = self.segments_done;
        let weights = self.model.segment(segment).map_err(RegisterError::from)?;
        self.checker
            .segment(&weights)
            .map_err(RegisterError::from)?;
        if segment == self.digests.len() {
            let stack = weight_stack(descriptor, &weights.matrices);
            drop(weights);
            let task = EncodeTask::new(stack, code_shape(descriptor));
            let encode = || encoder.weight_parts::<S>(task);
            let parts = has_weights(descriptor, segment).then(encode).transpose()?;
            self.digests.push(parts.as_ref().map(LeafParts::digest));
            parts.into_iter().for_each(|parts| self.builder.push(parts));
        }
        self.segments_done += 1;
        Ok(())
    }

    /// Returns the progress so far, or `None` if it can be saved only after a further segment.
    ///
    /// A checkpoint has a checksum, the number of segments, their digests, and the hash states of
    /// the leaves.
    #[must_use]
    pub fn checkpoint(&self) -> Option<Vec<u8>> {
        let states = self.builder.saved_states()?;
        let mut bytes = Digest::default().to_vec();
        bytes.extend((self.digests.len() as u32).to_le_bytes());
        bytes.extend(self.digests.iter().flat_map(|d| d.unwrap_or_default()));
        bytes.extend_from_slice(states);
        let (checksum, content) = bytes.split_at_mut(size_of::<Digest>());
        checksum.copy_from_slice(&self.checksum(content));
        Some(bytes)
    }

    /// Continues from a checkpoint of the same weights, and returns the number of segments that it
    /// contains. Returns `None` and changes nothing if the checkpoint is damaged, or is for another
    /// descriptor or suite.
    pub fn resume(&mut self, checkpoint: &[u8]) -> Option<usize> {
        let (checksum, content) = checkpoint.split_first_chunk()?;
        if *checksum != self.checksum(content) || self.segments_done > 0 {
            return None;
        }
        let (count, rest) = content.split_first_chunk()?;
        let count = u32::from_le_bytes(*count) as usize;
        let (digests, states) = rest.split_at_checked(count.checked_mul(size_of::<Digest>())?)?;
        let descriptor = self.model.descriptor();
        let digests: Vec<Option<Digest>> = (0..segment_count(descriptor))
            .zip(digests.as_chunks().0)
            .map(|(segment, digest)| has_weights(descriptor, segment).then_some(*digest))
            .collect();
        self.builder
            .restore(digests.iter().flatten().count(), states)?;
        self.digests = digests;
        Some(self.digests.len())
    }

    fn checksum(&self, content: &[u8]) -> Digest {
        blake3::Hasher::new_derive_key(CHECKPOINT_CONTEXT)
            .update(&[S::ID])
            .update(blake3::hash(&encode_descriptor(self.model.descriptor())).as_bytes())
            .update(content)
            .finalize()
            .into()
    }

    /// Writes the tree into `dir`, commits the function tables if the suite opens them, and returns
    /// the registration.
    ///
    /// # Errors
    /// Fails if a file cannot be written, or with the encoder's error.
    ///
    /// # Panics
    /// If a segment is not finished.
    pub fn finish<E: WeightEncoder>(
        self,
        encoder: &E,
        security: SecurityParams,
        manifest: Digest,
        dir: &Path,
    ) -> Result<Registered, E::Error> {
        assert!(self.is_complete(), "a segment is not committed");
        let descriptor = self.model.descriptor();
        let tree = self.builder.finish();
        tree.write(&weight_tree_path(dir)).map_err(tree_error)?;
        let commit_tables = || {
            let stack = function_stack(descriptor)?;
            let index = segment_count(descriptor);
            encode::<S, E>(
                encoder,
                descriptor,
                stack,
                dir,
                Codewords::Recomputed,
                index,
            )
        };
        let registered = Registered {
            descriptor: descriptor.clone(),
            roots: self.digests.clone(),
            segment_digests: Vec::new(),
            tables: S::OPENS_TABLES.then(commit_tables).transpose()?,
            security,
            manifest,
            epoch: None,
        };
        Ok(registered
            .with_joint_root(tree.root())
            .with_segment_digests(self.digests))
    }
}

fn has_weights(descriptor: &Descriptor, segment: usize) -> bool {
    !segment_shapes(descriptor, segment).is_empty()
}
