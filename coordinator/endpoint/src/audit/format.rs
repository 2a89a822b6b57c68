//! Numbers the formats of audit reports.

const PREFIX: &str = "obelysk.audit/";

/// The properties that a reader of a report must understand.
#[derive(Clone, Copy, Default)]
pub(super) struct Format {
    /// Whether the texts and proofs are encrypted.
    pub is_sealed: bool,
    /// Whether the sample is one of the answers that have receipts.
    pub has_receipts: bool,
    /// Whether a proof continues others.
    pub has_chains: bool,
}

impl Format {
    pub fn parse(name: &str) -> Option<Self> {
        let &[digit @ b'1'..=b'8'] = name.strip_prefix(PREFIX)?.as_bytes() else {
            return None;
        };
        let bits = digit - b'1';
        Some(Self {
            is_sealed: bits & 1 != 0,
            has_receipts: bits & 2 != 0,
            has_chains: bits & 4 != 0,
        })
    }

    pub fn name(self) -> String {
        let bits = u8::from(self.is_sealed)
            + 2 * u8::from(self.has_receipts)
            + 4 * u8::from(self.has_chains);
        format!("{PREFIX}{}", 1 + bits)
    }
}
