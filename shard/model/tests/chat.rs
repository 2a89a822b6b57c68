//! Tests chat templates in the common published styles, their errors and their resource limits.

use obelysk_model::chat::*;
use obelysk_model::import::TextTokenizer;
use obelysk_text::chat::MAX_TEMPLATE_BYTES;
use obelysk_text::chat::{CONFIG_FILE, TEMPLATE_FILE, Template};
use std::collections::BTreeMap;
use std::path::Path;

/// ChatML style: turns between markers, with a default system prompt.
const CHATML: &str = r"{%- if messages[0].role == 'system' %}
    {%- set talk = messages[1:] %}
    {{- '<|im_start|>system\n' + messages[0]['content'] + '<|im_end|>\n' }}
{%- else %}
    {%- set talk = messages %}
    {{- '<|im_start|>system\nBe brief.<|im_end|>\n' }}
{%- endif %}
{%- for m in talk %}
    {{- '<|im_start|>' + m.role + '\n' + m.content + '<|im_end|>' + '\n' }}
{%- endfor %}
{%- if add_generation_prompt %}{{- '<|im_start|>assistant\n' }}{% endif %}";

/// Header style: roles inside header tokens, a date, and trimmed contents.
const HEADERS: &str = r"{{- bos_token }}
{%- if not today is defined %}{%- set today = strftime_now('%d %b %Y') %}{%- endif %}
{%- for m in messages %}
    {%- set text = '<|head|>' ~ m['role'] ~ '<|/head|>\n\n' ~ m['content'] | trim ~ '<|eot|>' %}
    {{- text }}
{%- endfor %}
{%- if add_generation_prompt %}
    {{- '<|head|>assistant<|/head|>\n\n' }}
{%- endif %}";

/// Alternating turns without a system role. Relies on `trim_blocks` and `lstrip_blocks`.
const TURNS: &str = r"{{ bos_token }}
{% if messages[0]['role'] == 'system' %}
    {{ raise_exception('no system role') }}
{% endif %}
{% for m in messages %}
    {% if (m['role'] == 'user') != (loop.index0 % 2 == 0) %}
        {{ raise_exception('roles must alternate') }}
    {% endif %}
    {% if m['role'] == 'assistant' %}
        {% set role = 'model' %}
    {% else %}
        {% set role = m['role'] %}
    {% endif %}
{{ '<turn>' + role + '\n' + m['content'].strip() + '</turn>' }}
{% endfor %}
{% if add_generation_prompt %}
{{ '<turn>model\n' }}
{% endif %}";

fn write_config(folder: &Path, config: &serde_json::Value) {
    std::fs::write(folder.join(CONFIG_FILE), config.to_string()).unwrap();
}

fn compile_template(text: &str) -> ChatTemplate {
    let folder = tempfile::tempdir().unwrap();
    write_config(
        folder.path(),
        &serde_json::json!({ "chat_template": text, "bos_token": { "content": "<s>", "lstrip": false } }),
    );
    ChatTemplate::read(folder.path())
        .unwrap()
        .expect("a template")
}

fn conversation(list: &[(&str, &str)]) -> Vec<Message> {
    list.iter()
        .map(|(role, content)| Message::new(role, content))
        .collect()
}

#[test]
fn chatml_template_renders_turns() {
    let chat = compile_template(CHATML);
    let plain = chat
        .render(&conversation(&[("user", "Hi <b>\"you\"</b>")]))
        .unwrap();
    let head = "<|im_start|>system\nBe brief.<|im_end|>\n<|im_start|>user\n";
    assert_eq!(
        plain,
        format!("{head}Hi <b>\"you\"</b><|im_end|>\n<|im_start|>assistant\n")
    );
    let with_system = chat
        .render(&conversation(&[
            ("system", "S"),
            ("user", "a"),
            ("assistant", "b"),
            ("user", "c"),
        ]))
        .unwrap();
    assert_eq!(
        with_system,
        "<|im_start|>system\nS<|im_end|>\n<|im_start|>user\na<|im_end|>\n<|im_start|>assistant\nb<|im_end|>\n<|im_start|>user\nc<|im_end|>\n<|im_start|>assistant\n"
    );
}

#[test]
fn header_template_trims_content_and_starts_with_bos() {
    let text = compile_template(HEADERS)
        .render(&conversation(&[("user", "  Hi \n")]))
        .unwrap();
    assert_eq!(
        text,
        "<s><|head|>user<|/head|>\n\nHi<|eot|><|head|>assistant<|/head|>\n\n"
    );
}

#[test]
fn blocks_are_trimmed_and_template_exceptions_are_reported() {
    let chat = compile_template(TURNS);
    let text = chat
        .render(&conversation(&[
            ("user", " a "),
            ("assistant", "b"),
            ("user", "c"),
        ]))
        .unwrap();
    // A line break after an expression is kept; a line break after a block is removed.
    let turns =
        "<s>\n<turn>user\na</turn>\n<turn>model\nb</turn>\n<turn>user\nc</turn>\n<turn>model\n\n";
    assert_eq!(text, turns);
    let error = chat
        .render(&conversation(&[("system", "s"), ("user", "a")]))
        .unwrap_err();
    assert!(
        matches!(&error, ChatError::Refused(text) if text == "no system role"),
        "{error}"
    );
    let error = chat
        .render(&conversation(&[("user", "a"), ("user", "b")]))
        .unwrap_err();
    assert!(
        matches!(&error, ChatError::Refused(text) if text == "roles must alternate"),
        "{error}"
    );
}

#[test]
fn jinja_features_of_published_templates_are_supported() {
    let date = compile_template("{{ strftime_now('%Y') }}")
        .render(&[])
        .unwrap();
    assert!(date.parse::<u32>().unwrap() >= 2024, "{date}");
    let loops = r"{%- set ns = namespace(last=-1) %}
{%- for m in messages[::-1] %}
    {%- set index = (messages | length - 1) - loop.index0 %}
    {%- if ns.last < 0 and m.role == 'user' and not m.content.startswith('<tool') %}{%- set ns.last = index %}{%- endif %}
{%- endfor %}
{%- for m in messages %}{% if loop.index0 > ns.last %}{% break %}{% endif %}{{- loop.index0 ~ m.content.split('x')[-1] }}{% endfor %}";
    assert_eq!(
        compile_template(loops)
            .render(&conversation(&[
                ("user", "axb"),
                ("user", "c"),
                ("assistant", "d")
            ]))
            .unwrap(),
        "0b1c"
    );
    let macros = "{% macro turn(m) %}[{{ m.role | upper }}{{ m.get('name', '?') }}]{% endmacro \
                  %}{{ turn(messages[0]) }}";
    assert_eq!(
        compile_template(macros)
            .render(&conversation(&[("user", "a")]))
            .unwrap(),
        "[USER?]"
    );
    // Undefined values are false and empty; `tools` and `documents` are `none`.
    let undefined = "{{ nothing }}{% if tools is not none or tools is iterable %}t{% endif %}{% \
                     if not documents %}d{% endif %}";
    assert_eq!(compile_template(undefined).render(&[]).unwrap(), "d");
    let json = "{{ messages | tojson }}{{ messages[0].content | tojson(indent=4) }}{{ {'a': [1]} \
                | tojson(indent=2) }}";
    let text = compile_template(json)
        .render(&conversation(&[("user", "<é'\">")]))
        .unwrap();
    assert_eq!(
        text,
        r#"[{"role": "user", "content": "<é'\">"}]"<é'\">""#.to_owned()
            + "{\n  \"a\": [\n    1\n  ]\n}"
    );
}

#[test]
fn tojson_accepts_python_arguments() {
    // Expected values come from Python 3: json.dumps({"b": ["é😀"], "a": {}}, ...).
    let value = "{'b': ['é😀'], 'a': {}}";
    for (arguments, text) in [
        ("", r#"{"b": ["é😀"], "a": {}}"#),
        ("(sort_keys=true)", r#"{"a": {}, "b": ["é😀"]}"#),
        ("(separators=(',', ':'))", r#"{"b":["é😀"],"a":{}}"#),
        (
            "(ensure_ascii=true)",
            r#"{"b": ["\u00e9\ud83d\ude00"], "a": {}}"#,
        ),
        (
            "(indent=2, separators=(' ,', '='))",
            "{\n  \"b\"=[\n    \"é😀\"\n  ] ,\n  \"a\"={}\n}",
        ),
    ] {
        assert_eq!(
            compile_template(&format!("{{{{ {value} | tojson{arguments} }}}}"))
                .render(&[])
                .unwrap(),
            text,
            "{arguments}"
        );
    }
    let error = compile_template("{{ 1 | tojson(allow_nan=false) }}")
        .render(&[])
        .unwrap_err()
        .to_string();
    assert!(error.contains("allow_nan"), "{error}");
}

#[test]
fn templates_can_be_given_settings() {
    let chat = compile_template(
        "{{ bos_token }}{% if enable_thinking is defined and enable_thinking is false \
         %}<think></think>{% endif %}",
    );
    let render_with_setting = |name: &str, value: serde_json::Value| {
        chat.render_with(&[], &BTreeMap::from([(name.to_owned(), value)]))
            .unwrap()
    };
    assert_eq!(chat.render(&[]).unwrap(), "<s>");
    assert_eq!(
        render_with_setting("enable_thinking", false.into()),
        "<s><think></think>"
    );
    assert_eq!(render_with_setting("enable_thinking", true.into()), "<s>");
    // A setting cannot override the tokenizer's own special tokens.
    assert_eq!(render_with_setting("bos_token", "other".into()), "<s>");
}

#[test]
fn generation_tags_produce_no_output() {
    let marked = "{% for m in messages %}\n{%- if m.role == 'assistant' %}\n    {% generation \
                  %}\n{{ m.content }}<|end|>\n    {% endgeneration %}\n{%- else %}\n{{ m.content \
                  }}\n{%- endif %}\n{% endfor %}";
    let text = compile_template(marked)
        .render(&conversation(&[("user", "a"), ("assistant", "b")]))
        .unwrap();
    // The expected value comes from Jinja2 with the `generation` extension that publishers use.
    assert_eq!(text, "ab<|end|>\n");
}

#[test]
fn templates_are_found_where_publishers_put_them() {
    let folder = tempfile::tempdir().unwrap();
    let read = || ChatTemplate::read(folder.path());
    let text = || read().unwrap().expect("a template").render(&[]).unwrap();
    assert!(read().unwrap().is_none(), "an empty folder");
    write_config(folder.path(), &serde_json::json!({ "bos_token": "<s>" }));
    assert!(read().unwrap().is_none(), "a tokenizer without a template");
    let list = serde_json::json!([{ "name": "tool_use", "template": "t" }, { "name": "default", "template": "d{{ bos_token }}" }]);
    write_config(
        folder.path(),
        &serde_json::json!({ "bos_token": "<s>", "eos_token": null, "chat_template": list }),
    );
    assert_eq!(text(), "d<s>");
    std::fs::write(
        folder.path().join(TEMPLATE_FILE),
        "own{{ bos_token }}{{ eos_token }}",
    )
    .unwrap();
    assert_eq!(text(), "own<s>");
    std::fs::remove_file(folder.path().join(TEMPLATE_FILE)).unwrap();
    for (config, cause) in [
        (
            serde_json::json!({ "chat_template": [{ "name": "tool_use", "template": "t" }] }),
            "named `default`",
        ),
        (serde_json::json!({ "chat_template": 3 }), "not a template"),
        (
            serde_json::json!({ "chat_template": "x", "bos_token": 1 }),
            "bos_token",
        ),
        (
            serde_json::json!({ "chat_template": "{% if %}" }),
            "syntax error",
        ),
    ] {
        write_config(folder.path(), &config);
        let error = read().unwrap_err().to_string();
        assert!(error.contains(cause), "{error}");
    }
    std::fs::write(folder.path().join(CONFIG_FILE), "{").unwrap();
    assert!(matches!(read(), Err(ChatError::Config { .. })));
}

#[test]
fn template_size_steps_and_output_are_bounded() {
    let long = "x".repeat(MAX_TEMPLATE_BYTES + 1);
    assert!(matches!(
        Template::new(long, BTreeMap::new()),
        Err(ChatError::Bound {
            what: "bytes of template",
            ..
        })
    ));
    let render_error = |text: &str| {
        compile_template(text)
            .render(&conversation(&[("user", "a")]))
            .unwrap_err()
    };
    let steps = "{% for a in range(9999) %}{% for b in range(9999) %}{% set c = b %}{% endfor \
                 %}{% endfor %}";
    assert!(matches!(
        render_error(steps),
        ChatError::Bound { what: "steps", .. }
    ));
    let text = format!(
        "{{% for a in range(9999) %}}{}{{% endfor %}}",
        "x".repeat(999)
    );
    assert!(matches!(
        render_error(&text),
        ChatError::Bound {
            what: "bytes of text",
            ..
        }
    ));
    let deep = "{% macro m() %}{{ m() }}{% endmacro %}{{ m() }}";
    assert!(matches!(render_error(deep), ChatError::Template(_)));
    for escape_attempt in [
        "{% include '/etc/hostname' %}",
        "{{ open('x') }}",
        "{{ messages.__class__.mro() }}",
    ] {
        assert!(
            matches!(render_error(escape_attempt), ChatError::Template(_)),
            "{escape_attempt}"
        );
    }
}

/// Builds a word-level tokenizer that adds a BOS token unless special tokens are switched off.
fn tokenizer() -> TextTokenizer {
    let special = |id: u32, text: &str| {
        serde_json::json!({
            "id": id, "content": text, "single_word": false, "lstrip": false, "rstrip": false, "normalized": false, "special": true,
        })
    };
    let begin = serde_json::json!({ "SpecialToken": { "id": "<s>", "type_id": 0 } });
    let json = serde_json::json!({
        "version": "1.0", "truncation": null, "padding": null, "normalizer": null, "decoder": null,
        "added_tokens": [special(0, "<s>"), special(1, "<|end|>")],
        "pre_tokenizer": { "type": "Whitespace" },
        "post_processor": {
            "type": "TemplateProcessing",
            "single": [begin, { "Sequence": { "id": "A", "type_id": 0 } }],
            "pair": [begin, { "Sequence": { "id": "A", "type_id": 0 } }, { "Sequence": { "id": "B", "type_id": 1 } }],
            "special_tokens": { "<s>": { "id": "<s>", "ids": [0], "tokens": ["<s>"] } },
        },
        "model": {
            "type": "WordLevel", "unk_token": "?",
            "vocab": { "<s>": 0, "<|end|>": 1, "?": 2, "hello": 3, "world": 4, "user": 5 },
        },
    });
    TextTokenizer::from_bytes(json.to_string().as_bytes()).unwrap()
}

#[test]
fn rendered_chat_has_a_single_bos_token() {
    let tokenizer = tokenizer();
    let chat = compile_template(
        "{{ bos_token }}{% for m in messages %}{{ m.role }} {{ m.content }}<|end|>{% endfor %}",
    );
    let text = chat
        .render(&conversation(&[("user", "hello world")]))
        .unwrap();
    let ids = tokenizer.encode_plain(&text).unwrap();
    assert_eq!(ids, [0, 5, 3, 4, 1]);
    // Encoding with special tokens would add a second BOS token.
    assert_eq!(tokenizer.encode(&text).unwrap(), [0, 0, 5, 3, 4, 1]);
    assert_eq!(tokenizer.encode("hello world").unwrap(), [0, 3, 4]);
    assert_eq!(
        tokenizer.decode(&ids, true).unwrap(),
        "<s> user hello world <|end|>"
    );
    assert_eq!(tokenizer.decode(&ids, false).unwrap(), "user hello world");
}
