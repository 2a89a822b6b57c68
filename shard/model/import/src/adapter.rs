//! Reads the settings of a LoRA adapter that peft saved.
//!
//! An adapter adds `scale * B A` to some matrices of its base model. Any setting that makes it
//! compute something else is refused by name.

use super::ImportError;
use super::config::MAX_DIMENSION;
use super::error::{ADAPTER_FILE, quote, unsupported_file};
use super::fields::Fields;
use super::files::read_json;
use indexmap::IndexMap;
use serde::Deserialize;
use serde_json::{Value, json};
use std::path::Path;
use tokenizers::utils::SysRegex;

/// Name of the file with an adapter's weights.
pub const WEIGHTS_FILE: &str = "adapter_model.safetensors";

/// Error text for an adapter that lacks this file.
pub const NO_WEIGHTS_HINT: &str = "holds an adapter (adapter_config.json), but no \
                                   adapter_model.safetensors; if its weights are pickled, load it \
                                   with peft and save it again";

/// Settings that affect only training, or that the stored tensors imply.
const IGNORED_SETTINGS: [&str; 20] = [
    "task_type",
    "auto_mapping",
    "peft_version",
    "inference_mode",
    "target_modules",
    "exclude_modules",
    "layers_to_transform",
    "layers_pattern",
    "lora_dropout",
    "fan_in_fan_out",
    "megatron_core",
    "runtime_config",
    "qalora_group_size",
    "eva_config",
    // These count only with an initialisation that is refused.
    "loftq_config",
    "corda_config",
    "astra_config",
    "lora_ga_config",
    // These are read in file order.
    "rank_pattern",
    "alpha_pattern",
];

/// The settings of a LoRA adapter.
#[derive(Debug)]
pub struct AdapterConfig {
    /// The base model, as a name on the hub or as a path on the machine that trained the adapter.
    pub base: Option<String>,
    /// The base model's revision on the hub.
    pub revision: Option<String>,
    rank: PerModule<usize>,
    alpha: PerModule<f64>,
    /// Whether alpha is divided by the root of the rank, rather than by the rank.
    is_rank_stabilised: bool,
}

/// A setting that the first matching pattern overrides.
#[derive(Debug)]
struct PerModule<T> {
    default: T,
    patterns: Vec<(SysRegex, T)>,
}

#[derive(Deserialize)]
struct Patterns {
    rank_pattern: Option<IndexMap<String, usize>>,
    alpha_pattern: Option<IndexMap<String, f64>>,
}

/// Returns whether a folder holds an adapter.
pub fn is_adapter(folder: &Path) -> bool {
    folder.join(ADAPTER_FILE).is_file()
}

impl AdapterConfig {
    /// Reads an `adapter_config.json`.
    ///
    /// # Errors
    /// Fails if the file is invalid, or describes anything but plain LoRA.
    pub fn read(file: &Path) -> Result<Self, ImportError> {
        let mut fields = Fields::read(file)?;
        // The settings of other methods would only lengthen the message.
        fields.require_if_present("peft_type", &json!("LORA"), "LORA")?;
        let patterns: Patterns = read_json(file)?;
        fields.read_all(|fields| {
            let rank = fields.take_size_or("r", MAX_DIMENSION, 8)?;
            let alpha = fields.take_positive("lora_alpha")?.unwrap_or(8.0);
            let config = Self {
                base: fields.take_string("base_model_name_or_path")?,
                revision: fields.take_string("revision")?,
                rank: PerModule::new(file, rank, patterns.rank_pattern)?,
                alpha: PerModule::new(file, alpha, patterns.alpha_pattern)?,
                is_rank_stabilised: fields.take_flag("use_rslora", false)?,
            };
            refuse_variants(fields);
            Ok(config)
        })
    }

    /// Returns the rank of a module, which is named as in the base model's class.
    pub fn rank(&self, module: &str) -> usize {
        self.rank.get(module)
    }

    /// Returns the factor on a module's `B A`.
    pub fn scale(&self, module: &str) -> f64 {
        let rank = self.rank(module) as f64;
        self.alpha.get(module)
            / if self.is_rank_stabilised {
                rank.sqrt()
            } else {
                rank
            }
    }
}

impl<T: Copy> PerModule<T> {
    fn new(
        file: &Path,
        default: T,
        patterns: Option<IndexMap<String, T>>,
    ) -> Result<Self, ImportError> {
        // As in peft, a pattern must match whole parts at the end of a module's name.
        let compile = |(pattern, value): (String, T)| {
            let regex = SysRegex::new(&format!(r"^(.*\.)?({pattern})$")).map_err(|error| {
                let problem = format!("has the invalid pattern {}: {error}", quote(&pattern));
                unsupported_file(file, problem)
            })?;
            Ok((regex, value))
        };
        let patterns = patterns.into_iter().flatten().map(compile);
        Ok(Self {
            default,
            patterns: patterns.collect::<Result<_, ImportError>>()?,
        })
    }

    fn get(&self, module: &str) -> T {
        let mut patterns = self.patterns.iter();
        let found = patterns.find(|(regex, _)| regex.find_iter(module).next().is_some());
        found.map_or(self.default, |&(_, value)| value)
    }
}

/// Refuses every unread setting that is in use. peft gains variants of LoRA in most releases, so an
/// unknown setting is not ignored.
fn refuse_variants(fields: &mut Fields) {
    fields.require("bias", &json!("none"), "none: no trained biases");
    // The other initialisations subtract the adapter's first values from the base model.
    if let Some(Value::String(name)) = fields.take("init_lora_weights")
        && !["gaussian", "eva", "orthogonal"].contains(&name.as_str())
    {
        let supported = "an initialisation that leaves the base model unchanged";
        fields.refuse("init_lora_weights", &name.into(), supported);
    }
    let unused = [json!(false), json!([]), json!({})];
    for name in fields.names() {
        let value = fields.take(&name).filter(|value| !unused.contains(value));
        let Some(value) = value.filter(|_| !IGNORED_SETTINGS.contains(&name.as_str())) else {
            continue;
        };
        let supported = match name.as_str() {
            "use_dora" => "plain LoRA, or merge this DoRA adapter with peft's `merge_and_unload`",
            "modules_to_save" | "trainable_token_indices" => {
                "no retrained modules or added tokens, or merge this adapter with peft's \
                 `merge_and_unload`"
            }
            _ => "plain LoRA, or merge this adapter with peft's `merge_and_unload`",
        };
        fields.refuse(&name, &value, supported);
    }
}

/// Refuses an adapter whose `tokenizer.json` has more tokens than that of its `base`.
///
/// # Errors
/// Also fails if one of the two files is invalid.
pub fn refuse_added_tokens(adapter: &Path, base: &Path) -> Result<(), ImportError> {
    let files = [adapter, base].map(|folder| folder.join("tokenizer.json"));
    if !files.iter().all(|file| file.is_file()) {
        return Ok(());
    }
    // Loading applies each folder's special tokens, which `transformers` adds when it saves.
    let [own, known] = [adapter, base].map(|folder| {
        super::TextTokenizer::published(folder).map(|tokenizer| tokenizer.token_count())
    });
    let added = own?.saturating_sub(known?);
    if added == 0 {
        return Ok(());
    }
    let problem = format!(
        "has {added} added tokens, which the base model lacks; merge the adapter with peft's \
         `merge_and_unload`, and save it with this tokenizer"
    );
    Err(unsupported_file(&files[0], problem))
}
