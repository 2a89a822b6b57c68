//! Holds the records of a part's sequences, and decides which of them a pass reads and writes.
//!
//! A state never changes once it is written, so a copy of a cache shares it. A pass writes only its
//! own rows and new states, and its records replace the old ones only after it has succeeded. So a
//! pass that NCCL has failed can be repeated.

use super::records::{LayerRecords, RecordLayout};
use super::runs::{Location, RankMemory, Run};
use crate::DeviceError;
use crate::generation::gpu::{Address, Buffer};
use crate::generation::placement::Share;
use crate::generation::workspace::Workspace;
use obelysk_model::infer::int16::accelerator::{CacheId, Row};
use obelysk_model::infer::int16::delta::Retention;
use obelysk_protocol::circuit::descriptor::{DeltaRule, Int16Model};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

const CHUNK: usize = DeltaRule::CHUNK;

/// Allocates some bytes on the GPU of a rank.
type Allocate<'a> = &'a mut dyn FnMut(usize, usize) -> Result<Buffer, DeviceError>;

/// The record of a state, or those of a chunk's rows, with one part for each rank.
pub(super) enum Records {
    OnGpus(Vec<Buffer>),
    /// They have given way to the prover, or come from other GPUs. Only written rows are here.
    OnHost(Vec<Vec<u8>>),
}

impl Records {
    pub(super) fn address(&self, rank: usize) -> Address {
        match self {
            Self::OnGpus(buffers) => buffers[rank].at(0),
            Self::OnHost(_) => Address::NULL,
        }
    }

    /// Returns the first `bytes` of a rank's part.
    fn read(&self, rank: usize, bytes: usize) -> Result<Vec<u8>, DeviceError> {
        match self {
            Self::OnGpus(_) if bytes == 0 => Ok(Vec::new()),
            Self::OnGpus(buffers) => buffers[rank].download(0, bytes),
            Self::OnHost(parts) => Ok(parts[rank][..bytes].to_vec()),
        }
    }

    /// Copies the first `bytes` of a rank's part to `to`.
    fn copy_to(&self, rank: usize, bytes: usize, to: &Buffer) -> Result<(), DeviceError> {
        match self {
            _ if bytes == 0 => Ok(()),
            Self::OnGpus(buffers) => to.copy_from(0, &buffers[rank], 0..bytes),
            Self::OnHost(parts) => to.upload(0, &parts[rank][..bytes]),
        }
    }
}

/// The contents of some [`Records`].
#[derive(Clone, Copy)]
enum Contents {
    State,
    /// This many rows of a chunk.
    Rows(usize),
}

impl Contents {
    const fn bytes(self, layout: &RecordLayout) -> usize {
        match self {
            Self::State => layout.state_bytes,
            Self::Rows(rows) => rows * layout.row_bytes,
        }
    }

    /// Returns the room that it takes on a GPU, where a chunk can still grow.
    const fn capacity(self, layout: &RecordLayout) -> usize {
        match self {
            Self::State => layout.state_bytes,
            Self::Rows(_) => CHUNK * layout.row_bytes,
        }
    }
}

/// The records of one sequence.
#[derive(Clone, Default)]
struct Cache {
    retention: Retention,
    /// The retained states and that of the open chunk, by the position that they enter. That of
    /// position 0 has no record.
    states: BTreeMap<usize, Arc<Records>>,
    /// The rows of the open chunk, if it has any.
    open_rows: Option<Arc<Records>>,
}

impl Cache {
    const fn open_row_count(&self) -> usize {
        self.retention.rows() - self.retention.open()
    }

    const fn open_contents(&self) -> Contents {
        Contents::Rows(self.open_row_count())
    }

    /// Adopts a retention, and drops the records that it does not need.
    fn follow(&mut self, retention: Retention) {
        (self.states).retain(|&start, _| start == retention.open() || retention.retains(start));
        self.retention = retention;
        if self.open_row_count() == 0 {
            self.open_rows = None;
        }
    }

    /// Returns a cache in which `convert` has replaced all records.
    fn map(
        &self,
        convert: impl Fn(&Records, Contents) -> Result<Records, DeviceError>,
    ) -> Result<Self, DeviceError> {
        let mut mapped = self.clone();
        for state in mapped.states.values_mut() {
            *state = Arc::new(convert(state, Contents::State)?);
        }
        if let Some(rows) = &mut mapped.open_rows {
            *rows = Arc::new(convert(rows, self.open_contents())?);
        }
        Ok(mapped)
    }
}

fn misfit(reason: String) -> DeviceError {
    DeviceError::Kernel {
        kernel: "generation".to_owned(),
        reason,
    }
}

/// One sequence's part in a pass.
struct SequencePlan {
    id: CacheId,
    runs: Vec<Run>,
    /// The sequence's records after the pass.
    result: Cache,
}

/// The records that a pass reads and writes.
#[derive(Default)]
pub(in crate::generation) struct PassPlan {
    /// The sequences, in the order of the pass's rows.
    sequences: Vec<SequencePlan>,
    /// The number of states, and of chunks of rows, that are in the scratch.
    scratch_states: usize,
    scratch_chunks: usize,
}

/// Returns the next part of the scratch, of which `count` are in use.
const fn next_scratch(count: &mut usize) -> Location {
    *count += 1;
    Location::Scratch(*count - 1)
}

/// The records of all sequences in the delta slices of one part.
pub(in crate::generation) struct RecurrentCaches {
    /// The layout of each rank.
    layouts: Vec<RecordLayout>,
    caches: BTreeMap<CacheId, Cache>,
}

impl RecurrentCaches {
    pub(crate) fn new(model: &Int16Model, shares: &[Share]) -> Self {
        let layout = |share: &Share| RecordLayout::new(model, share.slice(), &share.segments());
        Self {
            layouts: shares.iter().map(layout).collect(),
            caches: BTreeMap::new(),
        }
    }

    pub(crate) fn layout(&self, rank: usize) -> &RecordLayout {
        &self.layouts[rank]
    }

    fn has_layers(&self) -> bool {
        !self.layouts[0].layers.is_empty()
    }

    /// Returns the most rows, up to `wanted`, after which a sequence can go on or be copied.
    pub(crate) fn resumable_rows(&self, id: CacheId, wanted: usize) -> usize {
        let cache = self.caches.get(&id);
        cache.map_or(wanted, |cache| cache.retention.resumable(wanted))
    }

    /// Returns new records on the GPUs, with the contents of `original` if there is one.
    fn create(
        &self,
        contents: Contents,
        original: Option<&Records>,
        allocate: Allocate<'_>,
    ) -> Result<Arc<Records>, DeviceError> {
        let mut buffers = Vec::new();
        for (rank, layout) in self.layouts.iter().enumerate() {
            // A GPU without heads has no records, but an allocation needs a size.
            let buffer = allocate(rank, contents.capacity(layout).max(1))?;
            if let Some(original) = original {
                original.copy_to(rank, contents.bytes(layout), &buffer)?;
            }
            buffers.push(buffer);
        }
        Ok(Arc::new(Records::OnGpus(buffers)))
    }

    /// Fills the cache `to` with the resumable of the first `rows` rows of `from`.
    pub(crate) fn copy(
        &mut self,
        from: CacheId,
        to: CacheId,
        rows: usize,
        allocate: Allocate<'_>,
    ) -> Result<(), DeviceError> {
        let Some(original) = self.caches.get(&from) else {
            return Ok(());
        };
        let mut copy = original.clone();
        copy.follow(original.retention.forked(rows));
        if let Some(shared) = copy.open_rows.take() {
            copy.open_rows = Some(self.create(copy.open_contents(), Some(&shared), allocate)?);
        }
        self.caches.insert(to, copy);
        Ok(())
    }

    pub(crate) fn release(&mut self, id: CacheId) {
        self.caches.remove(&id);
    }

    /// Returns each rank's part of some records.
    fn read(&self, records: &Records, contents: Contents) -> Result<Vec<Vec<u8>>, DeviceError> {
        (self.layouts.iter().enumerate())
            .map(|(rank, layout)| records.read(rank, contents.bytes(layout)))
            .collect()
    }

    /// Moves a sequence's records to the host. A pass uploads those that it reads.
    pub(crate) fn swap_out(&mut self, id: CacheId) -> Result<(), DeviceError> {
        if let Some(cache) = self.caches.get(&id) {
            let swapped =
                cache.map(|records, contents| self.read(records, contents).map(Records::OnHost))?;
            self.caches.insert(id, swapped);
        }
        Ok(())
    }

    /// Gives a stage with whole layers its part of these sliced records, in host memory.
    pub(crate) fn copy_to_stage(&self, stage: &mut Self) -> Result<(), DeviceError> {
        if !stage.has_layers() {
            return Ok(());
        }
        let layers: Vec<usize> = stage.layouts[0].layers.keys().copied().collect();
        for (&id, cache) in &self.caches {
            let joined = cache.map(|records, contents| {
                let parts = self.read(records, contents)?;
                Ok(Records::OnHost(vec![self.join(&parts, contents, &layers)]))
            })?;
            stage.caches.insert(id, joined);
        }
        Ok(())
    }

    /// Joins the ranks' groups of these layers. Ranks have consecutive groups.
    fn join(&self, parts: &[Vec<u8>], contents: Contents, layers: &[usize]) -> Vec<u8> {
        let (count, bytes_of): (_, fn(&LayerRecords) -> Range<usize>) = match contents {
            Contents::State => (1, |layer| layer.state.clone()),
            Contents::Rows(rows) => (rows, |layer| layer.row.clone()),
        };
        let mut joined = Vec::new();
        for index in 0..count {
            for layer in layers {
                for (part, layout) in parts.iter().zip(&self.layouts) {
                    let record = &part[index * (part.len() / count)..];
                    joined.extend_from_slice(&record[bytes_of(&layout.layers[layer])]);
                }
            }
        }
        joined
    }

    /// Prepares the records of a pass. Each sequence's rows must be consecutive, and begin where it
    /// can resume. Its later rows are dropped.
    pub(crate) fn plan(
        &mut self,
        rows: &[Row],
        allocate: Allocate<'_>,
    ) -> Result<PassPlan, DeviceError> {
        let mut plan = PassPlan::default();
        if !self.has_layers() {
            return Ok(plan);
        }
        let mut first_row = 0;
        for own in rows.chunk_by(|a, b| a.cache == b.cache && a.position + 1 == b.position) {
            let id = own[0].cache;
            if plan.sequences.iter().any(|earlier| earlier.id == id) {
                return Err(misfit("a sequence's rows are not consecutive".to_owned()));
            }
            let cache = self.resume(id, own[0].position as usize, allocate)?;
            let pass_rows = first_row..first_row + own.len();
            first_row = pass_rows.end;
            self.add_sequence(&mut plan, id, cache, pass_rows, allocate)?;
        }
        Ok(plan)
    }

    /// Cuts a sequence back to `length` rows, and returns it with its open chunk on the GPUs.
    fn resume(
        &mut self,
        id: CacheId,
        length: usize,
        allocate: Allocate<'_>,
    ) -> Result<Cache, DeviceError> {
        let mut cache = self.caches.get(&id).cloned().unwrap_or_default();
        let mut retention = cache.retention.clone();
        retention.truncate(length);
        if retention.rows() != length {
            return Err(misfit(format!("a cache cannot resume at row {length}")));
        }
        cache.follow(retention);
        let open_contents = cache.open_contents();
        let needed = [
            (
                cache.states.get_mut(&cache.retention.open()),
                Contents::State,
            ),
            (cache.open_rows.as_mut(), open_contents),
        ];
        for (records, contents) in needed {
            if let Some(records) = records.filter(|it| matches!(***it, Records::OnHost(_))) {
                *records = self.create(contents, Some(records), allocate)?;
            }
        }
        self.caches.insert(id, cache.clone());
        Ok(cache)
    }

    /// Adds the runs in which `cache` grows by these rows of the pass.
    fn add_sequence(
        &self,
        plan: &mut PassPlan,
        id: CacheId,
        mut cache: Cache,
        mut pass_rows: Range<usize>,
        allocate: Allocate<'_>,
    ) -> Result<(), DeviceError> {
        let mut retention = cache.retention.clone();
        retention.append(pass_rows.len());
        let entering = cache.states.get(&cache.retention.open()).cloned();
        let mut state = entering.map_or(Location::Nowhere, Location::Owned);
        let mut first_slot = cache.open_row_count();
        let mut runs = Vec::new();
        for start in (cache.retention.open()..=retention.open()).step_by(CHUNK) {
            let is_last = start == retention.open();
            let rows = match cache.open_rows.take() {
                Some(records) => Location::Owned(records),
                None if is_last => {
                    Location::Owned(self.create(Contents::Rows(0), None, allocate)?)
                }
                None => next_scratch(&mut plan.scratch_chunks),
            };
            if let (Location::Owned(records), true) = (&rows, is_last) {
                cache.open_rows = Some(records.clone());
            }
            let next = start + CHUNK;
            let next_state = if is_last {
                Location::Nowhere
            } else if next == retention.open() || retention.retains(next) {
                let records = self.create(Contents::State, None, allocate)?;
                cache.states.insert(next, records.clone());
                Location::Owned(records)
            } else {
                next_scratch(&mut plan.scratch_states)
            };
            let slots = first_slot..CHUNK.min(first_slot + pass_rows.len());
            let first_row = pass_rows.start;
            pass_rows.start += slots.len();
            first_slot = 0;
            runs.push(Run {
                state: std::mem::replace(&mut state, next_state.clone()),
                rows,
                next_state,
                first_row,
                slots,
            });
        }
        cache.follow(retention);
        plan.sequences.push(SequencePlan {
            id,
            runs,
            result: cache,
        });
        Ok(())
    }

    /// Writes a plan into the upload of one rank, whose workspace is `buffer`.
    pub(crate) fn encode(
        &self,
        plan: &PassPlan,
        rank: usize,
        workspace: &Workspace<'_>,
        buffer: &Buffer,
        upload: &mut [u8],
    ) {
        let Some(inputs) = workspace.inputs.runs else {
            return;
        };
        let memory = RankMemory {
            rank,
            layout: &self.layouts[rank],
            scratch: &workspace.scratch,
            workspace: buffer,
        };
        let sequences = plan.sequences.iter().map(|sequence| &sequence.runs[..]);
        inputs.encode(upload, sequences, &memory);
    }

    /// Adopts the records of a pass that has succeeded, and frees those that they replace.
    pub(crate) fn finish(&mut self, plan: PassPlan) {
        let sequences = plan.sequences.into_iter();
        (self.caches).extend(sequences.map(|sequence| (sequence.id, sequence.result)));
    }
}
