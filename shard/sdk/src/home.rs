//! Defines the entry point, a folder of registered models.

use crate::internal::home::HomeFolder;
use crate::internal::model_folder::ModelFolder;
use crate::internal::reproduce::{self, OnFailure, Target};
use crate::internal::{known, resolve};
use crate::progress::Callback;
use crate::{Cluster, Error, Event, Model, ModelId, RegisterOptions, Rejection};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The folder that stores registered models and downloads. The command line uses the same layout,
/// so either can use the other's models. Registration uses the defaults of the release that
/// `$OBELYSK_DEFAULTS` names, or else those that the folder began with.
#[derive(Clone, Debug)]
pub struct Home {
    folder: HomeFolder,
    callback: Callback,
}

impl Home {
    /// Uses the command line's home folder: `$OBELYSK_HOME`, or else the platform's data folder.
    ///
    /// # Errors
    /// [`Error::NoHome`] if the environment names neither, or [`Error::UnknownDefaults`].
    pub fn find() -> Result<Self, Error> {
        Ok(Self {
            folder: HomeFolder::find(None)?,
            callback: Callback::default(),
        })
    }

    /// Uses this folder. It is created when something is first stored.
    ///
    /// # Errors
    /// Fails if the path cannot be made absolute, or with [`Error::UnknownDefaults`].
    pub fn at(path: impl Into<PathBuf>) -> Result<Self, Error> {
        Ok(Self {
            folder: HomeFolder::find(Some(path.into()))?,
            callback: Callback::default(),
        })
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
            callback: Callback::new(Arc::new(callback)),
            ..self
        }
    }

    /// Returns the sorted names of the registered models.
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        self.folder.names()
    }

    /// Opens a model by registered name, folder, preset (such as `smollm2`) or `hf:OWNER/NAME`. A
    /// preset or `hf:` name is downloaded and registered on first use. `pocket` is built in and
    /// needs no download.
    ///
    /// # Errors
    /// [`Error::UnknownModel`], [`Error::AmbiguousModel`], or an error of the download or the
    /// registration.
    pub fn open(&self, model: &str) -> Result<Model, Error> {
        if resolve::is_shadowed_by_path(&self.folder, model) {
            return Err(Error::AmbiguousModel(model.to_owned()));
        }
        Ok(self.model(resolve::open(&self.callback, &self.folder, model)?))
    }

    /// Like [`Self::open`], for a program that only verifies. A preset whose id ships with this
    /// crate is opened without its weights: only its tokenizer is downloaded. `model` can also be
    /// such an id in hexadecimal.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn open_for_verifying(&self, model: &str) -> Result<Model, Error> {
        match known::find(&self.folder, model, None) {
            Some(known) => Ok(self.model(known.open(&self.callback, &self.folder)?)),
            None => self.open(model),
        }
    }

    /// Like [`Self::open`], but requires this id. If a preset or `hf:` name has another id here, it
    /// is registered in the cache as other releases register it, so that their proofs verify.
    ///
    /// # Errors
    /// [`Rejection::ModelId`] if no release gives the model this id, or an error of [`Self::open`].
    pub fn open_with_id(&self, model: &str, id: ModelId) -> Result<Model, Error> {
        let target = Target { id, trees: None };
        let options = RegisterOptions::default();
        let found = reproduce::find(
            &self.callback,
            &self.folder,
            model,
            target,
            options,
            OnFailure::Fail,
        )?;
        let opened = match found {
            Some(reproduced) => self.model(reproduced.model),
            None => self.open(model)?,
        };
        if !target.matches(&opened.folder) {
            let found = opened.folder.id;
            return Err(Rejection::ModelId {
                found,
                expected: id,
            }
            .into());
        }
        Ok(opened)
    }

    /// Quantises a model, commits to its weights and stores it under `name`. The source is a folder
    /// with a float or integer model, a preset, or `hf:OWNER/NAME[@REVISION]`.
    ///
    /// ```no_run
    /// use obelysk_sdk::{Home, RegisterOptions};
    ///
    /// let options = RegisterOptions::default().hidden(true);
    /// let model = Home::find()?.register("checkpoints/mine", "mine", &options)?;
    /// # Ok::<(), obelysk_sdk::Error>(())
    /// ```
    ///
    /// # Errors
    /// Fails if the source cannot be read or quantised, the selected GPU cannot be opened, the
    /// security level is out of reach, or the name belongs to another model. A model that already
    /// has the name is then unchanged.
    pub fn register(
        &self,
        source: &str,
        name: &str,
        options: &RegisterOptions,
    ) -> Result<Model, Error> {
        let folder =
            resolve::fetch_and_register(&self.callback, &self.folder, source, name, options)?;
        Ok(self.model(folder))
    }

    /// Returns a handle to the cluster whose coordinator printed this address on startup. Nothing
    /// is sent yet.
    ///
    /// `credential` is a file from `obelysk client create`. The default is `client.toml` or
    /// `coordinator/admin.toml` in this folder, if it belongs to that cluster.
    ///
    /// # Errors
    /// Fails if the address is invalid, or the given credential is unusable or for another cluster.
    pub fn cluster(&self, address: &str, credential: Option<&Path>) -> Result<Cluster, Error> {
        Cluster::new(&self.folder, address, credential)
    }

    fn model(&self, folder: ModelFolder) -> Model {
        Model {
            folder,
            home: Some(self.folder.clone()),
            callback: self.callback.clone(),
        }
    }
}
