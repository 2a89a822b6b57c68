//! Implements the verifier, with one protocol step per file. The verifier is the specification: it
//! returns a verdict for any bytes without panicking, and uses no threads or hidden state.
//!
//! [`verify`] is the entry point. The modules expose single steps, for provers and tests.
//!
//! No input causes an integer overflow, so verdicts are the same with and without overflow checks.
//! The modules that parse and bound the input deny unchecked arithmetic. The others compute on
//! bounded values, which `protocol/tests/verifier` tests at their extremes.

pub mod affine;
pub mod aggregate;
#[deny(clippy::arithmetic_side_effects)]
pub mod bytes;
pub mod code;
pub mod error;
pub mod final_sumcheck;
pub mod groups;
pub mod hiding;
mod instance;
pub mod joint;
pub mod line;
pub mod link;
pub mod logup;
pub mod merkle;
pub mod mode;
pub mod opening;
pub mod plan;
pub mod points;
pub mod product;
#[deny(clippy::arithmetic_side_effects)]
pub mod proof;
#[deny(clippy::arithmetic_side_effects)]
pub mod registered;
mod score;
pub mod segment;
pub mod size;
pub mod soundness;
mod source;
#[deny(clippy::arithmetic_side_effects)]
pub mod statement;
pub mod stretching;
pub mod sumcheck;
pub mod tables;
pub mod text;
mod tolerance;
pub mod value;
#[deny(clippy::arithmetic_side_effects)]
pub mod verdict;

pub use error::VerifyError;
pub use score::{CompletionScore, TokenLogprob, TokenScore};
pub use tolerance::{Tolerance, ToleranceError};
pub use verdict::{Rejection, SamplingPolicy, Verdict, VerifyOptions, Warning, verify};
