//! Adds the calls that a parser finds to a reply.
//!
//! At the levels that stream arguments, a call is announced as soon as its name is known. It cannot be
//! taken back, so it stays a call whatever follows. Other APIs have text only before calls, so the
//! reply has none after them. Both rules also apply without a stream, which therefore changes nothing.

use super::output::{Reply, ToolCall};
use super::tools::{ArgumentReader, CallRules, is_json_object};

/// The calls of one answer.
#[derive(Default)]
pub(crate) struct CallWriter {
    pub rules: CallRules,
    /// The announced call whose arguments are being read.
    open: Option<(ToolCall, ArgumentReader)>,
    has_calls: bool,
    /// The text after the first call, if the reply leaves it out.
    trailing_text: String,
    has_broken_call: bool,
}

impl CallWriter {
    pub(crate) fn new(rules: CallRules) -> Self {
        Self {
            rules,
            ..Self::default()
        }
    }

    /// Returns where the next text goes: to `field` of the reply, unless it follows a call.
    pub(crate) fn text<'a>(&'a mut self, field: &'a mut String) -> &'a mut String {
        if self.has_calls && self.rules.streams_arguments() {
            &mut self.trailing_text
        } else {
            field
        }
    }

    pub(crate) fn trailing_text(&self) -> &str {
        &self.trailing_text
    }

    /// Whether an announced call was cut off, or violates the schema of a strict tool.
    pub(crate) const fn has_broken_call(&self) -> bool {
        self.has_broken_call
    }

    pub(crate) const fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Adds whole calls if the rules allow them, and returns whether they do.
    pub(crate) fn admit(&mut self, calls: Vec<ToolCall>, reply: &mut Reply) -> bool {
        let is_allowed = self.rules.admit(&calls);
        if is_allowed {
            reply.calls.extend(calls);
            self.has_calls = true;
        }
        is_allowed
    }

    /// Adds a call without arguments, which the rules must [allow](CallRules::may_announce).
    pub(crate) fn announce(&mut self, name: &str, reader: ArgumentReader, reply: &mut Reply) {
        self.rules.count_call();
        self.has_calls = true;
        let call = ToolCall::new(name, "");
        reply.calls.push(call.clone());
        self.open = Some((call, reader));
    }

    /// Moves the open call's arguments from `rest` to `reply`. The call ends with them, or with the
    /// last text.
    pub(crate) fn read_arguments(&mut self, rest: &mut &str, is_last: bool, reply: &mut Reply) {
        let Some((call, reader)) = &mut self.open else {
            return;
        };
        let start = call.arguments.len();
        let has_ended = reader.read(rest, is_last, &self.rules, call);
        reply.continue_call(&call.arguments[start..]);
        if !has_ended && !is_last {
            return;
        }
        self.has_broken_call |= !has_ended || !self.rules.accepts_arguments(call);
        // What follows malformed arguments may be a part of them, and quote another call.
        if !is_json_object(&call.arguments) {
            self.rules.forbid_calls();
        }
        self.open = None;
    }
}
