//! Reads the file of `verify --prompt-from`: the body of an API request.

use super::batch::read_text;
use super::prompts::PromptEncoder;
use crate::cli::args::VerifyArgs;
use crate::cli::common::exit::Failure;
use obelysk_endpoint::Dialect;
use obelysk_protocol::circuit::Sampling;
use obelysk_protocol::verifier::Verdict;
use obelysk_response::reply::{Request, SeedSource, read_parameters};
use obelysk_runtime::models::model_files::ModelFiles;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_sdk::{WarningCode, Warnings};
use std::path::Path;

/// One way in which a server may have read a request.
pub(crate) struct RequestPrompt {
    /// The prompt's token ids.
    pub ids: Vec<u32>,
    /// Warnings about this reading, the template, and fields that were left out.
    pub warnings: Warnings,
}

/// Returns the request's prompt in each dialect that gives another one, newest first. The model's own
/// tokenizer and template build it.
pub(crate) fn read(model: &ModelFolder, file: &Path) -> Result<Vec<RequestPrompt>, Failure> {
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

/// Returns the request's parameters.
pub(crate) fn parameters(file: &Path) -> Result<Request, Failure> {
    read_parameters(read_text(file)?.as_bytes())
        .map_err(|error| Failure::input(format!("{}: {error}", file.display())))
}

/// Returns the ways in which the selected answer of a valid proof may not be the requested one. It
/// `is_cut_off` unless it ends with an end token.
pub(crate) fn compare(
    request: &Request,
    args: &VerifyArgs,
    verdict: &Verdict,
    is_cut_off: bool,
) -> Warnings {
    let mut warnings = Warnings::default();
    let Some(score) = verdict.scores().get(args.sequence) else {
        return warnings;
    };
    let proved = score.decoding();
    // Other options say which seed passes, unless the request has a single one.
    let has_seed = request.seed_source == SeedSource::Client && request.choices_per_prompt == 1;
    let sampling = request.sampling().map(|requested| Sampling {
        seed: proved
            .sampling()
            .filter(|_| !has_seed)
            .unwrap_or(requested)
            .seed,
        ..requested
    });
    // `--temperature` can state the server's default sampling.
    let is_stated = sampling.is_none() && args.temperature.is_some();
    let difference = request.decoding.sampled(sampling).first_difference(proved);
    let lacks_masks = request.decoding.constraint.is_some() && score.masks().is_empty();
    let disobeyed =
        (difference.filter(|_| !is_stated)).or(lacks_masks.then_some("response_format"));
    let text = |name| format!("the answer does not have the request's `{name}`");
    warnings.add_all(WarningCode::WAIVED_PARAMETER, disobeyed.map(text));

    let has_own_ends = !request.decoding.ends.are_the_models() || request.stops != args.stop;
    let text = "only `--response` shows that the answer follows the request's strict tools, `stop` and \
                end tokens";
    let is_uncompared = request.has_strict_tools || has_own_ends;
    warnings.add_all(
        WarningCode::IGNORED_PARAMETER,
        is_uncompared.then_some(text),
    );

    let tokens = score.tokens().len();
    let limit = args.max_tokens.or(request.max_tokens);
    let is_early = is_cut_off && request.stops.is_empty() && limit != Some(tokens);
    let is_late = limit.is_some_and(|limit| tokens > limit);
    let text = "the answer ends neither at an end token nor at the request's `max_tokens`";
    warnings.add_all(
        WarningCode::EARLY_CUTOFF,
        (is_early || is_late).then_some(text),
    );
    warnings
}
