//! Sets up one typical layer group of a decoder's default registration, so that it can be timed
//! without the rest of the model.

use super::SampleText;
use crate::{CudaBackend, Device};
use obelysk_model::WeightSource;
use obelysk_model::random_model::{RandomModel, Shape};
use obelysk_model::source::Segment;
use obelysk_model::store::StoreError;
use obelysk_protocol::circuit::descriptor::{Descriptor, SectionError};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::aggregate::LazyStatement;
use obelysk_protocol::verifier::groups::{Groups, choose};
use obelysk_shard::group::{GroupProver, HiddenState, ProofSeed, ProverDevice};
use obelysk_shard::job::{JobError, LoadedModel};
use std::sync::atomic::{AtomicUsize, Ordering};

/// Why a shape has no sample.
#[derive(Debug, thiserror::Error)]
#[error("the layer cannot be proved: {0}")]
pub struct ShapeError(String);

impl ShapeError {
    fn new(cause: impl std::fmt::Display) -> Self {
        Self(cause.to_string())
    }
}

/// A model with three groups: the embedding, the layers of one typical group, and the head. Its row
/// length and code rate are those of the whole model.
#[derive(Clone, Debug)]
pub struct SampleGroup {
    weights: RandomModel,
    descriptor: Descriptor,
    groups: Groups,
    layers: usize,
    model_groups: usize,
}

impl SampleGroup {
    /// The index of the group of layers.
    pub const INDEX: usize = 1;

    /// Samples the model that `build` makes of this shape. The sample's own embedding and head have
    /// only `vocab` tokens.
    ///
    /// # Errors
    /// [`ShapeError`] if the shape cannot be proved.
    pub fn new(
        shape: &Shape,
        vocab: u32,
        build: &dyn Fn(&Shape) -> Result<RandomModel, SectionError>,
    ) -> Result<Self, ShapeError> {
        let outline = build(&Shape {
            layers: 1,
            ..*shape
        })
        .map_err(ShapeError::new)?;
        // A hybrid's layer has several slices, which registration counts as layers.
        let slices = outline.descriptor().layer_count();
        let choice = choose(outline.descriptor(), slices * shape.layers as usize, None)
            .map_err(ShapeError::new)?;
        let model_groups = choice.groups.count();
        let layers = shape.layers.div_ceil(model_groups as u32);
        let weights = build(&Shape {
            layers,
            vocab,
            ..*shape
        })
        .map_err(ShapeError::new)?;
        let mut descriptor = weights.descriptor().clone();
        let row_log = choice
            .row_log
            .max(descriptor.tile_k_log() + descriptor.tile_n_log());
        let [stored_row_log, blowup_log] = match &mut descriptor {
            Descriptor::Encoder(model) => [&mut model.row_log, &mut model.blowup_log],
            Descriptor::Int8(model) => [&mut model.row_log, &mut model.blowup_log],
            Descriptor::Int16(model) => [&mut model.row_log, &mut model.blowup_log],
        };
        *stored_row_log = row_log;
        *blowup_log = choice.blowup_log;
        let groups = Groups::from_sizes([1, descriptor.layer_count(), 1])
            .ok_or_else(|| ShapeError::new("the model has no layer"))?;
        Ok(Self {
            weights,
            descriptor,
            groups,
            layers: layers as usize,
            model_groups,
        })
    }

    /// Returns the sample's three groups.
    #[must_use]
    pub const fn groups(&self) -> &Groups {
        &self.groups
    }

    /// Returns the number of layers in the group, however many slices they have.
    #[must_use]
    pub const fn layers(&self) -> usize {
        self.layers
    }

    /// Returns the number of groups of the whole model.
    #[must_use]
    pub const fn model_groups(&self) -> usize {
        self.model_groups
    }
}

impl WeightSource for SampleGroup {
    fn descriptor(&self) -> &Descriptor {
        &self.descriptor
    }

    fn segments(&self) -> usize {
        self.weights.segments()
    }

    fn segment(&self, index: usize) -> Result<Segment<'_>, StoreError> {
        self.weights.segment(index)
    }
}

/// The moments of a group's proof, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum GroupEvent {
    /// The commitment begins.
    Committing,
    /// The state for the next group is known.
    Output,
    /// The span that starts at this segment is committed, or later proved.
    Span(usize),
    /// The root is known.
    Committed,
    /// The seed is known.
    Proving,
    /// All spans are proved.
    Opening,
    /// The piece is complete, or has failed.
    Proved,
}

impl GroupEvent {
    /// Returns whether the device has work after this event, if the event changes that.
    #[must_use]
    pub const fn starts_work(self) -> Option<bool> {
        match self {
            Self::Committing | Self::Proving => Some(true),
            Self::Committed | Self::Proved => Some(false),
            Self::Output | Self::Span(_) | Self::Opening => None,
        }
    }
}

/// Commits and proves group `index` alone, from its input state, and reports each event.
///
/// # Errors
/// [`JobError`] if the input cannot be proved. A device failure aborts the step instead.
pub fn prove_group_alone<D: Device>(
    backend: &CudaBackend<D>,
    model: &LoadedModel<Blake2s, CudaBackend<D>>,
    text: &SampleText,
    index: usize,
    state: Vec<i32>,
    on_event: &(dyn Fn(GroupEvent) + Sync),
) -> Result<(), JobError> {
    let registered = &model.registered;
    let registration = &model.registered;
    let input = text.input();
    let link = text.start_link(registration);
    let layout = registration.layout_of(text.text());
    let group = layout.groups().get(index).ok_or(JobError::Place)?;
    let devices = [ProverDevice { backend, model }];
    let spans = group.spans();
    let steps = AtomicUsize::new(0);
    let progress = |_| {
        let step = steps.fetch_add(1, Ordering::Relaxed);
        on_event(GroupEvent::Span(spans[step % spans.len()].start));
        if step + 1 == 2 * spans.len() {
            on_event(GroupEvent::Opening);
        }
    };
    let prover = GroupProver::new(&devices, group)?;
    let prover = prover.with_link(link.as_ref()).with_progress(&progress);

    on_event(GroupEvent::Committing);
    let on_output = |_| on_event(GroupEvent::Output);
    let committed = prover.commit(input, HiddenState::new(state), &on_output)?;
    on_event(GroupEvent::Committed);

    let statement = match &link {
        Some(link) => LazyStatement::for_link(registration, input.clone(), link.statement()),
        None => LazyStatement::new::<Blake2s>(
            registered,
            input.clone(),
            registered.default_mode() as u8,
        ),
    }?;
    let seed = ProofSeed::draw(backend, registered, &statement, committed.roots());
    on_event(GroupEvent::Proving);
    let piece = prover.prove(&statement, &seed, committed);
    on_event(GroupEvent::Proved);
    piece.map(drop)
}
