//! Finds the registration that another release gives a model that the user registered, when the
//! caller has pinned that registration's id. It is computed in the cache, from the model's own
//! weights or from the source that it was registered from.

use crate::Error;
use crate::cluster::remote::has_weights;
use crate::host::Host;
use crate::models::defaults::{Defaults, recipes, version_of};
use crate::models::home::HomeFolder;
use crate::models::local_source::LocalSource;
use crate::models::model_folder::ModelFolder;
use crate::models::reproduce::{Reproduced, Target};
use crate::models::{known, sources};
use crate::register::corrections::was_misread;
use crate::register::{self, Format, RegisterOptions, Security, Suite, Trees, Weights};
use std::path::Path;

/// The weights from which a registration is computed again.
enum Origin {
    /// The model's own integer weights, which only get other trees.
    Weights,
    /// The source that this home folder registered, which is quantised again.
    Source(String),
}

/// Returns the registration of the name or folder `model` that matches `pinned`, if another
/// release's recipe gives it. A failure is only noted, so that a proof is rejected as it would be
/// without this search.
///
/// # Soundness
/// The id must come from the caller, never from a proof or a coordinator.
pub(crate) fn find(
    host: &dyn Host,
    home: &HomeFolder,
    model: &str,
    pinned: Target,
) -> Option<Reproduced> {
    if sources::is_shadowed_by_path(home, model) || known::find(home, model, None).is_some() {
        return None;
    }
    let base = home.open(model).ok()?;
    // Hidden weights are masked at random, so no recipe gives an id twice.
    if pinned.matches(&base) || base.registered.has_hidden_weights() {
        return None;
    }
    let is_local = home.model(model).is_ok_and(|folder| folder == base.path);
    let source = home.source_of(&base).filter(|_| is_local);
    let search = Search {
        host,
        home,
        name: hex::encode([&base.id[..16], &pinned.id[..16]].concat()),
        is_local,
        was_misread: (source.as_deref()).is_some_and(|it| was_misread(home, it) == Some(true)),
        source,
        suite: [Suite::Blake2s, Suite::Poseidon252]
            .into_iter()
            .find(|suite| suite.id() == base.registered.suite())?,
        base,
        pinned,
    };
    let candidates = || {
        let releases = recipes().filter(|it| search.was_misread || !it.obeys_generation_settings);
        releases.filter(|defaults| pinned.trees.is_none_or(|t| t == search.trees(defaults)))
    };
    let found_by = |defaults: &Defaults, model| Reproduced {
        model,
        release: Some(defaults.name()),
    };
    candidates()
        .find_map(|defaults| Some(found_by(defaults, search.cached(defaults)?)))
        .or_else(|| {
            candidates()
                .find_map(|defaults| Some(found_by(defaults, search.compute(model, defaults)?)))
        })
}

struct Search<'a> {
    host: &'a dyn Host,
    home: &'a HomeFolder,
    /// The model that the caller named.
    base: ModelFolder,
    /// Whether it is in the home folder. Any other folder may have come from the prover.
    is_local: bool,
    /// The source from which it was registered here, if that was recorded.
    source: Option<String>,
    /// Whether releases before 0.2.2 misread that source's settings of generation.
    was_misread: bool,
    suite: Suite,
    pinned: Target,
    /// The result's name in the cache.
    name: String,
}

impl Search<'_> {
    fn trees(&self, defaults: &Defaults) -> Trees {
        defaults.recipe.trees_for(self.suite, false)
    }

    fn cached(&self, defaults: &Defaults) -> Option<ModelFolder> {
        let folder = self.home.recipe_cache(defaults).model(&self.name).ok()?;
        let model = ModelFolder::open_any(&folder).ok()?;
        self.pinned.matches(&model).then_some(model)
    }

    /// Tries the weights and then the source, as far as they could give another id than `base` has.
    fn compute(&self, label: &str, defaults: &Defaults) -> Option<ModelFolder> {
        let release = version_of(defaults.name());
        let descriptor = &self.base.registered.descriptor;
        let has_other_trees = self.trees(defaults) != Trees::of(&self.base.registered);
        let has_later_format = defaults.recipe.format == Format::V2
            && descriptor.int16().is_some()
            && Format::of(descriptor) != Format::V2;
        let converts = has_other_trees && !has_later_format && has_weights(&self.base);
        let quantises_alike =
            defaults.recipe.format == self.home.defaults().recipe.format && !self.was_misread;
        let source = self.source.clone();
        if has_later_format && source.is_none() {
            self.host.note(&format!(
                "if the id is that of release {release}, register the source of `{label}` again \
                 with --replace, and then verify again"
            ));
        }
        let source = source.filter(|_| !quantises_alike).map(Origin::Source);
        let mut origins = converts
            .then_some(Origin::Weights)
            .into_iter()
            .chain(source);
        origins.find_map(|origin| {
            self.host.note(&format!(
                "`{label}` has another id than the pinned one: registering it in the cache with \
                 the recipe of release {release}"
            ));
            self.register(defaults, &origin).unwrap_or_else(|error| {
                let note = format!("the recipe of release {release} is not used: {error}");
                self.host.note(&note);
                None
            })
        })
    }

    /// Registers with the choices that the user made for `base`, and keeps the result only if it has
    /// the pinned id.
    fn register(&self, defaults: &Defaults, origin: &Origin) -> Result<Option<ModelFolder>, Error> {
        let registered = &self.base.registered;
        let options = RegisterOptions::default()
            .replace(true)
            .suite(self.suite)
            .trees(self.trees(defaults))
            .security(Security::of(registered))
            // The caller chose this id, whatever its fidelity.
            .accept_low_fidelity(true);
        let cache = self.home.recipe_cache(defaults);
        let run = |source: &Path, options| {
            register::register(self.host, &cache, source, &self.name, &options)
        };
        let model = match origin {
            Origin::Weights => run(&self.base.path, options)?,
            Origin::Source(source) => {
                let int8 = Weights::of(&registered.descriptor).filter(|&w| w == Weights::Int8);
                let source = LocalSource::open(self.host, self.home, source)?;
                let mut options = options.weights(int8);
                // Recipes of one `release` differ in nothing else, so the user's choices still apply.
                if self.was_misread && self.trees(defaults) == Trees::of(registered) {
                    options = options.quantising_like(&self.base);
                }
                run(source.folder(), options)?
            }
        };
        if !self.pinned.matches(&model) {
            std::fs::remove_dir_all(&model.path)?;
            return Ok(None);
        }
        if self.is_local && self.home.is_source_checked(&self.base) {
            self.home.record_checked(&model)?;
        } else {
            self.home.record_checked_without_source(&model)?;
        }
        Ok(Some(model))
    }
}
