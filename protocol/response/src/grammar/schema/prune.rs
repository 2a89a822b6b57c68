//! Removes the rules that have no text, so that every allowed beginning can be completed.

use super::document::Place;
use super::shape::Gap;
use crate::grammar::Result;
use crate::grammar::budget::Budget;
use crate::grammar::rules::{ArrayRule, Member, ObjectRule, Rule, RuleId, Rules, ValueId};
use std::collections::{BTreeMap, BTreeSet};

/// Finds which values of one schema have a text.
pub(crate) struct Pruner {
    /// The schema's own value, which the others follow.
    root: ValueId,
    has_text: Vec<bool>,
    /// The keywords that rules do not enforce.
    pub gaps: BTreeMap<RuleId, Gap>,
    /// The keywords that set the least sizes of objects.
    pub size_keywords: BTreeMap<RuleId, Place>,
}

impl Pruner {
    /// Prepares for the values that are added to these rules from now on.
    pub(crate) const fn new(rules: &Rules) -> Self {
        Self {
            root: rules.values.len() as ValueId,
            has_text: Vec::new(),
            gaps: BTreeMap::new(),
            size_keywords: BTreeMap::new(),
        }
    }

    fn has_text(&self, value: ValueId) -> bool {
        self.has_text[(value - self.root) as usize]
    }

    fn is_possible(&self, member: &Member) -> bool {
        member.value.is_none_or(|value| self.has_text(value))
    }

    /// Returns the length of the longest array.
    fn longest(&self, rule: &ArrayRule) -> u32 {
        let mut items = rule.prefix.iter().chain([&rule.rest]);
        let impossible = items.position(|&item| !self.has_text(item));
        impossible.map_or(rule.length.max, |index| rule.length.max.min(index as u32))
    }

    fn has_object(&self, rule: &ObjectRule) -> bool {
        let named = || rule.members.iter().filter(|x| self.is_possible(x));
        let others = || {
            let others = rule.others.iter();
            others.filter(|(key, member)| self.has_text(*key) && self.is_possible(member))
        };
        let members = named().chain(others().map(|other| &other.1));
        named().filter(|member| member.is_required).count() == rule.required as usize
            && rule.required <= rule.size.max
            && (others().next().is_some() || named().count() >= rule.size.min as usize)
            && members.fold(0, |met, member| met | member.meets) == rule.demands
    }

    fn rule_has_text(&self, rule: &Rule, budget: &mut Budget) -> Result<bool> {
        budget.spend(1)?;
        Ok(match rule {
            Rule::Array(rule) => {
                budget.spend(rule.prefix.len())?;
                self.longest(rule) >= rule.length.min
                    && rule.wanted.is_none_or(|wanted| self.has_text(wanted))
            }
            Rule::Object(rule) => {
                budget.spend(rule.members.len() + rule.others.len())?;
                self.has_object(rule)
            }
            Rule::Literals(_) | Rule::Number(_) | Rule::String(_) => true,
        })
    }

    /// Computes the least fixed point. Values mostly follow their users, so few passes are needed.
    fn find_texts(&mut self, rules: &Rules, budget: &mut Budget) -> Result<()> {
        let values = &rules.values[self.root as usize..];
        self.has_text = vec![false; values.len()];
        let mut has_changed = true;
        while std::mem::take(&mut has_changed) {
            budget.spend(values.len() / 8)?;
            for (index, alternatives) in values.iter().enumerate().rev() {
                for &id in alternatives {
                    if self.has_text[index] {
                        break;
                    }
                    self.has_text[index] = self.rule_has_text(&rules.rules[id as usize], budget)?;
                    has_changed |= self.has_text[index];
                }
            }
        }
        Ok(())
    }

    /// Prunes what the root reaches. Returns the first keyword there that is not enforced.
    pub(crate) fn prune(mut self, rules: &mut Rules, budget: &mut Budget) -> Result<Option<Gap>> {
        self.find_texts(rules, budget)?;
        let mut visited = BTreeSet::new();
        let mut pending = vec![self.root];
        while let Some(value) = pending.pop() {
            if !visited.insert(value) {
                continue;
            }
            for id in std::mem::take(&mut rules.values[value as usize]) {
                let rule = &mut rules.rules[id as usize];
                if self.rule_has_text(rule, budget)? {
                    pending.extend(self.prune_rule(rule));
                    if let Some(gap) = self.gap(id, rule) {
                        return Ok(Some(gap));
                    }
                    rules.values[value as usize].push(id);
                }
            }
        }
        Ok(None)
    }

    /// Removes the items and members that have no text, and returns the values of the others.
    fn prune_rule(&self, rule: &mut Rule) -> Vec<ValueId> {
        match rule {
            Rule::Array(rule) => {
                rule.length.max = self.longest(rule);
                let items = rule.prefix.iter().chain([&rule.rest]);
                let items = items.take(rule.length.max as usize).copied();
                items.chain(rule.wanted).collect()
            }
            Rule::Object(rule) => {
                let has_room = rule.required < rule.size.max;
                let fits = |x: &Member| (has_room || x.is_required) && self.is_possible(x);
                let mut is_kept = rule.members.iter().map(fits);
                rule.names.retain(|_| is_kept.next() == Some(true));
                rule.members.retain(fits);
                (rule.others).retain(|(key, member)| self.has_text(*key) && fits(member));
                let members = rule.members.iter().chain(rule.others.iter().map(|x| &x.1));
                members.filter_map(|member| member.value).collect()
            }
            Rule::Literals(_) | Rule::Number(_) | Rule::String(_) => Vec::new(),
        }
    }

    fn gap(&self, id: RuleId, rule: &Rule) -> Option<Gap> {
        // Keys without names may repeat, so only one of them is sure to count.
        let is_uncounted = matches!(rule, Rule::Object(rule)
            if !rule.others.is_empty() && rule.size.min > rule.required + 1);
        let keyword = self.size_keywords.get(&id).filter(|_| is_uncounted);
        self.gaps.get(&id).copied().or(keyword.map(|&keyword| Gap {
            keyword,
            problem: "may exceed the number of required properties only by one, unless all properties have names",
        }))
    }
}
