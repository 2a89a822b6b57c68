//! Lists the texts whose proofs may read generation's products in a restricted cache.
//!
//! An admission ends with the proof of each segment. If it lasted, anybody could submit a guessed text
//! later, and learn from the time that another client had generated it.

use super::keys::Key;
use super::table::RETENTION;
use std::collections::VecDeque;
use std::ops::Range;
use std::time::Instant;

/// Maximum number of admitted texts. A text is admitted when its job starts.
const MAX_ADMISSIONS: usize = 4096;

struct Admission {
    text: Key,
    /// The segments of each layer group that has been proved since.
    proved: Vec<Range<usize>>,
    /// When it was granted, or last served a proof.
    used_at: Instant,
}

/// The admitted texts, newest first.
#[derive(Default)]
pub(super) struct Admissions(VecDeque<Admission>);

impl Admissions {
    /// Admits all segments of a text, also those that were proved before. Jobs with the same text
    /// share one admission, so that a job which is submitted twice leaves none behind.
    pub(crate) fn admit(&mut self, text: Key) {
        self.0.retain(|admission| admission.text != text);
        self.0.push_front(Admission {
            text,
            proved: Vec::new(),
            used_at: Instant::now(),
        });
        self.0.truncate(MAX_ADMISSIONS);
    }

    /// Ends a text's admission for these segments.
    pub(crate) fn mark_proved(&mut self, text: Key, segments: &Range<usize>) {
        if let Some(admission) = self.0.iter_mut().find(|admission| admission.text == text)
            && !admission.proved.contains(segments)
        {
            admission.proved.push(segments.clone());
            admission.used_at = Instant::now();
        }
    }

    /// Ends the admissions that are as old as an unused product. Their jobs have probably failed, or
    /// were proved on another node.
    pub(crate) fn expire(&mut self, now: Instant) {
        let is_recent = |it: &Admission| now.saturating_duration_since(it.used_at) < RETENTION;
        self.0.retain(is_recent);
    }

    pub(crate) fn is_admitted(&self, text: Key, segment: usize) -> bool {
        let has_segment = |segments: &Range<usize>| segments.contains(&segment);
        let mut admissions = self.0.iter();
        admissions.any(|it| it.text == text && !it.proved.iter().any(has_segment))
    }
}
