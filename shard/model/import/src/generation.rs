//! Reads a decoder's settings of generation, which are the fields of `GenerationConfig` in
//! `transformers`. Each is obeyed, has no effect on an answer, or is named to the user.

use crate::ImportError;
use crate::fields::Fields;
use serde_json::{Map, Value};
use std::path::Path;

/// The file that has the settings. Without it they are among those of `config.json`.
pub const GENERATION_FILE: &str = "generation_config.json";
/// Largest number of suppressed tokens. They share the 2^15 words of the last layer's features.
const MAX_SUPPRESSED: usize = 1 << 14;
/// The number of tokens that must remain, so that top-k and log-probabilities can fill any list.
const MIN_REMAINING: usize = 128;
/// Largest number of characters of a name or a value that a note quotes.
const MAX_QUOTED_CHARS: usize = 40;

/// The way in which Obelysk treats a setting that it does not obey by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Treatment {
    /// A way of sampling, which a request or an operator can choose.
    Sampling,
    /// A penalty, which a request or an operator can choose.
    Penalty,
    /// A limit on an answer's length, which each request has of its own.
    Length,
    /// Nothing applies it.
    Unsupported,
}

/// The settings that are obeyed, apart from bad words of several tokens.
const OBEYED: &str = "eos_token_id suppress_tokens bad_words_ids";
/// The settings that change no token of a decoder's answer: they concern speed, memory, drafts, what
/// `generate` returns, padding, or an empty prompt, which is refused. The last two apply only to beams.
const WITHOUT_EFFECT: &str = "use_cache cache_implementation cache_config max_cache_len low_memory \
    compile_config disable_compile continuous_batching_config prefill_chunk_size use_mtp is_assistant \
    num_assistant_tokens num_assistant_tokens_schedule assistant_confidence_threshold \
    prompt_lookup_num_tokens max_matching_ngram_size assistant_early_exit assistant_lookbehind \
    target_lookbehind speculation_type output_attentions output_hidden_states output_scores \
    output_logits return_dict_in_generate renormalize_logits remove_invalid_values pad_token_id \
    bos_token_id decoder_start_token_id transformers_version early_stopping length_penalty";
/// The other settings, each with the number at which it does nothing. False counts as 0.
const NAMED: [(&str, Treatment, f64); 38] = [
    ("do_sample", Treatment::Sampling, 0.0),
    ("temperature", Treatment::Sampling, 1.0),
    ("top_k", Treatment::Sampling, 0.0),
    ("top_p", Treatment::Sampling, 1.0),
    ("min_p", Treatment::Sampling, 0.0),
    ("repetition_penalty", Treatment::Penalty, 1.0),
    // Only vLLM reads these two.
    ("presence_penalty", Treatment::Penalty, 0.0),
    ("frequency_penalty", Treatment::Penalty, 0.0),
    ("max_length", Treatment::Length, 0.0),
    ("max_new_tokens", Treatment::Length, 0.0),
    ("min_length", Treatment::Unsupported, 0.0),
    ("min_new_tokens", Treatment::Unsupported, 0.0),
    ("max_time", Treatment::Unsupported, 0.0),
    ("stop_strings", Treatment::Unsupported, 0.0),
    ("num_beams", Treatment::Unsupported, 1.0),
    ("num_beam_groups", Treatment::Unsupported, 1.0),
    ("num_return_sequences", Treatment::Unsupported, 1.0),
    ("diversity_penalty", Treatment::Unsupported, 0.0),
    ("top_h", Treatment::Unsupported, 0.0),
    ("typical_p", Treatment::Unsupported, 1.0),
    ("epsilon_cutoff", Treatment::Unsupported, 0.0),
    ("eta_cutoff", Treatment::Unsupported, 0.0),
    ("encoder_repetition_penalty", Treatment::Unsupported, 1.0),
    ("no_repeat_ngram_size", Treatment::Unsupported, 0.0),
    ("encoder_no_repeat_ngram_size", Treatment::Unsupported, 0.0),
    ("forced_bos_token_id", Treatment::Unsupported, f64::NAN),
    ("forced_eos_token_id", Treatment::Unsupported, f64::NAN),
    (
        "exponential_decay_length_penalty",
        Treatment::Unsupported,
        0.0,
    ),
    ("begin_suppress_tokens", Treatment::Unsupported, f64::NAN),
    ("sequence_bias", Treatment::Unsupported, 0.0),
    ("token_healing", Treatment::Unsupported, 0.0),
    ("guidance_scale", Treatment::Unsupported, 1.0),
    ("watermarking_config", Treatment::Unsupported, 0.0),
    (
        "assistant_ensemble_weight",
        Treatment::Unsupported,
        f64::NAN,
    ),
    ("penalty_alpha", Treatment::Unsupported, 0.0),
    ("dola_layers", Treatment::Unsupported, 0.0),
    ("constraints", Treatment::Unsupported, 0.0),
    ("force_words_ids", Treatment::Unsupported, 0.0),
];

fn is_listed(list: &str, name: &str) -> bool {
    list.split_whitespace().any(|listed| listed == name)
}

/// Returns whether a field is a setting of generation.
#[must_use]
pub fn is_setting(name: &str) -> bool {
    is_listed(OBEYED, name)
        || is_listed(WITHOUT_EFFECT, name)
        || NAMED.iter().any(|(named, ..)| *named == name)
}

/// A decoder's settings of generation.
#[derive(Clone, Debug, Default)]
pub struct GenerationSettings(Map<String, Value>);

impl GenerationSettings {
    /// Takes the contents of [`GENERATION_FILE`], or else the settings in those of `config.json`.
    #[must_use]
    pub fn new(generation: Option<Value>, config: Option<Value>) -> Self {
        let has_own_file = generation.is_some();
        let Some(Value::Object(mut fields)) = generation.or(config) else {
            return Self::default();
        };
        fields.retain(|name, value| !value.is_null() && (has_own_file || is_setting(name)));
        Self(fields)
    }

    /// Reads the settings of a published model.
    ///
    /// # Errors
    /// Fails if a file is not a JSON object.
    pub fn read(folder: &Path) -> Result<Self, ImportError> {
        let mut fields = settings_file(folder)?;
        let names = fields.names().into_iter();
        let object = names.filter_map(|name| Some((name.clone(), fields.take(&name)?)));
        let object = Some(Value::Object(object.collect()));
        Ok(match folder.join(GENERATION_FILE).is_file() {
            true => Self::new(object, None),
            false => Self::new(None, object),
        })
    }

    /// Returns the tokens of a vocabulary that `transformers` never generates, in ascending order:
    /// those of `suppress_tokens`, and the bad words that are one token.
    #[must_use]
    pub fn suppressed_tokens(&self, vocab: usize) -> Vec<u32> {
        let ids_of = |name| token_ids(self.0.get(name).unwrap_or(&Value::Null));
        // `transformers` drops a bad word that is an end token.
        let end_tokens = ids_of("eos_token_id");
        let words = self.bad_words().filter_map(|word| match word[..] {
            [id] if !end_tokens.contains(&id) => Some(id),
            _ => None,
        });
        let mut ids: Vec<u32> = ids_of("suppress_tokens").into_iter().chain(words).collect();
        ids.retain(|&id| (id as usize) < vocab);
        ids.sort_unstable();
        ids.dedup();
        ids
    }

    fn bad_words(&self) -> impl Iterator<Item = Vec<u32>> {
        let words = self.0.get("bad_words_ids").and_then(Value::as_array);
        words.into_iter().flatten().map(token_ids)
    }

    /// Describes the settings that have this treatment and an effect, as in `top_p 0.9`, by name. A
    /// field that `transformers` does not know is unsupported, because other engines may read it.
    #[must_use]
    pub fn named(&self, treatment: Treatment) -> Vec<String> {
        let is_greedy = self.0.get("do_sample").is_some_and(|it| *it == false);
        if treatment == Treatment::Sampling && is_greedy {
            return Vec::new();
        }
        let is_wanted = |(name, value): &(&String, &Value)| {
            let number = value.as_f64().or(value.as_bool().map(f64::from));
            let is_empty = value.as_array().is_some_and(Vec::is_empty);
            match NAMED.iter().find(|(named, ..)| named == name) {
                Some(&(_, own, neutral)) => {
                    own == treatment && number != Some(neutral) && !is_empty
                }
                None => {
                    let is_unknown = !is_setting(name) && !name.starts_with('_');
                    is_unknown && treatment == Treatment::Unsupported
                }
            }
        };
        let describe = |(name, value): (&String, &Value)| {
            format!("{} {}", quoted(name), quoted(&value.to_string()))
        };
        let mut named: Vec<String> = self.0.iter().filter(is_wanted).map(describe).collect();
        if treatment == Treatment::Unsupported && self.bad_words().any(|word| word.len() > 1) {
            named.push("bad_words_ids of several tokens".to_owned());
        }
        named.sort();
        named
    }
}

/// Shortens a text from a model's file, and takes out anything that a terminal would interpret.
fn quoted(text: &str) -> String {
    let printable = |c: char| {
        if c.is_ascii_graphic() || c == ' ' {
            c
        } else {
            '?'
        }
    };
    let mut quoted: String = text.chars().take(MAX_QUOTED_CHARS).map(printable).collect();
    if text.chars().count() > MAX_QUOTED_CHARS {
        quoted.push_str("...");
    }
    quoted
}

/// Returns the ids in a token id or a list of them.
fn token_ids(value: &Value) -> Vec<u32> {
    let values = value
        .as_array()
        .map_or(std::slice::from_ref(value), Vec::as_slice);
    let id = |value: &Value| u32::try_from(value.as_u64()?).ok();
    values.iter().filter_map(id).collect()
}

fn settings_file(folder: &Path) -> Result<Fields, ImportError> {
    let own = folder.join(GENERATION_FILE);
    let path = if own.is_file() {
        own
    } else {
        folder.join("config.json")
    };
    Fields::read_if_exists(&path)
}

/// Returns the suppressed tokens of the published model in `folder`, in ascending order.
///
/// # Errors
/// Fails if a list has another type, or if the tokens are too many.
pub fn suppressed_tokens(folder: &Path, vocab: usize) -> Result<Vec<u32>, ImportError> {
    let mut fields = settings_file(folder)?;
    // An id outside the vocabulary, such as the usual -1, matches no token.
    let is_ids = |list: &Value| {
        list.as_array()
            .is_some_and(|ids| ids.iter().all(Value::is_i64))
    };
    if let Some(list) = fields.take("suppress_tokens").filter(|list| !is_ids(list)) {
        return Err(fields.unsupported_error("suppress_tokens", &list, "a list of token ids"));
    }
    let is_words = |list: &Value| {
        list.as_array()
            .is_some_and(|words| words.iter().all(is_ids))
    };
    if let Some(list) = fields.take("bad_words_ids").filter(|list| !is_words(list)) {
        return Err(fields.unsupported_error("bad_words_ids", &list, "lists of token ids"));
    }
    let ids = GenerationSettings::read(folder)?.suppressed_tokens(vocab);
    if ids.len() > MAX_SUPPRESSED.min(vocab.saturating_sub(MIN_REMAINING)) {
        return Err(fields.unsupported_error(
            "suppress_tokens",
            &ids.into(),
            "at most 16,384 tokens, which leave at least 128 of the vocabulary",
        ));
    }
    Ok(ids)
}
