//! Runs a model for an audit, in this process or on nodes: a cluster's, or those on this machine's GPUs.

use crate::cli::common::exit::Failure;
use crate::cli::common::output::Out;
use obelysk_model::infer::int16::score::{GivenCompletion, Measured, ScoreError, measure};
use obelysk_model::infer::{BatchGenerator, InferError, sample_batch};
use obelysk_model::{StoredModel, WeightSource};
use obelysk_net::service::generate::{Prompt, Request};
use obelysk_protocol::circuit::Sampling;
use obelysk_protocol::circuit::lists::{SequenceLists, TokenMask, check_model};
use obelysk_runtime::cluster::remote::{ClusterClient, generation_cache_bytes};
use obelysk_runtime::inference::score::measure_on_cluster;
use obelysk_runtime::models::model_folder::ModelFolder;

/// The local or remote runner of a model.
pub enum Runner<'a> {
    /// In this process, with these checked weights.
    Local(Box<StoredModel>),
    /// On a cluster's nodes.
    Cluster(&'a ClusterClient),
}

impl<'a> Runner<'a> {
    /// Uses the cluster if there is one, and otherwise loads the weights.
    pub fn open(model: &ModelFolder, remote: Option<&'a ClusterClient>) -> Result<Self, Failure> {
        if let Some(remote) = remote {
            return Ok(Self::Cluster(remote));
        }
        let weights = StoredModel::open(&model.path, generation_cache_bytes())?;
        weights.check_and_pack()?;
        Ok(Self::Local(Box::new(weights)))
    }

    /// Completes prompts that all have this `sampling`, ignoring end tokens. A completion may run
    /// past its limit, to the longest limit of the batch.
    pub fn generate(
        &self,
        out: &Out,
        model: &ModelFolder,
        prompts: Vec<Prompt>,
        sampling: Option<Sampling>,
    ) -> Result<Vec<Vec<u32>>, Failure> {
        match self {
            Self::Cluster(remote) => {
                Ok(remote.complete(out, model, Request::new(model.id, prompts, Vec::new()))?)
            }
            Self::Local(weights) => {
                let ids: Vec<&[u32]> = prompts.iter().map(|prompt| &prompt.ids[..]).collect();
                let max_tokens = prompts.iter().map(|prompt| prompt.max_tokens).max();
                Ok(sample_batch(
                    &model.registered.descriptor,
                    &**weights as &dyn WeightSource,
                    &ids,
                    sampling,
                    max_tokens.unwrap_or(0),
                    &[],
                )?)
            }
        }
    }

    /// Checks a logged answer under its masks. Returns `None` if the model gives another.
    pub fn reproduce_masked(
        &self,
        out: &Out,
        model: &ModelFolder,
        given: GivenCompletion,
    ) -> Result<Option<Measured>, Failure> {
        // Measuring checks each token too. Masks alone are generated again, which every cluster can do.
        if !given.decoding().is_plain() {
            let measured = self.measure(out, model, &[given])?.pop().flatten();
            return Ok(measured.filter(|measured| measured.score.is_exact()));
        }
        let descriptor = &model.registered.descriptor;
        let measured = Measured::from_lists(descriptor, &given, SequenceLists::default());
        let (Ok(measured), Ok(())) = (measured, check_model(&model.registered)) else {
            return Ok(None);
        };
        let sampling = given.sequence().sampling;
        let mut prompt = given.ids();
        let logged = prompt.split_off(given.sequence().prompt as usize);
        // An answer whose positions are all free has no masks.
        let mut masks = measured.lists.masks.clone();
        masks.resize(logged.len(), TokenMask::free());
        let completion = match self {
            Self::Cluster(remote) => {
                remote.complete_masked(model, Prompt::new(prompt, masks.len(), sampling), &masks)?
            }
            Self::Local(weights) => {
                let mut generator = BatchGenerator::new(descriptor)?;
                let sequence = generator.join_sampled(&prompt, sampling)?;
                let mut completion = Vec::new();
                let mut is_full = false;
                while !is_full && let Some(mask) = masks.get(completion.len()) {
                    generator.set_mask(sequence, mask.clone())?;
                    for token in generator.step(&**weights as &dyn WeightSource)? {
                        completion.push(token.id);
                        is_full = token.last;
                    }
                }
                completion
            }
        };
        Ok((completion == logged).then_some(measured))
    }

    /// Runs the model over logged answers. Returns `None` for those that it cannot have given.
    pub fn measure(
        &self,
        out: &Out,
        model: &ModelFolder,
        given: &[GivenCompletion],
    ) -> Result<Vec<Option<Measured>>, Failure> {
        // The exact gaps of hidden weights must not reach a report.
        if check_model(&model.registered).is_err() {
            return Ok(vec![None; given.len()]);
        }
        let results = match self {
            Self::Cluster(remote) => measure_on_cluster(out, model, given, remote)?,
            Self::Local(weights) => {
                let weights: &dyn WeightSource = &**weights;
                let measure = |given| measure(&model.registered.descriptor, weights, given);
                given.iter().map(measure).collect()
            }
        };
        let judge = |result: Result<Measured, ScoreError>| match result {
            Err(error @ ScoreError::Infer(InferError::Weights(_))) => Err(error.into()),
            result => Ok(result.ok()),
        };
        results.into_iter().map(judge).collect()
    }
}
