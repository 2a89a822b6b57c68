//! Counts the tokens of each API key in the current month, for its quota. The log is the only record,
//! so the counts are rebuilt from it at every start.

use crate::error::ApiError;
use crate::log::Line;
use crate::reservation::{Reservation, Reservations};
use axum::http::StatusCode;
use obelysk_net::identity::unix_now;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

/// The time after which a request is repeated if others have reserved the rest of its key's quota.
const RESERVED_RETRY_S: u32 = 2;

/// Returns the calendar month in UTC, such as `2027-01`.
pub(crate) fn month(unix_s: u64) -> String {
    // RFC 3339 ends with the year 9999.
    let time = UNIX_EPOCH + Duration::from_secs(unix_s.min(253_402_300_799));
    let mut text = humantime::format_rfc3339_seconds(time).to_string();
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

#[derive(Default)]
pub(crate) struct MonthlyUsage {
    /// Prompt and completion tokens, by month and key id.
    billed: Mutex<BTreeMap<(String, String), u64>>,
    reserved: Reservations,
}

impl MonthlyUsage {
    pub(crate) fn of_log<'a>(lines: impl Iterator<Item = &'a Line>) -> Self {
        let usage = Self::default();
        lines.for_each(|line| usage.add_line(line));
        usage
    }

    pub(crate) fn add_line(&self, line: &Line) {
        self.add(&line.key, line.t / 1000, line.billed().tokens());
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(String, String), u64>> {
        self.billed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn add(&self, key: &str, unix_s: u64, tokens: u64) {
        *self
            .lock()
            .entry((month(unix_s), key.to_owned()))
            .or_default() += tokens;
    }

    /// Returns a key's tokens in the current month.
    pub(crate) fn tokens(&self, key: &str) -> u64 {
        let entry = (month(unix_now()), key.to_owned());
        self.lock().get(&entry).copied().unwrap_or(0)
    }

    /// Reserves a request's tokens until it is billed. A key can exceed its quota by one answer, since
    /// cutting that off would change it.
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
        let Some(quota) = quota else {
            return Ok(reservation);
        };
        let left = quota.saturating_sub(self.tokens(key));
        let before_last_answer = bound.total - bound.longest_answer;
        let insufficient =
            |text| ApiError::new(StatusCode::TOO_MANY_REQUESTS, "insufficient_quota", text);
        if left == 0 {
            Err(insufficient(format!(
                "This key has used its quota of {quota} tokens for this month (UTC). Its proofs \
                 are still made, and can be downloaded."
            )))
        } else if before_last_answer >= left {
            Err(insufficient(format!(
                "This request may use {} tokens, and {left} of this key's quota are left: ask for \
                 fewer answers, or lower `max_tokens`.",
                bound.total
            )))
        } else if reservation.earlier + before_last_answer >= left {
            let text = "This key's other requests may use up its quota: retry when they are done.";
            Err(ApiError::too_many_requests(
                "quota_reserved",
                RESERVED_RETRY_S,
                text,
            ))
        } else {
            Ok(reservation)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reserves answers of 4 tokens each for the key `a`, whose quota is 10.
    fn reserve(usage: &MonthlyUsage, answers: u64) -> Result<Reservation, &'static str> {
        let bound = TokenBound {
            total: 4 * answers,
            longest_answer: 4,
        };
        (usage.reserve("a", Some(10), bound)).map_err(|error| error.code)
    }

    #[test]
    fn a_quota_counts_only_its_key_and_this_month() {
        let usage = MonthlyUsage::default();
        usage.add("a", unix_now() - 32 * 86_400, 100);
        usage.add("b", unix_now(), 100);
        usage.add("a", unix_now(), 9);
        assert!(reserve(&usage, 1).is_ok());
        usage.add("a", unix_now(), 1);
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
}
