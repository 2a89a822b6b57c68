//! Builds a rule for each shape of each value that a schema's root reaches.

use super::algebra::Algebra;
use super::document::ROOT;
use super::prune::Pruner;
use super::shape::{Arrays, Gap, Kind, Objects, Shape, Strings, Term, Terms};
use crate::grammar::Result;
use crate::grammar::number::NumberRule;
use crate::grammar::rules::{
    ArrayRule, Member, ObjectRule, Rule, RuleId, Rules, UNLIMITED, ValueId,
};
use crate::grammar::text::{Language, StringRule};
use serde_json::Value;
use std::collections::BTreeMap;

/// The keys of a language that are not named, and what applies to them.
#[derive(Clone)]
struct KeyClass {
    language: Language,
    terms: Terms,
    meets: u32,
}

struct Builder<'a, 'b> {
    algebra: Algebra<'a, 'b>,
    rules: &'b mut Rules,
    values: BTreeMap<Terms, ValueId>,
    /// The values that are used but not built yet.
    pending: BTreeMap<ValueId, Terms>,
    strings: BTreeMap<Strings<'a>, Option<RuleId>>,
    pruner: Pruner,
}

/// Adds the rules of a document. Returns its value, unless nothing satisfies it.
pub fn build<'b>(algebra: Algebra<'_, 'b>, rules: &'b mut Rules) -> Result<Option<ValueId>> {
    let mut builder = Builder {
        pruner: Pruner::new(rules),
        algebra,
        rules,
        values: BTreeMap::new(),
        pending: BTreeMap::new(),
        strings: BTreeMap::new(),
    };
    let root = builder.value(&[Term::Valid(ROOT, true)].into())?;
    while let Some((id, terms)) = builder.pending.pop_first() {
        builder.rules.values[id as usize] = builder.alternatives(terms)?;
    }
    let Algebra {
        document, budget, ..
    } = builder.algebra;
    if let Some(gap) = builder.pruner.prune(builder.rules, budget)? {
        return Err(document.refusal(gap.keyword, gap.problem));
    }
    Ok((!builder.rules.values[root as usize].is_empty()).then_some(root))
}

fn quoted(text: &str) -> Vec<u8> {
    Value::from(text).to_string().into()
}

/// Returns the usual other spellings of constant numbers. Without them, a model that begins `1.0`
/// or `1e-7` could be forced to end as another constant.
fn other_spellings(shapes: &[Shape]) -> Vec<String> {
    let constant = |shape: &Shape| match &shape.kind {
        Kind::Number(numbers) if numbers.is_constant && !numbers.is_integer => {
            Some(numbers.interval.low.value)
        }
        _ => None,
    };
    let constants: Vec<_> = shapes.iter().filter_map(constant).collect();
    let has_fraction = constants.iter().any(|number| number.exponent < 0);
    let mut texts = Vec::new();
    for number in constants {
        texts.extend(number.scientific_texts());
        texts.extend((has_fraction && number.exponent >= 0).then(|| number.text() + ".0"));
    }
    texts
}

impl<'a> Builder<'a, '_> {
    /// Returns a value that is built later, so that a schema may contain itself.
    fn value(&mut self, terms: &Terms) -> Result<ValueId> {
        self.algebra.budget.spend(1 + terms.len())?;
        let never = Terms::from([Term::Never]);
        let terms = if terms.contains(&Term::Never) {
            &never
        } else {
            terms
        };
        if let Some(&id) = self.values.get(terms) {
            return Ok(id);
        }
        let id = self.add_value(Vec::new())?;
        self.values.insert(terms.clone(), id);
        self.pending.insert(id, terms.clone());
        Ok(id)
    }

    fn add_value(&mut self, alternatives: Vec<RuleId>) -> Result<ValueId> {
        self.algebra.budget.spend(24)?;
        self.rules.values.push(alternatives);
        Ok(self.rules.values.len() as ValueId - 1)
    }

    fn add(&mut self, rule: Rule, gap: Option<Gap>) -> Result<RuleId> {
        self.algebra.budget.spend(32)?;
        let id = self.rules.rules.len() as RuleId;
        self.rules.rules.push(rule);
        self.pruner.gaps.extend(gap.map(|gap| (id, gap)));
        Ok(id)
    }

    /// Returns the texts of a shape that has only constants without parts.
    fn literals(&mut self, shape: &Shape) -> Result<Option<Vec<Vec<u8>>>> {
        let texts: Vec<Vec<u8>> = match &shape.kind {
            _ if shape.gap.is_some() => return Ok(None),
            Kind::Null => vec!["null".into()],
            Kind::Boolean(value) => vec![value.to_string().into()],
            Kind::Number(numbers) if numbers.is_constant => {
                vec![numbers.interval.low.value.text().into()]
            }
            Kind::String(Strings {
                constants: Some(constants),
                ..
            }) => constants.iter().map(|text| quoted(text)).collect(),
            _ => return Ok(None),
        };
        (self.algebra.budget).spend(texts.iter().map(|text| 6 + text.len() / 4).sum())?;
        Ok(Some(texts))
    }

    fn alternatives(&mut self, terms: Terms) -> Result<Vec<RuleId>> {
        let mut alternatives = Vec::new();
        let mut literals = Vec::new();
        let shapes = self.algebra.expand_all(terms)?;
        literals.extend(other_spellings(&shapes).into_iter().map(Vec::from));
        for shape in shapes {
            if let Some(texts) = self.literals(&shape)? {
                literals.extend(texts);
                continue;
            }
            alternatives.extend(match shape.kind {
                Kind::Number(numbers) => {
                    let rule = NumberRule::new(numbers.interval, numbers.step, numbers.is_integer);
                    let gap = numbers.avoided.into_values().next().map(Gap::negated);
                    if rule.is_empty(self.algebra.budget)? {
                        continue;
                    }
                    Some(self.add(Rule::Number(rule), gap)?)
                }
                Kind::String(strings) => self.string(strings)?,
                Kind::Array(arrays) => Some(self.array(&arrays, shape.gap)?),
                Kind::Object(objects) => Some(self.object(*objects, shape.gap)?),
                // Only arrays and objects have gaps, so these were literals.
                Kind::Null | Kind::Boolean(_) => None,
            });
        }
        if !literals.is_empty() {
            literals.sort_unstable();
            literals.dedup();
            alternatives.push(self.add(Rule::Literals(literals), None)?);
        }
        Ok(alternatives)
    }

    fn string(&mut self, strings: Strings<'a>) -> Result<Option<RuleId>> {
        if let Some(&id) = self.strings.get(&strings) {
            return Ok(id);
        }
        let rule = StringRule::new(
            self.algebra.languages,
            strings.language,
            strings.length,
            strings.is_plain,
            self.algebra.budget,
        )?;
        let id = rule
            .map(|rule| self.add(Rule::String(rule), None))
            .transpose()?;
        self.strings.insert(strings, id);
        Ok(id)
    }

    fn array(&mut self, arrays: &Arrays, mut gap: Option<Gap>) -> Result<RuleId> {
        let mut wanted = None;
        for (&term, &keyword) in &arrays.wanted {
            if arrays.prefix.is_empty() && self.all_items_meet(arrays, term)? {
                continue;
            }
            if wanted.is_some() || !arrays.prefix.is_empty() {
                gap = gap.or(Some(keyword));
            } else {
                wanted = Some(self.value(&(&arrays.rest | &[term].into()))?);
            }
        }
        let has_room = |index| !arrays.item(index).contains(&Term::Never);
        let may_have_two = arrays.length.max > 1 && has_room(0) && has_room(1);
        if let Some(keyword) = arrays.unique.filter(|_| may_have_two) {
            if let (None, Some(set)) = (wanted, self.set(arrays)?) {
                return self.add(Rule::Object(set), gap);
            }
            gap = gap.or(Some(Gap {
                keyword,
                problem: "needs items from an `enum`: remove it, and check it in the client",
            }));
        }
        let prefix = arrays.prefix.iter().map(|terms| self.value(terms));
        let rule = ArrayRule {
            prefix: prefix.collect::<Result<_>>()?,
            rest: self.value(&arrays.rest)?,
            length: arrays.length,
            wanted,
        };
        self.add(Rule::Array(rule), gap)
    }

    fn all_items_meet(&mut self, arrays: &Arrays, term: Term) -> Result<bool> {
        let Term::Valid(schema, is_valid) = term else {
            return Ok(false);
        };
        let opposite = [Term::Valid(schema, !is_valid)].into();
        self.algebra.conflict(&(&arrays.rest | &opposite))
    }

    /// Returns the rule for arrays of distinct items, if those are constants without parts.
    fn set(&mut self, arrays: &Arrays) -> Result<Option<ObjectRule>> {
        if !arrays.prefix.is_empty() {
            return Ok(None);
        }
        let mut names = Vec::new();
        for shape in self.algebra.expand_all(arrays.rest.iter().copied())? {
            let Some(texts) = self.literals(&shape)? else {
                return Ok(None);
            };
            names.extend(texts);
        }
        names.sort_unstable();
        names.dedup();
        let member = Member {
            value: None,
            is_required: false,
            meets: 0,
        };
        Ok(Some(ObjectRule {
            brackets: *b"[]",
            members: vec![member; names.len()],
            names,
            others: Vec::new(),
            has_others_last: false,
            required: 0,
            size: arrays.length,
            demands: 0,
        }))
    }

    fn object(&mut self, mut objects: Objects<'a>, mut gap: Option<Gap>) -> Result<RuleId> {
        if objects.size.max != UNLIMITED || objects.demands.len() >= u32::BITS as usize {
            gap = gap.or(objects.demands.values().next().copied().map(Gap::negated));
            objects.demands.clear();
        }
        let mut keys = Vec::new();
        for shape in self.algebra.expand_all(objects.keys.iter().copied())? {
            if let Kind::String(strings) = shape.kind {
                for &name in strings.constants.iter().flatten() {
                    let terms = self.algebra.member(&objects, name)?;
                    objects.named.insert(name, terms);
                }
                keys.push(strings);
            }
        }
        let mut named = Vec::new();
        for (&name, terms) in &objects.named {
            self.algebra.budget.spend(8 + name.len() / 8)?;
            let mut is_allowed = false;
            for strings in &keys {
                is_allowed |= self.algebra.has_string(strings, name)?;
            }
            let mut meets = 0;
            for (bit, &language) in objects.demands.keys().enumerate() {
                let Algebra {
                    languages, budget, ..
                } = &mut self.algebra;
                meets |= u32::from(languages.contains(language, name, budget)?) << bit;
            }
            let never = [Term::Never].into();
            let member = Member {
                value: Some(self.value(if is_allowed { terms } else { &never })?),
                is_required: objects.required.contains(name),
                meets,
            };
            named.push((quoted(name), member));
        }
        named.sort_unstable_by(|a, b| a.0.cmp(&b.0));
        let (names, members) = named.into_iter().unzip();
        let rule = ObjectRule {
            brackets: *b"{}",
            names,
            members,
            others: self.other_keys(&objects, &keys)?,
            has_others_last: objects.others.is_empty(),
            required: objects.required.len() as u32,
            size: objects.size,
            demands: (1 << objects.demands.len()) - 1,
        };
        let id = self.add(Rule::Object(rule), gap)?;
        (self.pruner.size_keywords).extend(objects.size_keyword.map(|keyword| (id, keyword)));
        Ok(id)
    }

    fn other_keys(
        &mut self,
        objects: &Objects,
        keys: &[Strings],
    ) -> Result<Vec<(ValueId, Member)>> {
        let mut classes = vec![KeyClass {
            language: Language::ALL,
            terms: Terms::new(),
            meets: 0,
        }];
        for &(language, term) in &objects.others {
            classes = self.split(classes, language, |class| {
                class.terms.insert(term);
            })?;
        }
        for (bit, &language) in objects.demands.keys().enumerate() {
            classes = self.split(classes, language, |class| class.meets |= 1 << bit)?;
        }
        let mut others = Vec::new();
        for class in classes {
            let Algebra {
                languages, budget, ..
            } = &mut self.algebra;
            let unnamed =
                languages.except(&Vec::from_iter(objects.named.keys().copied()), budget)?;
            let unnamed = languages.intersection(class.language, unnamed, budget)?;
            let mut alternatives = Vec::new();
            for strings in keys.iter().filter(|strings| strings.constants.is_none()) {
                let Algebra {
                    languages, budget, ..
                } = &mut self.algebra;
                budget.spend(4)?;
                let language = languages.intersection(unnamed, strings.language, budget)?;
                alternatives.extend(self.string(Strings {
                    language,
                    length: strings.length,
                    is_plain: strings.is_plain,
                    constants: None,
                })?);
            }
            let member = Member {
                value: Some(self.value(&class.terms)?),
                is_required: false,
                meets: class.meets,
            };
            others.push((self.add_value(alternatives)?, member));
        }
        Ok(others)
    }

    /// Splits each class into the keys outside a language, and those inside, which are marked.
    /// Drops the classes that can have no value.
    fn split(
        &mut self,
        classes: Vec<KeyClass>,
        language: Language,
        mark: impl Fn(&mut KeyClass),
    ) -> Result<Vec<KeyClass>> {
        let Algebra {
            languages, budget, ..
        } = &mut self.algebra;
        let complement = languages.complement(language, budget)?;
        let mut parts = Vec::new();
        for mut outside in classes {
            budget.spend(16 + outside.terms.len())?;
            let mut inside = outside.clone();
            mark(&mut inside);
            inside.language = languages.intersection(inside.language, language, budget)?;
            outside.language = languages.intersection(outside.language, complement, budget)?;
            parts.extend([inside, outside]);
        }
        parts.retain(|class| {
            class.language != Language::EMPTY && !class.terms.contains(&Term::Never)
        });
        Ok(parts)
    }
}
