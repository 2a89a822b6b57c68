//! Reads the file of `verify --prompt-from`: the body of an API request.

use super::batch::read_text;
use super::exit::Failure;
use super::model_files::ModelFiles;
use super::output::Out;
use super::prompts::PromptEncoder;
use obelysk_node::ModelFolder;
use std::path::Path;

/// Returns the token ids of the request's prompt, from the model's own tokenizer and template.
pub fn read(out: &Out, model: &ModelFolder, file: &Path) -> Result<Vec<u32>, Failure> {
    let files = ModelFiles::of(model);
    let tokenizer = files.tokenizer().map_err(Failure::input)?;
    let encoder = PromptEncoder::new(&files, tokenizer.clone());
    let template = encoder.template().ok().map(|template| &template.content);
    encoder
        .template_warning()
        .into_iter()
        .for_each(|warning| out.note(warning));
    obelysk_endpoint::rebuild_prompt(read_text(file)?.as_bytes(), &tokenizer, template)
        .map_err(|error| Failure::input(format!("{}: {error}", file.display())))
}
