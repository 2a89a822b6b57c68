//! Chooses the options that a purpose needs, and refuses a model that cannot serve it before any
//! weights are downloaded.

use super::{Format, Precision, RegisterOptions, Suite, Trees, Weights, contract};
use crate::error::{Error, RegistrationError};
use crate::extension::Extension;
use crate::host::Host;
use crate::models::home::HomeFolder;
use crate::models::local_source::LocalSource;
use crate::models::pocket::{self, POCKET};
use crate::models::resolve::check_request;
use crate::models::sources::{self, MINILM_NAME};
use crate::ungrouped::purposes;
use obelysk_model::fetch::Source;
use obelysk_model::import::{ModelConfig, read_config};
use obelysk_model::validate::preset_config;
use obelysk_protocol::verifier::registered::Registered;
use std::path::Path;

/// The intended use of a registered model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[non_exhaustive]
pub enum Purpose {
    /// A Starknet contract verifies the proofs. Proving is much slower.
    Starknet,
    /// Neither the registration nor the proofs reveal the weights.
    Private,
    /// Proofs are as small as they can be, but at most two nodes work on each.
    SmallProofs,
}

/// Returns the options with which `source` serves their purposes. `existing` is the registration
/// that has the name now.
///
/// # Errors
/// The options contradict a purpose, or the model's architecture or size rules one out.
pub fn choose_options(
    host: &dyn Host,
    home: &HomeFolder,
    extension: Option<&dyn Extension>,
    source: &str,
    name: &str,
    requested: &RegisterOptions,
    existing: Option<&Registered>,
) -> Result<RegisterOptions, Error> {
    let options = choose_switches(host, home, source, name, requested, existing)?;
    let config = || config_without_weights(host, home, source);
    fit_contract(host, home, extension, config, requested, options, existing)
}

/// Like [`choose_options`], without the choices that depend on the cost of a contract.
pub(super) fn choose_switches(
    host: &dyn Host,
    home: &HomeFolder,
    source: &str,
    name: &str,
    requested: &RegisterOptions,
    existing: Option<&Registered>,
) -> Result<RegisterOptions, Error> {
    if !requested.has_purpose() {
        return Ok(*requested);
    }
    let options = with_switches(*requested, existing)?;
    check_request(home, source, name, &options)?;
    if options.hidden {
        let is_encoder = (source == MINILM_NAME && !Path::new(source).exists())
            || matches!(
                config_without_weights(host, home, source),
                Some(ModelConfig::Encoder(_))
            );
        if is_encoder {
            return Err(RegistrationError::HiddenEncoder.into());
        }
    }
    Ok(options)
}

/// Adds the weights and trees for Starknet to the `options` from [`choose_switches`], if the model's
/// configuration is available.
pub(super) fn fit_contract(
    host: &dyn Host,
    home: &HomeFolder,
    extension: Option<&dyn Extension>,
    config: impl FnOnce() -> Option<ModelConfig>,
    requested: &RegisterOptions,
    options: RegisterOptions,
    existing: Option<&Registered>,
) -> Result<RegisterOptions, Error> {
    if !options.is_for(Purpose::Starknet) {
        return Ok(options);
    }
    let extension = extension.ok_or(Error::NeedsExtension("registering for Starknet"))?;
    let Some(config) = config() else {
        return Ok(options);
    };
    if config.is_classifier() {
        return Err(RegistrationError::ClassifierInContract.into());
    }
    // Services register their models on every start, and must get the same id each time.
    let mut expected = options;
    if let Some(Registered { descriptor, .. }) = kept_registration(&options, existing) {
        expected.weights = options.weights.or(Weights::of(descriptor));
        expected.precision = options.precision.or(Some(Precision::of(descriptor)));
        expected.format = options.format.or(Some(Format::of(descriptor)));
    } else {
        // The model's size is known now, so the forecast can choose the trees.
        expected.trees = requested.trees;
    }
    let spinner = host.spinner("checking that a contract can verify this model");
    let forecast = contract::forecast(
        &config,
        &expected,
        home.defaults().recipe,
        &|model, input| extension.check_contract(model, input),
    );
    spinner.finish();
    let forecast = forecast?;
    purposes::note_if_imprecise(host, &forecast, &expected);
    Ok(options
        .weights(options.weights.or(Weights::of(&forecast.descriptor)))
        .trees(Trees::of(&forecast)))
}

/// Returns the existing registration if it is for a contract, and is not being replaced.
fn kept_registration<'a>(
    options: &RegisterOptions,
    existing: Option<&'a Registered>,
) -> Option<&'a Registered> {
    existing.filter(|model| !options.replace && model.suite() == Suite::Poseidon252.id())
}

/// Sets the options that do not depend on the model, or refuses one that contradicts a purpose.
fn with_switches(
    mut options: RegisterOptions,
    existing: Option<&Registered>,
) -> Result<RegisterOptions, RegistrationError> {
    options.hidden |= options.is_for(Purpose::Private);
    if let Some(conflict) = conflict(&options) {
        return Err(RegistrationError::PurposeConflict(conflict));
    }
    if options.is_for(Purpose::Starknet) {
        options.suite = Suite::Poseidon252;
    }
    options.trees = purposes::trees(&options, kept_registration(&options, existing));
    Ok(options)
}

fn conflict(options: &RegisterOptions) -> Option<&'static str> {
    let has_public_format = options.weights == Some(Weights::Int8) || options.format.is_some();
    if options.is_for(Purpose::Starknet) && options.hidden {
        Some("a contract cannot verify hidden weights: choose --for starknet or --for private")
    } else if options.is_for(Purpose::Private) && has_public_format {
        Some("hidden weights have 16 bits and their own format: remove --weights")
    } else if options.is_for(Purpose::SmallProofs) && !options.wants_fewest_groups() {
        Some("small proofs have the fewest groups: remove --groups")
    } else {
        None
    }
}

/// Returns the configuration of a float model if it is available without downloading weights.
/// Registering explains what is wrong with any other source.
fn config_without_weights(host: &dyn Host, home: &HomeFolder, source: &str) -> Option<ModelConfig> {
    if let Some(preset) = sources::find_preset(source) {
        return Some(ModelConfig::Decoder(preset_config(&preset)));
    }
    if source == POCKET && !Path::new(source).exists() {
        return read_config(&pocket::folder(home).ok()?).ok();
    }
    if let Some(file) = LocalSource::open_if_unpacked(host, home, source).ok()? {
        return read_config(file.folder()).ok();
    }
    match sources::parse_source(source).ok()? {
        Source::Folder(folder) if folder.join("descriptor.bin").exists() => None,
        Source::Folder(folder) => read_config(&folder).ok(),
        remote => read_config(&sources::cache_folder(home, &remote))
            .ok()
            .or_else(|| read_config(sources::fetch_without_weights(host, source)?.path()).ok()),
    }
}
