//! Signs the receipts of responses, and collects those that clients saved. The statement and its
//! check are in [`obelysk_response::receipt`].

mod issuer;
mod saved;

pub(crate) use issuer::ReceiptIssuer;
pub use obelysk_response::receipt::ReceiptError;
pub(crate) use obelysk_response::receipt::{Api, DeliveredAnswer, End};
pub(crate) use obelysk_response::verify::MAX_SKEW_SECONDS;
pub(crate) use saved::Exchange;
pub use saved::{ClientReceipts, ReceiptsError};
