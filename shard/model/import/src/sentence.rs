//! Reads the sentence-transformers settings of an encoder: the pooling method, the maximum text
//! length and any prompt prefix.
//!
//! `modules.json` lists the pipeline's modules and the folders of their settings. A folder without
//! that file is a plain encoder, for which sentence-transformers only takes the mean over tokens.
//! Modules and settings that no proof covers are rejected by name.

use super::config::{MAX_DIMENSION, Pooling};
use super::fields::Fields;
use super::files::read_json;
use super::{ImportError, TextTokenizer};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::path::{Component, Path, PathBuf};

/// Name of the file that lists the modules of the pipeline from a text to its embedding.
pub const MODULES_FILE: &str = "modules.json";
/// Name of the file in which these settings are stored next to a quantised model.
pub(crate) const SETTINGS_FILE: &str = "sentence.json";
/// Name of the settings file of the Transformer module.
pub const TRANSFORMER_CONFIG: &str = "sentence_bert_config.json";
/// Name of the settings file of the whole pipeline.
pub const PIPELINE_CONFIG: &str = "config_sentence_transformers.json";

/// Legacy boolean fields, one per pooling mode, with the name of each mode.
const POOLING_FLAGS: [(&str, &str); 6] = [
    ("pooling_mode_cls_token", "cls"),
    ("pooling_mode_max_tokens", "max"),
    ("pooling_mode_mean_tokens", "mean"),
    ("pooling_mode_mean_sqrt_len_tokens", "mean_sqrt_len_tokens"),
    ("pooling_mode_weightedmean_tokens", "weightedmean"),
    ("pooling_mode_lasttoken", "lasttoken"),
];

/// An entry of `modules.json`.
#[derive(Deserialize)]
struct Module {
    r#type: String,
    #[serde(default)]
    path: String,
}

impl Module {
    /// Returns the class name without its Python module path, which changes between releases.
    fn class(&self) -> &str {
        self.r#type.rsplit('.').next().unwrap_or_default()
    }
}

/// The sentence-transformers settings of a quantised encoder. They are stored in `sentence.json`
/// next to the model, because its descriptor does not contain them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SentenceSettings {
    /// Maximum number of tokens in a text, including special tokens, if the publisher sets a limit
    /// below the model's number of positions.
    pub longest: Option<usize>,
    /// Whether the embedding is the plain mean over tokens, without L2 normalisation.
    #[serde(default)]
    pub unscaled: bool,
}

impl SentenceSettings {
    /// Reads the settings stored next to a quantised model. Without the file, there is no length
    /// limit and embeddings are L2-normalised.
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed.
    pub fn read(folder: &Path) -> Result<Self, ImportError> {
        let path = folder.join(SETTINGS_FILE);
        if path.is_file() {
            read_json(&path)
        } else {
            Ok(Self::default())
        }
    }
}

/// The sentence-transformers pipeline of a published encoder.
pub(super) struct SentencePipeline {
    /// The method that combines the token vectors into one embedding.
    pub pooling: Pooling,
    /// Maximum number of tokens in a text, including special tokens, if any file sets one.
    max_tokens: Option<usize>,
    /// The file that enables lowercasing of the input, if any.
    lowercase_set_in: Option<PathBuf>,
}

/// Returns the folders of the modules that have their own settings, as listed in `modules.json`.
pub fn module_folders(modules: &[u8]) -> Vec<String> {
    let modules: Vec<Module> = serde_json::from_slice(modules).unwrap_or_default();
    modules
        .into_iter()
        .map(|m| m.path)
        .filter(|path| !path.is_empty())
        .collect()
}

impl SentencePipeline {
    /// Reads the sentence-transformers files next to an encoder's `config.json`.
    pub(super) fn read(folder: &Path) -> Result<Self, ImportError> {
        let model_max_length = token_limit(
            Fields::read_if_exists(&folder.join("tokenizer_config.json"))?
                .take("model_max_length")
                .as_ref(),
        );
        let file = folder.join(MODULES_FILE);
        if !file.is_file() {
            return Ok(Self {
                pooling: Pooling::Mean,
                max_tokens: model_max_length,
                lowercase_set_in: None,
            });
        }
        let pooling = read_pooling(folder, &file)?;
        let mut pipeline_config = Fields::read_if_exists(&folder.join(PIPELINE_CONFIG))?;
        pipeline_config.require_if_present(
            "default_prompt_name",
            &Value::Null,
            "null (no default prompt prefix)",
        )?;
        let mut transformer_config = Fields::read_if_exists(&folder.join(TRANSFORMER_CONFIG))?;
        transformer_config.require_if_present(
            "transformer_task",
            &json!("feature-extraction"),
            "feature-extraction",
        )?;
        transformer_config.require_if_present(
            "module_output_name",
            &json!("token_embeddings"),
            "token_embeddings",
        )?;
        let lowercase_set_in = transformer_config
            .take_flag("do_lower_case", false)?
            .then(|| transformer_config.file().to_owned());
        let max_seq_length = token_limit(transformer_config.take("max_seq_length").as_ref());
        Ok(Self {
            pooling,
            max_tokens: max_seq_length.or(model_max_length),
            lowercase_set_in,
        })
    }

    /// Checks `tokenizer` against these settings and applies them to it. `positions` is the
    /// encoder's number of positions.
    pub(super) fn configure_tokenizer(
        &self,
        tokenizer: TextTokenizer,
        positions: usize,
    ) -> Result<TextTokenizer, ImportError> {
        if let Some(file) = self
            .lowercase_set_in
            .as_ref()
            .filter(|_| !tokenizer.lowercases())
        {
            let file = file.clone();
            let setting = "do_lower_case".to_owned();
            let supported = "false, or a tokenizer that lowercases text itself";
            return Err(ImportError::Setting {
                file,
                setting,
                value: "true".to_owned(),
                supported,
            });
        }
        let longest = self.max_tokens.filter(|&longest| longest < positions);
        Ok(tokenizer.with_settings(SentenceSettings {
            longest,
            unscaled: self.pooling == Pooling::Mean,
        }))
    }
}

/// Parses a token limit. Files without a limit contain a huge number, which gives `None`.
fn token_limit(value: Option<&Value>) -> Option<usize> {
    value?
        .as_u64()
        .and_then(|n| usize::try_from(n).ok())
        .filter(|n| (1..=MAX_DIMENSION).contains(n))
}

/// Reads the pooling method from the modules listed in `file`, and rejects unsupported pipelines.
fn read_pooling(folder: &Path, file: &Path) -> Result<Pooling, ImportError> {
    let modules: Vec<Module> = read_json(file)?;
    let unsupported = |setting: &str, value: &str, supported| {
        let setting = setting.to_owned();
        let value = value.to_owned();
        Err(ImportError::Setting {
            file: file.to_owned(),
            setting,
            value,
            supported,
        })
    };
    let expected_order = ["Transformer", "Pooling", "Normalize"];
    for (i, module) in modules.iter().enumerate() {
        if expected_order.get(i) != Some(&module.class()) {
            return unsupported(
                "type",
                &module.r#type,
                "Transformer, then Pooling, then Normalize or nothing",
            );
        }
    }
    let [transformer, pooling, rest @ ..] = modules.as_slice() else {
        return unsupported(
            "type",
            &format!("{} steps", modules.len()),
            "Transformer, then Pooling",
        );
    };
    if !transformer.path.is_empty() {
        return unsupported(
            "path",
            &transformer.path,
            "its encoder in the top-level folder, not in a subfolder",
        );
    }
    let mut settings = module_settings(folder, pooling)?;
    let modes = pooling_modes(&mut settings)?;
    if modes != ["mean"] {
        return Err(settings.unsupported_error(
            "pooling_mode",
            &json!(modes.join(" and ")),
            "mean",
        ));
    }
    Ok(if rest.is_empty() {
        Pooling::Mean
    } else {
        Pooling::MeanNormalised
    })
}

/// Reads a module's settings, which must be inside the model's folder.
fn module_settings(folder: &Path, module: &Module) -> Result<Fields, ImportError> {
    let is_inside_folder = Path::new(&module.path)
        .components()
        .all(|part| matches!(part, Component::Normal(_)));
    if is_inside_folder {
        return Fields::read(&folder.join(&module.path).join("config.json"));
    }
    let file = folder.join(MODULES_FILE);
    let setting = "path".to_owned();
    let value = module.path.clone();
    Err(ImportError::Setting {
        file,
        setting,
        value,
        supported: "its module folders inside the model's folder",
    })
}

/// Returns the pooling modes in the settings: from `pooling_mode`, or else from one flag per mode.
/// If no flag is set, the mode is the mean.
fn pooling_modes(settings: &mut Fields) -> Result<Vec<String>, ImportError> {
    match settings.take("pooling_mode") {
        Some(Value::String(mode)) => return Ok(vec![mode]),
        Some(Value::Array(list)) => {
            return Ok(list
                .iter()
                .map(|m| m.as_str().unwrap_or("?").to_owned())
                .collect());
        }
        Some(other) => return Err(settings.unsupported_error("pooling_mode", &other, "mean")),
        None => {}
    }
    let mut modes = Vec::new();
    for (flag, mode) in POOLING_FLAGS {
        if settings.take_flag(flag, false)? {
            modes.push(mode.to_owned());
        }
    }
    Ok(if modes.is_empty() {
        vec!["mean".to_owned()]
    } else {
        modes
    })
}

/// Rejects decoders that were published as embedding models, because they were not trained to
/// generate text.
pub(super) fn reject_embedding_decoder(
    architecture: &str,
    folder: &Path,
) -> Result<(), ImportError> {
    let file = folder.join(MODULES_FILE);
    if !file.is_file() {
        return Ok(());
    }
    let modules: Vec<Module> = read_json(&file)?;
    let pooling = match modules.iter().find(|module| module.class() == "Pooling") {
        Some(module) => format!(
            "pooling: {}",
            pooling_modes(&mut module_settings(folder, module)?)?.join(" and ")
        ),
        None => modules
            .iter()
            .map(Module::class)
            .collect::<Vec<_>>()
            .join(", "),
    };
    Err(ImportError::DecoderEmbeds {
        file,
        architecture: architecture.to_owned(),
        pooling,
    })
}
