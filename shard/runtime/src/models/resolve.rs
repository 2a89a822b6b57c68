//! Opens models by name. Built-in names and `hf:` names are downloaded and registered on first use.

use super::home::HomeFolder;
use super::known::FINE_SUFFIX;
use super::local_source::LocalSource;
use super::model_folder::ModelFolder;
use super::pocket::POCKET;
use super::sources::{default_name, find_preset, parse_source};
use crate::Error;
use crate::host::Host;
use crate::register::{RegisterOptions, open_encoder, register_with_encoder};
use obelysk_model::fetch::Source;
use std::path::Path;

/// Opens a model by registered name, folder, `registered.obr` file, built-in name or `hf:` name, in
/// that order of precedence.
///
/// The last two are registered here from their published weights, so the result is always a
/// registration that this home folder made or that the caller named by its path. A preset's name with
/// `-fine` at its end stands for its conversion to fine attention.
pub fn open(host: &dyn Host, home: &HomeFolder, model: &str) -> Result<ModelFolder, Error> {
    open_with(host, home, model, RegisterOptions::default())
}

/// Like [`open`], but a model that must be registered first gets these options. They should only
/// select a device, so that a name always stands for the same model id.
pub fn open_with(
    host: &dyn Host,
    home: &HomeFolder,
    model: &str,
    options: RegisterOptions,
) -> Result<ModelFolder, Error> {
    let names = home.names();
    let is_registered = |name: &str| names.iter().any(|known| known == name);
    let Some(name) = default_name(model).filter(|_| !is_registered(model)) else {
        let is_new = !is_registered(model) && !Path::new(model).exists();
        let preset = model.strip_suffix(FINE_SUFFIX).filter(|_| is_new);
        return match preset.filter(|preset| find_preset(preset).is_some()) {
            Some(preset) => {
                let original = open_with(host, home, preset, options)?;
                host.note(&format!(
                    "{model} is not registered yet: converting {preset} (first use only)"
                ));
                let folder = std::path::absolute(&original.path)?;
                let options = options.converting(&original.registered);
                fetch_and_register(host, home, &folder.to_string_lossy(), model, &options)
            }
            None => home.open(model),
        };
    };
    if Path::new(model).exists() {
        // The folder may have come from a prover, and must not pass for the published model.
        host.note(&format!(
            "using the local path ./{model}, which may not be the published model of that name"
        ));
        return home.open(model);
    }
    if is_registered(&name) {
        return home.open(&name);
    }
    if model != POCKET {
        let label = parse_source(model)?.label();
        let origin = label.strip_prefix("hf:").unwrap_or(&label);
        host.note(&format!(
            "{name} is not registered yet: downloading and registering {origin} (first use only)"
        ));
    }
    let registered = fetch_and_register(host, home, model, &name, &options)?;
    home.record_first_use(&registered)?;
    Ok(registered)
}

/// Registers a folder, a model file, a built-in name or any other source under `name`, downloading
/// it if necessary.
pub fn fetch_and_register(
    host: &dyn Host,
    home: &HomeFolder,
    source: &str,
    name: &str,
    options: &RegisterOptions,
) -> Result<ModelFolder, Error> {
    // Check the name, the options and the GPU before a download that may be long.
    check_request(home, source, name, options)?;
    let encoder = open_encoder(host, home, options)?;
    let local = LocalSource::open(host, home, source)?;
    let model = register_with_encoder(host, &encoder, home, local.folder(), name, options)?;
    if !options.hidden {
        home.record_source(&model, source)?;
    }
    Ok(model)
}

/// Refuses a name or options that are wrong whatever the source holds.
pub(crate) fn check_request(
    home: &HomeFolder,
    source: &str,
    name: &str,
    options: &RegisterOptions,
) -> Result<(), Error> {
    home.model(name)?;
    options.check_security()?;
    if matches!(
        parse_source(source),
        Ok(Source::Hub { .. } | Source::Pypi(_))
    ) {
        options.check_for_float_model()?;
    }
    Ok(())
}
