//! Implements `chain template`, which turns a prompt with slots into the token ids from which a contract builds its
//! questions (`docs/reference/answers.md`, "Templates").

use super::key_list::{KeyListArgs, open_model};
use super::policy::PolicyArgs;
use crate::cli::args::ChatArgs;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use crate::cli::proving::strict::StrictArgs;
use crate::cli::proving::tokenize::is_ordinary;
use clap::Args;
use obelysk_model::import::TextTokenizer;
use obelysk_runtime::models::model_files::ModelFiles;
use obelysk_runtime::text::prompts::PromptEncoder;
use obelysk_sdk::{Constraint, Model};
use obelysk_starknet::Felt;
use obelysk_starknet::command::{Report, felt, parse_arguments};
use obelysk_starknet::release::ANSWERS_ADDRESS;
use obelysk_starknet::submit::compressed::MAX_ANSWERED_TOKENS;
use obelysk_text::tokenizer::Tokenize as _;
use serde::Serialize;
use serde_json::json;

/// How vocabularies spell a single space: byte-level ones, SentencePiece, and any other.
const SPACE_SPELLINGS: [&str; 3] = ["Ġ", "▁", " "];

/// Arguments of `chain template`.
#[derive(Args, Debug)]
pub(crate) struct TemplateArgs {
    /// A registered model's name or folder, or a preset or hf:OWNER/NAME. Its weights are not needed.
    #[arg(long)]
    model: String,
    /// The prompt. The contract fills each slot: `{name}` with a text, and `{#name}` with a number.
    #[arg(long)]
    prompt: String,
    #[command(flatten)]
    chat: ChatArgs,
    /// The texts from which the model chooses, separated by commas. Only their first tokens count.
    #[arg(
        long,
        value_name = "TEXTS",
        value_delimiter = ',',
        allow_hyphen_values = true
    )]
    choices: Vec<String>,
    #[command(flatten)]
    list: KeyListArgs,
    /// Address of the Answers contract.
    #[arg(long, value_name = "HEX", value_parser = felt, default_value = ANSWERS_ADDRESS)]
    answers: Felt,
    #[command(flatten)]
    strict: StrictArgs,
}

/// The ids of `Template` in `protocol/cairo/answers/src/template.cairo`, which describes them.
#[derive(Serialize)]
struct TemplateIds {
    parts: Vec<Vec<u32>>,
    options: Vec<u32>,
    ordinary: Vec<u32>,
    ends: Vec<u32>,
    digits: Vec<u32>,
    space: Vec<u32>,
}

/// A text, cut at its slots.
#[derive(Debug, PartialEq)]
struct SlottedText<'a> {
    /// There is one more than there are slots.
    parts: Vec<&'a str>,
    /// Each with its braces.
    slots: Vec<&'a str>,
}

impl<'a> SlottedText<'a> {
    /// Any other braces, such as those of JSON, stay in their part.
    fn of(text: &'a str) -> Self {
        let (mut parts, mut slots, mut start) = (Vec::new(), Vec::new(), 0);
        for (open, _) in text.match_indices('{') {
            let Some((inside, _)) = text[open + 1..].split_once('}') else {
                break;
            };
            let name = inside.strip_prefix('#').unwrap_or(inside);
            if !name.is_empty() && name.chars().all(|c| c.is_ascii_alphabetic() || c == '_') {
                parts.push(&text[start..open]);
                start = open + inside.len() + 2;
                slots.push(&text[open..start]);
            }
        }
        parts.push(&text[start..]);
        Self { parts, slots }
    }
}

fn is_number(slot: &str) -> bool {
    slot.starts_with("{#")
}

/// Runs `chain template`.
pub(crate) fn report(out: &Out, home: &Home, args: &TemplateArgs) -> Result<Report, Failure> {
    let model = open_model(out, home, &args.model)?;
    if !model.is_decoder() {
        return Err(Failure::input(
            "this model is an encoder, and answers no questions",
        ));
    }
    // Deriving the list takes minutes, so all that can be checked without it comes first.
    let terms = PolicyArgs::greedy(args.strict.clone()).admit_model(out, home, model.folder())?;
    let ids = TemplateIds::new(out, &model, args)?;
    let list = args.list.find(out, &model)?;
    // A list does not count the answer's last token.
    let max_tokens = list.max_tokens().saturating_add(1).min(MAX_ANSWERED_TOKENS);
    let fixed_tokens = ids.parts.concat().len();
    if fixed_tokens >= max_tokens as usize {
        return Err(Failure::input(format!(
            "the prompt has {fixed_tokens} tokens without its slots, but with its answer it may have {max_tokens}: shorten it, or raise --max-tokens"
        )));
    }
    let model_key = list.model_key();
    let text = format!(
        "{:#x} {model_key} {:?} {:?} {:?} {:?} {:?} {:?} {max_tokens}",
        args.answers, ids.parts, ids.options, ids.ordinary, ids.ends, ids.digits, ids.space
    );
    let mut json = json!(ids);
    json["answers"] = json!(args.answers);
    json["model_key"] = json!(model_key.to_string());
    json["max_tokens"] = json!(max_tokens);
    json["calldata"] = json!(parse_arguments(std::slice::from_ref(&text)).map_err(Failure::input)?);
    Ok((terms.up_to(list.max_tokens())).qualify(out, Report { text, json }))
}

impl TemplateIds {
    fn new(out: &Out, model: &Model, args: &TemplateArgs) -> Result<Self, Failure> {
        let files = ModelFiles::of(model.folder());
        let tokenizer = files.tokenizer()?;
        let encoder = PromptEncoder::new(&files, tokenizer.clone());
        let rendered = render(&encoder, args)?;
        (encoder.template_warning()).inspect(|warning| out.note(warning));
        let text = SlottedText::of(&rendered);

        let mut parts = vec![match args.chat.chat {
            true => tokenizer.encode_plain(text.parts[0])?,
            false => tokenizer.encode(text.parts[0])?,
        }];
        // Some tokenizers put a space before a text, which a later part must not get.
        let anchor = tokenizer.encode_plain("0")?;
        for part in &text.parts[1..] {
            parts.push(encoder.encode_continuation(&anchor, part)?);
        }
        warn_of_merges(out, &tokenizer, &text, &parts)?;

        let vocabulary = 0..model.registration().descriptor.vocab();
        let ordinary = Vec::from_iter(vocabulary.filter(|&id| is_ordinary(&tokenizer, id)));
        let find = |spellings: &[&str]| {
            let is_match =
                |&id: &u32| (tokenizer.spelling(id)).is_some_and(|it| spellings.contains(&&*it));
            ordinary.iter().copied().find(is_match)
        };
        let digits: Option<Vec<u32>> = (0..10).map(|digit| find(&[&digit.to_string()])).collect();
        if digits.is_none() && text.slots.iter().any(|slot| is_number(slot)) {
            return Err(Failure::input(
                "the model lacks a token for some digit, so a contract cannot write a number into a slot",
            ));
        }
        let ranges = ordinary.chunk_by(|id, next| id + 1 == *next);
        Ok(Self {
            parts,
            options: first_tokens(out, model, &tokenizer, &args.choices)?,
            ordinary: ranges
                .flat_map(|ids| [ids[0], ids[ids.len() - 1]])
                .collect(),
            ends: model.text_decoder().eos_ids().to_vec(),
            digits: digits.unwrap_or_default(),
            space: Vec::from_iter(find(&SPACE_SPELLINGS)),
        })
    }
}

/// Returns the whole prompt as text, with its slots and the markers of a chat.
fn render(encoder: &PromptEncoder<'_>, args: &TemplateArgs) -> Result<String, Failure> {
    let Some(chat) = args.chat.to_chat() else {
        return Ok(args.prompt.clone());
    };
    let messages = chat.messages(&args.prompt);
    let rendered = encoder.template()?.content.render(&messages)?;
    let given = messages
        .iter()
        .flat_map(|it| SlottedText::of(&it.content).slots);
    if !given.eq(SlottedText::of(&rendered).slots) {
        return Err(Failure::input(
            "the model's chat template drops, repeats or adds a slot: put all slots into --prompt, or write out the chat's markers and remove --chat",
        ));
    }
    Ok(rendered)
}

/// Warns of each slot whose content would usually share a token with its neighbour. A contract only joins ids, so the
/// model would read a split that it has rarely seen.
fn warn_of_merges(
    out: &Out,
    tokenizer: &TextTokenizer,
    text: &SlottedText<'_>,
    parts: &[Vec<u32>],
) -> Result<(), Failure> {
    for (index, slot) in text.slots.iter().enumerate() {
        let sample = if is_number(slot) { "7" } else { "the end." };
        let before = text.parts[index];
        let joined =
            tokenizer.encode_plain(&format!("{before}{sample}{}", text.parts[index + 1]))?;
        for (is_separate, side) in [
            (
                joined.starts_with(&tokenizer.encode_plain(before)?),
                "before",
            ),
            (joined.ends_with(&parts[index + 1]), "after"),
        ] {
            if !is_separate {
                out.warn_on_stderr(&format!(
                    "the content of {slot} would usually share a token with the text {side} it, so the model will read an unusual split: put something else there, such as a line break"
                ));
            }
        }
    }
    Ok(())
}

/// Returns each choice's first token, and says which choices are longer.
fn first_tokens(
    out: &Out,
    model: &Model,
    tokenizer: &TextTokenizer,
    choices: &[String],
) -> Result<Vec<u32>, Failure> {
    let ids = model.first_token_choices(choices)?;
    if !ids.is_empty() {
        // A proof must be able to state them.
        Constraint::tokens(vec![ids.clone()])?;
    }
    for (choice, &id) in choices.iter().zip(&ids) {
        // Such a token could end the answer early, or be invisible in its text.
        if !is_ordinary(tokenizer, id) {
            return Err(Failure::input(format!(
                "the choice {choice:?} begins with a control token: choose plain text"
            )));
        }
        let start = tokenizer.decode(&[id], true)?;
        if start != *choice {
            out.note(&format!(
                "the model chooses {choice:?} by its first token, {start:?}"
            ));
        }
    }
    Ok(ids)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_in_braces_are_slots() {
        let text = SlottedText::of(r#"{a}é{"k": {#the_count}}{}{#}{1}{{b}{"#);
        assert_eq!(text.slots, ["{a}", "{#the_count}", "{b}"]);
        assert_eq!(text.parts, ["", r#"é{"k": "#, "}{}{#}{1}{", "{"]);
    }
}
