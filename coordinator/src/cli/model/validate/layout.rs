//! Estimates the memory and disk space that depend on a registration's trees, groups and rows.

use crate::cli::common::exit::Failure;
use crate::cli::model::register::{LayoutRequest, Recipe, RegisterOptions};
use crate::cli::stored;
use obelysk_model::import::{ModelConfig, import_model};
use obelysk_model::preset::Preset;
use obelysk_model::validate::internal::{ProofSize, preset_config_for};
use obelysk_model::validate::{self, Costs, ResourceEstimate};
use obelysk_model::{StoredModel, WeightSource as _};
use obelysk_node::prover_engine::largest_item_for_size;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::passes::MAX_LONG_TOKENS;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::register::Attention;
use obelysk_runtime::register::contract::with_all_layers;
use obelysk_runtime::ungrouped::trees::trees_name;
use obelysk_shard::prover::group_tree::GroupTree;
use serde::Serialize;
use std::path::Path;

/// The memory of a process before it loads any weights.
const PROCESS_BYTES: u64 = 128 << 20;
/// The memory per leaf of a shared tree that is being built: hash states, two segments' parts, and
/// the tree.
const TREE_BYTES_PER_LEAF: u64 = 160;

/// The layout that the estimates assume.
#[derive(Debug, Serialize)]
pub(crate) struct LayoutSummary {
    pub trees: &'static str,
    /// The number of layer groups, if the model has any.
    pub groups: Option<usize>,
    pub row_log: u8,
    pub blowup_log: u8,
}

/// The files that hold a registration's trees of weights.
pub(crate) struct TreeFiles {
    /// The number of layer groups, each of which has a file.
    pub groups: Option<usize>,
    /// Their total size, unless each segment has a file, which the estimates assume already.
    pub bytes: Option<u64>,
}

impl TreeFiles {
    fn of(model: &Registered) -> Self {
        let groups = model.groups().count();
        Self {
            groups: Some(groups),
            bytes: Some(groups as u64 * GroupTree::bytes(model.opening().log_n())),
        }
    }
}

/// Returns the registration in `folder`, or else a blank one with the layout that `model register`
/// would give the model there, or the preset if there is no folder.
pub(crate) fn registration(
    folder: &Path,
    preset: Option<&Preset>,
    tokens: usize,
    recipe: Recipe,
) -> Result<Registered, Failure> {
    if let Ok(model) = ModelFolder::open_any(folder) {
        return Ok(model.registered);
    }
    let descriptor = match (StoredModel::open(folder, 0), preset) {
        (Ok(model), _) => model.descriptor().clone(),
        (_, Some(preset)) if !folder.is_dir() => {
            let config = preset_config_for(preset, tokens);
            whole_outline(&ModelConfig::Decoder(config), recipe)?
        }
        _ => whole_outline(&import_model(folder)?.config, recipe)?,
    };
    let is_hidden = descriptor.int16().is_some_and(|model| model.hidden_weights);
    let options = options_for_length(RegisterOptions::default().hidden(is_hidden), tokens);
    let request = LayoutRequest::new(&options, recipe)?.for_family_of(folder);
    let layers = descriptor.layer_count();
    Ok(request.resolve(descriptor, layers)?.blank_registration()?)
}

/// Adds fine attention to the options if a text of this length needs it.
pub(crate) fn options_for_length(options: RegisterOptions, tokens: usize) -> RegisterOptions {
    options.attention((tokens > MAX_LONG_TOKENS).then_some(Attention::Fine))
}

/// Returns the outline of a float model with all its layers.
pub(crate) fn whole_outline(config: &ModelConfig, recipe: Recipe) -> Result<Descriptor, Failure> {
    Ok(with_all_layers(
        validate::default_outline(config)?,
        config,
        recipe,
    )?)
}

/// Replaces the memory and disk space of separate trees in `estimate` and `costs` by those of
/// `model`. The times stay.
pub(crate) fn apply(
    model: &Registered,
    size: ProofSize,
    estimate: &mut ResourceEstimate,
    costs: &mut Costs,
) -> Result<LayoutSummary, Failure> {
    let descriptor = &model.descriptor;
    let files = stored::model::tree_files(model).unwrap_or_else(|| TreeFiles::of(model));
    let mut node_bytes = PROCESS_BYTES.saturating_add(largest_item_for_size(model, size) as u64);
    if let Some(tree_bytes) = files.bytes {
        let log_n = model.opening().log_n();
        for cost in [&mut costs.register, &mut costs.prove] {
            cost.disk_bytes = cost
                .disk_bytes
                .saturating_sub(estimate.codeword_bytes)
                .saturating_add(tree_bytes);
        }
        let layers = descriptor.layer_count() as u64;
        *estimate = ResourceEstimate {
            codeword_bytes: tree_bytes,
            core_seconds: estimate.core_seconds,
            ..ResourceEstimate::for_size(descriptor, layers, size, estimate.rate)?
        };
        // A segment is in memory twice while it is laid out in tiles.
        let weights = estimate
            .segments
            .iter()
            .map(|segment| segment.weight_bytes)
            .max()
            .unwrap_or(0);
        let commit_bytes = PROCESS_BYTES + 2 * weights + (TREE_BYTES_PER_LEAF << log_n);
        // A node encodes the weights that it downloads again, to check them.
        node_bytes = node_bytes.max(commit_bytes);
        costs.register.memory_bytes = costs.register.memory_bytes.max(commit_bytes);
    }
    // A node keeps a quarter of its memory in reserve.
    costs.prove.memory_bytes = (node_bytes / 3).saturating_mul(4);
    Ok(LayoutSummary {
        trees: trees_name(model),
        groups: files.groups,
        row_log: descriptor.row_log(),
        blowup_log: descriptor.blowup_log(),
    })
}
