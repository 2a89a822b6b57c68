//! Holds one segment's state during the aggregated opening of mode 2: the single opening that all
//! nodes compute together. In each step, the coordinator sends a record of the challenges so far,
//! and each segment answers with its part. For rows of `2^h` elements, the steps are `h` sumcheck
//! rounds, the values at the resulting point, the combined row, and the query answers.
//!
//! A node that lacks the state, because another node ran the earlier steps, rebuilds it by
//! replaying the challenges. This yields identical parts, including the digest that precedes each
//! part.
//!
//! Each oracle has one folded row, a random combination of its committed rows. Only the folded rows
//! are expensive to rebuild, as they need the committed values and the weights. They can be spilled
//! to disk, and all other large data is derived from them.

mod cache;
mod spill;

pub use cache::OpeningCache;

use crate::aggregated_bytes::{AggregatedRecord, AggregatedStep, Payload, part_after};
use crate::engine::EngineError;
use obelysk_protocol::field::{M31, QM31};
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::opening::{Residual, TreeOpening};
use obelysk_shard::job::{Backend, Reduction};
use obelysk_shard::kernels::CommitKernels;
use obelysk_shard::prover::aggregate::part::FoldedPart;
use obelysk_shard::prover::aggregate::rounds::SegmentRounds;
use obelysk_shard::prover::commitment::RegisteredWords;
use spill::SpillFile;
use std::io;
use std::path::Path;

/// A part up to this size always stays in memory, so that a step that is assigned twice is not
/// recomputed.
const SMALL_PART_BYTES: usize = 4 << 10;

/// The state of one segment in the aggregated opening.
pub struct OpeningState<B: Backend> {
    /// Base-2 logarithm of the row length, which is also the number of sumcheck rounds.
    row_log: usize,
    /// For each oracle (committed matrix), the claim that remains to be opened.
    residuals: Vec<Residual>,
    /// The folded rows, as field elements. Empty while they are only on disk, and after the last
    /// step that needs them.
    rows: Vec<<B as CommitKernels>::Ext>,
    /// The copy of the rows on disk, if they were spilled.
    spill_file: Option<SpillFile>,
    /// The sumcheck so far. If it is missing, it is rebuilt from the rows and `zeta`.
    sumcheck: Option<SegmentRounds<B>>,
    /// The registered oracle's file (Merkle tree and codewords), if it can answer queries.
    registered_codewords: Option<RegisteredWords>,
    /// Number of completed steps. The next three fields hold the challenges that they used.
    steps_done: usize,
    /// Coefficients that batch the oracles' claims into one sumcheck.
    delta: Vec<QM31>,
    /// The sumcheck challenges so far.
    zeta: Vec<QM31>,
    /// Coefficients that combine the oracles' rows into one.
    theta: Vec<QM31>,
    /// The part of the last step, unless it was dropped to save memory.
    last_part: Option<Vec<u8>>,
    /// The digest of the last part or, before the first step, of the result of `open`.
    last_digest: Digest,
}

/// A callback that opens the segment's Merkle trees at the given positions.
pub type OpenTrees<'a> =
    dyn Fn(Option<&RegisteredWords>, &[usize]) -> Result<Vec<TreeOpening<M31>>, EngineError> + 'a;

impl<B: Backend> OpeningState<B> {
    /// Creates the state before the first step. `open_result` is the result of the segment's `open`
    /// item, and rows have `2^row_log` elements.
    pub fn new(reduction: Reduction<B>, open_result: &[u8], row_log: usize) -> Self {
        let (residuals, rows) = reduction.segment.part.into_parts();
        Self {
            row_log,
            residuals,
            rows,
            spill_file: None,
            sumcheck: None,
            // A file without leaves cannot answer queries on its own, so mapping it would only
            // waste address space.
            registered_codewords: reduction.words.filter(|words| words.leaves(&[]).is_some()),
            steps_done: 0,
            delta: Vec::new(),
            zeta: Vec::new(),
            theta: Vec::new(),
            last_part: None,
            last_digest: blake3::hash(open_result).into(),
        }
    }

    /// Returns the approximate memory usage in bytes.
    fn memory_bytes(&self, backend: &B) -> usize {
        let row_bytes = (self.rows.len() * size_of::<QM31>()) << self.row_log;
        row_bytes
            + self
                .sumcheck
                .as_ref()
                .map_or(0, |sumcheck| sumcheck.bytes(backend))
            + self.last_part.as_ref().map_or(0, Vec::len)
    }

    /// Returns the number of steps up to and including the one that `record` requests.
    fn steps_through(&self, record: &AggregatedRecord) -> usize {
        match record.step(self.row_log) {
            AggregatedStep::Round(round) => round + 1,
            AggregatedStep::Values => self.row_log + 1,
            AggregatedStep::Fold => self.row_log + 2,
            AggregatedStep::Answers => self.row_log + 3,
        }
    }

    /// Returns whether this state can continue to the record's step, which requires that the
    /// completed steps used the record's challenges.
    fn can_continue_to(&self, record: &AggregatedRecord, segment: usize) -> bool {
        let target = self.steps_through(record);
        (self.steps_done < target || (self.steps_done == target && self.last_part.is_some()))
            && (self.delta.is_empty()
                || self.delta == record.segment_entries(&record.delta, segment))
            && record.zeta.starts_with(&self.zeta)
            && (self.theta.is_empty()
                || self.theta == record.segment_entries(&record.theta, segment))
    }

    /// Reads spilled rows back from disk if any step up to the record's step needs them.
    fn restore_rows(&mut self, backend: &B, record: &AggregatedRecord) -> io::Result<()> {
        // Step `n` of the sumcheck follows `n` challenges. Step `row_log + 1`, which combines the
        // rows, always needs them.
        let sumcheck_reads_rows = |step: usize| {
            let sumcheck = self.sumcheck.as_ref();
            step <= self.row_log && sumcheck.is_none_or(|sumcheck| sumcheck.reads_rows_until(step))
        };
        let needs_rows = (self.steps_done..self.steps_through(record))
            .any(|step| sumcheck_reads_rows(step) || step == self.row_log + 1);
        if let Some(file) = self
            .spill_file
            .as_mut()
            .filter(|_| needs_rows && self.rows.is_empty())
        {
            self.rows = file.read(backend)?;
        }
        Ok(())
    }

    /// Frees the rows, after writing them to `folder` unless they are on disk already.
    fn spill_rows(&mut self, backend: &B, folder: &Path) -> io::Result<()> {
        if self.spill_file.is_none() && !self.rows.is_empty() {
            self.spill_file = Some(SpillFile::write(backend, &self.rows, folder)?);
        }
        self.rows.clear();
        Ok(())
    }

    fn drop_large_part(&mut self) {
        self.last_part.take_if(|part| part.len() > SMALL_PART_BYTES);
    }

    /// Returns the segment's part for the record's step, after replaying any earlier steps that
    /// were not run on this node.
    ///
    /// # Errors
    /// [`EngineError::Malformed`] for a record of another job.
    pub fn part(
        &mut self,
        backend: &B,
        record: &AggregatedRecord,
        segment: usize,
        open_trees: &OpenTrees<'_>,
    ) -> Result<Vec<u8>, EngineError> {
        let delta = record.segment_entries(&record.delta, segment);
        if delta.len() != self.residuals.len() || record.zeta.len() > self.row_log {
            return Err(EngineError::Malformed(
                "the joint record belongs to another job".to_owned(),
            ));
        }
        self.delta = delta.to_vec();
        while self.steps_done < self.steps_through(record) {
            let payload = self.run_next_step(backend, record, segment, open_trees)?;
            let part = part_after(&self.last_digest, &payload);
            self.last_digest = blake3::hash(&part).into();
            self.last_part = Some(part);
            self.steps_done += 1;
        }
        self.last_part.clone().ok_or_else(out_of_order)
    }

    /// Runs the next step and returns the payload of its part.
    fn run_next_step(
        &mut self,
        backend: &B,
        record: &AggregatedRecord,
        segment: usize,
        open_trees: &OpenTrees<'_>,
    ) -> Result<Payload, EngineError> {
        // Steps below `row_log` are sumcheck rounds. Step `row_log` gives the values at the final
        // point, the next step the combined row, and the last one the query answers.
        if self.steps_done <= self.row_log {
            self.zeta = record
                .zeta
                .get(..self.steps_done)
                .ok_or_else(out_of_order)?
                .to_vec();
            let mut sumcheck = self.sumcheck.take().unwrap_or_else(|| {
                SegmentRounds::new(backend, &self.residuals, &self.rows, &self.delta)
            });
            for challenge in self.zeta.iter().skip(sumcheck.challenges()) {
                sumcheck.bind(backend, &self.rows, *challenge);
            }
            if self.steps_done == self.row_log {
                return Ok(Payload::Felts(sumcheck.values(backend)));
            }
            return Ok(Payload::Round(
                self.sumcheck.insert(sumcheck).share(backend, &self.rows),
            ));
        }
        if self.steps_done == self.row_log + 1 {
            self.theta = record.segment_entries(&record.theta, segment).to_vec();
            self.spill_file = None;
            let row =
                FoldedPart::<B>::new(std::mem::take(&mut self.rows)).fold(backend, &self.theta);
            return Ok(Payload::Felts(backend.to_host(&row)));
        }
        open_trees(self.registered_codewords.as_ref(), &record.positions).map(Payload::Trees)
    }
}

fn out_of_order() -> EngineError {
    EngineError::Internal("a joint step out of order".to_owned())
}
