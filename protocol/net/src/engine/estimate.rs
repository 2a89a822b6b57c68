//! The estimated cost of a job's items. It affects only scheduling, never a result.

use serde::{Deserialize, Serialize};

use super::{GroupWork, WorkKind};

/// The CPU time that the circuits of one layer group are estimated to take, in microseconds.
///
/// Only the ratios between estimates matter, because a cluster scales them by the times that it has
/// measured.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ItemEstimates {
    /// The forward item.
    pub forward_us: u64,
    /// The commit item.
    pub commit_us: u64,
    /// The prove item, which includes the opening.
    pub prove_us: u64,
}

impl ItemEstimates {
    /// Returns the estimate for one kind of item, if groups have that kind.
    #[must_use]
    pub const fn of(self, kind: WorkKind) -> Option<u64> {
        match GroupWork::from_kind(kind) {
            Some(GroupWork::Forward) => Some(self.forward_us),
            Some(GroupWork::Commit) => Some(self.commit_us),
            Some(GroupWork::Prove) => Some(self.prove_us),
            None => None,
        }
    }

    /// Returns the estimate for all three items.
    #[must_use]
    pub const fn total_us(self) -> u64 {
        (self.forward_us)
            .saturating_add(self.commit_us)
            .saturating_add(self.prove_us)
    }

    /// Returns one of `parts` equal parts.
    #[must_use]
    pub fn divided(self, parts: u64) -> Self {
        let parts = parts.max(1);
        Self {
            forward_us: self.forward_us / parts,
            commit_us: self.commit_us / parts,
            prove_us: self.prove_us / parts,
        }
    }
}

impl std::iter::Sum for ItemEstimates {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), |sum, part| Self {
            forward_us: sum.forward_us.saturating_add(part.forward_us),
            commit_us: sum.commit_us.saturating_add(part.commit_us),
            prove_us: sum.prove_us.saturating_add(part.prove_us),
        })
    }
}
