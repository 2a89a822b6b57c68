//! Gives the random models of benchmarks the groups, rows and code rate that `model register` would
//! choose.

use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, plural};
use crate::cli::model::register::{RegisterOptions, open_encoder};
use clap::Args;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::register::commit_folder;
use std::num::NonZeroUsize;
use std::path::Path;

/// The options of `model register` that change the cost of proofs most.
#[derive(Clone, Copy, Debug, Default, Args)]
pub(crate) struct LayoutArgs {
    /// Number of layer groups, as for `model register`.
    #[arg(long, value_name = "N")]
    pub groups: Option<NonZeroUsize>,
}

impl LayoutArgs {
    pub(crate) fn options(self) -> RegisterOptions {
        RegisterOptions::default().groups(self.groups.map(NonZeroUsize::get))
    }
}

/// Registers the integer model in `folder`, in place.
pub(crate) fn register(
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

/// Says how a registration is divided, as in "16 groups".
pub(crate) fn describe(model: &Registered) -> String {
    plural(model.groups().count(), "group")
}
