//! Lets `obelysk serve` and `obelysk audit` prove logged answers, on nodes that stay between proofs.
//! Nothing here is part of the API.

use crate::{Error, Home, Inference, Job, Model, Proof, Prover};
use obelysk_runtime::host::Host;
use obelysk_runtime::inference::score::MeasuredBatch;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::proving::job_bytes::JobSpec;
use obelysk_runtime::proving::nodes::Nodes;
use std::sync::Arc;

impl Home {
    /// Wraps a model that is already open.
    #[doc(hidden)]
    #[must_use]
    pub fn model_of(&self, folder: ModelFolder) -> Model {
        self.model(folder)
    }

    /// Returns a prover whose jobs all go to these nodes.
    #[doc(hidden)]
    pub fn prover_on(&self, nodes: Arc<dyn Nodes>) -> Result<Prover, Error> {
        let mut prover = self.prover(crate::DeviceChoice::Cpu)?;
        prover.running_nodes = Some(nodes);
        Ok(prover.retain_products(false))
    }
}

impl Inference {
    /// Wraps tokens with the lists that their proof states. The result has no texts.
    #[doc(hidden)]
    #[must_use]
    pub fn from_measured(model: &Model, measured: MeasuredBatch) -> Self {
        Self::without_texts(model, measured)
    }
}

impl Job<'_> {
    /// Uses up a proof of hidden weights now. Returns the specification with its permit, which
    /// [`Prover::prove_spec`] can submit again without using up another.
    #[doc(hidden)]
    pub fn into_permitted_spec(self) -> Result<JobSpec, Error> {
        self.permitted_spec()
    }
}

impl Prover {
    /// Sends progress and notes to `host` from now on.
    #[doc(hidden)]
    pub fn report_to(&mut self, host: Arc<dyn Host + Send>) {
        self.reporter.0 = host;
    }

    /// Proves the result of [`Job::into_permitted_spec`] on nodes, and verifies the proof.
    #[doc(hidden)]
    pub fn prove_spec(
        &mut self,
        model: &Model,
        spec: &JobSpec,
        priority: u8,
    ) -> Result<Proof, Error> {
        self.run(
            model,
            &model.folder,
            super::job::Work::Whole(spec),
            priority,
            1,
        )
    }
}
