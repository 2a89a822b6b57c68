//! Receipts: the log's signature of a request, its answers and their places in the log. A server
//! cannot deny a response that has a valid receipt. Specified in
//! `docs/specification/service-formats.md`. The same key signs streams (`stream`), and proofs or their
//! refusal (`proofs`).

mod answer;
mod check;
mod key;
mod proofs;
mod rewrite;
mod saved;
mod statement;
mod stream;

pub use crate::reply::api::Api;
pub use answer::{DeliveredAnswer, End};
pub(crate) use check::Origin;
pub use check::{ReceiptError, SignedResponse};
pub use key::{InvalidLogKey, LogKey, TEXT_SIGNATURE};
pub use proofs::{ProofClaim, ProofStatement};
pub use saved::verify_receipt_after;
pub use saved::{SavedExchange, SignedChoice, VerifiedReceipt, verify_receipt};
pub use statement::{Receipt, SignedAnswer};
pub(crate) use stream::SIGNATURE_COMMENT;
pub use stream::{SIGNED_STREAM_QUERY, StreamSignature, StreamSigner};
