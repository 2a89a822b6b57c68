//! Parses a `tokenizer.json`.

pub mod format_v2;

use std::ops::Range;
use tokenizers::{OffsetReferential, OffsetType, Tokenizer};

/// The id of a token of type 1 is the token plus this number, as in a classifier's statement.
pub const SECOND_TYPE_OFFSET: u32 = 1_000_000_000;

/// A token that the tokenizer finds in a text before it splits that into words.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct AddedToken {
    /// Its bytes in the text, which may spell it in another way.
    pub range: Range<usize>,
    /// Its text in the vocabulary.
    pub name: String,
    /// Whether it is a control token, which decoding can skip.
    pub is_special: bool,
}

/// Converts between text and token ids. The methods return `None` if the tokenizer fails.
pub trait Tokenize {
    /// Encodes a text, with the special tokens that the model puts around it if `add_special` is
    /// set.
    fn to_ids(&self, text: &str, add_special: bool) -> Option<Vec<u32>>;

    /// Encodes a classifier's pair of texts, with its special tokens and token types.
    fn pair_to_ids(&self, _text: &str, _text_pair: &str) -> Option<Vec<u32>> {
        None
    }

    /// Decodes token ids. Unknown ids are skipped, and so are special tokens unless `show_special`
    /// is set.
    fn to_text(&self, ids: &[u32], show_special: bool) -> Option<String>;

    /// Returns a token as the vocabulary spells it, such as `Ġthe` or `<0xC3>`, if that is known.
    fn spelling(&self, _id: u32) -> Option<String> {
        None
    }

    /// Returns the added tokens in a text, in order.
    fn added_tokens(&self, _text: &str) -> Vec<AddedToken> {
        Vec::new()
    }
}

impl Tokenize for Tokenizer {
    fn to_ids(&self, text: &str, add_special: bool) -> Option<Vec<u32>> {
        let encoding = self.encode(text, add_special).ok()?;
        Some(encoding.get_ids().to_vec())
    }

    fn pair_to_ids(&self, text: &str, text_pair: &str) -> Option<Vec<u32>> {
        let encoding = self.encode((text, text_pair), true).ok()?;
        let tokens = encoding.get_ids().iter().zip(encoding.get_type_ids());
        tokens
            .map(|(&token, &token_type)| {
                (token < SECOND_TYPE_OFFSET && token_type <= 1)
                    .then(|| token + token_type * SECOND_TYPE_OFFSET)
            })
            .collect()
    }

    fn to_text(&self, ids: &[u32], show_special: bool) -> Option<String> {
        self.decode(ids, !show_special).ok()
    }

    fn spelling(&self, id: u32) -> Option<String> {
        self.id_to_token(id)
    }

    fn added_tokens(&self, text: &str) -> Vec<AddedToken> {
        let vocabulary = self.get_added_vocabulary();
        let pieces = vocabulary.extract_and_normalize(self.get_normalizer(), text);
        let pieces = pieces.get_splits(OffsetReferential::Original, OffsetType::Byte);
        let found = pieces.into_iter().filter_map(|(_, (start, end), tokens)| {
            let id = tokens.as_ref()?.first()?.id;
            let token = vocabulary.get_added_tokens_decoder().get(&id)?;
            Some(AddedToken {
                range: start..end,
                name: token.content.clone(),
                is_special: token.special,
            })
        });
        found.collect()
    }
}

/// Loads a tokenizer with its padding and truncation switched off, because a proof covers exactly
/// the tokens of the text.
///
/// # Errors
/// Fails on unknown components or an unknown format version.
pub fn parse(bytes: &[u8]) -> tokenizers::Result<Tokenizer> {
    let converted = format_v2::convert_to_v1(bytes)?;
    // Parse from a string: that parser is already compiled in the library, whereas the one for
    // bytes would be compiled again in this crate.
    let mut tokenizer: Tokenizer =
        std::str::from_utf8(converted.as_deref().unwrap_or(bytes))?.parse()?;
    tokenizer.with_padding(None);
    tokenizer.with_truncation(None)?;
    Ok(tokenizer)
}
