//! Implements `bench`, `secrets`, `completions` and `manual`.

pub mod bench;
pub mod manual;
pub mod secrets;
