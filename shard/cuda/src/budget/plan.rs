//! Predicts how the GPUs of one process hold a model for generation and for proving.

use super::proving::{CacheBytes, GroupMemory, WeightOrigin};
use super::{
    generation_limit, headroom_bytes, offered_weight_bytes, waiting_witness_limit, weight_limit,
};
use crate::generation::{Generator, Parallelism, Share};
use bytesize::ByteSize;
use obelysk_protocol::circuit::descriptor::{Descriptor, Int16Model};
use obelysk_protocol::circuit::{BuildError, PublicInput, segment_count};
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use serde::Serialize;
use std::ops::Range;

/// The most rows in one pass of a node's stage.
const MAX_PASS_ROWS: usize = 512;
/// A proof reads a group's weights to commit, to prove, and to answer the queries.
const PASSES_OVER_WEIGHTS: usize = 3;

/// The GPUs of one process, and the work that they are given.
#[derive(Clone, Debug)]
pub struct Machine {
    budgets: Vec<usize>,
    /// `None` for all segments.
    stage: Option<Range<usize>>,
    has_slices: bool,
    sequences: usize,
    /// `None` for all groups, in equal numbers.
    shares: Option<Vec<Range<usize>>>,
}

impl Machine {
    /// Describes GPUs with these memory budgets that generate one sequence with the whole model, as
    /// a pipeline, and prove all of its groups.
    #[must_use]
    pub fn new(budgets: &[usize]) -> Self {
        Self {
            budgets: budgets.to_vec(),
            stage: None,
            has_slices: false,
            sequences: 1,
            shares: None,
        }
    }

    /// Generates with only these segments, which may be none.
    #[must_use]
    pub fn with_stage(self, segments: Range<usize>) -> Self {
        Self {
            stage: Some(segments),
            ..self
        }
    }

    /// Sets whether generation is tensor-parallel.
    #[must_use]
    pub fn with_slices(self, has_slices: bool) -> Self {
        Self { has_slices, ..self }
    }

    /// Sets the number of texts that are generated at the same time.
    #[must_use]
    pub fn with_sequences(self, sequences: usize) -> Self {
        Self { sequences, ..self }
    }

    /// Sets the groups that each GPU proves. GPUs beyond the list prove none.
    #[must_use]
    pub fn with_shares(self, groups: Vec<Range<usize>>) -> Self {
        Self {
            shares: Some(groups),
            ..self
        }
    }

    /// Returns the groups that a GPU proves, of `count` in all.
    fn share(&self, gpu: usize, count: usize) -> Range<usize> {
        let end = |gpu: usize| (gpu * count).div_ceil(self.budgets.len());
        let share = match &self.shares {
            Some(shares) => shares.get(gpu).cloned().unwrap_or_default(),
            None => end(gpu)..end(gpu + 1),
        };
        share.start.min(share.end).min(count)..share.end.min(count)
    }
}

/// The reason why a stage generates on the CPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, thiserror::Error)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum CpuReason {
    /// GPUs generate only with int16 decoders.
    #[error("int8 decoders generate on the CPU")]
    Int8,
    /// The weights do not fit.
    #[error(
        "the weights ({}) exceed the GPU memory for them ({})",
        ByteSize(*needed_bytes as u64),
        ByteSize(*available_bytes as u64)
    )]
    Weights {
        /// The size of the stage's weights.
        needed_bytes: usize,
        /// The memory for weights on all GPUs.
        available_bytes: usize,
    },
}

/// The place where a machine's stage generates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum GenerationPlace {
    /// The machine has no stage, or the model is an encoder.
    Nowhere,
    /// Each GPU has a slice of every layer.
    Slices,
    /// Each GPU has consecutive segments.
    Stages,
    /// The CPU generates.
    Cpu(CpuReason),
}

/// Generation's memory on one GPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct GenerationBytes {
    /// The GPU's part of the weights.
    pub weight_bytes: usize,
    /// The KV caches of all sequences at their full length.
    pub kv_cache_bytes: usize,
    /// The activations of the largest pass, and the tables.
    pub workspace_bytes: usize,
}

impl GenerationBytes {
    /// Returns the sum of the three.
    #[must_use]
    pub const fn total(&self) -> usize {
        self.weight_bytes
            .saturating_add(self.kv_cache_bytes)
            .saturating_add(self.workspace_bytes)
    }
}

/// The source of the prover's weights on one GPU, from the second proof on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ProvingWeights {
    /// They stay on the GPU in the prover's layout.
    Resident,
    /// They are gathered from generation's copy on the GPUs.
    Gathered,
    /// They are read from disk and uploaded.
    Uploaded,
}

/// Proving's memory on one GPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct ProvingPlan {
    /// The memory that generation leaves.
    pub available_bytes: usize,
    /// The largest [`GroupMemory::min_bytes`] of the GPU's groups.
    pub min_working_bytes: usize,
    /// Their largest [`GroupMemory::untiled_bytes`].
    pub untiled_working_bytes: usize,
    /// Their largest [`GroupMemory::full_bytes`].
    pub full_working_bytes: usize,
    /// The weights of all those groups, in the prover's layout.
    pub weight_bytes: usize,
    /// The part of them that stays on the GPU.
    pub weight_cache_bytes: usize,
    /// The source of the weights.
    pub weights: ProvingWeights,
    /// The weights that are gathered or uploaded for each proof.
    pub moved_bytes: usize,
    /// The part of `moved_bytes` that is gathered from other GPUs.
    pub remote_bytes: usize,
    is_tiled: bool,
}

impl ProvingPlan {
    /// Returns whether the GPU can prove all its groups. If not, the CPU may have to.
    #[must_use]
    pub const fn fits(&self) -> bool {
        self.available_bytes >= self.min_working_bytes
    }

    /// Returns whether lookups are computed in tiles, which is slower.
    #[must_use]
    pub const fn is_tiled(&self) -> bool {
        self.is_tiled
    }
}

/// The memory of one GPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct GpuPlan {
    /// The GPU's memory budget.
    pub budget_bytes: usize,
    /// The memory that generation needs.
    pub generation: GenerationBytes,
    /// The part of that which exceeds generation's limit. As many weights are uploaded again for
    /// every token, which is slow.
    pub streamed_bytes: usize,
    /// The memory of proving.
    pub proving: ProvingPlan,
}

/// The memory of a machine's GPUs while they generate and prove with one model.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct MemoryPlan {
    /// The place where the machine's stage generates.
    pub generation: GenerationPlace,
    /// The GPUs in order.
    pub gpus: Vec<GpuPlan>,
}

impl MemoryPlan {
    /// Returns whether the GPUs do all the machine's work without reading weights from the host.
    #[must_use]
    pub fn runs_from_gpu_memory(&self) -> bool {
        let needs_no_host = |gpu: &GpuPlan| {
            gpu.streamed_bytes == 0
                && gpu.proving.fits()
                && gpu.proving.weights != ProvingWeights::Uploaded
        };
        !matches!(self.generation, GenerationPlace::Cpu(_)) && self.gpus.iter().all(needs_no_host)
    }
}

/// The memory that one model needs for texts of one length.
#[derive(Clone, Debug)]
pub struct ModelMemory {
    descriptor: Descriptor,
    tokens: usize,
    groups: Vec<GroupMemory>,
}

/// A stage that generates on a machine's GPUs.
struct GpuStage<'a> {
    model: &'a Int16Model,
    segments: Range<usize>,
    shares: Vec<Share>,
}

impl ModelMemory {
    /// Estimates a text of `tokens` tokens, or the longest that the model allows. As many of them
    /// as possible are generated, which is the worst case for the head.
    ///
    /// # Errors
    /// [`BuildError`] if the model has no circuits for such a text, or other segments than `groups`.
    pub fn new(
        descriptor: &Descriptor,
        groups: &Groups,
        tokens: usize,
    ) -> Result<Self, BuildError> {
        let tokens = tokens.min(descriptor.max_long_tokens()).max(1);
        Self::for_input(descriptor, groups, &PublicInput::blank(descriptor, tokens))
    }

    /// Like [`Self::new`], for a text with the shape of `input`.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn for_input(
        descriptor: &Descriptor,
        groups: &Groups,
        input: &PublicInput,
    ) -> Result<Self, BuildError> {
        let registered = Registered {
            descriptor: descriptor.clone(),
            roots: vec![Some(Digest::default()); segment_count(descriptor)],
            segment_digests: Vec::new(),
            tables: None,
            security: SecurityParams::standard(descriptor.blowup_log()),
            manifest: Digest::default(),
            epoch: None,
        };
        let registered =
            registered
                .with_blank_groups(groups)
                .map_err(|error| BuildError::Shape {
                    segment: descriptor.name().to_owned(),
                    reason: error.to_string(),
                })?;
        Ok(Self {
            groups: GroupMemory::of_proof(&registered, input)?,
            descriptor: registered.descriptor,
            tokens: input.tokens(),
        })
    }

    /// Returns the memory for proving each group.
    #[must_use]
    pub fn groups(&self) -> &[GroupMemory] {
        &self.groups
    }

    /// Divides the memory of a machine's GPUs.
    #[must_use]
    pub fn plan(&self, machine: &Machine) -> MemoryPlan {
        let (place, stage) = match self.place_stage(machine) {
            Ok(None) => (GenerationPlace::Nowhere, None),
            Err(reason) => (GenerationPlace::Cpu(reason), None),
            Ok(stage) if machine.has_slices && machine.budgets.len() > 1 => {
                (GenerationPlace::Slices, stage)
            }
            Ok(stage) => (GenerationPlace::Stages, stage),
        };
        let generation: Vec<_> = (0..machine.budgets.len())
            .map(|gpu| {
                let bytes = |stage| self.generation_bytes(stage, gpu, machine.sequences);
                stage.as_ref().map(bytes).unwrap_or_default()
            })
            .collect();
        let excess = |gpu: usize| {
            let limit = generation_limit(machine.budgets[gpu]);
            generation[gpu].total().saturating_sub(limit)
        };
        // Hidden weights are never gathered, and streamed ones may be absent.
        let source = stage.filter(|stage| {
            !stage.model.hidden_weights && (0..generation.len()).all(|gpu| excess(gpu) == 0)
        });
        let gpu_plan = |(gpu, &budget_bytes): (usize, &usize)| {
            let taken_bytes = match generation[gpu].total() - excess(gpu) {
                0 => 0,
                bytes => bytes + headroom_bytes(budget_bytes),
            };
            let prover = Prover {
                gpu,
                budget_bytes,
                available_bytes: budget_bytes.saturating_sub(taken_bytes),
                groups: &self.groups[machine.share(gpu, self.groups.len())],
                source: source.as_ref(),
                has_hidden_weights: (self.descriptor.int16()).is_some_and(|m| m.hidden_weights),
            };
            GpuPlan {
                budget_bytes,
                generation: generation[gpu],
                streamed_bytes: excess(gpu),
                proving: prover.plan(),
            }
        };
        MemoryPlan {
            generation: place,
            gpus: machine.budgets.iter().enumerate().map(gpu_plan).collect(),
        }
    }

    /// Divides the machine's stage among its GPUs as a [`Generator`] does, if it has one.
    fn place_stage(&self, machine: &Machine) -> Result<Option<GpuStage<'_>>, CpuReason> {
        let count = segment_count(&self.descriptor);
        let stage = machine.stage.clone().unwrap_or(0..count);
        let segments = stage.start..stage.end.min(count);
        if segments.is_empty() || !self.descriptor.generates() {
            return Ok(None);
        }
        let model = self.descriptor.int16().ok_or(CpuReason::Int8)?;
        let needed_bytes = Generator::weight_bytes(model, segments.clone());
        let available_bytes = offered_weight_bytes(&machine.budgets);
        if needed_bytes > available_bytes {
            return Err(CpuReason::Weights {
                needed_bytes,
                available_bytes,
            });
        }
        let limits: Vec<_> = (machine.budgets.iter())
            .map(|&budget| weight_limit(generation_limit(budget)))
            .collect();
        let parallelism = if machine.has_slices {
            Parallelism::Tensor
        } else {
            Parallelism::Pipeline
        };
        Ok(Some(GpuStage {
            model,
            shares: parallelism.divide(model, segments.clone(), &limits),
            segments,
        }))
    }

    fn generation_bytes(
        &self,
        stage: &GpuStage<'_>,
        gpu: usize,
        sequences: usize,
    ) -> GenerationBytes {
        let share = &stage.shares[gpu];
        let rows = self.tokens.saturating_mul(sequences).min(MAX_PASS_ROWS);
        let cache_bytes = share.kv_cache_bytes(stage.model, self.tokens);
        GenerationBytes {
            weight_bytes: share.weight_bytes(stage.model),
            kv_cache_bytes: cache_bytes.saturating_mul(sequences),
            workspace_bytes: share.workspace_bytes(stage.model, rows, self.tokens),
        }
    }
}

/// One GPU's part in a proof.
struct Prover<'a> {
    gpu: usize,
    budget_bytes: usize,
    available_bytes: usize,
    groups: &'a [GroupMemory],
    /// The stage from which weights can be gathered.
    source: Option<&'a GpuStage<'a>>,
    has_hidden_weights: bool,
}

impl Prover<'_> {
    fn plan(&self) -> ProvingPlan {
        let sum = |bytes: fn(&GroupMemory) -> usize| self.groups.iter().map(bytes).sum::<usize>();
        let max = |bytes: fn(&GroupMemory) -> usize| self.groups.iter().map(bytes).max();
        let weight_bytes = sum(GroupMemory::weight_bytes);
        let caches = |group: &GroupMemory| {
            let others = sum(|group| group.witness_bytes) - group.witness_bytes;
            let waiting_bytes = others.min(waiting_witness_limit(self.budget_bytes));
            let origin = match self.source_of(group) {
                Some(_) => WeightOrigin::Generation,
                None => WeightOrigin::Host,
            };
            let wanted = CacheBytes::new(weight_bytes, waiting_bytes);
            group.divide(self.available_bytes, wanted, origin)
        };
        // Hidden weights are never kept resident.
        let limits = self.groups.iter().filter(|_| !self.has_hidden_weights);
        let limit = limits.map(|group| caches(group).weight_bytes).min();
        let weight_cache_bytes = limit.unwrap_or(0).min(weight_bytes);
        let is_tiled = |group: &GroupMemory| {
            let other_weights = weight_cache_bytes.saturating_sub(group.span_weight_bytes);
            group.untiled_bytes() + other_weights > self.available_bytes
        };
        let mut plan = ProvingPlan {
            available_bytes: self.available_bytes,
            min_working_bytes: max(GroupMemory::min_bytes).unwrap_or(0),
            untiled_working_bytes: max(GroupMemory::untiled_bytes).unwrap_or(0),
            full_working_bytes: max(GroupMemory::full_bytes).unwrap_or(0),
            weight_bytes,
            weight_cache_bytes,
            weights: ProvingWeights::Resident,
            moved_bytes: 0,
            remote_bytes: 0,
            is_tiled: self.groups.iter().any(is_tiled),
        };
        if weight_cache_bytes == weight_bytes {
            return plan;
        }
        plan.weights = ProvingWeights::Gathered;
        // The cache keeps the same weights from pass to pass, apart from one span's.
        let span_bytes = max(|group| group.span_weight_bytes).unwrap_or(0);
        let kept_bytes = weight_cache_bytes.saturating_sub(span_bytes);
        let missing = 1.0 - kept_bytes as f64 / weight_bytes as f64;
        for group in self.groups {
            // The queries directly follow the proof, so a group that fits is not read for them.
            let fits = group.weight_bytes <= weight_cache_bytes;
            let passes = (PASSES_OVER_WEIGHTS - usize::from(fits)) as f64;
            let moved = |bytes: usize| (passes * missing * bytes as f64) as usize;
            plan.moved_bytes += moved(group.weight_bytes);
            match self.source_of(group) {
                Some(stage) => plan.remote_bytes += moved(self.remote_bytes(stage, group)),
                None => plan.weights = ProvingWeights::Uploaded,
            }
        }
        plan
    }

    /// Returns the stage that has all of a group's weights.
    fn source_of(&self, group: &GroupMemory) -> Option<&GpuStage<'_>> {
        self.source.filter(|stage| {
            stage.segments.start <= group.segments.start && group.segments.end <= stage.segments.end
        })
    }

    /// Returns the bytes of a group's weights that generation has on other GPUs.
    fn remote_bytes(&self, stage: &GpuStage<'_>, group: &GroupMemory) -> usize {
        let own = &stage.shares[self.gpu];
        let start = own.segments().start.max(group.segments.start);
        let end = own.segments().end.min(group.segments.end).max(start);
        let whole_bytes = |segments| Generator::weight_bytes(stage.model, segments) as f64;
        let slice = own.weight_bytes(stage.model) as f64 / whole_bytes(own.segments()).max(1.0);
        let local_bytes = (slice * whole_bytes(start..end)) as usize;
        group.weight_bytes.saturating_sub(local_bytes)
    }
}
