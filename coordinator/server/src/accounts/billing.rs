//! Adds what credentials use to their daily totals.
//!
//! A job is billed from what the ledger says about it. Each charge changes the total and the job's
//! [`Unbilled`] record in one transaction, so a new leader neither repeats a charge nor misses one.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::time::{Duration, UNIX_EPOCH};

use obelysk_coordinator_core::JobId;
use obelysk_coordinator_core::ledger::{JobOutcome, Ledger, MAX_RECORDS};
use obelysk_net::identity::{Id, unix_now};
use obelysk_net::service::accounts::{DailyUsage, Limits, Usage};
use obelysk_net::service::teams::Rules;
use obelysk_net::watch::WatchExt as _;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::owner::Owner;
use super::state::{Accounts, JobRecord, job_key};
use super::teams::Membership;
use crate::commands::SchedulerGate;
use crate::records::{Record, Transaction};

/// Usage is retained for a little more than a year, so that a yearly bill can be made from it.
const USAGE_RETENTION_DAYS: usize = 400;
/// Beyond this many daily totals, the oldest are dropped early to leave room for other records.
const MAX_DAILY_TOTALS: usize = MAX_RECORDS / 2;
/// Likewise for their parts by model, whose usage then names none.
const MAX_MODEL_TOTALS: usize = MAX_RECORDS / 4;
/// Number of submissions that are remembered as billed.
const MAX_BILLED_FEES: usize = MAX_RECORDS / 16;
/// One STRK is 10¹⁸ fri.
const FRI_PER_NANO_STRK: u128 = 1_000_000_000;
/// Interval between commits. A killed leader loses the GPU time and generation of this long.
const COMMIT_INTERVAL: Duration = Duration::from_millis(250);
/// Number of commits between two searches for records that are not needed any more.
const COMMITS_PER_CLEANUP: u32 = 120;
/// Time after which an admitted job that has not reached the ledger never will.
const OPENING_TIMEOUT_S: u64 = 60;

/// Marks a job whose end has not been billed.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) struct Unbilled {
    admitted_unix_s: u64,
    /// The CPU time that has been billed so far, in microseconds.
    billed_cpu_us: u64,
}

impl Unbilled {
    pub(super) const fn new(admitted_unix_s: u64) -> Self {
        Self {
            admitted_unix_s,
            billed_cpu_us: 0,
        }
    }
}

impl Record for Unbilled {
    const TABLE: &'static str = "unbilled-1";
}

/// Its key is the day and the owner, such as `2027-01-31/anonymous`.
impl Record for DailyUsage {
    const TABLE: &'static str = "usage-1";
}

/// Returns whether a job that failed for this reason was cancelled. The ledger stores only the reason's text,
/// so this prefix must not change.
#[must_use]
pub fn is_cancellation(reason: &str) -> bool {
    reason.starts_with("the job was cancelled")
}

/// Returns the day in UTC, such as `2027-01-31`.
fn day(unix_s: u64) -> String {
    // RFC 3339 ends with the year 9999.
    let time = UNIX_EPOCH + Duration::from_secs(unix_s.min(253_402_300_799));
    let mut text = humantime::format_rfc3339_seconds(time).to_string();
    text.truncate("2027-01-31".len());
    text
}

pub(super) fn usage_this_month(records: &Transaction<'_>, owner: Owner, unix_s: u64) -> Usage {
    let month = &day(unix_s)[.."2027-01".len()];
    let mut total = Usage::default();
    (1..=31)
        .filter_map(|day| records.get::<DailyUsage>(&format!("{month}-{day:02}/{owner}")))
        .for_each(|daily| total.add(&daily.usage));
    total
}

/// The part of a daily total that is of one model. Its key is the total's, a slash and the model's id.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct ModelUsage(Usage);

impl Record for ModelUsage {
    const TABLE: &'static str = "model-usage-1";
}

/// The time at which a submission's fee was billed. Its key is the hash of the submission's last transaction.
#[derive(Serialize, Deserialize)]
pub(super) struct BilledFee(u64);

impl Record for BilledFee {
    const TABLE: &'static str = "billed-fees-1";
}

/// The lines of a bill to which usage is added.
pub(super) struct Payer<'a> {
    pub(super) owner: Owner,
    pub(super) name: &'a str,
    pub(super) model: Option<[u8; 32]>,
}

pub(super) fn add(records: &mut Transaction<'_>, payer: &Payer<'_>, usage: &Usage) {
    let today = day(unix_now());
    let key = format!("{today}/{}", payer.owner);
    let mut daily = records.get(&key).unwrap_or_else(|| {
        let mut daily = DailyUsage::default();
        daily.day = today;
        daily.owner = payer.owner.client();
        payer.name.clone_into(&mut daily.owner_name);
        daily
    });
    daily.usage.add(usage);
    records.set(&key, &daily);
    if let Some(model) = payer.model {
        let key = format!("{key}/{}", Id(model));
        let mut part: ModelUsage = records.get(&key).unwrap_or_default();
        part.0.add(usage);
        records.set(&key, &part);
    }
}

fn model_of(ledger: &Ledger, job: JobId) -> Option<[u8; 32]> {
    let open = ledger.open(job).map(|job| job.model);
    open.or_else(|| ledger.ended(job).map(|job| job.model))
}

/// Returns all that a job has used, without its tokens, and whether it has ended.
fn job_usage(ledger: &Ledger, job: JobId) -> Option<(Usage, bool)> {
    let mut usage = Usage::default();
    if let Some(open) = ledger.open(job) {
        let times = open.accepted.values().map(|result| result.core_us);
        usage.cpu_us = times.fold(0, u64::saturating_add);
        return Some((usage, false));
    }
    match &ledger.ended(job)?.end {
        JobOutcome::Proved { took, .. } => {
            let times = took.phases.iter().map(|(_, _, core_us)| *core_us);
            usage.cpu_us = times.fold(0, u64::saturating_add);
            usage.proved_jobs = 1;
        }
        JobOutcome::Failed { reason } if is_cancellation(reason) => usage.cancelled_jobs = 1,
        JobOutcome::Failed { .. } => usage.failed_jobs = 1,
    }
    Some((usage, true))
}

impl Accounts {
    /// Bills work of which the ledger knows nothing.
    pub(crate) fn charge(&self, owner: Owner, model: Option<[u8; 32]>, usage: &Usage) {
        // Finding a name may lock the records, and only a day's first charge needs it.
        let key = format!("{}/{owner}", day(unix_now()));
        let daily = self.records.lock().get::<DailyUsage>(&key);
        let name = daily.map_or_else(|| self.name(owner), |daily| daily.owner_name);
        let payer = Payer {
            owner,
            name: &name,
            model,
        };
        add(&mut self.records.lock(), &payer, usage);
    }

    /// Bills work for a proof to its job's owner and model.
    pub(crate) fn charge_job(&self, job: JobId, usage: &Usage) {
        let model = model_of(&self.ledger.lock(), job);
        if let Some(owner) = self.owner_of(job) {
            self.charge(owner, model, usage);
        }
    }

    /// Bills the fee of a proof's submission, unless that is done. The next leader may report it again, and so
    /// may a later job with the same proof.
    pub(crate) fn charge_fee(&self, job: JobId, last_transaction: &str, fri: u128) {
        let mut records = self.records.lock();
        let record = records.get::<JobRecord>(&job_key(job));
        let Some(record) = record.filter(|_| records.get::<BilledFee>(last_transaction).is_none())
        else {
            return;
        };
        let mut usage = Usage::default();
        usage.fee_nano_strk = u64::try_from(fri.div_ceil(FRI_PER_NANO_STRK)).unwrap_or(u64::MAX);
        let payer = Payer {
            owner: record.owner,
            name: &record.owner_name,
            model: model_of(&self.ledger.lock(), job),
        };
        add(&mut records, &payer, &usage);
        records.set(last_transaction, &BilledFee(unix_now()));
    }

    /// Divides the daily totals with these keys by model. Whatever names no model gets an entry without one.
    pub(super) fn by_model(&self, totals: Vec<(String, DailyUsage)>) -> Vec<DailyUsage> {
        let first = totals.first().map_or("", |(key, _)| key);
        let keys: BTreeSet<String> = self
            .records
            .lock()
            .keys_from::<ModelUsage>(first)
            .into_iter()
            .collect();
        let mut entries = Vec::new();
        for (key, mut rest) in totals {
            let prefix = format!("{key}/");
            for key in keys
                .range(prefix.clone()..)
                .take_while(|it| it.starts_with(&prefix))
            {
                let Some(ModelUsage(usage)) = self.records.lock().get(key) else {
                    continue;
                };
                rest.usage.subtract(&usage);
                let mut entry = rest.clone();
                (entry.model, entry.usage) = (key[prefix.len()..].parse().ok(), usage);
                entries.push(entry);
            }
            entries.extend(Some(rest).filter(|rest| rest.usage != Usage::default()));
        }
        entries
    }

    /// Returns what each credential has used in this calendar month.
    pub(crate) fn month_totals(&self) -> BTreeMap<Owner, Usage> {
        let records = self.records.lock();
        let month = &day(unix_now())[.."2027-01".len()];
        let mut totals: BTreeMap<Owner, Usage> = BTreeMap::new();
        for key in records.keys_from::<DailyUsage>(month) {
            if let Some((_, owner)) = key.split_once('/').filter(|_| key.starts_with(month))
                && let Ok(owner) = owner.parse()
                && let Some(daily) = records.get::<DailyUsage>(&key)
            {
                totals.entry(owner).or_default().add(&daily.usage);
            }
        }
        totals
    }

    /// Bills the results and the ends of jobs that have reached the ledger since the last call.
    pub(crate) fn settle(&self) {
        let mut records = self.records.lock();
        let unbilled_jobs = records.all::<Unbilled>();
        for (key, mut unbilled) in unbilled_jobs {
            let Ok(Id(job)) = key.parse() else { continue };
            let job = JobId(job);
            let is_opening = self.opening.lock().contains_key(&job);
            let used = job_usage(&self.ledger.lock(), job);
            let Some((mut usage, has_ended)) = used else {
                if !is_opening && unix_now().abs_diff(unbilled.admitted_unix_s) > OPENING_TIMEOUT_S
                {
                    records.remove::<Unbilled>(&key);
                }
                continue;
            };
            // A retracted result lowers the total, so its replacement is free.
            usage.cpu_us = usage.cpu_us.saturating_sub(unbilled.billed_cpu_us);
            if usage == Usage::default() {
                continue;
            }
            if let Some(record) = records.get::<JobRecord>(&key) {
                usage.proved_tokens = usage.proved_jobs * record.tokens;
                let payer = Payer {
                    owner: record.owner,
                    name: &record.owner_name,
                    model: model_of(&self.ledger.lock(), job),
                };
                add(&mut records, &payer, &usage);
            }
            unbilled.billed_cpu_us += usage.cpu_us;
            if has_ended {
                records.remove::<Unbilled>(&key);
            } else {
                records.set(&key, &unbilled);
            }
        }
    }

    /// Deletes the records whose key is neither a known client nor the team of one.
    fn forget_departed<T: Record>(&self) {
        let keys = self.records.lock().keys_from::<T>("");
        let ids = (self.clients().into_iter()).flat_map(|it| [it.id, self.team_of(it.id)]);
        let known: BTreeSet<String> = ids.map(|id| id.to_string()).collect();
        for key in keys.iter().filter(|key| !known.contains(*key)) {
            self.records.lock().remove::<T>(key);
        }
    }

    /// Deletes the records of forgotten jobs and clients, and old usage.
    pub(super) fn clean_up(&self) {
        self.forget_departed::<Limits>();
        self.forget_departed::<Rules>();
        self.forget_departed::<Membership>();
        let mut records = self.records.lock();
        let mut retained: BTreeSet<String> =
            records.keys_from::<Unbilled>("").into_iter().collect();
        retained.extend(self.ledger.lock().ended_jobs().map(|(id, _)| job_key(id)));
        for key in records.keys_from::<JobRecord>("") {
            if !retained.contains(&key) {
                records.remove::<JobRecord>(&key);
            }
        }
        forget_old_days::<DailyUsage>(&mut records, MAX_DAILY_TOTALS);
        forget_old_days::<ModelUsage>(&mut records, MAX_MODEL_TOTALS);
        if records.keys_from::<BilledFee>("").len() > MAX_BILLED_FEES {
            let mut fees = records.all::<BilledFee>();
            fees.sort_by_key(|(_, BilledFee(unix_s))| *unix_s);
            for (key, _) in fees.iter().take(fees.len() / 8) {
                records.remove::<BilledFee>(key);
            }
        }
    }
}

/// Deletes the oldest records of a table whose keys begin with a day.
fn forget_old_days<T: Record>(records: &mut Transaction<'_>, max_count: usize) {
    // Days are counted, not compared with the clock, so that a wrong clock deletes no bill.
    let totals = records.keys_from::<T>("");
    let mut days = BTreeSet::new();
    for (newer_totals, key) in totals.iter().rev().enumerate() {
        days.insert(key.split('/').next());
        if days.len() > USAGE_RETENTION_DAYS || newer_totals >= max_count {
            records.remove::<T>(key);
        }
    }
}

/// Bills jobs and commits the records for as long as the coordinator exists.
pub(crate) async fn settle_periodically(
    accounts: Weak<Accounts>,
    gate: watch::Receiver<SchedulerGate>,
) {
    let mut tick = tokio::time::interval(COMMIT_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for commits in (1..=COMMITS_PER_CLEANUP).cycle() {
        tick.tick().await;
        let Some(accounts) = accounts.upgrade() else {
            return;
        };
        // Once the scheduler runs, the registry is this term's too.
        if matches!(gate.get(), SchedulerGate::Closed(_)) {
            continue;
        }
        accounts.settle();
        if commits == COMMITS_PER_CLEANUP {
            accounts.clean_up();
        }
        if let Err(error) = accounts.records.commit().await {
            tracing::debug!(%error, "the records were not committed");
        }
    }
}
