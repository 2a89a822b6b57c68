//! Finds the strict tools whose schemas an answer can follow. The others do not fail the request,
//! because every release has answered it.

use super::calls::CallFormat;
use super::syntax::Markers;
use super::{MAX_SCHEMA_BYTES, SchemaError, Validator, canonical, parse};
use crate::grammar::GrammarError;
use serde_json::Value;

/// Maximum number of groups of tools that are compiled in search of refused schemas. It suffices
/// for one among the most tools, and a hostile group can take as long as the largest grammar.
const MAX_ATTEMPTS: usize = 16;

/// A tool whose calls must follow its schema.
#[derive(Clone)]
struct StrictTool {
    position: usize,
    name: String,
    schema: String,
}

/// The strict tools of a request.
#[derive(Default)]
pub(crate) struct StrictTools {
    obeyed: Vec<StrictTool>,
    /// The positions in the request of those that are not obeyed.
    pub refused: Vec<usize>,
}

fn compile(tools: &[StrictTool]) -> Result<Validator, SchemaError> {
    Validator::of_tools(tools.iter().map(|tool| (&*tool.name, &*tool.schema)))
}

impl StrictTools {
    /// Takes each tool's position, name and schema. Refuses the schemas that are too long, or that
    /// the notation cannot express.
    pub(crate) fn new<'a>(
        tools: impl Iterator<Item = (usize, &'a str, &'a Value)>,
        format: CallFormat,
    ) -> Self {
        let can_express = |schema: &String| {
            parse(schema)
                .is_ok_and(|schema| format.arguments(Some(schema), Markers(None)).is_some())
        };
        let mut strict = Self::default();
        let mut bytes = 0;
        for (position, name, schema) in tools {
            let fits = |schema: &String| bytes + schema.len() <= MAX_SCHEMA_BYTES;
            let schema = canonical(schema.clone()).ok().filter(fits);
            bytes += schema.as_ref().map_or(0, String::len);
            let Some(schema) = schema.filter(can_express) else {
                strict.refused.push(position);
                continue;
            };
            strict.obeyed.push(StrictTool {
                position,
                name: name.to_owned(),
                schema,
            });
        }
        strict
    }

    /// Returns the schema of a tool that is obeyed.
    pub(crate) fn schema(&self, name: &str) -> Option<String> {
        let tool = self.obeyed.iter().find(|tool| tool.name == name)?;
        Some(tool.schema.clone())
    }

    /// Refuses the schemas that grammar 2 refuses, and returns the validator of the others, if any
    /// are left.
    pub(crate) fn compile(&mut self) -> Option<Validator> {
        let all = std::mem::take(&mut self.obeyed);
        let mut groups = vec![&all[..]];
        for _ in 0..MAX_ATTEMPTS {
            let Some(group) = groups.pop() else { break };
            match compile(group) {
                Ok(validator) if group.len() == all.len() => {
                    self.obeyed = all;
                    return Some(validator);
                }
                Ok(_) => self.obeyed.extend_from_slice(group),
                Err(SchemaError::Refused(GrammarError::TooLarge)) => {}
                Err(_) if group.len() > 1 => {
                    let (first, second) = group.split_at(group.len() / 2);
                    groups.extend([second, first]);
                }
                Err(_) => {}
            }
        }
        let validator = compile(&self.obeyed).ok();
        self.obeyed.retain(|_| validator.is_some());
        for tool in all {
            if self.schema(&tool.name).is_none() {
                self.refused.push(tool.position);
            }
        }
        self.refused.sort_unstable();
        validator
    }
}
