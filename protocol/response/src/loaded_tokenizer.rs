//! Retains the tokenizers that verifiers have loaded, because loading one costs more than verifying
//! an agent's step.
//!
//! The process has one cache, so the C API, the SDK and the proxy share it without passing it around.
//! Entries are found by the digest of the authenticated file, so no verdict depends on the cache.

use crate::schema::Vocabulary;
use obelysk_text::detokenizer::Detokenizer;
use obelysk_text::files::{CoveredFiles, FileError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokenizers::Tokenizer;

/// Enough for an agent's chat model, embedder and reranker. Each can take over 100 MB.
const MAX_TOKENIZERS: usize = 3;

/// The most recently used tokenizer comes first.
static CACHE: Mutex<Vec<Arc<LoadedTokenizer>>> = Mutex::new(Vec::new());

/// A parsed `tokenizer.json`, and what is derived from all its tokens.
pub(crate) struct LoadedTokenizer {
    digest: blake3::Hash,
    pub detokenizer: Detokenizer<Tokenizer>,
    vocabulary: Mutex<Option<DecodedVocabulary>>,
}

/// Models that share a tokenizer can differ in their size and their end tokens.
struct DecodedVocabulary {
    size: u32,
    end_tokens: Vec<u32>,
    result: Option<Arc<Vocabulary>>,
}

/// No update leaves a value half changed, so a panic elsewhere spoils nothing.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl LoadedTokenizer {
    /// Returns a model's tokenizer, and parses it unless it is cached.
    pub fn of(files: &CoveredFiles<'_>) -> Result<Arc<Self>, FileError> {
        let digest = files.tokenizer_digest()?;
        let cached = lock(&CACHE).iter().find(|it| it.digest == digest).cloned();
        // The lock is free during parsing, so that other models' verdicts do not wait.
        let loaded = match cached {
            Some(loaded) => loaded,
            None => Arc::new(Self {
                digest,
                detokenizer: Detokenizer::new(files.tokenizer()?),
                vocabulary: Mutex::new(None),
            }),
        };
        let mut cache = lock(&CACHE);
        cache.retain(|it| it.digest != digest);
        cache.insert(0, loaded.clone());
        cache.truncate(MAX_TOKENIZERS);
        Ok(loaded)
    }

    /// Returns the bytes of a model's `size` tokens, or `None` if they do not suit masks.
    pub fn vocabulary(&self, size: u32, end_tokens: &[u32]) -> Option<Arc<Vocabulary>> {
        if let Some(decoded) = &*lock(&self.vocabulary)
            && decoded.size == size
            && decoded.end_tokens == end_tokens
        {
            return decoded.result.clone();
        }
        let result = Vocabulary::new(self.detokenizer.tokenizer(), size, end_tokens).ok();
        *lock(&self.vocabulary) = Some(DecodedVocabulary {
            size,
            end_tokens: end_tokens.to_vec(),
            result: result.clone(),
        });
        result
    }
}
