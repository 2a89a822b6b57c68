//! Sums up the proofs for `/metrics` and `/ready`.

use super::Proofs;
use obelysk_net::identity::unix_now;

/// The proofs at one moment.
pub(crate) struct Sample {
    pub(crate) unproved: usize,
    /// Time for which the oldest unproved answer has waited; 0 without any.
    pub(crate) oldest_unproved_s: u64,
    pub(crate) stored_bytes: u64,
    /// The answers that were proved since the last sample.
    pub(crate) proved: u64,
    /// Those whose proof was given up since then.
    pub(crate) failed: u64,
}

impl Proofs {
    pub(crate) fn sample(&self) -> Sample {
        let mut inner = self.inner();
        let waiting = inner.waiting.iter().map(|answer| answer.id);
        let unproved = waiting.chain(inner.proving.keys().map(|(id, _)| *id));
        let times = unproved.filter_map(|id| inner.records.get(&id)?.queued_unix_s);
        let oldest_unproved_s = times.min().map_or(0, |it| unix_now().saturating_sub(it));
        Sample {
            unproved: inner.unproved(),
            oldest_unproved_s,
            stored_bytes: inner.storage.bytes,
            proved: std::mem::take(&mut inner.proved_answers),
            failed: std::mem::take(&mut inner.failed_answers),
        }
    }

    /// Returns whether answers wait, and no prover was available at the latest attempt.
    pub(crate) fn is_prover_away(&self) -> bool {
        let inner = self.inner();
        match inner.sharing.other_prover() {
            Some(status) => status.is_prover_away || status.lacks_any(&self.models),
            None => inner.is_prover_away && inner.unproved() > 0,
        }
    }
}
