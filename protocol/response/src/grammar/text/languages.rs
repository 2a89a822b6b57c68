//! Numbers the automata of one grammar, so that each is built once.

use super::dfa::Dfa;
use super::{format, pattern};
use crate::grammar::Result;
use crate::grammar::budget::Budget;
use std::collections::BTreeMap;
use std::sync::Arc;

/// A set of strings.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Language(u32);

impl Language {
    pub const ALL: Self = Self(0);
    pub const EMPTY: Self = Self(1);
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Recipe {
    Pattern(String),
    Words(Vec<String>),
    Complement(Language),
    Intersection(Language, Language),
}

/// The automata that have been built.
pub struct Languages {
    automata: Vec<Arc<Dfa>>,
    known: BTreeMap<Recipe, Language>,
}

impl Languages {
    pub fn new() -> Self {
        Self {
            automata: vec![Dfa::constant(true).into(), Dfa::constant(false).into()],
            known: BTreeMap::new(),
        }
    }

    pub(super) fn automaton(&self, language: Language) -> &Arc<Dfa> {
        &self.automata[language.0 as usize]
    }

    fn add(&mut self, recipe: Recipe, dfa: Dfa) -> Language {
        let language = if dfa.is_empty() {
            Language::EMPTY
        } else if dfa.states.iter().all(|state| state.accepts)
            && (dfa.states.iter().flat_map(|state| &state.edges))
                .all(|edge| edge.target != super::dfa::DEAD)
        {
            Language::ALL
        } else {
            self.automata.push(dfa.into());
            Language(self.automata.len() as u32 - 1)
        };
        self.known.insert(recipe, language);
        language
    }

    fn build(
        &mut self,
        recipe: Recipe,
        build: impl FnOnce(&Self) -> Result<Dfa>,
    ) -> Result<Language> {
        if let Some(&language) = self.known.get(&recipe) {
            return Ok(language);
        }
        let dfa = build(self)?;
        Ok(self.add(recipe, dfa))
    }

    /// Returns the strings in which a pattern finds a match, or `None` if it is not supported.
    pub fn pattern(&mut self, source: &str, budget: &mut Budget) -> Result<Option<Language>> {
        budget.spend(source.len())?;
        let recipe = Recipe::Pattern(source.to_owned());
        if let Some(&language) = self.known.get(&recipe) {
            return Ok(Some(language));
        }
        Ok(pattern::compile(source, budget)?.map(|dfa| self.add(recipe, dfa)))
    }

    /// Returns the strings of a format and their largest length, or `None` if it is unknown.
    pub fn format(&mut self, name: &str, budget: &mut Budget) -> Result<Option<(Language, u32)>> {
        let Some(source) = format::pattern(name) else {
            return Ok(None);
        };
        let language = self.pattern(&source, budget)?;
        Ok(language.map(|language| (language, format::max_length(name))))
    }

    /// Returns all strings but some words, which must ascend.
    pub fn except(&mut self, words: &[&str], budget: &mut Budget) -> Result<Language> {
        budget.spend(words.iter().map(|word| 2 + word.len()).sum())?;
        let recipe = Recipe::Words(words.iter().map(|&word| word.to_owned()).collect());
        self.build(recipe, |_| Dfa::words(words, budget)?.complement(budget))
    }

    pub fn complement(&mut self, language: Language, budget: &mut Budget) -> Result<Language> {
        self.build(Recipe::Complement(language), |this| {
            this.automaton(language).complement(budget)
        })
    }

    pub fn intersection(
        &mut self,
        a: Language,
        b: Language,
        budget: &mut Budget,
    ) -> Result<Language> {
        let [a, b] = [a.min(b), a.max(b)];
        match a {
            Language::ALL => Ok(b),
            _ if a == b || a == Language::EMPTY => Ok(a),
            _ => self.build(Recipe::Intersection(a, b), |this| {
                this.automaton(a).intersection(this.automaton(b), budget)
            }),
        }
    }

    pub fn contains(&self, language: Language, text: &str, budget: &mut Budget) -> Result<bool> {
        budget.spend(1 + text.len() / 4)?;
        Ok(self.automaton(language).accepts(text))
    }
}
