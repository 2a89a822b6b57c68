//! Lists the defaults of each release, and selects those of a home folder. They decide wherever
//! releases gave different results for one input, and neither result was wrong.

use super::home::write_atomic;
use crate::Error;
#[cfg(feature = "prover")]
use crate::earlier_formats::recipes;
#[cfg(feature = "prover")]
use crate::register::{Format, Recipe, Trees};
use serde::{Deserialize, Serialize};
use std::path::Path;

/// Environment variable that names the release whose defaults apply.
pub const VARIABLE: &str = "OBELYSK_DEFAULTS";
/// File in a home folder that names the release whose defaults the folder began with.
const RECORD_FILE: &str = "defaults.json";
const RECORD_FORMAT: u32 = 1;

/// The defaults of one release.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Defaults {
    /// The first release that had them, as files and JSON name it. Messages use [`version_of`].
    pub release: &'static str,
    /// The defaults that determine a model's id.
    #[cfg(feature = "prover")]
    pub recipe: Recipe,
    /// Whether low fidelity stops a registration.
    pub refuses_low_fidelity: bool,
    /// Whether `serve` puts a newline between the text parts of a message.
    pub separates_text_parts: bool,
    /// Whether `serve` moves a model's reasoning from `content` to fields of its own.
    pub separates_reasoning: bool,
    /// Whether a payment of `all` leaves digits and dust that could identify the payer.
    pub rounds_payments: bool,
    /// The later release that kept the ids of `release`, unless that misread a model.
    pub(super) revision: Option<&'static str>,
    /// Whether `serve` gives an answer without a limit its whole default length, instead of counting
    /// a short prompt towards it.
    pub has_full_default_answers: bool,
    /// Whether registration obeys suppressed tokens, the tokenizer's end token and
    /// `chat_template.json`. This changes the id of a model that has any of them, and no other.
    pub obeys_generation_settings: bool,
}

/// Every release that changed the recipe, oldest first. Never edit an entry: append one.
pub const RELEASES: &[Defaults] = &[
    Defaults {
        release: "4107a5c",
        #[cfg(feature = "prover")]
        recipe: recipes::SEPARATE_TREES,
        refuses_low_fidelity: false,
        separates_text_parts: false,
        separates_reasoning: false,
        rounds_payments: false,
        revision: None,
        has_full_default_answers: false,
        obeys_generation_settings: false,
    },
    Defaults {
        release: "7ca264fa",
        #[cfg(feature = "prover")]
        recipe: recipes::JOINT_TREES,
        refuses_low_fidelity: true,
        separates_text_parts: true,
        separates_reasoning: false,
        rounds_payments: true,
        revision: None,
        has_full_default_answers: false,
        obeys_generation_settings: false,
    },
    Defaults {
        release: "0.2.0",
        #[cfg(feature = "prover")]
        recipe: Recipe {
            format: Format::V3,
            trees: Trees::Groups,
            hidden_trees: Trees::Groups,
            basis: None,
            precision: None,
            test_text: None,
            slices_large_layers: true,
        },
        refuses_low_fidelity: true,
        separates_text_parts: true,
        separates_reasoning: true,
        rounds_payments: true,
        revision: None,
        has_full_default_answers: false,
        obeys_generation_settings: false,
    },
];

/// The releases that changed other defaults, oldest first. Known ids and earlier programs still find
/// their recipe under `release`.
const REVISIONS: &[Defaults] = &[Defaults {
    revision: Some("0.2.2"),
    has_full_default_answers: true,
    obeys_generation_settings: true,
    ..RELEASES[2]
}];

/// Returns the defaults of each recipe, in the order in which an id is looked for. The last gives
/// other ids than those of its `release` only to models that were misread before it.
#[cfg(feature = "prover")]
pub(crate) fn recipes() -> impl Iterator<Item = &'static Defaults> {
    RELEASES.iter().rev().chain(&REVISIONS[..1])
}

/// Version numbers that are not in [`RELEASES`] or [`REVISIONS`], each with the entry whose defaults it has. The
/// releases before 0.2.0 all called themselves 0.1.0, so files name them by their commits.
const VERSIONS: [(&str, &str); 3] = [
    ("0.1.1", "4107a5c"),
    ("0.1.2", "7ca264fa"),
    ("0.2.1", "0.2.0"),
];

/// Returns the version number of a [`Defaults::release`], which may be a commit.
pub fn version_of(release: &str) -> &str {
    let is_commit = !release.contains('.');
    VERSIONS
        .iter()
        .find(|(_, entry)| is_commit && *entry == release)
        .map_or(release, |(version, _)| version)
}

/// The defaults of a new home folder.
pub const LATEST: Defaults = REVISIONS[REVISIONS.len() - 1];
/// The defaults of the last release that wrote no record.
const UNRECORDED: Defaults = RELEASES[1];

#[derive(Deserialize, Serialize)]
struct Record {
    format: u32,
    release: String,
    /// Releases before 0.2.2 skip this key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    revision: Option<String>,
}

impl Default for Defaults {
    fn default() -> Self {
        LATEST
    }
}

impl Defaults {
    /// Returns the defaults that the environment names, or else those of the folder `home`.
    pub(super) fn select(home: &Path, is_new: bool) -> Result<Self, Error> {
        if let Some(release) = std::env::var_os(VARIABLE).filter(|value| !value.is_empty()) {
            return Self::named(release.to_string_lossy().trim())
                .ok_or_else(|| Error::UnknownDefaults(format!("`{}`", release.display())));
        }
        let path = home.join(RECORD_FILE);
        if !path.is_file() {
            return Ok(if is_new { LATEST } else { UNRECORDED });
        }
        let bytes = std::fs::read(&path).map_err(|error| Error::Read(path.clone(), error))?;
        serde_json::from_slice::<Record>(&bytes)
            .ok()
            .filter(|record| record.format == RECORD_FORMAT)
            .and_then(|record| {
                let revision = record.revision.as_deref().and_then(Self::named);
                revision.or_else(|| Self::named(&record.release))
            })
            .ok_or_else(|| Error::UnknownDefaults(path.display().to_string()))
    }

    /// Returns the name under which [`Self::named`] finds these defaults.
    pub(crate) fn name(&self) -> &'static str {
        self.revision.unwrap_or(self.release)
    }

    pub(super) fn named(release: &str) -> Option<Self> {
        let release = VERSIONS
            .iter()
            .find(|(version, _)| *version == release)
            .map_or(release, |(_, entry)| entry);
        let mut all = RELEASES.iter().chain(REVISIONS).copied();
        all.find(|known| known.name() == release)
    }

    /// Records these defaults in the folder `home`, unless it has a record.
    ///
    /// # Errors
    /// The file cannot be written.
    pub(super) fn record(self, home: &Path) -> Result<(), Error> {
        let path = home.join(RECORD_FILE);
        if path.exists() {
            return Ok(());
        }
        let record = Record {
            format: RECORD_FORMAT,
            release: self.release.to_owned(),
            revision: self.revision.map(str::to_owned),
        };
        write_atomic(&path, &serde_json::to_vec(&record)?)
    }
}

/// Lists the values of [`VARIABLE`], for messages.
pub(crate) fn release_names() -> String {
    let names: Vec<_> = RELEASES
        .iter()
        .chain(REVISIONS)
        .map(|known| known.revision.unwrap_or(version_of(known.release)))
        .collect();
    names.join(" or ")
}
