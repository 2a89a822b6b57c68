//! Defines the parameters that a registration fixes for all its proofs.

use super::opening::OpeningParams;
use crate::circuit::descriptor::Descriptor;

/// A row's random tail is `2^-TAIL_LOG` times as long as the row, which is more positions than one
/// proof opens.
pub(super) const TAIL_LOG: u32 = 4;
/// Number of symbols in a salt, 31 bits each.
pub(super) const SALT_SYMBOLS: u32 = 5;

/// The security parameters of a model's proofs, and the variants of the protocol that they use. The
/// model id covers them, so nothing at run time can change them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SecurityParams {
    /// Number of query positions per opening.
    pub queries: u16,
    /// Grinding bits before the seed. With stretching, they are added to log2 of the leaves of the
    /// largest lookup tree.
    pub g_seed: u8,
    /// Grinding bits before each row and fold challenge.
    pub g_fold: u8,
    /// Grinding bits before the query positions.
    pub g_query: u8,
    /// Whether transcripts [stretch](super::stretching) their challenges.
    pub is_stretched: bool,
    /// Whether the segments of a group share [joint trees](super::joint). Only format 2 has none.
    pub has_joint_trees: bool,
}

impl SecurityParams {
    /// The largest valid [`Self::g_seed`]. Nobody can grind that many bits.
    pub(crate) const MAX_G_SEED: u8 = 63;

    /// Returns parameters for at least 100 bits of security at rate `2^-blowup_log` (unique
    /// decoding, no conjecture).
    #[must_use]
    pub const fn standard(blowup_log: u8) -> Self {
        let queries = match blowup_log {
            1 => 195,
            2 => 120,
            3 => 98,
            _ => 88,
        };
        Self {
            queries,
            g_seed: 16,
            g_fold: 8,
            g_query: 20,
            is_stretched: false,
            has_joint_trees: false,
        }
    }

    /// Like [`Self::standard`], for registrations with hidden weights. The random tails of their
    /// rows reduce the code's distance, and more queries compensate for that.
    #[must_use]
    pub const fn with_tails(blowup_log: u8) -> Self {
        let queries = match blowup_log {
            1 => 210,
            2 => 123,
            3 => 99,
            _ => 89,
        };
        Self {
            queries,
            ..Self::standard(blowup_log)
        }
    }

    /// Returns these parameters with [`Self::has_joint_trees`].
    #[must_use]
    pub const fn joint(self) -> Self {
        Self {
            has_joint_trees: true,
            ..self
        }
    }

    /// Returns these parameters with [`Self::is_stretched`].
    #[must_use]
    pub const fn stretched(self) -> Self {
        Self {
            is_stretched: true,
            ..self
        }
    }

    /// Returns the opening parameters of a model. `h` is log2 of the length of a committed row.
    pub(super) fn opening(self, descriptor: &Descriptor, is_hidden: bool) -> OpeningParams {
        let h = u32::from(descriptor.row_log());
        // `h` comes from an untrusted file, so the shift is checked. Invalid row lengths are
        // rejected when the circuits are built.
        let tail = 1u32
            .checked_shl(h.saturating_sub(TAIL_LOG))
            .unwrap_or_default();
        OpeningParams {
            h,
            tail: if is_hidden { tail } else { 0 },
            salt: if is_hidden { SALT_SYMBOLS } else { 0 },
            blowup_log: u32::from(descriptor.blowup_log()),
            queries: usize::from(self.queries),
            g_fold: u32::from(self.g_fold),
            g_query: u32::from(self.g_query),
        }
    }
}
