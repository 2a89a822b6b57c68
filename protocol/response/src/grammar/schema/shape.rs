//! Defines the normal form of a schema: a union of shapes, each of which has one type.

use super::document::Place;
use crate::grammar::decimal::Decimal;
use crate::grammar::number::Interval;
use crate::grammar::rules::Count;
use crate::grammar::text::Language;
use std::collections::{BTreeMap, BTreeSet};

/// A condition on a value.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Term {
    /// No value meets this.
    Never,
    /// Whether the value is valid under a schema must be as stated.
    Valid(Place, bool),
    /// Whether the value equals a constant must be as stated.
    Equal(Place, bool),
}

/// Conditions that must all be met.
pub type Terms = BTreeSet<Term>;

/// A keyword that a shape does not enforce. The schema is refused if such a shape has values.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Gap {
    pub keyword: Place,
    pub problem: &'static str,
}

impl Gap {
    pub const fn unsupported(keyword: Place) -> Self {
        Self {
            keyword,
            problem: "is not supported here: remove it, and check it in the client",
        }
    }

    pub const fn negated(keyword: Place) -> Self {
        Self {
            keyword,
            problem: "cannot be enforced under `not`, `if`, or a `oneOf` whose alternatives overlap: use `anyOf`",
        }
    }
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Numbers {
    pub interval: Interval,
    pub step: Option<Decimal>,
    /// Steps of which the number must not be a multiple.
    pub avoided: BTreeMap<Decimal, Place>,
    pub is_integer: bool,
    /// Whether the interval is one constant of `enum` or `const`.
    pub is_constant: bool,
}

impl Default for Numbers {
    fn default() -> Self {
        Self {
            interval: Interval::ALL,
            step: None,
            avoided: BTreeMap::new(),
            is_integer: false,
            is_constant: false,
        }
    }
}

#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Strings<'a> {
    pub language: Language,
    pub length: Count,
    /// Whether `pattern` or `format` applies.
    pub is_plain: bool,
    /// If present, these are the strings, and the other fields have their defaults.
    pub constants: Option<BTreeSet<&'a str>>,
}

#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Arrays {
    pub prefix: Vec<Terms>,
    pub rest: Terms,
    pub length: Count,
    /// Terms that some item must meet, with their keywords.
    pub wanted: BTreeMap<Term, Gap>,
    /// The keyword that demands distinct items.
    pub unique: Option<Place>,
}

#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Objects<'a> {
    /// All terms of these members. Every required name is among them.
    pub named: BTreeMap<&'a str, Terms>,
    pub required: BTreeSet<&'a str>,
    /// The terms of the other members whose keys are in a language.
    pub others: BTreeSet<(Language, Term)>,
    /// The terms of every key.
    pub keys: Terms,
    pub size: Count,
    /// The keyword that set the least size.
    pub size_keyword: Option<Place>,
    /// Languages in which some key must be, with their keywords.
    pub demands: BTreeMap<Language, Place>,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind<'a> {
    Null,
    Boolean(bool),
    Number(Box<Numbers>),
    String(Strings<'a>),
    Array(Box<Arrays>),
    Object(Box<Objects<'a>>),
}

/// A set of values of one type.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Shape<'a> {
    pub kind: Kind<'a>,
    pub gap: Option<Gap>,
}

/// A union.
pub type Shapes<'a> = Vec<Shape<'a>>;

impl<'a> Shape<'a> {
    pub const fn new(kind: Kind<'a>) -> Self {
        Self { kind, gap: None }
    }

    pub fn with_gap(self, gap: Gap) -> Self {
        Self {
            gap: Some(gap),
            ..self
        }
    }

    /// Returns the shapes of all values.
    pub fn all() -> Shapes<'a> {
        vec![
            Self::new(Kind::Null),
            Self::new(Kind::Boolean(false)),
            Self::new(Kind::Boolean(true)),
            Numbers::default().into(),
            Strings::default().into(),
            Arrays::default().into(),
            Objects::default().into(),
        ]
    }

    /// Returns the name that `type` has for these values.
    pub const fn type_name(&self) -> &'static str {
        match self.kind {
            Kind::Null => "null",
            Kind::Boolean(_) => "boolean",
            Kind::Number(_) => "number",
            Kind::String(_) => "string",
            Kind::Array(_) => "array",
            Kind::Object(_) => "object",
        }
    }

    /// Returns the steps that copying or comparing this shape costs.
    pub fn steps(&self) -> usize {
        // A set takes a block of memory however few entries it has.
        let set = |length: usize| if length == 0 { 0 } else { 8 + length };
        let text = |text: &str| 2 + text.len() / 64;
        4 + match &self.kind {
            Kind::Null | Kind::Boolean(_) => 0,
            Kind::Number(numbers) => 12 + 4 * set(numbers.avoided.len()),
            Kind::String(strings) => strings.constants.iter().flatten().map(|x| text(x)).sum(),
            Kind::Array(arrays) => {
                let items = arrays.prefix.iter().chain([&arrays.rest]);
                let items: usize = items.map(|terms| 4 + set(terms.len())).sum();
                8 + items + 3 * set(arrays.wanted.len())
            }
            Kind::Object(objects) => {
                let named = objects.named.iter();
                let named = named.map(|(name, terms)| 2 * text(name) + set(terms.len()));
                let sets = [
                    objects.others.len(),
                    objects.keys.len(),
                    objects.demands.len(),
                ];
                72 + named.chain(sets.map(set)).sum::<usize>()
            }
        }
    }
}

impl From<Numbers> for Shape<'_> {
    fn from(numbers: Numbers) -> Self {
        Self::new(Kind::Number(numbers.into()))
    }
}

impl From<Interval> for Shape<'_> {
    fn from(interval: Interval) -> Self {
        Self::from(Numbers {
            interval,
            ..Numbers::default()
        })
    }
}

impl<'a> From<Strings<'a>> for Shape<'a> {
    fn from(strings: Strings<'a>) -> Self {
        Self::new(Kind::String(strings))
    }
}

impl From<Arrays> for Shape<'_> {
    fn from(arrays: Arrays) -> Self {
        Self::new(Kind::Array(arrays.into()))
    }
}

impl<'a> From<Objects<'a>> for Shape<'a> {
    fn from(objects: Objects<'a>) -> Self {
        Self::new(Kind::Object(objects.into()))
    }
}

impl Numbers {
    /// Returns the multiples of a keyword's step, or the other numbers.
    pub fn multiples(step: Decimal, keyword: Place, is_multiple: bool) -> Self {
        let mut numbers = Self::default();
        if is_multiple {
            numbers.step = Some(step);
        } else {
            numbers.avoided.insert(step, keyword);
        }
        numbers
    }
}

impl Arrays {
    pub(crate) fn of_length(length: Count) -> Self {
        Self {
            length,
            ..Self::default()
        }
    }

    /// Returns the arrays that have an item at an index, which meets a term.
    pub(crate) fn with_item(index: usize, term: Term) -> Self {
        let mut prefix = vec![Terms::new(); index];
        prefix.push([term].into());
        Self {
            prefix,
            ..Self::of_length(Count::at_least(index as u32 + 1))
        }
    }

    pub fn item(&self, index: usize) -> &Terms {
        self.prefix.get(index).unwrap_or(&self.rest)
    }
}

impl<'a> Objects<'a> {
    /// Returns the objects that have a member, which meets these terms.
    pub(crate) fn with_member(name: &'a str, terms: impl IntoIterator<Item = Term>) -> Self {
        Self {
            named: [(name, terms.into_iter().collect())].into(),
            required: [name].into(),
            ..Self::default()
        }
    }

    pub(crate) fn with_members(names: BTreeSet<&'a str>) -> Self {
        Self {
            named: names.iter().map(|&name| (name, Terms::new())).collect(),
            required: names,
            ..Self::default()
        }
    }

    pub(crate) fn without_member(name: &'a str) -> Self {
        Self {
            named: [(name, [Term::Never].into())].into(),
            ..Self::default()
        }
    }
}
