//! Implements `obelysk-sdk`, which re-exports this crate with the feature `prover`.
//!
//! A program that only verifies can depend on this crate instead. It gets the same [`Verifier`] and
//! [`verify_response`], and builds no prover, GPU or cluster code.
#![forbid(unsafe_code)]

mod bridge;
mod constraint;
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

pub use constraint::Constraint;
pub use error::{Error, Rejection};
pub use home::Home;
pub use model::Model;
#[doc(inline)]
pub use obelysk_gates::compressed::{InvalidKey, KeyList, VerificationKey};
pub use obelysk_model::chat::Message;
pub use obelysk_model::infer::int16::score::GivenCompletion;
pub use obelysk_protocol::circuit::decoding::{Decoding, DecodingOption};
pub use obelysk_protocol::circuit::lists::Truncation;
pub use obelysk_protocol::circuit::{Sampling, Sequence};
pub use obelysk_protocol::verifier::mode::Mode;
pub use obelysk_protocol::verifier::registered::Registered;
pub use obelysk_protocol::verifier::text::{HiddenParts, TextOpening};
pub use obelysk_protocol::verifier::{
    Checkpoint, CompletionScore, SamplingPolicy, TokenLogprob, TokenScore, Tolerance, Verdict,
    Warning,
};
pub use obelysk_response::receipt::{
    Api, InvalidLogKey, LogKey, ReceiptError, SignedChoice, VerifiedReceipt,
};
pub use obelysk_response::verify::{
    DefaultSampling, DefaultSamplingError, Mismatch, ResponseError, ResponseOptions, VerifiedCall,
    VerifiedChoice, VerifiedMessage, VerifiedResponse,
};
pub use obelysk_response::warnings::{
    PolicyError, RefusedWarnings, WarningCode, WarningPolicy, Warnings,
};
#[doc(inline)]
pub use obelysk_runtime::text::texts::{CompletionEnd, SequenceText, TextDecoder};
pub use obelysk_text::classifier::Classification;
pub use progress::Event;
pub use prompt::{Prompt, sampling};
pub use response::{ResponseVerifier, verify_response};
pub use verification::Verification;
pub use verifier::{Verified, Verifier};

#[cfg(feature = "prover")]
#[doc(inline)]
pub use {
    obelysk_net::service::generate::DraftSource,
    obelysk_net::service::jobs::{JobKind, JobState, JobStatus},
    obelysk_protocol::circuit::PublicInput,
    obelysk_runtime::cluster::{remote::GenerateOn, submit::DetachedJob},
    obelysk_runtime::compression::CompressOptions,
    obelysk_runtime::proving::{cost::PhaseTime, device::DeviceChoice},
    obelysk_runtime::register::limits::{ContractCost, Limits},
    obelysk_runtime::register::on_cluster::{ClusterRegisterOptions, PublishedModel},
    obelysk_runtime::register::{
        Attention, Basis, Format, Precision, RegisterOptions, Security, Suite, TestText, Trees,
        Weights,
    },
    obelysk_runtime::register::{output_folder::Download, purpose::Purpose},
    prover::{
        Cluster, CompressedProof, FetchedProof, Inference, Job, JobId, Parent, Proof, ProveOptions,
        Prover, Request,
    },
};

/// The result of [`Home::check`].
#[cfg(feature = "prover")]
pub mod check {
    #[doc(inline)]
    pub use obelysk_runtime::register::check::{Check, CheckReport, Outcome, SourceKind};
}

/// The id of a registered model: a digest of its registration.
pub type ModelId = [u8; 32];
