//! Runs the items of a model without layer groups. Its job has one group, whose prove item makes the
//! whole proof as one process does. The other two items compute nothing.

use super::errors::{engine_error, job_error};
use super::groups::{GroupItem, relay_progress};
use obelysk_net::engine::{EngineError, GroupWork};
use obelysk_protocol::transcript::HashSuite;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::seed::open_statement;
use obelysk_protocol::verifier::{self, VerifyOptions};
use obelysk_runtime::proving::hidden::GroupPermit;
use obelysk_shard::job::Backend;
use obelysk_shard::local::{self, Progress};

impl<S: HashSuite, B: Backend> GroupItem<'_, S, B> {
    /// Runs the item, and returns its result.
    pub(super) fn run_ungrouped(
        &self,
        work: GroupWork,
        progress: &dyn Fn(u32),
    ) -> Result<Vec<u8>, EngineError> {
        if work != GroupWork::Prove {
            return Ok(Vec::new());
        }
        let mode = Mode::from_id(self.spec.mode)
            .ok_or_else(|| EngineError::Malformed("the job has an unknown mode".to_owned()))?;
        let Self { engine, model, .. } = *self;
        engine.fit_caches(model, &self.input, None);
        relay_progress(self.group.segments().len(), progress, &|on_span| {
            let on_segment = |_, _, _| on_span(1);
            if let Some(permit) = &self.permit {
                return self.prove_hidden(permit, mode, &on_segment);
            }
            let proved =
                local::prove_with_mode(engine.backend(), model, &self.input, mode, &on_segment);
            Ok(proved.map_err(job_error)?.0.write())
        })
    }

    /// Two proofs under one permit share their pads, and with different challenges they would reveal
    /// weights. So a proof leaves this node only if it is valid, and has the permit's only seed.
    fn prove_hidden(
        &self,
        permit: &GroupPermit,
        mode: Mode,
        progress: &Progress<'_>,
    ) -> Result<Vec<u8>, EngineError> {
        let registered = &self.model.registered;
        let masking = permit.masking(&*self.engine.hidden_backend, registered, &*self.model.model);
        let (proof, _) =
            local::prove_with_masking::<S, B>(&masking, &self.input, mode as u8, progress)
                .map_err(job_error)?;
        let bytes = proof.write();
        let options = VerifyOptions::any_statement()
            .any_masks(true)
            .any_decoding(true)
            .hidden_text(true);
        let withheld =
            || EngineError::Internal("the proof is invalid, so it was withheld".to_owned());
        verifier::verify(registered, &bytes, &options).map_err(|_| withheld())?;
        let (_, _, seed) =
            open_statement::<S>(registered, &proof.header).map_err(|_| withheld())?;
        permit.bind_seed(&seed).map_err(engine_error)?;
        Ok(bytes)
    }
}
