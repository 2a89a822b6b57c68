//! Registers the random model of `bench scale`. Its folder holds a seed and the hash trees, but no
//! weights.

use super::ScaleArgs;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, hex};
use crate::cli::tools::bench::layout;
use obelysk_model::random_model::RandomModel;
use obelysk_node::{ModelFolder, usage};
use std::path::Path;

/// Fixed seed for the random weights.
const WEIGHT_SEED: u64 = 70;

/// Returns the model from its folder in `parent`, after registering it there if necessary.
pub fn open_or_register(
    out: &Out,
    home: &Home,
    args: &ScaleArgs,
    parent: &Path,
) -> Result<ModelFolder, Failure> {
    let shape = layout::parse_shape(args.shape.as_deref().unwrap_or_default(), args.layers)?;
    let model = RandomModel::int16(&shape, WEIGHT_SEED);
    // The seed is fixed, so the shape and the layout determine the whole registration.
    let layout_id = args.layout.blank_registration(home, &model)?.id();
    let folder = parent.join(format!("random-{}", hex(&layout_id[..8])));
    if let Ok(registered) = ModelFolder::open_any(&folder) {
        out.field(
            "registered",
            format_args!("earlier, in {}", folder.display()),
        );
        return Ok(registered);
    }
    std::fs::create_dir_all(&folder)?;
    model.save_seed(&folder)?;
    let registered = layout::register(out, home, &args.layout.options(), &folder)?;
    out.field(
        "registered",
        format_args!("{:.1} core-s", usage::cpu_time().as_secs_f64()),
    );
    Ok(registered)
}
