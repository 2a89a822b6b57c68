//! Names the sources of published models, and downloads them.

use super::home::HomeFolder;
use super::pocket::{self, POCKET};
use crate::Error;
use crate::host::Host;
use obelysk_model::fetch::remote::Origin;
use obelysk_model::fetch::{Hub, Progress, Record, Source, fetch};
use obelysk_model::preset::{self, Preset};
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// Name under which MiniLM is registered.
pub const MINILM_NAME: &str = "minilm";
/// MiniLM on Hugging Face, pinned to a commit so that every machine gets the same files.
pub const MINILM_SOURCE: &str =
    "hf:sentence-transformers/all-MiniLM-L6-v2@1110a243fdf4706b3f48f1d95db1a4f5529b4d41";
/// Maximum length of a name that is derived from a repository. `obelysk run` appends a suffix.
const MAX_DERIVED_NAME_LEN: usize = 56;
/// Minimum Jaro-Winkler similarity at which a name is suggested.
const MIN_SIMILARITY: f64 = 0.8;

/// Returns whether a local path has a built-in or `hf:` name, and would be opened in its place.
pub fn is_shadowed_by_path(home: &HomeFolder, model: &str) -> bool {
    default_name(model).is_some()
        && !home.names().iter().any(|name| name == model)
        && Path::new(model).exists()
}

/// Returns the name under which a built-in model or an `hf:` source is registered by default.
pub fn default_name(source: &str) -> Option<String> {
    if builtin_names().iter().any(|name| name == source) {
        return Some(source.to_owned());
    }
    let Ok(Source::Hub {
        repository,
        revision,
    }) = Source::parse(source)
    else {
        return None;
    };
    // Never a preset's name: the user may have registered another model under it.
    let name = repository.replace('/', "--");
    if revision.is_none()
        && name.len() <= MAX_DERIVED_NAME_LEN
        && name.matches("--").count() == 1
        && !name.contains("---")
    {
        return Some(name);
    }
    // A digest keeps two sources from sharing a name when the name alone cannot identify them.
    let digest = hex::encode(&blake3::hash(source.as_bytes()).as_bytes()[..8]);
    let prefix: String = name
        .chars()
        .take(MAX_DERIVED_NAME_LEN - digest.len() - 1)
        .collect();
    Some(format!("{prefix}-{digest}"))
}

/// Returns the names of the models that need no source: `pocket`, `minilm` and the presets.
pub(crate) fn builtin_names() -> Vec<String> {
    let presets = preset::all()
        .unwrap_or_default()
        .into_iter()
        .map(|preset| preset.name);
    [POCKET, MINILM_NAME]
        .map(str::to_owned)
        .into_iter()
        .chain(presets)
        .collect()
}

/// Returns the error for a name that is neither registered nor a path.
pub(super) fn unknown_model(name: &str, registered: Vec<String>) -> Error {
    if default_name(name).is_some() {
        return Error::NotRegistered(name.to_owned());
    }
    if let Some(Err(error)) = name.starts_with("hf:").then(|| Source::parse(name)) {
        return error.into();
    }
    let lowercase = name.to_lowercase();
    let suggestion = builtin_names()
        .into_iter()
        .chain(registered.iter().cloned())
        .map(|known| {
            (
                strsim::jaro_winkler(&lowercase, &known.to_lowercase()),
                known,
            )
        })
        .filter(|(similarity, _)| *similarity >= MIN_SIMILARITY)
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .map(|(_, known)| known);
    Error::UnknownModel {
        name: name.to_owned(),
        suggestion,
        registered,
    }
}

/// Returns the built-in preset with this name, unless a local path of the same name exists and
/// takes precedence.
pub fn find_preset(name: &str) -> Option<Preset> {
    preset::named(name)
        .ok()
        .filter(|_| !Path::new(name).exists())
}

/// Returns the published location of a preset.
pub fn preset_source(preset: &Preset) -> Source {
    Source::Hub {
        repository: preset.repository.clone(),
        revision: Some(preset.revision.clone()).filter(|revision| revision != "main"),
    }
}

/// Parses a source, which may also be a preset's name or `minilm`.
pub fn parse_source(text: &str) -> Result<Source, Error> {
    Ok(match find_preset(text) {
        Some(preset) => preset_source(&preset),
        None if text == MINILM_NAME && !Path::new(text).exists() => Source::parse(MINILM_SOURCE)?,
        None => Source::parse(text)?,
    })
}

/// Returns a local folder with the source's files: the source itself if it is a folder, and
/// otherwise a cached copy.
pub(crate) fn local_folder(
    host: &dyn Host,
    home: &HomeFolder,
    source: &str,
) -> Result<PathBuf, Error> {
    if source == POCKET && !Path::new(source).exists() {
        return pocket::folder(home);
    }
    let source = parse_source(source)?;
    if let Source::Folder(folder) = source {
        return Ok(folder);
    }
    let dest = cache_folder(home, &source);
    if !dest.exists() {
        fetch_into(host, &source, &dest)?;
    }
    Ok(dest)
}

/// Downloads a hub model's configuration and tokenizer into a temporary folder. Returns `None` for
/// any other source, and after a failure, which a whole download explains or overcomes.
pub(crate) fn fetch_without_weights(host: &dyn Host, source: &str) -> Option<TempDir> {
    let Ok(Source::Hub {
        repository,
        revision,
    }) = parse_source(source)
    else {
        return None;
    };
    let folder = tempfile::tempdir().ok()?;
    let spinner = host.spinner("fetching the configuration and tokenizer");
    // The token may be used, because no link leaves this process.
    let origin = Origin::hub(Hub::from_env(), &repository, revision.as_deref(), true);
    let pinned = origin.pin(folder.path());
    spinner.finish();
    pinned.is_ok().then_some(folder)
}

/// Returns the cache folder for a downloaded source.
pub fn cache_folder(home: &HomeFolder, source: &Source) -> PathBuf {
    let name = match source {
        Source::Folder(folder) => format!(
            "folder-{}",
            folder.file_name().unwrap_or_default().to_string_lossy()
        ),
        Source::Pypi(package) => format!("pypi-{package}"),
        Source::Hub {
            repository,
            revision,
        } => {
            let revision = revision
                .as_ref()
                .map(|r| format!("@{r}"))
                .unwrap_or_default();
            format!("hf-{repository}{revision}").replace('/', "--")
        }
    };
    home.cache().join(name)
}

/// Downloads a source into a new folder, showing a progress bar.
pub(crate) fn fetch_into(host: &dyn Host, source: &Source, dest: &Path) -> Result<Record, Error> {
    let bar = host.byte_bar(format!("fetching {}", source.label()));
    let mut progress = |p: Progress<'_>| {
        bar.set_length(p.total);
        bar.set_position(p.done);
        bar.set_message(p.file);
    };
    let (notices, waits) = std::sync::mpsc::channel::<std::time::Duration>();
    let record = std::thread::scope(|scope| {
        // The thread ends when the hub, and with it the sender, is dropped.
        scope.spawn(move || {
            for wait in waits {
                host.note(&format!(
                    "the hub is busy or limits requests: waiting {} s",
                    wait.as_secs()
                ));
            }
        });
        let hub = Hub::from_env().with_wait_notices(notices);
        fetch(source, dest, &hub, &mut progress)
    });
    bar.finish();
    Ok(record?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn different_hub_sources_get_different_valid_names() {
        assert_eq!(default_name("hf:org/model").unwrap(), "org--model");
        assert_eq!(
            default_name("hf:huggingfacetb/SmolLM2-135M-Instruct").unwrap(),
            "huggingfacetb--SmolLM2-135M-Instruct"
        );
        assert_eq!(default_name("org/model"), None);
        let long = format!("hf:a/{}", "b".repeat(80));
        let sources = [
            "hf:a/b",
            "hf:a/b@c",
            "hf:a/b-c",
            "hf:a--b/c",
            "hf:a/b--c",
            &long,
            &format!("{long}c"),
        ];
        let names =
            std::collections::BTreeSet::from(sources.map(|source| default_name(source).unwrap()));
        assert_eq!(names.len(), sources.len());
        let home = HomeFolder::find(Some("home".into())).unwrap();
        assert!(names.iter().all(|name| home.model(name).is_ok()));
    }
}
