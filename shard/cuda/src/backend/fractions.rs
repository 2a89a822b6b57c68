//! Stores the layers of the LogUp tree, which adds up the lookups' fractions in pairs, and computes
//! each layer from the one below. The constant padding leaves after the last table are not stored.
//! One launch computes two layers.

use super::CudaBackend;
use super::affine_layers::AffineLayer;
use super::launch::{Buffer, EXT_BYTES, ext_arg, ext_from_words, threads_for};
use super::multi_gpu::ShardedFractions;
use super::range_checks::SplitLayer;
use super::streamed::StreamedLayer;
use crate::device::{Arg, Device, DeviceError, abort_step};
use obelysk_protocol::field::{M31, ONE, QM31, ZERO};
use std::sync::Arc;

/// log2 of the number of fractions in the largest layer whose rounds the host computes. They take
/// under two thousand multiplications, about as long as one more wait for the device.
const MAX_HOST_LOG: usize = 8;

/// The numerators, then the denominators, of an even and an odd fraction.
pub(super) type Children = [QM31; 4];

/// One layer of the tree.
pub struct Fractions<D: Device>(pub(super) LayerStorage<D>);

/// The way in which a layer's fractions are stored.
pub(super) enum LayerStorage<D: Device> {
    /// In device memory.
    Resident(ResidentFractions<D>),
    /// In device memory, with the range checks in the base field.
    Split(SplitLayer<D>),
    /// Read from the indices of a weighted tree.
    Indexed(AffineLayer<D>),
    /// Not stored, but recomputed from the columns on every read, one tile (a range of fractions)
    /// at a time.
    Streamed(StreamedLayer<D>),
    /// Split across the GPUs of a group.
    Sharded(ShardedFractions<D>),
}

/// The field of a layer's numerators: the base field for the leaves, and else the extension field.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum NumeratorField {
    Base,
    Ext,
}

impl NumeratorField {
    pub(super) const fn at_level(level: usize) -> Self {
        if level == 0 { Self::Base } else { Self::Ext }
    }

    const fn bytes(self) -> usize {
        match self {
            Self::Base => size_of::<M31>(),
            Self::Ext => EXT_BYTES,
        }
    }
}

/// The first `stored_len` of `2^log_size` fractions. The rest are implicitly 0/1.
pub(super) struct ResidentFractions<D: Device> {
    /// The denominators, followed by the numerators.
    data: Buffer<D>,
    pub(super) field: NumeratorField,
    pub(super) stored_len: usize,
    pub(super) log_size: usize,
    /// The layer above, if the launch that computed this layer computed it too.
    parent: Option<Arc<Self>>,
}

/// The addresses to which a kernel writes a layer's fractions.
#[derive(Clone, Copy)]
pub(super) struct LayerOutput {
    pub(super) num: Arg,
    pub(super) den: Arg,
    /// The `TileMap` of `logup.cu`. Only bindings and the leaves' highest layer take one.
    pub(super) tiles: [Arg; 2],
}

impl LayerOutput {
    /// Tells a kernel not to write the layer.
    pub(super) const NONE: Self = Self {
        num: Arg::Address(0),
        den: Arg::Address(0),
        tiles: [Arg::Address(0), Arg::U32(0)],
    };

    /// Directs the output to the tiles at `positions`, which have `2^tile_log` fractions each.
    pub(super) fn in_tiles<D: Device>(self, positions: &Buffer<D>, tile_log: usize) -> Self {
        Self {
            tiles: [positions.arg(), Arg::U32(tile_log as u32)],
            ..self
        }
    }

    pub(super) const fn args(&self) -> [Arg; 2] {
        [self.num, self.den]
    }
}

impl<D: Device> Clone for ResidentFractions<D> {
    /// Returns another view of the same memory.
    fn clone(&self) -> Self {
        Self {
            data: self.data.clone(),
            parent: self.parent.clone(),
            ..*self
        }
    }
}

impl<D: Device> ResidentFractions<D> {
    pub(super) fn with_parent(self, parent: Self) -> Self {
        Self {
            parent: Some(Arc::new(parent)),
            ..self
        }
    }

    /// Returns the layer in the memory of this GPU.
    pub(super) fn copied_to(&self, gpu: &CudaBackend<D>) -> Self {
        Self {
            data: gpu.to_local(&self.data),
            parent: None,
            ..*self
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.data.len()
    }

    pub(super) fn denominators(&self) -> Buffer<D> {
        self.data.slice(0, EXT_BYTES * self.stored_len)
    }

    pub(super) fn numerators(&self) -> Buffer<D> {
        let bytes = self.field.bytes() * self.stored_len;
        self.data.slice(EXT_BYTES * self.stored_len, bytes)
    }

    /// Returns the addresses of the fractions from number `first` on.
    pub(super) fn output(&self, first: usize) -> LayerOutput {
        let numerators = EXT_BYTES * self.stored_len;
        LayerOutput {
            num: self.data.arg_at(numerators + self.field.bytes() * first),
            den: self.data.arg_at(EXT_BYTES * first),
            ..LayerOutput::NONE
        }
    }

    /// Returns the first arguments of a kernel that reads the layer.
    pub(super) fn args(&self) -> [Arg; 3] {
        let LayerOutput { num, den, .. } = self.output(0);
        [num, den, Arg::U64(self.stored_len as u64)]
    }

    /// Downloads all pairs of fractions.
    fn download_pairs(&self) -> Vec<Children> {
        let count = 1 << self.log_size.saturating_sub(1);
        let den_words = EXT_BYTES / 4 * self.stored_len;
        let num_words = self.field.bytes() / 4 * self.stored_len;
        let words = self.data.read_words(0, den_words + num_words);
        let (den, num) = words.split_at(den_words);
        let mut num = match self.field {
            NumeratorField::Base => num
                .iter()
                .map(|&word| M31::from_u32_unchecked(word).into())
                .collect(),
            NumeratorField::Ext => ext_from_words(num),
        };
        let mut den = ext_from_words(den);
        num.resize(2 * count, ZERO);
        den.resize(2 * count, ONE);
        num.as_chunks::<2>()
            .0
            .iter()
            .zip(den.as_chunks::<2>().0)
            .map(|(n, d)| [n[0], n[1], d[0], d[1]])
            .collect()
    }
}

/// Aborts with an internal error when a step finds a layer in a storage that it cannot read.
pub(super) fn abort_misplaced(operation: &str) -> ! {
    abort_step(DeviceError::Kernel {
        kernel: operation.to_owned(),
        reason: "the LogUp layer is not resident on this device".to_owned(),
    })
}

impl<D: Device> Fractions<D> {
    pub(super) fn resident(&self) -> &ResidentFractions<D> {
        let LayerStorage::Resident(fractions) = &self.0 else {
            abort_misplaced("fractions")
        };
        fractions
    }

    /// Returns the two fractions of the top layer.
    pub(super) fn root_children(&self) -> Children {
        self.resident().download_pairs()[0]
    }

    /// Downloads the layer if it is in device memory and small enough for the host.
    pub(super) fn download_if_small(&self) -> Option<Vec<Children>> {
        match &self.0 {
            LayerStorage::Resident(layer) if layer.log_size <= MAX_HOST_LOG => {
                Some(layer.download_pairs())
            }
            _ => None,
        }
    }
}

impl<D: Device> From<ResidentFractions<D>> for Fractions<D> {
    fn from(layer: ResidentFractions<D>) -> Self {
        Self(LayerStorage::Resident(layer))
    }
}

impl<D: Device> CudaBackend<D> {
    /// Allocates a layer of `2^log_size` fractions, of which `stored_len` are stored.
    pub(super) fn empty_fractions(
        &self,
        field: NumeratorField,
        stored_len: usize,
        log_size: usize,
    ) -> ResidentFractions<D> {
        ResidentFractions {
            data: self.buffer((EXT_BYTES + field.bytes()) * stored_len),
            field,
            stored_len,
            log_size,
            parent: None,
        }
    }

    /// Allocates the layer above this one.
    pub(super) fn empty_parent(&self, layer: &ResidentFractions<D>) -> ResidentFractions<D> {
        self.empty_fractions(
            NumeratorField::Ext,
            layer.stored_len.div_ceil(2),
            layer.log_size.saturating_sub(1),
        )
    }

    /// Computes the layer above this one, by adding adjacent pairs of fractions.
    pub(super) fn parent_layer(&self, fractions: &Fractions<D>) -> Fractions<D> {
        match &fractions.0 {
            LayerStorage::Resident(layer) => self.weighted_parent(layer, [ONE; 2]).into(),
            LayerStorage::Split(layer) => layer.parent(),
            LayerStorage::Streamed(layer) => self.streamed_parent_layer(layer),
            LayerStorage::Sharded(layer) => layer.group.parent_layer(layer),
            LayerStorage::Indexed(_) => abort_misplaced("a weighted parent"),
        }
    }

    /// Returns the layer above this one. It and the next have their odd numerators times `odd_weights`.
    pub(super) fn weighted_parent(
        &self,
        layer: &ResidentFractions<D>,
        odd_weights: [QM31; 2],
    ) -> ResidentFractions<D> {
        if let Some(parent) = &layer.parent {
            return ResidentFractions::clone(parent);
        }
        let parent = self.empty_parent(layer);
        let grandparent = self.empty_parent(&parent);
        let outputs = [parent.output(0), grandparent.output(0)];
        self.launch_layers(layer, outputs, odd_weights);
        parent.with_parent(grandparent)
    }

    /// Writes the parents and the grandparents of a layer's fractions to `outputs`. The layer must
    /// be above the leaves, whose own launch computes theirs.
    pub(super) fn launch_layers(
        &self,
        layer: &ResidentFractions<D>,
        outputs: [LayerOutput; 2],
        odd_weights: [QM31; 2],
    ) {
        let mut args = layer.args().to_vec();
        args.extend(outputs.iter().flat_map(LayerOutput::args));
        args.extend(odd_weights.map(ext_arg));
        self.launch_for_each("logup_layers", layer.stored_len.div_ceil(4), &args);
    }

    /// Launches a kernel with one thread for each of `count` items.
    pub(super) fn launch_for_each(&self, kernel: &'static str, count: usize, args: &[Arg]) {
        let threads = threads_for(count as u64);
        let blocks = (count as u64).div_ceil(threads.into());
        self.launch_grid(kernel, blocks, threads, 0, args);
    }
}
