//! Reads the tokens of a GGUF file and the merges between them, within fixed limits.

use crate::import::ImportError;
use crate::import::error::quote;
use crate::import::gguf::metadata::Metadata;
use std::collections::BTreeMap;

/// Maximum number of tokens, the most that a circuit supports.
const MAX_TOKENS: usize = 1 << 20;
/// Maximum length of a token. Finding merges takes time quadratic in it.
const MAX_TOKEN_BYTES: usize = 2048;
/// Maximum total length of the tokens, which bounds the time for finding merges. It allows 64 bytes
/// per token in a vocabulary of 2^18.
const MAX_VOCABULARY_BYTES: usize = 16 << 20;
/// Maximum number of merges. Gemma's vocabulary, the largest, has 580,000.
const MAX_MERGES: usize = 1 << 21;
/// Maximum total length of merges that are derived from scores.
const MAX_MERGE_BYTES: usize = 32 << 20;
/// Maximum total length of the added tokens, which are compiled into an automaton.
const MAX_ADDED_BYTES: usize = 1 << 20;

/// The role of a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TokenKind {
    /// A token that merges or the byte fallback produce.
    Normal,
    /// A special token, which is hidden when a text is decoded.
    Control,
    /// An added token that is ordinary text.
    UserDefined,
    /// Padding up to the size of the embedding.
    Unused,
}

impl TokenKind {
    fn from_code(code: i32) -> Self {
        match code {
            // 2 is the token for unknown text.
            2 | 3 => Self::Control,
            4 => Self::UserDefined,
            5 => Self::Unused,
            _ => Self::Normal,
        }
    }
}

/// The tokens, by id.
pub(super) struct Vocabulary {
    texts: Vec<String>,
    kinds: Vec<TokenKind>,
    /// Ids by text, without the padding at the end.
    ids: BTreeMap<String, usize>,
}

impl Vocabulary {
    pub(crate) fn read(metadata: &mut Metadata) -> Result<Self, ImportError> {
        let texts = metadata.strings("tokenizer.ggml.tokens")?;
        let texts = texts.ok_or_else(|| metadata.missing("tokenizer.ggml.tokens"))?;
        if texts.len() > MAX_TOKENS || texts.iter().any(|text| text.len() > MAX_TOKEN_BYTES) {
            return Err(metadata.error(format!(
                "has more than {MAX_TOKENS} tokens, or a token of more than {MAX_TOKEN_BYTES} bytes"
            )));
        }
        if texts.iter().map(String::len).sum::<usize>() > MAX_VOCABULARY_BYTES {
            let problem = format!("has more than {MAX_VOCABULARY_BYTES} bytes of tokens");
            return Err(metadata.error(problem));
        }
        let kinds: Vec<TokenKind> = match metadata.integers("tokenizer.ggml.token_type")? {
            Some(codes) => codes.into_iter().map(TokenKind::from_code).collect(),
            None => vec![TokenKind::Normal; texts.len()],
        };
        if kinds.len() != texts.len() {
            return Err(metadata.error("does not have one token type for each token"));
        }
        let last_used = kinds.iter().rposition(|&kind| kind != TokenKind::Unused);
        let used = &texts[..last_used.map_or(0, |id| id + 1)];
        let mut ids = BTreeMap::new();
        for (id, text) in used.iter().enumerate() {
            if ids.insert(text.clone(), id).is_some() {
                return Err(metadata.error(format!("has the token {} twice", quote(text))));
            }
        }
        let vocabulary = Self { texts, kinds, ids };
        let added_lengths = vocabulary.added_ids().map(|id| vocabulary.text(id).len());
        if added_lengths.sum::<usize>() > MAX_ADDED_BYTES {
            let problem = format!("has more than {MAX_ADDED_BYTES} bytes of special tokens");
            return Err(metadata.error(problem));
        }
        Ok(vocabulary)
    }

    /// Returns the number of tokens, including padding.
    pub(crate) fn size(&self) -> usize {
        self.texts.len()
    }

    pub(crate) fn text(&self, id: usize) -> &str {
        &self.texts[id]
    }

    pub(crate) fn kind(&self, id: usize) -> TokenKind {
        self.kinds[id]
    }

    pub(crate) fn id(&self, text: &str) -> Option<usize> {
        self.ids.get(text).copied()
    }

    pub(crate) fn into_ids(self) -> BTreeMap<String, usize> {
        self.ids
    }

    /// Returns the ids of the control and user-defined tokens.
    pub(crate) fn added_ids(&self) -> impl Iterator<Item = usize> {
        let is_added = |kind| matches!(kind, TokenKind::Control | TokenKind::UserDefined);
        (0..self.size()).filter(move |&id| is_added(self.kind(id)))
    }

    /// Takes the id of the token with this role, such as `bos`.
    pub(crate) fn special_id(
        &self,
        metadata: &mut Metadata,
        role: &str,
    ) -> Result<Option<usize>, ImportError> {
        let key = format!("tokenizer.ggml.{role}_token_id");
        match metadata.integer(&key)? {
            Some(id) if id >= self.ids.len() => {
                Err(metadata.error(format!("has a `{key}` of {id}, which is not a token")))
            }
            id => Ok(id),
        }
    }

    /// Takes the merges of a byte-level vocabulary.
    pub(crate) fn stored_merges(
        &self,
        metadata: &mut Metadata,
    ) -> Result<Vec<[String; 2]>, ImportError> {
        let lines = metadata.strings("tokenizer.ggml.merges")?;
        let lines = lines.ok_or_else(|| metadata.missing("tokenizer.ggml.merges"))?;
        if lines.len() > MAX_MERGES {
            return Err(metadata.error(format!("has more than {MAX_MERGES} merges")));
        }
        let is_token = |text: &str| self.ids.contains_key(text);
        let parse = |line: String| match line.split_once(' ') {
            Some((left, right))
                if [left, right, &[left, right].concat()].map(is_token) == [true; 3] =>
            {
                Ok([left.to_owned(), right.to_owned()])
            }
            _ => Err(metadata.error(format!(
                "has the merge {}, which does not join two tokens into a third",
                quote(&line)
            ))),
        };
        lines.into_iter().map(parse).collect()
    }

    /// Derives the merges of a SentencePiece vocabulary, which always joins the two neighbours that
    /// give the token with the highest score.
    pub(crate) fn merges_from_scores(
        &self,
        metadata: &mut Metadata,
    ) -> Result<Vec<[String; 2]>, ImportError> {
        let scores = metadata.numbers("tokenizer.ggml.scores")?;
        let scores = scores.unwrap_or_else(|| vec![0.0; self.size()]);
        if scores.len() != self.size() {
            return Err(metadata.error("does not have one score for each token"));
        }
        let is_normal = |&id: &usize| self.kind(id) == TokenKind::Normal;
        let mut ranked: Vec<usize> = (0..self.size()).filter(is_normal).collect();
        // The sort is stable, so equal scores stay in the order of their ids. Adding zero turns
        // -0.0 into 0.0.
        ranked.sort_by(|&a, &b| (scores[b] + 0.0).total_cmp(&(scores[a] + 0.0)));
        let mut merges = Vec::new();
        let mut bytes = 0;
        for text in ranked.into_iter().map(|id| self.text(id)) {
            for (at, _) in text.char_indices().skip(1) {
                let parts = [&text[..at], &text[at..]];
                if parts.iter().all(|part| self.ids.contains_key(*part)) {
                    merges.push(parts.map(str::to_owned));
                    bytes += text.len();
                }
            }
            if merges.len() > MAX_MERGES || bytes > MAX_MERGE_BYTES {
                return Err(metadata.error("has a vocabulary with too many possible merges"));
            }
        }
        Ok(merges)
    }
}
