//! Bounds the memory of the specifications that clients upload. Clients are untrusted, and this
//! memory is outside the store's budget.
//!
//! Every connection may hold a small specification. Only a few hold a large one at a time, from its
//! upload until its job is open.

use std::time::{Duration, Instant};

use obelysk_net::service::jobs::MAX_SMALL_SPEC_BYTES;
use obelysk_protocol::circuit::lists::MAX_OUTPUT_VALUES;

use crate::accounts::{Counts, Owner, Slot};
use crate::limits::REQUEST_TIMEOUT;

/// Maximum size of a specification: the longest token lists, and [`MAX_SMALL_SPEC_BYTES`] for everything
/// else.
const MAX_SPEC_BYTES: u64 = 17 << 20;
const _: () = assert!(MAX_SPEC_BYTES == 8 * MAX_OUTPUT_VALUES as u64 + MAX_SMALL_SPEC_BYTES);
/// Number of large specifications in memory at a time, which is at most 272 MiB.
const MAX_LARGE_SPECS: usize = 16;
/// Time for which an upload waits for its turn. It is shorter than a client waits for a stalled
/// upload, so that the client receives the reason.
const SLOT_TIMEOUT: Duration = Duration::from_secs(20);
const SLOT_POLL: Duration = Duration::from_millis(50);
/// The slowest link over which a large specification arrives in time.
const MIN_BYTES_PER_S: u64 = 128 << 10;
/// The longest time that an upload may take.
pub(super) const MAX_UPLOAD_TIME: Duration = upload_timeout(MAX_SPEC_BYTES);

/// Returns the time that a specification of this size may take to arrive.
pub(super) const fn upload_timeout(bytes: u64) -> Duration {
    let beyond_small = bytes.saturating_sub(MAX_SMALL_SPEC_BYTES);
    REQUEST_TIMEOUT.saturating_add(Duration::from_secs(beyond_small / MIN_BYTES_PER_S))
}

/// The reason why a specification is not read.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum SpecRefusal {
    #[error("{bytes} bytes is too large: no specification may have more than {limit}")]
    TooLarge { bytes: u64, limit: u64 },
    #[error("too many large jobs are being uploaded; submit again in a minute")]
    Busy,
}

/// The right to hold one specification in memory.
pub(super) struct SpecSlot {
    _large: Option<Slot<Owner>>,
}

/// The large specifications that each credential has in memory.
#[derive(Default)]
pub(super) struct LargeSpecs(Counts<Owner>);

impl LargeSpecs {
    /// Waits until a specification of this size may be read.
    pub(super) async fn admit(
        &self,
        owner: Owner,
        bytes: u64,
        max_blob_bytes: u64,
    ) -> Result<SpecSlot, SpecRefusal> {
        let limit = MAX_SPEC_BYTES.min(max_blob_bytes);
        if bytes > limit {
            return Err(SpecRefusal::TooLarge { bytes, limit });
        }
        if bytes <= MAX_SMALL_SPEC_BYTES {
            return Ok(SpecSlot { _large: None });
        }
        let started = Instant::now();
        while started.elapsed() < SLOT_TIMEOUT {
            if let Some(slot) = self.0.take_fairly(owner, MAX_LARGE_SPECS) {
                return Ok(SpecSlot { _large: Some(slot) });
            }
            tokio::time::sleep(SLOT_POLL).await;
        }
        Err(SpecRefusal::Busy)
    }
}

#[cfg(test)]
mod tests {
    use obelysk_net::identity::Id;

    use super::*;

    #[tokio::test]
    async fn large_uploads_wait_for_each_other_but_not_small_ones_or_other_credentials() {
        let specs = LargeSpecs::default();
        let [flood, other] = [1, 2].map(|id| Owner::Client(Id([id; 32])));
        let admit = async |owner, bytes| {
            let admitted = specs.admit(owner, bytes, u64::MAX);
            tokio::time::timeout(SLOT_POLL / 2, admitted).await.ok()
        };
        let mut slots = Vec::new();
        while let Some(slot) = admit(flood, MAX_SPEC_BYTES).await {
            slots.push(slot.unwrap());
        }
        assert_eq!(slots.len(), 12);
        assert!(admit(flood, MAX_SMALL_SPEC_BYTES).await.unwrap().is_ok());
        assert!(admit(other, MAX_SPEC_BYTES).await.unwrap().is_ok());
        assert!(admit(other, MAX_SPEC_BYTES + 1).await.unwrap().is_err());
        slots.pop();
        assert!(admit(flood, MAX_SPEC_BYTES).await.unwrap().is_ok());
    }
}
