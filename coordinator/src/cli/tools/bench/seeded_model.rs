//! Registers the random model of `bench scale` and `bench machine`. Its folder holds a seed and the
//! hash trees, but no weights.

use super::layout;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, hex};
use crate::cli::model::register::RegisterOptions;
use obelysk_coordinator::bench::blank_registration;
use obelysk_model::random_model::{RandomModel, Shape};
use obelysk_runtime::models::model_folder::ModelFolder;
use std::path::Path;

/// Fixed seed for the random weights.
const WEIGHT_SEED: u64 = 70;

/// A registered model whose weights are derived from a seed.
pub(crate) struct SeededModel {
    pub folder: ModelFolder,
    /// Whether an earlier run has built its trees.
    pub was_cached: bool,
}

impl SeededModel {
    /// Returns the weights of a model whose context has at least `tokens` tokens.
    pub(crate) fn source(shape: &Shape, tokens: u32) -> RandomModel {
        RandomModel::int16(shape, WEIGHT_SEED)
            .with_context(tokens)
            .with_sampling()
    }

    /// Returns the model from its folder in `parent`, after registering it there if necessary. Its
    /// context has at least `tokens` tokens.
    pub(crate) fn open_or_register(
        out: &Out,
        home: &Home,
        shape: &Shape,
        tokens: u32,
        options: &RegisterOptions,
        parent: &Path,
    ) -> Result<Self, Failure> {
        let model = Self::source(shape, tokens);
        // The seed is fixed, so the shape and the layout determine the whole registration.
        let layout_id = blank_registration(home, options, &model)?.id();
        let path = parent.join(format!("random-{}", hex(&layout_id[..8])));
        let cached = ModelFolder::open_any(&path).ok();
        let was_cached = cached.is_some();
        let register = || {
            std::fs::create_dir_all(&path)?;
            model.save_seed(&path)?;
            layout::register(out, home, options, &path)
        };
        Ok(Self {
            folder: cached.map_or_else(register, Ok)?,
            was_cached,
        })
    }
}
