//! Tells the kernels where the records of a pass are. A *run* is the rows of the pass that lie in one
//! chunk of one sequence. The runs are part of the pass's upload, so one graph serves any positions.

use super::caches::Records;
use super::records::{DeltaSize, RecordLayout};
use crate::generation::gpu::Buffer;
use crate::generation::inputs::{PassShape, write};
use crate::generation::layout::Offsets;
use crate::generation::slice::Slice;
use bytemuck::{Pod, Zeroable};
use obelysk_protocol::circuit::descriptor::{DeltaRule, Int16Layer};
use std::ops::Range;
use std::sync::Arc;

/// The memory of the records of one state, or of one chunk's rows.
#[derive(Clone)]
pub(super) enum Location {
    /// The state that enters the first chunk, or the one after a sequence's last run.
    Nowhere,
    /// A numbered part of the [`Scratch`].
    Scratch(usize),
    /// Records on the GPUs that belong to a sequence.
    Owned(Arc<Records>),
}

pub(super) struct Run {
    pub state: Location,
    pub rows: Location,
    pub next_state: Location,
    /// Index of its first row in the pass.
    pub first_row: usize,
    /// The places of its rows in the chunk. There are none if it only leaves a full chunk.
    pub slots: Range<usize>,
}

/// `Records` in `kernels/generation/delta.cu`.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct KernelRecords {
    address: u64,
    row_bytes: u32,
    is_scratch: u32,
}

/// `Run` in `kernels/generation/delta.cu`.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct KernelRun {
    state: KernelRecords,
    rows: KernelRecords,
    next_state: KernelRecords,
    first_row: u32,
    first_slot: u32,
    end_slot: u32,
    first_run: u32,
}

/// The workspace's room for records that no sequence needs after the pass. The layers use it in turn,
/// so a long prefill takes hardly more memory than a token.
pub(in crate::generation) struct Scratch {
    states: usize,
    state_bytes: usize,
    rows: usize,
    row_bytes: usize,
}

impl Scratch {
    pub(crate) fn new(
        offsets: &mut Offsets,
        slice: Slice,
        layers: &[&Int16Layer],
        pass_rows: usize,
    ) -> Self {
        let rules = layers.iter().flat_map(|layer| &layer.features.delta_rule);
        let sizes = rules.map(|rule| DeltaSize::of(rule, slice));
        let state_bytes = sizes.clone().map(DeltaSize::state_bytes).max().unwrap_or(0);
        let row_bytes = sizes.map(DeltaSize::row_bytes).max().unwrap_or(0);
        // Only a chunk that the pass both begins and leaves has its rows here, or the state that enters it.
        let chunks = pass_rows / DeltaRule::CHUNK;
        Self {
            states: offsets.add::<u8>(chunks * state_bytes),
            state_bytes,
            rows: offsets.add::<u8>(chunks * DeltaRule::CHUNK * row_bytes),
            row_bytes,
        }
    }
}

/// One GPU's memory for the records of a pass.
pub(super) struct RankMemory<'a> {
    pub rank: usize,
    pub layout: &'a RecordLayout,
    pub scratch: &'a Scratch,
    pub workspace: &'a Buffer,
}

impl RankMemory<'_> {
    /// Describes records whose parts of the scratch begin at `first` and have `bytes` each.
    fn locate(&self, location: &Location, first: usize, bytes: usize) -> KernelRecords {
        match location {
            Location::Nowhere => KernelRecords::zeroed(),
            Location::Scratch(index) => KernelRecords {
                address: self.workspace.at(first + index * bytes).0,
                row_bytes: self.scratch.row_bytes as u32,
                is_scratch: 1,
            },
            Location::Owned(records) => KernelRecords {
                address: records.address(self.rank).0,
                row_bytes: self.layout.row_bytes as u32,
                is_scratch: 0,
            },
        }
    }

    fn state(&self, location: &Location) -> KernelRecords {
        self.locate(location, self.scratch.states, self.scratch.state_bytes)
    }

    fn rows(&self, location: &Location) -> KernelRecords {
        let chunk_bytes = DeltaRule::CHUNK * self.scratch.row_bytes;
        self.locate(location, self.scratch.rows, chunk_bytes)
    }
}

/// The offsets of the arrays that describe the runs, among the inputs of a pass.
#[derive(Clone, Copy)]
pub(in crate::generation) struct RunLayout {
    pub runs: usize,
    /// The run of each row.
    pub row_runs: usize,
    /// The first run of each sequence, and then the number of runs.
    pub sequence_runs: usize,
}

impl RunLayout {
    pub(crate) fn new(offsets: &mut Offsets, shape: &PassShape) -> Self {
        // Beside its whole chunks, a sequence may end one chunk and begin another.
        let max_runs = 2 * shape.sequences + shape.rows / DeltaRule::CHUNK;
        Self {
            runs: offsets.add::<KernelRun>(max_runs),
            row_runs: offsets.add::<u32>(shape.rows),
            sequence_runs: offsets.add::<u32>(shape.sequences + 1),
        }
    }

    /// Writes the runs of each sequence, in the order of the pass's rows, into one GPU's upload.
    pub(super) fn encode<'a>(
        self,
        upload: &mut [u8],
        sequences: impl Iterator<Item = &'a [Run]>,
        memory: &RankMemory<'_>,
    ) {
        let mut encoded = Vec::new();
        let mut row_runs = Vec::new();
        let mut sequence_runs = vec![0];
        for runs in sequences {
            let first_run = encoded.len() as u32;
            for run in runs {
                row_runs.extend(run.slots.clone().map(|_| encoded.len() as u32));
                encoded.push(KernelRun {
                    state: memory.state(&run.state),
                    rows: memory.rows(&run.rows),
                    next_state: memory.state(&run.next_state),
                    first_row: run.first_row as u32,
                    first_slot: run.slots.start as u32,
                    end_slot: run.slots.end as u32,
                    first_run,
                });
            }
            sequence_runs.push(encoded.len() as u32);
        }
        write(upload, self.runs, &encoded);
        write(upload, self.row_runs, &row_runs);
        write(upload, self.sequence_runs, &sequence_runs);
    }
}
