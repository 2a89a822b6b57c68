//! Divides a model among GPUs, by slices of every layer or by whole layers, and says what each GPU
//! then holds. All of this is arithmetic on the descriptor, so it needs no GPU.

use super::attention::{TileKind, TileShape};
use super::delta::RecordLayout;
use super::inputs::{InputLayout, MAX_GRAPH_ROWS, PassShape};
use super::kernels::PAGE_POSITIONS;
use super::layout::{Dimensions, Upload, cached_layers};
use super::slice::Slice;
use super::weights::{HeadChannels, SegmentLayout, Tables};
use super::workspace::Workspace;
use obelysk_protocol::circuit::descriptor::Int16Model;
use std::fmt;
use std::ops::Range;

/// The strategy for splitting a model across GPUs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Parallelism {
    /// Each GPU holds a `Slice` of every layer, and all work on a token at once.
    Tensor,
    /// Each GPU holds a stage of whole layers, and they work on a token in turn.
    Pipeline,
}

impl Parallelism {
    /// Returns the share of each GPU, given the memory that each has for weights. A share may
    /// exceed its limit.
    #[must_use]
    pub fn divide(
        self,
        model: &Int16Model,
        segments: Range<usize>,
        weight_limits: &[usize],
    ) -> Vec<Share> {
        if self == Self::Tensor {
            let share = |slice| Share {
                segments: segments.clone(),
                slice,
            };
            let slices = Slice::all(model, weight_limits.len());
            return slices.into_iter().map(share).collect();
        }
        let bytes = |segment| SegmentLayout::new(model, Slice::WHOLE, segment).bytes;
        let sizes: Vec<usize> = segments.clone().map(bytes).collect();
        let mut end = segments.start;
        let stage = |length| {
            end += length;
            Share::whole(end - length..end)
        };
        (stage_lengths(&sizes, weight_limits).into_iter().map(stage)).collect()
    }
}

/// Returns how many of the consecutive items with these `sizes` each GPU takes: in proportion to
/// its limit, but within all limits if that is possible.
fn stage_lengths(sizes: &[usize], limits: &[usize]) -> Vec<usize> {
    // For each GPU, the first item from which it and the later GPUs can hold all that remain.
    let mut earliest_starts = vec![sizes.len(); limits.len() + 1];
    for (gpu, &limit) in limits.iter().enumerate().rev() {
        let end = earliest_starts[gpu + 1];
        let fits = |&start: &usize| sizes[start..end].iter().sum::<usize>() <= limit;
        earliest_starts[gpu] = (0..end).find(fits).unwrap_or(end);
    }
    let can_fit = earliest_starts[0] == 0;
    let mut start = 0;
    let length = |(gpu, &limit): (usize, &usize)| {
        let bytes = |end: usize| sizes[start..end].iter().sum::<usize>();
        let remaining_limits: f64 = limits[gpu..].iter().map(|&limit| limit as f64).sum();
        let target = bytes(sizes.len()) as f64 * limit as f64 / remaining_limits.max(1.0);
        let end = (start..=sizes.len())
            .filter(|&end| !can_fit || (bytes(end) <= limit && end >= earliest_starts[gpu + 1]))
            .min_by_key(|&end| bytes(end).abs_diff(target as usize))
            .filter(|_| gpu + 1 < limits.len())
            .unwrap_or(sizes.len());
        end - std::mem::replace(&mut start, end)
    };
    limits.iter().enumerate().map(length).collect()
}

/// One GPU's share of a model: a slice of consecutive segments.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Share {
    segments: Range<usize>,
    slice: Slice,
}

impl Share {
    /// Returns the share of a GPU that holds all of these segments.
    #[must_use]
    pub const fn whole(segments: Range<usize>) -> Self {
        Self {
            segments,
            slice: Slice::WHOLE,
        }
    }

    /// Returns the segments, which are empty if a pipeline leaves the GPU out.
    #[must_use]
    pub fn segments(&self) -> Range<usize> {
        self.segments.clone()
    }

    /// Returns the slice of each segment.
    #[must_use]
    pub(crate) const fn slice(&self) -> Slice {
        self.slice
    }

    /// Returns the GPU memory that the weights take.
    #[must_use]
    pub fn weight_bytes(&self, model: &Int16Model) -> usize {
        let bytes = |segment| SegmentLayout::new(model, self.slice, segment).bytes;
        self.segments().map(bytes).sum()
    }

    /// Returns the GPU memory that the KV cache of a sequence of this length takes, with the
    /// recurrent states of a hybrid.
    #[must_use]
    pub fn kv_cache_bytes(&self, model: &Int16Model, positions: usize) -> usize {
        if self.segments.is_empty() {
            return 0;
        }
        let layers = cached_layers(model, &self.segments).count();
        let page_bytes = Dimensions::of(model, self.slice).page_bytes(layers);
        let records = RecordLayout::new(model, self.slice, &self.segments);
        positions.div_ceil(PAGE_POSITIONS) * page_bytes + records.sequence_bytes(positions)
    }

    /// Returns the GPU memory for the tables, and for the activations of a pass of `rows` rows that
    /// each attend to `context` positions. The pass saves every state, which is the most that a
    /// node can ask for, and requests as many tokens as a batch of decoding.
    #[must_use]
    pub fn workspace_bytes(&self, model: &Int16Model, rows: usize, context: usize) -> usize {
        if self.segments.is_empty() {
            return 0;
        }
        let sequences = rows.min(MAX_GRAPH_ROWS);
        let has_head = self.segments.end > model.layers.len() + 1;
        let size = Dimensions::of(model, self.slice);
        let pages = context.div_ceil(PAGE_POSITIONS).next_power_of_two();
        let shape = PassShape {
            segments: self.segments(),
            rows,
            sequences,
            requests: if has_head { sequences } else { 0 },
            pages,
            tiles: TileKind::ALL.map(|kind| TileShape::largest(kind, rows, size.group, pages)),
            has_host_input: true,
            saved: self.segments().collect(),
        };
        let inputs = InputLayout::new(model, shape);
        let mut tables = Upload::default();
        Tables::new(size, &HeadChannels::new(model, size), &mut tables);
        let positions = rows * context.next_multiple_of(PAGE_POSITIONS);
        let workspace = Workspace::new(model, self.slice, &inputs, positions);
        workspace.bytes_with_slack() + tables.bytes.len()
    }
}

/// A generator's current parallelism and number of GPUs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    pub(super) parallelism: Parallelism,
    pub(super) gpus: usize,
    pub(super) reason: Option<String>,
}

impl Placement {
    /// Returns how the GPUs share the model. A single GPU is a pipeline of one stage.
    #[must_use]
    pub const fn parallelism(&self) -> Parallelism {
        self.parallelism
    }

    /// Returns the number of GPUs that hold a share.
    #[must_use]
    pub const fn gpus(&self) -> usize {
        self.gpus
    }

    /// Returns why a generator that was given several GPUs is not tensor-parallel.
    #[must_use]
    pub fn reason(&self) -> Option<&str> {
        self.reason.as_deref()
    }
}

impl fmt::Display for Placement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.parallelism, self.gpus) {
            (Parallelism::Tensor, gpus) => write!(f, "tensor-parallel on {gpus} GPUs"),
            (Parallelism::Pipeline, 1) => write!(f, "on 1 GPU"),
            (Parallelism::Pipeline, gpus) => write!(f, "in stages on {gpus} GPUs"),
        }?;
        self.reason().map_or(Ok(()), |why| write!(f, ": {why}"))
    }
}

#[cfg(test)]
mod tests {
    use super::stage_lengths;

    #[test]
    fn stages_are_proportional_and_fit_if_any_do() {
        assert_eq!(stage_lengths(&[5; 8], &[100, 100, 200]), [2, 2, 4]);
        // The most even cut, after the second item, would exceed the first limit.
        assert_eq!(stage_lengths(&[1, 5, 14], &[5, 19]), [1, 2]);
        assert_eq!(stage_lengths(&[5; 4], &[6, 6]), [2, 2]);
        assert_eq!(stage_lengths(&[5; 2], &[0, 0]), [0, 2]);
    }
}
