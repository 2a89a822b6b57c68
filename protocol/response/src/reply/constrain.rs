//! Derives the constraint on a request's answers from its schemas and from the way in which its
//! model writes replies. Servers, auditors and verifiers all do this, so their masks agree.

use super::decoder::ReplyFormat;
use super::error::RequestError;
use super::prompt::EncodedPrompt;
use super::request::Request;
use super::response_format;
use super::tools::STRICT;
use crate::schema::{CallCount, CallFormat, Calls, Constraint, StrictTools, Validator, Vocabulary};

impl Request {
    /// Whether [`Self::constrain`] has anything to do.
    #[must_use]
    pub const fn may_be_constrained(&self) -> bool {
        self.decoding.constraint.is_some() || self.has_strict_tools
    }

    /// Whether a parameter is not obeyed.
    #[must_use]
    pub fn ignores(&self, parameter: &str) -> bool {
        self.ignored.iter().any(|name| name == parameter)
    }

    /// Replaces each schema, here and in a prompt's `format`, by its counterpart in `logged` if only
    /// the drift of doubles separates them. A request that was saved as parsed JSON then gives the
    /// server's constraint and reply. This comes before [`Self::constrain`], or after
    /// [`Self::constrain_call`].
    pub fn restore_numbers(&mut self, format: &mut ReplyFormat, logged: &Constraint) {
        if let Some(constraint) = &mut self.decoding.constraint {
            constraint.restore_numbers(logged);
        }
        for (name, schema) in logged.calls.iter().flat_map(|calls| &calls.tools) {
            if let Some(schema) = schema {
                format.rules.restore_numbers(name, schema);
            }
        }
    }

    /// Makes the answers follow the request's schema and its strict tools, and makes `prompts` read
    /// them accordingly. `tools.strict` stays ignored unless all strict tools are obeyed, and a call
    /// that is cut off gives `length`. This compiles grammars, so it can block for a moment.
    ///
    /// # Errors
    /// The content's constraint is refused, or the model cannot combine it with tools.
    pub fn constrain(
        &mut self,
        prompts: &mut [EncodedPrompt],
        vocabulary: &Vocabulary,
    ) -> Result<(), RequestError> {
        let Some(first) = prompts.first().filter(|_| self.may_be_constrained()) else {
            return Ok(());
        };
        let mut format = first.format.clone();
        match self.decoding.constraint.clone() {
            Some(ids) if ids.names_tokens() => ids.check_tokens(vocabulary)?,
            Some(content) => self.constrain_reply(content, &mut format, vocabulary)?,
            None if format.rules.strict_tools().next().is_none() => self.report_refused(&[]),
            None => self.constrain_calls(&mut format, vocabulary),
        }
        // Only a chat has a format of its own, and it has one prompt.
        for prompt in prompts {
            prompt.format = format.clone();
        }
        Ok(())
    }

    /// Constrains a reply whose content has a schema, a list of choices or a regular expression.
    fn constrain_reply(
        &mut self,
        mut constraint: Constraint,
        format: &mut ReplyFormat,
        vocabulary: &Vocabulary,
    ) -> Result<(), RequestError> {
        let content = Validator::of_content(&constraint)?;
        constraint.reasoning = format.reasoning;
        if format.rules.has_tools() {
            let notation = format.call_format(vocabulary).ok_or_else(|| {
                response_format::conflict("`tools` in this model's notation of calls")
            })?;
            let mut strict = StrictTools::new(format.rules.strict_tools(), notation);
            let validator = strict.compile();
            add_calls(&mut constraint, format, notation, &strict);
            constraint.compile(Some(vocabulary))?;
            self.report_refused(&strict.refused);
            format.rules.validate_with(validator);
        } else if constraint.schema().is_empty() {
            // A text that is valid alone may be refused after reasoning.
            if constraint.reasoning.is_some() {
                constraint.compile(Some(vocabulary))?;
            }
        } else {
            constraint.has_grammar_1 = self.stops.is_empty() && constraint.in_grammar_1().is_ok();
        }
        format.content = Some(content);
        self.decoding.constraint = Some(constraint);
        Ok(())
    }

    /// Constrains the calls of a reply whose content is free, if that is possible.
    fn constrain_calls(&mut self, format: &mut ReplyFormat, vocabulary: &Vocabulary) {
        let Some(notation) = format.call_format(vocabulary) else {
            return;
        };
        let mut strict = StrictTools::new(format.rules.strict_tools(), notation);
        let validator = strict.compile();
        let mut constraint = Constraint::of_text(String::new());
        constraint.reasoning = format.reasoning;
        add_calls(&mut constraint, format, notation, &strict);
        // Grammar 1 has no masks once `ignored` lists `tools.strict`.
        constraint.has_grammar_1 =
            self.has_strict_call && strict.refused.is_empty() && constraint.in_grammar_1().is_ok();
        if let Some(calls) = &mut constraint.calls
            && constraint.has_grammar_1
            && !format.rules.asks_for_several()
        {
            calls.count = CallCount::Unclosed;
        }
        if validator.is_none() {
            self.report_refused(&strict.refused);
        } else if constraint.compile(Some(vocabulary)).is_ok() {
            // A stop sequence can cut a call off, and the verifier requires the finish reason
            // `stop` then. So only `ignored` can tell the client that calls may not be whole.
            if self.stops.is_empty() || !strict.refused.is_empty() {
                self.report_refused(&strict.refused);
            }
            format.rules.validate_with(validator);
            self.decoding.constraint = Some(constraint);
        }
    }

    /// Lists the strict tools at these positions as ignored, and no others.
    pub(super) fn report_refused(&mut self, positions: &[usize]) {
        self.ignored
            .retain(|name| name != STRICT || !positions.is_empty());
        let name = |position| format!("tools[{position}].strict");
        self.ignored.extend(positions.iter().map(name));
    }
}

/// Allows the calls of a prompt's tools.
pub(super) fn add_calls(
    constraint: &mut Constraint,
    format: &ReplyFormat,
    notation: CallFormat,
    strict: &StrictTools,
) {
    let tool = |name: &str| (name.to_owned(), strict.schema(name));
    constraint.prefix.clone_from(&format.call_prefix);
    constraint.calls = Some(Calls {
        format: notation,
        count: if format.rules.allows_several() {
            CallCount::Any
        } else {
            CallCount::One
        },
        tools: format.rules.names().map(tool).collect(),
    });
}
