//! Proves layer groups of any size on a device that computes nothing, without registering weights.

use super::error::{EstimateError, job_error};
use super::traced_weights::segment_bytes;
use obelysk_cuda::estimate::{GroupEvent, SampleSize, SampleText, prove_group_alone};
use obelysk_cuda::{CudaBackend, Device, attempt};
use obelysk_model::source::Segment;
use obelysk_model::store::StoreError;
use obelysk_model::weights::{Matrix, segment_shapes};
use obelysk_model::{SegmentWeights, WeightSource};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::segment_count;
use obelysk_protocol::transcript::{Blake2s, Digest};
use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_shard::group::weight_cache_bytes;
use obelysk_shard::hidden_state::state_len;
use obelysk_shard::job::{JobError, LoadedModel};
use obelysk_shard::kernels::CommitKernels as _;
use obelysk_shard::prover::aggregate::join::AggregateError;
use obelysk_shard::prover::group_tree::pruned_levels;
use obelysk_shard::prover::joint_tree::JointTree;
use obelysk_shard::registration::group_tree_path;
use std::path::Path;
use std::sync::Arc;

/// A model whose weights are all zero.
pub(super) struct ZeroWeights(pub(super) Descriptor);

impl WeightSource for ZeroWeights {
    fn descriptor(&self) -> &Descriptor {
        &self.0
    }

    fn segments(&self) -> usize {
        segment_count(&self.0)
    }

    fn segment(&self, index: usize) -> Result<Segment<'_>, StoreError> {
        let matrix = |(name, inputs, outputs): (String, usize, usize)| Matrix {
            name,
            inputs,
            outputs,
            data: vec![0; inputs * outputs],
            high: vec![0; inputs * outputs * (self.0.weight_digits() - 1)],
        };
        let matrices = segment_shapes(&self.0, index)
            .into_iter()
            .map(matrix)
            .collect();
        Ok(Segment::Shared(Arc::new(SegmentWeights { matrices })))
    }
}

/// One group of a decoder whose roots commit to nothing, on a device whose downloads are zeros.
pub struct BlankGroup<'a, D: Device> {
    backend: &'a CudaBackend<D>,
    model: LoadedModel<Blake2s, CudaBackend<D>>,
    index: usize,
}

impl<'a, D: Device> BlankGroup<'a, D> {
    /// Sets up group `index`, and writes its tree into the folder `scratch`.
    ///
    /// # Errors
    /// [`EstimateError::Job`] if the model has no such group, or the file cannot be written.
    pub fn new(
        backend: &'a CudaBackend<D>,
        descriptor: &Descriptor,
        groups: &Groups,
        index: usize,
        scratch: &Path,
    ) -> Result<Self, EstimateError> {
        Self::with_weights(
            backend,
            ZeroWeights(descriptor.clone()),
            groups,
            index,
            scratch,
        )
    }

    /// Like [`Self::new`], with the model of these weights.
    pub(super) fn with_weights(
        backend: &'a CudaBackend<D>,
        weights: impl WeightSource + 'static,
        groups: &Groups,
        index: usize,
        scratch: &Path,
    ) -> Result<Self, EstimateError> {
        let descriptor = weights.descriptor();
        let registered = Registered {
            descriptor: descriptor.clone(),
            roots: vec![Some(Digest::default()); segment_count(descriptor)],
            segment_digests: Vec::new(),
            tables: None,
            security: SecurityParams::standard(descriptor.blowup_log()),
            manifest: Digest::default(),
            epoch: None,
        };
        let registered = registered.with_blank_groups(groups).map_err(job_error)?;
        write_blank_tree(&registered, index, scratch)?;
        let tile_bytes = weight_cache_bytes(backend.own_memory().unwrap_or(0), &registered);
        let model =
            LoadedModel::with_tile_limit(registered, weights, scratch.to_owned(), tile_bytes);
        Ok(Self {
            backend,
            model,
            index,
        })
    }

    /// Returns the size of the group's weights in bytes.
    pub fn weight_bytes(&self) -> usize {
        let registered = &self.model.registered;
        let descriptor = &registered.descriptor;
        let segments = registered.groups().ranges()[self.index].clone();
        segments
            .map(|segment| segment_bytes(descriptor, segment))
            .sum()
    }

    /// Returns a text of this size for the group's model.
    pub(super) fn text(&self, size: SampleSize) -> Result<SampleText, EstimateError> {
        attempt(|| SampleText::new(self.backend, &self.model, size))?.map_err(job_error)
    }

    /// Makes every call of the device that the group's proof would make. The head predicts token 0.
    ///
    /// # Errors
    /// See [`EstimateError`].
    pub fn prove(
        &self,
        text: &SampleText,
        on_event: &(dyn Fn(GroupEvent) + Sync),
    ) -> Result<(), EstimateError> {
        attempt(|| prove_blank_group(self.backend, &self.model, text, self.index, on_event))?
            .map_err(job_error)
    }
}

/// Writes a tree for group `index` that has the registered root, but commits to nothing.
///
/// # Errors
/// [`EstimateError::Job`] if the model has no such group, or the file cannot be written.
pub fn write_blank_tree(
    registered: &Registered,
    index: usize,
    scratch: &Path,
) -> Result<(), EstimateError> {
    let log_n = registered.opening().log_n();
    let node_count = (2 << (log_n - pruned_levels(log_n))) - 1;
    (registered.group_roots().get(index))
        .and_then(|&root| JointTree::from_nodes(vec![root; node_count]))
        .ok_or_else(|| job_error("the model has no such group"))?
        .write(&group_tree_path(scratch, index))
        .map_err(job_error)?;
    Ok(())
}

/// Makes every call of a group's proof on a device whose downloads are zeros.
pub(crate) fn prove_blank_group<D: Device>(
    backend: &CudaBackend<D>,
    model: &LoadedModel<Blake2s, CudaBackend<D>>,
    text: &SampleText,
    index: usize,
    on_event: &(dyn Fn(GroupEvent) + Sync),
) -> Result<(), JobError> {
    let registered = &model.registered;
    let segments = model.registered.layout_of(text.text()).groups()[index].segments();
    let state = vec![0; state_len(&registered.descriptor, text.input(), segments.start)];
    match prove_group_alone(backend, model, text, index, state, on_event) {
        // The very last step compares the opened symbols with the roots.
        Err(JobError::Aggregate(AggregateError::Answer { .. })) => Ok(()),
        outcome => outcome,
    }
}
