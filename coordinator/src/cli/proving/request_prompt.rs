//! Reads the file of `verify --prompt-from`: the body of an API request.

use super::batch::read_text;
use super::prompts::PromptEncoder;
use crate::cli::common::exit::Failure;
use crate::cli::common::output::Out;
use obelysk_endpoint::Dialect;
use obelysk_node::ModelFolder;
use obelysk_runtime::models::model_files::ModelFiles;
use std::collections::BTreeMap;
use std::path::Path;

/// The token ids of a request's prompt.
pub struct RequestPrompt {
    /// The ids in the current dialect.
    pub ids: Vec<u32>,
    /// The ids in earlier dialects, where they differ.
    pub earlier_ids: BTreeMap<Dialect, Vec<u32>>,
    /// A warning that names the fields that were left out, if any were.
    pub warning: Option<String>,
}

/// Returns the token ids of the request's prompt, from the model's own tokenizer and template.
pub fn read(out: &Out, model: &ModelFolder, file: &Path) -> Result<RequestPrompt, Failure> {
    let files = ModelFiles::of(model);
    let tokenizer = files.tokenizer().map_err(Failure::input)?;
    let encoder = PromptEncoder::new(&files, tokenizer.clone());
    let template = encoder.template().ok().map(|template| &template.content);
    encoder
        .template_warning()
        .into_iter()
        .for_each(|warning| out.note(warning));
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
    Ok(RequestPrompt {
        warning,
        earlier_ids: Dialect::ALL
            .into_iter()
            .filter_map(|dialect| Some((dialect, rebuild(dialect).ok()?)))
            .filter(|(_, other)| *other != ids)
            .collect(),
        ids,
    })
}
