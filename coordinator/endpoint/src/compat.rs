//! Former names of renamed public items, so that programs written against earlier releases keep
//! compiling. Do not use them in new code.

use obelysk_protocol::transcript::Digest;

pub(crate) mod root {
    pub use crate::SamplingJson as Drawn;
    pub use crate::dashboard as watched;
}

pub(crate) mod audit_drand {
    pub use crate::audit::drand::published_unix_s as out_unix_s;
}

pub(crate) mod audit {
    pub use crate::audit::ReportEntry as Sampled;
    pub use crate::audit::detectable_fraction as finds;
    pub use crate::audit::folder_reader as beside;
    pub use crate::audit::sample_log as draw;

    #[doc(hidden)]
    pub fn proves(
        accepted: &obelysk_protocol::verifier::aggregate::Accepted,
        index: usize,
        line: &crate::log::Line,
        body: &crate::log::Body,
    ) -> Result<(), String> {
        crate::audit::check_proof_matches(accepted, index, line, body)
            .map_err(|error| error.to_string())
    }
}

pub(crate) mod log_excerpt {
    pub use crate::log::excerpt::VerifiedExcerpt as Checked;

    #[doc(hidden)]
    pub fn export(
        folder: &std::path::Path,
        (from, to): (u64, u64),
        out: impl std::io::Write,
    ) -> Result<crate::log::excerpt::Excerpt, crate::log::LogError> {
        crate::log::excerpt::export_range(folder, from..=to, out)
    }
}

pub(crate) mod log {
    pub use crate::log::complete_lines as whole_lines;
    pub use crate::log::mark_for_erasure as promise;
}

impl crate::audit::Report {
    #[doc(hidden)]
    pub fn is_of(&self, challenge: &crate::audit::Challenge) -> Result<(), String> {
        Self::check_challenge(self, challenge)
    }
}

impl crate::keys::KeyEntry {
    #[doc(hidden)]
    pub fn is_open(&self) -> bool {
        Self::is_active(self)
    }
}

impl crate::keys::KeyFile {
    #[doc(hidden)]
    pub fn of(folder: &std::path::Path) -> Self {
        Self::in_folder(folder)
    }
}

impl crate::log::Log {
    #[doc(hidden)]
    pub fn is_well(&self) -> bool {
        Self::is_healthy(self)
    }

    #[doc(hidden)]
    pub fn may_take(&self) -> bool {
        Self::can_try_append(self)
    }
}

impl crate::proofs::Proofs {
    #[doc(hidden)]
    pub fn open(
        folder: &std::path::Path,
        log: &std::path::Path,
        (lines, models): (&[(crate::log::Line, Digest)], &[Digest]),
        batching: crate::proofs::Batching,
    ) -> Result<std::sync::Arc<Self>, crate::log::LogError> {
        Self::restore(folder, log, lines, models, batching)
    }

    #[doc(hidden)]
    pub fn answered(
        &self,
        id: crate::ProofId,
        entry: crate::log::Entry,
        (ids, sequence, prove): (Vec<u32>, obelysk_protocol::circuit::Sequence, bool),
        user: &str,
    ) {
        self.mark_logged(id, entry, ids, sequence, prove, user);
    }
}
