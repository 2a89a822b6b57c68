//! Tells the server what it must know to keep weights secret: which models' proofs would reveal them, and
//! how many proofs hidden weights have left.

use crate::cli::common::home::{Home, name_of};
use obelysk_endpoint::ProofBudget;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::models::published::is_published;
use obelysk_runtime::proving::hidden::{HiddenError, ProofCounter};
use std::sync::Arc;

/// What decides whether a model's weights are a secret.
pub(crate) struct Publicity<'a> {
    pub home: &'a Home,
    /// The models that the operator declares public, by their names or as they are given to `--model`.
    pub declared: Vec<String>,
    /// Whether the server may have API keys. Otherwise its start must not wait for the hub.
    pub may_have_keys: bool,
}

impl Publicity<'_> {
    /// Returns whether the proofs of the model that was opened as `given` would reveal a secret.
    pub(crate) fn is_private(&self, given: &str, model: &ModelFolder) -> bool {
        let is_declared = |name: &String| name == given || *name == name_of(model);
        !model.registered.has_hidden_weights()
            && !self.declared.iter().any(is_declared)
            && !is_published(self.home, model, self.may_have_keys)
    }
}

/// Returns the limit on a model's proofs, if it has hidden weights.
pub(crate) fn proof_budget(model: &ModelFolder) -> Option<ProofBudget> {
    let counter = ProofCounter::for_model(model)?;
    let (path, id) = (model.path.clone(), model.id);
    Some(Arc::new(move || {
        // After `model renew`, the folder counts the proofs of another id than the one that is served.
        let current = ModelFolder::open_any(&path).map_err(|error| error.to_string())?;
        if current.id != id {
            return Err(HiddenError::Another.to_string());
        }
        counter.remaining().map_err(|error| error.to_string())
    }))
}
