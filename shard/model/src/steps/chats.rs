//! Renders the built-in chats with a model's own template, for calibration. A template's special
//! tokens cause some of the largest values, and no plain text has them.

use crate::chat::{self, ChatTemplate, Message};
use crate::import::{DecoderSpec, TextTokenizer};
use crate::quantise::int16::CALIBRATION_SEQUENCE_TOKENS;
use std::collections::BTreeMap;
use std::path::Path;

/// Chats that each end with an answer. Model ids depend on them, so never edit them.
const CHATS: &str = include_str!("../../data/chats.json");
/// The time that templates see, which must be the same in every registration: 1 January 2026.
const UNIX_TIME_S: u64 = 1_767_225_600;

/// Returns the token ids of each chat that the model's template accepts, which is none without a
/// usable template.
pub(super) fn sequences(
    folder: &Path,
    config: &DecoderSpec,
    tokenizer: &TextTokenizer,
) -> Vec<Vec<u32>> {
    let published = |name| Some((name, std::fs::read(folder.join(name)).ok()?));
    let mut files: BTreeMap<&str, Vec<u8>> =
        chat::FILES.into_iter().filter_map(published).collect();
    let rewritten = tokenizer.rewritten_files();
    let rewritten = rewritten.filter(|(name, _)| chat::FILES.contains(name));
    files.extend(rewritten.map(|(name, bytes)| (name, bytes.to_vec())));
    let Ok(Some(template)) = ChatTemplate::from_files(folder, &files) else {
        return Vec::new();
    };
    let template = template.at_time(UNIX_TIME_S);
    let encode = |chat: &Vec<Message>| {
        let (answer, prompt) = chat.split_last()?;
        let text = template.render(prompt).ok()? + &answer.content;
        let mut ids = tokenizer.encode_plain(&text).ok()?;
        ids.truncate(CALIBRATION_SEQUENCE_TOKENS.min(config.positions));
        let is_readable = ids.iter().all(|&id| (id as usize) < config.vocab);
        (is_readable && !ids.is_empty()).then_some(ids)
    };
    let chats: Vec<Vec<Message>> = serde_json::from_str(CHATS).unwrap_or_default();
    chats.iter().filter_map(encode).collect()
}
