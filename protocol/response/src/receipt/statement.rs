//! Defines the statement that a receipt signs, and its digest.

use super::{LogKey, ReceiptError};
use crate::reply::{Api, DefaultSampling, Terms, VerifierLevel};
use obelysk_protocol::transcript::Digest;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2_bls::{Digest as _, Sha256};
use std::collections::BTreeMap;

/// Format identifier of receipts. It begins the signed message, which therefore is no checkpoint.
pub(super) const FORMAT: &str = "obelysk.receipt/1";

/// The signed fields of a receipt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Receipt {
    format: String,
    /// The API of the request.
    pub api: Api,
    /// The digits of the response's id, from which the ids of its items and tool calls follow.
    pub id: String,
    /// The response's time, in Unix seconds.
    pub created: u64,
    /// The model that answered.
    #[serde(with = "in_hex")]
    pub model_id: Digest,
    /// The digest of the request's body.
    #[serde(with = "in_hex")]
    pub(super) request: Digest,
    /// The parameters that the server did not obey.
    pub ignored: Vec<String>,
    /// These two are the response's [`Terms`]. Earlier verifiers refuse a receipt that has them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    oldest_verifier: Option<VerifierLevel>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    default_sampling: Option<DefaultSampling>,
    /// The answers, in the order of their indices.
    pub answers: Vec<SignedAnswer>,
}

/// One answer in a receipt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SignedAnswer {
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
    /// Starts the receipt for a request with this body. It has no id and no answers yet.
    pub fn new(api: Api, model_id: Digest, body: &Value, ignored: &[String], created: u64) -> Self {
        Self {
            format: FORMAT.to_owned(),
            api,
            id: String::new(),
            created,
            model_id,
            request: digest(body),
            ignored: ignored.to_vec(),
            oldest_verifier: None,
            default_sampling: None,
            answers: Vec::new(),
        }
    }

    /// Adds the server's choices about the request.
    #[must_use]
    pub fn with_terms(self, terms: Terms) -> Self {
        Self {
            oldest_verifier: terms.level,
            default_sampling: terms.default_sampling,
            ..self
        }
    }

    /// Returns the server's choices about the request.
    pub const fn terms(&self) -> Terms {
        Terms {
            level: self.oldest_verifier,
            default_sampling: self.default_sampling,
            ignores_token_limits: false,
        }
    }

    /// Returns the field `obelysk.receipt`, with the signature that `sign` gives a text.
    pub fn to_signed_json(&self, sign: impl FnOnce(&str) -> Vec<u8>) -> Value {
        let mut receipt = json!(self);
        receipt["signature"] = json!(hex::encode(sign(&self.signed_message())));
        receipt
    }

    /// Reads the field `obelysk.receipt`, and verifies its signature.
    pub(super) fn verify(json: &Value, key: &LogKey) -> Result<Self, ReceiptError> {
        let mut fields = json.as_object().ok_or(ReceiptError::Missing)?.clone();
        let signature = fields.remove("signature").unwrap_or_default();
        let fields = Value::Object(fields);
        let receipt = Self::deserialize(&fields).map_err(|_| ReceiptError::Format)?;
        // Serde would also take a list of values for an object.
        if json!(receipt) != fields
            || receipt.format != FORMAT
            || parse_hex::<16>(&receipt.id).is_none()
            || receipt.answers.is_empty()
            || !receipt.answers.is_sorted_by(|a, b| a.index < b.index)
        {
            return Err(ReceiptError::Format);
        }
        match signature.as_str().and_then(parse_hex::<64>) {
            Some(signature) if key.has_signed(&receipt.signed_message(), &signature) => Ok(receipt),
            _ => Err(ReceiptError::Signature),
        }
    }

    /// Whether the server answered without this parameter.
    pub fn ignores(&self, parameter: &str) -> bool {
        self.ignored.iter().any(|name| name == parameter)
    }

    fn signed_message(&self) -> String {
        format!("{FORMAT}\n{}\n", hex::encode(digest(&json!(self))))
    }
}

/// Decodes exactly `N` bytes of hexadecimal. Upper case is refused, so that each has one spelling.
pub(super) fn parse_hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    hex::decode_to_slice(text, &mut bytes).ok()?;
    (hex::encode(bytes) == text).then_some(bytes)
}

/// Serialises digests as hexadecimal strings.
mod in_hex {
    use obelysk_protocol::transcript::Digest;
    use serde::de::Error as _;
    use serde::{Deserialize as _, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(digest: &Digest, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&hex::encode(digest))
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Digest, D::Error> {
        let text = String::deserialize(deserializer)?;
        super::parse_hex(&text).ok_or_else(|| D::Error::custom("64 hexadecimal digits are needed"))
    }
}

/// Hashes a JSON value. The result does not depend on white space, escapes or the order of keys,
/// which clients do not preserve.
pub(super) fn digest(value: &Value) -> Digest {
    let mut hash = Sha256::new();
    hash_value(&mut hash, value);
    hash.finalize().into()
}

/// The JSON parser limits the depth of this recursion.
fn hash_value(hash: &mut Sha256, value: &Value) {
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

fn hash_header(hash: &mut Sha256, tag: u8, number: u64) {
    hash.update([tag]);
    hash.update(number.to_be_bytes());
}

fn hash_text(hash: &mut Sha256, text: &str) {
    hash_header(hash, b's', text.len() as u64);
    hash.update(text.as_bytes());
}
