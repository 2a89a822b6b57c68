//! Resolves the arguments of `run` to a model: the origin of its files and the name under which it
//! is registered.

use super::args::RunArgs;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use crate::cli::model::register::{self, cache_folder, find_preset, is_model_file};
use obelysk_model::fetch::Source;
use obelysk_model::import::file::FileFormat;
use obelysk_model::preset::{self, Preset};
use obelysk_protocol::transcript::{HashSuite as _, Poseidon252};
use obelysk_runtime::cluster::remote::{self, ClusterClient, GenerateOn};
use obelysk_runtime::models::model_folder::{ModelFolder, REGISTERED_FILE};
use obelysk_runtime::models::pocket::{self, POCKET};
use std::ffi::OsString;
use std::path::Path;

/// Suffix of the names of models that are registered for on-chain verification.
const CHAIN_SUFFIX: &str = "-chain";

/// The origin of a model's files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// The model is already registered, and its source is unknown.
    Registered,
    /// The `pocket` model embedded in the binary.
    Pocket,
    /// A model on the hub with built-in settings.
    Preset(Preset),
    /// A folder, a model file, the hub or PyPI.
    Source(String),
}

/// The model that a run uses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ModelSpec {
    /// The name under which the model is or will be registered, or the folder of its registration.
    pub name: String,
    /// The origin of the model's files.
    pub origin: Origin,
    /// Whether a contract will verify the model's proofs.
    pub for_contract: bool,
}

impl ModelSpec {
    /// Resolves the model named by the arguments.
    ///
    /// # Errors
    /// Fails if the name is unknown, or if `--submit` is used with a registered model whose proofs
    /// a contract cannot verify.
    pub(crate) fn from_args(out: &Out, home: &Home, args: &RunArgs) -> Result<Self, Failure> {
        if let Some(file) = &args.onnx
            && FileFormat::of(Path::new(file)) != Some(FileFormat::Onnx)
        {
            return Err(Failure::input(format!(
                "--onnx: `{file}` is not an existing file whose name ends in .onnx"
            )));
        }
        let source = args.source.clone().or_else(|| args.onnx.clone());
        let (default_name, origin) = match (&args.preset, &args.hf_model, &args.model, &source) {
            (Some(name), ..) => resolve_preset(preset::named(name)?),
            (_, Some(name), ..) => resolve_hub(name)?,
            (.., Some(name), _) if home.names().contains(name) => {
                (name.clone(), registered_origin(name))
            }
            (.., Some(text), _) | (.., Some(text)) => resolve_source(out, home, args, text)?,
            (None, None, None, None) => {
                return Err(Failure::input(
                    "name a model: --model pocket needs no download",
                ));
            }
        };
        let for_contract = args.sending.submit;
        if origin == Origin::Registered {
            if args.name.is_some() {
                return Err(Failure::input(
                    "that model is already registered under its own name: remove --name",
                ));
            }
            let model = home.open(&default_name)?;
            check_runnable(out, home, args, &model)?;
            if for_contract && model.registered.suite() != Poseidon252::ID {
                let remedy = "pass the published model that it was made from, and --submit will \
                              register it for on-chain verification";
                return Err(Failure::input(format!(
                    "no contract verifies proofs of `{default_name}`: {remedy}"
                )));
            }
            return Ok(Self {
                name: default_name,
                origin,
                for_contract,
            });
        }
        let name = args.name.clone().unwrap_or(if for_contract {
            default_name + CHAIN_SUFFIX
        } else {
            default_name
        });
        // This only validates the name.
        home.model(&name)?;
        Ok(Self {
            name,
            origin,
            for_contract,
        })
    }

    /// Returns the source argument for `model register`.
    ///
    /// # Errors
    /// Fails if the cache is not writable.
    pub(crate) fn source(&self, home: &Home) -> Result<OsString, Failure> {
        Ok(match &self.origin {
            Origin::Registered => self.name.clone().into(),
            Origin::Pocket => pocket::folder(home)?.into(),
            Origin::Preset(preset) => preset.name.clone().into(),
            Origin::Source(text) => text.clone().into(),
        })
    }

    /// Returns the arguments for `model fetch`, or `None` if the files are local or already cached.
    ///
    /// # Errors
    /// Fails if the source cannot be parsed.
    pub(crate) fn fetch_args(&self, home: &Home) -> Result<Option<[OsString; 2]>, Failure> {
        let (source, arguments) = match &self.origin {
            Origin::Registered | Origin::Pocket => return Ok(None),
            Origin::Source(text) if is_model_file(text) => return Ok(None),
            Origin::Preset(preset) => {
                let revision = Some(preset.revision.clone()).filter(|revision| revision != "main");
                (
                    Source::Hub {
                        repository: preset.repository.clone(),
                        revision,
                    },
                    ["--preset".into(), preset.name.clone().into()],
                )
            }
            Origin::Source(text) => (Source::parse(text)?, ["--".into(), text.into()]),
        };
        let is_local = matches!(source, Source::Folder(_)) || cache_folder(home, &source).exists();
        Ok((!is_local).then_some(arguments))
    }

    /// Returns the label that identifies the model in messages and files.
    pub(crate) fn label(&self) -> String {
        match &self.origin {
            Origin::Registered | Origin::Pocket => self.name.clone(),
            Origin::Preset(preset) => preset.name.clone(),
            Origin::Source(text) => text.clone(),
        }
    }
}

fn cluster(home: &Home, args: &RunArgs) -> Result<Option<ClusterClient>, Failure> {
    let address = args.coordinator.as_deref();
    Ok(ClusterClient::new(
        home,
        address,
        args.client.as_deref(),
        GenerateOn::Auto,
    )?)
}

/// Refuses a registration without weights, unless a cluster can take every step that needs them.
fn check_runnable(
    out: &Out,
    home: &Home,
    args: &RunArgs,
    model: &ModelFolder,
) -> Result<(), Failure> {
    if remote::has_weights(model) {
        return Ok(());
    }
    if args.benchmark {
        remote::require_local_weights(model, "remove --benchmark, which measures this machine")?;
    }
    if model.registered.descriptor.generates() {
        remote::select(cluster(home, args)?.as_ref(), model)?;
    } else if args.coordinator.is_none() {
        remote::require_weights(out, model, usize::MAX)?;
    }
    Ok(())
}

/// Returns the origin of a registered model with this name, following the same rules as `prove`.
fn registered_origin(name: &str) -> Origin {
    match preset::named(name) {
        _ if name == POCKET => Origin::Pocket,
        Ok(preset) => Origin::Preset(preset),
        Err(_) => Origin::Registered,
    }
}

/// Like the other `resolve_*` functions, returns the model's default name and its origin.
fn resolve_preset(preset: Preset) -> (String, Origin) {
    (preset.name.clone(), Origin::Preset(preset))
}

/// Resolves a hub repository, using the preset for it if there is one.
fn resolve_hub(name: &str) -> Result<(String, Origin), Failure> {
    let name = name.strip_prefix("hf:").unwrap_or(name);
    let matching_preset = preset::all()?
        .into_iter()
        .find(|preset| preset.repository.eq_ignore_ascii_case(name));
    if let Some(preset) = matching_preset {
        return Ok(resolve_preset(preset));
    }
    let text = format!("hf:{name}");
    Source::parse(&text)?;
    Ok((
        sanitise_name(&name.replace('/', "--")),
        Origin::Source(text),
    ))
}

fn resolve_source(
    out: &Out,
    home: &Home,
    args: &RunArgs,
    text: &str,
) -> Result<(String, Origin), Failure> {
    let path = Path::new(text);
    if path.join(REGISTERED_FILE).is_file()
        || path.file_name().is_some_and(|name| name == REGISTERED_FILE) && path.is_file()
    {
        return Ok((name_and_canonical_path(path)?.1, Origin::Registered));
    }
    if path.is_dir() {
        let (name, text) = name_and_canonical_path(path)?;
        return Ok((sanitise_name(&name), Origin::Source(text)));
    }
    if is_model_file(text) {
        return resolve_file(path);
    }
    match (find_preset(text), text.split_once(':')) {
        _ if text == POCKET => Ok((text.to_owned(), Origin::Pocket)),
        (Some(preset), _) => Ok(resolve_preset(preset)),
        (None, Some(("hf", name))) => resolve_hub(name),
        (None, Some(("pypi", name))) => Source::parse(text)
            .map(|_| (sanitise_name(name), Origin::Source(text.to_owned())))
            .map_err(Into::into),
        // The shared lookup handles all other names, and explains what is wrong with an unknown
        // one.
        _ => match remote::open_published(out, home, cluster(home, args)?.as_ref(), text)? {
            Some(model) => Ok((name_and_canonical_path(&model.path)?.1, Origin::Registered)),
            None => register::open_with(out, home, text, args.register_options()?)
                .map(|_| (text.to_owned(), Origin::Registered)),
        },
    }
}

/// Resolves a model file. A symbolic link is not followed, because its name gives the format and
/// its folder holds the tokenizer.
fn resolve_file(path: &Path) -> Result<(String, Origin), Failure> {
    let absolute = std::path::absolute(path)?;
    let (_, folder) = name_and_canonical_path(absolute.parent().unwrap_or(Path::new("/")))?;
    let file = Path::new(&folder).join(path.file_name().unwrap_or_default());
    // The extension stays in the name, so that `gpt2.gguf` does not take a preset's name.
    let file_name = file.file_name().unwrap_or_default().to_string_lossy();
    let name = sanitise_name(&file_name.replace('.', "-"));
    Ok((name, Origin::Source(file.to_string_lossy().into_owned())))
}

/// Returns the final component and the canonical form of a path, even of `.`, so that both are the
/// same wherever the command is repeated.
fn name_and_canonical_path(path: &Path) -> Result<(String, String), Failure> {
    let canonical = std::fs::canonicalize(path)?;
    let name = canonical
        .file_name()
        .map(|name| name.to_string_lossy().into_owned())
        .unwrap_or_default();
    let text = canonical.into_os_string().into_string();
    Ok((
        name,
        text.map_err(|_| {
            Failure::input("the model's path is not valid UTF-8: rename its folders")
        })?,
    ))
}

/// Converts arbitrary text into a valid model name.
fn sanitise_name(name: &str) -> String {
    let sanitise = |c: char| {
        if c.is_ascii_alphanumeric() || "-_.".contains(c) {
            c
        } else {
            '-'
        }
    };
    let name: String = name.chars().map(sanitise).collect();
    // A name has at most 64 bytes, so leave space for the `-chain` suffix.
    let name: String = name
        .trim_start_matches(['.', '-'])
        .chars()
        .take(56)
        .collect();
    if name.is_empty() {
        "model".to_owned()
    } else {
        name
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::args::{Cli, Command};
    use clap::Parser as _;

    fn resolve(home: &Path, args: &[&str]) -> anyhow::Result<(String, Origin)> {
        let cli = Cli::try_parse_from([&["obelysk", "run"], args].concat())?;
        let Command::Run(args) = cli.command else {
            panic!("another command")
        };
        let home = Home::find(Some(home.to_owned())).unwrap();
        ModelSpec::from_args(&Out::silent(), &home, &args)
            .map(|spec| (spec.name, spec.origin))
            .map_err(|failure| failure.error)
    }

    #[test]
    fn every_way_of_naming_a_model_resolves() {
        let home = tempfile::tempdir().unwrap();
        let smollm2 = preset::named("smollm2").unwrap();
        let name = |args: &[&str]| resolve(home.path(), args).unwrap();
        for args in [
            &["--preset", "smollm2"][..],
            &["--model", "smollm2"],
            &["smollm2"],
            &["--hf-model", "huggingfacetb/SmolLM2-135M-Instruct"],
        ] {
            assert_eq!(
                name(args),
                ("smollm2".to_owned(), Origin::Preset(smollm2.clone())),
                "{args:?}"
            );
        }
        assert_eq!(
            name(&["--model", "pocket"]),
            ("pocket".to_owned(), Origin::Pocket)
        );
        assert_eq!(
            name(&["--hf-model", "a/b.c"]),
            ("a--b.c".to_owned(), Origin::Source("hf:a/b.c".to_owned()))
        );
        let folder = home.path().join("Ä model");
        std::fs::create_dir(&folder).unwrap();
        let text = folder.to_str().unwrap();
        assert_eq!(name(&[text]).0, "model");
        assert_eq!(name(&[text, "--name", "mine"]).0, "mine");
        let submit_flags = ["--submit", "--contract", "0x1", "--network", "devnet"];
        assert_eq!(
            name(&[&["--model", "pocket"], &submit_flags[..]].concat()).0,
            "pocket-chain"
        );
        for (args, expected) in [
            (&["--model", "nothing"][..], "no model `nothing`"),
            (&["--preset", "nothing"], "there is no preset"),
            (&["--hf-model", "nothing"], "nothing"),
            (
                &["--model", "pocket", "--name", "a/b"],
                "is not a valid model name",
            ),
            (
                &["--model", "pocket", "--layers", "1"],
                "--layers: a part of a model is another model",
            ),
            (
                &["--model", "pocket", "--gkr-v2"],
                "--gkr-v2: there is one kind of proof",
            ),
            (&[], "required"),
        ] {
            let error = resolve(home.path(), args).unwrap_err().to_string();
            assert!(error.contains(expected), "{args:?}: {error}");
        }
    }
}
