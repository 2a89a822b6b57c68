//! Lets the `obelysk` command share its home folder, progress bars and models between this crate
//! and `obelysk-runtime`. These two conversions are no part of the API.

use crate::progress::Reporter;
use crate::{Home, Model};
use obelysk_runtime::host::Host;
use obelysk_runtime::models::home::HomeFolder;
use obelysk_runtime::models::model_folder::ModelFolder;
use std::sync::Arc;

impl Home {
    /// Wraps a home folder, and reports progress to `host`.
    #[doc(hidden)]
    pub fn from_folder(folder: HomeFolder, host: Arc<dyn Host + Send>) -> Self {
        Self {
            reporter: Reporter(host),
            ..Self::new(folder)
        }
    }
}

impl Model {
    /// Returns the folder with its registration.
    #[doc(hidden)]
    pub fn folder(&self) -> &ModelFolder {
        &self.folder
    }
}
