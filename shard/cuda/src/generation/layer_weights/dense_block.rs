//! Lays out and uploads one GPU's slice of the dense block beside a layer's experts.

use super::super::layout::Offsets;
use super::super::resident::{Indices, Uploader};
use super::super::slice::Slice;
use super::super::weights::Projection;
use super::{BranchLayout, FeedForwardLayout, LayerWeights};
use crate::DeviceError;
use obelysk_protocol::circuit::descriptor::{DenseBlock, Int16Layer, Int16Model};

/// The arrays that a dense block adds to its layer.
pub(in super::super) struct DenseBlockLayout {
    /// The block, whose gains are those of the norm after it.
    pub block: FeedForwardLayout,
    /// The experts' down projection, with the gains of the norm after them.
    pub experts_down: BranchLayout,
}

impl DenseBlockLayout {
    /// Adds the arrays, if the layer has such a block beside these `experts`.
    pub(super) fn new(
        offsets: &mut Offsets,
        model: &Int16Model,
        slice: Slice,
        spec: &Int16Layer,
        experts: &FeedForwardLayout,
    ) -> Option<Self> {
        let width = model.width as usize;
        let channels = slice.channels(spec.features.dense_block.as_ref()?.inner as usize);
        let inner = channels.len();
        Some(Self {
            block: FeedForwardLayout {
                channels,
                router: None,
                sigmoids: None,
                gate_and_up: Projection::new(offsets, width, 2 * inner),
                activation: experts.activation,
                down: BranchLayout {
                    projection: Projection::new(offsets, inner, width),
                    gains: Some(offsets.add::<i32>(width)),
                },
            },
            experts_down: BranchLayout {
                projection: experts.down.projection,
                gains: Some(offsets.add::<i32>(width)),
            },
        })
    }
}

impl LayerWeights<'_> {
    pub(super) fn dense_block(
        &self,
        to: &mut Uploader<'_>,
        layout: &DenseBlockLayout,
    ) -> Result<(), DeviceError> {
        let block = &layout.block;
        // Neither block has biases, but the kernels read them.
        for (branch, gains) in [&block.down, &layout.experts_down]
            .into_iter()
            .zip(DenseBlock::GAINS)
        {
            self.branch(to, branch, gains, [&[]; 2])?;
        }
        to.values(block.gate_and_up.bias, &vec![0; block.channels.len()])?;
        let [gate, up, down] = DenseBlock::MATRICES.map(|kind| kind.name());
        let channels = Indices::from(block.channels.clone());
        to.stack(
            block.gate_and_up.planes,
            &[(gate, &channels), (up, &channels)],
            &(0..self.size.width).into(),
        )?;
        to.rows(block.down.projection.planes, down, channels)
    }
}
