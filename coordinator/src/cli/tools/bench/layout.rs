//! Gives the random models of benchmarks the shape that a user names, and the trees, groups, rows
//! and code rate that `model register` would choose.

use super::earlier_formats;
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use crate::cli::model::register::{LayoutRequest, RegisterOptions, Trees, open_encoder};
use clap::Args;
use obelysk_model::random_model::{RandomModel, Shape};
use obelysk_model::{WeightSource as _, preset};
use obelysk_node::ModelFolder;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_runtime::register::commit_folder;
use std::num::NonZeroUsize;
use std::path::Path;

/// The options of `model register` that change the cost of proofs most.
#[derive(Clone, Copy, Debug, Default, Args)]
pub struct LayoutArgs {
    /// Merkle trees of the registration, as for `model register`.
    #[arg(long, hide = true, value_enum)]
    pub trees: Option<Trees>,
    /// Number of layer groups, as for `model register`.
    #[arg(long, value_name = "N")]
    pub groups: Option<NonZeroUsize>,
}

impl LayoutArgs {
    pub fn options(self) -> RegisterOptions {
        RegisterOptions::default()
            .trees(self.trees)
            .groups(self.groups.map(NonZeroUsize::get))
    }

    /// Returns the registration that the model would get, with roots that commit to nothing.
    pub fn blank_registration(
        self,
        home: &Home,
        model: &RandomModel,
    ) -> Result<Registered, Failure> {
        blank_registration(home, &self.options(), model)
    }
}

/// Like [`LayoutArgs::blank_registration`], for any options.
pub fn blank_registration(
    home: &Home,
    options: &RegisterOptions,
    model: &RandomModel,
) -> Result<Registered, Failure> {
    let descriptor = model.descriptor();
    let request = LayoutRequest::new(options, home.defaults().recipe)?;
    let layout = request.resolve(descriptor.clone(), descriptor.layer_count())?;
    Ok(layout.blank_registration()?)
}

/// Parses a preset's name or a list of dimensions. `layers` replaces its number of layers.
pub fn parse_shape(text: &str, layers: Option<u32>) -> Result<Shape, Failure> {
    let shape = if text.contains(',') {
        text.parse::<Shape>().code(Code::Input)?
    } else {
        Shape::from(&preset::named(text)?)
    };
    Ok(Shape {
        layers: layers.unwrap_or(shape.layers),
        ..shape
    })
}

/// Registers the integer model in `folder`, in place.
pub fn register(
    out: &Out,
    home: &Home,
    options: &RegisterOptions,
    folder: &Path,
) -> Result<ModelFolder, Failure> {
    let encoder = open_encoder(out, home, options)?;
    Ok(commit_folder(
        out,
        &encoder,
        options,
        home.defaults().recipe,
        folder,
    )?)
}

/// Names a registration's trees, as in "16 groups" or "joint trees".
pub fn describe(model: &Registered) -> String {
    earlier_formats::describe(model).unwrap_or_else(|| format!("{} groups", model.groups().count()))
}
