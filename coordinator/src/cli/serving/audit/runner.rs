//! Runs a model for an audit, in this process or on nodes: a cluster's, or those on this machine's GPUs.

use crate::cli::common::exit::Failure;
use crate::cli::common::output::Out;
use obelysk_model::infer::InferError;
use obelysk_model::infer::int16::score::{GivenCompletion, Measured, ScoreError, measure};
use obelysk_model::{StoredModel, WeightSource};
use obelysk_net::service::generate::NextMask;
use obelysk_protocol::circuit::Sampling;
use obelysk_protocol::circuit::lists::{SequenceLists, TokenMask, check_model};
use obelysk_runtime::Error;
use obelysk_runtime::cluster::remote::{ClusterClient, generation_cache_bytes};
use obelysk_runtime::inference::generate::{
    Completion, Generation, StartMasks, complete_here, complete_on_cluster,
};
use obelysk_runtime::inference::score::measure_on_cluster;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::text::prompts::Prompt;

/// The local or remote runner of a model.
pub(crate) enum Runner<'a> {
    /// In this process, with these checked weights.
    Local(Box<StoredModel>),
    /// On a cluster's nodes.
    Cluster(&'a ClusterClient),
}

impl<'a> Runner<'a> {
    /// Uses the cluster if there is one, and otherwise loads the weights.
    pub(crate) fn open(
        model: &ModelFolder,
        remote: Option<&'a ClusterClient>,
    ) -> Result<Self, Failure> {
        if let Some(remote) = remote {
            return Ok(Self::Cluster(remote));
        }
        let weights = StoredModel::open(&model.path, generation_cache_bytes())?;
        weights.check_and_pack()?;
        Ok(Self::Local(Box::new(weights)))
    }

    /// Completes prompts that all have this `sampling`, under `masks` if there are any. End tokens and
    /// wraparounds do not stop a completion, because the log decides how long it is.
    pub(crate) fn generate(
        &self,
        out: &Out,
        model: &ModelFolder,
        prompts: &[Prompt],
        sampling: Option<Sampling>,
        masks: Option<&StartMasks<'_>>,
    ) -> Result<Vec<Completion>, Error> {
        let generation = Generation {
            decoding: &sampling.into(),
            masks,
            ignore_eos: true,
            allows_wraparound: true,
        };
        match self {
            Self::Cluster(remote) => {
                complete_on_cluster(out, model, remote, generation, prompts, &[])
            }
            Self::Local(weights) => {
                let descriptor = &model.registered.descriptor;
                complete_here(descriptor, &**weights, None, generation, prompts, &[])
            }
        }
    }

    /// Checks a logged answer under its masks. Returns `None` if the model gives another.
    pub(crate) fn reproduce_masked(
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
        let mut ids = given.ids();
        let logged = ids.split_off(given.sequence().prompt as usize);
        let max_tokens = logged.len();
        // An answer whose positions are all free has no masks.
        let mut masks = measured.lists.masks.clone();
        masks.resize(max_tokens, TokenMask::free());
        let start_masks = || -> Result<Box<NextMask<'static>>, Error> {
            let masks = masks.clone();
            Ok(Box::new(move |done| masks.get(done.len()).cloned()))
        };
        let prompts = [Prompt { ids, max_tokens }];
        let sampling = given.sequence().sampling;
        let completions = self.generate(out, model, &prompts, sampling, Some(&start_masks))?;
        let is_reproduced = completions.first().is_some_and(|it| it.ids == logged);
        Ok(is_reproduced.then_some(measured))
    }

    /// Runs the model over logged answers. Returns `None` for those that it cannot have given.
    pub(crate) fn measure(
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
