//! Connects `serve` and `model calibrate` to the engine that `--upstream` names, and measures how
//! far its answers are from the registered model's.

use crate::cli::common::exit::{Code, Failure};
use crate::cli::common::home::{name_of, read_bounded_text};
use crate::cli::common::output::Out;
use clap::{Args, ValueEnum};
use obelysk_endpoint::ServedModel;
use obelysk_endpoint::upstream::{
    Engine, MAX_USUAL_TOLERANCE, Upstream, UpstreamError, UpstreamOptions,
};
use obelysk_model::WeightSource;
use obelysk_model::chat::Message;
use obelysk_model::infer::int16::score::{GivenCompletion, measure};
use obelysk_protocol::circuit::lists::check_model;
use obelysk_protocol::verifier::CompletionScore;
use obelysk_runtime::cluster::remote::ClusterClient;
use obelysk_runtime::host::{Host, Stage};
use obelysk_runtime::models::model_folder::ModelFolder;
use std::path::PathBuf;

/// The environment variable with the upstream's API key.
pub(crate) const KEY_VARIABLE: &str = obelysk_coordinator::local_cluster::UPSTREAM_KEY_VARIABLE;
/// Maximum size of a key file, far above any real key.
const MAX_KEY_BYTES: u64 = 16 << 10;
/// The prompt of the trial answer that `serve` asks for before it starts.
const TRIAL_PROMPT: &str = "Tell a short story about a lighthouse keeper.";
/// Length of the trial answer. Another model departs from this one within a few tokens.
const TRIAL_TOKENS: usize = 32;
/// The largest tolerance that means anything: it admits tokens that are 55 times less likely than
/// the model's choice.
pub(crate) const MAX_USEFUL_TOLERANCE: f64 = 4.0;

/// Options that name an inference engine that is already running.
#[derive(Debug, Args)]
pub(crate) struct UpstreamArgs {
    /// Address of a llama.cpp, vLLM or SGLang server that runs the model, such as
    /// `http://127.0.0.1:8080`. It generates the answers, which then verify with `--tolerance`.
    #[arg(long, value_name = "URL")]
    pub upstream: Option<String>,
    /// The upstream's engine [default: detected].
    #[arg(long, value_enum, value_name = "ENGINE", requires = "upstream")]
    pub upstream_engine: Option<EngineArg>,
    /// The upstream's name for the model, if it serves several.
    #[arg(long, value_name = "NAME", requires = "upstream")]
    pub upstream_model: Option<String>,
    /// File with the upstream's API key [default: the key in $OBELYSK_UPSTREAM_KEY, if any].
    #[arg(long, value_name = "FILE", requires = "upstream")]
    pub upstream_key_file: Option<PathBuf>,
}

/// Values of `--upstream-engine`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum EngineArg {
    /// `llama-server`.
    #[value(name = "llama.cpp", alias = "llama-cpp", alias = "llamacpp")]
    LlamaCpp,
    /// `vllm serve`.
    Vllm,
    /// SGLang's server.
    Sglang,
}

impl From<EngineArg> for Engine {
    fn from(value: EngineArg) -> Self {
        match value {
            EngineArg::LlamaCpp => Self::LlamaCpp,
            EngineArg::Vllm => Self::Vllm,
            EngineArg::Sglang => Self::Sglang,
        }
    }
}

impl UpstreamArgs {
    /// Returns whether there is an upstream.
    pub(crate) const fn is_given(&self) -> bool {
        self.upstream.is_some()
    }

    /// Returns the options for connecting, or `None` without `--upstream`.
    ///
    /// # Errors
    /// Fails if the key file cannot be read or is empty.
    pub(crate) fn options(&self) -> Result<Option<UpstreamOptions>, Failure> {
        let Some(url) = &self.upstream else {
            return Ok(None);
        };
        let mut options = UpstreamOptions::default();
        options.url.clone_from(url);
        options.engine = self.upstream_engine.map(Into::into);
        options.model.clone_from(&self.upstream_model);
        options.key = self.key()?;
        Ok(Some(options))
    }

    fn key(&self) -> Result<Option<String>, Failure> {
        let trimmed = |text: &str| {
            let key = text.trim();
            (!key.is_empty()).then(|| key.to_owned())
        };
        let Some(path) = &self.upstream_key_file else {
            let value = std::env::var_os(KEY_VARIABLE).unwrap_or_default();
            return Ok(trimmed(&value.to_string_lossy()));
        };
        let text = read_bounded_text(path, MAX_KEY_BYTES)?;
        let invalid = |problem| Failure::input(format!("{} {problem}", path.display()));
        let key =
            trimmed(&text).ok_or_else(|| invalid("is empty: put the upstream's key in it"))?;
        Ok(Some(key))
    }
}

/// Gives a failure of the upstream its exit code.
fn failure(error: UpstreamError) -> Failure {
    let code = match error {
        UpstreamError::Unreachable(_)
        | UpstreamError::Busy { .. }
        | UpstreamError::Interrupted(_) => Code::Cluster,
        _ => Code::Input,
    };
    Failure {
        code,
        error: error.into(),
    }
}

/// Checks that the gaps of a model's answers can be proved, without revealing hidden weights.
///
/// # Errors
/// Names the reason why they cannot.
pub(crate) fn check_supported(model: &ModelFolder) -> Result<(), Failure> {
    check_model(&model.registered).map_err(|error| {
        let name = name_of(model);
        Failure::input(format!("`{name}` cannot have an upstream: {error}"))
    })
}

/// Connects to the upstream of a model that has passed [`check_supported`].
///
/// # Errors
/// Fails if the upstream cannot be used.
pub(crate) async fn connect(
    out: &Out,
    options: &UpstreamOptions,
    model: &ServedModel,
) -> Result<Upstream, Failure> {
    let descriptor = &model.registered.descriptor;
    let upstream = Upstream::connect(options, descriptor, &model.tokenizer, &model.ends)
        .await
        .map_err(failure)?;
    if upstream.exposes_key() {
        out.note("the upstream's key crosses the network unencrypted: use an https:// address");
    }
    Ok(upstream)
}

/// Has the upstream answer a question greedily, and measures the answer's gaps, on `cluster` if
/// there is one.
///
/// # Errors
/// Fails if the upstream or the cluster fails, or the question is too long for the model.
pub(crate) async fn score_answer(
    progress: &dyn Stage,
    upstream: &Upstream,
    model: &ServedModel,
    cluster: Option<&ClusterClient>,
    question: &str,
    max_tokens: usize,
) -> Result<CompletionScore, Failure> {
    let mut prompt = match &model.template {
        Some(template) => {
            let text = template.render(&[Message::new("user", question)])?;
            model.tokenizer.encode_plain(&text)?
        }
        None => model.tokenizer.encode(question)?,
    };
    let descriptor = &model.registered.descriptor;
    let context = descriptor
        .max_tokens()
        .min(descriptor.positions() as usize)
        .min(upstream.max_tokens());
    // Any text will do, so a prompt that leaves too little room is cut.
    prompt.truncate(context / 2);
    let max_tokens = max_tokens.min(context - prompt.len());
    let completion = upstream.generate(prompt.clone(), None, max_tokens).await;
    let given = GivenCompletion::new(prompt, completion.map_err(failure)?);
    let Some(cluster) = cluster else {
        return Ok(measure(descriptor, &*model.weights as &dyn WeightSource, &given)?.score);
    };
    let results = cluster.measure(&model.registered, &[given], progress).await;
    Ok(results?.swap_remove(0)?.score)
}

/// Connects to the upstream of the only model that generates text, and tries one answer. Returns
/// that model's name with the upstream.
///
/// # Errors
/// As [`connect`], or if the answer shows that the upstream runs another model.
pub(crate) async fn start(
    out: &Out,
    options: &UpstreamOptions,
    models: &[ServedModel],
    cluster: Option<&ClusterClient>,
) -> Result<(String, Upstream), Failure> {
    let mut decoders = models
        .iter()
        .filter(|model| model.registered.descriptor.generates());
    let (Some(model), None) = (decoders.next(), decoders.next()) else {
        return Err(Failure::input(
            "--upstream needs exactly one --model that generates text: the one that it runs",
        ));
    };
    let name = &model.name;
    let upstream = connect(out, options, model).await?;
    let spinner = Host::spinner(out, "trying the upstream");
    let score = score_answer(
        &*spinner,
        &upstream,
        model,
        cluster,
        TRIAL_PROMPT,
        TRIAL_TOKENS,
    )
    .await;
    spinner.finish();
    let score = score?;
    let least = score
        .least_tolerance()
        .map_or(f64::INFINITY, |least| least.nats());
    if least > MAX_USEFUL_TOLERANCE {
        return Err(Failure::input(format!(
            "the upstream does not run `{name}`, or runs a much coarser copy: only {} of the {} \
             tokens of a trial answer were that model's choice, and the largest gap was {:.1} \
             nats. Give the --model that it runs",
            score.exact_tokens(),
            score.tokens().len(),
            score.largest_gap()
        )));
    }
    if least > MAX_USUAL_TOLERANCE {
        out.note(&format!(
            "a trial answer of the upstream needs tolerance {least}, so it probably runs a coarse \
             copy of `{name}`: measure it with `obelysk model calibrate`"
        ));
    }
    if !upstream.can_sample() {
        let remedy = match upstream.engine() {
            Engine::Vllm => {
                "; to sample, start vLLM with the logits processor in docs/guides/upstream.md"
            }
            _ => "",
        };
        out.note(&format!(
            "this upstream cannot sample in a way that can be proved, so requests with a \
             temperature are refused, or answered greedily under --sampling lenient{remedy}"
        ));
    }
    Ok((name.clone(), upstream))
}
