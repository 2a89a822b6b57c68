//! Turns a model source into a registered model by quantising and committing it. Each
//! step runs separately and reports its progress.

mod attention;
mod basis;
pub mod check;
pub mod contract;
pub(crate) mod corrections;
pub mod encoder;
mod features;
mod finer;
mod format;
pub(crate) mod groups;
mod int8;
mod layout;
pub mod limits;
pub mod long_text;
pub mod needs;
pub mod on_cluster;
mod options;
pub mod output_folder;
pub(crate) mod precision;
mod progress;
pub mod purpose;
pub(crate) mod quantising;
mod recipe;
mod recompute;
mod security;
mod slices;
mod streaming;
pub mod tasks;
mod test_text;
mod trees;

pub use attention::Attention;
pub use basis::Basis;
pub(crate) use basis::BasisGuess;
pub use corrections::misreading;
pub use features::FeaturePolicy;
pub use format::Format;
pub use groups::GroupDigests;
pub use layout::{Layout, LayoutRequest};
pub use options::{RegisterOptions, Suite, Weights};
pub use precision::Precision;
pub use progress::folder_bytes;
pub(crate) use quantising::{QuantiseGoal, QuantiseRequest, Quantiser};
pub use recipe::Recipe;
pub use recompute::{RecomputedRegistration, recompute};
pub use security::Security;
pub use test_text::TestText;
pub(crate) use test_text::{Plans, SAMPLE_NOT_CONCLUSIVE, TestTextGuess};
pub use trees::Trees;

use crate::error::{Error, RegistrationError};
use crate::host::{Host, format_bytes};
use crate::models::generation_notes::GenerationNotes;
use crate::models::home::{HomeFolder, write_atomic};
use crate::models::manifest::{self, FIDELITY_FILE, MANIFEST_FILE};
use crate::models::model_files::{GENERATION_FILES, ModelFiles, TOKENIZER_FILE};
use crate::models::model_folder::{ModelFolder, REGISTERED_FILE};
use crate::models::pocket;
use crate::proving::device::DeviceChoice;
use crate::proving::hidden;
use crate::ungrouped::{choice, commit};
use encoder::Encoder;
use finer::FinerOptions;
use groups::WeightCommit;
use layout::Commitments;
use obelysk_cuda::CudaBackend;
use obelysk_model::fetch::space;
use obelysk_model::import::{ModelConfig, import_model, read_config};
use obelysk_model::validate::default_outline;
use obelysk_model::{IntegerModel, StoredModel, WeightSource as _, store};
use obelysk_protocol::circuit::descriptor::{Descriptor, Int16Model};
use obelysk_protocol::circuit::segment_count;
use obelysk_protocol::transcript::{Digest, HashSuite as _, Poseidon252};
use quantising::QuantiseOutput;
use std::path::{Path, PathBuf};

/// The log2 of the inverse code rate that encoders and int8 decoders use for on-chain verification.
pub const CHAIN_RATE: u8 = 4;
/// Disk usage above which the user is told in advance how much space is needed.
const DISK_NOTICE_BYTES: u64 = 64 << 20;

/// Options for committing to the weights.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CommitOptions {
    /// Id of the hash suite.
    pub(crate) suite: u8,
    /// The level that every proof must reach. It does not change the committed weights.
    pub(crate) security: Security,
    pub(crate) hidden: bool,
}

impl CommitOptions {
    fn of(options: &RegisterOptions) -> Self {
        Self {
            suite: options.suite.id(),
            security: options.security,
            hidden: options.hidden,
        }
    }

    fn warn_if_slow(self, host: &dyn Host, encoder: &Encoder<'_>, segments: usize) {
        if self.suite == Poseidon252::ID && !encoder.has_gpu() {
            host.note(&format!(
                "{segments} segments will be hashed with Poseidon, which takes ten or more \
                 core-seconds for each"
            ));
        }
    }

    /// Returns a label that changes whenever these options could change the files of committed
    /// weights.
    fn label(self) -> String {
        // Interrupted registrations have stored this text, and resume only if it is the same.
        format!("suite {}, codewords up to 0", self.suite)
    }
}

/// Opens the device that `options` select. Call this before a download or other long work, so that
/// a missing GPU is reported at once.
pub fn open_encoder<'a>(
    host: &'a dyn Host,
    home: &HomeFolder,
    options: &RegisterOptions,
) -> Result<Encoder<'a>, Error> {
    open_gpu(host, home, options.gpu, options.gpu_only)
}

/// Opens the GPU with this index, if there is an index.
pub(crate) fn open_gpu<'a>(
    host: &'a dyn Host,
    home: &HomeFolder,
    index: Option<usize>,
    gpu_only: bool,
) -> Result<Encoder<'a>, Error> {
    let device = index.map_or(DeviceChoice::Cpu, |index| DeviceChoice::Cuda(vec![index]));
    let encoder = match device.open(&home.kernel_cache())?.pop() {
        Some(gpu) => Encoder::on_backend(CudaBackend::new(gpu), gpu_only),
        None => Encoder::default(),
    };
    Ok(encoder.reporting_to(host))
}

/// Registers the float or integer model in `source` under `name`.
pub fn register(
    host: &dyn Host,
    home: &HomeFolder,
    source: &Path,
    name: &str,
    options: &RegisterOptions,
) -> Result<ModelFolder, Error> {
    let encoder = open_encoder(host, home, options)?;
    register_with_encoder(host, &encoder, home, source, name, options)
}

/// Like [`register`], with an encoder that is already open.
pub(crate) fn register_with_encoder(
    host: &dyn Host,
    encoder: &Encoder<'_>,
    home: &HomeFolder,
    source: &Path,
    name: &str,
    options: &RegisterOptions,
) -> Result<ModelFolder, Error> {
    let RegisterOptions {
        replace,
        suite,
        weights,
        hidden,
        accept_low_fidelity,
        format,
        security,
        ..
    } = *options;
    let defaults = home.defaults();
    let layout = LayoutRequest::for_folders(options, defaults.recipe, source, &home.model(name)?)?;
    let trees = layout.trees();
    let for_contract = suite == Suite::Poseidon252;
    if hidden && (for_contract || weights == Some(Weights::Int8)) {
        return Err(RegistrationError::HiddenOptions.into());
    }
    let is_integer_model = is_integer_model(source);
    let is_int16 = is_integer_model && check_integer_source(source, options)?;
    if for_contract && read_config(source).is_ok_and(|config| config.is_classifier()) {
        return Err(RegistrationError::ClassifierInContract.into());
    }
    let is_hybrid = |config| matches!(config, ModelConfig::Decoder(it) if it.is_hybrid());
    if (for_contract || trees != Trees::Groups) && read_config(source).is_ok_and(is_hybrid) {
        return Err(RegistrationError::UnsupportedHybridLayout.into());
    }
    let commit_options = CommitOptions::of(options);
    // Slices count as layers, so with `slice_weights` only the quantiser knows their number.
    if options.groups.is_some() && options.slice_weights.is_none() && !is_integer_model {
        check_layout(&layout, &import_model(source)?.config)?;
    }
    // A level that is out of reach is refused before anything is quantised or copied.
    if security != Security::default() {
        if is_integer_model {
            security.parameters(StoredModel::open(source, 0)?.descriptor(), suite.id())?;
        } else {
            security.check_config(&import_model(source)?.config, suite.id())?;
        }
    }
    // Services register their models on every start, and must get the same id after an upgrade.
    let existing = ModelFolder::open_any(&home.model(name)?)
        .ok()
        .filter(|_| !replace);
    let existing_descriptor = existing.as_ref().map(|model| &model.registered.descriptor);
    // The search for finer options gives the same result each time, if it starts from the defaults.
    let precedent = existing.as_ref().filter(|_| !options.try_finer);
    let finer = match precedent {
        Some(_) => FinerOptions::NONE,
        None => FinerOptions::new(options),
    };
    let is_uncorrected = corrections::omits_corrections(host, source, existing.as_ref(), defaults);
    let request = QuantiseRequest {
        blowup_log: None,
        weights: weights.or(hidden.then_some(Weights::Int16)),
        hidden,
        accept_low_fidelity,
        commit_options: commit_options.while_quantising(trees),
        trees,
        test_text: options
            .test_text
            .or_else(|| Some(TestTextGuess::new(precedent?, source).likely)),
        defaults,
        goal: QuantiseGoal::Register,
        format: format
            .or_else(|| public_int16_format(existing_descriptor?))
            .unwrap_or(defaults.recipe.format),
        basis: options.basis.or_else(|| Basis::of(precedent?)),
        precision: (options.precision)
            .or(precedent.map(|it| Precision::of(&it.registered.descriptor))),
        slice_weights: options
            .slice_weights
            .or_else(|| slices::weights_limit(existing.as_ref()?, source)),
        features: FeaturePolicy::for_options(options),
    };
    let request = int8::complete_request(request, source, existing_descriptor, for_contract);
    let mut quantiser = Quantiser::new(host, source, home.unfinished_folder(name))
        .with_encoder(encoder.clone())
        .with_finer_options(finer)
        .uncorrected(is_uncorrected)
        .with_shipped_report(pocket::shipped_report(home, source).filter(|_| !for_contract));
    let installed = home.install(name, replace, |dest| {
        if is_integer_model {
            format.map_or(Ok(()), |format| check_format(source, format))?;
            check_disk_for_copy(host, source, dest)?;
            copy_integer_model(
                source,
                dest,
                (for_contract && !is_int16).then_some(CHAIN_RATE),
            )?;
            return commit_integer_model(host, encoder, commit_options, &layout, dest, None);
        }
        let quantised = quantiser.quantise(request, dest)?;
        if hidden {
            host.fidelity(&quantised.report);
        }
        write_registration(host, encoder, quantised, commit_options, &layout, dest)
    });
    quantiser.finish(installed.is_ok());
    let model = installed?;
    encoder.report_usage();
    // This process ran the bounds check on the weights that it committed.
    home.record_checked(&model)?;
    for (_, note) in GenerationNotes::of(&model).lines() {
        host.note(&note);
    }
    choice::note_limits(host, options, defaults.recipe, trees, &model.registered);
    Ok(model)
}

/// Returns whether a source has a descriptor, and so needs no quantising.
fn is_integer_model(folder: &Path) -> bool {
    folder.join("descriptor.bin").is_file()
}

fn has_hidden_weights(descriptor: &Descriptor) -> bool {
    descriptor.int16().is_some_and(|model| model.hidden_weights)
}

const fn layer_count(config: &ModelConfig) -> usize {
    match config {
        ModelConfig::Encoder(config) => config.layers,
        ModelConfig::Decoder(config) => config.layers,
    }
}

/// Refuses a number of groups that a float model cannot have, before any work is spent on it.
fn check_layout(layout: &LayoutRequest, config: &ModelConfig) -> Result<(), Error> {
    // The quantiser reports every other obstacle.
    match default_outline(config).map(|outline| layout.resolve(outline, layer_count(config))) {
        Ok(Err(error @ Error::Registration(RegistrationError::Groups(_)))) => Err(error),
        _ => Ok(()),
    }
}

/// Refuses options that contradict how the integer model in `source` was quantised. Returns whether
/// it is an int16 decoder.
fn check_integer_source(source: &Path, options: &RegisterOptions) -> Result<bool, Error> {
    let model = StoredModel::open(source, 0)?;
    let int16 = model.descriptor().int16();
    match (has_hidden_weights(model.descriptor()), options.hidden) {
        (false, true) => return Err(RegistrationError::QuantisedPublic.into()),
        (true, false) => return Err(RegistrationError::QuantisedHidden.into()),
        _ => {}
    }
    if options.suite == Suite::Poseidon252 && model.descriptor().is_classifier() {
        return Err(RegistrationError::ClassifierInContract.into());
    }
    if options.slice_weights.is_some() {
        return Err(RegistrationError::SlicesNeedFloatDecoder.into());
    }
    if options.precision.is_some() {
        return Err(RegistrationError::PrecisionNeedsFloatDecoder.into());
    }
    if options.basis.is_some() {
        return Err(RegistrationError::BasisNeedsFloatDecoder.into());
    }
    let feature = int16.and_then(Int16Model::layer_feature_name);
    options.format.unwrap_or_default().check_feature(feature)?;
    Ok(int16.is_some())
}

/// Returns the format of an int16 decoder with public weights.
fn public_int16_format(descriptor: &Descriptor) -> Option<Format> {
    descriptor
        .int16()
        .is_some_and(|d| !d.hidden_weights)
        .then(|| Format::of(descriptor))
}

/// Completes the folder of a quantised model, and commits its weights if that was not done while
/// they were in memory.
fn write_registration(
    host: &dyn Host,
    encoder: &Encoder<'_>,
    quantised: QuantiseOutput,
    commit_options: CommitOptions,
    layout: &LayoutRequest,
    dest: &Path,
) -> Result<(), Error> {
    if let Some((descriptor, roots)) = quantised.committed {
        return commit::finish_separate_trees(
            host,
            encoder,
            descriptor,
            &roots,
            commit_options,
            dest,
        );
    }
    let checkpoint = quantised.checkpoint.as_deref();
    commit_integer_model(host, encoder, commit_options, layout, dest, checkpoint)
}

/// Returns the path where renewing a model saves the previous registration, against which earlier
/// proofs are verified. It is kept next to `link`, the file of the link proof, which shows that
/// both registrations commit to the same hidden weights.
pub fn old_registration_path(link_path: &Path) -> PathBuf {
    link_path.with_extension("old.obr")
}

/// Replaces the registration of a model with hidden weights by a fresh one. A copy of the old
/// registration and then the link proof are written before the old model is removed.
pub fn renew(
    host: &dyn Host,
    encoder: &Encoder<'_>,
    home: &HomeFolder,
    name: &str,
    old: &ModelFolder,
    link_path: &Path,
) -> Result<ModelFolder, Error> {
    if !old.registered.has_hidden_weights() {
        return Err(RegistrationError::NotHidden.into());
    }
    if home.model(name)? != old.path {
        return Err(RegistrationError::RenewByName.into());
    }
    let old_path = old_registration_path(link_path);
    let registration = old.registered.write();
    if std::fs::read(&old_path).is_ok_and(|found| found != registration) {
        return Err(RegistrationError::OldRegistrationExists(old_path).into());
    }
    write_atomic(&old_path, &registration)?;
    home.install(name, true, |dest| {
        copy_integer_model(&old.path, dest, None)?;
        let bar = host.bar(
            segment_count(&old.registered.descriptor),
            "committing weights",
        );
        let renewed = hidden::renew_with(encoder, old, dest, &|done| bar.set_position(done as u64));
        bar.finish();
        let (registered, bytes) = renewed?;
        encoder.report_usage();
        write_atomic(link_path, &bytes)?;
        std::fs::write(dest.join(REGISTERED_FILE), registered.write())?;
        Ok(())
    })
}

/// Copies an integer model with its auxiliary files. The manifest is copied unchanged to preserve
/// the model id, so the other files must match it.
fn copy_integer_model(source: &Path, dest: &Path, new_blowup_log: Option<u8>) -> Result<(), Error> {
    if source.join(MANIFEST_FILE).is_file() {
        ModelFiles::at(source, file_digest(&source.join(MANIFEST_FILE))?).check()?;
    }
    store::copy(source, dest)?;
    if let Some(blowup_log) = new_blowup_log {
        store::set_rate(dest, blowup_log)?;
    }
    for name in [TOKENIZER_FILE, FIDELITY_FILE, MANIFEST_FILE]
        .into_iter()
        .chain(GENERATION_FILES)
    {
        if source.join(name).is_file() {
            std::fs::copy(source.join(name), dest.join(name))?;
        }
    }
    if dest.join(TOKENIZER_FILE).is_file() {
        IntegerModel::load_tokenizer(dest)?;
    }
    write_missing_manifest(dest)
}

/// Gives an integer model of unknown origin a manifest.
fn write_missing_manifest(dest: &Path) -> Result<(), Error> {
    if !dest.join(MANIFEST_FILE).is_file() {
        let manifest = if has_hidden_weights(StoredModel::open(dest, 0)?.descriptor()) {
            manifest::for_hidden_weights(dest)?
        } else {
            manifest::for_integer_model(dest)?
        };
        std::fs::write(dest.join(MANIFEST_FILE), manifest)?;
    }
    Ok(())
}

/// Checks that the integer model in `source` has the requested format. Formats bound the weights
/// differently, so the format is fixed at quantisation.
fn check_format(source: &Path, format: Format) -> Result<(), Error> {
    let model = StoredModel::open(source, 0)?;
    if model.descriptor().int16().is_some() && Format::of(model.descriptor()) != format {
        return Err(RegistrationError::OtherFormat.into());
    }
    Ok(())
}

pub(crate) fn file_digest(file: &Path) -> Result<Digest, Error> {
    Ok(blake3::hash(&std::fs::read(file)?).into())
}

/// Checks that the weights of the integer model in `source` fit on the disk of `dest`.
fn check_disk_for_copy(host: &dyn Host, source: &Path, dest: &Path) -> Result<(), Error> {
    let segments = manifest::file_names(source, |name| {
        store::segment_index_from_name(name).is_some()
    });
    let bytes = segments
        .iter()
        .filter_map(|name| source.join(name).metadata().ok())
        .map(|file| file.len())
        .sum();
    check_disk(host, dest, "integer weights", bytes)
}

/// Checks that `needed` more bytes fit on the disk of `folder`.
pub(crate) fn check_disk(
    host: &dyn Host,
    folder: &Path,
    description: &'static str,
    needed_bytes: u64,
) -> Result<(), Error> {
    let free = space::free(folder)?;
    if needed_bytes > DISK_NOTICE_BYTES {
        host.note(&format!(
            "{description} take {} of disk, {} are free",
            format_bytes(needed_bytes),
            format_bytes(free)
        ));
    }
    if needed_bytes > free {
        return Err(RegistrationError::DiskFull {
            what: description,
            needed: needed_bytes,
            free,
            folder: folder.to_owned(),
        }
        .into());
    }
    Ok(())
}

/// Registers the integer model in `dest` in place, with the layout that `model register` gives a
/// new name. It writes a manifest if there is none, the trees and the registration.
pub fn commit_folder(
    host: &dyn Host,
    encoder: &Encoder<'_>,
    options: &RegisterOptions,
    recipe: Recipe,
    dest: &Path,
) -> Result<ModelFolder, Error> {
    let layout = LayoutRequest::new(options, recipe)?;
    write_missing_manifest(dest)?;
    commit_integer_model(
        host,
        encoder,
        CommitOptions::of(options),
        &layout,
        dest,
        None,
    )?;
    Ok(ModelFolder::open_any(dest)?)
}

/// Checks and commits the integer model in `dest`, one segment at a time. Shared trees of public
/// weights resume from `checkpoint`.
fn commit_integer_model(
    host: &dyn Host,
    encoder: &Encoder<'_>,
    commit_options: CommitOptions,
    layout: &LayoutRequest,
    dest: &Path,
    checkpoint: Option<&Path>,
) -> Result<(), Error> {
    let CommitOptions { suite, hidden, .. } = commit_options;
    let layout = layout.apply(dest)?;
    let model = &StoredModel::open(dest, 0)?;
    let manifest = file_digest(&dest.join(MANIFEST_FILE))?;
    let security = layout.blank_registration()?.security;
    let needed = layout.committed_bytes();
    check_disk(host, dest, "encoded weights", needed)?;
    commit_options.warn_if_slow(host, encoder, model.segments());
    let bar = host.bar(model.segments(), "committing weights");
    let progress = |done: usize| bar.set_position(done as u64);
    let commit = WeightCommit {
        host,
        encoder,
        model,
        security,
        manifest,
        dest,
        checkpoint,
        progress: &progress,
    };
    let registered = match &layout.commitments {
        _ if hidden => {
            let groups = layout.groups();
            hidden::register_with(encoder, model, groups, security, manifest, dest, &progress)?
        }
        Commitments::Groups(groups) => commit.run(suite, groups),
        Commitments::Ungrouped(trees) => trees.commit(&commit, suite),
    };
    bar.finish();
    // This file is written last, because its presence marks the folder as complete.
    std::fs::write(dest.join(REGISTERED_FILE), registered?.write())?;
    Ok(())
}
