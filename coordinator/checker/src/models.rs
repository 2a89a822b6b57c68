//! Answers a coordinator's questions about models, and gives it each job's checker.

use std::sync::{Arc, PoisonError};

use obelysk_net::engine::{CheckError, Checker, GroupChecker, Trial};
use obelysk_net::service::task_jobs::CompressionPlan;
use obelysk_node::calibration;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::transcript::HashSuite;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_runtime::proving::job_bytes::{JobSpec, Permit};
use obelysk_shard::job::Backend;

use crate::ProofChecker;
use crate::groups::GroupJob;
use crate::ungrouped::UngroupedJob;

impl<S: HashSuite, B: Backend + 'static> Checker for ProofChecker<S, B> {
    fn plan_compression(&self, spec: &[u8]) -> Result<CompressionPlan, String> {
        obelysk_runtime::compression::plan::plan(spec)
    }

    fn job(&self, spec: &[u8]) -> Result<Box<dyn GroupChecker + '_>, CheckError> {
        let job = self.decode_job(spec)?;
        Ok(if job.model.is_grouped() {
            Box::new(GroupJob::new(self, job))
        } else {
            Box::new(UngroupedJob::<S>::new(job))
        })
    }

    fn lacks(&self, model: &[u8; 32]) -> bool {
        !self.models().contains_key(model)
    }

    fn learn(&self, model: &[u8; 32], registration: &[u8]) -> bool {
        let matches_id = |registered: &Registered| {
            registered.suite() == S::ID && registered.model_id::<S>() == *model
        };
        let Some(registered) = Registered::read(registration).ok().filter(matches_id) else {
            return false;
        };
        self.models
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .entry(*model)
            .or_insert_with(|| Arc::new(registered));
        true
    }

    fn registration(&self, model: &[u8; 32]) -> Option<Arc<Registered>> {
        self.models()
            .get(model)
            .filter(|_| self.calibration_model != Some(*model))
            .cloned()
    }

    fn public_input(&self, model: &[u8; 32], spec: &[u8]) -> Option<PublicInput> {
        self.decode_job(spec)
            .ok()
            .filter(|job| job.spec.model == *model)
            .map(|job| job.spec.input())
    }

    fn ticket(&self, spec: &[u8]) -> Option<[u8; 32]> {
        JobSpec::decode(spec)
            .ok()?
            .permit
            .as_ref()
            .map(Permit::ticket)
    }

    /// Returns whether a job's specification may have to be divided, so that each node sees only
    /// its group's share. That is so for a model with hidden weights. Also returns `true` for a
    /// model that is not known yet, as happens on a leader that has just started.
    fn divides(&self, model: &[u8; 32]) -> bool {
        self.models()
            .get(model)
            .is_none_or(|model| model.has_hidden_weights())
    }

    /// Returns a job for calibrating a new node, a different one for each `number`.
    fn trial(&self, number: u64) -> Option<Trial> {
        let model = self.calibration_model?;
        let groups = self.models().get(&model)?.groups().count();
        let spec = calibration::spec(model, number).encode();
        Some(Trial {
            model,
            spec,
            groups: u32::try_from(groups).ok()?,
        })
    }
}
