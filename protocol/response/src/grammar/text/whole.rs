//! Compiles the rule of a plain text, which is a list of choices or a regular expression.

use super::StringRule;
use super::dfa::Dfa;
use super::pattern;
use super::syntax::Scope;
use crate::grammar::budget::Budget;
use crate::grammar::rules::Count;
use crate::grammar::{GrammarError, Result};
use serde::{Deserialize, Serialize};

/// Matches the characters that `str::trim_start` removes. They are listed, so that no mask depends
/// on Unicode tables.
const WHITE_SPACE: &str = r"[\t-\r \x85\xa0\u1680\u2000-\u200a\u2028\u2029\u202f\u205f\u3000]";

/// A set of texts without quotes or escapes, in the form that the log stores.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TextRule {
    /// Exactly these texts, which ascend.
    Choices(Vec<String>),
    /// The texts that this pattern matches from their first character to their last.
    Regex(String),
}

impl TextRule {
    /// Returns the error that refuses this rule.
    pub const fn refusal(&self, problem: &'static str) -> GrammarError {
        match self {
            Self::Choices(_) => GrammarError::Choices(problem),
            Self::Regex(_) => GrammarError::Regex(problem),
        }
    }

    /// Compiles the rule. If tags are `reserved` for other parts of the reply, no text begins with
    /// one of them or with white space.
    pub(in crate::grammar) fn compile(
        &self,
        reserved: &[&str],
        budget: &mut Budget,
    ) -> Result<StringRule> {
        let rule = self.automaton(reserved, budget).and_then(|dfa| {
            StringRule::of_automaton(dfa.into(), false, Count::default(), false, budget)
        });
        match rule {
            Err(GrammarError::TooLarge) => {
                Err(self
                    .refusal("is too large or complex: use fewer alternatives, or smaller counts"))
            }
            rule => rule?.ok_or(self.refusal("allows no text")),
        }
    }

    fn automaton(&self, reserved: &[&str], budget: &mut Budget) -> Result<Dfa> {
        let texts = match self {
            Self::Choices(choices) if !choices.is_sorted() => {
                return Err(self.refusal("is not sorted"));
            }
            Self::Choices(choices) => {
                let words: Vec<&str> = choices.iter().map(String::as_str).collect();
                Dfa::words(&words, budget)?
            }
            Self::Regex(source) => pattern::compile_for(source, Scope::Whole, budget)?,
        };
        if reserved.is_empty() || texts.is_empty() {
            return Ok(texts);
        }
        let tags: Vec<String> = reserved
            .iter()
            .map(|tag| regex_syntax::escape(tag))
            .collect();
        let source = format!("^(?!{WHITE_SPACE}|{})", tags.join("|"));
        let allowed = pattern::compile_for(&source, Scope::Anywhere, budget)?;
        let texts = texts.intersection(&allowed, budget)?;
        // A choice that could never be the answer would bias a classification without any sign.
        let is_refused = match self {
            Self::Choices(choices) => !choices.iter().all(|choice| allowed.accepts(choice)),
            Self::Regex(_) => texts.is_empty(),
        };
        if is_refused {
            return Err(self.refusal(
                "needs a text that begins with white space or with the tag of reasoning or of a \
                 call: change that beginning, or send no tools and turn reasoning off",
            ));
        }
        Ok(texts)
    }
}
