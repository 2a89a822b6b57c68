//! Describes sets of strings by automata over characters, and reads their JSON spellings.

mod dfa;
mod format;
mod languages;
mod pattern;
mod string;
mod syntax;
mod whole;

pub use languages::{Language, Languages};
pub use string::{StringRule, StringState, StringStep, Utf8, is_ordinary};
pub use whole::TextRule;
