//! Adds the methods of [`Home`] behind `obelysk model`, which make, check and publish registrations.

use crate::check::CheckReport;
use crate::{
    ClusterRegisterOptions, Download, Error, Home, Limits, Model, PublishedModel, RegisterOptions,
};
use obelysk_runtime::cluster::admin::push_model;
use obelysk_runtime::models::{resolve, sources};
use obelysk_runtime::register::check::check_registration;
use obelysk_runtime::register::on_cluster::register_on_cluster;
use obelysk_runtime::register::output_folder::{fetch_to_folder, quantise_to_folder};
use obelysk_runtime::register::purpose::choose_options;
use obelysk_runtime::register::{self, limits};
use std::path::Path;

impl Home {
    /// Quantises a model, commits to its weights and stores it under `name`. The source is a folder
    /// with a float or integer model, a preset, or `hf:OWNER/NAME[@REVISION]`.
    ///
    /// ```no_run
    /// use obelysk_sdk::{Home, Purpose, RegisterOptions};
    ///
    /// let options = RegisterOptions::default().purpose(Purpose::Private);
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
        let host = self.reporter.host();
        let existing = Model::open(self.folder.model(name)?).ok();
        let options = choose_options(
            host,
            &self.folder,
            self.extension.as_deref(),
            source,
            name,
            options,
            existing.as_ref().map(Model::registration),
        )?;
        let folder = resolve::fetch_and_register(host, &self.folder, source, name, &options)?;
        Ok(self.model(folder))
    }

    /// Has a cluster's nodes download, quantise and commit an int16 decoder, and publishes it there
    /// under `name`. It gets the same id as from [`Self::register`]. The source is a preset,
    /// `hf:OWNER/NAME`, `s3://BUCKET/FOLDER` or `https://HOST/FOLDER`. Call it again to resume.
    ///
    /// # Errors
    /// [`Error::Cluster`], [`Error::Remote`], or [`Error::Registration`] if a cluster cannot
    /// register this model or the name is taken.
    ///
    /// # Panics
    /// Panics in an async task, because it blocks. Use `spawn_blocking` there.
    pub fn register_on(
        &self,
        cluster: &ClusterRegisterOptions,
        source: &str,
        name: &str,
        options: &RegisterOptions,
    ) -> Result<PublishedModel, Error> {
        register_on_cluster(
            self.reporter.host(),
            &self.folder,
            self.extension.as_deref(),
            source,
            name,
            options,
            cluster,
        )
    }

    /// Uploads a model to the cluster of this admin credential, by default `coordinator/admin.toml`
    /// in this folder. A client's credential serves too, if its team may push. Returns the
    /// coordinator's confirmation, for display.
    ///
    /// # Errors
    /// Fails if the weights or the credential are missing, nodes cannot prove the model, or the
    /// cluster fails.
    ///
    /// # Panics
    /// Panics in an async task, because it blocks. Use `spawn_blocking` there.
    pub fn push(&self, model: &Model, credential: Option<&Path>) -> Result<String, Error> {
        push_model(
            self.reporter.host(),
            &self.folder,
            &model.folder,
            credential,
        )
    }

    /// Estimates a model's longest text, proof size and fees.
    ///
    /// # Errors
    /// For a model with the contract's suite, fails without [`Self::extension`] or if none of its
    /// proofs could be submitted.
    pub fn limits(&self, model: &Model) -> Result<Limits, Error> {
        limits::estimate(
            self.reporter.host(),
            self.extension.as_deref(),
            model.registration(),
        )
    }

    /// Compares someone else's registration with a published model, by registering that again.
    /// Without a source, it checks only that a prompt has one answer. This folder records a
    /// success, and its verdicts then lose the corresponding warnings.
    ///
    /// # Errors
    /// The check cannot run. A difference is no error: see [`CheckReport::passed`].
    pub fn check(&self, model: &Model, source: Option<&str>) -> Result<CheckReport, Error> {
        check_registration(self.reporter.host(), &self.folder, &model.folder, source)
    }

    /// Downloads a preset or another source into `dest`, or else into this folder's cache.
    ///
    /// # Errors
    /// [`Error::Fetch`], or [`Error::OutputOccupied`] if the folder holds something else.
    pub fn fetch(&self, source: &str, dest: Option<&Path>) -> Result<Download, Error> {
        fetch_to_folder(
            self.reporter.host(),
            &self.folder,
            &sources::parse_source(source)?,
            dest,
        )
    }

    /// Writes a source's integer model for public weights into `dest`, and returns its fidelity
    /// report. Only the options for weights, basis, precision, slices, format and fidelity apply.
    ///
    /// # Errors
    /// As [`Self::register`], or [`Error::OutputOccupied`] if the folder holds something else.
    pub fn quantise(
        &self,
        source: &str,
        dest: impl AsRef<Path>,
        options: &RegisterOptions,
    ) -> Result<serde_json::Value, Error> {
        quantise_to_folder(
            self.reporter.host(),
            &self.folder,
            source,
            options,
            dest.as_ref(),
        )
    }

    /// Gives hidden weights a new registration, which allows further proofs. Writes a proof for
    /// [`Model::verify_link`] to `link`, and the old registration next to it, with the extension
    /// `old.obr`. Only the options for the device apply.
    ///
    /// # Errors
    /// Fails unless `name` is a registered model with hidden weights.
    pub fn renew(
        &self,
        name: &str,
        link: impl AsRef<Path>,
        options: &RegisterOptions,
    ) -> Result<Model, Error> {
        let host = self.reporter.host();
        let old = self.folder.open(name)?;
        let encoder = register::open_encoder(host, &self.folder, options)?;
        let renewed = register::renew(host, &encoder, &self.folder, name, &old, link.as_ref())?;
        Ok(self.model(renewed))
    }
}
