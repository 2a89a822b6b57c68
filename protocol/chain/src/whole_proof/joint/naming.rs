//! Defines how the calls of a session refer to layer groups.

use crate::Felt;

/// How a session's calls name their group. The plan and the calls must agree on it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum GroupNaming {
    /// Each opening names its group, and `close` lists the digests of all openings.
    Numbered,
    /// Format 3 has one group, which is opened in the main transcript.
    Implicit,
}

impl GroupNaming {
    pub const fn of(groups: usize) -> Self {
        if groups > 1 {
            Self::Numbered
        } else {
            Self::Implicit
        }
    }

    /// Returns the entry point that starts a group's opening, and its argument for the group.
    pub fn opening(self, group: usize) -> (&'static str, Option<Felt>) {
        match self {
            Self::Numbered => ("group_opening", Some(Felt::from(group))),
            Self::Implicit => ("joint_opening", None),
        }
    }

    /// Returns the openings whose digests the `close` call lists.
    pub const fn closed<T>(self, openings: &[T]) -> &[T] {
        match self {
            Self::Numbered => openings,
            Self::Implicit => &[],
        }
    }

    /// Adds the group to a call's label.
    pub fn label(self, label: &str, group: usize) -> String {
        match self {
            Self::Numbered => format!("{label} of group {group}"),
            Self::Implicit => label.to_owned(),
        }
    }
}
