//! States what a request is charged. A request with several answers has several lines in the log, but
//! pays for each prompt once, and for nothing if it fails.
//!
//! The whole bill is on its last line, so a request that is logged only in part costs nothing. It is an
//! optional key with a format number of its own, so it does not affect the line's version.

use super::{Answer, Line, Record};
use serde::{Deserialize, Serialize};

const FORMAT: u8 = 1;

/// The amounts that one line of the log adds to its API key's usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "StoredBill", into = "StoredBill")]
pub struct Bill {
    /// Number of answers.
    pub answers: u64,
    /// Number of prompt tokens.
    pub prompt_tokens: u64,
    /// Number of those that came from the prefix cache.
    pub cached_tokens: u64,
    /// Number of completion tokens.
    pub completion_tokens: u64,
}

/// The value of a line's key `bill`.
#[derive(Serialize, Deserialize)]
struct StoredBill {
    v: u8,
    answers: u64,
    prompt_tokens: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cached_tokens: Option<u64>,
    completion_tokens: u64,
}

impl From<Bill> for StoredBill {
    fn from(bill: Bill) -> Self {
        Self {
            v: FORMAT,
            answers: bill.answers,
            prompt_tokens: bill.prompt_tokens,
            cached_tokens: Some(bill.cached_tokens).filter(|&tokens| tokens > 0),
            completion_tokens: bill.completion_tokens,
        }
    }
}

impl TryFrom<StoredBill> for Bill {
    type Error = &'static str;

    fn try_from(stored: StoredBill) -> Result<Self, Self::Error> {
        let bill = Self {
            answers: stored.answers,
            prompt_tokens: stored.prompt_tokens,
            cached_tokens: stored.cached_tokens.unwrap_or(0),
            completion_tokens: stored.completion_tokens,
        };
        (stored.v == FORMAT)
            .then_some(bill)
            .ok_or("a newer release wrote it")
    }
}

impl Bill {
    /// Adds an answer. Its prompt counts if it is that prompt's first.
    pub(crate) fn add(&mut self, answer: &Answer, counts_prompt: bool) {
        let sequence = answer.sequence();
        self.answers += 1;
        self.completion_tokens += u64::from(sequence.completion);
        if counts_prompt {
            self.prompt_tokens += u64::from(sequence.prompt);
        }
    }

    /// Makes this the bill of the request that has these answers.
    pub(crate) fn charge(self, records: &mut [Record]) {
        let mut bill = self;
        for record in records.iter_mut().rev() {
            let mut own = Self::default();
            own.add(&record.answer, true);
            record.bill = Some(std::mem::take(&mut bill)).filter(|bill| *bill != own);
        }
    }
}

impl Line {
    /// Returns the number of its answer's tokens, with the prompt.
    pub(crate) fn tokens(&self) -> u64 {
        u64::from(self.prompt_tokens) + u64::from(self.completion_tokens)
    }

    /// Returns what this line charges its API key.
    #[must_use]
    pub fn billed(&self) -> Bill {
        self.bill.unwrap_or(Bill {
            answers: 1,
            prompt_tokens: self.prompt_tokens.into(),
            cached_tokens: 0,
            completion_tokens: self.completion_tokens.into(),
        })
    }
}
