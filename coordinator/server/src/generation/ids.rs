//! Defines the ids of models and hosts.

pub(super) type ModelId = [u8; 32];

/// Identifies one stage stream. A node that reconnects gets a new id, because it has lost its
/// sequences.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct HostId(pub(super) u64);
