//! Implements `obelysk model register`, and the registration of a model on its first use.

use super::commands::print_registered;
use super::purpose::{Limits, Switches};
use super::register_cluster;
use crate::cli::args::{DeviceArgs, RegisterArgs, SourceArgs};
use crate::cli::common::device;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use obelysk_model::fetch::Source;
use obelysk_model::import::file::FileFormat;
use obelysk_model::preset::{self, Preset};
use obelysk_node::ModelFolder;
pub use obelysk_runtime::models::local_source::LocalSource;
pub use obelysk_runtime::models::sources::{cache_folder, default_name, fetch_into, find_preset};
use obelysk_runtime::models::{resolve, sources};
use obelysk_runtime::register::CHAIN_RATE;
pub use obelysk_runtime::register::{
    Basis, BasisGuess, FeaturePolicy, Format, GroupDigests, Layout, LayoutRequest, Plans,
    Precision, QuantiseRequest, Quantiser, Recipe, RecomputedRegistration, RegisterOptions,
    SAMPLE_NOT_CONCLUSIVE, Security, TestText, TestTextGuess, Trees, folder_bytes,
    old_registration_path, open_encoder, recompute, register as register_with, renew,
};
use std::path::Path;

// `CHAIN_RATE` is the log2 of the inverse code rate for on-chain verification. The SDK cannot
// depend on the Starknet crate, whose cost forecasts assume the same rate.
const _: () = assert!(CHAIN_RATE == obelysk_starknet::forecast::CHAIN_RATE);

/// Runs `model register`.
pub fn run(out: &Out, home: &Home, args: RegisterArgs) -> Result<(), Failure> {
    let source = &args.source;
    let name = args
        .name
        .or_else(|| default_name(source).filter(|_| !Path::new(source).exists()))
        .ok_or_else(|| Failure::input("give the model a name with --name"))?;
    let groups = args.groups.map(usize::from);
    let switches = Switches {
        suite: args.suite,
        hidden: args.hidden,
        trees: args.trees,
        groups,
        weights: args.weights,
        format: args.format,
    }
    .serving(&args.purposes)?;
    let Switches {
        suite,
        hidden,
        trees,
        ..
    } = switches;
    let options = args
        .encoder
        .into_options()?
        .replace(args.replace)
        .suite(suite)
        .codewords(args.codewords.into())
        .weights(args.weights)
        .hidden(hidden)
        .accept_low_fidelity(args.accept_low_fidelity)
        .test_text(args.test_text)
        .basis(args.basis)
        .precision(args.precision)
        .slice_weights(args.slice_weights)
        .format(args.format)
        .security(args.security)
        .trees(trees)
        .groups(groups)
        .row_log(args.row_log);
    let weights = if args.purposes.is_empty() {
        args.weights
    } else {
        resolve::check_request(home, source, &name, &options)?;
        switches.check_model(out, home, source)?
    };
    if let Some(address) = &args.cluster.coordinator {
        let defaults = home.defaults();
        let recipe = defaults.recipe;
        let options = register_cluster::Options {
            source,
            name: &name,
            replace: args.replace,
            suite,
            weights,
            hidden,
            accept_low_fidelity: args.accept_low_fidelity || !defaults.refuses_low_fidelity,
            test_text: args.test_text.or(recipe.test_text),
            basis: args.basis.or(recipe.basis),
            precision: args.precision.or(recipe.precision),
            slice_weights: args.slice_weights,
            format: args.format.unwrap_or(recipe.format),
            recipe,
            security: args.security,
            trees,
            groups,
        };
        return register_cluster::run(out, home, address, &args.cluster, options, &args.purposes);
    }

    let model = home
        .sdk(out)
        .register(source, &name, &options.weights(weights))?;

    let limits = Limits::of(out, &model.folder().registered, &args.purposes)?;
    print_registered(out, &name, model.folder(), limits.as_ref());
    Ok(())
}

/// Options that select the device on which a registration encodes and hashes weights.
#[derive(Debug, clap::Args)]
pub struct EncoderArgs {
    /// Device that encodes and hashes the weights: cpu, or cuda:N for GPU N; of a list, the first
    /// is used. The result is the same. If the GPU fails, the CPU takes over with a warning
    /// [default: cpu].
    #[arg(long, value_name = "DEVICE")]
    device: Option<String>,
    /// Fail instead of falling back to the CPU.
    #[arg(long, requires = "device")]
    gpu_only: bool,
}

impl EncoderArgs {
    /// Returns the default options of a registration, on the selected device.
    pub fn into_options(self) -> Result<RegisterOptions, Failure> {
        options_on(&DeviceArgs {
            device: self.device,
            gpu_only: self.gpu_only,
        })
    }
}

/// Returns the default options of a registration, on the device of a command that proves.
pub fn options_on(args: &DeviceArgs) -> Result<RegisterOptions, Failure> {
    Ok(RegisterOptions::default()
        .device(device::parse_choice(args)?)
        .gpu_only(args.gpu_only))
}

/// Returns whether `model register` would read the source as a GGUF or ONNX file.
pub fn is_model_file(source: &str) -> bool {
    FileFormat::of(Path::new(source)).is_some() && default_name(source).is_none()
}

/// Parses the source arguments. Also returns the preset if the source was given with `--preset`.
pub fn parse_source(source_args: &SourceArgs) -> Result<(Source, Option<Preset>), Failure> {
    if let Some(name) = &source_args.preset {
        let preset = preset::named(name)?;
        return Ok((sources::preset_source(&preset), Some(preset)));
    }
    Ok((
        sources::parse_source(source_args.source.as_deref().unwrap_or_default())?,
        None,
    ))
}

/// Opens the model of a `--model` option: a registered name, a folder, a `registered.obr` file, a
/// preset or an `hf:` name. The last two are downloaded and registered on first use.
pub fn open(out: &Out, home: &Home, model: &str) -> Result<ModelFolder, Failure> {
    open_with(out, home, model, RegisterOptions::default())
}

/// Like [`open`], but a first use registers the model on the device that `options` select.
pub fn open_with(
    out: &Out,
    home: &Home,
    model: &str,
    options: RegisterOptions,
) -> Result<ModelFolder, Failure> {
    with_advice(home, model, || {
        resolve::open_with(out, home, model, options)
    })
}

/// Opens `model` with `open`, and adds the command line's advice to a failure.
pub fn with_advice<T>(
    home: &Home,
    model: &str,
    open: impl FnOnce() -> Result<T, obelysk_sdk::Error>,
) -> Result<T, Failure> {
    if is_model_file(model) && !home.names().iter().any(|name| name == model) {
        return Err(Failure::input(format!(
            "`{model}` must be registered first: run `obelysk model register {model} --name NAME`"
        )));
    }
    open().map_err(|error| home.explain(error))
}

/// Refuses a model without weights, for a command that only runs it on this machine.
pub fn with_weights(model: ModelFolder) -> Result<ModelFolder, Failure> {
    let remedy = "this command does not use a running cluster, so run it on a machine that has \
                  them, or register the model here";
    obelysk_runtime::cluster::remote::require_local_weights(&model, remedy)?;
    Ok(model)
}

/// Registers the float or integer model in `source` under `name`, with the default options.
pub fn register(
    out: &Out,
    home: &Home,
    source: &Path,
    name: &str,
    replace: bool,
) -> Result<ModelFolder, Failure> {
    Ok(register_with(
        out,
        home,
        source,
        name,
        &RegisterOptions::default().replace(replace),
    )?)
}
