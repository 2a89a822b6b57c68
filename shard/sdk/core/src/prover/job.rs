//! Turns an inference into a proof: plans the job, and chooses the executor that runs it.

use crate::error::RequestError;
use crate::{DetachedJob, Error, Inference, Model, Proof, ProveOptions, Prover, PublicInput};
use obelysk_gates::compressed::Statement;
use obelysk_model::infer::products::ProductCache;
use obelysk_net::usage;
use obelysk_protocol::circuit::padded::Class;
use obelysk_runtime::cluster::remote;
use obelysk_runtime::inference::products;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::proving::chain::{self, Conflict};
use obelysk_runtime::proving::device::min_gpus_per_segment;
use obelysk_runtime::proving::executor::Executor;
use obelysk_runtime::proving::in_process::DevicePlan;
use obelysk_runtime::proving::job;
use obelysk_runtime::proving::nodes::Nodes;
use obelysk_runtime::ungrouped::modes::{JobMode, check_nodes_can_prove};
use std::sync::{Arc, PoisonError};

/// A proof that has passed every check but is not yet started, from [`Prover::plan`]. Dropping it
/// does not use up a proof of hidden weights.
#[must_use]
pub struct Job<'a> {
    pub(super) prover: &'a mut Prover,
    pub(super) model: &'a Model,
    pub(super) job: job::Job,
    pub(super) products: Option<Arc<ProductCache>>,
    pub(super) priority: u8,
    pub(super) gpus_per_segment: usize,
}

impl std::fmt::Debug for Job<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Job")
            .field("model", self.model)
            .field("mode", &self.job.mode())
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
            chain::check(&model.folder, options.parent_checkpoint(model))?;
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
        job::check_hiding(&model.folder, options.hide, is_sampled)?;
        self.local_nodes()?;
        if self.proves_on_nodes() {
            check_nodes_can_prove(registered, mode.into())?;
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
        let job = if options.is_continued() {
            let parent = options.parent_checkpoint(model);
            job::Job::continued(folder, measured, parent, options.link_tokens)?
        } else if options.padded {
            job::Job::new(folder, measured, mode, options.hide)?.padded(folder)?
        } else {
            job::Job::new(folder, measured, mode, options.hide)?
        };
        self.link_gpus()?;
        let gpus_per_segment = match job.chain() {
            // Links are cut to fit the GPUs, so they need no splitting.
            Some(_) => self.split.unwrap_or(1) as usize,
            None => min_gpus_per_segment(folder, job.spec(), &self.lock_gpus().gpus, self.split)?,
        };
        Ok(Job {
            prover: self,
            model,
            job,
            products: inference.products.clone(),
            priority: options.priority,
            gpus_per_segment,
        })
    }

    /// Returns the nodes that prove, after starting them if they are local. Without any, this process proves.
    fn start_nodes(&self, model: &ModelFolder) -> Result<Option<Arc<dyn Nodes>>, Error> {
        let Some((extension, home)) = self.local_nodes()? else {
            return Ok(self.existing_nodes());
        };
        let nodes = extension.start_nodes(self.reporter.host(), &home.folder, model, self.nodes)?;
        Ok(Some(nodes.into()))
    }
}

impl Job<'_> {
    /// Returns what the proof will state, from which its size and fees follow.
    #[must_use]
    pub fn input(&self) -> PublicInput {
        self.job.spec().input()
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
    pub fn run(mut self) -> Result<Proof, Error> {
        let Self { prover, model, .. } = self;
        let folder = &model.folder;
        self.job.permit(folder)?;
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
        let nodes = prover.start_nodes(folder)?;
        let executor = match &nodes {
            Some(nodes) => Executor::Nodes {
                nodes: &**nodes,
                priority: self.priority,
            },
            None => {
                let open = prover
                    .gpus
                    .get_mut()
                    .unwrap_or_else(PoisonError::into_inner);
                let devices = DevicePlan {
                    gpus: std::mem::take(&mut open.gpus),
                    gpus_per_segment: self.gpus_per_segment,
                    gpu_only: prover.gpu_only,
                };
                let states = &mut prover.states;
                Executor::InProcess { devices, states }
            }
        };
        let mut proved = executor.run(prover.reporter.host(), folder, &self.job)?;
        drop(nodes);
        if prover.local_nodes()?.is_some() {
            // The nodes have reported their own time, and their coordinator ran in this process.
            proved.cost.core_seconds += (usage::cpu_time() - cpu_before).as_secs_f64();
        }
        // Only a running cluster still knows the job.
        proved.id = proved.id.filter(|_| prover.cluster.is_some());
        let mut proof = Proof::new(model, &self.job, proved);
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
    pub fn detach(mut self) -> Result<DetachedJob, Error> {
        let Some(cluster) = &self.prover.cluster else {
            return Err(RequestError::DetachWithoutCluster.into());
        };
        if self.job.hides_text() {
            return Err(RequestError::DetachHiddenText.into());
        }
        if self.job.chain().is_some() {
            return Err(Conflict::Detach.into());
        }
        self.job.permit(&self.model.folder)?;
        let host = self.prover.reporter.host();
        cluster.jobs.detach(host, self.job.spec(), self.priority)
    }
}
