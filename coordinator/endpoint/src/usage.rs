//! Adds up what each API key has used, for its bills and its quotas. The log and the outcomes of its proofs
//! are the only record, so a server rebuilds the monthly totals from them at every start.

use crate::error::ApiError;
use crate::log::{Bill, Line, LogError};
use crate::proofs::MadeProofs;
use crate::reservation::{Reservation, Reservations};
use axum::http::StatusCode;
use obelysk_net::identity::unix_now;
use serde_json::Value;
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

/// The time after which a request is repeated if others have reserved the rest of its key's quota.
const RESERVED_RETRY_S: u32 = 2;

/// The amounts from which a seller makes a bill.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub(crate) answers: u64,
    pub(crate) prompt_tokens: u64,
    /// The part of the prompt tokens that came from the prefix cache.
    pub(crate) cached_tokens: u64,
    pub(crate) completion_tokens: u64,
    pub(crate) proved_answers: u64,
    /// The prompt and completion tokens of those answers, without the inherited ones.
    pub(crate) proved_tokens: u64,
    pub(crate) inherited_tokens: u64,
    pub(crate) compressed_answers: u64,
    pub(crate) compressed_tokens: u64,
}

impl Usage {
    /// Returns the amounts with their names, in the order of a report's columns.
    #[must_use]
    pub const fn amounts(&self) -> [(&'static str, u64); 9] {
        [
            ("answers", self.answers),
            ("prompt_tokens", self.prompt_tokens),
            ("completion_tokens", self.completion_tokens),
            ("compressed_answers", self.compressed_answers),
            ("compressed_tokens", self.compressed_tokens),
            ("cached_tokens", self.cached_tokens),
            ("proved_answers", self.proved_answers),
            ("proved_tokens", self.proved_tokens),
            ("inherited_tokens", self.inherited_tokens),
        ]
    }

    /// Adds the amounts to a JSON object.
    pub(crate) fn added_to(&self, mut object: Value) -> Value {
        for (name, amount) in self.amounts() {
            object[name] = amount.into();
        }
        object
    }

    /// Returns the tokens that count toward `monthly_tokens`.
    pub(crate) const fn tokens(&self) -> u64 {
        self.prompt_tokens + self.completion_tokens
    }

    /// Returns the tokens that count toward `monthly_proved_tokens`.
    pub(crate) const fn tokens_of_proofs(&self) -> u64 {
        self.proved_tokens + self.compressed_tokens
    }
}

impl std::ops::AddAssign for Usage {
    fn add_assign(&mut self, other: Self) {
        self.answers += other.answers;
        self.prompt_tokens += other.prompt_tokens;
        self.cached_tokens += other.cached_tokens;
        self.completion_tokens += other.completion_tokens;
        self.proved_answers += other.proved_answers;
        self.proved_tokens += other.proved_tokens;
        self.inherited_tokens += other.inherited_tokens;
        self.compressed_answers += other.compressed_answers;
        self.compressed_tokens += other.compressed_tokens;
    }
}

impl From<Bill> for Usage {
    fn from(bill: Bill) -> Self {
        Self {
            answers: bill.answers,
            prompt_tokens: bill.prompt_tokens,
            cached_tokens: bill.cached_tokens,
            completion_tokens: bill.completion_tokens,
            ..Self::default()
        }
    }
}

/// The usage of one answer or one proof, with its time.
#[derive(Clone, Copy, Debug)]
pub struct Charge {
    /// A proof has its own time, so that a period that has been billed never changes.
    pub unix_s: u64,
    /// The amounts.
    pub usage: Usage,
}

impl Charge {
    pub(crate) fn of_answer(line: &Line) -> Self {
        Self {
            unix_s: line.t / 1000,
            usage: line.billed().into(),
        }
    }
}

/// Returns the time in UTC, such as `2027-01-31T12:00:00Z`.
pub(crate) fn rfc3339(unix_s: u64) -> String {
    // RFC 3339 ends with the year 9999.
    let time = UNIX_EPOCH + Duration::from_secs(unix_s.min(253_402_300_799));
    humantime::format_rfc3339_seconds(time).to_string()
}

/// Returns the calendar month in UTC, such as `2027-01`.
pub(crate) fn month(unix_s: u64) -> String {
    let mut text = rfc3339(unix_s);
    text.truncate("2027-01".len());
    text
}

/// The most tokens for which a request can be billed.
#[derive(Clone, Copy, Default)]
pub(crate) struct TokenBound {
    pub total: u64,
    /// Those of its longest answer, with the prompt.
    pub longest_answer: u64,
}

/// The state of one of a key's quotas, as a new request finds it.
struct Balance {
    /// The name of the counted tokens, for messages.
    unit: &'static str,
    quota: u64,
    /// The most that the key's earlier requests will still use.
    promised: u64,
    used: u64,
}

impl Balance {
    /// Checks that a request fits. A key can exceed its quota by one answer, since cutting that off would
    /// change it.
    fn check(&self, bound: TokenBound) -> Result<(), ApiError> {
        let Self { unit, quota, .. } = *self;
        let left = quota.saturating_sub(self.used);
        let before_last_answer = bound.total - bound.longest_answer;
        let insufficient =
            |text| ApiError::new(StatusCode::TOO_MANY_REQUESTS, "insufficient_quota", text);
        if left == 0 {
            Err(insufficient(format!(
                "This key has used its quota of {quota} {unit} for this month (UTC). The proofs of \
                 its earlier answers are still made, and can be downloaded."
            )))
        } else if before_last_answer >= left {
            Err(insufficient(format!(
                "This request may use {} {unit}, and {left} of this key's quota are left: ask for \
                 fewer answers, or lower `max_tokens`.",
                bound.total
            )))
        } else if self.promised + before_last_answer >= left {
            let text = format!(
                "This key's other requests may use up its quota of {unit}: retry when they are done."
            );
            Err(ApiError::too_many_requests(
                "quota_reserved",
                RESERVED_RETRY_S,
                text,
            ))
        } else {
            Ok(())
        }
    }
}

/// One key's usage in a month, by model id.
pub(crate) type KeyUsage = BTreeMap<String, Usage>;
/// A month's usage, by key id.
type MonthUsage = BTreeMap<String, KeyUsage>;

#[derive(Default)]
pub(crate) struct MonthlyUsage {
    months: Mutex<BTreeMap<String, MonthUsage>>,
    reserved: Reservations,
    reserved_proved: Reservations,
}

impl MonthlyUsage {
    /// Adds up the lines of a state folder's log, and their proofs.
    pub(crate) fn read<'a>(
        folder: &Path,
        lines: impl Iterator<Item = &'a Line>,
    ) -> Result<Self, LogError> {
        let proofs = MadeProofs::read(folder)?;
        let usage = Self::default();
        for line in lines {
            for charge in proofs.charges(line) {
                usage.add(&line.key, &line.model_id, charge);
            }
        }
        Ok(usage)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, MonthUsage>> {
        self.months.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn add(&self, key: &str, model_id: &str, charge: Charge) {
        let mut months = self.lock();
        let keys = months.entry(month(charge.unix_s)).or_default();
        let models = keys.entry(key.to_owned()).or_default();
        *models.entry(model_id.to_owned()).or_default() += charge.usage;
    }

    pub(crate) fn of_month(&self, month: &str) -> MonthUsage {
        self.lock().get(month).cloned().unwrap_or_default()
    }

    /// Returns a key's usage of all models in the current month.
    pub(crate) fn of_key(&self, key: &str) -> Usage {
        let months = self.lock();
        let models = months.get(&month(unix_now())).and_then(|it| it.get(key));
        let mut total = Usage::default();
        for usage in models.into_iter().flat_map(KeyUsage::values) {
            total += *usage;
        }
        total
    }

    /// Reserves a request's prompt and completion tokens until it is billed.
    ///
    /// # Errors
    /// The quota is used up, or would be before the request's last answer.
    pub(crate) fn reserve(
        &self,
        key: &str,
        quota: Option<u64>,
        bound: TokenBound,
    ) -> Result<Reservation, ApiError> {
        let reservation = self.reserved.reserve(key, bound.total);
        if let Some(quota) = quota {
            let balance = Balance {
                unit: "tokens",
                quota,
                promised: reservation.earlier,
                used: self.of_key(key).tokens(),
            };
            balance.check(bound)?;
        }
        Ok(reservation)
    }

    /// Reserves the tokens of a request's proofs until they are queued. `queued_tokens` returns those of the
    /// key's proofs that are queued already.
    ///
    /// # Errors
    /// As [`Self::reserve`]. That goes for a request without a proof too, because its client could demand one.
    pub(crate) fn reserve_proved(
        &self,
        key: &str,
        quota: Option<u64>,
        bound: TokenBound,
        queued_tokens: impl FnOnce() -> u64,
    ) -> Result<Reservation, ApiError> {
        // Tokens are reserved, then queued, and then billed, so reading in that order misses none.
        let reservation = self.reserved_proved.reserve(key, bound.total);
        if let Some(quota) = quota {
            let balance = Balance {
                unit: "proved tokens",
                quota,
                promised: reservation.earlier + queued_tokens(),
                used: self.of_key(key).tokens_of_proofs(),
            };
            balance.check(bound)?;
        }
        Ok(reservation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the bound of answers with 4 tokens each.
    const fn bound(answers: u64) -> TokenBound {
        TokenBound {
            total: 4 * answers,
            longest_answer: 4,
        }
    }

    /// Reserves answers for the key `a`, whose quota is 10.
    fn reserve(usage: &MonthlyUsage, answers: u64) -> Result<Reservation, &'static str> {
        (usage.reserve("a", Some(10), bound(answers))).map_err(|error| error.code)
    }

    fn prompt(unix_s: u64, prompt_tokens: u64) -> Charge {
        let usage = Usage {
            prompt_tokens,
            ..Usage::default()
        };
        Charge { unix_s, usage }
    }

    #[test]
    fn a_quota_counts_only_its_key_and_this_month() {
        let usage = MonthlyUsage::default();
        usage.add("a", "m", prompt(unix_now() - 32 * 86_400, 100));
        usage.add("b", "m", prompt(unix_now(), 100));
        usage.add("a", "m", prompt(unix_now(), 9));
        assert!(reserve(&usage, 1).is_ok());
        usage.add("a", "other", prompt(unix_now(), 1));
        assert_eq!(reserve(&usage, 1).err(), Some("insufficient_quota"));
        assert!(usage.reserve("a", None, TokenBound::default()).is_ok());
    }

    #[test]
    fn requests_in_progress_exceed_a_quota_by_one_answer_at_most() {
        let usage = MonthlyUsage::default();
        assert_eq!(reserve(&usage, 4).err(), Some("insufficient_quota"));
        let first = reserve(&usage, 2).unwrap();
        assert_eq!(reserve(&usage, 2).err(), Some("quota_reserved"));
        let _second = reserve(&usage, 1).unwrap();
        assert_eq!(reserve(&usage, 1).err(), Some("quota_reserved"));
        drop(first);
        assert!(reserve(&usage, 2).is_ok());
    }

    #[test]
    fn reserved_queued_and_made_proofs_count_toward_their_quota() {
        let usage = MonthlyUsage::default();
        let reserve = |bound, queued: u64| {
            (usage.reserve_proved("a", Some(10), bound, || queued)).map_err(|error| error.code)
        };
        let add_proofs = |proved_tokens, compressed_tokens| {
            let mut charge = prompt(unix_now(), 100);
            charge.usage += Usage {
                proved_tokens,
                compressed_tokens,
                inherited_tokens: 100,
                ..Usage::default()
            };
            usage.add("a", "m", charge);
        };
        add_proofs(3, 0);
        let first = reserve(bound(1), 2).unwrap();
        assert!(reserve(bound(1), 2).is_ok());
        assert_eq!(reserve(bound(1), 3).err(), Some("quota_reserved"));
        drop(first);
        add_proofs(0, 7);
        assert_eq!(
            reserve(TokenBound::default(), 0).err(),
            Some("insufficient_quota")
        );
    }
}
