//! Implements the commands that go from a model's name to a verified proof: `demo` and `run`.

pub mod demo;
#[cfg(feature = "serve")]
pub mod run;
