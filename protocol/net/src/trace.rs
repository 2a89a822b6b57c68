//! Derives trace and span ids from job ids and lease epochs (the unique numbers of work
//! assignments), so that a job forms one distributed trace across all machines without sending any
//! trace context.
//!
//! Ids follow W3C Trace Context: 16 bytes for a trace, 8 for a span, and never all zero.

use tracing::Span;

/// A lease span's id is its epoch, with one of these bits set for a check or run span. Epochs are
/// below 2^62, so the ids do not collide.
const CHECK_BIT: u64 = 1 << 62;
const RUN_BIT: u64 = 1 << 63;

/// Returns a job's trace id: the first half of the job id, which is a hash.
#[must_use]
pub fn trace_id(job: &[u8; 32]) -> [u8; 16] {
    let mut id = [0; 16];
    id.copy_from_slice(&job[..16]);
    id
}

/// Returns the id of a job's root span, the parent of its lease spans.
#[must_use]
pub fn job_span_id(trace: &[u8; 16]) -> u64 {
    trace
        .first_chunk::<8>()
        .map_or(1, |bytes| u64::from_be_bytes(*bytes))
        .max(1)
}

/// The kinds of span that are recorded for a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseSpan {
    /// From assignment to report, on the coordinator.
    Lease,
    /// The work, on the node; its parent is the lease.
    Run,
    /// The check of the result, on the coordinator; its parent is the lease.
    Check,
}

impl LeaseSpan {
    /// Returns the kind of span with this name.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Lease, Self::Run, Self::Check]
            .into_iter()
            .find(|kind| kind.name() == name)
    }

    /// Returns the span's name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Lease => "lease",
            Self::Run => "run",
            Self::Check => "check",
        }
    }

    /// Returns the id of this kind of span for the lease with this epoch.
    #[must_use]
    pub const fn span_id(self, epoch: u64) -> u64 {
        match self {
            Self::Lease => epoch,
            Self::Run => epoch | RUN_BIT,
            Self::Check => epoch | CHECK_BIT,
        }
    }
}

/// Encodes bytes as lowercase hexadecimal.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}

/// Creates the span for a work item on a node. `work` is `kind/group`.
#[must_use]
pub fn run_span(job: &[u8; 32], work: &str, epoch: u64, node: &str) -> Span {
    let trace = hex(&trace_id(job));
    tracing::info_span!(target: "obelysk_node", parent: None, "run", job = trace.get(..8), trace, work, epoch, node)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn span_ids_are_nonzero_and_distinct() {
        let job = [9; 32];
        assert_eq!(trace_id(&job), [9; 16]);
        assert_eq!(job_span_id(&trace_id(&[0; 32])), 1);
        let ids = [LeaseSpan::Lease, LeaseSpan::Run, LeaseSpan::Check].map(|kind| kind.span_id(1));
        assert_eq!(ids, [1, 0x8000_0000_0000_0001, 0x4000_0000_0000_0001]);
        for kind in [LeaseSpan::Lease, LeaseSpan::Run, LeaseSpan::Check] {
            assert_eq!(LeaseSpan::from_name(kind.name()), Some(kind));
        }
        assert_eq!(LeaseSpan::from_name("job"), None);
    }
}
