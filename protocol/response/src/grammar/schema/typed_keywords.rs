//! Reads the keywords that apply to values of one type.
//!
//! Each function returns only values of that type: the valid ones, or else those that violate the
//! keyword.

use super::algebra::Algebra;
use super::document::Place;
use super::shape::{Arrays, Gap, Numbers, Objects, Shape, Shapes, Strings, Term, Terms};
use crate::grammar::Result;
use crate::grammar::decimal::Decimal;
use crate::grammar::number::{Bound, Interval};
use crate::grammar::rules::{Count, UNLIMITED};
use crate::grammar::text::Language;
use serde_json::Value;
use std::collections::BTreeSet;

/// The keywords of each type, in the order in which they are read.
#[rustfmt::skip]
pub(crate) const TYPED_KEYWORDS: [(&str, &[&str]); 4] = [
    ("number", &["minimum", "maximum", "exclusiveMinimum", "exclusiveMaximum", "multipleOf"]),
    ("string", &["minLength", "maxLength", "format", "pattern"]),
    ("array", &[
        "minItems", "maxItems", "uniqueItems", "contains", "prefixItems", "items", "additionalItems",
        "unevaluatedItems",
    ]),
    ("object", &[
        "minProperties", "maxProperties", "propertyNames", "patternProperties", "required", "properties",
        "additionalProperties", "unevaluatedProperties", "dependencies", "dependentRequired",
        "dependentSchemas",
    ]),
];
/// The keywords whose subschemas may evaluate the items and members of the same value.
#[rustfmt::skip]
const APPLICATORS: [&str; 8] = [
    "$ref", "allOf", "anyOf", "contains", "dependencies", "dependentSchemas", "if", "oneOf",
];

/// Returns the shapes of a keyword that restricts nothing.
fn unrestricted<'a>(all: impl Into<Shape<'a>>, is_valid: bool) -> Shapes<'a> {
    if is_valid {
        vec![all.into()]
    } else {
        Vec::new()
    }
}

impl<'a> Algebra<'a, '_> {
    pub(crate) fn typed_keyword(&mut self, keyword: Place, is_valid: bool) -> Result<Shapes<'a>> {
        let document = self.document;
        let name = document.key(keyword);
        self.budget
            .spend_each(document.children(keyword).len(), 4)?;
        match name {
            "minimum" | "maximum" | "exclusiveMinimum" | "exclusiveMaximum" => {
                self.bound(keyword, is_valid)
            }
            "multipleOf" => match self.number(keyword)? {
                step if step <= Decimal::ZERO => Err(document.refusal(keyword, "must be positive")),
                step => Ok(vec![Numbers::multiples(step, keyword, is_valid).into()]),
            },
            "format" | "pattern" => self.text(keyword, is_valid),
            "uniqueItems" => self.unique_items(keyword, is_valid),
            "contains" => self.contains(keyword, is_valid),
            "prefixItems" => self.tuple(keyword, is_valid),
            "items" if document.value(keyword).is_array() => self.tuple(keyword, is_valid),
            "items" | "additionalItems" | "unevaluatedItems" => self.other_items(keyword, is_valid),
            // This is a flag in draft 3, which `properties` reads.
            "required"
                if document.early_draft == Some(3) && document.value(keyword).is_boolean() =>
            {
                Ok(unrestricted(Objects::default(), is_valid))
            }
            "required" => self.required(keyword, keyword, is_valid),
            "properties" => self.properties(keyword, is_valid),
            "patternProperties" => self.pattern_properties(keyword, is_valid),
            "additionalProperties" | "unevaluatedProperties" => {
                self.other_members(keyword, is_valid)
            }
            "propertyNames" => Ok(self.property_names(keyword, is_valid)),
            "dependencies" | "dependentRequired" | "dependentSchemas" => {
                self.dependencies(keyword, is_valid)
            }
            _ => self.count(keyword, is_valid),
        }
    }

    fn bound(&self, keyword: Place, is_valid: bool) -> Result<Shapes<'a>> {
        let document = self.document;
        let name = document.key(keyword);
        let is_lower = name.ends_with("inimum");
        let exclusive = if is_lower {
            "exclusiveMinimum"
        } else {
            "exclusiveMaximum"
        };
        // In draft 4, the exclusive keywords are flags of the others.
        if name == exclusive && document.value(keyword).is_boolean() {
            return Ok(unrestricted(Interval::ALL, is_valid));
        }
        let flag = document.sibling(keyword, exclusive);
        let is_exclusive = name == exclusive || flag.is_some_and(|x| *document.value(x) == true);
        let bound = Bound {
            value: self.number(keyword)?,
            is_exclusive: is_exclusive == is_valid,
        };
        Ok(vec![Shape::from(if is_lower == is_valid {
            Interval::above(bound)
        } else {
            Interval::below(bound)
        })])
    }

    fn whole_number(&self, keyword: Place) -> Result<u32> {
        let number = self.number(keyword)?;
        match number.in_units(0) {
            (count, true) if number >= Decimal::ZERO => Ok(count.try_into().unwrap_or(UNLIMITED)),
            _ => Err((self.document).refusal(keyword, "must be an integer that is not negative")),
        }
    }

    /// Reads a limit on the characters, items or members.
    fn count(&self, keyword: Place, is_valid: bool) -> Result<Shapes<'a>> {
        let name = self.document.key(keyword);
        let limit = self.whole_number(keyword)?;
        let count = match (name.starts_with("min"), is_valid) {
            (true, true) => Count::at_least(limit),
            (false, true) => Count::at_most(limit),
            (true, false) if limit == 0 => return Ok(Vec::new()),
            (true, false) => Count::at_most(limit - 1),
            (false, false) => Count::at_least(limit.saturating_add(1)),
        };
        Ok(vec![match &name[3..] {
            _ if count.min == UNLIMITED => return Ok(Vec::new()),
            "Length" => Shape::from(Strings {
                length: count,
                ..Strings::default()
            }),
            "Items" => Arrays::of_length(count).into(),
            _ => Shape::from(Objects {
                size: count,
                size_keyword: Some(keyword),
                ..Objects::default()
            }),
        }])
    }

    fn pattern(&mut self, keyword: Place, source: &str) -> Result<Language> {
        let problem = "has a pattern that is invalid, or has a backreference, a lookbehind, a flag, `\\b` or `\\p`: rewrite it";
        let language = self.languages.pattern(source, self.budget)?;
        language.ok_or_else(|| self.document.refusal(keyword, problem))
    }

    fn text(&mut self, keyword: Place, is_valid: bool) -> Result<Shapes<'a>> {
        let document = self.document;
        let known = match (document.key(keyword), document.value(keyword).as_str()) {
            ("pattern", Some(source)) => Some((self.pattern(keyword, source)?, UNLIMITED)),
            (_, None) => return Err(document.refusal(keyword, "must be a string")),
            (_, Some(name)) => self.languages.format(name, self.budget)?,
        };
        let Some((language, max_length)) = known else {
            return Ok(unrestricted(Strings::default(), is_valid));
        };
        let strings = |language, length| Strings {
            language,
            length,
            is_plain: is_valid,
            constants: None,
        };
        if is_valid {
            return Ok(vec![strings(language, Count::at_most(max_length)).into()]);
        }
        let others = self.languages.complement(language, self.budget)?;
        let mut union = vec![strings(others, Count::default()).into()];
        if max_length != UNLIMITED {
            union.push(strings(Language::ALL, Count::at_least(max_length + 1)).into());
        }
        Ok(union)
    }

    fn unique_items(&self, keyword: Place, is_valid: bool) -> Result<Shapes<'a>> {
        let shape = match self.document.value(keyword) {
            Value::Bool(false) => return Ok(unrestricted(Arrays::default(), is_valid)),
            Value::Bool(true) if is_valid => Shape::from(Arrays {
                unique: Some(keyword),
                ..Arrays::default()
            }),
            Value::Bool(true) => {
                Shape::from(Arrays::of_length(Count::at_least(2))).with_gap(Gap::negated(keyword))
            }
            _ => return Err(self.document.refusal(keyword, "must be true or false")),
        };
        Ok(vec![shape])
    }

    fn contains(&self, keyword: Place, is_valid: bool) -> Result<Shapes<'a>> {
        let all = Shape::from(Arrays::default());
        if let Some(limit) = self.document.sibling(keyword, "maxContains") {
            return Ok(vec![all.with_gap(Gap::unsupported(limit))]);
        }
        if let Some(limit) = self.document.sibling(keyword, "minContains") {
            match self.whole_number(limit)? {
                0 => return Ok(unrestricted(all, is_valid)),
                1 => {}
                _ => return Ok(vec![all.with_gap(Gap::unsupported(limit))]),
            }
        }
        Ok(vec![Shape::from(if is_valid {
            Arrays {
                wanted: [(Term::Valid(keyword, true), Gap::unsupported(keyword))].into(),
                ..Arrays::of_length(Count::at_least(1))
            }
        } else {
            Arrays {
                rest: Terms::from_iter(self.term(keyword, false)),
                ..Arrays::default()
            }
        })])
    }

    fn tuple(&mut self, keyword: Place, is_valid: bool) -> Result<Shapes<'a>> {
        let items = self.document.list(keyword)?;
        let mut union = Vec::new();
        if is_valid {
            let arrays = Arrays {
                prefix: items
                    .map(|x| Terms::from_iter(self.term(x, true)))
                    .collect(),
                ..Arrays::default()
            };
            self.push(&mut union, arrays)?;
        } else {
            for (index, item) in items.enumerate() {
                self.push(
                    &mut union,
                    Arrays::with_item(index, Term::Valid(item, false)),
                )?;
            }
        }
        Ok(union)
    }

    /// Whether an `unevaluated` keyword depends on more than its schema's own keywords.
    fn needs_annotations(&self, keyword: Place) -> bool {
        let has = |name: &&str| self.document.sibling(keyword, name).is_some();
        self.document.key(keyword).starts_with("unevaluated") && APPLICATORS.iter().any(has)
    }

    fn other_items(&mut self, keyword: Place, is_valid: bool) -> Result<Shapes<'a>> {
        let document = self.document;
        let sibling = |name| document.sibling(keyword, name);
        let old_tuple = sibling("items").filter(|&items| document.value(items).is_array());
        let applies = match document.key(keyword) {
            "items" => true,
            "additionalItems" => old_tuple.is_some(),
            _ if old_tuple.is_some() => sibling("additionalItems").is_none(),
            _ => sibling("items").is_none(),
        };
        let Some(term) = self.term(keyword, true).filter(|_| applies) else {
            return Ok(unrestricted(Arrays::default(), is_valid));
        };
        let tuple = old_tuple.or(sibling("prefixItems"));
        let skipped = tuple.map_or(0, |tuple| document.children(tuple).len());
        let longer = Arrays::of_length(Count::at_least(skipped as u32 + 1));
        let shape = if self.needs_annotations(keyword) {
            Shape::from(Arrays::default()).with_gap(Gap::unsupported(keyword))
        } else if is_valid {
            Shape::from(Arrays {
                prefix: vec![Terms::new(); skipped],
                rest: [term].into(),
                ..Arrays::default()
            })
        } else if term == Term::Never {
            longer.into()
        } else if skipped > 0 {
            Shape::from(longer).with_gap(Gap::negated(keyword))
        } else {
            Shape::from(Arrays {
                wanted: [(Term::Valid(keyword, false), Gap::negated(keyword))].into(),
                ..longer
            })
        };
        Ok(vec![shape])
    }

    /// Reads a list of required names, which belongs to a keyword.
    fn required(&mut self, keyword: Place, list: Place, is_valid: bool) -> Result<Shapes<'a>> {
        let document = self.document;
        self.budget.spend(document.children(list).len())?;
        let names: Option<BTreeSet<&str>> = (document.value(list).as_array())
            .and_then(|names| names.iter().map(Value::as_str).collect());
        let names = names.ok_or_else(|| document.refusal(keyword, "must be a list of names"))?;
        let mut union = Vec::new();
        if is_valid {
            self.push(&mut union, Objects::with_members(names))?;
        } else {
            for name in names {
                self.push(&mut union, Objects::without_member(name))?;
            }
        }
        Ok(union)
    }

    fn properties(&mut self, keyword: Place, is_valid: bool) -> Result<Shapes<'a>> {
        let mut union = Vec::new();
        let mut valid = Objects::default();
        for member in self.document.members(keyword)? {
            let name = self.document.key(member);
            if self.document.early_draft == Some(3)
                && self.document.value(member)["required"] == true
            {
                valid.required.insert(name);
                if !is_valid {
                    self.push(&mut union, Objects::without_member(name))?;
                }
            }
            match self.term(member, is_valid) {
                term if is_valid => drop(valid.named.insert(name, Terms::from_iter(term))),
                Some(Term::Never) => {}
                term => self.push(&mut union, Objects::with_member(name, term))?,
            }
        }
        union.extend(is_valid.then(|| valid.into()));
        Ok(union)
    }

    /// Returns the objects that have a key of a language, whose value violates a schema.
    fn violating_member(&self, keyword: Place, keys: Language, schema: Place) -> Option<Shape<'a>> {
        let shape = Shape::from(Objects {
            demands: [(keys, keyword)].into(),
            ..Objects::default()
        });
        match self.term(schema, false) {
            None => Some(shape),
            Some(Term::Never) => None,
            // A repeated key could replace the violating value.
            Some(_) => Some(shape.with_gap(Gap::negated(keyword))),
        }
    }

    fn pattern_properties(&mut self, keyword: Place, is_valid: bool) -> Result<Shapes<'a>> {
        let mut union = Vec::new();
        let mut valid = Objects::default();
        for member in self.document.members(keyword)? {
            let keys = self.pattern(keyword, self.document.key(member))?;
            if is_valid {
                valid
                    .others
                    .extend(self.term(member, true).map(|term| (keys, term)));
            } else if let Some(shape) = self.violating_member(keyword, keys, member) {
                self.push(&mut union, shape)?;
            }
        }
        union.extend(is_valid.then(|| valid.into()));
        Ok(union)
    }

    fn other_members(&mut self, keyword: Place, is_valid: bool) -> Result<Shapes<'a>> {
        let document = self.document;
        let sibling = |name| document.sibling(keyword, name);
        let applies = sibling("additionalProperties").is_none_or(|place| place == keyword);
        let Some(term) = self.term(keyword, true).filter(|_| applies) else {
            return Ok(unrestricted(Objects::default(), is_valid));
        };
        if self.needs_annotations(keyword) {
            let gap = Gap::unsupported(keyword);
            return Ok(vec![Shape::from(Objects::default()).with_gap(gap)]);
        }
        let mut keys = Language::ALL;
        if let Some(patterns) = sibling("patternProperties") {
            for member in document.members(patterns)? {
                let matched = self.pattern(patterns, document.key(member))?;
                let unmatched = self.languages.complement(matched, self.budget)?;
                keys = self.languages.intersection(keys, unmatched, self.budget)?;
            }
        }
        let members = sibling("properties").map_or(Ok(0..0), |x| document.members(x))?;
        let names = members.map(|member| document.key(member));
        if is_valid {
            let mut objects = Objects {
                named: names.map(|name| (name, Terms::new())).collect(),
                others: [(keys, term)].into(),
                ..Objects::default()
            };
            if document.is_narrow {
                let required = sibling("required").map_or(0..0, |list| document.children(list));
                for name in required.filter_map(|name| document.value(name).as_str()) {
                    objects.named.entry(name).or_insert_with(|| [term].into());
                }
                if !objects.named.is_empty() {
                    objects.others = [(keys, Term::Never)].into();
                }
            }
            return Ok(vec![objects.into()]);
        }
        let unnamed = self.languages.except(&Vec::from_iter(names), self.budget)?;
        let keys = self.languages.intersection(keys, unnamed, self.budget)?;
        Ok(Vec::from_iter(
            self.violating_member(keyword, keys, keyword),
        ))
    }

    fn property_names(&self, keyword: Place, is_valid: bool) -> Shapes<'a> {
        if !is_valid {
            return Vec::from_iter(self.violating_member(keyword, Language::ALL, keyword));
        }
        vec![Shape::from(Objects {
            keys: Terms::from_iter(self.term(keyword, true)),
            ..Objects::default()
        })]
    }

    fn dependencies(&mut self, keyword: Place, is_valid: bool) -> Result<Shapes<'a>> {
        let mut shapes = unrestricted(Objects::default(), is_valid);
        for member in self.document.members(keyword)? {
            let name = self.document.key(member);
            let consequence = match (self.document.key(keyword), self.document.value(member)) {
                ("dependentRequired", _) | ("dependencies", Value::Array(_)) => {
                    self.required(keyword, member, is_valid)?
                }
                _ => self.expand(Term::Valid(member, is_valid))?,
            };
            let mut cases =
                self.intersect(&[Objects::with_member(name, []).into()], &consequence)?;
            if is_valid {
                cases.push(Objects::without_member(name).into());
                shapes = self.intersect(&shapes, &cases)?;
            } else {
                shapes.extend(cases);
            }
        }
        Ok(shapes)
    }
}
