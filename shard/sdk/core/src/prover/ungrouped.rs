//! Lets a caller choose and read a proof's mode. It changes the openings only with separate trees.

use crate::{Job, Mode, Proof, ProveOptions};

impl ProveOptions {
    /// Sets the proof mode. With joint trees, the default is [`Mode::Aggregated`] (mode 2), and all
    /// modes give proofs of the same size. With separate trees, the default is [`Mode::Forked`]
    /// (mode 1), and mode 2 gives a smaller proof.
    #[must_use]
    pub fn mode(mut self, mode: Mode) -> Self {
        self.mode = Some(mode.into());
        self
    }
}

impl Job<'_> {
    /// Returns the proof mode.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.job.mode().into()
    }
}

impl Proof {
    /// Returns the proof mode.
    #[must_use]
    pub fn mode(&self) -> Mode {
        self.mode.into()
    }
}
