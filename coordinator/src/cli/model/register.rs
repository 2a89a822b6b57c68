//! Implements `obelysk model register`, and the registration of a model on its first use.

use super::commands::print_registered;
use super::register_cluster;
use crate::cli::args::{DeviceArgs, RegisterArgs, SourceArgs};
use crate::cli::common::device;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::{Home, name_of};
use crate::cli::common::output::Out;
use obelysk_model::fetch::Source;
use obelysk_model::preset::{self, Preset};
use obelysk_runtime::models::known::FINE_SUFFIX;
pub(crate) use obelysk_runtime::models::local_source::{LocalSource, is_model_file};
use obelysk_runtime::models::model_folder::ModelFolder;
pub(crate) use obelysk_runtime::models::sources::{cache_folder, default_name, find_preset};
use obelysk_runtime::models::{adapters, resolve, sources};
use obelysk_runtime::register::on_cluster;
pub(crate) use obelysk_runtime::register::{
    LayoutRequest, Recipe, folder_bytes, old_registration_path,
};
#[cfg(feature = "tools")]
pub(crate) use obelysk_runtime::register::{open_encoder, register as register_with};
pub(crate) use obelysk_sdk::{Basis, Precision, RegisterOptions, Security, TestText};
use std::path::Path;

/// Runs `model register`.
pub(crate) fn run(out: &Out, home: &Home, args: RegisterArgs) -> Result<(), Failure> {
    let source = &args.base.source(&args.source);
    let name = args
        .name
        .or_else(|| default_name(source).filter(|_| !Path::new(source).exists()))
        .ok_or_else(|| Failure::input("give the model a name with --name"))?;
    let options = args
        .encoder
        .into_options()?
        .replace(args.replace)
        .suite(args.suite)
        .weights(args.weights)
        .hidden(args.hidden)
        .accept_low_fidelity(args.accept_low_fidelity)
        .test_text(args.test_text)
        .basis(args.basis)
        .precision(args.precision)
        .try_finer(args.try_finer)
        .attention(args.attention)
        .slice_weights(args.slice_weights)
        .security(args.security)
        .groups(args.groups.map(usize::from))
        .row_log(args.row_log);
    let options = args
        .purposes
        .iter()
        .copied()
        .fold(options, RegisterOptions::purpose);
    let sdk = home.sdk(out);
    if let Some(cluster) = args.cluster.options() {
        if args.cluster.detach {
            let job = on_cluster::detach(out, home, source, &name, &options, &cluster)?;
            register_cluster::print_detached(out, &args.cluster, &name, &job);
            return Ok(());
        }
        let model = sdk.register_on(&cluster, source, &name, &options)?;
        register_cluster::print(out, &name, &model);
    } else {
        let model = sdk.register(source, &name, &options)?;
        let limits = (!args.purposes.is_empty())
            .then(|| sdk.limits(&model))
            .transpose()?;
        print_registered(out, &name, &model, limits.as_ref());
    }
    Ok(())
}

/// Arguments of `model convert`.
#[derive(Debug, clap::Args)]
pub(crate) struct ConvertArgs {
    /// A registered model's name or folder, a preset, or hf:OWNER/NAME.
    model: String,
    /// Name to register the result under [default: the model's name, followed by -fine].
    #[arg(long)]
    name: Option<String>,
    /// Replace an existing model with the same name.
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    encoder: EncoderArgs,
}

/// Runs `model convert`, which registers the folder of a model again.
pub(crate) fn convert(out: &Out, home: &Home, args: ConvertArgs) -> Result<(), Failure> {
    let options = args.encoder.into_options()?;
    let original = with_weights(open_with(out, home, &args.model, options)?)?;
    let name = (args.name).unwrap_or_else(|| format!("{}{FINE_SUFFIX}", name_of(&original)));
    let options = options
        .converting(&original.registered)
        .replace(args.replace);
    let folder = std::path::absolute(&original.path).map_err(obelysk_sdk::Error::from)?;
    let model = home
        .sdk(out)
        .register(&folder.to_string_lossy(), &name, &options)?;
    print_registered(out, &name, &model, None);
    Ok(())
}

/// The option that names an adapter's base model.
#[derive(Debug, clap::Args)]
pub(crate) struct BaseArgs {
    /// Base model of a LoRA adapter, as any source [default: the one that the adapter names].
    #[arg(long, value_name = "SOURCE", requires = "source")]
    base: Option<String>,
}

impl BaseArgs {
    /// Returns the source that stands for `source` on this base.
    pub(crate) fn source(&self, source: &str) -> String {
        adapters::with_base(source, self.base.as_deref())
    }
}

/// Options that select the device on which a registration encodes and hashes weights.
#[derive(Debug, clap::Args)]
pub(crate) struct EncoderArgs {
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
    pub(crate) fn into_options(self) -> Result<RegisterOptions, Failure> {
        options_on(&DeviceArgs {
            device: self.device,
            gpu_only: self.gpu_only,
        })
    }
}

/// Returns the default options of a registration, on the device of a command that proves.
pub(crate) fn options_on(args: &DeviceArgs) -> Result<RegisterOptions, Failure> {
    Ok(RegisterOptions::default()
        .device(device::parse_choice(args)?)
        .gpu_only(args.gpu_only))
}

/// Parses the source arguments. Also returns the preset if the source was given with `--preset`.
pub(crate) fn parse_source(source_args: &SourceArgs) -> Result<(Source, Option<Preset>), Failure> {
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
pub(crate) fn open(out: &Out, home: &Home, model: &str) -> Result<ModelFolder, Failure> {
    open_with(out, home, model, RegisterOptions::default())
}

/// Like [`open`], for a command that goes on with the SDK.
pub(crate) fn open_model(
    out: &Out,
    home: &Home,
    model: &str,
) -> Result<obelysk_sdk::Model, Failure> {
    with_advice(home, model, || home.sdk(out).open(model))
}

/// Like [`open`], but a first use registers the model on the device that `options` select.
pub(crate) fn open_with(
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
pub(crate) fn with_advice<T>(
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
pub(crate) fn with_weights(model: ModelFolder) -> Result<ModelFolder, Failure> {
    let remedy = "this command does not use a running cluster, so run it on a machine that has \
                  them, or register the model here";
    obelysk_runtime::cluster::remote::require_local_weights(&model, remedy)?;
    Ok(model)
}
