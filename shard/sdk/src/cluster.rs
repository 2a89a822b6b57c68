//! Generates, scores and proves on a running cluster.

use crate::error::ClusterError;
use crate::internal::cluster::{Client, block_on, find_credential};
use crate::internal::home::HomeFolder;
use crate::internal::prove::{accept_from_cluster, check_nodes_can_prove};
use crate::internal::remote::{ClusterClient, GenerateOn};
use crate::{Error, Event, GivenCompletion, Inference, Model, Proof, ProveOptions, Request};
use obelysk_net::CoordinatorAddress;
use obelysk_net::submit::{Submitter, submit};
use obelysk_protocol::wire;
use std::path::Path;

/// A client's handle to a cluster, from [`Home::cluster`](crate::Home::cluster).
///
/// The cluster must have the model (`obelysk model push`); the client needs only its registration.
/// The cluster is not trusted: each proof is verified before it is returned.
///
/// ```no_run
/// use obelysk_sdk::{Home, ProveOptions, Request};
///
/// # let address = "";
/// let home = Home::find()?;
/// let model = home.open("smollm2")?;
/// let cluster = home.cluster(address, Some("client.toml".as_ref()))?;
/// let answer = cluster.generate(&model, &Request::new("Once upon a time"))?;
/// let proof = cluster.prove(&model, &answer, &ProveOptions::default())?;
/// # Ok::<(), obelysk_sdk::Error>(())
/// ```
pub struct Cluster {
    address: CoordinatorAddress,
    /// The identity from the client's credential, if it has one.
    client: Option<Client>,
    /// The handle through which completions are generated on the cluster.
    remote: Option<ClusterClient>,
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cluster")
            .field("address", &self.address)
            .finish_non_exhaustive()
    }
}

impl Cluster {
    pub(crate) fn new(
        home: &HomeFolder,
        address: &str,
        credential: Option<&Path>,
    ) -> Result<Self, Error> {
        let remote = ClusterClient::new(home, Some(address), credential, GenerateOn::Cluster)?;
        let address = address.parse()?;
        let client = find_credential(home, &address, credential)?;
        Ok(Self {
            address,
            client,
            remote,
        })
    }

    /// Like [`Model::generate`], but on the cluster's nodes. The answer is unverified until it is
    /// proved. A model with int8 weights, such as `pocket`, generates on this machine.
    ///
    /// # Errors
    /// [`Error::Cluster`], or an error of [`Model::generate`].
    ///
    /// # Panics
    /// Panics in an async task, because it blocks. Use `spawn_blocking` there.
    pub fn generate(&self, model: &Model, request: &Request) -> Result<Inference, Error> {
        model.generate_on(request, self.remote.as_ref())
    }

    /// Like [`Model::score`], but on the cluster's nodes if this machine lacks the weights. Their
    /// scores are unverified until they are proved.
    ///
    /// # Errors
    /// [`Error::Cluster`], or an error of [`Model::score`].
    ///
    /// # Panics
    /// Panics in an async task, because it blocks. Use `spawn_blocking` there.
    pub fn score(
        &self,
        model: &Model,
        completions: &[GivenCompletion],
    ) -> Result<Inference, Error> {
        model.score_on(completions, self.remote.as_ref())
    }

    /// Like [`Model::prove_with`], but on the cluster's nodes. The proof has the same bytes.
    ///
    /// # Errors
    /// [`Error::Cluster`] if the job fails or its proof is faulty, and [`Error::Request`] for
    /// [`Mode::Sequential`](crate::Mode::Sequential) without layer groups.
    ///
    /// # Panics
    /// Panics in an async task, because it blocks. Use `spawn_blocking` there.
    pub fn prove(
        &self,
        model: &Model,
        inference: &Inference,
        options: &ProveOptions,
    ) -> Result<Proof, Error> {
        let registered = &model.folder.registered;
        check_nodes_can_prove(
            registered,
            options.mode.unwrap_or(registered.default_mode()),
        )?;
        let spec = model
            .job(inference, options)?
            .into_permitted_spec(&model.folder)?;
        let submitter = Submitter {
            name: "obelysk-sdk",
            identity: self.client.as_ref().map(|client| &client.identity),
            others: self.other_addresses(),
            priority: options.priority,
        };
        let on_event = |event: &wire::Event| {
            model.callback.send(Event::Progress {
                stage: &event.phase,
                done: event.done.into(),
                total: (event.total > 0).then_some(event.total.into()),
            });
            if !event.text.is_empty() {
                model.callback.send(Event::Note(event.text.trim()));
            }
        };
        let result = block_on(submit(
            submitter,
            &self.address,
            &spec.encode(),
            spec.model,
            on_event,
        ))?
        .map_err(ClusterError::Submit)?;
        Ok(Proof::new(
            accept_from_cluster(&model.folder, &spec, result)?,
            &spec,
        ))
    }

    /// Returns the coordinator addresses that the credential lists.
    fn other_addresses(&self) -> &[CoordinatorAddress] {
        self.client.as_ref().map_or(&[], |client| &client.addresses)
    }
}
