//! Finds the base model of a LoRA adapter.
//!
//! The source `ADAPTER#base=BASE` names both. With any other source that holds an adapter, the base
//! is the one that its `adapter_config.json` names.

use super::sources::{default_name, parse_source};
use crate::Error;
use obelysk_model::fetch::Source;
use obelysk_model::import::ImportError;
use obelysk_model::import::adapter::{self, is_adapter};
use std::path::Path;

const SEPARATOR: &str = "#base=";

/// Returns the source that stands for `source` on this `base`, if one is given. Paths become
/// absolute, because the source is recorded for later commands.
pub fn with_base(source: &str, base: Option<&str>) -> String {
    let Some(base) = base else {
        return source.to_owned();
    };
    let absolute = |text: &str| {
        let is_path = default_name(text).is_none() && Path::new(text).exists();
        let path = std::path::absolute(text).ok().filter(|_| is_path);
        path.map_or_else(|| text.to_owned(), |path| path.display().to_string())
    };
    format!("{}{SEPARATOR}{}", absolute(source), absolute(base))
}

/// Splits a source into the adapter and the base, if it names one.
pub(crate) fn split(source: &str) -> (&str, Option<&str>) {
    match source.split_once(SEPARATOR) {
        Some((adapter, base)) if !Path::new(source).exists() => (adapter, Some(base)),
        _ => (source, None),
    }
}

/// Returns whether a source is known to be an adapter without asking a server.
pub(crate) fn is_local(source: &str) -> bool {
    split(source).1.is_some() || is_adapter(Path::new(source))
}

/// Returns the source of the base model that the adapter in `folder` names. `source` is the
/// adapter's own.
pub(crate) fn named_base(source: &Source, folder: &Path) -> Result<String, Error> {
    let config = adapter::read_config(folder)?;
    let name = config.base.unwrap_or_default();
    // A downloaded adapter must not choose among the files of this machine.
    if matches!(source, Source::Folder(_)) && Path::new(&name).exists() {
        return Ok(name);
    }
    let revision = config.revision.map(|revision| format!("@{revision}"));
    let on_hub = format!("hf:{name}{}", revision.unwrap_or_default());
    if matches!(parse_source(&on_hub), Ok(Source::Hub { .. })) {
        return Ok(on_hub);
    }
    Err(ImportError::OtherWeights {
        folder: folder.to_owned(),
        found: format!(
            "holds an adapter for the base model {name:?}, which cannot be found; give it with --base"
        ),
    }
    .into())
}
