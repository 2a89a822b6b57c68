//! Tests admission and billing across changes of leader, on one log.

use std::sync::Arc;
use std::time::Duration;

use obelysk_coordinator_core::JobFailure;
use obelysk_coordinator_core::ledger::{AcceptedResult, Entry, ProofUsage};
use obelysk_coordinator_core::{JobId, Work};
use obelysk_coordinator_identity::Admissions;
use obelysk_net::engine::WorkKind;
use obelysk_net::identity::{Id, unix_now};
use obelysk_net::service::accounts::{DailyUsage, Limits, Usage};
use obelysk_wire::BlobRef;

use super::admission::JobRefusal;
use super::state::JobRecord;
use super::*;
use crate::records::{Record, Records};
use crate::state::CoordinatorState;

const CLIENT: Owner = Owner::Client(Id([7; 32]));

/// Returns a new leader's accounts, which have only what was committed.
fn leader(state: &CoordinatorState) -> Accounts {
    let admissions = Arc::new(Admissions::in_memory().unwrap());
    let records = Arc::new(Records::new(state));
    Accounts::new(records, state.ledger.clone(), admissions)
}

fn new_job(number: u8, owner: Owner) -> NewJob {
    NewJob {
        id: JobId([number; 32]),
        owner,
        key: [number; 16],
        tokens: 10,
        is_detached: false,
    }
}

async fn log(state: &CoordinatorState, entry: Entry) {
    let proposal = state.consensus.propose(1, vec![entry.encode()]);
    let committed = tokio::time::timeout(Duration::from_secs(60), proposal).await;
    committed.unwrap().unwrap();
}

async fn open(state: &CoordinatorState, accounts: &Accounts, number: u8) -> JobId {
    let job = new_job(number, CLIENT);
    let _slot = accounts.admit(job).unwrap();
    accounts.records.commit().await.unwrap();
    let opened = Entry::JobOpened {
        job: job.id,
        number: number.into(),
        model: [0; 32],
        spec: BlobRef::of(b"spec"),
        groups: 1,
        unix_s: 1,
    };
    log(state, opened).await;
    job.id
}

fn accepted(job: JobId, core_us: u64) -> Entry {
    let piece = AcceptedResult {
        node: Id([1; 32]),
        needs: obelysk_coordinator_core::Needs {
            inputs: Vec::new(),
            against: None,
            extra: BlobRef::of(b""),
        },
        output: BlobRef::of(b"root"),
        core_us,
        peak_bytes: 0,
    };
    let work = Work::new(WorkKind::Commit, 0);
    Entry::Accepted { job, work, piece }
}

fn used(accounts: &Accounts) -> Usage {
    accounts.settle();
    let mut total = Usage::default();
    let days = accounts.records.lock().all::<DailyUsage>();
    days.iter().for_each(|(_, daily)| total.add(&daily.usage));
    total
}

#[tokio::test]
async fn a_job_is_billed_once_wherever_the_leader_is_lost() {
    // Each bit says whether the leader commits its bill before it is replaced after that step.
    for commits in 0..8 {
        let state = CoordinatorState::in_memory();
        let job = open(&state, &leader(&state), 1).await;
        let cancelled = open(&state, &leader(&state), 2).await;
        let took = ProofUsage {
            phases: vec![(WorkKind::Commit, 0, 300), (WorkKind::Prove, 0, 500)],
            ..ProofUsage::default()
        };
        let steps = [
            accepted(job, 300),
            Entry::Published {
                job,
                proof: BlobRef::of(b"proof"),
                took,
                unix_s: 2,
            },
            Entry::Failed {
                job: cancelled,
                reason: JobFailure::Cancelled.to_string(),
                unix_s: 2,
            },
        ];
        for (step, entry) in steps.into_iter().enumerate() {
            log(&state, entry).await;
            let accounts = leader(&state);
            accounts.settle();
            if commits >> step & 1 == 1 {
                accounts.records.commit().await.unwrap();
            }
        }
        let accounts = leader(&state);
        // A client that joins the ended job does not pay again.
        drop(accounts.admit(new_job(1, CLIENT)).unwrap());
        let usage = used(&accounts);
        let jobs = [usage.proved_jobs, usage.failed_jobs, usage.cancelled_jobs];
        assert_eq!(
            (jobs, usage.proved_tokens, usage.cpu_us),
            ([1, 0, 1], 10, 800)
        );
        log(&state, Entry::Forgotten { job }).await;
        accounts.clean_up();
        assert_eq!(accounts.owner_of(job), None);
        assert_eq!(accounts.owner_of(cancelled), Some(CLIENT));
        assert_eq!(used(&accounts), usage);
    }
}

#[tokio::test]
async fn limits_refuse_new_jobs_of_their_credential_only() {
    let state = CoordinatorState::in_memory();
    let accounts = leader(&state);
    let mut limits = Limits::default();
    limits.max_jobs = 2;
    limits.monthly_cpu_seconds = Some(1);
    accounts.records.lock().set(&CLIENT.to_string(), &limits);
    let job = open(&state, &accounts, 1).await;
    let refusal = |number, owner| accounts.admit(new_job(number, owner)).err();
    let opening = accounts.admit(new_job(2, CLIENT)).unwrap();
    assert_eq!(refusal(3, CLIENT), Some(JobRefusal::TooManyOwn(2)));
    assert_eq!(refusal(1, Owner::Anonymous), Some(JobRefusal::OtherOwner));
    drop(opening);
    assert_eq!(refusal(3, CLIENT), None);
    log(&state, accepted(job, 1_000_000)).await;
    assert!(matches!(refusal(4, CLIENT), Some(JobRefusal::Quota(_))));
    assert_eq!(refusal(1, CLIENT), None, "its own job can be joined");
    assert_eq!(refusal(4, Owner::Anonymous), None);
    let next_month = unix_now() + 32 * 86_400;
    let usage = billing::usage_this_month(&accounts.records.lock(), CLIENT, next_month);
    assert_eq!(usage, Usage::default());
}

#[tokio::test]
async fn a_quota_counts_the_tokens_of_queued_jobs() {
    let state = CoordinatorState::in_memory();
    let accounts = leader(&state);
    let mut limits = Limits::default();
    limits.monthly_tokens = Some(2 * new_job(1, CLIENT).tokens);
    accounts.records.lock().set(&CLIENT.to_string(), &limits);
    open(&state, &accounts, 1).await;
    drop(accounts.admit(new_job(9, Owner::Anonymous)).unwrap());
    open(&state, &accounts, 2).await;
    let refusal = accounts.admit(new_job(3, CLIENT)).err();
    assert!(matches!(refusal, Some(JobRefusal::Quota(_))));
}

/// Stored logs have these records.
#[test]
fn golden_records_are_read_and_written_unchanged() {
    fn check<T: Record>(golden: &serde_json::Value) {
        let record: T = serde_json::from_value(golden[T::TABLE].clone()).unwrap();
        assert_eq!(serde_json::to_value(record).unwrap(), golden[T::TABLE]);
    }
    let golden = serde_json::from_str(include_str!("records-1.json")).unwrap();
    check::<JobRecord>(&golden);
    check::<billing::Unbilled>(&golden);
    check::<DailyUsage>(&golden);
    check::<Limits>(&golden);
    check::<Membership>(&golden);
    check::<ModelOwners>(&golden);
    check::<TaskJob>(&golden);
    check::<billing::ModelUsage>(&golden);
    check::<billing::BilledFee>(&golden);
    check::<obelysk_net::service::teams::Rules>(&golden);
}
