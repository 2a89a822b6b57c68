//! Counts the tokens of each API key in the current month, for its quota. The log is the only record,
//! so the counts are rebuilt from it at every start.

use crate::error::ApiError;
use crate::log::Line;
use axum::http::StatusCode;
use obelysk_net::identity::unix_now;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

/// Returns the calendar month in UTC, such as `2027-01`.
pub(crate) fn month(unix_s: u64) -> String {
    // RFC 3339 ends with the year 9999.
    let time = UNIX_EPOCH + Duration::from_secs(unix_s.min(253_402_300_799));
    let mut text = humantime::format_rfc3339_seconds(time).to_string();
    text.truncate("2027-01".len());
    text
}

/// Prompt and completion tokens, by month and key id.
#[derive(Default)]
pub(crate) struct MonthlyUsage(Mutex<BTreeMap<(String, String), u64>>);

impl MonthlyUsage {
    pub(crate) fn of_log<'a>(lines: impl Iterator<Item = &'a Line>) -> Self {
        let usage = Self::default();
        lines.for_each(|line| usage.add_line(line));
        usage
    }

    pub(crate) fn add_line(&self, line: &Line) {
        let tokens = u64::from(line.prompt_tokens) + u64::from(line.completion_tokens);
        self.add(&line.key, line.t / 1000, tokens);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<(String, String), u64>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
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

    /// Checks that a key has not used up its quota. Answers that have started may exceed it.
    pub(crate) fn check_quota(&self, key: &str, quota: Option<u64>) -> Result<(), ApiError> {
        let Some(quota) = quota.filter(|quota| self.tokens(key) >= *quota) else {
            return Ok(());
        };
        let text = format!(
            "This key has used its quota of {quota} tokens for this month (UTC). Its proofs are \
             still made, and can be downloaded."
        );
        let status = StatusCode::TOO_MANY_REQUESTS;
        Err(ApiError::new(status, "insufficient_quota", text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_counts_only_its_key_and_this_month() {
        let usage = MonthlyUsage::default();
        usage.add("a", unix_now() - 32 * 86_400, 100);
        usage.add("b", unix_now(), 100);
        usage.add("a", unix_now(), 9);
        assert!(usage.check_quota("a", Some(10)).is_ok());
        usage.add("a", unix_now(), 1);
        assert!(usage.check_quota("a", Some(10)).is_err());
        assert!(usage.check_quota("a", None).is_ok());
    }
}
