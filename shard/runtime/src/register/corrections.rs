//! Decides whether a registration obeys three settings of generation: suppressed tokens, the
//! tokenizer's end token, and `chat_template.json`. A model with any of them has two ids. A stored
//! proof may name the uncorrected one, so that must stay reproducible.

use super::{Attention, Basis, Precision, RegisterOptions, is_integer_model};
use crate::host::Host;
use crate::models::defaults::Defaults;
use crate::models::home::{HomeFolder, name_of};
use crate::models::model_files::ModelFiles;
use crate::models::model_folder::ModelFolder;
use crate::models::{known, sources};
use obelysk_model::fetch::Source;
use obelysk_model::import::generation::suppressed_tokens;
use obelysk_model::import::{ModelConfig, TextTokenizer, is_new_family, read_config};
use std::path::{Path, PathBuf};

/// The finding of `model check`, and the first part of a note, about a registration without them.
pub(super) const UNCORRECTED: &str = "the registration lacks the source's \
    suppressed tokens, its tokenizer's end token or the template of chat_template.json";

/// The corrections that a float decoder needs.
pub(super) struct Corrections {
    has_suppressed_tokens: bool,
    /// The names and digests of the files that are stored differently.
    files: Vec<(&'static str, String)>,
}

impl Corrections {
    /// Returns `None` if all releases read `source` alike, or if no earlier one accepted it.
    pub(super) fn of(source: &Path) -> Option<Self> {
        let ModelConfig::Decoder(config) = read_config(source).ok()? else {
            return None;
        };
        if is_integer_model(source) || is_new_family(source) {
            return None;
        }
        let suppressed = suppressed_tokens(source, config.vocab);
        let has_suppressed_tokens = !suppressed.is_ok_and(|ids| ids.is_empty());
        let tokenizer = TextTokenizer::published(source).ok()?;
        let mut files = Vec::new();
        if let Some(earlier) = tokenizer.uncorrected() {
            let is_new = |file: &(&str, &[u8])| earlier.rewritten_files().all(|it| it != *file);
            let changed = tokenizer.rewritten_files().filter(|file| is_new(file));
            files.extend(changed.map(|(name, bytes)| (name, blake3::hash(bytes).to_string())));
        }
        (has_suppressed_tokens || !files.is_empty()).then_some(Self {
            has_suppressed_tokens,
            files,
        })
    }

    /// Returns whether a registration of the source was made without them. A wrong guess confirms
    /// nothing false, because the caller compares what it recomputes.
    pub(super) fn are_missing_from(&self, model: &ModelFolder) -> bool {
        let int16 = model.registered.descriptor.int16();
        let can_suppress = int16.filter(|model| model.has_one_witness());
        if let Some(model) = can_suppress.filter(|_| self.has_suppressed_tokens) {
            return model.suppressed_tokens().is_empty();
        }
        let Ok(listing) = ModelFiles::of(model).listing() else {
            return false;
        };
        (self.files.iter()).any(|(name, digest)| listing.digest(name) != Some(digest))
    }
}

/// Returns whether `source` is registered without its corrections, and says so if it is. A name keeps
/// what its `existing` registration has, and otherwise the defaults decide.
pub(super) fn omits_corrections(
    host: &dyn Host,
    source: &Path,
    existing: Option<&ModelFolder>,
    defaults: Defaults,
) -> bool {
    if existing.is_none() && defaults.obeys_generation_settings {
        return false;
    }
    let omits = Corrections::of(source)
        .is_some_and(|corrections| existing.is_none_or(|it| corrections.are_missing_from(it)));
    if omits && existing.is_some() {
        host.note(&format!(
            "{UNCORRECTED}. To obey them, which changes the model id, register it with --replace"
        ));
    }
    omits
}

/// Says what a registration lacks and how to mend it, if its source is at hand and shows that it was
/// misread. `given` is the name, preset or `hf:` name by which the user chose it.
pub fn misreading(home: &HomeFolder, given: &str, model: &ModelFolder) -> Option<String> {
    let source = home.source_of(model);
    let source = source.or_else(|| sources::default_name(given).map(|_| given.to_owned()))?;
    let corrections = Corrections::of(&local_folder(home, &source)?)?;
    corrections.are_missing_from(model).then(|| {
        format!(
            "{UNCORRECTED}. To mend that, which changes the model id, run: obelysk model register \
             {source} --name {} --replace",
            name_of(model)
        )
    })
}

/// Returns the files of a folder, preset or `hf:` name, if they are on this machine.
fn local_folder(home: &HomeFolder, source: &str) -> Option<PathBuf> {
    let folder = match sources::parse_source(source).ok()? {
        Source::Folder(folder) => folder,
        remote => sources::cache_folder(home, &remote),
    };
    folder.is_dir().then_some(folder)
}

/// Returns whether a folder, preset or `hf:` name needs corrections, if its files are on this machine.
pub(crate) fn was_misread(home: &HomeFolder, source: &str) -> Option<bool> {
    // Every recipe reads the models with known ids alike.
    let is_known = known::all().iter().any(|known| known.preset == source);
    if is_known && !Path::new(source).exists() {
        return Some(false);
    }
    Some(Corrections::of(&local_folder(home, source)?).is_some())
}

/// Like [`was_misread`], but a source that is not at hand may have been.
pub(crate) fn may_have_been_misread(home: &HomeFolder, source: &str) -> bool {
    was_misread(home, source).unwrap_or(true)
}

impl RegisterOptions {
    /// Chooses the basis, precision and attention of an int16 decoder.
    pub(crate) fn quantising_like(self, model: &ModelFolder) -> Self {
        let descriptor = &model.registered.descriptor;
        if descriptor.int16().is_none() {
            return self;
        }
        self.basis(Basis::of(model))
            .precision(Precision::of(descriptor))
            .attention(Attention::of(descriptor))
    }
}
