//! Implements the commands that go from a model's name to a verified proof: `demo` and `run`.

pub mod demo;
pub mod run;
