//! `obelysk tokenize`: prints the token ids of prompts and chats. It uses the tokenizer of a
//! registered model, or that of a published checkpoint in the form that registration would store. It
//! also converts between a text and the ids that a contract takes as evidence.

use super::batch::{self, Batch, InvalidLineArgs, RequestInput};
use super::prompts::{PromptEncoder, note_ignored};
use crate::cli::args::ChatArgs;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, plural};
use crate::cli::model::register::{self, LocalSource};
use clap::{ArgGroup, Args};
use obelysk_model::import::TextTokenizer;
use obelysk_model::manifest::write_generation_files;
use obelysk_runtime::models::manifest::{self, MANIFEST_FILE};
use obelysk_runtime::models::model_files::{ModelFiles, TOKENIZER_FILE};
use obelysk_runtime::models::model_folder::REGISTERED_FILE;
use obelysk_text::tokenizer::Tokenize as _;
use std::path::{Path, PathBuf};

/// Arguments of `tokenize`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("input").required(true).args(["prompt", "batch", "evidence", "ids"])))]
pub(crate) struct TokenizeArgs {
    /// A registered model's name or folder, a folder with the tokenizer files of a published
    /// checkpoint, a GGUF or ONNX file, or a preset or hf:OWNER/NAME, which is registered on first
    /// use.
    #[arg(long)]
    model: String,
    /// The text to tokenize.
    #[arg(long)]
    prompt: Option<String>,
    /// File of requests to tokenize, in the same format as for `prove --batch`.
    #[arg(long, value_name = "FILE")]
    batch: Option<PathBuf>,
    #[command(flatten)]
    invalid_lines: InvalidLineArgs,
    /// A text for a slot of `chain template`. Prints only the list of its ids, as `chain invoke` takes it.
    #[arg(
        long,
        value_name = "TEXT",
        conflicts_with = "chat",
        allow_hyphen_values = true
    )]
    evidence: Option<String>,
    /// Token ids to decode, such as "[504, 87]" or 504,87. Also says whether they are the usual split of their text.
    #[arg(long, conflicts_with = "chat")]
    ids: Option<String>,
    #[command(flatten)]
    chat: ChatArgs,
}

/// Runs `tokenize`.
pub(crate) fn run(out: &Out, home: &Home, args: &TokenizeArgs) -> Result<(), Failure> {
    let path = Path::new(&args.model);
    let is_registered = home.names().contains(&args.model) || path.join(REGISTERED_FILE).is_file();
    let model_file = if is_registered {
        None
    } else {
        LocalSource::open_if_unpacked(out, home, &args.model)?
    };
    let folder = model_file.as_ref().map_or(path, LocalSource::folder);
    let staging = tempfile::tempdir()?;
    let has = |name: &str| folder.join(name).is_file();
    let files = if !is_registered && (has(TOKENIZER_FILE) || has("vocab.txt")) {
        stage_tokenizer_files(folder, staging.path())?
    } else {
        ModelFiles::of(&register::open(out, home, &args.model)?)
    };
    let tokenizer = files.tokenizer()?;
    if let Some(text) = &args.evidence {
        return print_evidence(out, &tokenizer, text);
    }
    if let Some(ids) = &args.ids {
        return print_decoded(out, &tokenizer, &parse_ids(ids)?);
    }
    let prompt_encoder = PromptEncoder::new(&files, tokenizer.clone());
    let chat = args.chat.to_chat();
    let mut line_numbers = Vec::new();
    let mut sequences = Vec::new();
    let mut skipped_lines = Vec::new();
    if let Some(prompt) = &args.prompt {
        sequences.push(prompt_encoder.encode_prompt(prompt, chat)?);
        line_numbers.push(1);
    }
    let batch = args.batch.as_deref().map_or_else(
        || Ok(Batch::default()),
        |path| batch::read(out, path, batch::MAX_REQUESTS),
    )?;
    for (line, request) in batch.requests {
        let ids = request
            .map_err(Failure::input)
            .and_then(|request| match request.input {
                RequestInput::Text(text) => Ok(prompt_encoder.encode_prompt(&text, chat)?),
                RequestInput::Messages(messages) => {
                    Ok(prompt_encoder.encode_conversation(&messages)?)
                }
                RequestInput::Ids(ids) => Ok(ids),
            });
        match ids {
            Ok(ids) => {
                sequences.push(ids);
                line_numbers.push(line);
            }
            Err(failure) => skipped_lines.push(batch.numbering.invalid(line, failure.error)),
        }
    }
    prompt_encoder
        .template_warning()
        .into_iter()
        .for_each(|warning| out.note(warning));
    note_ignored(out, &batch.ignored);
    args.invalid_lines
        .report(out, &skipped_lines, sequences.len())?;
    let texts = sequences
        .iter()
        .map(|ids| tokenizer.decode(ids, true))
        .collect::<Result<Vec<_>, _>>()?;
    out.json(&serde_json::json!({ "ids": sequences, "texts": texts, "lines": line_numbers, "refused": skipped_lines }));
    for (ids, text) in sequences.iter().zip(&texts) {
        out.field("text", format_args!("{text:?}"));
        out.field(
            "ids",
            format_args!("{ids:?} ({})", plural(ids.len(), "token")),
        );
    }
    Ok(())
}

/// Returns whether an id stands for plain text. A special token or a tag such as `<think>` could end a message or begin
/// one, and an id without a token is invisible in the decoded text.
pub(crate) fn is_ordinary(tokenizer: &TextTokenizer, id: u32) -> bool {
    tokenizer.spelling(id).is_some_and(|spelling| {
        let mut added = tokenizer.added_tokens(&spelling).into_iter();
        !added.any(|token| token.is_special || token.name.starts_with(['<', '[']))
    })
}

fn print_evidence(out: &Out, tokenizer: &TextTokenizer, text: &str) -> Result<(), Failure> {
    let ids = tokenizer.encode_plain(text)?;
    if let Some(&id) = ids.iter().find(|&&id| !is_ordinary(tokenizer, id)) {
        return Err(Failure::input(format!(
            "the text has the control token {:?}, which a contract would refuse: remove it",
            tokenizer.spelling(id).unwrap_or_default()
        )));
    }
    out.json(&serde_json::json!({ "ids": [&ids], "texts": [tokenizer.decode(&ids, true)?] }));
    out.line(format_args!("{ids:?}"));
    Ok(())
}

/// Parses ids in decimal, or in hexadecimal as contracts return them.
fn parse_ids(text: &str) -> Result<Vec<u32>, Failure> {
    let words = text.split(|c: char| c.is_whitespace() || "[],".contains(c));
    let parse = |word: &str| {
        let id = (word.strip_prefix("0x"))
            .map_or_else(|| word.parse(), |digits| u32::from_str_radix(digits, 16));
        id.map_err(|_| Failure::input(format!("{word} is not a token id: write --ids like 504,87")))
    };
    words.filter(|word| !word.is_empty()).map(parse).collect()
}

/// Another split of the same text can change a model's answer, so the party that chose it had a further attempt.
fn print_decoded(out: &Out, tokenizer: &TextTokenizer, ids: &[u32]) -> Result<(), Failure> {
    let text = tokenizer.decode(ids, true)?;
    let usual_ids = tokenizer.encode_plain(&text)?;
    let is_usual = usual_ids == ids;
    let control_ids = Vec::from_iter(ids.iter().filter(|&&id| !is_ordinary(tokenizer, id)));
    out.json(&serde_json::json!({
        "ids": [ids], "texts": [&text], "usual": is_usual, "usual_ids": usual_ids, "control_ids": control_ids,
    }));
    out.field("text", format_args!("{text:?}"));
    match is_usual {
        true => out.field("split", "usual"),
        false => out.field(
            "split",
            format_args!("unusual; the tokenizer gives {usual_ids:?}"),
        ),
    }
    if !control_ids.is_empty() {
        out.field("not plain text", format_args!("{control_ids:?}"));
    }
    Ok(())
}

/// Copies a published checkpoint's tokenizer files to `dest` in the same way as registration, so
/// that the same code can read them.
fn stage_tokenizer_files(source: &Path, dest: &Path) -> Result<ModelFiles, Failure> {
    write_generation_files(source, dest, &TextTokenizer::published(source)?)?;
    let manifest = manifest::for_integer_model(dest)?;
    std::fs::write(dest.join(MANIFEST_FILE), &manifest)?;
    Ok(ModelFiles::at(dest, blake3::hash(&manifest).into()))
}
