//! One segment's state in the joint opening of mode 2. A node that has none (another node did the steps so far) makes one and replays the
//! challenges: the parts come out the same, and so does the digest that stands before each.
//!
//! Only the folded rows are expensive to make again, as they need the committed values and the weights. They can be spilled to disk, and
//! everything else that is large is derived from them.

mod cache;
mod spill;

pub use cache::JointCache;

use crate::engine::EngineError;
use crate::joint_bytes::{JointRecord, JointStep, Payload, part_after};
use obelysk_protocol::field::{M31, QM31};
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::opening::{Residual, TreeOpening};
use obelysk_shard::job::{Backend, Reduction};
use obelysk_shard::kernels::CommitKernels;
use obelysk_shard::prover::aggregate::part::{FoldedPart, RoundState};
use obelysk_shard::prover::commitment::RegisteredWords;
use spill::SpillFile;
use std::io;
use std::path::Path;

/// A part up to this size stays in memory in any case, so that a step that is assigned twice costs nothing.
const SMALL_PART_BYTES: usize = 4 << 10;

/// A segment in the joint opening.
pub struct JointState<B: Backend> {
    h: usize,
    /// One for each oracle.
    residuals: Vec<Residual>,
    /// The folded rows. Empty while they are only on disk, and after the last step that needs them.
    rows: Vec<<B as CommitKernels>::Ext>,
    spilled: Option<SpillFile>,
    /// The sumcheck so far. If it is missing, it is rebuilt from the rows and `zeta`.
    rounds: Option<RoundState<B>>,
    words: Option<RegisteredWords>,
    /// Steps done, and what they were done with.
    done: usize,
    delta: Vec<QM31>,
    zeta: Vec<QM31>,
    theta: Vec<QM31>,
    /// The part of the last step, unless it was dropped to save memory.
    last_part: Option<Vec<u8>>,
    /// Its digest; before the first step, that of the result of `open`.
    last_digest: Digest,
}

/// Opens the segment's trees at these positions.
pub type Answer<'a> = dyn Fn(Option<&RegisteredWords>, &[usize]) -> Result<Vec<TreeOpening<M31>>, EngineError> + 'a;

impl<B: Backend> JointState<B> {
    /// Before the first step, of a segment whose `open` gave these bytes; rows have `2^h` elements.
    pub fn new(reduction: Reduction<B>, opened: &[u8], h: usize) -> Self {
        let (residuals, rows) = reduction.segment.part.into_parts();
        Self {
            h,
            residuals,
            rows,
            spilled: None,
            rounds: None,
            // A file without leaves cannot answer alone, and its mapping would only take address space.
            words: reduction.words.filter(|words| words.leaves(&[]).is_some()),
            done: 0,
            delta: Vec::new(),
            zeta: Vec::new(),
            theta: Vec::new(),
            last_part: None,
            last_digest: blake3::hash(opened).into(),
        }
    }

    /// Memory it takes, about.
    fn bytes(&self, k: &B) -> usize {
        let rows = (self.rows.len() * size_of::<QM31>()) << self.h;
        rows + self.rounds.as_ref().map_or(0, |rounds| rounds.bytes(k)) + self.last_part.as_ref().map_or(0, Vec::len)
    }

    /// Number of steps before and with the one that a record asks for.
    fn steps(&self, record: &JointRecord) -> usize {
        match record.step(self.h) {
            JointStep::Round(round) => round + 1,
            JointStep::Values => self.h + 1,
            JointStep::Fold => self.h + 2,
            JointStep::Answers => self.h + 3,
        }
    }

    /// Whether this can go on to the step of a record: what was done was done with what it says.
    fn leads_to(&self, record: &JointRecord, segment: usize) -> bool {
        let target = self.steps(record);
        (self.done < target || (self.done == target && self.last_part.is_some()))
            && (self.delta.is_empty() || self.delta == record.own(&record.delta, segment))
            && record.zeta.starts_with(&self.zeta)
            && (self.theta.is_empty() || self.theta == record.own(&record.theta, segment))
    }

    /// Reads spilled rows back if the steps up to that of a record need them.
    fn restore_rows(&mut self, k: &B, record: &JointRecord) -> io::Result<()> {
        let unbound = self.rounds.as_ref().is_none_or(|rounds| rounds.challenges() == 0);
        let needed = (self.done..self.steps(record)).any(|step| (step <= self.h && unbound) || step == self.h + 1);
        if let Some(file) = self.spilled.as_mut().filter(|_| needed && self.rows.is_empty()) {
            self.rows = file.read(k)?;
        }
        Ok(())
    }

    /// Frees the rows, after writing them to `folder` unless they are on disk already.
    fn spill_rows(&mut self, k: &B, folder: &Path) -> io::Result<()> {
        if self.spilled.is_none() && !self.rows.is_empty() {
            self.spilled = Some(SpillFile::write(k, &self.rows, folder)?);
        }
        self.rows.clear();
        Ok(())
    }

    fn drop_large_part(&mut self) {
        self.last_part.take_if(|part| part.len() > SMALL_PART_BYTES);
    }

    /// The segment's part in the step of a record, after replaying the steps before it as far as they were not done here.
    ///
    /// # Errors
    /// [`EngineError::Malformed`] for a record of another job.
    pub fn part(&mut self, k: &B, record: &JointRecord, segment: usize, answer: &Answer<'_>) -> Result<Vec<u8>, EngineError> {
        let delta = record.own(&record.delta, segment);
        if delta.len() != self.residuals.len() || record.zeta.len() > self.h {
            return Err(EngineError::Malformed("the joint record is of another job".to_owned()));
        }
        self.delta = delta.to_vec();
        while self.done < self.steps(record) {
            let payload = self.step(k, record, segment, answer)?;
            let part = part_after(&self.last_digest, &payload);
            self.last_digest = blake3::hash(&part).into();
            self.last_part = Some(part);
            self.done += 1;
        }
        self.last_part.clone().ok_or_else(out_of_order)
    }

    fn step(&mut self, k: &B, record: &JointRecord, segment: usize, answer: &Answer<'_>) -> Result<Payload, EngineError> {
        if self.done <= self.h {
            self.zeta = record.zeta.get(..self.done).ok_or_else(out_of_order)?.to_vec();
            let mut rounds = self.rounds.take().unwrap_or_else(|| RoundState::new(k, &self.residuals, &self.delta));
            for challenge in self.zeta.iter().skip(rounds.challenges()) {
                rounds.bind(k, &self.rows, *challenge);
            }
            if self.done == self.h {
                return Ok(Payload::Felts(rounds.values(k)));
            }
            return Ok(Payload::Round(self.rounds.insert(rounds).share(k, &self.rows)));
        }
        if self.done == self.h + 1 {
            self.theta = record.own(&record.theta, segment).to_vec();
            self.spilled = None;
            let row = FoldedPart::<B>::new(std::mem::take(&mut self.rows)).fold(k, &self.theta);
            return Ok(Payload::Felts(k.to_host(&row)));
        }
        answer(self.words.as_ref(), &record.positions).map(Payload::Trees)
    }
}

fn out_of_order() -> EngineError {
    EngineError::Internal("a joint step out of order".to_owned())
}
