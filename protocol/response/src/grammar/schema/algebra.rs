//! Expands terms to shapes, and intersects shapes.

use super::document::Document;
use super::shape::{Arrays, Kind, Numbers, Objects, Shape, Shapes, Strings, Term, Terms};
use crate::grammar::budget::Budget;
use crate::grammar::rules::Count;
use crate::grammar::text::{Language, Languages};
use crate::grammar::{GrammarError, Result};
use std::collections::{BTreeMap, BTreeSet};

/// Maximum nesting of schemas for one value. A cycle of references would be endless.
const MAX_SCHEMA_DEPTH: usize = 48;
/// The levels of members and items at which a conflict is looked for.
const MAX_CONFLICT_DEPTH: usize = 3;
/// The size of an intersection from which its shapes with conflicts are removed at once.
const MANY_SHAPES: usize = 12;

/// The state of one schema's expansion.
pub struct Algebra<'a, 'b> {
    pub document: &'b Document<'a>,
    pub languages: &'b mut Languages,
    pub budget: &'b mut Budget,
    expanded: BTreeMap<Term, Shapes<'a>>,
    conflicts: BTreeMap<Terms, bool>,
    depth: usize,
    /// The number of searches for a conflict that are under way.
    pub conflict_depth: usize,
}

impl<'a, 'b> Algebra<'a, 'b> {
    pub const fn new(
        document: &'b Document<'a>,
        languages: &'b mut Languages,
        budget: &'b mut Budget,
    ) -> Self {
        Self {
            document,
            languages,
            budget,
            expanded: BTreeMap::new(),
            conflicts: BTreeMap::new(),
            depth: 0,
            conflict_depth: 0,
        }
    }

    /// Adds a shape to a union, and pays for its memory.
    pub fn push(&mut self, shapes: &mut Shapes<'a>, shape: impl Into<Shape<'a>>) -> Result<()> {
        let shape = shape.into();
        self.budget.spend(shape.steps())?;
        shapes.push(shape);
        Ok(())
    }

    /// Returns the values that meet a term.
    pub fn expand(&mut self, term: Term) -> Result<Shapes<'a>> {
        if !self.expanded.contains_key(&term) {
            if self.depth == MAX_SCHEMA_DEPTH {
                return Err(GrammarError::TooDeep);
            }
            self.depth += 1;
            let shapes = match term {
                Term::Never => Ok(Vec::new()),
                Term::Valid(schema, is_valid) => self.schema(schema, is_valid),
                Term::Equal(place, is_equal) => self.constants(place..place + 1, is_equal),
            };
            self.depth -= 1;
            let mut shapes = shapes?;
            shapes.sort_unstable();
            shapes.dedup();
            shapes.shrink_to_fit();
            self.expanded.insert(term, shapes);
        }
        let shapes = &self.expanded[&term];
        (self.budget).spend(4 + shapes.iter().map(Shape::steps).sum::<usize>())?;
        Ok(shapes.clone())
    }

    /// Returns the values that meet all terms.
    pub(crate) fn expand_all(
        &mut self,
        terms: impl IntoIterator<Item = Term>,
    ) -> Result<Shapes<'a>> {
        let mut terms = terms.into_iter();
        let mut shapes = (terms.next()).map_or_else(|| Ok(Shape::all()), |x| self.expand(x))?;
        for term in terms {
            let more = self.expand(term)?;
            shapes = self.intersect(&shapes, &more)?;
        }
        Ok(shapes)
    }

    pub(crate) fn intersect(
        &mut self,
        these: &[Shape<'a>],
        those: &[Shape<'a>],
    ) -> Result<Shapes<'a>> {
        self.budget
            .spend_each(these.len(), those.len().div_ceil(4))?;
        let mut shapes = Vec::new();
        for a in these {
            for b in those.iter().filter(|b| b.type_name() == a.type_name()) {
                self.budget.spend(a.steps() + b.steps())?;
                if let Some(mut shape) = self.intersect_kinds(&a.kind, &b.kind)? {
                    shape.gap = a.gap.or(b.gap).or(shape.gap);
                    shapes.push(shape);
                }
            }
        }
        shapes.sort_unstable();
        shapes.dedup();
        if shapes.len() >= MANY_SHAPES && self.conflict_depth == 0 {
            shapes = self.without_conflicts(shapes)?;
        }
        Ok(shapes)
    }

    fn intersect_kinds(&mut self, a: &Kind<'a>, b: &Kind<'a>) -> Result<Option<Shape<'a>>> {
        Ok(match (a, b) {
            (Kind::Number(a), Kind::Number(b)) => intersect_numbers(a, b)?,
            (Kind::String(a), Kind::String(b)) => self.intersect_strings(a, b)?.map(Shape::from),
            (Kind::Array(a), Kind::Array(b)) => self.intersect_arrays(a, b)?.map(Shape::from),
            (Kind::Object(a), Kind::Object(b)) => self.intersect_objects(a, b)?.map(Shape::from),
            _ => (a == b).then(|| Shape::new(a.clone())),
        })
    }

    pub(crate) fn has_string(&mut self, strings: &Strings<'a>, text: &str) -> Result<bool> {
        if let Some(constants) = &strings.constants {
            self.budget.spend(1 + text.len() / 64)?;
            return Ok(constants.contains(text));
        }
        let is_in_language = self
            .languages
            .contains(strings.language, text, self.budget)?;
        Ok(is_in_language && strings.length.contains(text.chars().count()))
    }

    fn intersect_strings(
        &mut self,
        a: &Strings<'a>,
        b: &Strings<'a>,
    ) -> Result<Option<Strings<'a>>> {
        if let Some(constants) = a.constants.as_ref().or(b.constants.as_ref()) {
            let other = if a.constants.is_some() { b } else { a };
            let mut common = BTreeSet::new();
            for &constant in constants {
                common.extend(self.has_string(other, constant)?.then_some(constant));
            }
            return Ok((!common.is_empty()).then(|| Strings {
                constants: Some(common),
                ..Strings::default()
            }));
        }
        let language = self
            .languages
            .intersection(a.language, b.language, self.budget)?;
        let length = a.length.intersection(b.length);
        Ok(
            (length.filter(|_| language != Language::EMPTY)).map(|length| Strings {
                language,
                length,
                is_plain: a.is_plain || b.is_plain,
                constants: None,
            }),
        )
    }

    fn intersect_arrays(&mut self, a: &Arrays, b: &Arrays) -> Result<Option<Arrays>> {
        let count = a.prefix.len().max(b.prefix.len());
        self.budget
            .spend_each(count, 8 + a.rest.len() + b.rest.len())?;
        Ok(a.length.intersection(b.length).map(|length| Arrays {
            prefix: (0..count)
                .map(|index| a.item(index) | b.item(index))
                .collect(),
            rest: &a.rest | &b.rest,
            length,
            wanted: a
                .wanted
                .iter()
                .chain(&b.wanted)
                .map(|(&term, &gap)| (term, gap))
                .collect(),
            unique: a.unique.or(b.unique),
        }))
    }

    /// Returns the terms of the member with a key.
    pub fn member(&mut self, objects: &Objects<'a>, name: &str) -> Result<Terms> {
        if let Some(terms) = objects.named.get(name) {
            return Ok(terms.clone());
        }
        let mut terms = Terms::new();
        for &(language, term) in &objects.others {
            if self.languages.contains(language, name, self.budget)? {
                self.budget.spend(4)?;
                terms.insert(term);
            }
        }
        Ok(terms)
    }

    fn intersect_objects(
        &mut self,
        a: &Objects<'a>,
        b: &Objects<'a>,
    ) -> Result<Option<Objects<'a>>> {
        let Some(size) = a.size.intersection(b.size) else {
            return Ok(None);
        };
        let required = &a.required | &b.required;
        let mut named = BTreeMap::new();
        for &name in a.named.keys().chain(b.named.keys()) {
            if !named.contains_key(name) {
                let mut terms = self.member(a, name)?;
                terms.extend(self.member(b, name)?);
                if terms.contains(&Term::Never) && required.contains(name) {
                    return Ok(None);
                }
                named.insert(name, terms);
            }
        }
        let larger = if a.size.min >= b.size.min { a } else { b };
        Ok(Some(Objects {
            named,
            required,
            others: &a.others | &b.others,
            keys: &a.keys | &b.keys,
            size,
            size_keyword: larger.size_keyword,
            demands: a
                .demands
                .iter()
                .chain(&b.demands)
                .map(|(&keys, &at)| (keys, at))
                .collect(),
        }))
    }

    /// Removes the shapes that need a member or an item whose terms conflict.
    pub(crate) fn without_conflicts(&mut self, shapes: Shapes<'a>) -> Result<Shapes<'a>> {
        let mut kept = Vec::new();
        'shapes: for shape in shapes {
            let needed: Vec<&Terms> = match &shape.kind {
                Kind::Array(arrays) => {
                    let count = (arrays.length.min as usize).min(arrays.prefix.len() + 1);
                    (0..count).map(|index| arrays.item(index)).collect()
                }
                Kind::Object(objects)
                    if !Count::at_most(objects.size.max).contains(objects.required.len()) =>
                {
                    continue;
                }
                Kind::Object(objects) => {
                    let names = objects.required.iter();
                    names.filter_map(|name| objects.named.get(name)).collect()
                }
                _ => Vec::new(),
            };
            for terms in needed {
                if self.conflict(terms)? {
                    continue 'shapes;
                }
            }
            kept.push(shape);
        }
        Ok(kept)
    }

    /// Whether a short search shows that no value meets all terms.
    pub fn conflict(&mut self, terms: &Terms) -> Result<bool> {
        self.budget.spend(1 + terms.len())?;
        if let Some(&known) = self.conflicts.get(terms) {
            return Ok(known);
        }
        if terms.is_empty() || self.conflict_depth == MAX_CONFLICT_DEPTH {
            return Ok(false);
        }
        self.conflict_depth += 1;
        let shapes = self.expand_leniently(terms);
        let shapes = shapes.and_then(|shapes| self.without_conflicts(shapes));
        self.conflict_depth -= 1;
        let has_conflict = shapes?.is_empty();
        if has_conflict || self.conflict_depth == 0 {
            self.conflicts.insert(terms.clone(), has_conflict);
        }
        Ok(has_conflict)
    }

    /// Expands the terms that can be expanded now. A fault in another is reported when a rule
    /// needs that term.
    fn expand_leniently(&mut self, terms: &Terms) -> Result<Shapes<'a>> {
        let mut shapes: Option<Shapes<'a>> = None;
        for &term in terms {
            match (self.expand(term), &shapes) {
                (Ok(more), Some(earlier)) => shapes = Some(self.intersect(earlier, &more)?),
                (Ok(first), None) => shapes = Some(first),
                (Err(GrammarError::TooLarge), _) => return Err(GrammarError::TooLarge),
                (
                    Err(
                        GrammarError::Keyword { pointer, .. } | GrammarError::NotSchema { pointer },
                    ),
                    _,
                ) => {
                    self.budget.spend(pointer.len())?;
                }
                (Err(_), _) => {}
            }
        }
        Ok(shapes.unwrap_or_else(Shape::all))
    }
}

fn intersect_numbers<'a>(a: &Numbers, b: &Numbers) -> Result<Option<Shape<'a>>> {
    let Some(interval) = a.interval.intersection(b.interval) else {
        return Ok(None);
    };
    let step = match a.step.zip(b.step) {
        Some((a, b)) => Some(a.common_multiple(b).ok_or(GrammarError::TooLarge)?),
        None => a.step.or(b.step),
    };
    let mut avoided = a.avoided.clone();
    avoided.extend(&b.avoided);
    let constant = (a.is_constant || b.is_constant).then_some(interval.low.value);
    // Every number of the shape is a multiple of this one.
    let unit = constant.or(step);
    let is_avoided = |&step| unit.is_some_and(|unit| unit.is_multiple_of(step));
    let misses_step = (constant.zip(step)).is_some_and(|(x, step)| !x.is_multiple_of(step));
    if misses_step || avoided.keys().any(is_avoided) {
        return Ok(None);
    }
    Ok(Some(Shape::from(Numbers {
        interval,
        step,
        avoided,
        is_integer: a.is_integer || b.is_integer,
        is_constant: constant.is_some(),
    })))
}
