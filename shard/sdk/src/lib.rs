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
//!   Both are shortcuts for a [`Prover`], which has all the options of the command line.
//! - [`Model::score`] measures completions that another engine served, so that they can be proved.
//! - [`Verifier`] checks a proof, its texts and its security.
//! - [`verify_response`] checks a whole response of `obelysk serve`.
//!
//! A program that only verifies can turn off the default feature `prover`.
//!
//! All calls block, and none prints: progress goes to [`Home::on_event`]. An unoptimised build is
//! very slow, and Cargo ignores the profiles of dependencies, so copy the settings in
//! `docs/guides/rust.md` into your `Cargo.toml`.
#![forbid(unsafe_code)]

mod bridge;
pub mod error;
mod home;
mod model;
mod progress;
mod prompt;
#[cfg(feature = "prover")]
mod prover;
mod response;
mod verification;
mod verifier;

pub use error::{Error, Rejection};
pub use home::Home;
pub use model::Model;
pub use obelysk_model::chat::Message;
pub use obelysk_model::infer::int16::score::GivenCompletion;
pub use obelysk_protocol::circuit::lists::Truncation;
pub use obelysk_protocol::circuit::{Sampling, Sequence};
pub use obelysk_protocol::verifier::mode::Mode;
pub use obelysk_protocol::verifier::text::{HiddenParts, TextOpening};
pub use obelysk_protocol::verifier::{
    CompletionScore, SamplingPolicy, TokenLogprob, TokenScore, Tolerance, Verdict, Warning,
};
pub use obelysk_response::verify::{
    Mismatch, ResponseError, ResponseOptions, VerifiedChoice, VerifiedResponse,
};
#[doc(inline)]
pub use obelysk_runtime::text::texts::{CompletionEnd, SequenceText};
pub use obelysk_text::classifier::Classification;
pub use progress::Event;
pub use prompt::{Prompt, sampling};
pub use response::{ResponseVerifier, verify_response};
pub use verifier::{Verified, Verifier};

#[cfg(feature = "prover")]
#[doc(inline)]
pub use {
    obelysk_net::service::generate::DraftSource,
    obelysk_runtime::cluster::remote::GenerateOn,
    obelysk_runtime::proving::{device::DeviceChoice, prove::PhaseTime},
    obelysk_runtime::register::{
        Basis, Format, Precision, RegisterOptions, Security, Suite, TestText, Trees, Weights,
    },
    obelysk_shard::registration::Codewords,
    prover::{Cluster, Inference, Job, Proof, ProveOptions, Prover, Request},
};

/// The id of a registered model: a digest of its registration.
pub type ModelId = [u8; 32];
