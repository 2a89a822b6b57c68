//! Downloads or quantises a model into a folder, without registering it. The output of an earlier
//! call is recognised, so that a script can repeat it. No other folder is accepted or overwritten.

use super::finer::FinerOptions;
use super::{QuantiseRequest, Quantiser, RegisterOptions};
use crate::Error;
use crate::host::Host;
use crate::models::adapters;
use crate::models::home::{HomeFolder, UNFINISHED_PREFIX};
use crate::models::local_source::LocalSource;
use crate::models::sources::{cache_folder, fetch_into};
use obelysk_model::fetch::{self, FileDigest, Record, Source};
use obelysk_model::import::adapter;
use serde_json::Value;
use std::path::{Path, PathBuf};

/// A downloaded checkpoint.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Download {
    /// The folder with its files.
    pub folder: PathBuf,
    /// Its source and revision, and the digests of its files.
    pub record: Record,
}

/// Downloads a source into `dest`, or else into the cache. An adapter's base goes into the cache.
pub fn fetch_to_folder(
    host: &dyn Host,
    home: &HomeFolder,
    source: &Source,
    dest: Option<&Path>,
) -> Result<Download, Error> {
    let folder = dest.map_or_else(|| cache_folder(home, source), Path::to_owned);
    let record = if folder.exists() {
        let record = fetched(source, &folder)?;
        host.note("fetched already; to look for a newer revision, remove the folder");
        record
    } else {
        fetch_into(host, source, &folder)?
    };
    if adapter::is_adapter(&folder) {
        match adapters::named_base(source, &folder) {
            Ok(base) => {
                let base = LocalSource::open_unmerged(host, home, &base)?;
                host.note(&format!(
                    "the adapter's base model is in {}",
                    base.path().display()
                ));
            }
            // The adapter is complete, and later commands take a base.
            Err(error) => host.note(&error.to_string()),
        }
    }
    Ok(Download { folder, record })
}

/// Writes the integer model into `dest`, and returns its fidelity report.
pub fn quantise_to_folder(
    host: &dyn Host,
    home: &HomeFolder,
    source: &str,
    options: &RegisterOptions,
    dest: &Path,
) -> Result<Value, Error> {
    let defaults = home.defaults();
    let request = QuantiseRequest {
        weights: options.weights,
        accept_low_fidelity: options.accept_low_fidelity,
        test_text: options.test_text,
        basis: options.basis,
        precision: options.precision,
        slice_weights: options.slice_weights,
        format: options.format.unwrap_or(defaults.recipe.format),
        trees: defaults.recipe.trees,
        defaults,
        ..QuantiseRequest::default()
    };
    if dest.exists() && obelysk_model::StoredModel::open(dest, 0).is_err() {
        return Err(occupied(dest, "it is not a quantised model"));
    }
    let source = LocalSource::open(host, home, source)?;
    let parent = dest
        .parent()
        .filter(|p| !p.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    std::fs::create_dir_all(parent)?;
    let staging = tempfile::Builder::new()
        .prefix(".quantise-")
        .tempdir_in(parent)?;
    let staged_model = staging.path().join("model");
    let resume_folder = parent.join(format!(
        "{UNFINISHED_PREFIX}{}",
        dest.file_name().unwrap_or_default().display()
    ));
    let mut quantiser = Quantiser::new(host, source.folder(), resume_folder)
        .with_finer_options(FinerOptions::new(options));
    let quantised = quantiser
        .quantise(request, &staged_model)
        .and_then(|quantised| install(&staged_model, dest).map(|()| quantised));
    quantiser.finish(quantised.is_ok());
    Ok(quantised?.report)
}

/// Returns the record of the download in `dest`, after checking its source and every file.
fn fetched(source: &Source, dest: &Path) -> Result<Record, Error> {
    let record = Record::read(dest).ok().flatten();
    let record = record.ok_or_else(|| occupied(dest, "it is not a fetched model"))?;
    if record.source != source.label() {
        return Err(occupied(
            dest,
            &format!("it was fetched from {}", record.source),
        ));
    }
    if let Some(file) = record.files.iter().find(|file| !contains(dest, file)) {
        return Err(occupied(dest, &format!("its {} has changed", file.name)));
    }
    // A folder's label is only its name, and its files can change at any time.
    if let Source::Folder(folder) = source
        && (fetch::selected_files(folder).map_or(true, |names| names.len() != record.files.len())
            || !record.files.iter().all(|file| contains(folder, file)))
    {
        return Err(occupied(dest, "it differs from the source"));
    }
    Ok(record)
}

/// Renames the folder `new` to `dest`, unless `dest` has all its files already.
fn install(new: &Path, dest: &Path) -> Result<(), Error> {
    if !dest.exists() {
        Ok(std::fs::rename(new, dest)?)
    } else if digests(new)?.iter().all(|file| contains(dest, file)) {
        Ok(())
    } else {
        Err(occupied(dest, "it holds another model"))
    }
}

/// Returns the error for an output folder that cannot be used.
fn occupied(dest: &Path, reason: &str) -> Error {
    Error::OutputOccupied(dest.to_owned(), reason.to_owned())
}

fn contains(folder: &Path, file: &FileDigest) -> bool {
    fetch::digest(&folder.join(&file.name), &file.name).is_ok_and(|found| found == *file)
}

/// Returns the digests of all files below a folder, sorted by their paths inside it.
pub(super) fn digests(folder: &Path) -> Result<Vec<FileDigest>, Error> {
    let mut files = Vec::new();
    let mut pending = vec![std::path::PathBuf::new()];
    while let Some(inner) = pending.pop() {
        for entry in std::fs::read_dir(folder.join(&inner))? {
            let entry = entry?;
            let name = inner.join(entry.file_name());
            if entry.file_type()?.is_dir() {
                pending.push(name);
            } else {
                files.push(fetch::digest(&entry.path(), &name.to_string_lossy())?);
            }
        }
    }
    files.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(files)
}
