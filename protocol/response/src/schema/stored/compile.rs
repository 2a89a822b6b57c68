//! Translates a JSON Schema to a grammar whose texts are all valid under it. A keyword that could
//! restrict values is either enforced or refused.

use super::grammar::{Count, Grammar, NodeId, RETURN, START};
use super::scalars::{self, Interval, Numbers};
use crate::schema::SchemaError;
use crate::verify::printable;
use serde_json::{Map, Value};
use std::collections::{BTreeMap, BTreeSet};

/// Limit on a grammar's nodes and the schema's visited values together. It keeps compiling within
/// milliseconds.
pub(crate) const MAX_SIZE: usize = 1 << 18;
/// Maximum nesting of schemas for one value. A cycle of references would be endless.
pub const MAX_DEPTH: usize = 32;

const TYPES: [&str; 7] = [
    "null", "boolean", "integer", "number", "string", "array", "object",
];
/// The keywords that restrict no value. So do those that begin with `x-`.
const ANNOTATIONS: [&str; 12] = [
    "$comment",
    "$defs",
    "$id",
    "$schema",
    "default",
    "definitions",
    "deprecated",
    "description",
    "examples",
    "readOnly",
    "title",
    "writeOnly",
];
/// The keywords that describe a value by its type.
const TYPE_KEYWORDS: [&str; 13] = [
    "additionalProperties",
    "exclusiveMaximum",
    "exclusiveMinimum",
    "items",
    "maxItems",
    "maxLength",
    "maximum",
    "minItems",
    "minLength",
    "minimum",
    "properties",
    "required",
    "type",
];
/// The keywords that describe a value by themselves.
const SOLE_KEYWORDS: [&str; 5] = ["$ref", "allOf", "anyOf", "const", "enum"];

static ANY: Value = Value::Bool(true);
static NOTHING: Value = Value::Bool(false);

/// A schema, with the one at which its references start.
#[derive(Clone, Copy)]
struct Schema<'a> {
    value: &'a Value,
    root: &'a Value,
}

fn invalid(keyword: &str, problem: &'static str) -> SchemaError {
    SchemaError::Keyword {
        keyword: printable(keyword),
        problem,
    }
}

/// Whether all fractions in a value are so short that every parser reads and prints them alike.
fn has_exact_numbers(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().all(has_exact_numbers),
        Value::Object(members) => members.values().all(has_exact_numbers),
        Value::Number(number) if number.is_f64() => {
            let text = number.to_string();
            text.len() <= f64::DIGITS as usize && !text.contains('e')
        }
        _ => true,
    }
}

impl<'a> Schema<'a> {
    fn child(self, value: &'a Value) -> Self {
        let is_base = |id: &str| !id.is_empty() && !id.starts_with('#');
        let root = if value["$id"].as_str().is_some_and(is_base) {
            value
        } else {
            self.root
        };
        Self { value, root }
    }

    /// Reads a keyword, if it is present.
    fn get<T>(
        self,
        keyword: &str,
        problem: &'static str,
        read: impl Fn(&'a Value) -> Option<T>,
    ) -> Result<Option<T>, SchemaError> {
        let value = self.value.get(keyword);
        value
            .map(|value| read(value).ok_or_else(|| invalid(keyword, problem)))
            .transpose()
    }

    fn list(self, keyword: &str) -> Result<&'a [Value], SchemaError> {
        Ok(self
            .get(keyword, "must be a list", Value::as_array)?
            .map_or(&[], Vec::as_slice))
    }

    fn subschema(self, keyword: &str, default: &'a Value) -> Result<Self, SchemaError> {
        let read = |value: &'a Value| (value.is_object() || value.is_boolean()).then_some(value);
        Ok(self.child(
            self.get(keyword, "must be one schema", read)?
                .unwrap_or(default),
        ))
    }

    /// Checks all keywords, and returns the one of [`SOLE_KEYWORDS`] that is among them.
    fn sole_keyword(self) -> Result<Option<&'static str>, SchemaError> {
        let sole = SOLE_KEYWORDS
            .into_iter()
            .find(|keyword| self.value.get(keyword).is_some());
        for keyword in self.value.as_object().into_iter().flat_map(Map::keys) {
            let keyword = keyword.as_str();
            let problem = match (keyword, sole) {
                _ if ANNOTATIONS.contains(&keyword) || keyword.starts_with("x-") => continue,
                ("oneOf", _) => "is not supported: use `anyOf`",
                _ if !TYPE_KEYWORDS.contains(&keyword) && !SOLE_KEYWORDS.contains(&keyword) => {
                    "is not supported: remove it, and check it in the client"
                }
                ("type", Some("const" | "enum")) => continue,
                _ if sole.is_none_or(|sole| sole == keyword) => continue,
                _ => "is not supported beside `$ref`, `allOf`, `anyOf`, `const` or `enum`",
            };
            return Err(invalid(keyword, problem));
        }
        Ok(sole)
    }

    fn referenced(self) -> Option<Self> {
        let pointer = self.value["$ref"].as_str();
        let mut names = pointer.filter(|text| !text.contains('%'))?.split('/');
        names.next().filter(|&first| first == "#")?;
        names.try_fold(self.child(self.root), |schema, name| {
            Some(schema.child(schema.value.pointer(&format!("/{name}"))?))
        })
    }

    fn types(self) -> Result<BTreeSet<&'static str>, SchemaError> {
        let read = |value: &Value| {
            let names = value
                .as_array()
                .map_or(std::slice::from_ref(value), Vec::as_slice);
            names
                .iter()
                .map(|name| TYPES.into_iter().find(|known| name == known))
                .collect()
        };
        Ok(match self.get("type", "must name types of JSON", read)? {
            Some(types) => types,
            None if self.value.get("properties").is_some() => ["object"].into(),
            None => TYPES.into(),
        })
    }

    fn count(self, min: &str, max: &str) -> Result<Count, SchemaError> {
        let read = |value: &Value| Some(usize::from(u16::try_from(value.as_u64()?).ok()?));
        let get = |keyword| self.get(keyword, "must be an integer from 0 to 65535", read);
        Ok(Count {
            min: get(min)?.unwrap_or(0),
            max: get(max)?,
        })
    }

    /// Returns the bounds, with the exclusive ones moved inwards by `margin`.
    fn interval(self, margin: i128) -> Result<Interval, SchemaError> {
        let read = |value: &Value| value.as_number()?.as_i128();
        let get = |keyword| self.get(keyword, "must be an integer of at most 64 bits", read);
        let lower = [
            get("minimum")?,
            get("exclusiveMinimum")?.map(|min| min + margin),
        ];
        let upper = [
            get("maximum")?,
            get("exclusiveMaximum")?.map(|max| max - margin),
        ];
        Ok(Interval {
            min: lower
                .into_iter()
                .flatten()
                .fold(Interval::WIDEST.min, i128::max),
            max: upper
                .into_iter()
                .flatten()
                .fold(Interval::WIDEST.max, i128::min),
        })
    }

    /// Returns the work of reading this schema without its subschemas.
    fn size(self) -> usize {
        let values = self.value.as_object().into_iter().flat_map(Map::values);
        let entries: usize = values
            .map(|value| 1 + value.as_array().map_or(0, Vec::len))
            .sum();
        entries + self.value["$ref"].as_str().map_or(0, str::len)
    }
}

struct Compiler<'a> {
    grammar: Grammar,
    character: NodeId,
    /// The rules of items and properties, by their schemas' addresses.
    rules: BTreeMap<*const Value, NodeId>,
    /// The rules that are used but not built yet.
    pending: BTreeMap<NodeId, Schema<'a>>,
    numbers: BTreeMap<Numbers, NodeId>,
    visited_size: usize,
}

/// Returns the grammar of a schema's texts.
pub fn compile(root: &Value) -> Result<Grammar, SchemaError> {
    let mut grammar = Grammar::new();
    let mut compiler = Compiler {
        character: scalars::character(&mut grammar),
        grammar,
        rules: BTreeMap::new(),
        pending: [(START, Schema { value: root, root })].into(),
        numbers: BTreeMap::new(),
        visited_size: 0,
    };
    while let Some((rule, schema)) = compiler.pending.pop_first() {
        let body = compiler.value(schema, 0)?;
        compiler.grammar.define(rule, &[body]);
    }
    compiler.grammar.pruned().ok_or(SchemaError::Unsatisfiable)
}

impl<'a> Compiler<'a> {
    /// Returns a rule that is built later, so that a schema may contain itself.
    fn rule(&mut self, schema: Schema<'a>) -> NodeId {
        *self.rules.entry(schema.value).or_insert_with(|| {
            let rule = self.grammar.choice(&[]);
            self.pending.insert(rule, schema);
            rule
        })
    }

    /// Builds the rule for one value.
    fn value(&mut self, schema: Schema<'a>, depth: usize) -> Result<NodeId, SchemaError> {
        match schema.value {
            _ if depth > MAX_DEPTH => return Err(SchemaError::TooDeep),
            Value::Bool(false) => return Ok(self.grammar.choice(&[])),
            Value::Bool(true) | Value::Object(_) => {}
            _ => return Err(SchemaError::NotSchema),
        }
        let alternatives = match schema.sole_keyword()? {
            Some("$ref") => {
                let missing = || {
                    invalid(
                        "$ref",
                        "must point into this schema like `#/$defs/NAME`, without `%`",
                    )
                };
                vec![self.value(schema.referenced().ok_or_else(missing)?, depth + 1)?]
            }
            Some("const") => self.literals(schema, std::slice::from_ref(&schema.value["const"]))?,
            Some("enum") => self.literals(schema, schema.list("enum")?)?,
            Some("allOf") if schema.list("allOf")?.len() != 1 => {
                return Err(invalid("allOf", "must have one schema: merge them"));
            }
            Some(keyword) => {
                let build = |value| self.value(schema.child(value), depth + 1);
                schema
                    .list(keyword)?
                    .iter()
                    .map(build)
                    .collect::<Result<_, _>>()?
            }
            None => {
                let build = |name| self.of_type(schema, name);
                schema
                    .types()?
                    .into_iter()
                    .map(build)
                    .collect::<Result<_, _>>()?
            }
        };
        self.visited_size += schema.size();
        if self.visited_size + self.grammar.nodes.len() > MAX_SIZE {
            return Err(SchemaError::TooManyStates);
        }
        Ok(self.grammar.choice(&alternatives))
    }

    fn literals(
        &mut self,
        schema: Schema<'a>,
        values: &[Value],
    ) -> Result<Vec<NodeId>, SchemaError> {
        if !values.iter().all(has_exact_numbers) {
            return Err(invalid(
                "enum",
                "or `const` has a number with too many digits",
            ));
        }
        let types = schema.types()?;
        let has_type = |value: &&Value| match value {
            Value::Null => types.contains("null"),
            Value::Bool(_) => types.contains("boolean"),
            Value::Number(_) => {
                types.contains("number") || (types.contains("integer") && !value.is_f64())
            }
            Value::String(_) => types.contains("string"),
            Value::Array(_) => types.contains("array"),
            Value::Object(_) => types.contains("object"),
        };
        let literal = |value: &Value| self.grammar.literal(&value.to_string(), RETURN);
        Ok(values.iter().filter(has_type).map(literal).collect())
    }

    fn of_type(&mut self, schema: Schema<'a>, name: &str) -> Result<NodeId, SchemaError> {
        Ok(match name {
            "null" => self.grammar.literal("null", RETURN),
            "boolean" => {
                let words = ["true", "false"].map(|word| self.grammar.literal(word, RETURN));
                self.grammar.choice(&words)
            }
            "string" => self.string(schema.count("minLength", "maxLength")?, RETURN),
            "array" => {
                let item = self.rule(schema.subschema("items", &ANY)?);
                let end = self.grammar.literal("]", RETURN);
                let items =
                    self.grammar
                        .repeat(item, schema.count("minItems", "maxItems")?, ",", end);
                self.grammar.literal("[", items)
            }
            "object" => {
                let end = self.grammar.literal("}", RETURN);
                let members = self.members(schema, end)?;
                self.grammar.literal("{", members)
            }
            _ => {
                let numbers = Numbers {
                    integers: schema.interval(1)?,
                    fractions: (name == "number").then_some(schema.interval(0)?),
                };
                let build = || scalars::number(&mut self.grammar, numbers);
                *self.numbers.entry(numbers).or_insert_with(build)
            }
        })
    }

    fn string(&mut self, length: Count, next: NodeId) -> NodeId {
        let end = self.grammar.literal("\"", next);
        let characters = self.grammar.repeat(self.character, length, "", end);
        self.grammar.literal("\"", characters)
    }

    /// Adds a colon and a value.
    fn after_key(&mut self, schema: Schema<'a>, next: NodeId) -> NodeId {
        let rule = self.rule(schema);
        let value = self.grammar.call(rule, next);
        self.grammar.separator(":", value)
    }

    /// Adds what stands between the braces of an object.
    fn members(&mut self, schema: Schema<'a>, end: NodeId) -> Result<NodeId, SchemaError> {
        let properties = schema.get("properties", "must be an object", Value::as_object)?;
        let mut required = BTreeSet::new();
        let mut names = Vec::new();
        for name in schema.list("required")? {
            let name = name
                .as_str()
                .ok_or_else(|| invalid("required", "must be a list of names"))?;
            names.extend(required.insert(name).then_some(name));
        }
        let listed: BTreeSet<&str> = properties
            .into_iter()
            .flat_map(Map::keys)
            .map(String::as_str)
            .collect();
        names.extend(listed.difference(&required));
        if names.is_empty() {
            let default = if properties.is_some() { &NOTHING } else { &ANY };
            let value = self.after_key(schema.subschema("additionalProperties", default)?, RETURN);
            let member = self.string(Count::default(), value);
            return Ok(self.grammar.repeat(member, Count::default(), ",", end));
        }
        let additional = schema.subschema("additionalProperties", &ANY)?;
        // These are the remaining members, as the first of the object and after an earlier one.
        let mut first = end;
        let mut later = end;
        for name in names.into_iter().rev() {
            let property = schema.value["properties"].get(name);
            let value = self.after_key(
                property.map_or(additional, |value| schema.child(value)),
                later,
            );
            let member = self.grammar.literal(&Value::from(name).to_string(), value);
            let with_comma = self.grammar.separator(",", member);
            if required.contains(name) {
                first = member;
                later = with_comma;
            } else {
                first = self.grammar.choice(&[member, first]);
                later = self.grammar.choice(&[with_comma, later]);
            }
        }
        Ok(first)
    }
}
