//! Defines the compiled form of schemas. Every rule in it has a text, so a reply has no dead ends.

use super::number::NumberRule;
use super::text::StringRule;

/// An index into [`Rules::values`].
pub type ValueId = u32;
/// An index into [`Rules::rules`].
pub type RuleId = u32;
/// The maximum of a count that has none.
pub const UNLIMITED: u32 = u32::MAX;

/// Limits on the number of characters, items or members.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Count {
    pub min: u32,
    pub max: u32,
}

impl Default for Count {
    fn default() -> Self {
        Self::at_least(0)
    }
}

impl Count {
    pub(crate) const fn at_least(min: u32) -> Self {
        Self {
            min,
            max: UNLIMITED,
        }
    }

    pub(crate) const fn at_most(max: u32) -> Self {
        Self { min: 0, max }
    }

    pub fn intersection(self, other: Self) -> Option<Self> {
        let min = self.min.max(other.min);
        let max = self.max.min(other.max);
        (min <= max && min != UNLIMITED).then_some(Self { min, max })
    }

    pub fn contains(self, count: usize) -> bool {
        (self.min as usize..=self.max as usize).contains(&count)
    }

    /// Counts one more. Without a maximum, counting stops at the minimum or at `needed`, so that
    /// states repeat.
    pub fn after(self, count: u32, needed: u32) -> u32 {
        if self.max == UNLIMITED {
            (count + 1).min(self.min.max(needed))
        } else {
            count + 1
        }
    }
}

/// A set of arrays.
pub struct ArrayRule {
    pub prefix: Vec<ValueId>,
    pub rest: ValueId,
    pub length: Count,
    /// The part of `rest` to which some item must belong. There is then no prefix.
    pub wanted: Option<ValueId>,
}

/// The rule for an object's member, after its key.
#[derive(Clone, Copy)]
pub struct Member {
    /// The items of a set have no value.
    pub value: Option<ValueId>,
    pub is_required: bool,
    /// The bits of [`ObjectRule::demands`] that this key meets.
    pub meets: u32,
}

/// A set of objects. An array of distinct constants is read like an object without values.
pub struct ObjectRule {
    pub brackets: [u8; 2],
    /// The spellings of the keys that may appear once, in ascending order.
    pub names: Vec<Vec<u8>>,
    /// The member of each name.
    pub members: Vec<Member>,
    /// The other keys, as sets of strings.
    pub others: Vec<(ValueId, Member)>,
    /// Whether other keys must follow the required ones, because the schema does not describe them.
    /// A model does not see the schema, so nothing else would lead it to those.
    pub has_others_last: bool,
    pub required: u32,
    pub size: Count,
    /// One bit for each set of keys of which one must appear. The size then has no maximum.
    pub demands: u32,
}

/// One alternative of a value.
pub enum Rule {
    /// These texts, in ascending order.
    Literals(Vec<Vec<u8>>),
    Number(NumberRule),
    String(StringRule),
    Array(ArrayRule),
    Object(ObjectRule),
}

/// The rules of all schemas in a grammar.
#[derive(Default)]
pub struct Rules {
    /// The alternatives of each value.
    pub values: Vec<Vec<RuleId>>,
    pub rules: Vec<Rule>,
}
