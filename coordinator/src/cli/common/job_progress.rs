//! Shows the progress of a cluster's job.

use super::output::{Out, escape};
use indicatif::ProgressBar;
use obelysk_wire::WorkKind;
use std::collections::BTreeMap;

/// Number of work items per segment, one of each kind: forward, commit and prove.
const ITEMS_PER_SEGMENT: usize = WorkKind::OF_GROUP.len();

/// Counts a job's completed steps over all kinds of work.
#[derive(Default)]
pub(crate) struct StepCounter(BTreeMap<String, u32>);

impl StepCounter {
    /// Records a phase's progress and returns the total number of completed steps.
    fn record(&mut self, phase: &str, done: u32, total: u32) -> u64 {
        // Only work items count. Deriving the challenge and stitching are single steps.
        if WorkKind::OF_GROUP.iter().any(|kind| kind.name() == phase) {
            self.0.insert(phase.to_owned(), done.min(total));
        }
        self.0.values().map(|&n| u64::from(n)).sum()
    }

    /// Records a phase's progress and returns the job's overall progress in percent.
    pub(crate) fn percent(&mut self, segments: usize, phase: &str, done: u32, total: u32) -> u8 {
        let total_steps = (segments * ITEMS_PER_SEGMENT).max(1) as u64;
        (self.record(phase, done, total) * 100 / total_steps).min(100) as u8
    }
}

/// A progress bar for a job.
pub(crate) struct JobBar(ProgressBar, StepCounter);

impl Drop for JobBar {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

impl JobBar {
    pub(crate) fn new(out: &Out, segments: usize) -> Self {
        Self(
            out.bar(segments * ITEMS_PER_SEGMENT, "forward"),
            StepCounter::default(),
        )
    }

    pub(crate) fn update(
        &mut self,
        phase: &str,
        done: u32,
        total: u32,
        text: &str,
        should_print_text: bool,
    ) {
        self.0.set_message(escape::one_line(phase));
        self.0.set_position(self.1.record(phase, done, total));
        if should_print_text {
            self.0
                .suspend(|| eprintln!("{}", escape::lines(text.trim())));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_work_items_count() {
        let mut steps = StepCounter::default();
        assert_eq!(steps.record("forward", 6, 6), 6);
        assert_eq!(steps.record("commit", 2, 6), 8);
        assert_eq!(steps.record("challenge", 1, 1), 8);
        assert_eq!(steps.record("finish", 0, 1), 8);
    }
}
