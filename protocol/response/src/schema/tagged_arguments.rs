//! Describes arguments that each stand between tags, as Qwen3-Coder and GLM write them.
//!
//! Such a string has no quotation marks, so no grammar of JSON applies to it. It can be any text,
//! or one of a list.

use super::Vocabulary;
use super::calls::object_schema;
use super::syntax::{Markers, choice, optional, repeat, sequence, spaced, text, text_through};
use crate::grammar::Expression::{self, Json, Space};
use serde_json::{Map, Value};

/// Maximum number of schemas and types that are visited for one tool. References can form cycles.
const MAX_ARGUMENT_SCHEMAS: usize = 64;
/// Maximum number of a tool's values that need their own copy of its definitions.
const MAX_COPIES: usize = 8;
/// Maximum number of constants in a tool's values. References could multiply them.
const MAX_CONSTANTS: usize = 1024;

const KEY_CLOSING: &str = "</arg_key>";
const DEFINITIONS: [&str; 2] = ["$defs", "definitions"];
/// The keywords that restrict values in a way that these notations cannot follow.
const COMBINATORS: [&str; 8] = [
    "$ref", "allOf", "anyOf", "const", "enum", "if", "not", "oneOf",
];
const STRING_KEYWORDS: [&str; 4] = ["format", "maxLength", "minLength", "pattern"];

/// The tags around an argument.
#[derive(Clone, Copy)]
pub enum ArgumentTags {
    Xml,
    Pairs,
}

/// Translates the schemas of one tool's properties.
struct Translator<'a> {
    root: &'a Value,
    tags: ArgumentTags,
    markers: Markers<'a>,
    visited: usize,
    copies: usize,
    constants: usize,
}

fn has_any(schema: &Map<String, Value>, keywords: &[&str]) -> bool {
    keywords.iter().any(|keyword| schema.contains_key(*keyword))
}

impl ArgumentTags {
    /// Returns all arguments of a call, each after optional white space. Every property of the
    /// schema must be required: the order is fixed, which would make the model lose optional ones.
    pub fn expression(self, schema: Option<&Value>, markers: Markers<'_>) -> Option<Expression> {
        let Some(schema) = schema else {
            let any = text_through(self.closing());
            return Some(repeat(self.argument(None, any, markers)));
        };
        let root = object_schema(schema.clone())?;
        let no_properties = Map::new();
        let properties = root["properties"].as_object().unwrap_or(&no_properties);
        let required = root["required"].as_array().into_iter().flatten();
        let listed: Vec<&str> = required.map(Value::as_str).collect::<Option<_>>()?;
        let mut sorted = listed.clone();
        sorted.sort_unstable();
        let mut names: Vec<&str> = properties.keys().map(String::as_str).collect();
        names.sort_unstable();
        let has_tag = |name: &&str| name.contains(['<', '>']);
        if sorted != names || names.iter().any(has_tag) || has_any(root.as_object()?, &COMBINATORS)
        {
            return None;
        }
        let mut translator = Translator {
            root: &root,
            tags: self,
            markers,
            visited: 0,
            copies: 0,
            constants: 0,
        };
        let mut arguments = Vec::new();
        for name in listed {
            let value = translator.value(&properties[name])?;
            arguments.push((name, self.argument(Some(name), value, markers)));
        }
        // A model follows the order of `required`, or that in which its prompt lists the properties.
        let in_order = |arguments: &[(&str, Expression)]| {
            sequence(arguments.iter().map(|(_, argument)| argument.clone()))
        };
        let mut orders = vec![in_order(&arguments)];
        if !arguments.is_sorted_by_key(|(name, _)| *name) {
            arguments.sort_by_key(|(name, _)| *name);
            orders.push(in_order(&arguments));
        }
        Some(choice(orders))
    }

    /// Whether the tags that end a text are texts themselves. No text stops at a special token.
    pub(crate) fn are_texts(self, vocabulary: &Vocabulary) -> bool {
        let ends = [self.closing(), KEY_CLOSING];
        ends.iter().all(|end| vocabulary.special(end).is_none())
    }

    const fn closing(self) -> &'static str {
        match self {
            Self::Xml => "</parameter>",
            Self::Pairs => "</arg_value>",
        }
    }

    /// Returns an argument with this name, or with any. `value` includes the closing tag.
    fn argument(self, name: Option<&str>, value: Expression, markers: Markers<'_>) -> Expression {
        let key = |end: &str| match name {
            Some(name) => sequence([text(name), markers.of(end)]),
            None => text_through(end),
        };
        let start = match self {
            Self::Xml => sequence([text("<parameter="), key(">")]),
            Self::Pairs => spaced([
                sequence([markers.of("<arg_key>"), key(KEY_CLOSING)]),
                markers.of("<arg_value>"),
            ]),
        };
        sequence([Space, start, value])
    }
}

impl Translator<'_> {
    fn visit(&mut self) -> Option<()> {
        self.visited += 1;
        (self.visited <= MAX_ARGUMENT_SCHEMAS).then_some(())
    }

    /// Returns the values of a schema, with the closing tag.
    fn value(&mut self, schema: &Value) -> Option<Expression> {
        self.visit()?;
        let mut keywords = schema.as_object()?.clone();
        let combinator = COMBINATORS
            .into_iter()
            .find_map(|keyword| Some((keyword, keywords.remove(keyword)?)));
        if has_any(&keywords, &COMBINATORS) {
            return None;
        }
        let restricts_strings = has_any(&keywords, &STRING_KEYWORDS);
        let alternatives: Option<Vec<_>> = match combinator {
            None => match &schema["type"] {
                Value::Array(kinds) => kinds.iter().map(|kind| self.typed(schema, kind)).collect(),
                kind => return self.typed(schema, kind),
            },
            Some(_) if restricts_strings => None,
            Some(("$ref", Value::String(path))) => {
                return self.value(self.root.pointer(path.strip_prefix('#')?)?);
            }
            Some(("anyOf", Value::Array(schemas))) => {
                schemas.iter().map(|schema| self.value(schema)).collect()
            }
            Some(("enum", Value::Array(values))) => {
                values.iter().map(|value| self.constant(value)).collect()
            }
            Some(("const", value)) => return self.constant(&value),
            Some(_) => None,
        };
        alternatives.map(choice)
    }

    /// Returns the values of a schema that have one type.
    fn typed(&mut self, schema: &Value, kind: &Value) -> Option<Expression> {
        self.visit()?;
        let mut keywords = schema.as_object()?.clone();
        if kind.as_str()? == "string" {
            let is_plain = !has_any(&keywords, &STRING_KEYWORDS);
            return is_plain.then(|| text_through(self.tags.closing()));
        }
        keywords.insert("type".to_owned(), kind.clone());
        if schema.to_string().contains("\"$ref\":") {
            // The value becomes the root of its references, so they must all go to definitions.
            let whole = self.root.to_string();
            let count = |start: &str| whole.matches(&format!("\"$ref\":{start}")).count();
            let local = DEFINITIONS.map(|name| count(&format!("\"#/{name}/")));
            self.copies += 1;
            if self.copies > MAX_COPIES || count("") != local.iter().sum::<usize>() {
                return None;
            }
            let copy = |name: &str| Some((name.to_owned(), self.root.get(name)?.clone()));
            keywords.extend(DEFINITIONS.into_iter().filter_map(copy));
        }
        Some(self.closed(Json(keywords.into())))
    }

    fn constant(&mut self, value: &Value) -> Option<Expression> {
        self.constants += 1;
        let written = value.as_str().map_or_else(|| value.to_string(), Into::into);
        let is_usable = self.constants <= MAX_CONSTANTS && !written.contains(['<', '\n']);
        is_usable.then(|| self.closed(text(&written)))
    }

    fn closed(&self, value: Expression) -> Expression {
        let line_break = || match self.tags {
            ArgumentTags::Xml => optional(text("\n")),
            ArgumentTags::Pairs => sequence([]),
        };
        let closing = self.markers.of(self.tags.closing());
        sequence([line_break(), value, line_break(), closing])
    }
}
