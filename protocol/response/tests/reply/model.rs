//! A tokenizer and a chat template, without weights.

use obelysk_response::reply::{
    Abilities, Completion, Dialect, EncodedPrompt, Kind, Reply, Request, RequestError,
    RequestRules, read_request,
};
use obelysk_text::chat::Template;
use obelysk_text::tokenizer::{self, Tokenize};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use tokenizers::Tokenizer;

/// The special tokens of gpt-oss.
pub const HARMONY: [&str; 7] = [
    "<|start|>",
    "<|channel|>",
    "<|message|>",
    "<|constrain|>",
    "<|end|>",
    "<|call|>",
    "<|return|>",
];
/// Writes the call `c` as Qwen2.5 does.
pub const JSON_CALL: &str = "<tool_call>{{ c | tojson }}</tool_call>";

/// Returns a template that writes each call `c` with `call`.
pub fn template(call: &str) -> String {
    let text = "{% if tools %}{{ tools | tojson }}{% endif %}{{ mood }}{% for m in messages %}\
        [{{ m.role }}]{{ m.reasoning_content }}{{ m.content }}{% for k in m.tool_calls %}\
        {% set c = k.function %}CALL{% endfor %};{% endfor %}\
        {% if add_generation_prompt %}[assistant]{{ opening }}{% endif %}";
    text.replace("CALL", call)
}

/// Returns a tokenizer whose ids are bytes, followed by these special tokens.
pub fn byte_tokenizer(special: &[&str]) -> Tokenizer {
    let mut spare = '\u{100}'..;
    let mut letter = |byte: u8| match byte {
        b'!'..=b'~' | 0xa1..=0xac | 0xae.. => char::from(byte),
        _ => spare.next().unwrap(),
    };
    let vocab: Map<_, _> = (0..=255)
        .map(|byte| (letter(byte).to_string(), json!(byte)))
        .collect();
    let added = special.iter().zip(256..).map(|(name, id)| {
        json!({ "id": id, "content": name, "special": true, "normalized": false, "single_word": false, "lstrip": false, "rstrip": false })
    });
    let bytes = json!({ "type": "ByteLevel", "add_prefix_space": false, "trim_offsets": false, "use_regex": false });
    let file = json!({
        "version": "1.0", "added_tokens": added.collect::<Value>(), "pre_tokenizer": bytes, "decoder": bytes,
        "model": { "type": "BPE", "vocab": vocab, "merges": [] },
    });
    tokenizer::parse(file.to_string().as_bytes()).unwrap()
}

/// A tokenizer whose tokens are the given pieces of a text.
struct Pieces(Vec<String>);

impl Tokenize for Pieces {
    fn to_ids(&self, _: &str, _: bool) -> Option<Vec<u32>> {
        None
    }

    fn to_text(&self, ids: &[u32], _: bool) -> Option<String> {
        Some(ids.iter().map(|&id| self.0[id as usize].as_str()).collect())
    }
}

/// Returns a chat request with these additional fields.
pub fn chat(mut fields: Value) -> Value {
    fields["model"] = json!("m");
    if fields["messages"].is_null() {
        fields["messages"] = json!([{ "role": "user", "content": "Hi" }]);
    }
    fields
}

/// Returns a chat request that offers the tools `add` and `clock`.
pub fn chat_with_tools(mut fields: Value) -> Value {
    let schema = json!({
        "type": "object", "$defs": { "code": { "enum": ["5"], "allOf": [{ "$ref": "#/$defs/code" }] } },
        "properties": {
            "text": { "type": "string" }, "count": { "type": "integer" }, "code": { "$ref": "#/$defs/code" },
            "note": { "anyOf": [{ "type": "string" }, { "type": "null" }] },
        },
    });
    fields["tools"] = json!([
        { "type": "function", "function": { "name": "add", "parameters": schema } },
        { "type": "function", "function": { "name": "clock" } },
    ]);
    chat(fields)
}

/// Returns a reply as `[reasoning, content, [name, arguments]...]`.
pub fn parts(reply: &Reply) -> Value {
    let calls = reply.calls.iter().map(|call| {
        let arguments: Value = serde_json::from_str(&call.arguments).unwrap();
        json!([call.name, arguments])
    });
    [json!(reply.reasoning), json!(reply.content)]
        .into_iter()
        .chain(calls)
        .collect()
}

pub struct Model {
    pub tokenizer: Tokenizer,
    pub template: Template,
    pub dialect: Dialect,
}

impl Model {
    pub fn new(template: &str, special: &[&str]) -> Self {
        let tokens = [("bos_token", "<s>"), ("eos_token", "</s>")];
        let tokens = BTreeMap::from(tokens.map(|(name, text)| (name.to_owned(), text.to_owned())));
        Self {
            tokenizer: byte_tokenizer(special),
            template: Template::new(template.to_owned(), tokens)
                .unwrap()
                .at_time(0),
            dialect: Dialect::Current,
        }
    }

    pub fn request(&self, body: &Value) -> Result<Request, RequestError> {
        let rules = RequestRules {
            dialect: self.dialect,
            ..RequestRules::default()
        };
        read_request(Kind::Chat, body.to_string().as_bytes(), rules, |_| {
            Abilities::ALL
        })
    }

    pub fn encode(&self, body: &Value) -> Result<EncodedPrompt, RequestError> {
        let (prompt, _) = &self.request(body)?.prompts[0];
        prompt.encode(&self.tokenizer, Some(&self.template), self.dialect)
    }

    /// Returns the text of a request's prompt.
    pub fn prompt(&self, body: &Value) -> String {
        self.tokenizer
            .to_text(&self.encode(body).unwrap().ids, true)
            .unwrap()
    }

    /// Reads an answer that is followed by an end token.
    pub fn complete(&self, prompt: &EncodedPrompt, answer: &str) -> Completion {
        let mut ids = self.tokenizer.to_ids(answer, false).unwrap();
        ids.push(u32::MAX);
        prompt.read(&self.tokenizer, &ids, &[u32::MAX], &[])
    }

    /// Returns the reply in an answer, after checking that other divisions into tokens agree.
    pub fn reply(&self, prompt: &EncodedPrompt, answer: &str) -> Reply {
        let reply = self.complete(prompt, answer).reply;
        let mut prompt = prompt.clone();
        prompt.ids.clear();
        let letters: Vec<char> = answer.chars().collect();
        for size in [1, 2, 7, usize::MAX] {
            let pieces = Pieces(letters.chunks(size).map(String::from_iter).collect());
            let ids: Vec<u32> = (0..pieces.0.len() as u32).collect();
            let mut other = prompt.read(&pieces, &ids, &[], &[]).reply;
            // Only the ids of calls may depend on the tokens.
            for (call, own) in other.calls.iter_mut().zip(&reply.calls) {
                call.id.clone_from(&own.id);
            }
            assert_eq!(other, reply, "{answer:?} by {size}");
        }
        reply
    }
}
