//! Receipts: the log's signature of a request, its answers and their places in the log. A server
//! cannot deny a response that has a valid receipt. Specified in
//! `docs/specification/service-formats.md`.

mod answer;
mod check;
mod key;
mod rewrite;
mod saved;
mod statement;

pub use crate::reply::api::Api;
pub use answer::{DeliveredAnswer, End};
pub(crate) use check::Origin;
pub use check::{ReceiptError, SignedResponse};
pub use key::{InvalidLogKey, LogKey, TEXT_SIGNATURE};
pub use saved::verify_receipt_after;
pub use saved::{SavedExchange, SignedChoice, VerifiedReceipt, verify_receipt};
pub use statement::{Receipt, SignedAnswer};
