//! Defines a proof and the options for making one.

use crate::internal::hidden_text;
use crate::internal::home::write_atomic;
use crate::internal::job_bytes::JobSpec;
use crate::internal::prove::ProofWithCost;
use crate::{DeviceChoice, Error, HiddenParts, Mode, TextOpening};
use std::path::Path;
use std::time::Duration;

const DEFAULT_PRIORITY: u8 = 5;
const MAX_PRIORITY: u8 = 9;

/// Options for proving. The defaults are those of `obelysk prove`.
#[derive(Clone, Debug)]
pub struct ProveOptions {
    /// The proof mode, or `None` for the default of the registration.
    pub(crate) mode: Option<Mode>,
    /// The parts of the text that the proof hides, if any.
    pub(crate) hide: Option<HiddenParts>,
    pub(crate) device: DeviceChoice,
    pub(crate) priority: u8,
}

impl Default for ProveOptions {
    fn default() -> Self {
        Self {
            mode: None,
            hide: None,
            device: DeviceChoice::Cpu,
            priority: DEFAULT_PRIORITY,
        }
    }
}

impl ProveOptions {
    /// Sets the proof mode. With joint trees, the default is [`Mode::Aggregated`] (mode 2), and all
    /// modes give proofs of the same size. With separate trees, the default is [`Mode::Forked`]
    /// (mode 1), and mode 2 gives a smaller proof.
    #[must_use]
    pub fn mode(mut self, mode: Mode) -> Self {
        self.mode = Some(mode);
        self
    }

    /// Hides the prompt, the completion or both; [`Proof::opening`] reveals them. Requires hidden
    /// weights.
    #[must_use]
    pub fn hide(mut self, parts: HiddenParts) -> Self {
        self.hide = Some(parts).filter(|parts| parts.prompt || parts.completion);
        self
    }

    /// Selects the GPUs for a proof in this process. If one fails while proving, the CPU takes
    /// over. A cluster ignores this option.
    #[must_use]
    pub fn device(mut self, device: DeviceChoice) -> Self {
        self.device = device;
        self
    }

    /// Sets the job's priority on a cluster, from 0 to 9. The default is 5, and larger values count
    /// as 9.
    #[must_use]
    pub fn priority(mut self, priority: u8) -> Self {
        self.priority = priority.min(MAX_PRIORITY);
        self
    }
}

/// A proof that has passed verification.
#[derive(Clone)]
pub struct Proof {
    /// The proof's bytes and the cost of making it.
    proved: ProofWithCost,
    opening: Option<TextOpening>,
}

impl std::fmt::Debug for Proof {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Proof")
            .field("bytes", &self.bytes().len())
            .finish_non_exhaustive()
    }
}

impl Proof {
    pub(crate) fn new(result: ProofWithCost, spec: &JobSpec) -> Self {
        Self {
            proved: result,
            opening: spec.text().cloned(),
        }
    }

    /// Returns the bytes of the proof, as `obelysk prove` writes them.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.proved.proof
    }

    /// Returns the hidden text, if the proof hides any. Anyone who has it can read that text.
    #[must_use]
    pub fn opening(&self) -> Option<&TextOpening> {
        self.opening.as_ref()
    }

    /// Returns the wall-clock time of proving, without loading the weights.
    #[must_use]
    pub fn proving_time(&self) -> Duration {
        Duration::from_secs_f64(self.proved.seconds)
    }

    /// Writes the proof to a file atomically. If it hides text, the opening goes to a private file
    /// next to it, with `.opening` appended to the name.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub fn save(&self, path: impl AsRef<Path>) -> Result<(), Error> {
        if let Some(opening) = &self.opening {
            hidden_text::write(path.as_ref(), opening)?;
        }
        write_atomic(path.as_ref(), self.bytes())
    }
}

impl AsRef<[u8]> for Proof {
    fn as_ref(&self) -> &[u8] {
        self.bytes()
    }
}
