//! Constrains a request as grammar 1 does.

use crate::reply::constrain::add_calls;
use crate::reply::{Prompt, ReplyFormat, Request};
use crate::schema::{Constraint, StrictTools};

impl Request {
    /// Returns this request, which must not be [constrained](Self::constrain) yet, as it is read for a
    /// stored response of grammar 1, or `None` if that grammar refuses it. Its prompts may differ.
    /// [`Self::constrain_call`] comes next, unless the server declared that it ignores `tools.strict`.
    #[must_use]
    pub fn released(&self) -> Option<Self> {
        let mut request = self.clone();
        request.has_strict_tools = false;
        let Some(constraint) = &mut request.decoding.constraint else {
            return Some(request);
        };
        *constraint = constraint.in_grammar_1().ok()?;
        for (prompt, _) in &mut request.prompts {
            if matches!(prompt, Prompt::Conversation(chat) if chat.rules.has_tools()) {
                return None;
            }
            prompt.skip_reasoning();
        }
        self.stops.is_empty().then_some(request)
    }

    /// Constrains a demanded call of strict tools under grammar 1, if that supports their schemas and
    /// the notation in the prompt's `format`.
    pub fn constrain_call(&mut self, format: &ReplyFormat) {
        let Some(notation) = format.notation().filter(|_| self.has_strict_call) else {
            return;
        };
        let strict = StrictTools::new(format.rules.strict_tools(), notation);
        let mut constraint = Constraint::of_text(String::new());
        add_calls(&mut constraint, format, notation, &strict);
        if let Ok(constraint) = constraint.in_grammar_1() {
            self.decoding.constraint = Some(constraint);
            self.report_refused(&[]);
        }
    }
}
