//! Receipts: the log's signature of a request, its answers and their places in the log. A server
//! cannot deny a response that has a valid receipt. Specified in
//! `docs/specification/service-formats.md`.

mod classifiers;
mod delivered;
mod envelope;
mod issuer;
mod saved;

pub(crate) use delivered::{DeliveredAnswer, End};
pub(crate) use issuer::ReceiptIssuer;
pub(crate) use obelysk_response::verify::MAX_SKEW_SECONDS;
pub(crate) use saved::Exchange;
pub use saved::{ClientReceipts, ReceiptError, ReceiptsError};

use crate::id::in_hex;
use crate::log::Kind;
use obelysk_protocol::transcript::Digest;
use obelysk_response::reply::EncoderTask;
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Format identifier of receipts. It begins the signed message, which therefore is no checkpoint.
const FORMAT: &str = "obelysk.receipt/1";

/// The API that a request was sent to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Api {
    Chat,
    Completions,
    Embeddings,
    Responses,
    Classify,
    Rerank,
}

impl Api {
    /// Returns the kind of its log entries.
    pub const fn kind(self) -> Kind {
        match self {
            Self::Chat | Self::Responses => Kind::Chat,
            Self::Completions => Kind::Completion,
            Self::Embeddings | Self::Classify | Self::Rerank => Kind::Embedding,
        }
    }

    /// Returns its task, if it is an API of encoders.
    pub const fn encoder_task(self) -> Option<EncoderTask> {
        match self {
            Self::Chat | Self::Completions | Self::Responses => None,
            Self::Embeddings => Some(EncoderTask::Embed),
            Self::Classify => Some(EncoderTask::Classify),
            Self::Rerank => Some(EncoderTask::Rerank),
        }
    }
}

/// The signed fields of a receipt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Receipt {
    format: String,
    pub api: Api,
    /// The digits of the response's id, from which the ids of its items and tool calls follow.
    id: String,
    /// The response's time, in Unix seconds.
    pub created: u64,
    #[serde(with = "in_hex")]
    pub model_id: Digest,
    /// The [`digest`] of the request's body.
    #[serde(with = "in_hex")]
    request: Digest,
    /// The parameters that the server did not obey.
    pub ignored: Vec<String>,
    pub answers: Vec<SignedAnswer>,
}

/// One answer in a receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SignedAnswer {
    /// Its index in the response.
    pub index: usize,
    /// The digest of what the client received.
    #[serde(with = "in_hex")]
    pub digest: Digest,
    /// The number of its log entry.
    pub entry: u64,
    /// The hash of that entry.
    #[serde(with = "in_hex")]
    pub leaf: Digest,
    /// The Merkle root of the log that ends with that entry.
    #[serde(with = "in_hex")]
    pub root: Digest,
}

impl Receipt {
    /// Whether the server answered without this parameter.
    pub fn ignores(&self, parameter: &str) -> bool {
        self.ignored.iter().any(|name| name == parameter)
    }

    fn signed_message(&self) -> String {
        format!("{FORMAT}\n{}\n", hex::encode(digest(&json!(self))))
    }
}

/// Hashes a JSON value. The result does not depend on white space, escapes or the order of keys,
/// which clients do not preserve.
fn digest(value: &Value) -> Digest {
    let mut hash = Context::new(&SHA256);
    hash_value(&mut hash, value);
    let mut digest = [0; 32];
    digest.copy_from_slice(hash.finish().as_ref());
    digest
}

/// The JSON parser limits the depth of this recursion.
fn hash_value(hash: &mut Context, value: &Value) {
    match value {
        Value::Null => hash_header(hash, b'n', 0),
        Value::Bool(flag) => hash_header(hash, b'b', u64::from(*flag)),
        Value::Number(number) => match (number.as_u64(), number.as_i64()) {
            (Some(natural), _) => hash_header(hash, b'+', natural),
            (_, Some(negative)) => hash_header(hash, b'-', negative.unsigned_abs()),
            _ => {
                let double = number.as_f64().unwrap_or_default();
                if double.fract() == 0.0 {
                    // A whole number may be a seed, of which every bit counts.
                    hash_header(hash, b'd', double.to_bits());
                } else {
                    // JSON parsers may differ in the last bit of a double.
                    hash_header(hash, b'f', (double as f32).to_bits().into());
                }
            }
        },
        Value::String(text) => hash_text(hash, text),
        Value::Array(items) => {
            hash_header(hash, b'a', items.len() as u64);
            items.iter().for_each(|item| hash_value(hash, item));
        }
        Value::Object(fields) => {
            hash_header(hash, b'o', fields.len() as u64);
            for (key, item) in fields.iter().collect::<BTreeMap<_, _>>() {
                hash_text(hash, key);
                hash_value(hash, item);
            }
        }
    }
}

fn hash_header(hash: &mut Context, tag: u8, number: u64) {
    hash.update(&[tag]);
    hash.update(&number.to_be_bytes());
}

fn hash_text(hash: &mut Context, text: &str) {
    hash_header(hash, b's', text.len() as u64);
    hash.update(text.as_bytes());
}
