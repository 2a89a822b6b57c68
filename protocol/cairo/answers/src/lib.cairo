//! The `Answers` contract, and a library for the contracts that rely on it (`docs/reference/answers.md`).

pub mod contract;
mod hashes;
pub mod question;
pub mod template;
pub mod words;
