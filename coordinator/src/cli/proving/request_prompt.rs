//! Reads the file of `verify --prompt-from`: the body of an API request.

use super::batch::read_text;
use super::prompts::PromptEncoder;
use crate::cli::common::exit::Failure;
use obelysk_endpoint::Dialect;
use obelysk_node::ModelFolder;
use obelysk_runtime::models::model_files::ModelFiles;
use obelysk_sdk::{WarningCode, Warnings};
use std::path::Path;

/// One way in which a server may have read a request.
pub struct RequestPrompt {
    /// The prompt's token ids.
    pub ids: Vec<u32>,
    /// Warnings about this reading, the template, and fields that were left out.
    pub warnings: Warnings,
}

/// Returns the request's prompt in each dialect that gives another one, newest first. The model's own
/// tokenizer and template build it.
pub fn read(model: &ModelFolder, file: &Path) -> Result<Vec<RequestPrompt>, Failure> {
    let files = ModelFiles::of(model);
    let tokenizer = files.tokenizer().map_err(Failure::input)?;
    let encoder = PromptEncoder::new(&files, tokenizer.clone());
    let template = encoder.template().ok().map(|template| &template.content);
    let mut warnings = Warnings::default();
    warnings.add_all(WarningCode::UNCHECKED_TEMPLATE, encoder.template_warning());
    let body = read_text(file)?;
    let invalid = |error| Failure::input(format!("{}: {error}", file.display()));
    let skipped = obelysk_endpoint::skipped_parameters(body.as_bytes()).map_err(invalid)?;
    let warning = (!skipped.is_empty()).then(|| {
        format!(
            "the prompt was rebuilt without the request's invalid or unsupported fields (`{}`), \
             so it may not be the one that you meant: correct or remove them, or give the \
             --response",
            skipped.join("`, `")
        )
    });
    warnings.add_all(WarningCode::IGNORED_PARAMETER, warning);
    let rebuild = |dialect: Dialect| {
        let body = body.as_bytes();
        let ids = obelysk_endpoint::rebuild_prompt_with(body, &tokenizer, template, dialect)?;
        let mut warnings = warnings.clone();
        warnings.add_all(WarningCode::EARLIER_DIALECT, dialect.warning());
        if let Some(template) = template {
            warnings.append(&obelysk_endpoint::prompt_warnings(
                body, &tokenizer, template, dialect,
            )?);
        }
        Ok(RequestPrompt { ids, warnings })
    };
    let mut prompts: Vec<_> = Dialect::ALL.into_iter().flat_map(rebuild).collect();
    if prompts.is_empty() {
        rebuild(Dialect::Current).map_err(invalid)?;
    }
    prompts.dedup_by(|a, b| a.ids == b.ids);
    Ok(prompts)
}
