//! Manages the home folder, which stores registered models in `models/NAME/` and downloads in
//! `cache/`.

use super::defaults::{Defaults, LATEST};
use super::known;
use super::model_folder::{ModelFolder, REGISTERED_FILE};
use crate::error::{Error, RegistrationError};
use obelysk_files::{Access, FileLock};
use std::path::{Path, PathBuf};

/// Name prefix of the temporary folders in which models are built.
const STAGING_PREFIX: &str = ".new-";
/// Name prefix of the folders in which interrupted registrations keep their finished layers.
pub(crate) const UNFINISHED_PREFIX: &str = ".unfinished-";
/// Lock file in a staging folder, held by the process that is building the model.
const LOCK_FILE: &str = "lock";
/// Subfolder of a staging folder that receives the model being replaced.
const OLD_MODEL_FOLDER: &str = "old";
/// Maximum length of a registered model's name.
pub(crate) const MAX_NAME_LEN: usize = 64;
/// Subfolder that records which registrations had their weights checked. It contains one empty file
/// per model id.
const CHECKED_FOLDER: &str = "checked";
/// Extension of a second empty file in that folder, which says that the check had no source.
const WITHOUT_SOURCE: &str = "without-source";
/// Subfolder of the cache with one file per model that was registered on first use. The file names
/// the release whose recipe was used.
#[cfg(feature = "prover")]
const FIRST_USE_FOLDER: &str = "first-use";
/// Subfolder of the cache with one file per model that the user registered, which names its source.
#[cfg(feature = "prover")]
const SOURCES_FOLDER: &str = "registered-from";
/// Subfolder with the registered models.
const MODELS_FOLDER: &str = "models";

/// The home folder, in which Obelysk stores its data.
#[derive(Clone, Debug)]
pub struct HomeFolder {
    root: PathBuf,
    defaults: Defaults,
}

impl HomeFolder {
    /// Resolves the home folder without creating it.
    ///
    /// The order of precedence is `explicit`, `$OBELYSK_HOME`, the platform's data folder if it
    /// exists, `$OBELYSK_DIR` (the name that the shell pipeline uses), and finally the platform's data
    /// folder even if it does not exist yet.
    pub fn find(explicit: Option<PathBuf>) -> Result<Self, Error> {
        let env_path = |name: &str| {
            std::env::var_os(name)
                .filter(|v| !v.is_empty())
                .map(PathBuf::from)
        };
        let user_data_folder = || {
            env_path("HOME").map(|home| {
                home.join(if cfg!(target_os = "macos") {
                    "Library/Application Support"
                } else {
                    ".local/share"
                })
            })
        };
        let data_folder = || {
            env_path("XDG_DATA_HOME")
                .or_else(user_data_folder)
                .map(|data| data.join("obelysk"))
        };
        let data_folder = data_folder();
        let existing_data = data_folder.clone().filter(|data| data.exists());
        let found = explicit
            .or_else(|| env_path("OBELYSK_HOME"))
            .or(existing_data)
            .or_else(|| env_path("OBELYSK_DIR"))
            .or(data_folder);
        let found = found.ok_or(Error::NoHome)?;
        Ok(Self {
            root: std::path::absolute(&found)?,
            defaults: LATEST,
        })
    }

    /// Returns the defaults with which models are registered here.
    pub fn defaults(&self) -> Defaults {
        self.defaults
    }

    /// Returns the folder in the cache whose models are registered with the recipe of `other`.
    #[cfg(feature = "prover")]
    #[must_use]
    pub fn recipe_cache(&self, other: &Defaults) -> Self {
        Self {
            root: self.cache().join("recipes").join(other.name()),
            defaults: *other,
        }
    }

    /// Records that a model was registered on first use, so that the user chose no option of it.
    #[cfg(feature = "prover")]
    pub(super) fn record_first_use(&self, model: &ModelFolder) -> Result<(), Error> {
        let folder = self.cache().join(FIRST_USE_FOLDER);
        std::fs::create_dir_all(&folder)?;
        write_atomic(
            &folder.join(record_file(model)),
            self.defaults.name().as_bytes(),
        )
    }

    /// Returns the release with whose recipe a model was registered on first use, if it was.
    #[cfg(feature = "prover")]
    pub(super) fn first_use_release(&self, model: &ModelFolder) -> Option<String> {
        let folder = self.cache().join(FIRST_USE_FOLDER);
        std::fs::read_to_string(folder.join(record_file(model))).ok()
    }

    /// Records the source of a model, so that another release's recipe can be applied to it.
    #[cfg(feature = "prover")]
    pub(super) fn record_source(&self, model: &ModelFolder, source: &str) -> Result<(), Error> {
        let folder = self.cache().join(SOURCES_FOLDER);
        std::fs::create_dir_all(&folder)?;
        let path = std::fs::canonicalize(source).ok();
        let source = path.as_deref().and_then(Path::to_str).unwrap_or(source);
        write_atomic(&folder.join(record_file(model)), source.as_bytes())
    }

    /// Returns the source from which a model was registered here, if that was recorded.
    #[cfg(feature = "prover")]
    pub(crate) fn source_of(&self, model: &ModelFolder) -> Option<String> {
        let folder = self.cache().join(SOURCES_FOLDER);
        std::fs::read_to_string(folder.join(record_file(model))).ok()
    }

    /// Returns the path of the home folder.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Returns the folder for downloads and copies of model sources.
    pub fn cache(&self) -> PathBuf {
        self.root.join("cache")
    }

    /// Returns the folder of the model that is used to calibrate the speed of nodes.
    pub fn calibration(&self) -> PathBuf {
        self.cache().join("calibration")
    }

    /// Returns the folder for compiled GPU kernels.
    pub fn kernel_cache(&self) -> PathBuf {
        self.cache().join("cuda")
    }

    /// Returns whether a registration or a check has confirmed, with this home folder, that the
    /// model allows at most one output per input, or the id is a known one.
    ///
    /// The record cannot be stored in the model's own folder, because that folder may come from the
    /// prover.
    pub fn are_weights_checked(&self, model: &ModelFolder) -> bool {
        self.check_record(&model.id).is_file() || known::with_id(&model.id).next().is_some()
    }

    /// Returns whether the registration is a known one, or was computed here from a source that the
    /// user named. Only then do its logits have that source's scale.
    pub fn is_source_checked(&self, model: &ModelFolder) -> bool {
        let record = self.check_record(&model.id);
        (record.is_file() && !record.with_extension(WITHOUT_SOURCE).exists())
            || known::with_id(&model.id).next().is_some()
    }

    /// Records that the registration was computed from a source, and gives at most one answer per
    /// input. The record says nothing about which published model it is.
    pub(crate) fn record_checked(&self, model: &ModelFolder) -> Result<(), Error> {
        for record in self.prepare_check_records(model)? {
            write_atomic(&record, &[])?;
            if let Err(error) = std::fs::remove_file(record.with_extension(WITHOUT_SOURCE))
                && error.kind() != std::io::ErrorKind::NotFound
            {
                return Err(Error::Write(record, error));
            }
        }
        Ok(())
    }

    /// Records only that the registration gives at most one answer per input.
    pub(crate) fn record_checked_without_source(&self, model: &ModelFolder) -> Result<(), Error> {
        for record in self.prepare_check_records(model)? {
            if !record.is_file() {
                // In this order, an interruption never records more than was checked.
                write_atomic(&record.with_extension(WITHOUT_SOURCE), &[])?;
                write_atomic(&record, &[])?;
            }
        }
        Ok(())
    }

    fn check_record(&self, id: &[u8; 32]) -> PathBuf {
        self.root.join(CHECKED_FOLDER).join(hex::encode(id))
    }

    /// Creates the folder of records, and returns the paths of this model's.
    fn prepare_check_records(&self, model: &ModelFolder) -> Result<Vec<PathBuf>, Error> {
        std::fs::create_dir_all(self.root.join(CHECKED_FOLDER))?;
        // Proofs made before sampling was supported use a different id for the same weights and
        // circuits.
        let former_id = model.registered.former().map(|former| former.id());
        let ids = std::iter::once(model.id).chain(former_id);
        Ok(ids.map(|id| self.check_record(&id)).collect())
    }

    /// Returns the folder that contains the registered models.
    pub fn models(&self) -> PathBuf {
        self.root.join(MODELS_FOLDER)
    }

    /// Validates `name` and returns the folder for the model of that name, whether or not the
    /// folder exists.
    pub fn model(&self, name: &str) -> Result<PathBuf, Error> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        if name.is_empty()
            || name.len() > MAX_NAME_LEN
            || name.starts_with('.')
            || !name.chars().all(is_allowed)
        {
            return Err(Error::InvalidName(name.to_owned()));
        }
        Ok(self.models().join(name))
    }

    /// Returns the folder in which the registration of `name` saves its progress.
    pub fn unfinished_folder(&self, name: &str) -> PathBuf {
        self.models().join(format!("{UNFINISHED_PREFIX}{name}"))
    }

    /// Returns the sorted names of the registrations that are running or were interrupted.
    pub fn unfinished_names(&self) -> Vec<String> {
        let entries = std::fs::read_dir(self.models())
            .into_iter()
            .flatten()
            .flatten();
        let mut names: Vec<String> = entries
            .filter_map(|e| {
                Some(
                    e.file_name()
                        .to_str()?
                        .strip_prefix(UNFINISHED_PREFIX)?
                        .to_owned(),
                )
            })
            .collect();
        names.sort();
        names
    }

    /// Returns the sorted names of the registered models.
    pub fn names(&self) -> Vec<String> {
        let entries = std::fs::read_dir(self.models())
            .into_iter()
            .flatten()
            .flatten();
        let names = entries
            .filter(|e| e.path().join(REGISTERED_FILE).is_file())
            .filter_map(|e| e.file_name().into_string().ok());
        let mut names: Vec<String> = names.filter(|n| !n.starts_with('.')).collect();
        names.sort();
        names
    }

    /// Opens a registered model, given its name, its folder or the path of its `registered.obr`.
    pub fn open(&self, model: &str) -> Result<ModelFolder, Error> {
        let named = self
            .model(model)
            .ok()
            .filter(|folder| folder.join(REGISTERED_FILE).is_file());
        if let Some(folder) = named {
            return Ok(ModelFolder::open_any(&folder)?);
        }
        if !Path::new(model).exists() {
            return Err(super::sources::unknown_model(model, self.names()));
        }
        Ok(ModelFolder::open_any(&std::path::absolute(model)?)?)
    }

    /// Returns the registered model with this id, if there is one.
    pub fn by_id(&self, id: &[u8; 32]) -> Option<ModelFolder> {
        self.names()
            .iter()
            .filter_map(|name| self.open(name).ok())
            .find(|folder| &folder.id == id)
    }

    /// Removes staging folders left behind by processes that were killed while building a model.
    /// Each can be as large as the model.
    fn remove_stale_staging(&self) {
        let entries = std::fs::read_dir(self.models())
            .into_iter()
            .flatten()
            .flatten();
        for path in entries
            .filter(|e| e.file_name().to_string_lossy().starts_with(STAGING_PREFIX))
            .map(|e| e.path())
        {
            // A folder without a lock file was only just created. A folder that contains an old
            // model may have its only copy, if the process died between the two renames. Both are
            // left alone.
            let is_abandoned = std::fs::File::open(path.join(LOCK_FILE))
                .is_ok_and(|lock| lock.try_lock().is_ok())
                && !path.join(OLD_MODEL_FOLDER).exists();
            if is_abandoned && let Err(error) = std::fs::remove_dir_all(&path) {
                tracing::warn!(%error, path = %path.display(), "cannot remove the staging folder of an unfinished model");
            }
        }
    }

    /// Builds a model in a temporary folder and installs it under `name` in one step. On failure,
    /// an existing model of that name is preserved.
    pub fn install(
        &self,
        name: &str,
        replace: bool,
        build: impl FnOnce(&Path) -> Result<(), Error>,
    ) -> Result<ModelFolder, Error> {
        let target = self.model(name)?;
        std::fs::create_dir_all(self.models())?;
        self.remove_stale_staging();
        // The folder may receive hidden weights, so only the owner may read it.
        let owner_only = std::os::unix::fs::PermissionsExt::from_mode(0o700);
        let staging = tempfile::Builder::new()
            .prefix(STAGING_PREFIX)
            .permissions(owner_only)
            .tempdir_in(self.models())?;
        // The lock file gets its final name only after it is locked, so that no other process can
        // see it unlocked.
        let temporary_lock_path = staging.path().join(".lock");
        let _lock = FileLock::acquire(&temporary_lock_path, Access::Umask)?;
        std::fs::rename(&temporary_lock_path, staging.path().join(LOCK_FILE))?;
        let new_model = staging.path().join("model");
        std::fs::create_dir(&new_model)?;
        build(&new_model)?;
        let id = ModelFolder::open_any(&new_model)?.id;
        if let Ok(old) = ModelFolder::open_any(&target)
            && old.id != id
            && !replace
        {
            return Err(RegistrationError::NameTaken {
                name: name.to_owned(),
                id: old.id,
            }
            .into());
        }
        if target.exists() {
            // A rename cannot replace a non-empty folder. The old model is moved into the staging
            // folder and deleted with it.
            std::fs::rename(&target, staging.path().join(OLD_MODEL_FOLDER))?;
        }
        obelysk_files::rename(&new_model, &target)?;
        Ok(ModelFolder::open_any(&target)?)
    }
}

#[cfg(feature = "prover")]
fn record_file(model: &ModelFolder) -> String {
    format!("{}-{}", name_of(model), hex::encode(model.id))
}

/// Returns a model's local name, which is the name of its folder. The name in the descriptor is
/// covered by the model id and is the same for most models.
pub fn name_of(model: &ModelFolder) -> String {
    let folder = model
        .path
        .file_name()
        .map(|name| name.to_string_lossy().into_owned());
    folder.unwrap_or_else(|| model.registered.descriptor.name().to_owned())
}

/// Writes a file atomically: it appears complete or not at all.
pub fn write_atomic(path: &Path, bytes: &[u8]) -> Result<(), Error> {
    obelysk_files::replace(path, bytes, Access::Umask).map_err(|e| Error::Write(path.to_owned(), e))
}

/// Like [`write_atomic`], for a file that only its owner may read, such as one with a prompt.
pub fn write_private(path: &Path, bytes: &[u8]) -> Result<(), Error> {
    obelysk_files::replace(path, bytes, Access::Private)
        .map_err(|error| Error::Write(path.to_owned(), error))
}
