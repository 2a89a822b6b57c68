//! Reads the requests and responses that clients saved, and checks each against its receipt.

use crate::checkpoint::LogKey;
use obelysk_response::receipt::{Receipt, ReceiptError, SavedExchange, SignedAnswer};
use obelysk_response::reply::{Request, RequestError};
use obelysk_response::warnings::{WarningCode, Warnings};
use std::collections::{BTreeMap, BTreeSet};

/// The reason why a file of saved responses cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ReceiptsError {
    /// The file has another format.
    #[error("each line must be a JSON object with `request` and `response`: {0}")]
    Format(#[from] serde_json::Error),
    /// The file has another encoding.
    #[error(transparent)]
    NotText(#[from] obelysk_files::TextError),
    /// The file is empty.
    #[error("it has no responses")]
    Empty,
    /// A response has no valid receipt.
    #[error("response {number}: {reason}")]
    Rejected {
        /// The response's position in the file, starting at 1.
        number: usize,
        /// The problem with it.
        reason: ReceiptError,
    },
}

/// A request with the verified receipt of its response.
#[derive(Clone, Debug)]
pub struct Exchange {
    pub(crate) receipt: Receipt,
    /// The request, without the parameters that the receipt lists as ignored. Reading fails if it
    /// continues a conversation that was not saved.
    pub(crate) request: Result<Request, RequestError>,
    /// The indices of the answers whose stream failed.
    pub(crate) failed: BTreeSet<usize>,
    /// Whether the client's clock confirms the receipt's time.
    pub(crate) has_client_time: bool,
}

/// The position of an answer in [`ClientReceipts`].
#[derive(Clone, Copy, Debug)]
struct AnswerPosition {
    exchange: usize,
    answer: usize,
}

/// Clients' responses whose receipts are valid.
#[derive(Clone, Debug, Default)]
pub struct ClientReceipts {
    exchanges: Vec<Exchange>,
    response_ids: BTreeSet<String>,
    by_entry: BTreeMap<u64, AnswerPosition>,
    /// The items of the Responses API that later requests may refer to, as JSON, by their ids.
    stored_items: BTreeMap<String, String>,
    /// Number of responses with the receipt of an earlier one.
    repeated: usize,
    /// Number of answers that a failed stream left without a receipt.
    uncovered: usize,
    /// The parser's first warning of each kind.
    parser_warnings: Warnings,
}

impl ClientReceipts {
    /// Checks and adds the responses in a file of JSON Lines.
    ///
    /// # Errors
    /// The file is empty or malformed, or a response has no valid receipt under `key`.
    pub fn add(&mut self, bytes: &[u8], key: &LogKey) -> Result<(), ReceiptsError> {
        let text = obelysk_files::decode_text(bytes)?;
        let bytes = text.as_bytes();
        if bytes.trim_ascii().is_empty() {
            return Err(ReceiptsError::Empty);
        }
        obelysk_response::json::check_keys(bytes)?;
        let lines = serde_json::Deserializer::from_slice(bytes).into_iter::<SavedExchange<'_>>();
        for (saved, number) in lines.zip(1..) {
            self.add_one(&saved?, key)
                .map_err(|reason| ReceiptsError::Rejected { number, reason })?;
        }
        Ok(())
    }

    /// Returns the numbers of the answers' log entries, in ascending order.
    #[must_use]
    pub fn entries(&self) -> Vec<u64> {
        self.by_entry.keys().copied().collect()
    }

    /// Returns the caveats of these receipts.
    #[must_use]
    pub fn warnings(&self) -> Warnings {
        let ignoring = self.exchanges.iter().filter(|exchange| {
            let request = exchange.request.as_ref();
            let is_harmless =
                |name: &String| request.is_ok_and(|it| it.is_harmless_to_ignore(name));
            let listed = &exchange.receipt.ignored;
            !listed.iter().all(is_harmless)
                || request.is_ok_and(|it| it.unlisted(listed).count() > 0)
        });
        let cut = self.exchanges.iter().map(|exchange| exchange.failed.len());
        let has_default =
            |exchange: &&Exchange| exchange.receipt.terms().default_sampling.is_some();
        let caveats = [
            (
                WarningCode::REPEATED_RECEIPT,
                self.repeated,
                "responses repeat an earlier receipt, and count only once",
            ),
            (
                WarningCode::MISSING_ANSWER,
                self.uncovered,
                "answers have no receipt, because their stream failed",
            ),
            (
                WarningCode::UNFINISHED_STREAM,
                cut.sum(),
                "answers are unfinished, because their stream failed",
            ),
            (
                WarningCode::WAIVED_PARAMETER,
                ignoring.count(),
                "responses are to requests with parameters that the server did not obey",
            ),
            (
                WarningCode::DEFAULT_SAMPLING,
                self.exchanges.iter().filter(has_default).count(),
                "requests have no temperature, and the server chose how to sample their answers",
            ),
        ];
        let mut warnings = self.parser_warnings.clone();
        for (code, count, caveat) in caveats.into_iter().filter(|(_, count, _)| *count > 0) {
            warnings.add(code, format!("{count} of the clients' {caveat}"));
        }
        warnings
    }

    pub(crate) fn exchanges(&self) -> &[Exchange] {
        &self.exchanges
    }

    /// Finds the answer with this entry number.
    pub(crate) fn answer(&self, entry: u64) -> Option<(&Exchange, &SignedAnswer)> {
        let position = self.by_entry.get(&entry)?;
        let exchange = self.exchanges.get(position.exchange)?;
        Some((exchange, exchange.receipt.answers.get(position.answer)?))
    }

    fn add_one(&mut self, saved: &SavedExchange<'_>, key: &LogKey) -> Result<(), ReceiptError> {
        let lookup = |id: &str| self.stored_items.get(id).cloned();
        let signed = saved.check(key.public_key(), &lookup)?;
        for (&code, text) in signed.warnings.codes().iter().zip(signed.warnings.texts()) {
            if !self.parser_warnings.codes().contains(&code) {
                self.parser_warnings.add(code, text);
            }
        }
        let receipt = signed.receipt;
        let first = receipt.answers.first().ok_or(ReceiptError::Format)?;
        if self
            .answer(first.entry)
            .is_some_and(|(earlier, _)| earlier.receipt == receipt)
        {
            self.repeated += 1;
            return Ok(());
        }
        let mut positions = BTreeMap::new();
        for (answer, signed) in receipt.answers.iter().enumerate() {
            let position = AnswerPosition {
                exchange: self.exchanges.len(),
                answer,
            };
            if self.by_entry.contains_key(&signed.entry)
                || positions.insert(signed.entry, position).is_some()
            {
                return Err(ReceiptError::SharedEntry(signed.entry));
            }
        }
        if self.response_ids.contains(&receipt.id) {
            return Err(ReceiptError::SharedId);
        }
        for (id, items) in signed.stored_items {
            self.stored_items.entry(id).or_insert(items);
        }
        self.response_ids.insert(receipt.id.clone());
        self.by_entry.extend(positions);
        self.uncovered += signed.uncovered;
        self.exchanges.push(Exchange {
            receipt,
            request: signed.served,
            failed: signed.failed,
            has_client_time: saved.time.is_some(),
        });
        Ok(())
    }
}
