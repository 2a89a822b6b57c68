//! Provides the registrations of presets that ship with the program (`configs/known`), so that a
//! verifier needs no weights. They are trusted as much as the program itself.

use super::defaults::LATEST;
use super::home::{HomeFolder, write_atomic};
use super::manifest::FIDELITY_FILE;
use super::model_files::{GENERATION_FILES, ModelFiles, TOKENIZER_FILE};
use super::model_folder::{ModelFolder, REGISTERED_FILE};
use super::pocket::{POCKET, POCKET_RELEASE};
use super::sources;
use crate::Error;
use crate::host::Host;
use obelysk_model::import::TextTokenizer;
use obelysk_model::manifest::write_generation_files;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::registered::Registered;
use serde::{Deserialize, Serialize};
use std::io::{Cursor, Read as _};
use std::path::Path;
use std::sync::LazyLock;

const IDS: &str = include_str!("../../../../configs/known/ids.json");
/// The files that registering computes, as `ID/NAME`. A preset's registrations differ in few
/// bytes, so each is stored as its XOR with the entry that has the preset's name.
const ARCHIVE: &[u8] = include_bytes!("../../../../configs/known/registrations.zip");

/// The end of the name of a preset's twin with fine attention. Its files are those of the preset.
pub const FINE_SUFFIX: &str = "-fine";

/// The id that one release gives a preset.
#[derive(Debug, Deserialize, Serialize)]
#[non_exhaustive]
pub struct KnownModel {
    /// The preset's name.
    pub preset: &'static str,
    /// The release whose recipe gives the id.
    pub release: &'static str,
    /// The published model, pinned to a commit.
    pub source: &'static str,
    /// The id in hexadecimal.
    pub model_id: &'static str,
}

/// Returns all known models.
pub fn all() -> &'static [KnownModel] {
    static ALL: LazyLock<Vec<KnownModel>> =
        LazyLock::new(|| serde_json::from_str(IDS).expect("a test parses the built-in list"));
    &ALL
}

/// Returns the known models with this id. Several releases can give a preset the same one.
pub(super) fn with_id(id: &Digest) -> impl Iterator<Item = &'static KnownModel> + use<> {
    let id = hex::encode(id);
    all().iter().filter(move |known| known.model_id == id)
}

/// Returns the known model with this id, or of this preset unless a registered model or a path has
/// its name. A preset has the id `preferred` if that is one of its own, and otherwise that of the
/// latest recipe.
pub fn find(
    home: &HomeFolder,
    model: &str,
    preferred: Option<Digest>,
) -> Option<&'static KnownModel> {
    // An id comes first, because a prover could give a folder that name.
    if let Some(known) = all().iter().find(|known| known.model_id == model) {
        return Some(known);
    }
    if home.names().iter().any(|name| name == model) || Path::new(model).exists() {
        return None;
    }
    let defaults = all().iter().filter(|known| known.is_current());
    let mut candidates = preferred.iter().flat_map(with_id).chain(defaults);
    candidates.find(|known| known.preset == model)
}

impl KnownModel {
    /// Returns whether a new registration of the preset gets this id.
    pub fn is_current(&self) -> bool {
        match self.preset {
            POCKET => self.release == POCKET_RELEASE,
            _ => self.release == LATEST.release,
        }
    }

    /// Writes the model's public files to the cache unless they are there, and opens them. Without
    /// a network the tokenizer may be missing, so that only token ids can be verified.
    ///
    /// # Errors
    /// The cache cannot be written.
    pub fn open(&self, host: &dyn Host, home: &HomeFolder) -> Result<ModelFolder, Error> {
        // Verdicts name a model after its folder.
        let cache = home.cache().join("known");
        let folder = cache.join(self.model_id).join(self.preset);
        std::fs::create_dir_all(&folder).map_err(|error| Error::Write(folder.clone(), error))?;
        self.unpack(&folder)?;
        let model = ModelFolder::open_any(&folder)?;
        if ModelFiles::of(&model).check().is_err()
            && let Err(error) = self.fetch_text_files(host, home, &model)
        {
            host.note(&format!(
                "the tokenizer of {} is not available: {error}",
                self.preset
            ));
        }
        Ok(model)
    }

    /// Returns the model whose files are shipped: this one, or the one that it is converted from.
    fn shipped(&self) -> &Self {
        let preset = self.preset.strip_suffix(FINE_SUFFIX);
        let is_origin =
            |known: &&Self| Some(known.preset) == preset && known.release == self.release;
        all().iter().find(is_origin).unwrap_or(self)
    }

    /// Returns the shipped fidelity report, which has passed the fidelity gate.
    pub(super) fn fidelity_report(&self) -> Option<serde_json::Value> {
        let mut archive = zip::ZipArchive::new(Cursor::new(ARCHIVE)).ok()?;
        let name = format!("{}/{FIDELITY_FILE}", self.shipped().model_id);
        let file = archive.by_name(&name).ok()?;
        serde_json::from_reader(file).ok()
    }

    /// Writes the shipped files. A cached file that differs is replaced, and so never trusted.
    fn unpack(&self, folder: &Path) -> Result<(), Error> {
        let mut archive =
            zip::ZipArchive::new(Cursor::new(ARCHIVE)).map_err(std::io::Error::other)?;
        let shipped = self.shipped();
        let mut base = Vec::new();
        archive
            .by_name(shipped.preset)
            .map_err(std::io::Error::other)?
            .read_to_end(&mut base)?;
        for index in 0..archive.len() {
            let mut file = archive.by_index(index).map_err(std::io::Error::other)?;
            let entry = file.enclosed_name().unwrap_or_default();
            let Ok(name) = entry.strip_prefix(shipped.model_id) else {
                continue;
            };
            let mut bytes = Vec::new();
            file.read_to_end(&mut bytes)?;
            if name == Path::new(REGISTERED_FILE) {
                bytes
                    .iter_mut()
                    .zip(&base)
                    .for_each(|(byte, base)| *byte ^= base);
                if shipped.model_id != self.model_id {
                    bytes = with_fine_attention(&bytes)?;
                }
            }
            let path = folder.join(name);
            if !std::fs::read(&path).is_ok_and(|found| found == bytes) {
                write_atomic(&path, &bytes)?;
            }
        }
        Ok(())
    }

    /// Takes the tokenizer and chat template from an earlier download, or else from the source.
    fn fetch_text_files(
        &self,
        host: &dyn Host,
        home: &HomeFolder,
        model: &ModelFolder,
    ) -> Result<(), Error> {
        if let Ok(source) = sources::parse_source(self.shipped().preset)
            && copy_text_files(&sources::cache_folder(home, &source), model).is_ok()
        {
            return Ok(());
        }
        match sources::fetch_without_weights(host, self.source) {
            Some(folder) => copy_text_files(folder.path(), model),
            // This also reads the built-in model and the hub's offline cache, and explains failures.
            None => copy_text_files(&sources::local_folder(host, home, self.source)?, model),
        }
    }
}

/// Converts a shipped registration, whose roots and parameters stay as they are.
fn with_fine_attention(registration: &[u8]) -> Result<Vec<u8>, Error> {
    let mut model = Registered::read(registration).map_err(std::io::Error::other)?;
    if let Descriptor::Int16(decoder) = &mut model.descriptor {
        decoder.set_fine_attention(true);
    }
    Ok(model.write())
}

/// Stores the text files of `source` as registering does, if the model id covers them. Fails unless
/// the model then has all its files.
fn copy_text_files(source: &Path, model: &ModelFolder) -> Result<(), Error> {
    let staging = tempfile::tempdir()?;
    write_generation_files(source, staging.path(), &TextTokenizer::published(source)?)?;
    let files = ModelFiles::of(model);
    let listing = files.listing()?;
    for name in std::iter::once(TOKENIZER_FILE).chain(GENERATION_FILES) {
        if let Ok(bytes) = std::fs::read(staging.path().join(name))
            && listing.digest(name) == Some(blake3::hash(&bytes).to_hex().as_str())
        {
            write_atomic(&model.path.join(name), &bytes)?;
        }
    }
    Ok(files.check()?)
}
