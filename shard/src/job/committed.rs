//! A segment whose values are committed, and the same while other segments are at work.

use super::{Backend, JobError};
use crate::kernels::layer::Laid;
use crate::kernels::proof::ProofKernels;
use crate::kernels::waiting::Waiting;
use crate::prover::commitment::{CommittedTree, CommittedValues};
use obelysk_protocol::field::{QM31, ZERO};
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::opening::Claim;
use std::sync::{Mutex, PoisonError};

/// A segment whose values are committed.
pub struct Committed<B: Backend> {
    pub(super) columns: Vec<<B as ProofKernels>::Base>,
    pub(super) values: CommittedValues<B>,
    pub(super) received: Vec<i32>,
    pub(super) handed: Option<Vec<i32>>,
    pub(super) bytes: usize,
    /// Of these, what words and columns take.
    pub(super) words: usize,
    pub(super) beside: usize,
    /// Whether its claims speak of the model's committed functions.
    pub(super) functions: bool,
    /// Where the weight tiles will be opened, and their values there, once the segment is proved.
    pub(super) partials: Mutex<Option<(Vec<QM31>, Vec<QM31>)>>,
}

impl<B: Backend> Committed<B> {
    /// Memory it holds, about: rows, what columns take beside them, words, tree.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Frees what can be had again from the columns, most of the memory.
    pub fn forget_words(&mut self) {
        self.values.forget_words();
        self.bytes -= std::mem::take(&mut self.words);
    }

    /// Frees what only [`super::prove`] and [`super::reduce`] read.
    pub fn forget_columns(&mut self) {
        self.columns = Vec::new();
        self.bytes -= std::mem::take(&mut self.beside);
    }

    /// Memory it holds without its words.
    pub(crate) fn least_bytes(&self) -> usize {
        self.bytes - self.words
    }

    /// Root of the value oracle.
    #[must_use]
    pub fn root(&self) -> Digest {
        self.values.root()
    }

    /// The hidden state this segment hands on.
    #[must_use]
    pub fn hidden(&self) -> Option<Vec<i32>> {
        self.handed.clone()
    }

    /// What proving left of the weight tiles, if it was for this claim; whole rows, the last one filled with zeros.
    pub(super) fn partials_at(&self, claim: &Claim, rows: usize, row_log: u8) -> Option<Vec<QM31>> {
        let Claim::Tiles { point, .. } = claim else { return None };
        let held = self.partials.lock().unwrap_or_else(PoisonError::into_inner);
        let (_, values) = held.as_ref().filter(|(at, _)| at == point)?;
        let mut out = values.clone();
        out.resize(rows << (usize::from(row_log) - point.len()), ZERO);
        Some(out)
    }
}

/// A committed segment that is kept for later.
pub enum KeptSegment<B: Backend> {
    /// As it is.
    Ready(Committed<B>),
    /// With values in as few bytes as they need.
    Resting(Resting<B>),
}

/// A committed segment whose values take as few bytes as they need.
pub struct Resting<B: Backend> {
    waiting: Waiting,
    tree: CommittedTree<B>,
    received: Vec<i32>,
    handed: Option<Vec<i32>>,
    functions: bool,
    partials: Mutex<Option<(Vec<QM31>, Vec<QM31>)>>,
    bytes: usize,
}

impl<B: Backend> KeptSegment<B> {
    /// Memory it holds, about.
    #[must_use]
    pub fn bytes(&self) -> usize {
        match self {
            Self::Ready(c) => c.bytes(),
            Self::Resting(c) => c.bytes,
        }
    }

    /// Without words, which can be had again from the values.
    #[must_use]
    pub fn without_words(mut self) -> Self {
        if let Self::Ready(c) = &mut self {
            c.forget_words();
        }
        self
    }

    /// Without words, and at rest if the backend can do that.
    #[must_use]
    pub fn at_rest(self, k: &B) -> Self {
        let Self::Ready(c) = self else { return self };
        let Some(waiting) = k.wait(&c.columns, c.values.values()) else { return Self::Ready(c).without_words() };
        let bytes = waiting.bytes() + c.values.tree_bytes();
        let Committed { values, received, handed, functions, partials, .. } = c;
        Self::Resting(Resting { waiting, tree: values.without_rows(), received, handed, functions, partials, bytes })
    }

    /// Its tree alone: values that are computed again need not be committed again.
    pub(crate) fn into_tree(self) -> CommittedTree<B> {
        match self {
            Self::Ready(c) => c.values.without_rows(),
            Self::Resting(c) => c.tree,
        }
    }

    /// The segment as it was, but for its words.
    ///
    /// # Errors
    /// [`JobError::Place`] from a backend that puts nothing to rest.
    pub fn wake(self, k: &B) -> Result<Committed<B>, JobError> {
        let Resting { waiting, tree, received, handed, functions, partials, .. } = match self {
            Self::Ready(c) => return Ok(c),
            Self::Resting(c) => c,
        };
        let Laid { columns, rows, beside } = k.wake(&waiting).ok_or(JobError::Place)?;
        let values = tree.with_rows(rows);
        let bytes = 4 * waiting.len + beside + values.tree_bytes();
        Ok(Committed { columns, values, received, handed, bytes, words: 0, beside, functions, partials })
    }
}
