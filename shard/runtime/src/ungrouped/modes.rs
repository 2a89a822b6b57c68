//! Chooses a job's mode, which with separate trees decides whether each segment has its own
//! opening. A layer group has one opening in every mode.

use crate::error::RequestError;
use crate::proving::job_bytes::JobSpec;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::Registered;
use std::fmt;

pub(crate) use obelysk_protocol::verifier::ungrouped::check_sequential as check_mode_0;

/// The mode of a job. It cannot be compared, so that code outside this file only passes it on.
#[derive(Clone, Copy)]
pub struct JobMode(Mode);

impl JobMode {
    /// The mode in which `serve` proves hidden weights, because nodes can do that in every format.
    pub const SERVED_HIDDEN: Self = Self(Mode::Forked);

    /// Returns the mode that the caller requested, or else the registration's default.
    #[must_use]
    pub fn choose(requested: Option<Self>, model: &Registered) -> Self {
        requested.unwrap_or(Self(model.default_mode()))
    }

    /// Returns the mode that gives the smallest proofs on nodes.
    #[must_use]
    pub fn smallest_on_nodes(model: &Registered) -> Self {
        // Only registrations with hidden weights have an epoch. Without layer groups, nodes cannot
        // prove their aggregated opening.
        if model.has_hidden_weights() && !model.is_grouped() {
            Self(Mode::Forked)
        } else {
            Self(Mode::Aggregated)
        }
    }

    /// Returns the mode with this number, if there is one.
    #[must_use]
    pub fn from_id(id: u8) -> Option<Self> {
        Mode::from_id(id).map(Self)
    }

    /// Returns the number that stands for the mode in a job's specification.
    #[must_use]
    pub const fn id(self) -> u8 {
        self.0 as u8
    }
}

impl From<Mode> for JobMode {
    fn from(mode: Mode) -> Self {
        Self(mode)
    }
}

impl From<JobMode> for Mode {
    fn from(mode: JobMode) -> Self {
        mode.0
    }
}

impl fmt::Debug for JobMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Returns the mode in which a statement is to be proved.
pub(crate) fn of_spec(spec: &JobSpec) -> Result<Mode, VerifyError> {
    let unknown = || VerifyError::Input(format!("there is no mode {}", spec.mode));
    Mode::from_id(spec.mode).ok_or_else(unknown)
}

/// Estimates the size of a proof in [`JobMode::smallest_on_nodes`] from that in the default mode.
#[must_use]
pub fn smallest_proof_bytes(model: &Registered, default_bytes: u64) -> u64 {
    // The aggregated opening about halves a proof. Shared trees have it by default, and hidden
    // weights cannot use it with separate trees.
    if model.is_joint() || model.has_hidden_weights() {
        default_bytes
    } else {
        default_bytes / 2
    }
}

/// Refuses hidden weights with one opening of all segments. Call this
/// before a proof on nodes is counted.
pub fn check_nodes_can_prove(registered: &Registered, mode: Mode) -> Result<(), RequestError> {
    if registered.has_hidden_weights() && !registered.opens_each(mode) && !registered.is_grouped() {
        return Err(RequestError::AggregatedHidden);
    }
    Ok(())
}

/// Refuses a model that nodes cannot prove in any mode.
pub fn check_provable_on_nodes(registered: &Registered) -> Result<(), RequestError> {
    check_nodes_can_prove(registered, Mode::Forked)
}

/// Returns the security of the aggregated opening, which is no limit if a proof has none.
pub(crate) fn unless_opened_separately(model: &Registered, mode: Mode, bits: f64) -> f64 {
    if model.opens_each(mode) {
        f64::INFINITY
    } else {
        bits
    }
}
