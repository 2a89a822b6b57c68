//! Converts between this crate's types and those of `obelysk-runtime`, for the `obelysk` command.
//! It shares its home folder and models with servers, and starts local nodes, which a library
//! cannot do. These methods are no part of the API.

use crate::progress::Reporter;
use crate::{Home, Model};
use obelysk_runtime::host::Host;
use obelysk_runtime::models::home::HomeFolder;
use obelysk_runtime::models::model_files::ModelFiles;
use obelysk_runtime::models::model_folder::ModelFolder;
#[cfg(feature = "prover")]
use obelysk_runtime::proving::{job_bytes::JobSpec, prove};
use obelysk_runtime::text::texts::TextDecoder;
use std::sync::Arc;

impl Home {
    /// Wraps a home folder, and reports progress to `host`.
    #[doc(hidden)]
    pub fn from_folder(folder: HomeFolder, host: Arc<dyn Host + Send>) -> Self {
        Self {
            folder,
            reporter: Reporter(host),
            prefers_paths: false,
        }
    }
}

impl Model {
    /// Wraps a model that is already open.
    #[doc(hidden)]
    pub fn from_folder(home: &Home, folder: ModelFolder) -> Self {
        home.model(folder)
    }

    /// Returns the folder with its registration.
    #[doc(hidden)]
    pub fn folder(&self) -> &ModelFolder {
        &self.folder
    }

    /// Returns the decoder of this model's token ids.
    #[doc(hidden)]
    pub fn text_decoder(&self) -> &TextDecoder {
        self.text_decoder
            .get_or_init(|| TextDecoder::load(&ModelFiles::of(&self.folder)))
    }
}

#[cfg(feature = "prover")]
impl crate::Job<'_> {
    /// Returns the job's specification, without a permit.
    #[doc(hidden)]
    pub fn spec(&self) -> &JobSpec {
        self.pending.spec()
    }

    /// Runs the job on nodes that `on_nodes` starts. It must verify their proof.
    #[doc(hidden)]
    pub fn run_on_nodes<E: From<crate::Error>>(
        self,
        on_nodes: impl FnOnce(&ModelFolder, &JobSpec) -> Result<prove::ProofWithCost, E>,
    ) -> Result<crate::Proof, E> {
        let model = self.model.folder();
        prove::check_nodes_can_prove(&model.registered, self.mode()).map_err(crate::Error::from)?;
        self.run_with(|_, spec| on_nodes(model, spec))
    }
}
