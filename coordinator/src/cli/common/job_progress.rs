//! Shows the progress of a cluster's job.

use super::output::{Out, escape};
use indicatif::ProgressBar;
use obelysk_protocol::wire::WorkKind;
use std::collections::BTreeMap;

/// Number of work items per segment, one of each kind: forward, commit, prove and open.
const ITEMS_PER_SEGMENT: usize = 4;

/// Counts a job's completed steps over all kinds of work.
#[derive(Default)]
pub struct StepCounter(BTreeMap<String, u32>);

impl StepCounter {
    /// Records a phase's progress and returns the total number of completed steps.
    fn record(&mut self, phase: &str, done: u32, total: u32) -> u64 {
        // Only work items count. Deriving the challenge and stitching are single steps, and the
        // number of joint steps is not known in advance.
        if total > 1 && phase != WorkKind::Joint.name() {
            self.0.insert(phase.to_owned(), done);
        }
        self.0.values().map(|&n| u64::from(n)).sum()
    }

    /// Records a phase's progress and returns the job's overall progress in percent.
    pub fn percent(&mut self, segments: usize, phase: &str, done: u32, total: u32) -> u8 {
        let total_steps = (segments * ITEMS_PER_SEGMENT).max(1) as u64;
        (self.record(phase, done, total) * 100 / total_steps).min(100) as u8
    }
}

/// A progress bar for a job.
pub struct JobBar(ProgressBar, StepCounter);

impl Drop for JobBar {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

impl JobBar {
    pub fn new(out: &Out, segments: usize) -> Self {
        Self(
            out.bar(segments * ITEMS_PER_SEGMENT, "forward"),
            StepCounter::default(),
        )
    }

    pub fn update(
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
    fn aggregated_steps_do_not_count_as_work_items() {
        let mut steps = StepCounter::default();
        assert_eq!(steps.record("forward", 6, 6), 6);
        assert_eq!(steps.record("commit", 2, 6), 8);
        assert_eq!(steps.record("challenge", 1, 1), 8);
        assert_eq!(steps.record("joint", 15, 16), 8);
    }
}
