//! Finds the trusted model at the server, and loads its authenticated files. No weights are among them.

use crate::args::ProxyArgs;
use crate::error::StartError;
use crate::upstream::Upstream;
use obelysk_files::Access;
use obelysk_gates::compressed::KeyList;
use obelysk_protocol::circuit::lists::{check_model, supports_decoding};
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::verdict::{registration_warning, scale_warning};
use obelysk_response::known::{ExpectedModel, KNOWN_MODELS, is_known};
use obelysk_response::receipt::LogKey;
use obelysk_response::reply::{
    Abilities, EncodedPrompt, Prompt, Request, RequestError, VerifierLevel,
};
use obelysk_response::schema::Vocabulary;
use obelysk_response::seed::SeedKey;
use obelysk_response::verify::download::{Downloader, download_model};
use obelysk_response::verify::{Download, Evidence, ResponseError, model_files};
use obelysk_response::warnings::{WarningCode, Warnings};
use obelysk_text::chat::Template;
use obelysk_text::files::CoveredFiles;
use reqwest::Method;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokenizers::Tokenizer;
use tokio::runtime::Runtime;

/// The limits on the server's list of models, which has under 1 KiB for each.
const MAX_LIST_BYTES: u64 = 1 << 20;
const LIST_TIMEOUT: Duration = Duration::from_secs(30);

/// The model that the user trusts.
#[derive(Clone, Debug)]
pub struct TrustedModel {
    expected: ExpectedModel,
    weights_checked: bool,
    source_checked: bool,
}

impl TrustedModel {
    /// Reads a known name or a model id.
    ///
    /// # Errors
    /// The text is neither.
    pub fn named(text: &str) -> Result<Self, StartError> {
        let expected = text.parse();
        Ok(Self {
            expected: expected.map_err(|error| StartError::Input(format!("--model: {error}")))?,
            weights_checked: false,
            source_checked: false,
        })
    }

    /// Declares that the user has checked the registration against its weights, and against their
    /// source.
    #[must_use]
    pub const fn checked(mut self, weights: bool, source: bool) -> Self {
        self.weights_checked = weights;
        self.source_checked = source;
        self
    }
}

/// What the server says that it does with the model. It is read once, so that the server cannot
/// choose it for each request.
pub(crate) struct Offer {
    /// The level to name in requests, unless the server is older than this release.
    pub level: Option<VerifierLevel>,
    pub continued_proofs: bool,
    /// Whether another engine generates the answers.
    pub has_upstream: bool,
    /// The key from which it derives seeds, if it samples.
    pub seed_key: Option<SeedKey>,
    /// The key with which it signs receipts.
    pub log_key: Option<LogKey>,
    /// Whether it signs a stream with that key on request.
    pub signs_streams: bool,
    /// Its limit on the tokens of a prompt and an answer together.
    pub max_tokens: Option<u64>,
}

/// The model's files, and the server's offer.
pub(crate) struct Model {
    pub id: Digest,
    pub registered: Registered,
    pub offer: Offer,
    pub weights_checked: bool,
    pub source_checked: bool,
    files: BTreeMap<String, Vec<u8>>,
    tokenizer: Tokenizer,
    template: Option<Template>,
    eos_ids: Vec<u32>,
    vocabulary: OnceLock<Option<Arc<Vocabulary>>>,
}

fn unusable(error: impl Display) -> StartError {
    StartError::Server(format!("the model's files cannot be used: {error}"))
}

/// Returns the newest of the model's ids that the server lists, with its offer.
fn find_offer(list: &Value, expected: &ExpectedModel) -> Option<(Digest, Offer)> {
    let identify = |entry: &Value| -> Option<Digest> {
        let id = hex::decode(entry["obelysk"]["model_id"].as_str()?).ok()?;
        Some(id.try_into().ok()?).filter(|&id| expected.select(Some(id)) == id)
    };
    let entries = list["data"].as_array()?.iter();
    let (id, entry) = entries
        .filter_map(|entry| Some((identify(entry)?, entry)))
        .min_by_key(|(id, _)| expected.warning(id).is_some())?;
    let about = &entry["obelysk"];
    let newest = VerifierLevel::NEWEST;
    let mut levels = about["verifier_levels"].as_array().into_iter().flatten();
    let offer = Offer {
        level: levels.any(|it| it == newest.as_str()).then_some(newest),
        continued_proofs: about["continued_proofs"] == true,
        has_upstream: !about["upstream"].is_null(),
        seed_key: about["seed_key"].as_str().and_then(|key| key.parse().ok()),
        log_key: about["log_key"].as_str().and_then(|key| key.parse().ok()),
        signs_streams: about["signed_streams"] == true,
        max_tokens: [
            &about["max_continued_tokens"],
            &entry["max_model_len"],
            &about["max_tokens"],
        ]
        .into_iter()
        .find_map(Value::as_u64),
    };
    Some((id, offer))
}

/// Names a known model that the server lists, such as the trusted one with another attention.
fn known_alternative(list: &Value) -> Option<String> {
    let known: Vec<Value> = serde_json::from_str(KNOWN_MODELS).ok()?;
    let entry = list["data"].as_array()?.iter().find_map(|listed| {
        (known.iter()).find(|entry| entry["model_id"] == listed["obelysk"]["model_id"])
    })?;
    Some(format!(", but that of {}", entry["preset"].as_str()?))
}

/// Downloads the model's files, before anything else runs.
struct FileDownloader<'a> {
    upstream: &'a Upstream,
    runtime: &'a Runtime,
}

impl Downloader for FileDownloader<'_> {
    fn now(&self) -> Duration {
        // Each file has its own time limit, and there is none for all together.
        Duration::ZERO
    }

    fn download(&mut self, download: &Download, _: Duration) -> Result<Vec<u8>, ResponseError> {
        let bytes = self.runtime.block_on(self.upstream.download(download));
        bytes.map_err(|error| ResponseError::Unavailable(format!("{}: {error}", download.name)))
    }
}

/// Completes the model's files, and checks all of them against its id.
fn complete_files(
    id: Digest,
    files: &mut BTreeMap<String, Vec<u8>>,
    downloader: &mut FileDownloader<'_>,
) -> Result<Registered, StartError> {
    let registered = download_model(id, files, downloader).map_err(unusable)?;
    CoveredFiles::authenticate(registered.manifest, &borrow(files)).map_err(unusable)?;
    Ok(registered)
}

fn borrow(files: &BTreeMap<String, Vec<u8>>) -> BTreeMap<&str, &[u8]> {
    let files = files.iter();
    files.map(|(name, bytes)| (&**name, &**bytes)).collect()
}

fn require_allowed(
    args: &ProxyArgs,
    code: WarningCode,
    warning: Option<impl Display>,
) -> Result<(), StartError> {
    match warning.filter(|_| !args.allows(code)) {
        Some(warning) => Err(StartError::Input(format!(
            "every response would be rejected, because {warning}. To accept that, add --allow {code}"
        ))),
        None => Ok(()),
    }
}

impl Model {
    /// Asks the server for the model, and downloads those of its files that `cache` lacks.
    pub fn load(
        args: &ProxyArgs,
        trusted: &TrustedModel,
        upstream: &Upstream,
        runtime: &Runtime,
        cache: &Path,
    ) -> Result<Self, StartError> {
        let list = upstream.fetch(Method::GET, "models", MAX_LIST_BYTES, LIST_TIMEOUT);
        let list = runtime.block_on(list).map_err(|error| {
            StartError::Server(format!("cannot list the server's models: {error}"))
        })?;
        let list = serde_json::from_slice(&list).unwrap_or_default();
        let (id, offer) = find_offer(&list, &trusted.expected).ok_or_else(|| {
            StartError::Server(format!(
                "{}/models does not list the model id {}{}: check the URL and --model",
                upstream.base,
                hex::encode(trusted.expected.select(None)),
                known_alternative(&list).unwrap_or_default()
            ))
        })?;
        let warning = trusted.expected.warning(&id);
        require_allowed(args, WarningCode::EARLIER_REGISTRATION, warning)?;
        if (args.log_key.zip(offer.log_key)).is_some_and(|(given, named)| given != named) {
            let text = "the server signs its receipts with another key than --log-key";
            return Err(StartError::Server(text.to_owned()));
        }
        if args.compressed && args.model_key.is_none() && KeyList::known(&id).is_none() {
            let text = "this release has no key list of the model, so --compressed needs --model-key: \
                        derive it with `obelysk chain key`";
            return Err(StartError::Input(text.to_owned()));
        }

        let folder = cache.join(hex::encode(id));
        let read = |name: &str| Some((name.to_owned(), std::fs::read(folder.join(name)).ok()?));
        let mut files: BTreeMap<_, _> = model_files().filter_map(read).collect();
        let mut downloader = FileDownloader { upstream, runtime };
        let is_cached = !files.is_empty();
        let registered = match complete_files(id, &mut files, &mut downloader) {
            // The cache may be damaged.
            Err(_) if is_cached => {
                files.clear();
                complete_files(id, &mut files, &mut downloader)
            }
            outcome => outcome,
        }?;
        let weights_checked = trusted.weights_checked || is_known(&id);
        let warning = registration_warning(&registered, weights_checked);
        require_allowed(args, WarningCode::UNCHECKED_WEIGHTS, warning)?;
        let source_checked = trusted.source_checked || is_known(&id);
        let warning = scale_warning(&registered, source_checked).filter(|_| args.is_tolerant());
        require_allowed(args, WarningCode::UNCHECKED_SCALE, warning)?;

        let covered = CoveredFiles::authenticate(registered.manifest, &borrow(&files));
        let covered = covered.map_err(unusable)?;
        if !registered.descriptor.generates() || !covered.cover_generation() {
            let text = "the proxy needs a decoder whose id covers its chat template: verify an \
                        encoder's responses with a package, or register an old decoder again";
            return Err(StartError::Input(text.to_owned()));
        }
        let model = Self {
            id,
            offer,
            weights_checked,
            source_checked,
            tokenizer: covered.tokenizer().map_err(unusable)?,
            template: covered.template().map_err(unusable)?,
            eos_ids: covered.eos_ids().map_err(unusable)?,
            vocabulary: OnceLock::new(),
            registered,
            files,
        };
        model.save(&folder).map_err(StartError::file(&folder))?;
        Ok(model)
    }

    /// Writes those of the model's files that a folder lacks.
    pub fn save(&self, folder: &Path) -> io::Result<()> {
        std::fs::create_dir_all(folder)?;
        for (name, bytes) in &self.files {
            let path = folder.join(name);
            if std::fs::read(&path).ok().as_ref() != Some(bytes) {
                obelysk_files::replace(&path, bytes, Access::Umask)?;
            }
        }
        Ok(())
    }

    pub fn evidence(&self) -> Evidence<'_> {
        Evidence::of_files(&self.files)
    }

    /// Returns what a server that declines nothing does with this model.
    pub fn abilities(&self) -> Abilities {
        Abilities {
            logit_fraction: self.registered.descriptor.logit_fraction(),
            can_truncate: check_model(&self.registered).is_ok(),
            can_compose: supports_decoding(&self.registered),
            ..Abilities::ALL
        }
    }

    /// Returns the limit on the tokens of a prompt and an answer together.
    pub fn context_tokens(&self) -> u64 {
        let positions = u64::from(self.registered.descriptor.positions());
        self.offer.max_tokens.unwrap_or(positions).min(positions)
    }

    /// Whether the chat template can put the time into a prompt.
    pub fn reads_clock(&self) -> bool {
        (self.template.as_ref()).is_some_and(|template| template.has("strftime_now"))
    }

    /// Tokenises a request's prompts, as of this Unix time.
    pub fn encode(
        &self,
        request: &Request,
        unix_s: u64,
    ) -> Result<Vec<EncodedPrompt>, RequestError> {
        let template = self.template.clone().map(|it| it.at_time(unix_s));
        let encode = |(prompt, _): &(Prompt, Value)| {
            prompt.encode(&self.tokenizer, template.as_ref(), request.dialect)
        };
        request.prompts.iter().map(encode).collect()
    }

    /// Returns the warnings that any response to a request would have because of its prompts.
    pub fn prompt_warnings(&self, request: &Request, unix_s: u64) -> Warnings {
        let mut warnings = Warnings::default();
        if let Some(template) = self.template.clone().map(|it| it.at_time(unix_s)) {
            for (prompt, _) in &request.prompts {
                warnings.append(&prompt.warnings(&self.tokenizer, &template));
            }
        }
        warnings
    }

    /// Returns the vocabulary for masks, if the model's proofs can have them.
    pub fn vocabulary(&self) -> Option<&Vocabulary> {
        let build = || {
            check_model(&self.registered).ok()?;
            let size = self.registered.descriptor.vocab();
            Vocabulary::new(&self.tokenizer, size, &self.eos_ids).ok()
        };
        self.vocabulary.get_or_init(build).as_deref()
    }
}
