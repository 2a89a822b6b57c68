//! Finds the registration that some release gives a published model: among the known ones, or by
//! registering the published weights with that release's recipe.
//!
//! The wanted id may come from a proof or a coordinator. It only selects among registrations that
//! are shipped or computed here, and never changes what a name stands for in the home folder.

use super::defaults::{Defaults, recipes, version_of};
use super::home::HomeFolder;
use super::known::KnownModel;
use super::local_source::LocalSource;
use super::model_folder::ModelFolder;
use super::pocket::{POCKET, POCKET_INT16};
use super::{known, resolve, sources};
use crate::Error;
use crate::NodeSuite;
use crate::error::RegistrationError;
use crate::host::Host;
use crate::register::corrections::may_have_been_misread;
use crate::register::{
    Recipe, RegisterOptions, Trees, Weights, open_encoder, register_with_encoder,
};
use crate::stored::folders;
use obelysk_protocol::transcript::{Digest, HashSuite as _};
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::continued::LinkHeader;
use obelysk_protocol::verifier::proof::Header;
use std::path::Path;

/// The registration that is looked for.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// Its model id.
    pub id: Digest,
    /// Its trees, if they are known. This rules out recipes without running them.
    pub trees: Option<Trees>,
}

impl Target {
    fn may_come_from(self, recipe: Recipe) -> bool {
        self.trees.is_none_or(|trees| trees == recipe.trees)
    }

    /// Returns whether this is the model's registration, or its form that predates sampling.
    pub fn matches(self, model: &ModelFolder) -> bool {
        model.id == self.id
            || model
                .registered
                .former()
                .is_some_and(|former| former.id() == self.id)
    }
}

/// The handling of a failure to register with another release's recipe, such as a failed download.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnFailure {
    /// Returns the error, because the caller asked for this id.
    Fail,
    /// Notes it and goes on, because a proof or a coordinator chose the id. A prover must not be
    /// able to turn a rejection into an error.
    Skip,
}

/// A registration of a published model that has the wanted id.
#[non_exhaustive]
pub struct Reproduced {
    /// The registration. It has its weights, unless [`for_proof`] found a known one.
    pub model: ModelFolder,
    /// The release whose recipe gave it, unless it is the one that the name stands for here.
    pub release: Option<&'static str>,
}

/// Returns the registration of the preset or `hf:` name `model` to which a proof refers, if a
/// recipe gives it. A folder, or a name that the user registered, stands for its own registration
/// alone, unless the caller has pinned the proof's id.
///
/// # Errors
/// The model cannot be downloaded or registered with the home folder's own recipe.
///
/// # Soundness
/// Recipes give slightly different integer models. Without `pinned_id` the prover chooses among
/// them, so the caller must warn if [`Reproduced::release`] is set.
pub fn for_proof(
    host: &dyn Host,
    home: &HomeFolder,
    model: &str,
    proof: &[u8],
    pinned_id: Option<Digest>,
) -> Result<Option<Reproduced>, Error> {
    let first_link = |_| LinkHeader::read(&mut Reader::new(proof)).map(|link| link.header);
    let Ok(header) = Header::read(&mut Reader::new(proof)).or_else(first_link) else {
        return Ok(None);
    };
    let target = Target::of_proof(&header);
    if pinned_id.is_some_and(|id| id != target.id) {
        return Ok(None);
    }
    let Some(name) = published_name(model) else {
        return Ok(pinned_id.and_then(|_| folders::find(host, home, model, target)));
    };
    if header.suite != NodeSuite::ID {
        return Ok(None);
    }
    let mut registered = open_registered(home, &name)?;
    if let Some(model) = registered.take_if(|model| target.matches(model)) {
        return Ok(Some(Reproduced {
            model,
            release: None,
        }));
    }
    if pinned_id.is_none()
        && let Some(registered) = &registered
        && home.first_use_release(registered).is_none()
    {
        host.note(&format!(
            "`{name}` is registered here with another id than the proof's; if you expect another \
             release's registration of it, pass that id as --model-id"
        ));
        return Ok(None);
    }
    let is_default = |known: &KnownModel| match model {
        // Both forms of the demo's model with layer groups are in use, so neither is warned of.
        POCKET => known.is_current() || known.release == home.defaults().release,
        _ => registered.is_none() && known.is_current(),
    };
    let known = known::with_id(&target.id)
        .filter(|known| known.preset == model)
        .max_by_key(|known| is_default(known));
    if let Some(known) = known {
        let release = (!is_default(known)).then_some(known.release);
        return Ok(match known.open(host, home) {
            Ok(model) => Some(Reproduced { model, release }),
            // The proof chose this id, so it must not turn a rejection into an error.
            Err(error) => {
                host.note(&format!(
                    "the registration of release {} is not used: {error}",
                    version_of(known.release)
                ));
                None
            }
        });
    }
    let twin = format!("{model}{}", known::FINE_SUFFIX);
    if known::with_id(&target.id).any(|known| known.preset == twin) {
        host.note(&format!(
            "the proof is of `{twin}`, which is `{model}` with fine attention: name that model to \
             verify it"
        ));
        return Ok(None);
    }
    if known::find(home, model, None).is_some() {
        host.note(&format!(
            "the proof has no known id of `{model}`, so it is compared with the published weights; \
             to reject it at once, give a --model-id from `obelysk model list`"
        ));
    }
    find(
        host,
        home,
        model,
        target,
        RegisterOptions::default(),
        OnFailure::Skip,
    )
}

/// Returns the registration of the preset or `hf:` name `model` that matches `target`, if a recipe
/// gives it. With [`OnFailure::Fail`], `model` can also be a folder or a registered name. `options`
/// should only select a device.
pub fn find(
    host: &dyn Host,
    home: &HomeFolder,
    model: &str,
    target: Target,
    options: RegisterOptions,
    on_failure: OnFailure,
) -> Result<Option<Reproduced>, Error> {
    let Some(name) = published_name(model) else {
        return Ok(match on_failure {
            OnFailure::Fail => folders::find(host, home, model, target),
            OnFailure::Skip => None,
        });
    };
    let int8_recipe = int8_pocket_recipe(model, target);
    let may_be_current = int8_recipe.is_none() && target.may_come_from(home.defaults().recipe);
    let mut named = open_registered(home, &name)?;
    if named.is_none() && may_be_current {
        named = Some(resolve::open_with(host, home, model, options)?);
    }
    if let Some(model) = named.take_if(|named| target.matches(named)) {
        return Ok(Some(Reproduced {
            model,
            release: None,
        }));
    }
    if model == POCKET {
        // All ids of its int8 form are known, so one registration decides.
        let has_int8_weights = |named: ModelFolder| named.registered.descriptor.int16().is_none();
        let (name, defaults, options) = match int8_recipe {
            Some(defaults) => (POCKET, defaults, options.weights(Weights::Int8)),
            None if may_be_current && named.is_some_and(has_int8_weights) => {
                (POCKET_INT16, home.defaults(), options)
            }
            None => return Ok(None),
        };
        return match register_cached(host, home, model, name, &defaults, options) {
            Ok(model) => Ok(target.matches(&model).then(|| Reproduced {
                model,
                release: int8_recipe.map(|defaults| defaults.name()),
            })),
            Err(error) if on_failure == OnFailure::Skip => {
                host.note(&format!("`{POCKET}` cannot be registered again: {error}"));
                Ok(None)
            }
            Err(error) => Err(error),
        };
    }
    let first_use = named.and_then(|named| home.first_use_release(&named));
    let mut tried = Vec::from_iter(first_use.as_deref().and_then(Defaults::named));
    for defaults in recipes().filter(|defaults| target.may_come_from(defaults.recipe)) {
        let gives_same_id = |other: &Defaults| {
            other.release == defaults.release
                && (other.obeys_generation_settings == defaults.obeys_generation_settings
                    || !may_have_been_misread(home, model))
        };
        if tried.iter().any(gives_same_id) {
            continue;
        }
        tried.push(*defaults);
        let release = defaults.name();
        match register_cached(host, home, model, &name, defaults, options) {
            Ok(model) if target.matches(&model) => {
                return Ok(Some(Reproduced {
                    model,
                    release: Some(release),
                }));
            }
            Ok(_) => {}
            Err(error) if on_failure == OnFailure::Skip || is_unsuitable(&error) => {
                host.note(&format!(
                    "the recipe of release {} is not used: {error}",
                    version_of(release)
                ));
            }
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Returns the recipe that gives the built-in model the wanted id with int8 weights, if one does.
fn int8_pocket_recipe(model: &str, target: Target) -> Option<Defaults> {
    known::with_id(&target.id)
        .filter(|known| model == POCKET && known.preset == POCKET && !known.is_current())
        .find_map(|known| Defaults::named(known.release))
}

/// Returns whether an error means that the recipe does not suit the model.
fn is_unsuitable(error: &Error) -> bool {
    matches!(
        error,
        Error::Quantise(_)
            | Error::Registration(
                RegistrationError::LowFidelity(_) | RegistrationError::FeatureInFormat2(_)
            )
    )
}

/// Returns the name under which `model` is registered, if it is a preset or an `hf:` name and not
/// also a local path.
fn published_name(model: &str) -> Option<String> {
    sources::default_name(model).filter(|_| !Path::new(model).exists())
}

fn open_registered(home: &HomeFolder, name: &str) -> Result<Option<ModelFolder>, Error> {
    let is_registered = home.names().iter().any(|known| known == name);
    is_registered.then(|| home.open(name)).transpose()
}

/// Registers a published model in the cache with the recipe of `defaults`, unless it is there.
fn register_cached(
    host: &dyn Host,
    home: &HomeFolder,
    model: &str,
    name: &str,
    defaults: &Defaults,
    options: RegisterOptions,
) -> Result<ModelFolder, Error> {
    let cache = home.recipe_cache(defaults);
    if let Some(cached) = open_registered(&cache, name)? {
        return Ok(cached);
    }
    host.note(&format!(
        "registering {name} with the recipe of release {} (first use only)",
        version_of(defaults.name())
    ));
    let encoder = open_encoder(host, home, &options)?;
    let source = LocalSource::open(host, home, model)?;
    let registered =
        register_with_encoder(host, &encoder, &cache, source.folder(), name, &options)?;
    home.record_checked(&registered)?;
    Ok(registered)
}
