//! Says what becomes of a decoder's settings of generation, at registration and in `model show`.

use super::model_files::ModelFiles;
use super::model_folder::ModelFolder;
use obelysk_model::import::generation::{GenerationSettings, Treatment};
use obelysk_protocol::circuit::descriptor::Descriptor;
use serde::Serialize;

/// The settings that a model suppresses tokens by, and those that apply only on request or never.
/// Each is a name and a value, as in `top_p 0.9`.
#[derive(Debug, Default, Serialize)]
#[non_exhaustive]
pub struct GenerationNotes {
    /// The tokens that the registered model never generates.
    pub suppressed_tokens: Vec<u32>,
    /// The sampling that its publisher recommends.
    pub sampling: Vec<String>,
    /// The penalties that its publisher recommends.
    pub penalties: Vec<String>,
    /// Its publisher's limit on an answer.
    pub length: Vec<String>,
    /// The settings that nothing applies.
    pub not_applied: Vec<String>,
}

impl GenerationNotes {
    /// Compares a model's settings with what its descriptor obeys.
    #[must_use]
    pub fn new(settings: &GenerationSettings, descriptor: &Descriptor) -> Self {
        if !descriptor.generates() {
            return Self::default();
        }
        let int16 = descriptor.int16();
        let suppressed_tokens = int16.map_or(Vec::new(), |model| model.suppressed_tokens());
        let mut not_applied = settings.named(Treatment::Unsupported);
        let wanted = settings.suppressed_tokens(descriptor.vocab() as usize);
        if suppressed_tokens.is_empty() && !wanted.is_empty() {
            not_applied.push(
                "suppressed tokens, which need a new registration with int16 weights".to_owned(),
            );
        }
        Self {
            suppressed_tokens,
            sampling: settings.named(Treatment::Sampling),
            penalties: settings.named(Treatment::Penalty),
            length: settings.named(Treatment::Length),
            not_applied,
        }
    }

    /// Reads the settings that a model's id covers. Those of a damaged or missing file are left out.
    #[must_use]
    pub fn of(model: &ModelFolder) -> Self {
        let settings = ModelFiles::of(model).generation_settings();
        Self::new(&settings.unwrap_or_default(), &model.registered.descriptor)
    }

    /// Returns a label and a sentence for each kind of setting that changes the choice of tokens.
    #[must_use]
    pub fn lines(&self) -> Vec<(&'static str, String)> {
        let mut lines = Vec::new();
        if !self.suppressed_tokens.is_empty() {
            let count = self.suppressed_tokens.len();
            let text = format!("{count} of the model's tokens can never be generated");
            lines.push(("suppressed", text));
        }
        // `--default-sampling` is for requests without a temperature, so it needs the model to have one.
        let by_default = match self.sampling.is_empty() {
            true => "",
            false => ", or with `serve --default-sampling model`",
        };
        for (label, settings) in [("sampling", &self.sampling), ("penalties", &self.penalties)] {
            if !settings.is_empty() {
                let settings = settings.join(", ");
                let text =
                    format!("the model recommends {settings}: applied only on request{by_default}");
                lines.push((label, text));
            }
        }
        if !self.not_applied.is_empty() {
            let settings = self.not_applied.join("; ");
            let text = format!("these settings of the model are not applied: {settings}");
            lines.push(("other settings", text));
        }
        lines
    }
}
