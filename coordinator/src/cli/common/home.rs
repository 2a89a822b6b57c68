//! Gives commands access to the home folder and to files, with errors that carry an exit code.

use super::exit::Failure;
use super::output::Out;
use obelysk_coordinator::SdkExtension;
use obelysk_response::known::ExpectedModel;
use obelysk_runtime::cluster::remote::{self, ClusterClient};
use obelysk_runtime::host::Host;
pub(crate) use obelysk_runtime::models::home::name_of;
use obelysk_runtime::models::home::{self, HomeFolder};
use obelysk_runtime::models::known;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_sdk::{Error, Model};
use std::borrow::Cow;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The home folder, in which Obelysk stores its data.
#[derive(Clone, Debug)]
pub(crate) struct Home(HomeFolder);

impl std::ops::Deref for Home {
    type Target = HomeFolder;

    fn deref(&self) -> &HomeFolder {
        &self.0
    }
}

impl Home {
    /// Resolves the home folder as [`HomeFolder::find`] does.
    pub(crate) fn find(explicit: Option<PathBuf>) -> Result<Self, Failure> {
        Ok(Self(HomeFolder::find(explicit)?))
    }

    /// Returns the SDK's handle to this folder, which reports its progress through `out`.
    pub(crate) fn sdk(&self, out: &Out) -> obelysk_sdk::Home {
        self.sdk_with_host(out.clone())
    }

    /// Like [`Self::sdk`], with any receiver of the progress.
    pub(crate) fn sdk_with_host(&self, host: impl Host + Send + 'static) -> obelysk_sdk::Home {
        obelysk_sdk::Home::from_folder(self.0.clone(), Arc::new(host))
            .prefer_paths(true)
            .extension(SdkExtension::default().program(this_program()))
    }

    /// Like [`Self::open`], for a command that goes on with the SDK.
    pub(crate) fn open_registered(&self, out: &Out, model: &str) -> Result<Model, Failure> {
        self.sdk(out)
            .open_registered(model)
            .map_err(|error| self.explain(error))
    }

    /// Opens a model that is already registered. [`crate::cli::model::register::open`] also
    /// registers presets and `hf:` names on first use.
    pub(crate) fn open(&self, model: &str) -> Result<ModelFolder, Failure> {
        self.0.open(model).map_err(|error| self.explain(error))
    }

    /// Like [`Self::open`], for a command that needs no weights, which also finds a known model by
    /// its preset or its id.
    pub(crate) fn open_or_known(&self, out: &Out, model: &str) -> Result<ModelFolder, Failure> {
        match known::find(self, model, None) {
            Some(known) => Ok(known.open(out, self)?),
            None => self.open(model),
        }
    }

    /// Opens the model that a verifier names, unless that is an id or a known name without a folder
    /// here. An id comes first, because a prover could give a folder that name.
    pub(crate) fn local_model(&self, name: &str) -> Result<Option<ModelFolder>, Failure> {
        let names = self.names();
        if name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            let mut registered = names.iter().filter_map(|name| self.open(name).ok());
            return Ok(registered.find(|model| hex::encode(model.id).eq_ignore_ascii_case(name)));
        }
        let is_local = names.iter().any(|it| it == name) || Path::new(name).exists();
        if !is_local && name.parse::<ExpectedModel>().is_ok() {
            return Ok(None);
        }
        self.open(name).map(Some)
    }

    /// Like [`Self::open`], but also finds the models that the cluster `remote` publishes.
    pub(crate) fn open_or_fetch(
        &self,
        out: &Out,
        remote: Option<&ClusterClient>,
        model: &str,
    ) -> Result<ModelFolder, Failure> {
        remote::open_published(out, self, remote, model)?.map_or_else(|| self.open(model), Ok)
    }

    /// Adds the remedy to an error about a name that only a cluster has given to a model. Such a
    /// name is never resolved without `--coordinator`, or a prover could choose a verifier's model.
    pub(crate) fn explain(&self, error: Error) -> Failure {
        let (Error::UnknownModel { name, .. } | Error::NotRegistered(name)) = &error else {
            return error.into();
        };
        let folders = remote::fetched_folders(self, name);
        if folders.is_empty() {
            return error.into();
        }
        let folders: Vec<_> = folders.iter().map(|path| path.to_string_lossy()).collect();
        Failure::input(format!(
            "no model `{name}` is registered here, but a cluster published one: if you trust the \
             model id in its path, give the folder {}",
            folders.join(" or ")
        ))
    }

    /// Opens the models that a cluster will use: the named ones, or all registered models if
    /// `models` is empty. Models with hidden weights are included only when named explicitly.
    pub(crate) fn open_all(&self, models: &[String]) -> Result<Vec<ModelFolder>, Failure> {
        let names = if models.is_empty() {
            self.names()
        } else {
            models.to_vec()
        };
        let mut opened = names
            .iter()
            .map(|name| self.open(name))
            .collect::<Result<Vec<_>, _>>()?;
        if models.is_empty() {
            // Only registrations with hidden weights have an epoch.
            opened.retain(|model| !model.registered.has_hidden_weights());
        }
        if opened.is_empty() {
            return Err(Failure::input(if names.is_empty() {
                "no model is registered; run `obelysk model register` or pass --model FOLDER"
            } else {
                "no model is registered with public weights; name a hidden one with --model"
            }));
        }
        Ok(opened)
    }
}

/// Returns the running binary, on Linux even if its file has been replaced by another release.
pub(crate) fn this_program() -> PathBuf {
    if cfg!(target_os = "linux") {
        "/proc/self/exe".into()
    } else {
        std::env::current_exe().unwrap_or_else(|_| "obelysk".into())
    }
}

/// Writes a file atomically: it appears complete or not at all.
pub(crate) fn write_atomic(path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    Ok(home::write_atomic(path, bytes)?)
}

/// Like [`write_atomic`], for a file that only its owner may read, such as one with a prompt.
pub(crate) fn write_private(path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    Ok(home::write_private(path, bytes)?)
}

/// Reads a file of at most `limit` bytes.
pub(crate) fn read_bounded(path: &Path, limit: u64) -> Result<Vec<u8>, Failure> {
    let file = File::open(path).map_err(unreadable(path))?;
    read_rest(file, Vec::new(), path, limit)
}

/// Returns the function that explains why a file cannot be read.
pub(crate) fn unreadable(path: &Path) -> impl Fn(std::io::Error) -> Failure {
    move |error| Failure::input(format!("cannot read {}: {error}", path.display()))
}

/// Like [`read_bounded`], for an open file of which `bytes` have been read.
pub(crate) fn read_rest(
    file: File,
    mut bytes: Vec<u8>,
    path: &Path,
    limit: u64,
) -> Result<Vec<u8>, Failure> {
    let too_large = |problem| Failure::input(format!("{} has {problem}", path.display()));
    let file_bytes = file.metadata().map_err(unreadable(path))?.len();
    if file_bytes > limit {
        return Err(too_large(format!(
            "{file_bytes} bytes, but the limit is {limit}"
        )));
    }
    bytes.reserve_exact(file_bytes as usize);
    // A pipe has no size, and may never end.
    let mut rest = file.take(limit.saturating_add(1));
    rest.read_to_end(&mut bytes).map_err(unreadable(path))?;
    if bytes.len() as u64 > limit {
        return Err(too_large(format!("more than {limit} bytes")));
    }
    Ok(bytes)
}

/// Like [`read_bounded`], for a text file.
pub(crate) fn read_bounded_text(path: &Path, limit: u64) -> Result<String, Failure> {
    let bytes = read_bounded(path, limit)?;
    let text = obelysk_files::decode_text(&bytes).map(Cow::into_owned);
    text.map_err(|error| Failure::input(format!("{}: {error}", path.display())))
}
