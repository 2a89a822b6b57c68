//! Provides unguessable proof ids, random bytes and strict hexadecimal decoding.

pub use obelysk_response::reply::{
    CHAT_PREFIX, COMPLETION_PREFIX, MESSAGE_PREFIX, RESPONSE_PREFIX,
};
use ring::rand::{SecureRandom as _, SystemRandom};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::str::FromStr;

const PREFIX: &str = "prf_";

/// Returns fresh random bytes, or `None` if the system's random number generator fails.
pub fn random<const N: usize>() -> Option<[u8; N]> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).ok().map(|()| bytes)
}

/// Decodes exactly `N` bytes of hexadecimal. Upper case is rejected, so that each id and digest has
/// only one spelling.
#[must_use]
pub fn parse_hex<const N: usize>(text: &str) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    hex::decode_to_slice(text, &mut bytes).ok()?;
    (!text.bytes().any(|digit| digit.is_ascii_uppercase())).then_some(bytes)
}

/// Serialises digests as hexadecimal strings.
pub mod in_hex {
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

/// Identifies the proof of one answer. It is assigned before the first token is generated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProofId(pub [u8; 16]);

impl ProofId {
    /// Returns the proof id of the answer with this index, in the response whose first proof id
    /// this is.
    pub(crate) const fn nth(self, index: usize) -> Self {
        Self(
            u128::from_be_bytes(self.0)
                .wrapping_add(index as u128)
                .to_be_bytes(),
        )
    }

    /// Whether both ids are [`Self::nth`] ones of the same response. Those of two responses are random,
    /// and this close with a probability of 2^-95.
    pub(crate) const fn is_of_same_response(self, other: Self) -> bool {
        u128::from_be_bytes(self.0).abs_diff(u128::from_be_bytes(other.0)) <= u32::MAX as u128
    }

    /// Parses a proof id or a response's id. The latter names the first answer's proof, unless a
    /// dot and another answer's index follow.
    pub(crate) fn from_any_id(text: &str) -> Option<Self> {
        let (id, index) = text.split_once('.').unwrap_or((text, "0"));
        let digits = [
            PREFIX,
            CHAT_PREFIX,
            COMPLETION_PREFIX,
            RESPONSE_PREFIX,
            MESSAGE_PREFIX,
        ]
        .iter()
        .find_map(|prefix| id.strip_prefix(prefix))?;
        Some(Self(parse_hex(digits)?).nth(index.parse().ok()?))
    }
}

impl fmt::Display for ProofId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}", hex::encode(self.0))
    }
}

impl Serialize for ProofId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for ProofId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        text.parse()
            .map_err(|()| D::Error::custom("a proof id is needed"))
    }
}

impl FromStr for ProofId {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        text.strip_prefix(PREFIX)
            .and_then(parse_hex)
            .map(Self)
            .ok_or(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_id_names_its_proofs() {
        let digits = "ff".repeat(16);
        let find = |id: String| ProofId::from_any_id(&id);
        for prefix in ["prf_", "chatcmpl-", "cmpl-", "resp_", "msg_"] {
            assert_eq!(find(format!("{prefix}{digits}")), Some(ProofId([0xff; 16])));
        }
        assert_eq!(find(format!("cmpl-{digits}.1")), Some(ProofId([0; 16])));
        assert_eq!(find(format!("cmpl-{digits}.x")), None);
        assert_eq!(find(digits), None);
    }

    #[test]
    fn proof_ids_round_trip_and_malformed_ids_are_rejected() {
        let id = ProofId(random().unwrap());
        assert_eq!(id.to_string().parse(), Ok(id));
        for text in [
            "",
            "prf_",
            "prf_00",
            &id.to_string()[1..],
            &id.to_string().to_uppercase(),
            &format!("{id}0"),
        ] {
            assert_eq!(text.parse::<ProofId>(), Err(()), "{text}");
        }
    }
}
