//! Turns an inference into a proof: plans the job, then runs it in this process or on nodes.

use crate::error::RequestError;
use crate::{DetachedJob, Error, Inference, Model, Proof, ProveOptions, Prover, PublicInput};
use obelysk_gates::compressed::Statement;
use obelysk_model::infer::products::ProductCache;
use obelysk_net::identity::Id;
use obelysk_net::usage;
use obelysk_protocol::circuit::padded::Class;
use obelysk_runtime::cluster::remote;
use obelysk_runtime::inference::products;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::proving::chain_job::{self, ChainJob, Conflict};
use obelysk_runtime::proving::device::min_gpus_per_segment;
use obelysk_runtime::proving::job_bytes::JobSpec;
use obelysk_runtime::proving::nodes::Nodes as _;
use obelysk_runtime::proving::prove::{self, DevicePlan, PendingJob};
use obelysk_runtime::ungrouped::modes::JobMode;
use std::sync::{Arc, PoisonError};

/// A proof that has passed every check but is not yet started, from [`Prover::plan`]. Dropping it
/// does not use up a proof of hidden weights.
#[must_use]
pub struct Job<'a> {
    prover: &'a mut Prover,
    model: &'a Model,
    pending: Pending,
    products: Option<Arc<ProductCache>>,
    pub(super) mode: JobMode,
    priority: u8,
    hides_text: bool,
    gpus_per_segment: usize,
}

enum Pending {
    Whole(Box<PendingJob>),
    Continued(Box<ChainJob>),
}

/// A job that has its permit, if it needs one.
#[derive(Clone, Copy)]
pub(super) enum Work<'a> {
    Whole(&'a JobSpec),
    Continued(&'a ChainJob),
}

impl std::fmt::Debug for Job<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Job")
            .field("model", self.model)
            .field("mode", &self.mode)
            .finish_non_exhaustive()
    }
}

impl Prover {
    /// Proves an inference, and verifies the proof before returning it.
    ///
    /// # Errors
    /// As [`Self::plan`] and [`Job::run`].
    pub fn prove(
        &mut self,
        model: &Model,
        inference: &Inference,
        options: &ProveOptions,
    ) -> Result<Proof, Error> {
        self.plan(model, inference, options)?.run()
    }

    /// Checks that a sampled or greedy answer could be proved with these options, before time is
    /// spent on generating it. Returns the mode of that proof.
    ///
    /// # Errors
    /// [`Error::Request`] if the options do not suit the model or a cluster, and
    /// [`Error::NoWeights`].
    pub fn check(
        &self,
        model: &Model,
        options: &ProveOptions,
        is_sampled: bool,
    ) -> Result<crate::Mode, Error> {
        let mode = self.check_options(model, options, is_sampled)?;
        if let Some(cluster) = self.cluster.as_ref().filter(|_| options.is_continued()) {
            cluster.jobs.link_memory(&model.folder)?;
        }
        // An encoder runs only inside its proof. For a decoder, generating gives the remedy.
        if self.cluster.is_none() && !model.is_decoder() {
            remote::require_weights(self.reporter.host(), &model.folder, usize::MAX)?;
        }
        Ok(mode.into())
    }

    fn check_options(
        &self,
        model: &Model,
        options: &ProveOptions,
        is_sampled: bool,
    ) -> Result<JobMode, Error> {
        let registered = &model.folder.registered;
        let mode = JobMode::choose(options.mode, registered);
        if options.padded {
            if options.is_continued() || is_sampled {
                let reason = "only a greedy answer can be padded, in a proof that is not continued";
                return Err(Error::NotCompressible(reason.to_owned()));
            }
            // Most refusals are the model's or the mode's, so any class shows them.
            for &class in Class::all(&registered.descriptor).iter().take(1) {
                Statement::of_class(registered, class, mode.id())?;
            }
        }
        if options.is_continued() {
            chain_job::check(&model.folder, options.parent_checkpoint(model))?;
            let conflicts = [
                (options.hide.is_some(), Conflict::HiddenText),
                (
                    mode.id() != registered.default_mode() as u8,
                    Conflict::Opening,
                ),
            ];
            if let Some((_, conflict)) = conflicts.into_iter().find(|(applies, _)| *applies) {
                return Err(conflict.into());
            }
        }
        prove::check_hiding(&model.folder, options.hide, is_sampled)?;
        self.local_nodes()?;
        if self.proves_on_nodes() {
            prove::check_nodes_can_prove(registered, mode.into())?;
        }
        Ok(mode)
    }

    /// Plans the proof of an inference, without starting it.
    ///
    /// # Errors
    /// Fails if the options do not suit the model, a GPU cannot be opened, or the inference is
    /// another model's or too large for one proof.
    pub fn plan<'a>(
        &'a mut self,
        model: &'a Model,
        inference: &Inference,
        options: &ProveOptions,
    ) -> Result<Job<'a>, Error> {
        if inference.model != model.id() {
            return Err(RequestError::OtherModel.into());
        }
        let is_sampled = inference.sequences().iter().any(|s| s.sampling.is_some());
        let mode = self.check_options(model, options, is_sampled)?;
        let late = self.measure_generated(model, inference)?;
        let measured = late.as_ref().unwrap_or(&inference.measured);
        let folder = &model.folder;
        let pending = if options.is_continued() {
            let parent = options.parent_checkpoint(model);
            let job = ChainJob::new(folder, measured, parent, options.link_tokens)?;
            Pending::Continued(Box::new(job))
        } else {
            let tokens = inference.measured.tokens.clone();
            let mut job = PendingJob::new(folder, tokens, &measured.lists, mode, options.hide)?;
            if options.padded {
                job = job.padded(folder)?;
            }
            Pending::Whole(Box::new(job))
        };
        self.link_gpus()?;
        let gpus_per_segment = match &pending {
            Pending::Whole(job) => {
                min_gpus_per_segment(folder, job.spec(), &self.lock_gpus().gpus, self.split)?
            }
            // Links are cut to fit the GPUs, so they need no splitting.
            Pending::Continued(_) => self.split.unwrap_or(1) as usize,
        };
        Ok(Job {
            prover: self,
            model,
            pending,
            products: inference.products.clone(),
            mode,
            priority: options.priority,
            hides_text: options.hide.is_some(),
            gpus_per_segment,
        })
    }

    /// Proves on nodes or in this process, and verifies the proof. `folder` is the model's, with the
    /// inference's products.
    pub(super) fn run(
        &mut self,
        model: &Model,
        folder: &ModelFolder,
        work: Work<'_>,
        priority: u8,
        gpus_per_segment: usize,
    ) -> Result<Proof, Error> {
        let host = self.reporter.host();
        let nodes = match self.local_nodes()? {
            Some((extension, home)) => {
                Some((extension.start_nodes(host, &home.folder, folder, self.nodes)?).into())
            }
            None => self.existing_nodes(),
        };
        let gpus = self.gpus.get_mut().unwrap_or_else(PoisonError::into_inner);
        let mut devices = || DevicePlan {
            gpus: std::mem::take(&mut gpus.gpus),
            gpus_per_segment,
            gpu_only: self.gpu_only,
        };
        match work {
            Work::Continued(job) => {
                let (proved, chain) = match nodes {
                    Some(nodes) => job.prove_on_nodes(host, folder, &*nodes, priority)?,
                    None => job.prove(host, folder, devices(), &mut self.states)?,
                };
                let mode = JobMode::choose(None, &folder.registered);
                Ok(Proof::continued(
                    proved,
                    chain,
                    job.token_ids().to_vec(),
                    mode,
                ))
            }
            Work::Whole(spec) => {
                let mode = JobMode::choose(JobMode::from_id(spec.mode), &folder.registered);
                let Some(nodes) = nodes else {
                    let proved = prove::prove_in_process(host, folder, spec, devices())?;
                    return Ok(Proof::new(model, proved, spec, mode));
                };
                let result = nodes.run(host, folder, &spec.clone().into(), priority)?;
                let job = self.cluster.is_some().then_some(Id(result.job));
                let proved = prove::accept_from_cluster(folder, spec, result)?;
                Ok(Proof::new(model, proved, spec, mode).of_job(job))
            }
        }
    }
}

impl Job<'_> {
    /// Returns what the proof will state, from which its size and fees follow.
    #[must_use]
    pub fn input(&self) -> PublicInput {
        match &self.pending {
            Pending::Whole(job) => job.spec().input(),
            Pending::Continued(job) => job.input(),
        }
    }

    /// Returns the least number of this machine's GPUs that share a segment, if they prove.
    #[must_use]
    pub fn gpus_per_segment(&self) -> Option<usize> {
        let is_on_gpus = !self.prover.proves_on_nodes() && !self.prover.gpus().is_empty();
        is_on_gpus.then_some(self.gpus_per_segment)
    }

    /// Makes the proof, and verifies it. With hidden weights, this uses up one of their proofs.
    ///
    /// On a cluster it joins the credential's job with the same input, if that is in progress or
    /// nobody has received its proof. No two jobs of hidden weights are the same.
    ///
    /// # Errors
    /// Fails if the weights are missing, their proofs are used up, or a device or the cluster
    /// fails.
    pub fn run(self) -> Result<Proof, Error> {
        let Self { prover, model, .. } = self;
        let folder = &model.folder;
        let new_cache = || {
            let open = || products::for_inference(&folder.registered, &folder.path);
            (prover.retains_products && prover.cluster.is_none())
                .then(open)
                .flatten()
        };
        let folder = &folder
            .clone()
            .with_products(self.products.or_else(new_cache));
        let cpu_before = usage::cpu_time();
        let starts_nodes = prover.local_nodes()?.is_some();
        let mut run = |work| prover.run(model, folder, work, self.priority, self.gpus_per_segment);
        let spec;
        let mut proof = match self.pending {
            Pending::Continued(ref job) => run(Work::Continued(job))?,
            Pending::Whole(job) => {
                spec = job.into_permitted_spec(folder)?;
                run(Work::Whole(&spec))?
            }
        };
        if starts_nodes {
            // The nodes have reported their own time, and their coordinator ran in this process.
            proof.add_cpu_time(usage::cpu_time() - cpu_before);
        }
        let layers = folder.registered.descriptor.layer_count();
        let cache = folder.product_cache();
        proof.times_multiplied = cache.map(|cache| cache.take_times_multiplied(layers));
        Ok(proof)
    }

    /// Like [`Self::run`], but returns as soon as the cluster has stored the job, which continues
    /// without this process. [`Cluster::fetch`](crate::Cluster::fetch) gets its proof.
    ///
    /// # Errors
    /// [`Error::Request`] without a cluster, with hidden text or for a continued proof, and [`Error::Cluster`] if the
    /// coordinator cannot be reached or refuses the job.
    pub fn detach(self) -> Result<DetachedJob, Error> {
        let Some(cluster) = self.prover.cluster.clone() else {
            return Err(RequestError::DetachWithoutCluster.into());
        };
        if self.hides_text {
            return Err(RequestError::DetachHiddenText.into());
        }
        let reporter = self.prover.reporter.clone();
        let priority = self.priority;
        let spec = self.permitted_spec()?;
        cluster.jobs.detach(reporter.host(), &spec, priority)
    }

    /// Returns the specification of a job that can be submitted later, with its permit.
    pub(super) fn permitted_spec(self) -> Result<JobSpec, Error> {
        match self.pending {
            Pending::Whole(job) => job.into_permitted_spec(&self.model.folder),
            Pending::Continued(_) => Err(Conflict::Detach.into()),
        }
    }
}
