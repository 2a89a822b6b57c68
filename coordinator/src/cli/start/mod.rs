//! Implements the commands that go from a model's name to a verified proof: `demo` and `run`.

pub(crate) mod demo;
#[cfg(feature = "serve")]
pub(crate) mod run;
