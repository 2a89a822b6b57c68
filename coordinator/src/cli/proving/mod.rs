//! Implements `prove`, `verify`, `compress`, `inspect`, `score`, `generate` and `tokenize`.

pub mod ancestors;
pub mod batch;
pub mod compress;
pub mod continuing;
pub mod decoding;
pub mod derived_seed;
pub mod expectations;
pub mod generate;
pub mod given_completions;
pub mod hidden_text;
pub mod inspect;
pub mod inspect_chain;
pub mod prompts;
pub mod proof_report;
pub mod prove;
pub mod question_set;
pub mod ranking;
pub mod request_prompt;
pub mod score;
pub mod score_report;
pub mod strict;
pub mod texts;
pub mod token_ids;
pub mod tokenize;
pub mod verify;
pub mod verify_response;
