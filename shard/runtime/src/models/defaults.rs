//! Lists the recipe of each release. New registrations use the latest. The others only find the
//! registration that a stored proof names.

#[cfg(feature = "prover")]
use crate::register::{Format, Recipe, Trees};
#[cfg(feature = "prover")]
use crate::stored::recipes;

/// The defaults of one release.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Defaults {
    /// The first release that had them, as files and JSON name it. Messages use [`version_of`].
    pub release: &'static str,
    /// The defaults that determine a model's id.
    #[cfg(feature = "prover")]
    pub recipe: Recipe,
    /// The version of the correction, if these defaults correct those of `release`.
    pub(super) revision: Option<&'static str>,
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
        revision: None,
        obeys_generation_settings: false,
    },
    Defaults {
        release: "7ca264fa",
        #[cfg(feature = "prover")]
        recipe: recipes::JOINT_TREES,
        revision: None,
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
        revision: None,
        obeys_generation_settings: false,
    },
];

/// The releases that corrected a recipe, oldest first. Known ids still name it by `release`.
const REVISIONS: &[Defaults] = &[Defaults {
    revision: Some("0.2.2"),
    obeys_generation_settings: true,
    ..RELEASES[2]
}];

/// Returns the defaults of each recipe, in the order in which an id is looked for. The last gives
/// other ids than those of its `release` only to models that were misread before it.
#[cfg(feature = "prover")]
pub(crate) fn recipes() -> impl Iterator<Item = &'static Defaults> {
    RELEASES.iter().rev().chain(&REVISIONS[..1])
}

/// Returns the version number of a [`Defaults::release`]. Stored files name two releases by their commits.
pub fn version_of(release: &str) -> &str {
    match release {
        "4107a5c" => "0.1.1",
        "7ca264fa" => "0.1.2",
        version => version,
    }
}

/// The defaults of every new registration.
pub const LATEST: Defaults = REVISIONS[REVISIONS.len() - 1];

impl Default for Defaults {
    fn default() -> Self {
        LATEST
    }
}

impl Defaults {
    /// Returns the name under which [`Self::named`] finds these defaults.
    pub fn name(&self) -> &'static str {
        self.revision.unwrap_or(self.release)
    }

    /// Returns the defaults with this [name](Self::name).
    pub fn named(release: &str) -> Option<Self> {
        let mut all = RELEASES.iter().chain(REVISIONS).copied();
        all.find(|known| known.name() == release)
    }
}
