//! Generates, scores and proves on a running cluster.

use crate::{
    DeviceChoice, DraftSource, Error, GenerateOn, GivenCompletion, Home, Inference, Model, Proof,
    ProveOptions, Request,
};
use obelysk_runtime::cluster::remote::{self, ClusterClient};
use obelysk_runtime::cluster::submit::JobClient;
use std::path::Path;
use std::sync::Arc;

/// A client's handle to a cluster, from [`Home::cluster`].
///
/// The cluster must have the model (`obelysk model push`); the client needs only its registration.
/// The cluster is not trusted: each proof is verified before it is returned.
///
/// ```no_run
/// use obelysk_sdk::{Home, ProveOptions, Request};
///
/// # let address = "";
/// let home = Home::find()?;
/// let cluster = home.cluster(address, Some("client.toml".as_ref()))?;
/// let model = cluster.open("smollm2")?;
/// let answer = cluster.generate(&model, &Request::new("Once upon a time"))?;
/// let proof = cluster.prove(&model, &answer, &ProveOptions::default())?;
/// # Ok::<(), obelysk_sdk::Error>(())
/// ```
#[derive(Clone)]
pub struct Cluster {
    pub(super) home: Home,
    pub(super) jobs: Arc<JobClient>,
    /// The handle through which completions are generated on the cluster.
    remote: Option<ClusterClient>,
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cluster")
            .field("address", self.jobs.address())
            .finish_non_exhaustive()
    }
}

impl Cluster {
    pub(super) fn new(
        home: &Home,
        address: &str,
        credential: Option<&Path>,
    ) -> Result<Self, Error> {
        Ok(Self {
            remote: ClusterClient::new(
                &home.folder,
                Some(address),
                credential,
                GenerateOn::Cluster,
            )?,
            jobs: Arc::new(JobClient::new(&home.folder, address, credential)?.named("obelysk-sdk")),
            home: home.clone(),
        })
    }

    /// Selects where completions are generated, and where a [`Prover`](crate::Prover) scores them.
    /// The default is [`GenerateOn::Cluster`].
    #[must_use]
    pub fn generate_on(mut self, side: GenerateOn) -> Self {
        self.remote = self.remote.map(|remote| remote.with_generate_on(side));
        self
    }

    /// Selects the drafts for speculative decoding. The tokens are the same with each.
    #[must_use]
    pub fn draft(mut self, source: DraftSource) -> Self {
        self.remote = self.remote.map(|remote| remote.with_draft(source));
        self
    }

    /// Sets the name that this program gives the coordinator with its jobs.
    #[must_use]
    pub fn client_name(mut self, name: impl Into<String>) -> Self {
        self.jobs = Arc::new(self.jobs.named(name));
        self
    }

    /// Opens a model that the cluster publishes, by name or by id in hexadecimal. Its registration
    /// and tokenizer are fetched into the cache, without the weights. A model that is registered on
    /// this machine takes precedence, and any other name is opened as by [`Home::open`].
    ///
    /// Only the coordinator vouches for a name, so compare [`Model::id`] with an id that you trust.
    ///
    /// # Errors
    /// [`Error::Cluster`], or an error of [`Home::open`].
    ///
    /// # Panics
    /// Panics in an async task, because it blocks. Use `spawn_blocking` there.
    pub fn open(&self, model: &str) -> Result<Model, Error> {
        let home = &self.home;
        match remote::open_published(home.reporter.host(), &home.folder, self.remote(), model)? {
            Some(folder) => Ok(home.model(folder)),
            None => home.open(model),
        }
    }

    /// Like [`Model::generate`], but on the cluster's nodes. The answer is unverified until it is
    /// proved. A model with int8 weights generates on this machine.
    ///
    /// # Errors
    /// [`Error::Cluster`], or an error of [`Model::generate`].
    ///
    /// # Panics
    /// Panics in an async task, because it blocks. Use `spawn_blocking` there.
    pub fn generate(&self, model: &Model, request: &Request) -> Result<Inference, Error> {
        model.generate_on(request, Some(self))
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
        let cluster = self.clone().generate_on(GenerateOn::Auto);
        model.score_on(completions, Some(&cluster))
    }

    /// Like [`Model::prove_with`], but on the cluster's nodes. The proof has the same bytes.
    /// A call that is repeated after its process was lost joins the job, as
    /// [`Job::run`](crate::Job::run) describes.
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
        model
            .prover(DeviceChoice::Cpu, Some(self))?
            .prove(model, inference, options)
    }

    pub(super) fn remote(&self) -> Option<&ClusterClient> {
        self.remote.as_ref()
    }
}
