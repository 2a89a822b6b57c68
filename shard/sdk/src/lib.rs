//! Proves and verifies LLM inference. This is Obelysk's library; its other crates are internal.
//!
//! ```no_run
//! use obelysk_sdk::{Home, Request, Verifier};
//!
//! let model = Home::find()?.open("pocket")?;
//! let prompt = "And it came to pass";
//! let answer = model.generate(&Request::new(prompt).max_tokens(8))?;
//! let proof = model.prove(&answer)?;
//!
//! let verifier = Verifier::new(&model).prompt(prompt).completion(answer.completion());
//! let verified = verifier.verify(&proof)?;
//! println!("{prompt}{} ({:.0} bits)", answer.completion(), verified.security_bits());
//! # Ok::<(), obelysk_sdk::Error>(())
//! ```
//!
//! - [`Home`] registers and opens models.
//! - [`Model`] generates and proves in this process, and [`Cluster`] does so on a cluster.
//! - [`Model::score`] measures completions that another engine served, so that they can be proved.
//! - [`Verifier`] checks a proof, its texts and its security.
//! - [`verify_response`] checks a whole response of `obelysk serve`.
//!
//! All calls block, and none prints: progress goes to [`Home::on_event`]. An unoptimised build is
//! very slow, and Cargo ignores the profiles of dependencies, so copy the settings in
//! `docs/guides/rust.md` into your `Cargo.toml`.
#![forbid(unsafe_code)]

mod cluster;
pub mod error;
mod home;
#[doc(hidden)]
pub mod internal;
mod model;
mod progress;
mod proof;
mod request;
mod response;
mod verifier;

pub use cluster::Cluster;
pub use error::{Error, Rejection};
pub use home::Home;
#[doc(inline)]
pub use internal::{
    device::DeviceChoice,
    register::{
        Basis, Format, Precision, RegisterOptions, Security, Suite, TestText, Trees, Weights,
    },
    texts::{CompletionEnd, SequenceText},
};
pub use model::{Inference, Model};
pub use obelysk_model::chat::Message;
pub use obelysk_model::infer::int16::score::GivenCompletion;
pub use obelysk_protocol::circuit::Sampling;
pub use obelysk_protocol::circuit::lists::Truncation;
pub use obelysk_protocol::verifier::mode::Mode;
pub use obelysk_protocol::verifier::text::{HiddenParts, TextOpening};
pub use obelysk_protocol::verifier::{
    CompletionScore, SamplingPolicy, TokenLogprob, TokenScore, Tolerance, Verdict, Warning,
};
pub use obelysk_response::verify::{
    Mismatch, ResponseError, ResponseOptions, VerifiedChoice, VerifiedResponse,
};
pub use obelysk_shard::registration::Codewords;
pub use progress::Event;
pub use proof::{Proof, ProveOptions};
pub use request::{Prompt, Request, sampling};
pub use response::{ResponseVerifier, verify_response};
pub use verifier::{Verified, Verifier};

/// The id of a registered model: a digest of its registration.
pub type ModelId = [u8; 32];
