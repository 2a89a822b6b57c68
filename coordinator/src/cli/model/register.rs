//! Opens and registers models for the commands, with errors that carry an exit code.

use crate::cli::args::{DeviceArgs, SourceArgs};
use crate::cli::common::device;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use obelysk_model::fetch::Source;
use obelysk_model::import::file::FileFormat;
use obelysk_model::preset::{self, Preset};
use obelysk_node::ModelFolder;
pub use obelysk_sdk::internal::local_source::LocalSource;
pub use obelysk_sdk::internal::register::{
    Basis, BasisGuess, FeaturePolicy, Format, GroupDigests, Layout, LayoutRequest, Plans,
    Precision, QuantiseRequest, Quantiser, Recipe, RecomputedRegistration, RegisterOptions,
    SAMPLE_NOT_CONCLUSIVE, Security, TestText, TestTextGuess, Trees, folder_bytes,
    old_registration_path, open_encoder, recompute, register as register_with, renew,
};
pub use obelysk_sdk::internal::resolve::{
    cache_folder, check_request, default_name, fetch_and_register, fetch_into, find_preset,
};
use obelysk_sdk::internal::{register::CHAIN_RATE, resolve};
use std::path::Path;

// `CHAIN_RATE` is the log2 of the inverse code rate for on-chain verification. The SDK cannot
// depend on the Starknet crate, whose cost forecasts assume the same rate.
const _: () = assert!(CHAIN_RATE == obelysk_starknet::forecast::CHAIN_RATE);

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
        return Ok((resolve::preset_source(&preset), Some(preset)));
    }
    Ok((
        resolve::parse_source(source_args.source.as_deref().unwrap_or_default())?,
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
    if is_model_file(model) && !home.names().iter().any(|name| name == model) {
        return Err(Failure::input(format!(
            "`{model}` must be registered first: run `obelysk model register {model} --name NAME`"
        )));
    }
    resolve::open_with(out, home, model, options).map_err(|error| home.explain(error))
}

/// Refuses a model without weights, for a command that only runs it on this machine.
pub fn with_weights(model: ModelFolder) -> Result<ModelFolder, Failure> {
    let remedy = "this command does not use a running cluster, so run it on a machine that has \
                  them, or register the model here";
    crate::cli::remote::require_local_weights(&model, remedy)?;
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
