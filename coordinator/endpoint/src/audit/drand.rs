//! Verifies rounds of `quicknet`, drand's public randomness beacon, which publishes an
//! unpredictable threshold signature every three seconds.
//!
//! Each round has exactly one valid signature, and the round number determines its publication
//! time. Naming a future round therefore commits to randomness that is still unknown. The signature
//! can be fetched from an untrusted source.

use drand_verify::{G2PubkeyRfc, Pubkey as _, derive_randomness};
use serde::{Deserialize, Serialize};

/// The chain hash, which identifies the network in the URLs of its servers. It is the hash of the
/// parameters below.
pub const CHAIN: &str = "52db9ba70e0cc0f6eaf7803dd07447a1f5477735fd3f661792ba94600c84e971";
const PUBLIC_KEY: &str = "83cf0f2896adee7eb8b5f01fcad3912212c437e0073e911fb90022d3e760183c8c4b450b6a0a6c3ac6a5776a2d1064510d1fec758c921cc22b0e17e63aaf4bcb\
5ed66304de9cf809bd274ca73bab4af5a6e9c76a4bc09e76eae8991ef5ece45a";
/// Publication time of round 1. A new round follows every `PERIOD_S` seconds.
const GENESIS_UNIX_S: u64 = 1_692_803_367;
const PERIOD_S: u64 = 3;

/// A beacon round, as stored in audit reports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Round {
    /// The round number, starting at 1.
    pub round: u64,
    /// The signature, in hexadecimal.
    pub signature: String,
}

impl Round {
    /// Verifies the signature and returns the round's randomness.
    ///
    /// # Errors
    /// The signature is not the network's signature of this round.
    pub fn randomness(&self) -> Result<Vec<u8>, String> {
        let key = hex::decode(PUBLIC_KEY)
            .ok()
            .and_then(|key| G2PubkeyRfc::from_variable(&key).ok());
        let signature = hex::decode(self.signature.trim()).unwrap_or_default();
        let is_valid =
            key.is_some_and(|key| key.verify(self.round, b"", &signature).unwrap_or(false));
        if is_valid && self.round > 0 {
            Ok(derive_randomness(&signature).to_vec())
        } else {
            Err(format!(
                "this is not the signature of round {} of drand's quicknet",
                self.round
            ))
        }
    }
}

/// Returns the Unix time at which a round is published.
#[must_use]
pub const fn published_unix_s(round: u64) -> u64 {
    GENESIS_UNIX_S.saturating_add(round.saturating_sub(1).saturating_mul(PERIOD_S))
}

/// Returns the first round that is published after the given time.
#[must_use]
pub const fn first_after(unix_s: u64) -> u64 {
    match unix_s.checked_sub(GENESIS_UNIX_S) {
        // The latest published round is `elapsed_s / PERIOD_S + 1`; the next is one more.
        Some(elapsed_s) => elapsed_s / PERIOD_S + 2,
        None => 1,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rounds taken from drand's documentation and the library's tests.
    const TEST_VECTORS: [(u64, &str); 2] = [
        (
            42,
            "95a9f9f5b231b7714de1553105d8ffdf3dcda24cfdb1e689319bccf79a9c8ce430a91b811fbfaf763900bc998b5d686a",
        ),
        (
            123,
            "b75c69d0b72a5d906e854e808ba7e2accb1542ac355ae486d591aa9d43765482e26cd02df835d3546d23c4b13e0dfc92",
        ),
    ];

    #[test]
    fn a_round_verifies_only_with_its_own_signature() {
        let round = |round, signature: &str| {
            Round {
                round,
                signature: signature.to_owned(),
            }
            .randomness()
        };
        for (number, signature) in TEST_VECTORS {
            assert_eq!(round(number, signature).unwrap().len(), 32);
            assert_eq!(
                round(number, &signature.to_uppercase()),
                round(number, signature)
            );
            assert!(
                round(number + 1, signature)
                    .is_err_and(|text| text.contains(&(number + 1).to_string()))
            );
            assert!(round(number, &signature[2..]).is_err() && round(number, "").is_err());
        }
        assert_ne!(
            round(TEST_VECTORS[0].0, TEST_VECTORS[0].1),
            round(TEST_VECTORS[1].0, TEST_VECTORS[1].1)
        );
    }

    #[test]
    fn round_numbers_match_publication_times() {
        for round in [1, 2, 123, 27_946_612] {
            assert_eq!(first_after(published_unix_s(round)), round + 1);
            assert_eq!(first_after(published_unix_s(round) - 1), round);
        }
        // 20 April 2026, midnight.
        assert_eq!(published_unix_s(27_946_612), 1_776_643_200);
        assert_eq!((first_after(0), published_unix_s(u64::MAX)), (1, u64::MAX));
    }
}
