//! Builds and parses the manifest in a model's folder, which lists the digests of the model's
//! files. The format is defined in `obelysk_model::manifest`.

use crate::Error;
use obelysk_model::import::TextTokenizer;
use obelysk_model::import::adapter;
use obelysk_model::import::file::is_link;
use obelysk_model::manifest::{
    self, FORMAT, FileEntry, Texts, is_listed, is_tokenizer_or_generation_file,
};
use obelysk_model::quantise::QuantiseOptions;
use obelysk_text::files::ENCODER_FILES;
use serde::Deserialize;
use std::path::Path;

/// Name of the manifest in a model's folder.
pub const MANIFEST_FILE: &str = "manifest.json";
/// Name of the fidelity report in a model's folder.
pub(crate) const FIDELITY_FILE: &str = "fidelity.json";

/// The parts of a parsed manifest that describe files and their origin.
#[derive(Debug, Deserialize)]
pub struct Listing {
    /// Version of the manifest's own format, which is unrelated to the registration's format.
    format: u32,
    files: Vec<FileEntry>,
    /// Hexadecimal BLAKE3 digest of the fidelity report, if the model has one.
    fidelity: Option<String>,
    /// The settings with which a float model was quantised.
    quantisation: Option<serde_json::Value>,
}

impl Listing {
    /// Returns whether the residual stream is in the rotated basis, if the settings are listed.
    pub fn is_rotated(&self) -> Option<bool> {
        Some(self.quantisation.as_ref()?["rotated"] == true)
    }

    /// Returns the hexadecimal BLAKE3 digest of a file, if the manifest lists it.
    pub fn digest(&self, name: &str) -> Option<&str> {
        let entry = self
            .files
            .iter()
            .find(|entry| entry.name == name)
            .map(|entry| &entry.blake3);
        entry
            .or_else(|| self.fidelity.as_ref().filter(|_| name == FIDELITY_FILE))
            .map(String::as_str)
    }

    /// Returns whether the model was registered from the folder `source`. Every listed file that
    /// exists in `source` must match, and at least one of them must contain weights.
    pub fn matches_source(&self, source: &Path) -> Result<bool, Error> {
        // A base model's files match with and without an adapter.
        if self.digest(adapter::WEIGHTS_LINK).is_some() != adapter::is_merged(source) {
            return Ok(false);
        }
        let common_files = self
            .files
            .iter()
            .filter(|listed| source.join(&listed.name).is_file());
        let mut has_weights = false;
        for entry in common_files {
            if hash_file(source, &entry.name)?.blake3 != entry.blake3
                && !is_rewritten(source, &entry.name, &entry.blake3)
            {
                return Ok(false);
            }
            has_weights |= entry.name.ends_with(".safetensors")
                || is_link(&entry.name)
                || entry.name == "descriptor.bin";
        }
        Ok(has_weights)
    }

    /// Returns whether the manifest's format lists every auxiliary file of the model, in which case
    /// the model's folder must contain all of them.
    pub(crate) fn lists_all_files(&self) -> bool {
        self.format >= FORMAT
    }
}

/// Returns whether registration rewrites the published file `name` in `source` into a file with
/// this digest.
fn is_rewritten(source: &Path, name: &str, digest: &str) -> bool {
    let is_same = |(file, bytes): (&str, &[u8])| {
        file == name && blake3::hash(bytes).to_hex().as_str() == digest
    };
    is_tokenizer_or_generation_file(name)
        && TextTokenizer::published(source).is_ok_and(|tokenizer| {
            let mut readings = tokenizer.uncorrected().into_iter().chain([tokenizer]);
            readings.any(|reading| reading.rewritten_files().any(is_same))
        })
}

/// Builds the manifest of a quantised model. It covers the float model in `source`, the files
/// stored in `dest`, the texts used for quantising and the fidelity report.
pub(crate) fn for_quantised(
    source: &Path,
    dest: &Path,
    options: &QuantiseOptions,
    texts: &Texts,
    report: &[u8],
) -> Result<Vec<u8>, Error> {
    // The model id covers tokenizer files as they are stored, which may differ from the published
    // ones.
    let stored = hash_files(dest, |name| {
        ENCODER_FILES.contains(&name) || is_tokenizer_or_generation_file(name)
    })?;
    let entries = [
        hash_files(source, |name| {
            is_listed(name) && !is_tokenizer_or_generation_file(name)
        })?,
        stored,
    ]
    .concat();
    Ok(manifest::for_quantised_model(
        entries, options, texts, report,
    ))
}

/// Builds the manifest of a model with hidden weights. It lists only files that reveal nothing
/// about the weights, because the digest of any other file would let an attacker confirm guesses.
pub(crate) fn for_hidden_weights(source: &Path) -> Result<Vec<u8>, Error> {
    Ok(manifest::from_files(hash_files(
        source,
        is_tokenizer_or_generation_file,
    )?))
}

/// Builds the manifest of an integer model of unknown origin.
pub fn for_integer_model(folder: &Path) -> Result<Vec<u8>, Error> {
    let is_weights = |name: &str| name == "descriptor.bin" || name.starts_with("segment-");
    let should_list = |name: &str| {
        is_weights(name)
            || name == FIDELITY_FILE
            || ENCODER_FILES.contains(&name)
            || is_tokenizer_or_generation_file(name)
    };
    Ok(manifest::from_files(hash_files(folder, should_list)?))
}

fn hash_files(folder: &Path, filter: impl Fn(&str) -> bool) -> Result<Vec<FileEntry>, Error> {
    file_names(folder, filter)
        .iter()
        .map(|name| hash_file(folder, name))
        .collect()
}

/// Returns the sorted names of the files in a model's folder, including `1_Pooling/`, that pass
/// `filter`.
pub(crate) fn file_names(folder: &Path, filter: impl Fn(&str) -> bool) -> Vec<String> {
    let mut names = Vec::new();
    for subfolder in ["", "1_Pooling"] {
        let entries = std::fs::read_dir(folder.join(subfolder))
            .into_iter()
            .flatten()
            .flatten();
        let found = entries
            .filter(|e| e.path().is_file())
            .filter_map(|e| e.file_name().into_string().ok());
        names.extend(found.map(|n| {
            if subfolder.is_empty() {
                n
            } else {
                format!("{subfolder}/{n}")
            }
        }));
    }
    names.retain(|name| filter(name));
    names.sort();
    names
}

/// Hashes one file of a model's folder and returns its manifest entry.
pub(crate) fn hash_file(folder: &Path, name: &str) -> Result<FileEntry, Error> {
    FileEntry::read(folder, name).map_err(|e| Error::Read(folder.join(name), e))
}
