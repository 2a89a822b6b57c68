//! Reads the file of `verify --prompt-from`: the body of an API request.

use super::batch::read_text;
use super::prompts::PromptEncoder;
use crate::cli::common::exit::Failure;
use obelysk_endpoint::Dialect;
use obelysk_node::ModelFolder;
use obelysk_runtime::models::model_files::ModelFiles;
use obelysk_sdk::{WarningCode, Warnings};
use std::collections::BTreeMap;
use std::path::Path;

/// The token ids of a request's prompt.
pub struct RequestPrompt {
    /// The ids in the current dialect.
    pub ids: Vec<u32>,
    /// The ids in earlier dialects, where they differ.
    pub earlier_ids: BTreeMap<Dialect, Vec<u32>>,
    /// Warnings about the template, and about fields that were left out.
    pub warnings: Warnings,
}

/// Returns the token ids of the request's prompt, from the model's own tokenizer and template.
pub fn read(model: &ModelFolder, file: &Path) -> Result<RequestPrompt, Failure> {
    let files = ModelFiles::of(model);
    let tokenizer = files.tokenizer().map_err(Failure::input)?;
    let encoder = PromptEncoder::new(&files, tokenizer.clone());
    let template = encoder.template().ok().map(|template| &template.content);
    let mut warnings = Warnings::default();
    warnings.add_all(WarningCode::UNCHECKED_TEMPLATE, encoder.template_warning());
    let body = read_text(file)?;
    let rebuild = |dialect| {
        obelysk_endpoint::rebuild_prompt_with(body.as_bytes(), &tokenizer, template, dialect)
    };
    let invalid = |error| Failure::input(format!("{}: {error}", file.display()));
    let ids = rebuild(Dialect::Current).map_err(invalid)?;
    let skipped = obelysk_endpoint::skipped_parameters(body.as_bytes()).map_err(invalid)?;
    let warning = (!skipped.is_empty()).then(|| {
        format!(
            "the prompt was rebuilt without the request's invalid or unsupported fields (`{}`), \
             so it may not be the one that you meant: correct or remove them",
            skipped.join("`, `")
        )
    });
    warnings.add_all(WarningCode::IGNORED_PARAMETER, warning);
    if let Some(template) = template {
        let found = obelysk_endpoint::prompt_warnings(body.as_bytes(), &tokenizer, template);
        warnings.append(&found.map_err(invalid)?);
    }
    Ok(RequestPrompt {
        warnings,
        earlier_ids: Dialect::ALL
            .into_iter()
            .filter_map(|dialect| Some((dialect, rebuild(dialect).ok()?)))
            .filter(|(_, other)| *other != ids)
            .collect(),
        ids,
    })
}
