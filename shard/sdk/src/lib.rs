//! Proves and verifies LLM inference. This is Obelysk's library.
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
//! - [`Cluster::submit`] starts a job that outlives this process, and [`Cluster::fetch`] gets its
//!   proof.
//! - [`ProveOptions::parent`] continues an earlier proof, so that a step costs only its new tokens.
//! - [`Model::score`] measures completions that another engine served, so that they can be proved.
//! - [`Verifier`] checks a proof, its texts and its security.
//! - [`verify_response`] checks a whole response of `obelysk serve`.
//!
//! `shard/sdk/examples` has complete programs: in one process, on a cluster and with hidden weights.
//! A program that only verifies can depend on `obelysk-sdk-core`, which has no prover.
//!
//! All calls block, and none prints: progress goes to [`Home::on_event`]. An unoptimised build is
//! very slow, and Cargo ignores the profiles of dependencies, so copy the settings in
//! `docs/guides/rust.md` into your `Cargo.toml`.
#![forbid(unsafe_code)]

#[doc(inline)]
pub use obelysk_sdk_core::*;
