//! Defines the entry point, a folder of registered models.

use crate::progress::Reporter;
use crate::{Error, Event, Model};
use obelysk_runtime::models::home::HomeFolder;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::models::{known, sources};
use std::path::PathBuf;

/// The folder that stores registered models and downloads. The command line uses the same layout,
/// so either can use the other's models.
///
/// ```no_run
/// use obelysk_sdk::Home;
///
/// let home = Home::find()?;
/// // The first use downloads and registers the model; later ones only open its folder.
/// let model = home.open("smollm2")?;
/// assert!(home.names().contains(&"smollm2".to_owned()));
/// # Ok::<(), obelysk_sdk::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Home {
    pub(crate) folder: HomeFolder,
    pub(crate) reporter: Reporter,
    pub(crate) prefers_paths: bool,
    #[cfg(feature = "prover")]
    pub(crate) extension: Option<std::sync::Arc<dyn obelysk_runtime::extension::Extension>>,
}

impl Home {
    pub(crate) fn new(folder: HomeFolder) -> Self {
        Self {
            folder,
            reporter: Reporter::default(),
            prefers_paths: false,
            #[cfg(feature = "prover")]
            extension: None,
        }
    }

    /// Uses the command line's home folder: `$OBELYSK_HOME`, or else the platform's data folder.
    ///
    /// # Errors
    /// [`Error::NoHome`] if the environment names neither.
    pub fn find() -> Result<Self, Error> {
        Ok(Self::new(HomeFolder::find(None)?))
    }

    /// Uses this folder. It is created when something is first stored.
    ///
    /// # Errors
    /// Fails if the path cannot be made absolute.
    pub fn at(path: impl Into<PathBuf>) -> Result<Self, Error> {
        Ok(Self::new(HomeFolder::find(Some(path.into()))?))
    }

    /// Sets a callback for progress and notes. Models that are opened afterwards use it too. It may
    /// be called from several threads.
    ///
    /// ```no_run
    /// use obelysk_sdk::{Event, Home};
    ///
    /// let home = Home::find()?.on_event(|event| match event {
    ///     Event::Progress { stage, done, .. } => eprintln!("{stage}: {done}"),
    ///     Event::Note(note) => eprintln!("note: {note}"),
    ///     _ => {}
    /// });
    /// # Ok::<(), obelysk_sdk::Error>(())
    /// ```
    #[must_use]
    pub fn on_event(self, callback: impl Fn(Event<'_>) + Send + Sync + 'static) -> Self {
        Self {
            reporter: Reporter::new(callback),
            ..self
        }
    }

    /// Returns the sorted names of the registered models.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        self.folder.names()
    }

    /// Like [`Self::open`], for a program that only verifies. A preset whose id ships with this
    /// crate is opened without its weights: only its tokenizer is downloaded. `model` can also be
    /// such an id in hexadecimal. With only `obelysk-sdk-core`, any other model must already be
    /// registered.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn open_for_verifying(&self, model: &str) -> Result<Model, Error> {
        match known::find(&self.folder, model, None) {
            Some(known) => Ok(self.model(known.open(self.reporter.host(), &self.folder)?)),
            #[cfg(feature = "prover")]
            None => self.open(model),
            #[cfg(not(feature = "prover"))]
            None => self.open_registered(model),
        }
    }

    /// Opens a model by registered name, folder or `registered.obr` file. Nothing is downloaded.
    ///
    /// # Errors
    /// [`Error::UnknownModel`], [`Error::NotRegistered`] or [`Error::AmbiguousModel`].
    pub fn open_registered(&self, model: &str) -> Result<Model, Error> {
        self.check_unambiguous(model)?;
        Ok(self.model(self.folder.open(model)?))
    }

    pub(crate) fn check_unambiguous(&self, model: &str) -> Result<(), Error> {
        if !self.prefers_paths && sources::is_shadowed_by_path(&self.folder, model) {
            return Err(Error::AmbiguousModel(model.to_owned()));
        }
        Ok(())
    }

    pub(crate) fn model(&self, folder: ModelFolder) -> Model {
        Model::new(folder, Some(self.clone()))
    }
}
