//! Holds a runner's stages. A model normally has one, and a second while its answers move to a route
//! in which this node has other segments.

use std::ops::Range;

use obelysk_model::infer::int16::stage::{Prefix, Stage};

use super::gpus::GpuStage;
use obelysk_net::identity::Id;

/// One range of a model's segments, with its sequences.
#[derive(Debug)]
pub(super) struct ModelStage {
    pub(super) model: Id<32>,
    pub(super) stage: Stage,
    /// `None` for a stage on the CPU.
    pub(super) gpus: Option<GpuStage>,
}

/// The stages of all models. A sequence is in at most one of them.
#[derive(Debug, Default)]
pub(super) struct StageSet(Vec<ModelStage>);

impl StageSet {
    /// Removes and returns the stage with these segments.
    pub(super) fn take(&mut self, model: Id<32>, segments: &Range<usize>) -> Option<ModelStage> {
        let is_wanted = |own: &ModelStage| own.model == model && own.stage.segments() == *segments;
        Some(self.0.remove(self.0.iter().position(is_wanted)?))
    }

    pub(super) fn insert(&mut self, stage: ModelStage) {
        self.0.push(stage);
    }

    /// Returns the stage that has these rows.
    pub(super) fn with_rows(&mut self, model: Id<32>, rows: Prefix) -> Option<&mut Stage> {
        self.of(model).find(|stage| stage.has_rows(rows))
    }

    pub(super) fn release(&mut self, model: Id<32>, sequence: u64) {
        self.of(model).for_each(|stage| stage.release(sequence));
    }

    pub(super) fn remove_model(&mut self, model: Id<32>) {
        self.0.retain(|own| own.model != model);
    }

    /// Drops a model's stages that have no sequences. If no stage is left, returns the segments of
    /// the one that ran last.
    pub(super) fn remove_idle(&mut self, model: Id<32>) -> Option<Range<usize>> {
        let is_idle = |own: &mut ModelStage| own.model == model && own.stage.is_empty();
        let last = self.0.extract_if(.., is_idle).last()?;
        let is_unused = self.of(model).next().is_none();
        is_unused.then(|| last.stage.segments())
    }

    fn of(&mut self, model: Id<32>) -> impl Iterator<Item = &mut Stage> {
        let stages = self.0.iter_mut().filter(move |own| own.model == model);
        stages.map(|own| &mut own.stage)
    }
}
