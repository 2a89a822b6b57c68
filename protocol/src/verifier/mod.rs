//! Implements the verifier, with one protocol step per file. The verifier is the specification: it
//! returns a verdict for any bytes without panicking, and uses no threads or hidden state.
//!
//! # Terms
//!
//! A *segment* is the embedding, a layer or the head. A *span* is a run of segments that are proved
//! as one circuit, and a *layer group* is a run of spans that one machine proves. An *oracle* is a
//! committed matrix, of weights or of a span's values. A *fork* is the Fiat–Shamir transcript of
//! one span or group, and its *closing digest* is its digest after the last step.
//!
//! # The way of a proof
//!
//! 1. [`verify`] is the entry point. It takes a [registration's file](registered) and a [proof], and
//!    applies the caller's policy to what was proved. [`aggregate`] runs the other steps.
//! 2. [`seed`] checks the [statement], absorbs all commitments and draws the seed.
//! 3. [`groups`] divides the proof into one piece per group, and each into spans. [`boundary`] makes
//!    each span's input equal the output of the one before it.
//! 4. [`span`] and [`segment`] reduce a span's circuit to one claim per oracle: [`logup`] for
//!    lookups, [`product`] for matrix products, [`plan`] and [`final_sumcheck`] for constraints.
//! 5. [`opening`] proves all claims of a group at once, in its *aggregated opening*. The oracles
//!    are encoded with the circle [`code`], and share the group's two [joint trees](joint).
//! 6. [`soundness`] finds the weakest challenge, which gives the proof's security level.
//!
//! # Variants
//!
//! | For | Read |
//! |---|---|
//! | proofs that continue an earlier one | `continued` |
//! | hidden weights | [`hiding`], then [`affine`], [`mod@line`] and [`link`] |
//! | hidden prompts and completions | [`text`] |
//! | more security than the field's size allows | [`stretching`] |
//! | many proofs of one model | [`VerifierCache`] |
//! | contracts | [`tables`] |
//! | recording the steps as gates | [`Machine`](crate::transcript::Machine), then [`statement_data`] |
//! | proofs without layer groups, and modes | [`ungrouped`], to which [`aggregate`] turns after step 2 |
//! | a whole proof as one struct | [`parsed`] |
//!
//! # Overflow
//!
//! No input causes an integer overflow, so verdicts are the same with and without overflow checks.
//! The modules that parse and bound the input deny unchecked arithmetic. The others compute on
//! bounded values, which `protocol/tests/verifier` tests at their extremes.

pub mod affine;
pub mod aggregate;
pub mod boundary;
#[deny(clippy::arithmetic_side_effects)]
pub mod bytes;
mod cache;
pub mod code;
pub mod continued;
pub mod error;
pub mod final_sumcheck;
pub mod groups;
pub mod hiding;
mod instance;
pub mod joint;
pub mod line;
pub mod link;
pub mod logup;
mod masks;
pub mod merkle;
pub mod opening;
#[deny(clippy::arithmetic_side_effects)]
pub mod params;
pub mod parsed;
pub mod plan;
pub mod points;
pub mod product;
#[deny(clippy::arithmetic_side_effects)]
pub mod proof;
#[deny(clippy::arithmetic_side_effects)]
pub mod registered;
mod score;
pub mod seed;
pub mod segment;
pub mod size;
pub mod soundness;
mod source;
pub mod span;
#[deny(clippy::arithmetic_side_effects)]
pub mod statement;
pub mod statement_data;
pub mod stretching;
pub mod sumcheck;
pub mod tables;
pub mod text;
mod tolerance;
pub mod ungrouped;
pub mod value;
#[deny(clippy::arithmetic_side_effects)]
pub mod verdict;

pub use cache::VerifierCache;
pub use continued::Checkpoint;
pub use error::VerifyError;
pub use score::{CompletionScore, TokenLogprob, TokenScore};
pub use tolerance::{Tolerance, ToleranceError};
pub use ungrouped::mode;
pub use verdict::{
    Rejection, SamplingPolicy, Verdict, VerifyOptions, Warning, needed_checkpoint, verify,
};
