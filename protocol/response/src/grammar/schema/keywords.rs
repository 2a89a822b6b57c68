//! Turns a schema into shapes, and reads the keywords that apply to values of every type.
//!
//! Each function takes `is_valid`, and returns the values that violate the keyword if it is false.

use super::algebra::Algebra;
use super::document::Place;
use super::shape::{Arrays, Gap, Kind, Numbers, Objects, Shape, Shapes, Strings, Term};
use super::typed_keywords::TYPED_KEYWORDS;
use crate::grammar::decimal::Decimal;
use crate::grammar::number::{Bound, Interval};
use crate::grammar::rules::Count;
use crate::grammar::text::Language;
use crate::grammar::{GrammarError, Result};
use serde_json::Value;
use std::collections::BTreeSet;
use std::ops::Range;

const TYPES: [&str; 7] = [
    "array", "boolean", "integer", "null", "number", "object", "string",
];
/// The keywords that are read first, because they rule out types.
const FIRST_KEYWORDS: [&str; 4] = ["type", "const", "enum", "$ref"];
/// The keywords that are read last. `oneOf` ends them, since all others help to tell its
/// alternatives apart.
const LAST_KEYWORDS: [&str; 7] = [
    "$dynamicRef",
    "$recursiveRef",
    "allOf",
    "anyOf",
    "not",
    "if",
    "oneOf",
];
/// The keywords that restrict values only in draft 3.
const DRAFT_3_KEYWORDS: [&str; 3] = ["disallow", "divisibleBy", "extends"];
/// The keywords of grammar 1. None of them negates a schema, so narrowing one is safe.
#[rustfmt::skip]
const NARROW_KEYWORDS: [&str; 18] = [
    "$ref", "additionalProperties", "allOf", "anyOf", "const", "enum", "exclusiveMaximum",
    "exclusiveMinimum", "items", "maxItems", "maxLength", "maximum", "minItems", "minLength",
    "minimum", "properties", "required", "type",
];

impl<'a> Algebra<'a, '_> {
    /// Returns the term of a subschema.
    pub fn term(&self, schema: Place, is_valid: bool) -> Option<Term> {
        match self.document.value(schema) {
            Value::Bool(accepts) => (*accepts != is_valid).then_some(Term::Never),
            Value::Object(keywords) if keywords.is_empty() => (!is_valid).then_some(Term::Never),
            _ => Some(Term::Valid(schema, is_valid)),
        }
    }

    pub fn schema(&mut self, schema: Place, is_valid: bool) -> Result<Shapes<'a>> {
        let document = self.document;
        self.budget.spend(16)?;
        match document.value(schema) {
            Value::Bool(accepts) if *accepts == is_valid => return Ok(Shape::all()),
            Value::Bool(_) => return Ok(Vec::new()),
            Value::Object(_) => {}
            _ => {
                let pointer = document.pointer(schema);
                return Err(GrammarError::NotSchema { pointer });
            }
        }
        // Up to draft 7, a reference replaces its whole schema.
        if let Some(reference) = document.early_draft.and(document.get(schema, "$ref")) {
            return self.keyword(reference, is_valid);
        }
        let find = |name: &&str| document.get(schema, name);
        if let (Some(3), Some(keyword)) =
            (document.early_draft, DRAFT_3_KEYWORDS.iter().find_map(find))
        {
            return Err(document.refusal(keyword, Gap::unsupported(keyword).problem));
        }
        let untyped = |name: &&'static str| (*name, None);
        let typed = TYPED_KEYWORDS
            .iter()
            .flat_map(|(type_name, names)| names.iter().map(|name| (*name, Some(*type_name))));
        let names = FIRST_KEYWORDS.iter().map(untyped).chain(typed);
        // `None` stands for all values if they must be valid, and else for none.
        let mut shapes: Option<Shapes<'a>> = None;
        if document.is_narrow && find(&"type").is_none() && find(&"properties").is_some() {
            shapes = Some(vec![Objects::default().into()]);
        }
        for (name, type_name) in names.chain(LAST_KEYWORDS.iter().map(untyped)) {
            if let Some(keyword) = find(&name) {
                if document.is_narrow && !NARROW_KEYWORDS.contains(&name) {
                    return Err(document.refusal(keyword, Gap::unsupported(keyword).problem));
                }
                shapes = Some(if is_valid {
                    self.restrict(shapes, keyword, type_name)?
                } else {
                    let mut union = shapes.unwrap_or_default();
                    union.extend(self.keyword(keyword, false)?);
                    union
                });
            }
        }
        Ok(shapes.unwrap_or_else(|| if is_valid { Shape::all() } else { Vec::new() }))
    }

    /// Keeps the values that are valid under a keyword, which may apply to one type only.
    fn restrict(
        &mut self,
        shapes: Option<Shapes<'a>>,
        keyword: Place,
        type_name: Option<&str>,
    ) -> Result<Shapes<'a>> {
        let is_one_of = self.document.key(keyword) == "oneOf";
        if shapes.is_none() && type_name.is_none() && !is_one_of {
            return self.keyword(keyword, true);
        }
        let applies = |shape: &Shape| type_name.is_none_or(|name| name == shape.type_name());
        let shapes = shapes.unwrap_or_else(Shape::all);
        let (affected, mut kept): (Shapes, Shapes) = shapes.into_iter().partition(applies);
        if is_one_of {
            return self.exactly_one(&affected, keyword);
        }
        if !affected.is_empty() {
            let valid = self.keyword(keyword, true)?;
            kept.extend(self.intersect(&affected, &valid)?);
        }
        Ok(kept)
    }

    fn keyword(&mut self, keyword: Place, is_valid: bool) -> Result<Shapes<'a>> {
        let document = self.document;
        match document.key(keyword) {
            "type" => self.types(keyword, is_valid),
            "const" => self.constants(keyword..keyword + 1, is_valid),
            "enum" => self.constants(document.list(keyword)?, is_valid),
            "$ref" => {
                let target = document.resolve(keyword, self.budget)?;
                self.expand(Term::Valid(target, is_valid))
            }
            "$dynamicRef" | "$recursiveRef" => {
                Err(document.refusal(keyword, "is not supported: use `$ref`"))
            }
            name @ ("allOf" | "anyOf") => {
                let terms = document.list(keyword)?.map(|x| Term::Valid(x, is_valid));
                if (name == "allOf") == is_valid {
                    return self.expand_all(terms);
                }
                let mut union = Vec::new();
                for term in terms {
                    union.extend(self.expand(term)?);
                }
                Ok(union)
            }
            "not" => self.expand(Term::Valid(keyword, !is_valid)),
            "if" => self.condition(keyword, is_valid),
            "oneOf" => self.not_exactly_one(keyword),
            _ => self.typed_keyword(keyword, is_valid),
        }
    }

    fn types(&mut self, keyword: Place, is_valid: bool) -> Result<Shapes<'a>> {
        let value = self.document.value(keyword);
        let listed = value
            .as_array()
            .map_or(std::slice::from_ref(value), Vec::as_slice);
        self.budget.spend(listed.len())?;
        let known = |name: &Value| TYPES.into_iter().find(|known| name == known);
        let names: Option<BTreeSet<&str>> = listed.iter().map(known).collect();
        let invalid = || self.document.refusal(keyword, "must name types of JSON");
        let names = names.ok_or_else(invalid)?;
        let mut shapes = Shape::all();
        shapes.retain(|shape| names.contains(shape.type_name()) == is_valid);
        if names.contains("integer") && !names.contains("number") {
            shapes.retain(|shape| shape.type_name() != "number");
            let mut numbers = Numbers::multiples(Decimal::ONE, keyword, is_valid);
            numbers.is_integer = is_valid;
            shapes.push(numbers.into());
        }
        Ok(shapes)
    }

    fn condition(&mut self, keyword: Place, is_valid: bool) -> Result<Shapes<'a>> {
        let branches = ["then", "else"].map(|name| self.document.sibling(keyword, name));
        if branches == [None, None] {
            return Ok(if is_valid { Shape::all() } else { Vec::new() });
        }
        let mut union = Vec::new();
        for (branch, is_met) in branches.into_iter().zip([true, false]) {
            if branch.is_some() || is_valid {
                let branch = branch.map(|branch| Term::Valid(branch, is_valid));
                let terms = [Term::Valid(keyword, is_met)].into_iter().chain(branch);
                union.extend(self.expand_all(terms)?);
            }
        }
        Ok(union)
    }

    /// Keeps the values that are valid under exactly one alternative. An alternative is subtracted
    /// only where it may overlap another, so a discriminated union needs no negation.
    fn exactly_one(&mut self, shapes: &[Shape<'a>], keyword: Place) -> Result<Shapes<'a>> {
        // A search for a conflict skips this keyword, which could start the same search again.
        if self.conflict_depth > 0 {
            return Err(GrammarError::TooDeep);
        }
        let mut alternatives = Vec::new();
        for schema in self.document.list(keyword)? {
            alternatives.push((schema, self.expand(Term::Valid(schema, true))?));
        }
        let mut union = Vec::new();
        for (chosen, valid) in &alternatives {
            let mut remaining = self.intersect(shapes, valid)?;
            for (other, overlapping) in alternatives.iter().filter(|other| other.0 != *chosen) {
                self.budget.spend(1)?;
                for shape in std::mem::take(&mut remaining) {
                    if !self.may_overlap(&shape, overlapping)? {
                        remaining.push(shape);
                        continue;
                    }
                    let invalid = self.expand(Term::Valid(*other, false))?;
                    let rest = self.intersect(&[shape], &invalid)?;
                    remaining.extend(self.without_conflicts(rest)?);
                }
            }
            union.extend(remaining);
        }
        Ok(union)
    }

    fn may_overlap(&mut self, shape: &Shape<'a>, others: &[Shape<'a>]) -> Result<bool> {
        // Most unions have a required member that tells them apart, which is quicker to compare.
        if let (
            Kind::Object(a),
            [
                Shape {
                    kind: Kind::Object(b),
                    ..
                },
            ],
        ) = (&shape.kind, others)
        {
            for name in a.required.intersection(&b.required) {
                let terms = &self.member(a, name)? | &self.member(b, name)?;
                if self.conflict(&terms)? {
                    return Ok(false);
                }
            }
        }
        let common = self.intersect(std::slice::from_ref(shape), others)?;
        Ok(!self.without_conflicts(common)?.is_empty())
    }

    /// Returns the values that are valid under no alternative, or under two.
    fn not_exactly_one(&mut self, keyword: Place) -> Result<Shapes<'a>> {
        let alternatives = self.document.list(keyword)?;
        let mut union = self.expand_all(alternatives.clone().map(|x| Term::Valid(x, false)))?;
        for first in alternatives.clone() {
            for second in first + 1..alternatives.end {
                union.extend(self.expand_all([first, second].map(|x| Term::Valid(x, true)))?);
            }
        }
        Ok(union)
    }

    /// Returns the values that equal one of some constants, or those that equal none.
    pub fn constants(&mut self, places: Range<Place>, is_equal: bool) -> Result<Shapes<'a>> {
        let document = self.document;
        self.budget.spend_each(places.len(), 4)?;
        let strings = places.clone().filter_map(|x| document.value(x).as_str());
        let strings: BTreeSet<&str> = strings.collect();
        let others = places.filter(|&place| !document.value(place).is_string());
        if is_equal {
            let mut union = Vec::new();
            for place in others {
                let shape = self.equal(place)?;
                self.push(&mut union, shape)?;
            }
            union.extend((!strings.is_empty()).then(|| {
                Shape::from(Strings {
                    constants: Some(strings),
                    ..Strings::default()
                })
            }));
            return Ok(union);
        }
        let mut shapes = Shape::all();
        shapes.retain(|shape| shape.type_name() != "string");
        shapes.push(Shape::from(Strings {
            language: self
                .languages
                .except(&Vec::from_iter(strings), self.budget)?,
            ..Strings::default()
        }));
        for place in others {
            let different = self.different(place)?;
            shapes = self.intersect(&shapes, &different)?;
        }
        Ok(shapes)
    }

    pub fn number(&self, place: Place) -> Result<Decimal> {
        let number = self.document.value(place).as_number();
        (number.and_then(Decimal::from_json))
            .ok_or_else(|| self.document.refusal(place, "must be a number"))
    }

    /// Returns the shape of a constant that is no string.
    fn equal(&self, place: Place) -> Result<Shape<'a>> {
        let children = self.document.children(place);
        let count = children.len() as u32;
        let terms = |child| [Term::Equal(child, true)].into();
        Ok(match self.document.value(place) {
            Value::Null => Shape::new(Kind::Null),
            Value::Bool(value) => Shape::new(Kind::Boolean(*value)),
            Value::Array(_) => Shape::from(Arrays {
                prefix: children.map(terms).collect(),
                rest: [Term::Never].into(),
                ..Arrays::of_length(Count::at_least(count))
            }),
            Value::Object(_) => Shape::from(Objects {
                required: children.clone().map(|x| self.document.key(x)).collect(),
                named: children.map(|x| (self.document.key(x), terms(x))).collect(),
                others: [(Language::ALL, Term::Never)].into(),
                ..Objects::default()
            }),
            Value::Number(_) | Value::String(_) => {
                let number = self.number(place)?;
                Shape::from(Numbers {
                    interval: Interval::closed(number, number),
                    is_constant: true,
                    ..Numbers::default()
                })
            }
        })
    }

    /// Returns the values that differ from a constant that is no string.
    fn different(&mut self, place: Place) -> Result<Shapes<'a>> {
        let constant = self.equal(place)?;
        let children = self.document.children(place);
        let count = children.len() as u32;
        let mut union = Shape::all();
        union.retain(|shape| shape.type_name() != constant.type_name());
        match constant.kind {
            Kind::Null | Kind::String(_) => {}
            Kind::Boolean(value) => union.push(Shape::new(Kind::Boolean(!value))),
            Kind::Number(numbers) => {
                let bound = Bound {
                    value: numbers.interval.low.value,
                    is_exclusive: true,
                };
                union.extend([Interval::below(bound), Interval::above(bound)].map(Shape::from));
            }
            Kind::Array(_) => {
                let shorter = count.checked_sub(1).map(Count::at_most);
                let lengths = shorter.into_iter().chain([Count::at_least(count + 1)]);
                union.extend(lengths.map(|length| Arrays::of_length(length).into()));
                for (index, item) in children.enumerate() {
                    self.push(
                        &mut union,
                        Arrays::with_item(index, Term::Equal(item, false)),
                    )?;
                }
            }
            Kind::Object(objects) => {
                union.push(Shape::from(Objects {
                    size: Count::at_least(count + 1),
                    ..Objects::with_members(objects.required)
                }));
                for member in children {
                    let name = self.document.key(member);
                    self.push(&mut union, Objects::without_member(name))?;
                    self.push(
                        &mut union,
                        Objects::with_member(name, [Term::Equal(member, false)]),
                    )?;
                }
            }
        }
        Ok(union)
    }
}
