//! Lets a client use a cluster for more than proving: it fetches a model's registration and
//! tokenizer by name, and generates and scores completions on the nodes.

use super::credentials::{block_on, find_credential};
use crate::error::{ClusterError, Error};
use crate::host::{Host, Stage, format_bytes};
use crate::machine;
use crate::models::home::HomeFolder;
use crate::models::model_files::ModelFiles;
use crate::models::model_folder::ModelFolder;
use crate::models::pocket::POCKET;
use crate::models::reproduce::{self, OnFailure, Target};
use crate::models::resolve;
use crate::register::RegisterOptions;
use obelysk_model::infer::int16::score::{GivenCompletion, Measured, ScoreError};
use obelysk_model::source::WEIGHT_BYTES;
use obelysk_model::store::segment_file;
use obelysk_net::CoordinatorAddress;
use obelysk_net::service::generate::{self, DraftSource, Prompt, Request, Update};
use obelysk_net::service::masks::{MaskSource, NextMask};
use obelysk_net::service::score::{self, TooFar};
use obelysk_net::service::{Dialer, catalog};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::lists::ListsError;
use obelysk_protocol::circuit::segment_count;
use obelysk_protocol::verifier::registered::Registered;
use std::path::{Path, PathBuf};

/// Number of characters of a completion that are previewed during generation.
const PREVIEW_CHARS: usize = 60;
/// The cache's subfolder for fetched registrations.
const PUBLISHED_FOLDER: &str = "published";

/// Selects where completions are generated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[non_exhaustive]
pub enum GenerateOn {
    /// On the client if it has the weights, otherwise on the cluster.
    #[default]
    Auto,
    /// On this machine.
    Client,
    /// On the cluster's nodes, unless the model has int8 weights.
    Cluster,
}

/// A client's handle to a cluster.
#[derive(Clone)]
pub struct ClusterClient {
    dialer: Dialer,
    draft: DraftSource,
    generate_on: GenerateOn,
}

impl ClusterClient {
    /// Creates a handle for the cluster at `address`, or returns `None` without an address.
    /// `credentials_file` holds the client's credential for that cluster.
    pub fn new(
        home: &HomeFolder,
        address: Option<&str>,
        credentials_file: Option<&Path>,
        generate_on: GenerateOn,
    ) -> Result<Option<Self>, Error> {
        let Some(address) = address else {
            return Ok(None);
        };
        let address: CoordinatorAddress = address.parse()?;
        let client = find_credential(home, &address, credentials_file)?;
        let file = client.as_ref().and_then(|client| client.file.clone());
        let (identity, other_addresses) = client
            .map(|client| (client.identity, client.addresses))
            .unzip();
        let addresses = [address]
            .into_iter()
            .chain(other_addresses.into_iter().flatten());
        Ok(Some(Self {
            dialer: Dialer::new(addresses, identity).with_credential_file(file),
            draft: DraftSource::default(),
            generate_on,
        }))
    }

    /// Creates a handle for nodes that generate all completions, and that `dialer` reaches.
    #[must_use]
    pub fn with_dialer(dialer: Dialer) -> Self {
        Self {
            dialer,
            draft: DraftSource::default(),
            generate_on: GenerateOn::Cluster,
        }
    }

    /// Selects the drafts for speculative decoding.
    #[must_use]
    pub fn with_draft(self, draft: DraftSource) -> Self {
        Self { draft, ..self }
    }

    /// Selects where completions are generated.
    #[must_use]
    pub fn with_generate_on(self, generate_on: GenerateOn) -> Self {
        Self {
            generate_on,
            ..self
        }
    }

    /// Returns a dialer that opens service streams to the cluster's leader.
    pub fn dialer(&self) -> Dialer {
        self.dialer.clone()
    }

    /// Returns whether this model's completions are generated on the cluster's nodes.
    pub fn generates_on_cluster(&self, model: &ModelFolder) -> bool {
        match self.generate_on {
            _ if model.registered.descriptor.int16().is_none() => false,
            GenerateOn::Auto => local_weight_bytes(model).is_none(),
            GenerateOn::Client => false,
            GenerateOn::Cluster => true,
        }
    }

    /// Completes a request's prompts on the nodes, showing the first completion as it grows.
    pub(crate) fn complete(
        &self,
        host: &dyn Host,
        model: &ModelFolder,
        mut request: Request,
    ) -> Result<Vec<Prompt>, Error> {
        request.draft.clone_from(&self.draft);
        let tokenizer = ModelFiles::of(model).tokenizer().ok();
        let bar = host.bar(
            request.prompts.iter().map(|prompt| prompt.max_tokens).sum(),
            "generating",
        );
        let mut first_completion: Vec<u32> = Vec::new();
        let mut on_update = |update: &Update| match update {
            &Update::Token { prompt, id, .. } => {
                bar.inc(1);
                if let Some(tokenizer) = tokenizer.as_ref().filter(|_| prompt == 0) {
                    first_completion.push(id);
                    bar.set_message(&preview(
                        &tokenizer
                            .decode(&first_completion, false)
                            .unwrap_or_default(),
                    ));
                }
            }
            Update::Status(status) => bar.note(&status.replace(char::is_control, " ")),
            _ => {}
        };
        let outcome = block_on(generate::generate(
            &mut self.dialer(),
            &mut request,
            &mut on_update,
        ));
        bar.finish();
        outcome?.map_err(ClusterError::Service)?;
        if (request.prompts.iter())
            .flat_map(|prompt| &prompt.completion)
            .any(|id| *id >= model.registered.descriptor.vocab())
        {
            return Err(ClusterError::TokenOutsideVocabulary.into());
        }
        Ok(request.prompts)
    }

    /// Completes a prompt with any decoding on the nodes, and asks `next_mask` for each token's mask.
    /// The completion ends where that has none, or after one of the `end_tokens`.
    pub(crate) fn complete_constrained(
        &self,
        model: &ModelFolder,
        prompt: Prompt,
        end_tokens: Vec<u32>,
        next_mask: Box<NextMask<'static>>,
    ) -> Result<Prompt, Error> {
        let mut request = Request::new(model.id, vec![prompt], end_tokens);
        let vocab = model.registered.descriptor.vocab();
        block_on(generate::generate_masked(
            &mut self.dialer(),
            &mut request,
            &mut MaskSource::new(next_mask, vocab),
            &mut |_| (),
        ))?
        .map_err(ClusterError::Service)?;
        let prompt = request.prompts.remove(0);
        if prompt.completion.iter().any(|id| *id >= vocab) {
            return Err(ClusterError::TokenOutsideVocabulary.into());
        }
        Ok(prompt)
    }

    /// Measures completions on the nodes. Each result is that of
    /// [`measure`](obelysk_model::infer::int16::score::measure) if the nodes are honest, which only
    /// a proof shows. `progress` counts the completions' tokens.
    pub async fn measure(
        &self,
        registered: &Registered,
        given: &[GivenCompletion],
        progress: &dyn Stage,
    ) -> Result<Vec<Result<Measured, ScoreError>>, Error> {
        let descriptor = &registered.descriptor;
        // The coordinator would refuse the whole request for one unsuitable completion.
        let mut texts = Vec::new();
        for given in given {
            if given.check(descriptor).is_ok() {
                texts.push(Prompt::to_score(
                    &given.ids(),
                    given.sequence(),
                    given.decoding(),
                    given.masks(),
                    false,
                ));
            }
        }
        let mut on_update = |update: &Update| match update {
            Update::Scored { part, .. } => progress.inc(part.tokens.len() as u64),
            Update::Status(status) => progress.note(&status.replace(char::is_control, " ")),
            _ => {}
        };
        let results =
            score::score(&mut self.dialer(), registered.id(), &texts, &mut on_update).await;
        let mut results = results.map_err(ClusterError::Service)?.into_iter();
        let measured = |given: &GivenCompletion| {
            given.check(descriptor)?;
            let lists = results.next().ok_or(ScoreError::EmptyCompletion)?;
            let lists = lists.map_err(|token| unlisted_token_error(given, token))?;
            Measured::from_lists(descriptor, given, lists)
        };
        Ok(given.iter().map(measured).collect())
    }

    /// Returns a published model's registration and tokenizer from the cache, downloading them from
    /// the coordinator if necessary.
    fn fetch(
        &self,
        host: &dyn Host,
        home: &HomeFolder,
        name: &str,
        id: [u8; 32],
    ) -> Result<ModelFolder, Error> {
        // The model is cached apart from the registered models, because only this coordinator
        // vouches for the mapping from name to model.
        let parent = home.cache().join(PUBLISHED_FOLDER).join(hex::encode(id));
        let target = parent.join(name);
        if let Ok(model) = open_checked(&target, id) {
            return Ok(model);
        }
        let files =
            block_on(catalog::files(&mut self.dialer(), id))?.map_err(ClusterError::Service)?;
        std::fs::create_dir_all(&parent)?;
        let staging = tempfile::tempdir_in(&parent)?;
        files
            .iter()
            .try_for_each(|(file, bytes)| std::fs::write(staging.path().join(file), bytes))?;
        open_checked(staging.path(), id)
            .map_err(|error| ClusterError::PublishedModel(Box::new(error)))?;
        // Another process may be doing the same. Whichever folder ends up there is checked below.
        if open_checked(&target, id).is_err() {
            let _ = std::fs::remove_dir_all(&target);
            let _ = std::fs::rename(staging.path(), &target);
        }
        host.note(&format!(
            "fetched the registration of `{name}` from the coordinator; its model id is {}",
            hex::encode(id)
        ));
        open_checked(&target, id)
    }
}

/// Returns the error that measuring here gives for a token that the nodes could not list.
fn unlisted_token_error(given: &GivenCompletion, token: TooFar) -> ScoreError {
    let index = token.index();
    if given.masks().is_empty() && !given.decoding().needs_bounds(false) {
        return ScoreError::TooFar(index);
    }
    ListsError::NotSampled { sequence: 0, index }.into()
}

/// Opens a model by name or folder. A model that is not on this machine is looked up at the
/// coordinator before it is downloaded from the hub and registered on the device that `options`
/// select.
///
/// Nodes do not generate with int8 weights, so a cluster's client needs those itself. It rebuilds
/// the built-in model's.
pub fn open_model(
    host: &dyn Host,
    home: &HomeFolder,
    remote: Option<&ClusterClient>,
    name: &str,
    options: RegisterOptions,
) -> Result<ModelFolder, Error> {
    let model = match open_published_with(host, home, remote, name, options)? {
        Some(model) => model,
        None => resolve::open_with(host, home, name, options)?,
    };
    if remote.is_none() || !matches!(model.registered.descriptor, Descriptor::Int8(_)) {
        return Ok(model);
    }
    require_local_weights(
        &model,
        "nodes do not generate with int8 weights, so pass a copy of the registered folder as \
         --model, or register the model with --weights int16 and push it again",
    )?;
    host.note(&format!(
        "`{name}` has int8 weights, so this machine generates, and the nodes only prove"
    ));
    Ok(model)
}

/// Rebuilds the built-in model with the id that a coordinator publishes for it. Returns `None` if
/// no release's recipe gives that id, so that no other model can take the name.
fn reproduce_pocket(
    host: &dyn Host,
    home: &HomeFolder,
    remote: &ClusterClient,
    id: [u8; 32],
    options: RegisterOptions,
) -> Result<Option<ModelFolder>, Error> {
    // The published registration only tells which recipes are worth trying.
    let published = remote.fetch(host, home, POCKET, id).ok();
    let target = Target::of_published(id, published.as_ref().map(|model| &model.registered));
    let Some(found) = reproduce::find(host, home, POCKET, target, options, OnFailure::Skip)? else {
        host.note(&format!(
            "the coordinator's `{POCKET}` is not used, because no recipe gives the built-in model \
             its id; to use it, give --model {}",
            hex::encode(id)
        ));
        return Ok(None);
    };
    if let Some(release) = found.release.map(crate::models::defaults::version_of) {
        host.note(&format!(
            "using `{POCKET}` as release {release} registers it, because the coordinator does"
        ));
    }
    Ok(Some(found.model))
}

/// Fetches the registration that the coordinator publishes under a name or id. Returns `None` if it
/// has none, or if the name means a model on this machine. `pocket` always means the built-in
/// model: the coordinator only selects its recipe.
pub fn open_published(
    host: &dyn Host,
    home: &HomeFolder,
    remote: Option<&ClusterClient>,
    name: &str,
) -> Result<Option<ModelFolder>, Error> {
    open_published_with(host, home, remote, name, RegisterOptions::default())
}

/// Like [`open_published`], but registers `pocket` on the device that `options` select.
fn open_published_with(
    host: &dyn Host,
    home: &HomeFolder,
    remote: Option<&ClusterClient>,
    name: &str,
    options: RegisterOptions,
) -> Result<Option<ModelFolder>, Error> {
    let is_local = Path::new(name).exists() || home.names().iter().any(|known| known == name);
    let Some(remote) = remote.filter(|_| !is_local && catalog::is_valid_name(name)) else {
        return Ok(None);
    };
    // The inner result is the model's id, or else the names that the coordinator does have.
    match block_on(catalog::find(&mut remote.dialer(), name))? {
        Ok(Ok(id)) if name == POCKET => return reproduce_pocket(host, home, remote, id, options),
        Ok(Ok(id)) => return remote.fetch(host, home, name, id).map(Some),
        // The built-in model needs no coordinator.
        _ if name == POCKET => {}
        Ok(Err(names)) if names.is_empty() => {
            host.note("the coordinator has no named models; publish one with `obelysk model push`")
        }
        Ok(Err(names)) => host.note(&format!(
            "the coordinator has no model `{name}`; it has {}",
            names.join(", ")
        )),
        Err(error) => return Err(ClusterError::Service(error).into()),
    }
    Ok(None)
}

/// Opens the model with this id: one that is registered on this machine, or else the registration
/// that the coordinator publishes. `name` is what the coordinator calls it.
pub fn open_by_id(
    host: &dyn Host,
    home: &HomeFolder,
    dialer: Dialer,
    id: [u8; 32],
    name: Option<&str>,
) -> Result<ModelFolder, Error> {
    let open = |name: String| home.open(&name).ok().filter(|model| model.id == id);
    if let Some(model) = home.names().into_iter().find_map(open) {
        return Ok(model);
    }
    let remote = ClusterClient::with_dialer(dialer);
    // The name becomes that of a folder.
    match name.filter(|name| catalog::is_valid_name(name)) {
        Some(name) => remote.fetch(host, home, name, id),
        None => remote.fetch(host, home, &hex::encode(id), id),
    }
}

/// Returns the folders of the registrations that were fetched under this name, from any cluster.
pub fn fetched_folders(home: &HomeFolder, name: &str) -> Vec<PathBuf> {
    let ids = std::fs::read_dir(home.cache().join(PUBLISHED_FOLDER));
    let folders = ids
        .into_iter()
        .flatten()
        .flatten()
        .map(|id| id.path().join(name));
    let mut folders: Vec<_> = folders
        .filter(|folder| catalog::is_valid_name(name) && folder.is_dir())
        .collect();
    folders.sort();
    folders
}

/// Returns whether a cluster's nodes can generate and score with a model. They prove others too.
pub fn runs_on_stages(model: &ModelFolder) -> bool {
    model.registered.descriptor.int16().is_some() && !model.registered.has_hidden_weights()
}

/// Decides where a model runs. Returns the cluster, or `None` for this machine. Fails, with a
/// remedy that applies, if it cannot run where the caller's options put it.
pub fn select<'a>(
    remote: Option<&'a ClusterClient>,
    model: &ModelFolder,
) -> Result<Option<&'a ClusterClient>, Error> {
    let selected = remote.filter(|remote| remote.generates_on_cluster(model));
    if !runs_on_stages(model) {
        require_local_weights(
            model,
            "run this on a machine that has them, because a cluster generates and scores only \
             with int16 decoders whose weights are public",
        )?;
        let is_required = selected.is_some_and(|remote| remote.generate_on == GenerateOn::Cluster);
        return if is_required {
            Err(Error::NotForStages)
        } else {
            Ok(None)
        };
    }
    match remote {
        _ if selected.is_some() || has_weights(model) => Ok(selected),
        Some(_) => Err(Error::NeedsLocalWeights(
            model.path.clone(),
            "remove --generate-on client",
        )),
        None => Err(Error::NoWeights(model.path.clone())),
    }
}

/// Returns whether a model's folder has more than the files that clients and verifiers need.
pub fn has_weights(model: &ModelFolder) -> bool {
    model.path.join("descriptor.bin").is_file()
}

/// Refuses work that no cluster can take over, if the weights are not on this machine.
pub fn require_local_weights(model: &ModelFolder, remedy: &'static str) -> Result<(), Error> {
    if has_weights(model) {
        return Ok(());
    }
    Err(Error::NeedsLocalWeights(model.path.clone(), remedy))
}

/// Opens a model folder, and checks that it has the expected id and that its files match that id.
fn open_checked(folder: &Path, id: [u8; 32]) -> Result<ModelFolder, Error> {
    let model = ModelFolder::open_any(folder)?;
    if model.id != id {
        return Err(Error::OtherRegistration);
    }
    ModelFiles::of(&model).check()?;
    Ok(model)
}

/// Returns the end of a text as a single line.
fn preview(text: &str) -> String {
    let skipped = text.chars().count().saturating_sub(PREVIEW_CHARS);
    text.chars()
        .skip(skipped)
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}

/// Returns the size of a model's weights, if all of them are on this machine.
fn local_weight_bytes(model: &ModelFolder) -> Option<u64> {
    let size = |segment| {
        Some(
            std::fs::metadata(model.path.join(segment_file(segment)))
                .ok()?
                .len(),
        )
    };
    (0..segment_count(&model.registered.descriptor))
        .map(size)
        .sum()
}

/// Fails if this machine has only the model's registration and no weights. Warns if the weights
/// exceed `cache_bytes`.
pub fn require_weights(
    host: &dyn Host,
    model: &ModelFolder,
    cache_bytes: usize,
) -> Result<(), Error> {
    if let Some(bytes) = local_weight_bytes(model).filter(|bytes| *bytes > cache_bytes as u64) {
        let remedy = "a cluster can generate instead, see --coordinator and --generate-on";
        host.note(&format!(
            "the weights ({}) may not fit this machine's memory, which makes every token slow; \
             {remedy}",
            format_bytes(bytes)
        ));
    }
    if has_weights(model) {
        return Ok(());
    }
    Err(Error::NoWeights(model.path.clone()))
}

/// Returns the size of the weight cache for local generation. It takes most of the free memory, so
/// that a model that fits is read from disk only once.
pub fn generation_cache_bytes() -> usize {
    match machine::memory() {
        memory if memory.total == 0 => WEIGHT_BYTES,
        memory => usize::try_from(memory.free / 8 * 7).unwrap_or(usize::MAX),
    }
}
