//! Lists the known request parameters: each one's type and range, and what happens if the server
//! cannot obey it. They come from OpenAI's published schema, and from llama.cpp and vLLM, whose
//! clients send extra parameters.

use super::error::RequestError;
use Schema::{Any, Boolean, Integer, List, Number, Object, Text, Word};
use serde_json::Value;

/// Maximum `n`, the number of answers per prompt, as at OpenAI. Each answer counts towards the
/// server's limit of running and queued answers.
pub const MAX_CHOICES: usize = 128;
/// Maximum number of alternatives per token, as at OpenAI.
pub const MAX_TOP_LOGPROBS: u32 = 20;
/// With this value, llama.cpp's clients ask for no token limit, or for a random seed.
pub const UNSET: i64 = -1;
/// Floating-point numbers represent every integer up to this one.
const MAX_EXACT_FLOAT: f64 = (1u64 << f64::MANTISSA_DIGITS) as f64;

/// The type and range of a parameter. Bounds are inclusive, and infinite if there is none.
#[derive(Clone, Copy)]
enum Schema {
    /// The code that reads the parameter checks it, or every value but a neutral one is refused.
    Any,
    Boolean,
    Text,
    Object,
    List,
    Number(f64, f64),
    Integer(f64, f64),
    Word(&'static [&'static str]),
}

/// The handling of a parameter that the server does not support.
#[derive(Clone, Copy)]
pub enum Fallback {
    /// It cannot change the answer, so it is dropped.
    Drop,
    /// It belongs to another route, or no model has such a setting. It is listed in `ignored`.
    Report,
    /// It is listed in `ignored`, and a server refuses the request with this hint if the answer
    /// could depend on it.
    Sampler(&'static str),
    /// The client would get something other than it asked for, so a server refuses the request with
    /// this hint.
    Refuse(&'static str),
}

/// A known parameter.
pub struct Parameter {
    name: &'static str,
    schema: Schema,
    /// The values, as JSON, with which the parameter has no effect.
    neutral_values: &'static [&'static str],
    /// The handling of any other value, unless the server supports it.
    pub fallback: Fallback,
    /// Whether an invalid or refused value fails the request in every release. Servers before 0.3.0
    /// answered without the other parameters.
    is_essential: bool,
}

const fn harmless(name: &'static str, schema: Schema) -> Parameter {
    Parameter {
        fallback: Fallback::Drop,
        ..reported(name, schema, &[])
    }
}

const fn reported(
    name: &'static str,
    schema: Schema,
    neutral_values: &'static [&'static str],
) -> Parameter {
    Parameter {
        name,
        schema,
        neutral_values,
        fallback: Fallback::Report,
        is_essential: false,
    }
}

const fn essential(
    name: &'static str,
    schema: Schema,
    neutral_values: &'static [&'static str],
) -> Parameter {
    Parameter {
        is_essential: true,
        ..reported(name, schema, neutral_values)
    }
}

const fn sampler(
    name: &'static str,
    schema: Schema,
    neutral_values: &'static [&'static str],
    hint: &'static str,
) -> Parameter {
    Parameter {
        fallback: Fallback::Sampler(hint),
        ..reported(name, schema, neutral_values)
    }
}

const fn refused(
    name: &'static str,
    schema: Schema,
    neutral_values: &'static [&'static str],
    hint: &'static str,
) -> Parameter {
    Parameter {
        is_essential: true,
        ..unsupported(name, schema, neutral_values, hint)
    }
}

const fn unsupported(
    name: &'static str,
    schema: Schema,
    neutral_values: &'static [&'static str],
    hint: &'static str,
) -> Parameter {
    Parameter {
        fallback: Fallback::Refuse(hint),
        ..reported(name, schema, neutral_values)
    }
}

const ANY_NUMBER: Schema = Number(f64::NEG_INFINITY, f64::INFINITY);
const ANY_INTEGER: Schema = Integer(f64::NEG_INFINITY, f64::INFINITY);
const NOT_NEGATIVE: Schema = Number(0.0, f64::INFINITY);
const COUNT: Schema = Integer(0.0, f64::INFINITY);
const COUNT_OR_UNSET: Schema = Integer(UNSET as f64, f64::INFINITY);
const PROBABILITY: Schema = Number(0.0, 1.0);
const PENALTY: Schema = Number(-2.0, 2.0);
const CHOICES: Schema = Integer(1.0, MAX_CHOICES as f64);
const ALTERNATIVES: Schema = Integer(0.0, MAX_TOP_LOGPROBS as f64);

const TEXT_ONLY: &str = "answers are text";
const ONE_ANSWER: &str =
    "greedy decoding gives one answer per prompt: remove it, or set a `temperature` to sample";
const NO_RANKING: &str = "answers are not ranked: use `n`, and choose one in the client";
const NO_ECHO: &str = "only /v1/completions repeats the prompt";
const NO_PENALTIES: &str = "penalties need an int16 decoder with public weights and layer groups, \
                            which no upstream serves";
const NO_BIAS: &str = "a bias needs an int16 decoder with public weights and layer groups, which \
                       no upstream serves";
const USE_BIAS: &str = "use `logit_bias`";
const NO_LOGPROBS: &str = "log-probabilities need an int16 decoder whose weights are public";
const NO_SCHEMA: &str = "structured output needs an int16 decoder with public weights and the \
                         default suite, which no upstream serves";
const NO_CHOICES: &str = "limits on the choice of tokens need an int16 decoder with public weights \
                          and layer groups, which no upstream serves";
const NO_FUNCTIONS: &str = "use `tools` and `tool_choice`, which replace it";
const NO_TOOLS: &str = "use /v1/chat/completions or /v1/responses";
const NO_SUFFIX: &str = "texts are completed at their end only";
const NO_OTHER_END: &str =
    "an upstream's answer ends at an end token, at `stop` or at `max_tokens`";
const NO_ADAPTERS: &str = "register the model with its adapter, and request that model";
const NO_TRUNCATION: &str = "prompts are not truncated: shorten the prompt in the client";
const NO_TEMPLATE: &str = "only the template that the model id covers is used: remove it";
const ONLY_GREEDY: &str =
    "this server gives only this model's greedy answer: set `temperature` to 0";
const NO_LIMITS: &str = "`top_k` can be at most 32768, and the limits on sampling need an int16 decoder \
                         with public weights, which no upstream serves. Without layer groups, it \
                         also needs a `top_k` of at most 100, and takes no `min_p`";
const NO_REPETITION: &str = "it must be from 0.1 to 10, and needs an int16 decoder with public \
                             weights and layer groups, which no upstream serves";
const FIXED_TEXT: &str = "a proof fixes how an answer's tokens become text: remove it, and use \
                          `return_token_ids`";
const FIXED_PROMPT: &str = "send the prompt as token ids to /v1/completions";
const NOT_AVAILABLE: &str = "this server has no such feature: remove it";

const PARAMETERS: &[Parameter] = &[
    // OpenAI's parameters.
    refused("audio", Object, &[], TEXT_ONLY),
    refused("best_of", Integer(0.0, 20.0), &["1"], NO_RANKING),
    essential("dimensions", Integer(1.0, f64::INFINITY), &[]),
    refused("echo", Boolean, &["false"], NO_ECHO),
    essential("encoding_format", Word(&["float", "base64"]), &[]),
    refused("frequency_penalty", PENALTY, &["0"], NO_PENALTIES),
    refused(
        "function_call",
        Any,
        &["\"none\"", "\"auto\""],
        NO_FUNCTIONS,
    ),
    refused("functions", List, &["[]"], NO_FUNCTIONS),
    refused("logit_bias", Any, &["{}", "[]"], NO_BIAS),
    refused("logprobs", Any, &["false"], NO_LOGPROBS),
    essential("max_completion_tokens", COUNT_OR_UNSET, &[]),
    essential("max_tokens", COUNT_OR_UNSET, &[]),
    harmless("metadata", Object),
    refused("modalities", List, &["[\"text\"]"], TEXT_ONLY),
    unsupported("moderation", Object, &[], NOT_AVAILABLE),
    refused("n", CHOICES, &["1"], ONE_ANSWER),
    harmless("parallel_tool_calls", Boolean),
    harmless("prediction", Object),
    refused("presence_penalty", PENALTY, &["0"], NO_PENALTIES),
    harmless("prompt_cache_key", Text),
    harmless("prompt_cache_options", Object),
    harmless("prompt_cache_retention", Text),
    reported("reasoning_effort", Text, &[]),
    refused(
        "response_format",
        Object,
        &[r#"{"type":"text"}"#],
        NO_SCHEMA,
    ),
    sampler("seed", ANY_INTEGER, &["-1"], ONLY_GREEDY),
    harmless("service_tier", Text),
    harmless("store", Boolean),
    essential("stream", Boolean, &["false"]),
    refused("suffix", Text, &["\"\""], NO_SUFFIX),
    sampler("temperature", Number(0.0, 2.0), &["0"], ONLY_GREEDY),
    unsupported("tool_choice", Any, &["\"none\"", "\"auto\""], NO_TOOLS),
    refused("tools", List, &["[]"], NO_TOOLS),
    refused("top_logprobs", ALTERNATIVES, &["0"], NO_LOGPROBS),
    sampler("top_p", PROBABILITY, &["1"], NO_LIMITS),
    reported(
        "verbosity",
        Word(&["low", "medium", "high"]),
        &["\"medium\""],
    ),
    refused("web_search_options", Object, &[], NOT_AVAILABLE),
    // Parameters of the Responses API only.
    unsupported("background", Boolean, &["false"], NOT_AVAILABLE),
    reported("max_output_tokens", Integer(1.0, f64::INFINITY), &[]),
    // It limits only the tools that OpenAI runs itself.
    harmless("max_tool_calls", COUNT),
    reported("reasoning", Object, &["{}"]),
    reported("text", Object, &[]),
    reported("truncation", Word(&["auto", "disabled"]), &["\"disabled\""]),
    // Parameters of llama.cpp and vLLM.
    reported("add_generation_prompt", Boolean, &[]),
    unsupported("add_special_tokens", Boolean, &[], FIXED_PROMPT),
    unsupported("allowed_token_ids", List, &[], NO_CHOICES),
    unsupported("bad_words", List, &["[]"], USE_BIAS),
    harmless("cache_prompt", Boolean),
    harmless("cache_salt", Text),
    unsupported("chat_template", Text, &[], NO_TEMPLATE),
    reported("chat_template_kwargs", Object, &[]),
    reported("continue_final_message", Boolean, &[]),
    unsupported(
        "documents",
        Any,
        &["[]"],
        "put them into `chat_template_kwargs`",
    ),
    sampler("dry_multiplier", NOT_NEGATIVE, &["0"], NOT_AVAILABLE),
    sampler("dynatemp_range", ANY_NUMBER, &["0"], NOT_AVAILABLE),
    unsupported("grammar", Text, &["\"\""], NO_SCHEMA),
    unsupported("guided_choice", Any, &[], NO_SCHEMA),
    unsupported("guided_grammar", Any, &[], NO_SCHEMA),
    unsupported("guided_json", Any, &[], NO_SCHEMA),
    unsupported("guided_regex", Any, &[], NO_SCHEMA),
    unsupported("guided_whitespace_pattern", Text, &[], NOT_AVAILABLE),
    harmless("id_slot", ANY_INTEGER),
    unsupported("ignore_eos", Boolean, &["false"], NO_OTHER_END),
    unsupported("include_reasoning", Boolean, &["true"], FIXED_TEXT),
    unsupported(
        "include_stop_str_in_output",
        Boolean,
        &["false"],
        FIXED_TEXT,
    ),
    unsupported("json_schema", Any, &[], NO_SCHEMA),
    unsupported("length_penalty", ANY_NUMBER, &["1"], NOT_AVAILABLE),
    unsupported("logits_processors", List, &["[]"], NOT_AVAILABLE),
    unsupported("lora", List, &["[]"], NO_ADAPTERS),
    sampler("min_p", PROBABILITY, &["0"], NO_LIMITS),
    unsupported("min_tokens", COUNT, &["0"], NO_CHOICES),
    sampler("mirostat", Integer(0.0, 2.0), &["0"], NOT_AVAILABLE),
    reported("n_predict", COUNT_OR_UNSET, &[]),
    unsupported("n_probs", COUNT, &["0"], "use `logprobs`"),
    unsupported("prompt_embeds", Any, &[], FIXED_PROMPT),
    unsupported("prompt_logprobs", Any, &[], "use `logprobs` and `echo`"),
    sampler(
        "repeat_penalty",
        NOT_NEGATIVE,
        &["1"],
        "use `repetition_penalty`",
    ),
    sampler("repetition_penalty", NOT_NEGATIVE, &["1"], NO_REPETITION),
    unsupported("repetition_detection", Object, &["{}"], NO_OTHER_END),
    unsupported(
        "return_tokens_as_token_ids",
        Boolean,
        &["false"],
        FIXED_TEXT,
    ),
    unsupported("skip_special_tokens", Boolean, &["true"], FIXED_TEXT),
    unsupported(
        "spaces_between_special_tokens",
        Boolean,
        &["true"],
        FIXED_TEXT,
    ),
    unsupported("stop_token_ids", List, &["[]"], NO_OTHER_END),
    unsupported(
        "structural_tag",
        Any,
        &[],
        "use `response_format` or strict tools",
    ),
    unsupported("structured_outputs", Any, &[], NO_SCHEMA),
    unsupported(
        "thinking_token_budget",
        Any,
        &[],
        "use `reasoning_effort` and `max_tokens`",
    ),
    // Greedy decoding obeys a `top_k` of 1, and the other two values turn it off.
    sampler("top_k", COUNT_OR_UNSET, &["-1", "0", "1"], NO_LIMITS),
    sampler("top_n_sigma", ANY_NUMBER, &["-1", "0"], NOT_AVAILABLE),
    unsupported("truncate_prompt_tokens", ANY_INTEGER, &[], NO_TRUNCATION),
    sampler("typical_p", PROBABILITY, &["1"], NOT_AVAILABLE),
    unsupported("use_beam_search", Boolean, &["false"], NOT_AVAILABLE),
    unsupported("vllm_xargs", Object, &["{}"], NOT_AVAILABLE),
    sampler("xtc_probability", PROBABILITY, &["0"], NOT_AVAILABLE),
    // Obelysk's own parameter.
    refused("token_choices", List, &["[]"], NO_CHOICES),
];

/// The fields of the three APIs that change an answer, but that [`PARAMETERS`] leaves to their readers.
const FIELDS_WITH_EFFECT: [&str; 8] = [
    "instructions",
    "previous_response_id",
    "seed_key",
    "seed_nonce",
    "stop",
    "stop_sequences",
    "system",
    "thinking",
];

/// Returns whether a reader that drops this field of a request could get another answer than the
/// server.
#[must_use]
pub fn changes_answer(name: &str, value: &Value) -> bool {
    let Some(parameter) = Parameter::named(name) else {
        let is_empty = value.is_null() || value == "" || *value == Value::Array(Vec::new());
        return FIELDS_WITH_EFFECT.contains(&name) && !is_empty;
    };
    // Data sets have texts under such names as `text` and `reasoning`, which no server would obey.
    let is_data = matches!(parameter.schema, Object) && !value.is_object();
    let is_harmless = matches!(parameter.fallback, Fallback::Drop) || name == "stream";
    !(value.is_null() || is_data || is_harmless || parameter.is_neutral(value))
}

impl Parameter {
    /// Finds a parameter by its name.
    pub fn named(name: &str) -> Option<&'static Self> {
        PARAMETERS.iter().find(|parameter| parameter.name == name)
    }

    /// Checks the type and range of a value. An integer that is written like `8.0` becomes `8`, as
    /// in JSON Schema.
    ///
    /// # Errors
    /// The value has another type or is out of range.
    pub fn check(&self, value: &mut Value) -> Result<(), RequestError> {
        if let (Integer(..), Some(number)) = (self.schema, value.as_f64())
            && value.is_f64()
            && number.fract() == 0.0
            && number.abs() <= MAX_EXACT_FLOAT
        {
            *value = Value::from(number as i64);
        }
        let code = if !self.schema.has_type(value) {
            "invalid_type"
        } else if !self.schema.is_in_range(value) {
            "invalid_value"
        } else {
            return Ok(());
        };
        let text = format!("`{}` must be {}", self.name, self.schema.describe());
        Err(RequestError::invalid_field(code, self.name, text))
    }

    /// Whether a server before release 0.3.0 answers without the parameter, because it cannot use
    /// this value.
    pub(crate) fn is_skipped(&self, value: &mut Value) -> bool {
        match self.fallback {
            _ if self.is_essential => false,
            Fallback::Refuse(_) => !self.is_neutral(value),
            _ => self.check(value).is_err(),
        }
    }

    /// Whether the parameter has no effect with this value.
    pub fn is_neutral(&self, value: &Value) -> bool {
        self.neutral_values
            .iter()
            .any(|neutral| match value.as_f64() {
                Some(number) => neutral.parse() == Ok(number),
                None => serde_json::from_str(neutral).is_ok_and(|neutral: Value| neutral == *value),
            })
    }
}

impl Schema {
    fn has_type(self, value: &Value) -> bool {
        match self {
            Any => true,
            Boolean => value.is_boolean(),
            Text | Word(_) => value.is_string(),
            Object => value.is_object(),
            List => value.is_array(),
            Number(..) => value.is_number(),
            Integer(..) => value.is_i64() || value.is_u64(),
        }
    }

    fn is_in_range(self, value: &Value) -> bool {
        match self {
            Number(min, max) | Integer(min, max) => value
                .as_f64()
                .is_some_and(|number| (min..=max).contains(&number)),
            Word(words) => words.iter().any(|word| value == word),
            _ => true,
        }
    }

    fn describe(self) -> String {
        let bounded = |noun: &str, min: f64, max: f64| match (min.is_finite(), max.is_finite()) {
            (true, true) => format!("{noun} from {min} to {max}"),
            (true, false) => format!("{noun} of at least {min}"),
            (false, _) => noun.to_owned(),
        };
        match self {
            Any => "a JSON value".to_owned(),
            Boolean => "true or false".to_owned(),
            Text => "a text".to_owned(),
            Object => "an object".to_owned(),
            List => "a list".to_owned(),
            Number(min, max) => bounded("a number", min, max),
            Integer(min, max) => bounded("an integer", min, max),
            Word(words) => format!("`{}`", words.join("` or `")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn names_are_unique_and_neutral_values_are_valid() {
        for parameter in PARAMETERS {
            let name = parameter.name;
            let namesakes = PARAMETERS.iter().filter(|other| other.name == name);
            assert_eq!(namesakes.count(), 1, "{name}");
            for neutral in parameter.neutral_values {
                let mut value = serde_json::from_str(neutral).unwrap();
                assert_eq!(parameter.check(&mut value), Ok(()), "{name}");
                assert!(parameter.is_neutral(&value), "{name}");
            }
        }
    }

    #[test]
    fn errors_name_the_type_and_range() {
        let range = "a number from 0 to 2";
        for (name, mut value, code, expected) in [
            ("temperature", json!(5), "invalid_value", range),
            ("temperature", json!(-1), "invalid_value", range),
            ("temperature", json!("0.7"), "invalid_type", range),
            ("top_p", json!(95), "invalid_value", "a number from 0 to 1"),
            (
                "top_k",
                json!(0.5),
                "invalid_type",
                "an integer of at least -1",
            ),
            ("seed", json!(1e30), "invalid_type", "an integer"),
            ("n", json!(129), "invalid_value", "an integer from 1 to 128"),
            ("store", json!("no"), "invalid_type", "true or false"),
            (
                "encoding_format",
                json!("hex"),
                "invalid_value",
                "`float` or `base64`",
            ),
        ] {
            let error = Parameter::named(name).unwrap().check(&mut value);
            let text = format!("`{name}` must be {expected}");
            assert_eq!(error, Err(RequestError::invalid_field(code, name, text)));
        }
    }
}
