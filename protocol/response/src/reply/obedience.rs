//! Decides whether the parameters that a request's reader ignored could change its answer. Servers
//! and the proxy refuse such a request, and verifiers warn of an answer to it.

use super::error::RequestError;
use super::parameters::{Fallback, Parameter};
use super::request::Request;
use super::tools::STRICT;

const NO_STRICT_TOOLS: &str = "strict tools need an int16 decoder with public weights, which no \
    upstream serves, and a notation of calls that a grammar can describe: set `strict` to false";
const NO_STRICT_SCHEMA: &str = "no grammar enforces this tool's `parameters`: set `strict` to false, \
    or send them as a `response_format` to learn which keyword is the cause";

impl Request {
    /// Returns the ignored parameters without which the answer may not be the requested one. The
    /// request must be [constrained](Self::constrain), which decides about strict tools.
    pub fn disobeyed(&self) -> impl Iterator<Item = &str> {
        let constraint = self.decoding.constraint.as_ref();
        // Beside stop sequences, strict tools are listed although their calls are constrained.
        let has_calls = constraint.is_some_and(|it| it.calls.is_some());
        let is_needed = move |name: &&String| match name.as_str() {
            STRICT => !has_calls,
            _ => names_strict_tool(name) || self.needed.contains(name),
        };
        self.ignored.iter().filter(is_needed).map(String::as_str)
    }

    /// Returns the disobeyed parameters that a receipt does not list. A server could otherwise drop them
    /// unnoticed, by signing an earlier level. Strict tools are left out, because they need the model.
    pub fn unlisted<'a>(&'a self, listed: &'a [String]) -> impl Iterator<Item = &'a String> {
        self.needed.iter().filter(|name| !listed.contains(name))
    }

    /// Whether every server ignores this parameter, and the answer cannot depend on it. This needs no
    /// model, so it judges what a receipt lists as ignored.
    #[must_use]
    pub fn is_harmless_to_ignore(&self, name: &str) -> bool {
        let is_unneeded = || self.disobeyed().all(|other| other != name);
        name == "prove" || (name != STRICT && self.ignores(name) && is_unneeded())
    }

    /// Checks that no parameter is [disobeyed](Self::disobeyed). With `excuses_sampling`, the answer
    /// may be greedy although the request samples.
    ///
    /// # Errors
    /// The error names the parameter that is most likely the cause, and a remedy.
    pub fn check_obeyed(&self, excuses_sampling: bool) -> Result<(), RequestError> {
        let fallback = |name: &str| Parameter::named(name).map(|it| it.fallback);
        let is_sampler = |name: &str| matches!(fallback(name), Some(Fallback::Sampler(_)));
        // Without the temperature no limit applies, and without a tool's schema no other tool's may.
        let priority = |name: &&str| match *name {
            "temperature" => 0,
            "top_k" => 1,
            STRICT => 3,
            _ => 2,
        };
        let names = self.disobeyed();
        let names = names.filter(|name| !(excuses_sampling && is_sampler(name)));
        let Some(name) = names.min_by_key(priority) else {
            return Ok(());
        };
        let hint = match fallback(name) {
            Some(Fallback::Sampler(hint) | Fallback::Refuse(hint)) => hint,
            _ if name == STRICT => NO_STRICT_TOOLS,
            _ if names_strict_tool(name) => NO_STRICT_SCHEMA,
            _ => "it belongs to another route, or another parameter replaces it",
        };
        Err(RequestError::unsupported_parameter(name, hint))
    }
}

fn names_strict_tool(name: &str) -> bool {
    name.starts_with("tools[") && name.ends_with("].strict")
}
