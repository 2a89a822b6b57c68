//! Adds the methods of [`Cluster`] for jobs that outlive the process that submitted them.

use crate::error::{ClusterError, ProofFault, RequestError};
use crate::{
    Cluster, DetachedJob, DeviceChoice, Error, Inference, JobKind, JobStatus, Model, ProveOptions,
    SequenceText, Verdict,
};
use obelysk_gates::compressed;
use obelysk_protocol::verifier::{self, VerifyOptions};
use obelysk_response::known::is_known;
use obelysk_runtime::cluster::{jobs, remote};
use obelysk_runtime::models::home::write_private;
use std::fmt::Display;
use std::path::Path;
use std::time::{Duration, Instant};

/// The id of a cluster's job. It is displayed and parsed as 64 hexadecimal digits.
pub type JobId = obelysk_net::identity::Id<32>;

/// A client sees only the jobs of its own credential, and an administrator sees all. `job` is a
/// [`JobId`], or a unique prefix of one as text. Every method panics in an async task, because it
/// blocks. Use `spawn_blocking` there.
impl Cluster {
    /// Like [`Self::prove`], but returns as soon as the cluster has stored the job. Any process
    /// with the same credential can then wait for it and fetch its proof.
    ///
    /// ```no_run
    /// use obelysk_sdk::{Home, ProveOptions, Request};
    ///
    /// # let address = "";
    /// let cluster = Home::find()?.cluster(address, Some("client.toml".as_ref()))?;
    /// let model = cluster.open("smollm2")?;
    /// let answer = cluster.generate(&model, &Request::new("Once upon a time"))?;
    /// let job = cluster.submit(&model, &answer, &ProveOptions::default())?.status.id;
    ///
    /// cluster.wait(job, None)?;
    /// let proof = cluster.fetch(&model, job)?;
    /// assert_eq!(proof.verdict().accepted().ids, answer.ids());
    /// proof.save("proof.obk")?;
    /// # Ok::<(), obelysk_sdk::Error>(())
    /// ```
    ///
    /// # Errors
    /// As [`Job::detach`](crate::Job::detach), or if the options do not suit the model.
    pub fn submit(
        &self,
        model: &Model,
        inference: &Inference,
        options: &ProveOptions,
    ) -> Result<DetachedJob, Error> {
        model
            .prover(DeviceChoice::Cpu, Some(self))?
            .plan(model, inference, options)?
            .detach()
    }

    /// Lists the jobs in progress and the ended ones that the cluster retains, oldest first.
    ///
    /// # Errors
    /// [`Error::Cluster`] if the coordinator cannot be reached, or the client has no credential.
    pub fn jobs(&self) -> Result<Vec<JobStatus>, Error> {
        self.jobs.list()
    }

    /// Returns a job's status.
    ///
    /// # Errors
    /// [`ClusterError::UnknownJob`], also for another client's job, or another [`Error::Cluster`].
    pub fn job(&self, job: impl Display) -> Result<JobStatus, Error> {
        self.jobs.status(&job.to_string())
    }

    /// Waits until a job has its proof, also across changes of leader. The job continues if the
    /// timeout passes or this process ends.
    ///
    /// # Errors
    /// [`ClusterError::JobInProgress`] after the timeout, [`ClusterError::JobFailed`] if the job
    /// failed or was cancelled, or an error of [`Self::job`].
    pub fn wait(&self, job: impl Display, timeout: Option<Duration>) -> Result<JobStatus, Error> {
        let host = self.home.reporter.host();
        self.jobs.wait(host, &job.to_string(), timeout)
    }

    /// Cancels a job, and returns its status afterwards. Cancelling it again changes nothing.
    ///
    /// # Errors
    /// As [`Self::job`], and if the job has ended.
    pub fn cancel(&self, job: impl Display) -> Result<JobStatus, Error> {
        self.jobs.cancel(&job.to_string())
    }

    /// Opens a job's model: one with its id in the home folder, or else the registration that the
    /// cluster publishes. Only the coordinator vouches that the job was for this model.
    ///
    /// # Errors
    /// [`Error::Cluster`] if neither has the model.
    pub fn model_of(&self, job: &JobStatus) -> Result<Model, Error> {
        let home = &self.home;
        let name = job.model_name.as_deref();
        let host = home.reporter.host();
        let folder = remote::open_by_id(host, &home.folder, self.jobs.dialer(), job.model.0, name)?;
        Ok(home.model(folder))
    }

    /// Downloads a finished job's proof, and verifies it against `model`. The cluster could return
    /// a valid proof of another text, so compare [`FetchedProof::verdict`] with what you submitted.
    ///
    /// # Errors
    /// [`ClusterError::FaultyProof`], [`RequestError::JobOfOtherModel`], or an error of
    /// [`Self::wait`] if the job has no proof.
    pub fn fetch(&self, model: &Model, job: impl Display) -> Result<FetchedProof, Error> {
        let status = self.job(job)?;
        jobs::require_fetchable(&status)?;
        if status.model.0 != model.id() {
            return Err(RequestError::JobOfOtherModel(status.model.to_string()).into());
        }
        jobs::require_proof(&status)?;
        let bytes = self.jobs.download(&status.id.to_string())?;
        let home = &self.home.folder;
        let is_known = is_known(&model.id());
        // A job can prove any statement, so the caller judges it.
        let options = VerifyOptions::any_statement()
            .any_masks(true)
            .any_decoding(true)
            .hidden_text(true)
            .weights_checked(is_known || home.are_weights_checked(&model.folder))
            .source_checked(is_known || home.is_source_checked(&model.folder));
        let started = Instant::now();
        let verdict = if status.kind == JobKind::Compress {
            // The job's key is not trusted, so it is derived here.
            let key = |statement: &_| Ok(model.derive_key(statement)?);
            compressed::verify(model.registration(), &model.id(), &bytes, &options, key)
        } else {
            verifier::verify(model.registration(), &bytes, &options)
        };
        let verdict = verdict
            .map_err(|rejection| ClusterError::FaultyProof(ProofFault::Rejected(rejection)))?;
        let verification_time = started.elapsed();
        let accepted = verdict.accepted();
        Ok(FetchedProof {
            texts: model
                .text_decoder()
                .decode_sequences(&accepted.ids, &accepted.sequences),
            status,
            bytes,
            verdict,
            verification_time,
        })
    }
}

/// A valid proof from [`Cluster::fetch`]. Its completions can have any decoding or constraint, and
/// be inexact or only scored: use a [`Verifier`](crate::Verifier) to require a particular statement.
#[derive(Clone)]
pub struct FetchedProof {
    status: JobStatus,
    bytes: Vec<u8>,
    verdict: Verdict,
    texts: Vec<SequenceText>,
    verification_time: Duration,
}

impl std::fmt::Debug for FetchedProof {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FetchedProof")
            .field("job", &self.status.id)
            .field("bytes", &self.bytes.len())
            .finish_non_exhaustive()
    }
}

impl FetchedProof {
    /// Returns what the coordinator reports about the job.
    #[must_use]
    pub fn status(&self) -> &JobStatus {
        &self.status
    }

    /// Returns the bytes of the proof, as `obelysk prove` writes them.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns what the proof states, on the level of token ids.
    #[must_use]
    pub fn verdict(&self) -> &Verdict {
        &self.verdict
    }

    /// Returns the prompt and completion of each sequence. The list is empty for an encoder, and if
    /// the model has no usable tokenizer.
    #[must_use]
    pub fn texts(&self) -> &[SequenceText] {
        &self.texts
    }

    /// Returns the time that verifying it took.
    #[must_use]
    pub fn verification_time(&self) -> Duration {
        self.verification_time
    }

    /// Writes the proof to a file atomically.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn save(&self, path: impl AsRef<Path>) -> Result<(), Error> {
        write_private(path.as_ref(), &self.bytes)
    }
}

impl AsRef<[u8]> for FetchedProof {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
