//! Builds a `tokenizer.json` for the checkpoints that have only BERT's `vocab.txt`.

use super::class::TokenizerClass;
use super::special::read_object;
use crate::chat::CONFIG_FILE;
use crate::{ImportError, read_file};
use serde_json::json;
use std::collections::BTreeMap;
use std::path::Path;

/// Returns a file with only the vocabulary. The tokenizer's class adds its pipeline later.
pub(super) fn tokenizer_file(folder: &Path) -> Result<Vec<u8>, ImportError> {
    let path = folder.join("vocab.txt");
    let config = |name| read_object(&folder.join(name));
    if !path.is_file()
        || TokenizerClass::select(&config("config.json")?, &config(CONFIG_FILE)?)
            != TokenizerClass::Bert
    {
        return Err(ImportError::NoTokenizer(folder.to_owned()));
    }
    let text = String::from_utf8(read_file(&path)?)
        .map_err(|_| ImportError::Tokenizer("vocab.txt is not UTF-8".to_owned()))?;
    let vocab: BTreeMap<&str, u32> = text.lines().zip(0..).collect();
    let file = json!({
        "version": "1.0",
        "added_tokens": [],
        "decoder": { "type": "WordPiece", "prefix": "##", "cleanup": true },
        "model": {
            "type": "WordPiece", "unk_token": "[UNK]", "continuing_subword_prefix": "##",
            "max_input_chars_per_word": 100, "vocab": vocab,
        },
    });
    Ok(file.to_string().into_bytes())
}
