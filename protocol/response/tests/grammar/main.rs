//! Tests grammar 2. Stored proofs depend on its masks, so they must never change.

mod expressions;
mod keywords;
mod limits;
mod masks;
mod scalars;
mod texts;

use obelysk_response::grammar::{Cursor, Expression, Grammar, GrammarError, TokenTrie};
use serde_json::Value;
use std::sync::{Arc, LazyLock};

/// The tokens after the single bytes.
const END: u32 = 256;
const SPECIAL: u32 = 257;

static BYTES: LazyLock<Arc<TokenTrie>> = LazyLock::new(|| TokenTrie::new(&byte_tokens(), &[END]));

fn byte_tokens() -> Vec<Vec<u8>> {
    let bytes = (0..=255).map(|byte| vec![byte]);
    bytes.chain([Vec::new(), Vec::new()]).collect()
}

fn compile(schema: &Value) -> Result<Arc<Grammar>, GrammarError> {
    Grammar::compile(&Expression::Json(schema.clone()))
}

fn cursor(grammar: &Arc<Grammar>) -> Cursor {
    Cursor::new(grammar.clone(), BYTES.clone()).unwrap()
}

/// Returns whether a cursor can read a text, and whether that is then complete.
fn outcome(grammar: &Arc<Grammar>, text: impl AsRef<[u8]>) -> Option<bool> {
    let mut cursor = cursor(grammar);
    match cursor.read(text.as_ref()) {
        Err(GrammarError::Violated) => None,
        result => result.map(|()| Some(cursor.is_complete())).unwrap(),
    }
}

fn accepts(grammar: &Arc<Grammar>, text: impl AsRef<[u8]>) -> bool {
    outcome(grammar, text) == Some(true)
}

/// A seeded xorshift generator.
struct Random(u64);

impl Random {
    fn below(&mut self, count: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        ((self.0 >> 16) % count as u64) as usize
    }

    fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())].clone()
    }

    /// Joins up to `max` pieces.
    fn text(&mut self, pieces: &[&str], max: usize) -> String {
        (0..self.below(max + 1))
            .map(|_| self.pick(pieces))
            .collect()
    }
}
