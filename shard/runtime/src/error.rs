//! Defines the errors of this crate and of the SDK. Messages suggest a remedy, and name options as
//! the command line spells them.

use crate::host::format_bytes;
use crate::models::home::MAX_NAME_LEN;
use crate::text::prompts::MAX_MESSAGES;
use obelysk_gates::GateError;
use obelysk_model::fidelity::LowFidelity;
use obelysk_model::quantise::QuantiseError;
use obelysk_model::steps::StepError;
use obelysk_protocol::circuit::decoding::DecodingError;
use obelysk_protocol::circuit::passes::MAX_LONG_TOKENS;
use obelysk_protocol::circuit::sampling::SEED_LIMIT;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::{self, VerifyError};
use std::io;
use std::path::PathBuf;

#[doc(inline)]
pub use crate::models::model_files::ModelFileError;
#[doc(inline)]
pub use crate::models::model_folder::ModelFolderError;
#[cfg(feature = "prover")]
#[doc(inline)]
pub use crate::proving::hidden::HiddenError;

const TEMPLATE_REMEDY: &str = "write the prompt as the model expects it, without --chat and \
                               \"messages\", or register the model again with its \
                               tokenizer_config.json or chat_template.jinja";

/// Any error of this crate. Only [`Error::Rejected`] is a verdict on a proof; the others mean that
/// the call could not do its work.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The proof is invalid, or does not prove what the verifier expects.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// An expectation of the verifier cannot be checked for this model.
    #[error(transparent)]
    Expectation(#[from] ExpectationError),
    /// A prompt or an option does not suit the model.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The model cannot be registered as requested.
    #[error(transparent)]
    Registration(#[from] RegistrationError),
    /// The cluster or the network failed.
    #[cfg(feature = "prover")]
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// No registered model, preset or folder has this name.
    #[error("no model `{name}` ({}); {}run `obelysk model list` to see registered models and presets, or give hf:OWNER/NAME or a registered model's folder", list_registered(registered), suggestion.as_ref().map(|name| format!("did you mean `{name}`? If not, ")).unwrap_or_default())]
    UnknownModel {
        /// The requested name.
        name: String,
        /// The most similar registered model or preset, if any is close.
        suggestion: Option<String>,
        /// The names of the registered models.
        registered: Vec<String>,
    },
    /// The name is a preset or a hub name that has not been registered yet.
    #[error("no model `{0}` is registered yet; run `obelysk model register {0}`")]
    NotRegistered(String),
    /// A published model and a path in the working directory have this name.
    #[error(
        "`{0}` is both a published model and a local path; write `./{0}` for the path, or move it \
         away"
    )]
    AmbiguousModel(String),
    /// The text cannot be a model's name.
    #[error(
        "`{0}` is not a valid model name; use up to {MAX_NAME_LEN} letters, digits, `-`, `_`, `.`"
    )]
    InvalidName(String),
    /// Neither the caller nor the environment names a home folder.
    #[error("cannot determine the home folder; set OBELYSK_HOME or pass --home DIR")]
    NoHome,
    /// This model folder is enough for verifying, but not for generating or proving.
    #[error("{} has the model's registration but not its weights: run this on a machine that has them, or give --coordinator if a cluster does", .0.display())]
    NoWeights(PathBuf),
    /// The weights are missing, and a cluster cannot do this work instead. The text gives the
    /// reason and the remedy.
    #[error("{} has the model's registration but not its weights: {}", .0.display(), .1)]
    NeedsLocalWeights(PathBuf, &'static str),
    /// A cluster was selected for a model that its nodes can prove, but not run.
    #[error(
        "a cluster generates and scores only with int16 decoders whose weights are public: \
         generate on this machine (--generate-on client), and let the cluster prove"
    )]
    NotForStages,
    /// A registration that was fetched by its id has another id.
    #[error("the coordinator sent another model's registration; push the model again")]
    OtherRegistration,
    /// The credential file does not exist.
    #[error("the client credential file {} does not exist", .0.display())]
    CredentialMissing(PathBuf),
    /// The credential file cannot be parsed.
    #[error(
        "{} is not a credential: it is empty, was edited, or is from a newer release; copy it again, or \
         create another with `obelysk cluster client create`",
        .0.display()
    )]
    CredentialDamaged(PathBuf),
    /// The credential file was issued by another cluster.
    #[error("{} is for another cluster than the one at this address; ask that cluster's administrator for a credential", .0.display())]
    CredentialForOtherCluster(PathBuf),
    /// A proof made in this process failed its final check, which means a bug or faulty hardware.
    #[error(transparent)]
    FaultyProof(ProofFault),
    /// A GPU failed while working, and falling back to the CPU was not allowed.
    #[cfg(feature = "prover")]
    #[error(transparent)]
    GpuFailed(obelysk_cuda::DeviceError),
    /// The threads for network calls cannot be started.
    #[error(transparent)]
    Runtime(io::Error),
    /// This file cannot be read.
    #[error("cannot read {}: {}", .0.display(), .1)]
    Read(PathBuf, io::Error),
    /// This file cannot be written.
    #[error("cannot write {}: {}", .0.display(), .1)]
    Write(PathBuf, io::Error),
    /// Another file operation failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// A report cannot be encoded.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    /// A registered model cannot be opened or loaded.
    #[error(transparent)]
    Folder(#[from] ModelFolderError),
    /// A tokenizer, template or other file of the model cannot be used.
    #[error(transparent)]
    File(#[from] ModelFileError),
    /// Hidden weights cannot be used.
    #[cfg(feature = "prover")]
    #[error(transparent)]
    Hidden(#[from] HiddenError),
    /// A preset is invalid.
    #[error(transparent)]
    Preset(#[from] obelysk_model::preset::PresetError),
    /// A source is invalid, or cannot be downloaded.
    #[error(transparent)]
    Fetch(#[from] obelysk_model::fetch::FetchError),
    /// A published model or its tokenizer cannot be read or applied.
    #[error(transparent)]
    Import(#[from] obelysk_model::import::ImportError),
    /// The chat template fails on the conversation.
    #[error(transparent)]
    Chat(#[from] obelysk_model::chat::ChatError),
    /// The model does not support the requested format.
    #[error(transparent)]
    Format(#[from] obelysk_protocol::circuit::descriptor::SectionError),
    /// Calibration failed.
    #[error(transparent)]
    Calibrate(#[from] obelysk_model::calibrate::CalibrateError),
    /// The model cannot be quantised.
    #[error(transparent)]
    Quantise(#[from] QuantiseError),
    /// The fidelity of the integer model cannot be measured.
    #[error(transparent)]
    Fidelity(#[from] obelysk_model::fidelity::FidelityError),
    /// A given completion cannot be measured.
    #[error(transparent)]
    Score(#[from] obelysk_model::infer::int16::score::ScoreError),
    /// Another step of an int16 decoder's registration failed.
    #[error(transparent)]
    Step(StepError),
    /// Integer weights cannot be read or written.
    #[error(transparent)]
    Store(#[from] obelysk_model::store::StoreError),
    /// The weights cannot be committed.
    #[cfg(feature = "prover")]
    #[error(transparent)]
    Commit(#[from] obelysk_shard::registration::RegisterError),
    /// The integer model cannot run on the input.
    #[error(transparent)]
    Infer(#[from] obelysk_model::infer::InferError),
    /// The job cannot be proved with enough security.
    #[cfg(feature = "prover")]
    #[error(transparent)]
    Admission(#[from] obelysk_net::engine::CheckError),
    /// The prover failed.
    #[cfg(feature = "prover")]
    #[error(transparent)]
    Prove(#[from] obelysk_shard::job::JobError),
    /// A GPU cannot be opened.
    #[cfg(feature = "prover")]
    #[error(transparent)]
    Device(#[from] obelysk_cuda::DeviceError),
    /// A coordinator's address is invalid.
    #[cfg(feature = "prover")]
    #[error(transparent)]
    Address(#[from] obelysk_net::error::NodeError),
    /// A credential or another private file cannot be used.
    #[cfg(feature = "prover")]
    #[error(transparent)]
    Identity(#[from] obelysk_net::identity::IdentityError),
    /// This work needs `Home::extension`.
    #[error("{0} needs the crate `obelysk`: pass its `SdkExtension` to `Home::extension`")]
    NeedsExtension(&'static str),
    /// The admin credential file does not exist.
    #[error(
        "the admin credential file {} does not exist; run this on the coordinator's machine as \
         its user, or pass a copy with --admin FILE (`obelysk coordinator serve` writes it)",
        .0.display()
    )]
    AdminCredentialMissing(PathBuf),
    /// The admin credential was issued by another cluster.
    #[error(
        "the administrator's file belongs to another cluster; pass this cluster's file with \
         --admin FILE"
    )]
    AdminOfOtherCluster,
    /// A checkpoint cannot be read from its server.
    #[error(transparent)]
    Remote(#[from] obelysk_model::fetch::remote::RemoteError),
    /// A model's files cannot be listed for a cluster.
    #[cfg(feature = "prover")]
    #[error(transparent)]
    Listing(#[from] obelysk_net::models::FolderError),
    /// A valid proof, or any proof of this kind, cannot be compressed.
    #[error("{0}")]
    NotCompressible(String),
    /// An output folder exists, and cannot be reused for this reason.
    #[error("{} already exists, and {}; remove it or choose another folder", .0.display(), .1)]
    OutputOccupied(PathBuf, String),
}

/// A false proof is a rejection. All else says only that a proof cannot be compressed.
impl From<GateError> for Error {
    fn from(error: GateError) -> Self {
        match error {
            GateError::Unsupported(_)
            | GateError::TooLarge
            | GateError::ForeignWord
            | GateError::Unsatisfied(_)
            | GateError::Circuit(VerifyError::Input(_)) => Self::NotCompressible(error.to_string()),
            _ => Rejection::Proof(error.into()).into(),
        }
    }
}

impl From<DecodingError> for Error {
    fn from(error: DecodingError) -> Self {
        Self::Score(error.into())
    }
}

/// Quantisation errors are unwrapped, because callers use them to recognise a model that cannot be
/// quantised.
impl From<StepError> for Error {
    fn from(error: StepError) -> Self {
        match error {
            StepError::Quantise(error) => Self::Quantise(error),
            other => Self::Step(other),
        }
    }
}

fn list_registered(names: &[String]) -> String {
    if names.is_empty() {
        "none is registered yet".to_owned()
    } else {
        format!("registered: {}", names.join(", "))
    }
}

/// The reason why a `Verifier` rejected a proof.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Rejection {
    /// The proof is invalid, is for another model, has too little security, or was not sampled as
    /// expected.
    #[error(transparent)]
    Proof(#[from] verifier::Rejection),
    /// The proof is valid, but another answer could have passed too.
    #[error(transparent)]
    Warnings(obelysk_response::warnings::RefusedWarnings),
    /// The verifier's model does not have the expected id.
    #[error(
        "the model has the id {}, not {}",
        hex::encode(found),
        hex::encode(expected)
    )]
    ModelId {
        /// The id of the verifier's model.
        found: Digest,
        /// The expected id.
        expected: Digest,
    },
    /// The proof is for another input of the encoder.
    #[error("the proof is valid, but it is for a different text than the one given")]
    Text,
    /// The proof is for another prompt.
    #[error("the proof is valid, but its prompt differs from the text given")]
    Prompt,
    /// The proof is for another completion.
    #[error("the proof is valid, but its completion differs from the text given")]
    Completion,
    /// The proof's prompts have other token ids.
    #[error("the proof is valid, but its prompts have different token ids than those given")]
    PromptIds,
    /// The proof's completions have other token ids.
    #[error("the proof is valid, but its completions have different token ids than those given")]
    CompletionIds,
    /// The proof hides the part to be compared: `prompt` or `completion`.
    #[error("the proof is valid, but hides its {0}: give its --opening")]
    Hidden(&'static str),
    /// This completion, counted from 1, continues after its end-of-sequence token.
    #[error("the proof is valid, but completion {0} continues after its end token")]
    ContinuesAfterEnd(usize),
    /// This completion, counted from 1, has no end-of-sequence token.
    #[error("the proof is valid, but completion {0} was cut off before its end token")]
    CutOff(usize),
    /// This sequence, counted from 0, was not chosen from the masks of the expected constraint.
    #[error("the proof is valid, but sequence {0} was not generated under the constraint given")]
    Constraint(usize),
    /// A proof that was given as a parent has no checkpoint.
    #[error(
        "this is not a continued proof, so no other proof starts from it: verify it on its own"
    )]
    NotContinued,
}

/// An expectation that a `Verifier` cannot check. It says nothing about the
/// proof.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExpectationError {
    /// A text is expected of a decoder.
    #[error("this model is a decoder: give --prompt and --completion instead of --text")]
    TextForDecoder,
    /// A prompt, a completion or sampling is expected of an encoder.
    #[error("this model is an encoder and has no prompts or completions: give --text")]
    PromptForEncoder,
    /// Texts cannot be compared without the model's tokenizer.
    #[error("{0}; to verify the proof on token ids only, remove --text, --prompt and --completion")]
    NoTokenizer(ModelFileError),
    /// The model id covers no end-of-sequence tokens, for this reason.
    #[error("--ended cannot be checked: {0}; register the model again, or remove --ended")]
    NoEndTokens(String),
    /// The proof is compressed, and a build without the prover cannot derive its key.
    #[error(
        "the proof is compressed: give a key that you trust, or use `obelysk-sdk`, which derives it"
    )]
    NoKey,
}

/// A prompt or an option that does not suit the model.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// An encoder was asked to generate.
    #[error("this model is an encoder and cannot generate completions: give --text instead")]
    NotADecoder,
    /// The integer model's answer to a prompt says nothing about the float model's.
    #[error(
        "a value of the model wrapped around on prompt {} of {count}, so its answer would be wrong. Change the \
         prompt, or register the model again with a calibration.txt that resembles it",
        index + 1
    )]
    Wraparound {
        /// The prompt's index.
        index: usize,
        /// The number of prompts.
        count: usize,
    },
    /// A decoder was asked to embed a text.
    #[error("this model is a decoder: give --prompt instead of --text")]
    NotAnEncoder,
    /// A pair of texts was given to another model than a classifier.
    #[error("only classifiers and rerankers take two texts: remove --text-pair")]
    NotAClassifier,
    /// A job was to be detached without a cluster.
    #[error("only a cluster can continue a job without this process: give --coordinator")]
    DetachWithoutCluster,
    /// A job that hides text was to be detached.
    #[error(
        "a job that hides text cannot be detached, because only this process has the opening that \
         is saved with its proof: remove --detach or --hide"
    )]
    DetachHiddenText,
    /// A job's proof was to be checked against another model than the job's.
    #[error("the job is for the model with id {0}: give that model, or remove --model")]
    JobOfOtherModel(String),
    /// The inference comes from another model than the one that is to prove it.
    #[error("this inference comes from another model: prove it with the model that generated it")]
    OtherModel,
    /// The prompt has only white space.
    #[error("the prompt is empty: give some text")]
    EmptyPrompt,
    /// The conversation is empty or too long.
    #[error(
        "a conversation of {0} messages is not allowed: give 1 to {MAX_MESSAGES} in \"messages\""
    )]
    MessageCount(usize),
    /// The model's tokenizer cannot be loaded.
    #[error("{0}; or give token ids with --ids")]
    NoTokenizer(ModelFileError),
    /// The model has no chat template.
    #[error("the model has no chat template: {TEMPLATE_REMEDY}")]
    NoChatTemplate,
    /// The chat template would not give the model all of a conversation, or not as text.
    #[error(transparent)]
    Conversation(obelysk_response::reply::RequestError),
    /// The model's chat template cannot be loaded.
    #[error("there is no chat template that can be used: {0}; or {TEMPLATE_REMEDY}")]
    ChatTemplate(ModelFileError),
    /// The token limit is 0.
    #[error("0 tokens to generate: a proof needs at least one, raise --max-tokens")]
    NoTokensToGenerate,
    /// The prompt and the token limit together exceed the model's context.
    #[error(
        "a prompt of {tokens} tokens and up to {max_tokens} to generate; this model's context is \
         {context}: shorten the prompt or lower --max-tokens"
    )]
    ContextExceeded {
        /// Length of the prompt.
        tokens: usize,
        /// The token limit.
        max_tokens: usize,
        /// The model's context length.
        context: usize,
    },
    /// The beginning of a text already exceeds the model's context, so the rest was not tokenised.
    #[error("a text of {bytes} bytes exceeds this model's context of {context} tokens: shorten it")]
    #[non_exhaustive]
    TextTooLong {
        /// Length of the text.
        bytes: usize,
        /// The model's context length.
        context: usize,
    },
    /// The prompts and their completions may not fit into one proof, which has one row per token
    /// that the model reads.
    #[error(
        "prompts and completions need up to {rows} rows, one proof of this model holds \
         {max_rows}: shorten them, lower --max-tokens, or split the batch{}",
        advice_for_long_text(*max_rows)
    )]
    TooManyRows {
        /// Rows that are needed.
        rows: usize,
        /// Rows that one proof holds.
        max_rows: usize,
    },
    /// A text is too long for one proof of a hybrid model, but not for a continued proof.
    #[error(
        "a prompt and its completion need up to {rows} rows, one proof of a hybrid model holds \
         {max_rows}: prove this text on its own with `obelysk prove --continuable`, which cuts it \
         into links"
    )]
    #[non_exhaustive]
    NeedsLinks {
        /// Rows that are needed.
        rows: usize,
        /// Rows that one proof holds.
        max_rows: usize,
    },
    /// A batch has more prompts than one proof holds.
    #[error("the batch has {sequences} prompts, one proof of this model holds {max}: split it")]
    #[non_exhaustive]
    TooManySequences {
        /// Prompts in the batch.
        sequences: usize,
        /// Prompts that one proof holds.
        max: usize,
    },
    /// The completions could have more tokens than one proof holds.
    #[error(
        "up to {tokens} tokens would be generated, one proof of this model holds {max}: lower \
         --max-tokens, or split the batch"
    )]
    TooManyGenerated {
        /// Tokens that were requested.
        tokens: usize,
        /// Generated tokens that one proof holds.
        max: usize,
    },
    /// The temperature is out of range or too precise.
    #[error(
        "{0} is not a valid temperature: give a number above 0 and up to 2, with at most three \
         decimals"
    )]
    Temperature(f64),
    /// The sampling seed is out of range.
    #[error("{0} is not a valid seed: give a number below {SEED_LIMIT}")]
    Seed(u64),
    /// A cluster was asked to prove hidden weights with one opening of all segments.
    #[error(
        "nodes prove hidden weights only with layer groups, or in mode 1 with separate trees: use \
         `obelysk prove` without --nodes and --coordinator, or register the model again with \
         `--groups 2`"
    )]
    AggregatedHidden,
    /// Text cannot be hidden unless the weights are.
    #[error(
        "the text cannot be hidden: proofs of this model show its activations, which reveal the \
         text: register it with --hidden"
    )]
    HideWithPublicWeights,
    /// The prompt of a sampled completion cannot be hidden.
    #[error(
        "sampling depends on the prompt, so the prompt cannot be hidden: remove --temperature or \
         --hide prompt"
    )]
    HideSampledPrompt,
    /// A segment is to be split across more GPUs than are selected.
    #[error(
        "--split {requested} needs that many GPUs, but --device selects {count}: select more, or \
         remove --split"
    )]
    TooFewGpus {
        /// GPUs per segment.
        requested: usize,
        /// Selected GPUs.
        count: usize,
    },
    /// Hidden weights cannot be split across GPUs.
    #[error("hidden weights are proved on one GPU: remove --split")]
    SplitHidden,
    /// No call returns this, because GPUs measure scores too.
    #[error("scores cannot be measured on the GPU: remove --gpu-only")]
    MeasuredOnCpu,
    /// The coordinator of local nodes did not admit the job, for this reason.
    #[error("{0}")]
    RefusedByNodes(String),
    /// The model's proofs cannot state a min-p, a penalty, a bias or a constraint, for this reason.
    #[error("this model cannot prove a min-p, a penalty, a bias or a constraint, because {0}")]
    UnsupportedDecoding(&'static str),
    /// A constraint is invalid, or the model's tokens or a completion cannot follow it.
    #[error("the constraint cannot be applied: {0}")]
    Constraint(String),
    /// A constrained completion was to continue after its end.
    #[error("a constraint allows nothing after the end-of-sequence token: remove --ignore-eos")]
    ConstraintPastEnd,
    /// A continued proof cannot be made. The text gives the reason, and what to do instead.
    #[error("{0}")]
    NotContinuable(String),
}

/// The reason why a model cannot be registered or renewed. Renewing masks hidden weights with fresh
/// randomness, which allows further proofs.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RegistrationError {
    /// A different model has this name.
    #[error(
        "`{name}` is already registered as another model (id {}); pass --replace, or choose \
         another name",
        hex::encode(id)
    )]
    NameTaken {
        /// The requested name.
        name: String,
        /// The id of the model that has it.
        id: Digest,
    },
    /// The integer model deviates too much from the float model.
    #[error(
        "{0}. Proofs would be about that integer model; to accept it anyway, pass \
         --accept-low-fidelity to `model register` or `model quantise`"
    )]
    LowFidelity(LowFidelity),
    /// Some proofs of this model could not reach the requested security level.
    #[error("this model cannot reach {requested} bits, because {cause}: use --security {possible}")]
    Security {
        /// The requested level in bits.
        requested: u32,
        /// The highest level that is possible.
        possible: u32,
        /// What limits the level.
        cause: &'static str,
    },
    /// An encoder's weights cannot be hidden.
    #[error(
        "this model is an encoder, and only weights of language models can be hidden: remove \
         --hidden"
    )]
    HiddenEncoder,
    /// A classifier was to be registered for a contract.
    #[error(
        "this model is a classifier, whose label the contract cannot verify: register it with the \
         blake2s suite"
    )]
    ClassifierInContract,
    /// Hidden weights were combined with another precision or hash suite.
    #[error(
        "hidden weights need int16 precision and the blake2s suite: remove --weights and --suite"
    )]
    HiddenOptions,
    /// An integer model for public weights cannot be hidden.
    #[error(
        "this integer model was quantised for public weights: use --hidden with the float model \
         it was made from"
    )]
    QuantisedPublic,
    /// An integer model for hidden weights cannot be public.
    #[error("this integer model was quantised for hidden weights: add --hidden")]
    QuantisedHidden,
    /// An integer model cannot change its format.
    #[error(
        "this integer model was quantised for the other format (2 or 3): register its float \
         model"
    )]
    OtherFormat,
    /// The model's int16 form needs this layer feature, which format 2 cannot describe.
    #[error("this model has {0}, which format 2 cannot describe: register it with --replace")]
    FeatureInFormat2(&'static str),
    /// A basis was requested for an encoder, for int8 weights or for an integer model.
    #[error("--basis applies only when a float decoder is quantised to int16: remove it")]
    BasisNeedsFloatDecoder,
    /// A precision was requested for an encoder, for int8 weights or for an integer model.
    #[error("--precision applies only when a float decoder is quantised to int16: remove it")]
    PrecisionNeedsFloatDecoder,
    /// Extended precision was requested for format 2.
    #[error("format 2 does not support extended precision: pass --replace or --precision standard")]
    UnsupportedPrecision,
    /// Fine attention was requested for a model whose proofs cannot be continued.
    #[error(
        "fine attention needs an int16 decoder with public weights, layer groups and the blake2s \
         suite: register the float model with `--attention fine` and no other advanced option"
    )]
    UnsupportedAttention,
    /// A hybrid model was to be registered in a way that rules out continued proofs.
    #[error(
        "a hybrid model needs layer groups and the blake2s suite: remove --suite and \
         --for starknet. A contract can verify its proofs once they are compressed"
    )]
    UnsupportedHybridLayout,
    /// Slices were requested for an encoder, for int8 weights or for an integer model.
    #[error("--slice-weights applies only when a float decoder is quantised to int16: remove it")]
    SlicesNeedFloatDecoder,
    /// A row length was requested for separate trees.
    #[error("--row-log applies only to joint trees and groups: add --groups, or remove it")]
    RowLogNeedsJointTrees,
    /// The requested row length does not suit the model.
    #[error("for this model, --row-log must be between {min} and {max}")]
    RowLogRange {
        /// log2 of the shortest rows.
        min: u8,
        /// log2 of the longest rows.
        max: u8,
    },
    /// The model's files do not fit on the disk.
    #[error("{what} need {} of disk, and {} are free at {}: free some space, or use another disk (--home, or --out of `model quantise`)", format_bytes(*needed), format_bytes(*free), folder.display())]
    DiskFull {
        /// The files to be written.
        what: &'static str,
        /// Their size in bytes.
        needed: u64,
        /// Free bytes.
        free: u64,
        /// Their destination.
        folder: PathBuf,
    },
    /// This source file changed during the registration.
    #[error("{} changed while it was read; run the command again", .0.display())]
    SourceChanged(PathBuf),
    /// The folder for saved progress cannot be created or locked.
    #[error("cannot use {}: {}", .0.display(), .1)]
    ProgressFolder(PathBuf, io::Error),
    /// Concurrent registrations keep removing the folder for saved progress.
    #[error("other processes keep removing {}; run one registration of a name at a time", .0.display())]
    ProgressRemoved(PathBuf),
    /// A finished file cannot be moved into the model's folder.
    #[error("cannot move {} to {}: {source}", from.display(), folder.display())]
    Move {
        /// The file.
        from: PathBuf,
        /// The model's folder.
        folder: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// Only hidden weights are renewed.
    #[error(
        "the weights of this model are not hidden, and its proofs are not counted: there is \
         nothing to renew"
    )]
    NotHidden,
    /// A model is renewed by its name, not by its folder.
    #[error("give the name under which the model is registered")]
    RenewByName,
    /// Saving the old registration would overwrite this file.
    #[error("{} is another model's registration: choose a different name for --out", .0.display())]
    OldRegistrationExists(PathBuf),
    /// A number of groups was requested for other trees.
    #[error("a number of groups contradicts the requested trees: remove one of the two")]
    GroupsWithOtherTrees,
    /// The model cannot have the requested groups.
    #[error(transparent)]
    Groups(verifier::groups::GroupsError),
    /// An option or another purpose contradicts a purpose.
    #[error("{0}")]
    PurposeConflict(&'static str),
    /// The contract could not verify this model's proofs, for this reason.
    #[error("{0}")]
    NotForContract(String),
    /// The model has more layers than this limit.
    #[error("a model can have at most {0} layers")]
    TooManyLayers(usize),
    /// No statement about this registration is valid.
    #[error(transparent)]
    NoStatement(VerifyError),
    /// A cluster does not register this source with this name and these options.
    #[error("{0}")]
    NotOnCluster(String),
    /// The registration cannot be compared with this source, or without one.
    #[error("{0}")]
    Uncheckable(String),
}

/// A failure of a cluster or of the network.
#[cfg(feature = "prover")]
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClusterError {
    /// A job cannot be submitted, or failed.
    #[error(transparent)]
    Submit(#[from] obelysk_net::submit::SubmitError),
    /// Generating or looking up a model failed.
    #[error(transparent)]
    Service(#[from] obelysk_net::service::ServiceError),
    /// The coordinator sent an unusable model.
    #[error(transparent)]
    PublishedModel(Box<Error>),
    /// The cluster generated an invalid token.
    #[error(
        "the cluster generated a token outside the model's vocabulary; do not use this cluster"
    )]
    TokenOutsideVocabulary,
    /// The cluster's proof failed the client's check.
    #[error(transparent)]
    FaultyProof(ProofFault),
    /// The user cancelled the job.
    #[error(
        "interrupted; the coordinator cancels the job, unless it is detached or another command \
         waits for it"
    )]
    Interrupted,
    /// The caller has no job with this id, or several whose ids begin with it.
    #[error("{0}")]
    UnknownJob(String),
    /// The job with this id is still in progress.
    #[error("job {0} has not ended yet; wait for it with `obelysk cluster job wait`")]
    JobInProgress(String),
    /// The job ended without a proof.
    #[error("job {job} has no proof: {reason}")]
    JobFailed {
        /// The job's id.
        job: String,
        /// The reason for the failure, or a message naming the party that cancelled the job.
        reason: String,
    },
    /// A request to the coordinator failed.
    #[error(transparent)]
    Transport(#[from] obelysk_net::error::TransportError),
    /// None of the coordinators at these addresses leads the cluster.
    #[error("no coordinator is accepting admin requests ({}): {}", .0.join(", "), .1)]
    NoLeader(Vec<String>, obelysk_net::error::TransportError),
    /// The nodes or the coordinator could not finish a registration or a compression.
    #[error("{0}")]
    Registration(String),
    /// The node processes on this machine could not start or prove.
    #[error("{0}")]
    LocalNodes(String),
}

/// The reason why a prover's own output was discarded.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ProofFault {
    /// The proof does not verify.
    #[error(transparent)]
    Rejected(#[from] verifier::Rejection),
    /// The hidden text does not fit the job.
    #[error(transparent)]
    Opening(#[from] VerifyError),
    /// The proof is valid, but not for the job.
    #[error("the proof is for another input; do not use the coordinator or GPU that made it")]
    OtherInput,
    /// The proof is invalid, and was made on GPUs.
    #[error(
        "the proof made on {gpus} is invalid ({cause}): the GPU probably computes wrongly; check \
         its driver and memory with `obelysk node doctor --device DEVICE --full`, or use \
         --device cpu"
    )]
    Gpu {
        /// The names of the GPUs.
        gpus: String,
        /// The check that the proof failed.
        cause: String,
    },
}

/// Returns how to prove a text that has more rows than one proof, if there is a way.
const fn advice_for_long_text(max_rows: usize) -> &'static str {
    match max_rows {
        MAX_LONG_TOKENS => {
            ". A longer text needs --continuable, and fine attention, which `obelysk model convert \
             MODEL` gives"
        }
        _ => "",
    }
}
