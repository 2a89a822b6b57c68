//! Tests the grammar of whole replies: reasoning, calls and content.

use crate::model::{HARMONY, JSON_CALL, Model, chat, parts, template};
use obelysk_protocol::circuit::lists::{MAX_MASKED_TOKENS, TokenMask};
use obelysk_response::reply::{Completion, EncodedPrompt, Request, RequestError};
use obelysk_response::schema::{Constraint, SchemaError, Vocabulary};
use obelysk_text::tokenizer::Tokenize;
use serde_json::{Value, json};
use std::sync::Arc;

/// The end token, which is each tokenizer's first special one.
pub const END: u32 = 256;

/// A notation, with the way to write calls of `pay` and `note` in it.
pub struct Notation {
    pub template: &'static str,
    pub special: &'static [&'static str],
    /// Two calls. `N` stands for the first one's amount.
    pub calls: &'static str,
}

pub const NOTATIONS: [Notation; 9] = [
    Notation {
        template: JSON_CALL,
        special: &["<think>", "</think>"],
        calls: "<tool_call>\n{\"name\": \"pay\", \"arguments\": {\"euros\": N}}\n</tool_call>\n\
                <tool_call>\n{\"name\": \"note\", \"arguments\": {\"x\": 1}}\n</tool_call>",
    },
    Notation {
        template: JSON_CALL,
        special: &["<tool_call>", "</tool_call>"],
        calls: r#"<tool_call>{"name":"pay","arguments":{"euros":N}}</tool_call><tool_call>{"name":"note","parameters":{"x":1}}"#,
    },
    Notation {
        template: "[TOOL_CALLS] [{{ c | tojson }}]",
        special: &["[TOOL_CALLS]", "[THINK]", "[/THINK]"],
        calls: r#"[TOOL_CALLS][{"name": "pay", "arguments": {"euros": N}, "id": "a"}, {"name": "note", "arguments": {"x": 1}}]"#,
    },
    Notation {
        template: "<|tool_call|>[{{ c | tojson }}]",
        special: &["<|tool_call|>"],
        calls: r#"<|tool_call|>[{"name": "pay", "arguments": {"euros": N}}, {"name": "note", "arguments": {"x": 1}}]"#,
    },
    Notation {
        template: "<|python_tag|>{{ c | tojson }}",
        special: &["<|python_tag|>"],
        calls: r#"<|python_tag|>{"name": "pay", "parameters": {"euros": N}}; {"type": "function", "name": "note", "parameters": {"x": 1}}"#,
    },
    Notation {
        template: "[TOOL_CALLS]{{ c.name }}[ARGS]{{ c.arguments | tojson }}",
        special: &["[TOOL_CALLS]", "[ARGS]", "[CALL_ID]"],
        calls: r#"[TOOL_CALLS]pay[ARGS]{"euros": N}[TOOL_CALLS]note[CALL_ID]a1[ARGS]{"x": 1}"#,
    },
    Notation {
        template: "<tool_call><function={{ c.name }}><parameter=city>{{ c.arguments.city }}\
                   </parameter></function></tool_call>",
        special: &[],
        calls: "<tool_call>\n<function=pay>\n<parameter=euros>\nN\n</parameter>\n</function>\n\
                </tool_call>\n<tool_call>\n<function=note>\n<parameter=x>\n1\n</parameter>\n\
                </function>\n</tool_call>",
    },
    Notation {
        template: "<tool_call>{{ c.name }}<arg_key>city</arg_key><arg_value>Oslo</arg_value></tool_call>",
        special: &["<arg_key>"],
        calls: "<tool_call>pay\n<arg_key>euros</arg_key>\n<arg_value>N</arg_value>\n</tool_call>\
                <tool_call>note<arg_key>x</arg_key><arg_value>1</arg_value></tool_call>",
    },
    Notation {
        template: "<|channel|>commentary to=functions.{{ c.name }}<|message|>{{ c.arguments | tojson }}<|call|>",
        special: &HARMONY,
        calls: "<|channel|>commentary to=functions.pay <|constrain|>json<|message|>{\"euros\": N}<|end|>\
                <|start|>assistant to=functions.note<|channel|>commentary json<|message|>{\"x\": 1}",
    },
];

impl Notation {
    pub fn model(&self) -> Model {
        Model::new(
            &template(self.template),
            &[&["<end>"], self.special].concat(),
        )
    }

    pub fn calls(&self, euros: &str) -> String {
        let amount = self.calls.find("euros").unwrap();
        let (before, after) = self.calls.split_at(amount);
        before.to_owned() + &after.replacen('N', euros, 1)
    }
}

/// A request as a server prepares it.
pub struct Prepared<'a> {
    model: &'a Model,
    pub vocabulary: Arc<Vocabulary>,
    pub request: Request,
    pub prompt: EncodedPrompt,
}

impl<'a> Prepared<'a> {
    /// Encodes the prompt with `prompter`, and generates with the tokens of `model`.
    pub fn with_tokens(
        prompter: &Model,
        model: &'a Model,
        fields: Value,
    ) -> Result<Self, RequestError> {
        let body = chat(fields);
        Self::of(model, model.request(&body)?, prompter.encode(&body)?)
    }

    /// Constrains a request that has been read, and whose prompt has been encoded.
    pub fn of(
        model: &'a Model,
        mut request: Request,
        mut prompt: EncodedPrompt,
    ) -> Result<Self, RequestError> {
        let size = model.tokenizer.get_vocab_size(true) as u32;
        let vocabulary = Vocabulary::new(&model.tokenizer, size, &[END]).unwrap();
        request.constrain(std::slice::from_mut(&mut prompt), &vocabulary)?;
        Ok(Self {
            model,
            vocabulary,
            request,
            prompt,
        })
    }

    pub fn new(model: &'a Model, fields: Value) -> Self {
        Self::with_tokens(model, model, fields).unwrap()
    }

    pub fn constraint(&self) -> &Constraint {
        self.request.decoding.constraint.as_ref().unwrap()
    }

    pub fn ids(&self, answer: &str) -> Vec<u32> {
        [
            self.model.tokenizer.to_ids(answer, false).unwrap(),
            vec![END],
        ]
        .concat()
    }

    pub fn masks(&self, answer: &str) -> Result<Vec<TokenMask>, SchemaError> {
        self.constraint().masks(&self.vocabulary, &self.ids(answer))
    }

    pub fn read(&self, ids: &[u32]) -> Completion {
        let stops = &self.request.stops;
        self.prompt.read(&self.model.tokenizer, ids, &[END], stops)
    }

    /// Returns the parts of an answer that the masks allow, and that is complete.
    pub fn reply(&self, answer: &str) -> Value {
        assert_eq!(self.masks(answer).map(drop), Ok(()), "{answer}");
        let completion = self.read(&self.ids(answer));
        assert_ne!(completion.finish_reason, "length", "{answer}");
        parts(&completion.reply)
    }

    pub fn forbids(&self, answer: &str) -> bool {
        self.masks(answer) == Err(SchemaError::Violated)
    }

    /// Returns the text of the tokens at free positions.
    pub fn free_text(&self, answer: &str) -> String {
        let masks = self.masks(answer).unwrap();
        let mut ids = self.ids(answer);
        let mut masks = masks.iter();
        ids.retain(|_| masks.next().is_none_or(TokenMask::is_free));
        self.model.tokenizer.to_text(&ids, true).unwrap()
    }
}

fn record(properties: &Value) -> Value {
    let names: Vec<_> = properties.as_object().unwrap().keys().collect();
    json!({ "type": "object", "properties": properties, "required": names, "additionalProperties": false })
}

fn strict_tool(name: &str, parameters: &Value) -> Value {
    json!({ "type": "function", "function": { "name": name, "strict": true, "parameters": parameters } })
}

/// Returns the strict tool `pay`, and the tool `note`, which is not strict.
pub fn tools() -> Value {
    let euros = json!({ "euros": { "type": "integer", "minimum": 1, "maximum": 8 } });
    let note = json!({ "type": "function", "function": { "name": "note" } });
    json!([strict_tool("pay", &record(&euros)), note])
}

pub fn json_format(schema: &Value) -> Value {
    json!({ "type": "json_schema", "json_schema": { "name": "n", "schema": schema } })
}

/// Returns the format of content such as `{"ok": "yes"}`.
pub fn output() -> Value {
    json_format(&record(&json!({ "ok": { "type": "string" } })))
}

#[test]
fn strict_and_other_tools_are_called_in_parallel_in_every_notation() {
    let both = json!(["", "", ["pay", { "euros": 5 }], ["note", { "x": 1 }]]);
    for notation in NOTATIONS {
        let model = notation.model();
        for format in [Value::Null, output()] {
            let mut fields = json!({ "tools": tools(), "response_format": format });
            let auto = Prepared::new(&model, fields.clone());
            assert!(auto.request.ignored.is_empty(), "{}", notation.calls);
            assert_eq!(auto.reply(&notation.calls("5")), both);
            assert!(auto.forbids(&notation.calls("9")), "{}", notation.calls);
            assert_eq!(auto.constraint().released(), None);
            fields["parallel_tool_calls"] = json!(false);
            assert!(Prepared::new(&model, fields).forbids(&notation.calls("5")));
        }
    }
}

/// Stored proofs have these masks. Other ones need a new grammar number.
#[test]
fn the_masks_of_every_notation_never_change() {
    let mut hash = blake3::Hasher::new();
    for notation in NOTATIONS {
        let model = notation.model();
        for format in [Value::Null, output()] {
            let fields = json!({ "tools": tools(), "response_format": format });
            let prepared = Prepared::new(&model, fields);
            hash.update(json!(prepared.constraint()).to_string().as_bytes());
            for mask in prepared.masks(&notation.calls("5")).unwrap() {
                hash.update(json!(mask.words()).to_string().as_bytes());
            }
        }
    }
    assert_eq!(&hash.finalize().to_hex()[..16], "5fe4cfff67e53738");
}

#[test]
fn a_demanded_call_continues_its_prompt_in_every_notation() {
    let named = json!({ "type": "function", "function": { "name": "pay" } });
    for notation in NOTATIONS {
        let model = notation.model();
        for choice in [json!("required"), named.clone()] {
            let fields = json!({ "tools": tools(), "tool_choice": choice });
            let demanded = Prepared::new(&model, fields);
            assert!(demanded.request.ignored.is_empty());
            assert!(demanded.forbids("Hello") && demanded.forbids(""));
            if choice == "required" {
                // In every notation, the prompt ends just before the tool's name.
                let prefix = demanded.constraint().prefix();
                let before_name = prefix.ends_with("function") || prefix.ends_with("functions");
                let rest = |euros| {
                    let calls = notation.calls(euros);
                    calls[calls.find("pay").unwrap() - usize::from(before_name)..].to_owned()
                };
                assert_eq!(
                    demanded.reply(&rest("5"))[2],
                    json!(["pay", { "euros": 5 }])
                );
                assert!(demanded.forbids(&rest("0")));
            }
        }
    }
}

#[test]
fn reasoning_and_text_before_a_call_are_free() {
    let model = NOTATIONS[0].model();
    let auto = Prepared::new(&model, json!({ "tools": tools() }));
    let [valid, invalid] = ["5", "9"].map(|euros| NOTATIONS[0].calls(euros));
    let thought = format!("<think>{invalid}</think>");
    for text in ["Hello", "{\"name\": \"Ada\"} <tool", &thought] {
        assert_eq!(auto.masks(text), Ok(Vec::new()));
    }
    let answer = format!("{thought}I pay. {valid}");
    assert_eq!(
        auto.free_text(&answer),
        format!("{thought}I pay. <tool_call>\n<tool_call><end>")
    );
    assert_eq!(auto.reply(&answer)[1], "I pay.");
    assert_eq!(auto.reply(&format!("{valid} Done."))[1], "Done.");
    assert!(auto.forbids(&format!("{valid} And {invalid}")));

    // A call without its tag is free text, so it counts only if it is valid.
    let bare = |euros| format!(r#"{{"name": "pay", "arguments": {{"euros": {euros}}}}}"#);
    assert_eq!(auto.reply(&bare(5))[2][0], "pay");
    assert_eq!(auto.reply(&bare(9)), json!(["", bare(9)]));
}

/// SmolLM3 wants to write its answer after its calls. If only a call or the end could follow, it
/// would repeat the calls up to the token limit.
#[test]
fn with_a_schema_other_text_after_a_call_ends_the_reply() {
    let model = NOTATIONS[0].model();
    let fields = json!({ "tools": tools(), "response_format": output() });
    let both = Prepared::new(&model, fields);
    let calls = NOTATIONS[0].calls("5");
    for text in ["\n\n{", "N", " <b", &" ".repeat(33)] {
        let answer = format!("{calls}{text}");
        assert_eq!(both.reply(&answer), both.reply(&calls));
        assert_eq!(both.read(&both.ids(&answer)).finish_reason, "tool_calls");
        assert!(both.forbids(&format!("{answer}{calls}")), "{text}");
    }
    assert!(both.forbids(&format!("{calls}\n\n{}", NOTATIONS[0].calls("9"))));
    let cut = both.read(&both.ids(&format!("{calls}<tool_call>{{")));
    assert_eq!(cut.finish_reason, "length");
}

#[test]
fn a_root_without_a_type_is_an_object_unless_that_would_allow_more() {
    let model = NOTATIONS[0].model();
    let content =
        |schema: &Value| Prepared::new(&model, json!({ "response_format": json_format(schema) }));
    assert!(content(&json!({ "properties": { "a": true } })).forbids("5"));
    let negated = json!({ "properties": { "a": { "not": { "$ref": "#" } } } });
    let fields = json!({ "response_format": json_format(&negated) });
    let outcome = Prepared::with_tokens(&model, &model, fields);
    assert!(
        outcome
            .ok()
            .is_none_or(|prepared| prepared.forbids(r#"{"a":5}"#))
    );
    let tool = Prepared::new(&model, json!({ "tools": [strict_tool("f", &negated)] }));
    assert_eq!(tool.request.ignored, ["tools.strict", "tools[0].strict"]);
}

#[test]
fn with_tools_and_a_schema_the_content_is_valid_whatever_its_strings_say() {
    for notation in NOTATIONS {
        let model = notation.model();
        let both = Prepared::new(
            &model,
            json!({ "tools": tools(), "response_format": output() }),
        );
        let content = json!({ "ok": format!("<think>{}", notation.calls("5")) }).to_string();
        let header = if notation.special == HARMONY {
            "<|channel|>final<|message|>"
        } else {
            ""
        };
        // No special token is allowed in a string, but its name can be spelled.
        let mut ids = both.ids(header);
        ids.splice(ids.len() - 1..ids.len() - 1, content.bytes().map(u32::from));
        both.constraint().masks(&both.vocabulary, &ids).unwrap();
        let completion = both.read(&ids);
        assert_eq!(parts(&completion.reply), json!(["", content]));
        assert_eq!(completion.finish_reason, "stop");
        for text in ["", "Hello", "{\"ok\": 1}"] {
            assert!(both.forbids(&format!("{header}{text}")));
        }
    }
}

#[test]
fn a_schema_skips_reasoning_unless_the_request_turns_it_on_or_has_tools() {
    let model = NOTATIONS[0].model();
    let answer = r#"{"ok":"<b>"}"#;
    for (variables, tools, reasons) in [
        (json!({}), Value::Null, false),
        (json!({ "enable_thinking": true }), Value::Null, true),
        (json!({ "reasoning_effort": "low" }), Value::Null, true),
        (json!({}), tools(), true),
        (json!({ "enable_thinking": false }), tools(), false),
    ] {
        let mut fields = json!({ "response_format": output(), "tools": tools, "chat_template_kwargs": variables });
        let unopened = Prepared::new(&model, fields.clone());
        assert_eq!(unopened.reply(answer), json!(["", answer]));
        let thought = format!("<think>Hm.</think>\n\n{answer}");
        assert_eq!(unopened.forbids(&thought), !reasons);

        fields["chat_template_kwargs"]["opening"] = json!("<think>");
        let prompt = model.prompt(&chat(fields.clone()));
        assert_eq!(prompt.ends_with("<think></think>"), !reasons);
        if reasons {
            let opened = Prepared::new(&model, fields);
            for (prepared, text) in [(unopened, &thought[..]), (opened, &thought[7..])] {
                assert_eq!(prepared.reply(text), json!(["Hm.", answer]));
                assert_eq!(prepared.free_text(text), "Hm.</think>");
                assert!(prepared.forbids(&text.replace(answer, "Yes.")));
            }
        }
    }

    let channels = NOTATIONS[8].model();
    let mut fields = json!({ "response_format": output() });
    let prompt = channels.prompt(&chat(fields.clone()));
    assert!(prompt.ends_with("[assistant]<|channel|>final<|message|>"));
    fields["chat_template_kwargs"] = json!({ "reasoning_effort": "high" });
    let thought =
        "<|channel|>analysis<|message|>Hm.<|end|><|start|>assistant<|channel|>final<|message|>";
    assert_eq!(
        Prepared::new(&channels, fields).reply(&format!("{thought}{answer}")),
        json!(["Hm.", answer])
    );
}

#[test]
fn no_token_runs_from_reasoning_into_invalid_content() {
    let mut model = Model::new(&template(JSON_CALL), &["<end>"]);
    let straddling = [">Yes", ">{"].map(|text| tokenizers::AddedToken::from(text, false));
    model.tokenizer.add_tokens(&straddling);
    let variables = json!({ "enable_thinking": true });
    let fields = json!({ "response_format": output(), "chat_template_kwargs": variables });
    let prepared = Prepared::new(&model, fields);
    let answer = r#"<think>1>Yes</think>{"ok":""}"#;
    assert_eq!(prepared.free_text(answer), "1>Yes</think");
    assert_eq!(prepared.reply(answer), json!(["1>Yes", r#"{"ok":""}"#]));
    assert!(prepared.forbids("<think></think>Yes"));
}

#[test]
fn an_answer_that_ends_before_its_json_does_has_the_finish_reason_length() {
    let model = NOTATIONS[0].model();
    let variables = json!({ "enable_thinking": true });
    let fields =
        json!({ "response_format": output(), "chat_template_kwargs": variables, "stop": "!" });
    let prepared = Prepared::new(&model, fields);
    for (answer, content, finish) in [
        (r#"{"ok":"a"}"#, r#"{"ok":"a"}"#, "stop"),
        (r#"{"ok":"a!"}"#, r#"{"ok":"a"#, "length"),
        ("<think>Hm.", "", "length"),
    ] {
        prepared.masks(answer).unwrap();
        let completion = prepared.read(&prepared.ids(answer));
        assert_eq!(completion.reply.content, content);
        assert_eq!(completion.finish_reason, finish);
    }
    assert_eq!(prepared.constraint().released(), None);
}

#[test]
fn only_masked_positions_count_against_the_limit() {
    let model = NOTATIONS[0].model();
    let variables = json!({ "enable_thinking": true, "opening": "<think>" });
    let fields = json!({ "response_format": output(), "chat_template_kwargs": variables });
    let prepared = Prepared::new(&model, fields);
    let long = "a".repeat(2 * MAX_MASKED_TOKENS);
    let ids = prepared.ids(&format!("{long}</think>{{\"ok\":\"{long}"));
    let last = long.len() + 1 + MAX_MASKED_TOKENS;
    let (constraint, vocabulary) = (prepared.constraint(), &prepared.vocabulary);
    assert!(constraint.masks(vocabulary, &ids[..last]).is_ok());
    assert!(constraint.is_exhausted_by(vocabulary, &ids[..last]));
    assert!(!constraint.is_exhausted_by(vocabulary, &ids[..last - 1]));
}

#[test]
fn arguments_between_tags_follow_all_that_their_notation_can_express() {
    let model = NOTATIONS[6].model();
    let mut schema = record(&json!({
        "to": { "anyOf": [{ "type": "string" }, { "type": "null" }] },
        "unit": { "$ref": "#/$defs/unit" },
        "list": { "type": "array", "items": { "$ref": "#/$defs/unit" } },
    }));
    schema["required"] = json!(["unit", "to", "list"]);
    schema["$defs"] = json!({ "unit": { "type": "string", "enum": ["kg", "5"] } });
    let prepared = Prepared::new(&model, json!({ "tools": [strict_tool("f", &schema)] }));
    let call = |arguments: &[(&str, &str)]| {
        let tag =
            |(key, value): &(&str, &str)| format!("<parameter={key}>\n{value}\n</parameter>\n");
        let tags: String = arguments.iter().map(tag).collect();
        format!("<tool_call>\n<function=f>\n{tags}</function>\n</tool_call>")
    };
    let [unit, to, list] = [("unit", "5"), ("to", "a \"b\"\nc"), ("list", "[\"kg\"]")];
    let expected = json!(["f", { "unit": "5", "to": to.1, "list": ["kg"] }]);
    assert_eq!(prepared.reply(&call(&[unit, to, list]))[2], expected);
    assert_eq!(prepared.reply(&call(&[list, to, unit]))[2], expected);
    assert!(prepared.forbids(&call(&[unit, to])));
    assert!(prepared.forbids(&call(&[("unit", "g"), to, list])));
    assert!(prepared.forbids(&call(&[unit, to, ("list", "[1]")])));
}

#[test]
fn a_call_that_a_stop_sequence_cuts_off_is_never_passed_off_as_complete() {
    for notation in NOTATIONS {
        let model = notation.model();
        for format in [Value::Null, output()] {
            let fields = json!({ "tools": tools(), "response_format": format, "stop": "5" });
            let prepared = Prepared::new(&model, fields);
            assert!(prepared.forbids(&notation.calls("9")));
            let completion = prepared.read(&prepared.ids(&notation.calls("5")));
            assert_eq!(completion.reply.calls, []);
            let ignored = &prepared.request.ignored;
            if format.is_null() {
                // Release 0.2.0 gives the same.
                assert_eq!(completion.finish_reason, "stop");
                assert_eq!(*ignored, ["tools.strict"]);
            } else {
                assert_eq!(completion.finish_reason, "length");
                assert!(ignored.is_empty());
            }
        }
    }
}

#[test]
fn a_call_without_masks_counts_if_it_is_valid_in_any_layout() {
    let model = NOTATIONS[0].model();
    let schema = record(&json!({ "a": { "const": "\" \\" } }));
    let prepared = Prepared::new(&model, json!({ "tools": [strict_tool("f", &schema)] }));
    for (value, calls) in [("\" \\", 1), ("\"\\", 0), ("\"  \\", 0)] {
        let arguments = format!("{{\n  \"a\" :\t{}\r\n}}", json!(value));
        let answer = format!(r#"{{"name": "f", "arguments": {arguments}}}"#);
        assert_eq!(prepared.free_text(&answer), format!("{answer}<end>"));
        let completion = prepared.read(&prepared.ids(&answer));
        assert_eq!(completion.reply.calls.len(), calls, "{answer}");
    }
}

#[test]
fn a_saved_request_gives_the_logged_constraint_although_its_doubles_drifted() {
    let model = NOTATIONS[0].model();
    let fields = |number: f64| {
        let schema = record(&json!({ "a": { "const": number } }));
        json!({ "tools": [strict_tool("f", &schema)], "response_format": json_format(&schema) })
    };
    let exact = 90.152_603_015_387_21_f64;
    let server = Prepared::new(&model, fields(exact));
    for (saved, is_same) in [(exact.next_down(), true), (90.1526, false)] {
        let body = chat(fields(saved));
        let mut request = model.request(&body).unwrap();
        let mut prompts = [model.encode(&body).unwrap()];
        request.restore_numbers(&mut prompts[0].format, server.constraint());
        request.constrain(&mut prompts, &server.vocabulary).unwrap();
        assert_eq!(request.decoding == server.request.decoding, is_same);
        let ids = server.ids(&json!({ "a": exact }).to_string());
        let completion = prompts[0].read(&model.tokenizer, &ids, &[END], &[]);
        assert_eq!(completion.finish_reason == "stop", is_same);
    }
}

#[test]
fn ignored_names_each_strict_tool_that_is_not_obeyed() {
    let pay = &tools()[0];
    let date = record(&json!({ "on": { "type": "string", "format": "date" } }));
    let optional = json!({ "properties": { "n": { "type": "integer" } } });
    let unsupported = record(&json!({ "n": { "$ref": "other.json" } }));
    let oversized = json!({ "title": "a".repeat(1 << 16) });
    for (notation, schema, is_obeyed) in [
        (0, &date, true),
        (0, &optional, true),
        (6, &date, false),
        (6, &optional, false),
        (0, &unsupported, false),
        (0, &oversized, false),
    ] {
        let model = NOTATIONS[notation].model();
        let prepared = Prepared::new(&model, json!({ "tools": [pay, strict_tool("f", schema)] }));
        let listed = ["tools.strict", "tools[1].strict"];
        assert_eq!(
            prepared.request.ignored,
            listed[..2 * usize::from(!is_obeyed)]
        );
        assert!(prepared.forbids(&NOTATIONS[notation].calls("9")));
    }

    let python = Model::new(&template("[{{ c.name }}(city='Oslo')]"), &["<end>"]);
    let json = NOTATIONS[0].model();
    for (model, fields) in [
        (&python, json!({ "tools": tools() })),
        (&json, json!({ "tools": tools(), "logprobs": true })),
    ] {
        let request = Prepared::new(model, fields).request;
        assert_eq!(request.ignored, ["tools.strict"]);
        assert_eq!(request.decoding.constraint, None);
    }
    for (model, mut fields, reason) in [
        (&python, json!({ "tools": tools() }), "`tools`"),
        (
            &json,
            json!({ "continue_final_message": true }),
            "`continue_",
        ),
    ] {
        fields["response_format"] = output();
        let error = Prepared::with_tokens(model, model, fields).err().unwrap();
        assert!(error.message.contains(reason), "{error}");
    }
}

/// The constraint from which a server proves for released verifiers must be the one that they derive.
#[test]
fn the_released_constraint_is_that_of_the_released_reading() {
    let strict = json!([tools()[0], strict_tool("f", &record(&json!({})))]);
    let date = record(&json!({ "on": { "type": "string", "format": "date" } }));
    let mut constrained = 0;
    for notation in NOTATIONS {
        let model = notation.model();
        for fields in [
            json!({ "response_format": output() }),
            json!({ "response_format": output(), "chat_template_kwargs": { "enable_thinking": true } }),
            json!({ "response_format": json_format(&date) }),
            json!({ "tools": strict }),
            json!({ "tools": strict, "tool_choice": "required" }),
            json!({ "tools": strict, "tool_choice": "required", "parallel_tool_calls": true }),
            json!({ "tools": strict, "tool_choice": "required", "stop": "!" }),
            json!({ "tools": strict, "tool_choice": "required", "response_format": output() }),
            json!({ "tools": tools(), "tool_choice": "required" }),
            json!({ "tools": [strict_tool("f", &date)], "tool_choice": "required" }),
        ] {
            let prepared = Prepared::new(&model, fields.clone());
            let released = model.request(&chat(fields.clone())).unwrap().released();
            let expected = released.and_then(|mut request| {
                request.constrain_call(&prepared.prompt.format);
                request.decoding.constraint
            });
            let logged = json!(prepared.request.decoding.constraint);
            let logged: Option<Constraint> = serde_json::from_value(logged).unwrap();
            assert_eq!(
                logged.and_then(|rules| rules.released()),
                expected,
                "{fields}"
            );
            constrained += usize::from(expected.is_some_and(|rules| rules.is_released()));
        }
    }
    // These are two requests for content in each notation, and two for calls in those with JSON.
    assert_eq!(constrained, 2 * NOTATIONS.len() + 2 * 5);
}

#[test]
fn a_demanded_strict_call_ends_as_released_unless_the_request_asks_for_several() {
    let model = NOTATIONS[0].model();
    let mut fields = json!({ "tools": [tools()[0]], "tool_choice": "required" });
    let first = r#" "arguments": {"euros": 5}}"#;
    let two = format!("{first}\n</tool_call><tool_call>{{\"name\": \"pay\",{first}</tool_call>");
    let single = Prepared::new(&model, fields.clone());
    assert!(single.forbids(&format!("{first}\n")));
    let released = single.constraint().released().unwrap();
    let masks = released.masks(&single.vocabulary, &single.ids(first));
    assert_eq!(masks.unwrap().last(), single.masks(first).unwrap().last());

    fields["parallel_tool_calls"] = json!(true);
    let pay = json!(["pay", { "euros": 5 }]);
    assert_eq!(
        Prepared::new(&model, fields).reply(&two),
        json!(["", "", pay, pay])
    );
}
