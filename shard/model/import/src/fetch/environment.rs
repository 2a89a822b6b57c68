//! Reads the Hugging Face environment variables in the same way as the Hugging Face tools.
//!
//! These are `HF_ENDPOINT`, `HF_HOME`, `HF_HUB_CACHE`, `HF_TOKEN`, `HF_TOKEN_PATH`,
//! `HF_HUB_DISABLE_IMPLICIT_TOKEN`, `HF_HUB_OFFLINE`, `TRANSFORMERS_OFFLINE`,
//! `HF_HUB_DOWNLOAD_TIMEOUT`, `HF_HUB_ETAG_TIMEOUT`, and the legacy names of two of them. Paths may
//! begin with `~` and refer to other variables, because environment files are read without a shell.

use std::path::PathBuf;
use std::time::Duration;

/// URL of the hub, unless `HF_ENDPOINT` overrides it.
const DEFAULT_ENDPOINT: &str = "https://huggingface.co";
/// Upper limit on the configured timeout. Some users set a huge value to mean no timeout.
const MAX_TIMEOUT: Duration = Duration::from_secs(86_400);

/// Hub settings from the environment.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct HubEnvironment {
    /// URL of the hub.
    pub endpoint: String,
    /// The access token, and the variable or file it came from.
    pub token: Option<(String, String)>,
    /// Cache folder of the Hugging Face tools.
    pub cache: Option<PathBuf>,
    /// Name of the variable that enables offline mode, if one does.
    pub offline: Option<&'static str>,
    /// Response timeout.
    pub timeout: Option<Duration>,
}

/// Looks up an environment variable by name.
type VariableLookup<'a> = &'a dyn Fn(&str) -> Option<String>;

impl HubEnvironment {
    /// Reads the settings from `variables` and from the token file that they point to.
    pub(crate) fn read(variables: VariableLookup<'_>) -> Self {
        let non_empty = |name: &str| variables(name).filter(|value| !value.is_empty());
        let path =
            |name: &str| non_empty(name).map(|text| PathBuf::from(expand_path(&text, variables)));
        let first_set = |names: [&'static str; 2]| {
            names
                .into_iter()
                .find_map(|name| Some((name, non_empty(name)?)))
        };
        let cache_root = path("XDG_CACHE_HOME")
            .or_else(|| non_empty("HOME").map(|home| PathBuf::from(home).join(".cache")));
        let home = path("HF_HOME").or_else(|| cache_root.map(|caches| caches.join("huggingface")));
        let file = path("HF_TOKEN_PATH").or_else(|| home.as_ref().map(|home| home.join("token")));
        let clean = |text: &str| {
            Some(text.replace(['\r', '\n'], "").trim().to_owned()).filter(|text| !text.is_empty())
        };
        let token_from_variable = || {
            first_set(["HF_TOKEN", "HUGGING_FACE_HUB_TOKEN"])
                .and_then(|(name, text)| Some((clean(&text)?, name.to_owned())))
        };
        let token_from_file = || {
            file.and_then(|file| {
                Some((
                    clean(&obelysk_files::read_text(&file).ok()?)?,
                    file.display().to_string(),
                ))
            })
        };
        let token = if is_enabled(non_empty("HF_HUB_DISABLE_IMPLICIT_TOKEN")) {
            None
        } else {
            token_from_variable().or_else(token_from_file)
        };
        let seconds = |name: &str| {
            non_empty(name)
                .and_then(|text| text.trim().parse().ok())
                .map(Duration::from_secs)
        };
        Self {
            endpoint: non_empty("HF_ENDPOINT").unwrap_or_else(|| DEFAULT_ENDPOINT.to_owned()),
            token,
            cache: path("HF_HUB_CACHE")
                .or_else(|| path("HUGGINGFACE_HUB_CACHE"))
                .or_else(|| home.map(|home| home.join("hub"))),
            offline: first_set(["HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE"])
                .filter(|(_, text)| is_enabled(Some(text.clone())))
                .map(|(name, _)| name),
            timeout: seconds("HF_HUB_DOWNLOAD_TIMEOUT")
                .max(seconds("HF_HUB_ETAG_TIMEOUT"))
                .map(|given| given.min(MAX_TIMEOUT)),
        }
    }
}

/// Returns whether a boolean variable is set to a true value.
fn is_enabled(value: Option<String>) -> bool {
    value.is_some_and(|value| {
        ["1", "ON", "YES", "TRUE"].contains(&value.to_ascii_uppercase().as_str())
    })
}

/// Expands a leading `~`, `$NAME` and `${NAME}` in a path. Unset variables are left unchanged.
fn expand_path(text: &str, variables: VariableLookup<'_>) -> String {
    let mut rest = text;
    let mut out = String::new();
    if let Some(home) = variables("HOME").filter(|_| rest == "~" || rest.starts_with("~/")) {
        out.push_str(&home);
        rest = &rest[1..];
    }
    while let Some((before, after)) = rest.split_once('$') {
        out.push_str(before);
        let braced = after
            .strip_prefix('{')
            .and_then(|inner| inner.split_once('}'));
        let name_length = after
            .find(|c: char| !c.is_ascii_alphanumeric() && c != '_')
            .unwrap_or(after.len());
        let (name, remainder) = braced.unwrap_or_else(|| after.split_at(name_length));
        match variables(name) {
            Some(value) => {
                out.push_str(&value);
                rest = remainder;
            }
            None => {
                out.push('$');
                rest = after;
            }
        }
    }
    out + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(variables: &[(&str, &str)]) -> HubEnvironment {
        HubEnvironment::read(&|name| {
            variables
                .iter()
                .find(|(known, _)| *known == name)
                .map(|(_, value)| (*value).to_owned())
        })
    }

    #[test]
    fn defaults_are_the_public_hub_and_the_standard_cache() {
        let environment = read(&[("HOME", "/home/a")]);
        assert_eq!(environment.endpoint, "https://huggingface.co");
        assert_eq!(
            environment.cache,
            Some("/home/a/.cache/huggingface/hub".into())
        );
        assert_eq!(
            (environment.token, environment.offline, environment.timeout),
            (None, None, None)
        );
        assert_eq!(
            read(&[("XDG_CACHE_HOME", "/c")]).cache,
            Some("/c/huggingface/hub".into())
        );
    }

    #[test]
    fn paths_are_expanded_as_by_a_shell() {
        let home = ("HOME", "/home/a");
        for (path, cache) in [
            ("~/hf", "/home/a/hf/hub"),
            ("$DATA/hf", "/data/hf/hub"),
            ("${DATA}set/~", "/dataset/~/hub"),
            ("/x/$NONE/y", "/x/$NONE/y/hub"),
            ("~b/hf", "~b/hf/hub"),
        ] {
            assert_eq!(
                read(&[home, ("DATA", "/data"), ("HF_HOME", path)]).cache,
                Some(cache.into()),
                "{path}"
            );
        }
        assert_eq!(
            read(&[
                home,
                ("HF_HUB_CACHE", "~/c"),
                ("HUGGINGFACE_HUB_CACHE", "/old")
            ])
            .cache,
            Some("/home/a/c".into())
        );
        assert_eq!(
            read(&[home, ("HUGGINGFACE_HUB_CACHE", "/old")]).cache,
            Some("/old".into())
        );
    }

    #[test]
    fn tokens_are_found_unless_disabled() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("token"), "hf_file\r\n").unwrap();
        let home = ("HF_HOME", folder.path().to_str().unwrap());
        let file = folder.path().join("token").display().to_string();
        assert_eq!(read(&[home]).token, Some(("hf_file".into(), file)));
        assert_eq!(
            read(&[home, ("HF_TOKEN", " hf_own\n")]).token,
            Some(("hf_own".into(), "HF_TOKEN".into()))
        );
        let older = ("HUGGING_FACE_HUB_TOKEN", "hf_older");
        assert_eq!(
            read(&[home, ("HF_TOKEN", ""), older]).token,
            Some(("hf_older".into(), older.0.into()))
        );
        // With implicit tokens disabled, no token is used, whether it is in a variable or in a
        // file.
        for switch in ["1", "true", "Yes", "ON"] {
            assert_eq!(
                read(&[
                    home,
                    ("HF_TOKEN", "hf_own"),
                    ("HF_HUB_DISABLE_IMPLICIT_TOKEN", switch)
                ])
                .token,
                None,
                "{switch}"
            );
        }
        assert!(
            read(&[home, ("HF_HUB_DISABLE_IMPLICIT_TOKEN", "0")])
                .token
                .is_some()
        );
    }

    #[test]
    fn offline_and_timeout_variables_are_applied() {
        assert_eq!(
            read(&[("HF_HUB_OFFLINE", "1")]).offline,
            Some("HF_HUB_OFFLINE")
        );
        assert_eq!(
            read(&[("TRANSFORMERS_OFFLINE", "yes")]).offline,
            Some("TRANSFORMERS_OFFLINE")
        );
        assert_eq!(
            read(&[("HF_HUB_OFFLINE", "0"), ("TRANSFORMERS_OFFLINE", "1")]).offline,
            None
        );
        assert_eq!(
            read(&[("HF_HUB_DOWNLOAD_TIMEOUT", "300")]).timeout,
            Some(Duration::from_secs(300))
        );
        assert_eq!(
            read(&[("HF_HUB_ETAG_TIMEOUT", "1500000000")]).timeout,
            Some(MAX_TIMEOUT)
        );
    }
}
