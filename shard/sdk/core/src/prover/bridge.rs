//! Lets `obelysk serve` and `obelysk audit` prove logged answers, on nodes that stay between proofs.
//! Nothing here is part of the API.

use crate::{Error, Home, Inference, Job, Model, Proof, Prover};
use obelysk_runtime::host::Host;
use obelysk_runtime::inference::score::MeasuredBatch;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::proving::job;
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
    /// Uses up a proof of hidden weights now. Returns the job with its permit, which
    /// [`Prover::run_permitted`] can run again without using up another.
    #[doc(hidden)]
    pub fn into_permitted(mut self) -> Result<job::Job, Error> {
        self.job.permit(&self.model.folder)?;
        Ok(self.job)
    }
}

impl Prover {
    /// Sends progress and notes to `host` from now on.
    #[doc(hidden)]
    pub fn report_to(&mut self, host: Arc<dyn Host + Send>) {
        self.reporter.0 = host;
    }

    /// Runs the result of [`Job::into_permitted`].
    #[doc(hidden)]
    pub fn run_permitted(
        &mut self,
        model: &Model,
        job: job::Job,
        priority: u8,
    ) -> Result<Proof, Error> {
        let job = Job {
            prover: self,
            model,
            job,
            products: None,
            priority,
            gpus_per_segment: 1,
        };
        job.run()
    }
}
