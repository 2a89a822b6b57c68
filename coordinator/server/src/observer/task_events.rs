//! Logs the events of jobs that compress or register. Their state is in their records, not here.

use obelysk_coordinator_core::JobId;
use obelysk_net::identity::unix_now;

use super::{DONE, Entry, JobSummary, Observer};

impl Observer {
    pub(crate) fn on_task_event(&self, job: JobId, mut entry: Entry) {
        let inner = &mut *self.inner();
        let record = inner.jobs.entry(job).or_default();
        record.end_time = entry.is_last().then(|| (unix_now(), entry.event == DONE));
        // A restart finds the log's last number through its summary. One without groups is not listed.
        if entry.work.is_empty() || record.last_event_number == 0 {
            entry.job = Some(JobSummary::default());
        }
        self.log(record, job, entry);
        inner.forget_oldest_jobs();
    }
}
