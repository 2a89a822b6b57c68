//! Adds the methods of [`Home`] that may register a model on first use, or that lead to a prover.

use crate::{
    Cluster, DeviceChoice, Error, Home, Model, ModelId, Prover, RegisterOptions, Rejection,
};
use obelysk_runtime::cluster::remote;
use obelysk_runtime::extension::Extension;
use obelysk_runtime::models::reproduce::{self, OnFailure, Target};
use obelysk_runtime::models::{known, resolve};
use std::path::Path;
use std::sync::Arc;

impl Home {
    /// Lets a path in the working directory take precedence over a preset of the same name, with a
    /// note, as on the command line. By default that is [`Error::AmbiguousModel`], because a
    /// prover's folder could pass for the published model.
    #[must_use]
    pub fn prefer_paths(self, prefers_paths: bool) -> Self {
        Self {
            prefers_paths,
            ..self
        }
    }

    /// Opens a model by registered name, folder, preset (such as `smollm2`) or `hf:OWNER/NAME`. A
    /// preset or `hf:` name is downloaded and registered on first use. `pocket` is built in and
    /// needs no download.
    ///
    /// # Errors
    /// [`Error::UnknownModel`], [`Error::AmbiguousModel`], or an error of the download or the
    /// registration.
    pub fn open(&self, model: &str) -> Result<Model, Error> {
        self.check_unambiguous(model)?;
        Ok(self.model(resolve::open(self.reporter.host(), &self.folder, model)?))
    }

    /// Like [`Self::open`], for this prover. A first use registers the model on the prover's GPU,
    /// and the prover's cluster is asked as in [`Cluster::open`].
    ///
    /// # Errors
    /// As [`Cluster::open`], or [`Error::NeedsLocalWeights`] if neither side could generate.
    pub fn open_for_proving(&self, model: &str, prover: &Prover) -> Result<Model, Error> {
        self.check_unambiguous(model)?;
        let options = RegisterOptions::default()
            .device(prover.device.clone())
            .gpu_only(prover.gpu_only);
        let host = self.reporter.host();
        Ok(self.model(remote::open_model(
            host,
            &self.folder,
            prover.remote(),
            model,
            options,
        )?))
    }

    /// Opens the model against which `obelysk verify` checks this proof. Releases register a preset
    /// or `hf:` name differently, and the proof selects among their registrations. Those ship with
    /// this crate or are computed from the published weights, and never come from the proof.
    ///
    /// If `id` is given, the proof can select only that one; require it with
    /// [`Verifier::model_id`](crate::Verifier::model_id) too. Otherwise [`Model::warning`] and the
    /// verdict say if the prover chose another release's. For a folder or a registered name,
    /// another release's registration is looked for only with `id`.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn open_for_proof(
        &self,
        model: &str,
        proof: &[u8],
        id: Option<ModelId>,
    ) -> Result<Model, Error> {
        let host = self.reporter.host();
        let proof = obelysk_gates::compressed::skip_to_header(proof);
        let Some(found) = reproduce::for_proof(host, &self.folder, model, proof, id)? else {
            return match known::find(&self.folder, model, id) {
                Some(known) => Ok(self.model(known.open(host, &self.folder)?)),
                None => self.open(model),
            };
        };
        let warning = found.release.filter(|_| id.is_none()).map(|release| {
            let release = obelysk_runtime::models::defaults::version_of(release);
            format!(
                "the proof is for `{model}` as release {release} registers it, whose answers may \
                 differ from those of this home folder's default, and the prover chose between \
                 them: give --model-id to require one"
            )
        });
        Ok(Model {
            warning,
            ..self.model(found.model)
        })
    }

    /// Like [`Self::open`], but requires this id. If the model has another id here, it is
    /// registered in the cache as other releases register it, so that their proofs verify.
    ///
    /// # Errors
    /// [`Rejection::ModelId`] if no release gives the model this id, or an error of [`Self::open`].
    pub fn open_with_id(&self, model: &str, id: ModelId) -> Result<Model, Error> {
        let target = Target { id, trees: None };
        let options = RegisterOptions::default();
        let found = reproduce::find(
            self.reporter.host(),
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

    /// Adds what this crate leaves out to stay small: [`Prover::nodes`],
    /// [`Purpose::Starknet`](crate::Purpose::Starknet) and `s3://` sources. Pass `SdkExtension` of
    /// the package `obelysk`.
    #[must_use]
    pub fn extension(self, extension: impl Extension + 'static) -> Self {
        Self {
            extension: Some(Arc::new(extension)),
            ..self
        }
    }

    /// Returns a handle to the cluster whose coordinator printed this address on startup. Nothing
    /// is sent yet.
    ///
    /// `credential` is a file from `obelysk cluster client create`. The default is `client.toml` or
    /// `coordinator/admin.toml` in this folder, if it belongs to that cluster.
    ///
    /// # Errors
    /// Fails if the address is invalid, or the given credential is unusable or for another cluster.
    pub fn cluster(&self, address: &str, credential: Option<&Path>) -> Result<Cluster, Error> {
        Cluster::new(self, address, credential)
    }

    /// Returns a prover on this device. GPUs are opened and tested now, so that a missing one is
    /// reported before any work starts.
    ///
    /// # Errors
    /// [`Error::Device`] if a selected GPU cannot be opened.
    pub fn prover(&self, device: DeviceChoice) -> Result<Prover, Error> {
        Prover::new(Some(self), device)
    }
}
