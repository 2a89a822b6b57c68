//! The trait that a coordinator is started with. It holds the models' registrations, and hands out
//! a [`GroupChecker`] for each job.

use std::sync::Arc;

use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::verifier::registered::Registered;

use super::{CheckError, GroupChecker};
use crate::service::task_jobs::CompressionPlan;

/// A small calibration job that tests whether a machine computes correctly, and how fast. See
/// [`Checker::trial`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trial {
    /// The id of the calibration model.
    pub model: [u8; 32],
    /// The job's specification.
    pub spec: Vec<u8>,
    /// Number of layer groups, at least 1.
    pub groups: u32,
}

/// Knows the models whose jobs a coordinator can verify. Its methods are synchronous and pure, and
/// are called on blocking threads.
pub trait Checker: Send + Sync + 'static {
    /// Returns the checker of a job.
    ///
    /// # Errors
    /// [`CheckError::Spec`] if the specification is malformed, or this coordinator lacks its model.
    /// That is not the fault of any node.
    fn job(&self, spec: &[u8]) -> Result<Box<dyn GroupChecker + '_>, CheckError>;

    /// Returns whether this model is unknown, so that [`Checker::learn`] would allow more jobs to
    /// be verified.
    fn lacks(&self, model: &[u8; 32]) -> bool {
        let _ = model;
        false
    }

    /// Adds a published model, given the canonical bytes of its registration, so that its jobs can
    /// be verified. Returns `false` if the bytes are not this model's registration, or if this
    /// checker does not accept new models.
    fn learn(&self, model: &[u8; 32], registration: &[u8]) -> bool {
        let _ = (model, registration);
        false
    }

    /// Returns the registration of a model that accepts jobs. Without it, the model is not placed
    /// on nodes and cannot generate tokens there.
    fn registration(&self, model: &[u8; 32]) -> Option<Arc<Registered>> {
        let _ = model;
        None
    }

    /// Returns the token sequences that a job proves, so that the hidden states saved during their
    /// generation can serve as its forward results. Returns `None` if the job does not belong to
    /// this model.
    fn public_input(&self, model: &[u8; 32], spec: &[u8]) -> Option<PublicInput> {
        let _ = (model, spec);
        None
    }

    /// Returns the job's ticket, if it has one: the id of the secret masks of a zero-knowledge
    /// proof. All jobs with the same ticket share one challenge, and none of their data is stored
    /// as evidence.
    fn ticket(&self, spec: &[u8]) -> Option<[u8; 32]> {
        let _ = spec;
        None
    }

    /// Returns whether the specification of this model's jobs may contain more than a single node
    /// is allowed to see.
    fn divides(&self, model: &[u8; 32]) -> bool {
        let _ = model;
        false
    }

    /// Returns a job for calibrating new nodes, a different one for each `number`, or `None` if
    /// nodes are not calibrated. Its results can be checked, but [`GroupChecker::plan`] rejects
    /// it, so that clients cannot submit it.
    fn trial(&self, number: u64) -> Option<Trial> {
        let _ = number;
        None
    }

    /// Plans the steps that compress a proof, or wrap a compressed one. This blocks.
    ///
    /// # Errors
    /// The reason why the specification cannot be planned.
    fn plan_compression(&self, _spec: &[u8]) -> Result<CompressionPlan, String> {
        Err("this coordinator's checker cannot compress proofs".to_owned())
    }
}
