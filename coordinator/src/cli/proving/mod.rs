//! Implements `prove`, `verify`, `compress`, `inspect`, `score`, `generate` and `tokenize`.

pub(crate) mod ancestors;
pub(crate) mod batch;
pub(crate) mod compress;
pub(crate) mod continuing;
pub(crate) mod decoding;
pub(crate) mod derived_seed;
pub(crate) mod expectations;
pub(crate) mod generate;
pub(crate) mod given_completions;
pub(crate) mod hidden_text;
pub(crate) mod inspect;
pub(crate) mod inspect_chain;
pub(crate) mod prompts;
pub(crate) mod proof_report;
pub(crate) mod prove;
pub(crate) mod question_set;
pub(crate) mod ranking;
pub(crate) mod request_prompt;
pub(crate) mod score;
pub(crate) mod score_report;
pub(crate) mod strict;
pub(crate) mod texts;
pub(crate) mod token_ids;
pub(crate) mod tokenize;
pub(crate) mod verify;
pub(crate) mod verify_response;
