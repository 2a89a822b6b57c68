//! Selects the ended jobs to forget. A proof that is held for its owner stays for its whole time, and those that
//! wait for their destination, such as a Starknet contract, have separate limits. The others share the
//! remaining room, in which one credential's jobs cannot displace another's.

use std::collections::BTreeMap;

use obelysk_coordinator_core::JobId;
use obelysk_coordinator_core::ledger::MAX_ENDED;

use crate::accounts::{MAX_HELD, MAX_HELD_BESIDE_UNSENT, Owner, RETENTION_S};

const DAY_S: u64 = 86_400;
/// Number of other ended jobs whose proof stays available.
const MAX_OTHERS: usize = 256;
/// Number of proofs that have not been delivered yet, and for how many days they stay. That is long because the
/// account that pays for submissions may stay empty over a holiday.
pub(super) const UNSENT_RETENTION: (usize, u64) = (512, 30);
/// The ledger drops jobs beyond its own limit. The margin of 256 covers jobs that end between two sweeps.
const MAX_RETAINED: usize = MAX_ENDED - 256;
const _: () = assert!(MAX_HELD + MAX_OTHERS <= MAX_RETAINED);
const _: () = assert!(MAX_HELD_BESIDE_UNSENT + UNSENT_RETENTION.0 <= MAX_RETAINED);
/// No proof is dropped for its size this soon, because its client may be downloading it.
const MIN_RETENTION_S: u64 = 1800;

/// An ended job that is still retained. Older jobs sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RetainedJob {
    pub(super) ended_unix_s: u64,
    /// Orders the jobs that ended in the same second.
    pub(super) number: u64,
    pub(super) job: JobId,
    /// Whether the job's proof still has to be delivered.
    pub(super) unsent: bool,
    pub(super) owner: Option<Owner>,
    /// Whether the job has a proof that its owner has not downloaded.
    pub(super) is_awaited: bool,
    /// Whether that job was detached, so that its proof must wait.
    pub(super) is_held: bool,
    pub(super) proof_bytes: u64,
}

/// Orders jobs by importance: every owner's first job comes before anyone's second, and so on.
fn ranked<'a>(
    newest_first: impl Iterator<Item = &'a RetainedJob>,
) -> impl Iterator<Item = RetainedJob> {
    let mut by_importance: Vec<_> = newest_first.collect();
    by_importance.sort_by_key(|retained| !retained.is_awaited);
    let mut counts: BTreeMap<Option<Owner>, usize> = BTreeMap::new();
    let mut ranked: Vec<(usize, RetainedJob)> = Vec::new();
    for retained in by_importance {
        let count = counts.entry(retained.owner).or_default();
        *count += 1;
        ranked.push((*count, *retained));
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, retained)| retained)
}

/// Returns the jobs that exceed the limits of their category, on number, age or the size of all proofs.
pub(super) fn expired_jobs(
    mut jobs: Vec<RetainedJob>,
    max_bytes: u64,
    now_unix_s: u64,
) -> Vec<RetainedJob> {
    jobs.sort_unstable();
    // Age is measured against the most recently ended job, so a clock that is weeks ahead does not
    // expire anything on its own.
    let now = jobs
        .last()
        .map_or(0, |last| now_unix_s.min(last.ended_unix_s));
    let age_s = |job: &RetainedJob| now.saturating_sub(job.ended_unix_s);
    let is_held = |job: &RetainedJob| job.is_held && age_s(job) <= RETENTION_S;
    let (max_unsent, unsent_days) = UNSENT_RETENTION;
    let (mut retained, mut expired): (Vec<_>, Vec<_>) = (Vec::new(), Vec::new());
    for (rank, job) in ranked(jobs.iter().rev().filter(|job| job.unsent)).enumerate() {
        match is_held(&job) || rank < max_unsent && age_s(&job) <= unsent_days * DAY_S {
            true => retained.push(job),
            false => expired.push(job),
        }
    }
    retained.extend(jobs.iter().filter(|job| !job.unsent && is_held(job)));
    let mut room = MAX_RETAINED.saturating_sub(retained.len()).min(MAX_OTHERS);
    let mut bytes = retained
        .iter()
        .map(|job| job.proof_bytes)
        .fold(0, u64::saturating_add);
    for job in ranked(jobs.iter().rev().filter(|job| !job.unsent && !is_held(job))) {
        let fits = job.proof_bytes == 0 || bytes.saturating_add(job.proof_bytes) <= max_bytes;
        let is_new = now_unix_s.saturating_sub(job.ended_unix_s) < MIN_RETENTION_S;
        if room > 0 && age_s(&job) <= RETENTION_S && (fits || is_new) {
            room -= 1;
            bytes = bytes.saturating_add(job.proof_bytes);
        } else {
            expired.push(job);
        }
    }
    expired
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the numbers of the expired jobs, given each job's end day and whether its proof is
    /// unsent.
    fn expired_numbers(jobs: impl IntoIterator<Item = (u64, bool)>, today: u64) -> Vec<u64> {
        let retained = |(number, (day, unsent))| RetainedJob {
            ended_unix_s: day * DAY_S,
            number,
            job: JobId([0; 32]),
            unsent,
            owner: None,
            is_awaited: false,
            is_held: false,
            proof_bytes: 1,
        };
        expired_jobs(
            (0..).zip(jobs).map(retained).collect(),
            u64::MAX,
            today * DAY_S,
        )
        .iter()
        .map(|retained| retained.number)
        .collect()
    }

    #[test]
    fn unsent_proofs_are_displaced_only_by_other_unsent_proofs() {
        let jobs = |unsent, others| {
            std::iter::repeat_n((1, true), unsent).chain(std::iter::repeat_n((1, false), others))
        };
        assert_eq!(expired_numbers(jobs(512, 256), 1), [0; 0]);
        assert_eq!(expired_numbers(jobs(1, 258), 1), [2, 1]);
        assert_eq!(expired_numbers(jobs(513, 256), 1), [0]);
    }

    #[test]
    fn a_flood_displaces_neither_other_owners_nor_its_own_awaited_proofs() {
        let job = |number| RetainedJob {
            ended_unix_s: number,
            number,
            job: JobId([0; 32]),
            unsent: false,
            owner: (number < 2).then_some(Owner::Anonymous),
            is_awaited: number == 2,
            is_held: false,
            proof_bytes: 1,
        };
        let expired = expired_jobs((0..258).map(job).collect(), u64::MAX, 258);
        assert_eq!(expired, [job(4), job(3)]);
    }

    #[test]
    fn a_held_proof_yields_only_to_its_age() {
        let job = |number, day| RetainedJob {
            ended_unix_s: day * DAY_S,
            number,
            job: JobId([0; 32]),
            unsent: false,
            owner: None,
            is_awaited: number < 300,
            is_held: number < 300,
            proof_bytes: 10,
        };
        let expired = |max_bytes, last_day, today: u64| {
            let jobs = (0..300).map(|number| job(number, 1));
            let jobs = jobs.chain((300..303).map(|number| job(number, last_day)));
            let expired = expired_jobs(jobs.collect(), max_bytes, today * DAY_S);
            Vec::from_iter(expired.iter().map(|it| it.number))
        };
        assert_eq!(expired(3030, 2, 3), [0; 0]);
        assert_eq!(expired(3020, 2, 3), [300]);
        assert_eq!(expired(1, 2, 3), [302, 301, 300]);
        assert_eq!(expired(1, 2, 2), [0; 0], "they may be downloading");
        assert_eq!(expired(3030, 9, 9).len(), 300);
    }

    #[test]
    fn unsent_proofs_are_retained_for_a_month_and_others_for_a_week() {
        let jobs = |last_day| [(1, true), (1, false), (last_day, false)];
        assert_eq!(
            [8, 9, 31, 32].map(|day| expired_numbers(jobs(day), day)),
            [vec![], vec![1], vec![1], vec![0, 1]]
        );
        assert_eq!(
            expired_numbers(jobs(2), 900),
            [0; 0],
            "the clock alone expires nothing"
        );
    }
}
