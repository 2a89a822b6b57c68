//! A mock of the inference engines that `obelysk serve --upstream` speaks to. Its responses have
//! the fields that llama.cpp (build 9222), vLLM 0.35 and SGLang 1.0 send.

use obelysk_test_support::http::{MockServer, Request, Response};
use serde_json::{Value, json};
use std::io::{self, Write as _};
use std::net::TcpStream;
use std::sync::{Arc, Mutex, PoisonError};

/// The context length that the mock reports.
const CONTEXT_TOKENS: usize = 128;

/// The engine that a mock imitates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dialect {
    /// llama.cpp.
    LlamaCpp,
    /// vLLM.
    Vllm,
    /// vLLM with Obelysk's logits processor. The mock checks the argument but adds no noise.
    VllmWithProcessor,
    /// SGLang, whose events repeat all earlier ids.
    Sglang,
    /// SGLang with `--incremental-streaming-output`.
    SglangIncremental,
}

/// What a mock does with requests to generate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Behaviour {
    /// It answers correctly.
    Correct,
    /// It ends each request after this many tokens.
    StopsAfter(usize),
    /// It counts the token with this index, but leaves its id out of the stream.
    SkipsId(usize),
    /// It closes the connection after this many tokens.
    DiesAfter(usize),
    /// It sends an error event after this many tokens.
    ReportsErrorAfter(usize),
    /// It answers with this status, and quotes the key in its message.
    Refuses(u16),
    /// It reads one token of the prompt less.
    TruncatesPrompt,
    /// It answers with this token.
    Answers(u32),
}

type Logits = dyn Fn(&[u32]) -> Vec<f64> + Send + Sync;
type Decode = dyn Fn(&[u32]) -> String + Send + Sync;

/// The model that a mock runs.
#[derive(Clone)]
pub struct MockModel {
    logits: Arc<Logits>,
    decode: Arc<Decode>,
    end_tokens: Vec<u32>,
}

impl MockModel {
    /// Creates a model from the logits that follow some ids, and the text of ids.
    pub fn new(
        logits: impl Fn(&[u32]) -> Vec<f64> + Send + Sync + 'static,
        decode: impl Fn(&[u32]) -> String + Send + Sync + 'static,
        end_tokens: &[u32],
    ) -> Self {
        Self {
            logits: Arc::new(logits),
            decode: Arc::new(decode),
            end_tokens: end_tokens.to_vec(),
        }
    }

    /// Decodes greedily, with a bias on some logits.
    fn generate(&self, prompt: &[u32], max_tokens: usize, bias: &[(usize, f64)]) -> Vec<u32> {
        let mut ids = prompt.to_vec();
        for _ in 0..max_tokens {
            let mut logits = (self.logits)(&ids);
            bias.iter().for_each(|&(id, bias)| logits[id] += bias);
            let best = (0..logits.len()).max_by(|&a, &b| logits[a].total_cmp(&logits[b]));
            let best = best.unwrap_or_default() as u32;
            ids.push(best);
            if self.end_tokens.contains(&best) {
                break;
            }
        }
        ids.split_off(prompt.len())
    }

    /// Lists the likeliest tokens as llama.cpp does, up to a constant.
    fn top_logprobs(&self, ids: &[u32], count: usize) -> Vec<Value> {
        let mut ranked: Vec<(usize, f64)> = (self.logits)(ids).into_iter().enumerate().collect();
        ranked.sort_by(|a, b| b.1.total_cmp(&a.1));
        let entry = |&(id, logit): &(usize, f64)| json!({ "id": id, "logprob": logit - 60.0 });
        ranked.iter().take(count).map(entry).collect()
    }
}

/// A running mock engine, which stops when it is dropped.
pub struct MockEngine {
    server: MockServer,
    behaviour: Arc<Mutex<Behaviour>>,
}

impl MockEngine {
    /// Starts a mock on a free loopback port.
    #[must_use]
    pub fn start(dialect: Dialect, model: MockModel) -> Self {
        let behaviour = Arc::new(Mutex::new(Behaviour::Correct));
        let shared = behaviour.clone();
        let server = MockServer::start_raw(move |request, stream| {
            let behaviour = *shared.lock().unwrap_or_else(PoisonError::into_inner);
            let handler = Handler {
                dialect,
                behaviour,
                model: &model,
                body: serde_json::from_slice(&request.body).unwrap_or_default(),
            };
            handler.respond(request, stream)
        });
        Self { server, behaviour }
    }

    /// Sets what the mock does with later requests.
    pub fn behave(&self, behaviour: Behaviour) {
        *self
            .behaviour
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = behaviour;
    }

    /// Returns the base URL.
    #[must_use]
    pub fn url(&self) -> String {
        self.server.url()
    }

    /// Returns the requests received so far.
    #[must_use]
    pub fn requests(&self) -> Vec<Request> {
        self.server.requests()
    }
}

/// The names that differ between engines.
struct Names {
    owner: &'static str,
    route: &'static str,
    text: &'static str,
    prompt: &'static str,
    /// A JSON pointer to the token limit.
    max_tokens: &'static str,
}

impl Dialect {
    const fn names(self) -> Names {
        match self {
            Self::LlamaCpp => Names {
                owner: "llamacpp",
                route: "/completion",
                text: "content",
                prompt: "prompt",
                max_tokens: "/n_predict",
            },
            Self::Vllm | Self::VllmWithProcessor => Names {
                owner: "vllm",
                route: "/v1/completions",
                text: "prompt",
                prompt: "prompt",
                max_tokens: "/max_tokens",
            },
            Self::Sglang | Self::SglangIncremental => Names {
                owner: "sglang",
                route: "/generate",
                text: "text",
                prompt: "input_ids",
                max_tokens: "/sampling_params/max_new_tokens",
            },
        }
    }
}

/// Answers one request.
struct Handler<'a> {
    dialect: Dialect,
    behaviour: Behaviour,
    model: &'a MockModel,
    body: Value,
}

fn send(stream: &mut TcpStream, status: u16, body: &Value) -> io::Result<()> {
    let response = Response::new(status, body.to_string()).header("retry-after", 7);
    stream.write_all(&response.to_bytes())
}

fn error(code: u16, message: &str) -> Value {
    json!({ "error": { "code": code, "message": message } })
}

impl Handler<'_> {
    fn ids(&self, key: &str) -> Vec<u32> {
        serde_json::from_value(self.body[key].clone()).unwrap_or_default()
    }

    fn respond(&self, request: &Request, stream: &mut TcpStream) -> io::Result<()> {
        let names = self.dialect.names();
        match (request.target.as_str(), self.behaviour) {
            ("/v1/models", _) => {
                let mut card = json!({ "id": "mock", "object": "model", "owned_by": names.owner });
                match self.dialect {
                    Dialect::LlamaCpp => card["meta"] = json!({ "n_ctx": CONTEXT_TOKENS }),
                    _ => card["max_model_len"] = json!(CONTEXT_TOKENS),
                }
                send(stream, 200, &json!({ "object": "list", "data": [card] }))
            }
            ("/detokenize", _) => {
                let text = (self.model.decode)(&self.ids("tokens"));
                send(stream, 200, &json!({ names.text: text }))
            }
            (route, _) if route != names.route => send(stream, 404, &error(404, "no such route")),
            (_, Behaviour::Refuses(status)) => {
                let key = request.header("authorization").unwrap_or_default();
                send(stream, status, &error(status, &format!("no: {key}")))
            }
            _ if self.dialect == Dialect::VllmWithProcessor
                && self.body["vllm_xargs"]["obelysk_noise"] == "" =>
            {
                let message = "`obelysk_noise` is not Obelysk's noise in format 1";
                send(stream, 400, &error(400, message))
            }
            _ => self.generate(&names, stream),
        }
    }

    fn generate(&self, names: &Names, stream: &mut TcpStream) -> io::Result<()> {
        let prompt = self.ids(names.prompt);
        let max_tokens = self.body.pointer(names.max_tokens).and_then(Value::as_u64);
        let bias: Vec<(usize, f64)> =
            serde_json::from_value(self.body["logit_bias"].clone()).unwrap_or_default();
        let mut ids = self
            .model
            .generate(&prompt, max_tokens.unwrap_or(16) as usize, &bias);
        match self.behaviour {
            Behaviour::StopsAfter(count) => ids.truncate(count),
            Behaviour::Answers(id) => ids.fill(id),
            _ => {}
        }
        let prompt_tokens =
            prompt.len() - usize::from(self.behaviour == Behaviour::TruncatesPrompt);
        if self.body["stream"] == true {
            return self.stream(prompt_tokens, &ids, stream);
        }
        let mut response = self.event(prompt_tokens, ids.len(), &ids, true);
        if let Some(count) = self.body["n_probs"].as_u64().filter(|&count| count > 0) {
            let top = self.model.top_logprobs(&prompt, count as usize);
            response["completion_probabilities"] = json!([{ "top_logprobs": top }]);
        }
        send(stream, 200, &response)
    }

    fn stream(&self, prompt_tokens: usize, ids: &[u32], stream: &mut TcpStream) -> io::Result<()> {
        stream.write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n: keep-alive\n\n")?;
        let mut send = |event: Value| stream.write_all(format!("data: {event}\n\n").as_bytes());
        let is_llama_cpp = self.dialect == Dialect::LlamaCpp;
        let mut sent = Vec::new();
        for (index, &id) in ids.iter().enumerate() {
            if self.dialect != Dialect::Sglang {
                sent.clear();
            }
            match self.behaviour {
                Behaviour::DiesAfter(count) if count == index => return Ok(()),
                Behaviour::ReportsErrorAfter(count) if count == index => {
                    return send(error(500, "out of memory"));
                }
                Behaviour::SkipsId(skipped) if skipped == index && is_llama_cpp => continue,
                Behaviour::SkipsId(skipped) if skipped == index => {}
                _ => sent.push(id),
            }
            let is_final = index + 1 == ids.len() && !is_llama_cpp;
            send(self.event(prompt_tokens, index + 1, &sent, is_final))?;
        }
        if is_llama_cpp || ids.is_empty() {
            send(self.event(prompt_tokens, ids.len(), &[], true))?;
        }
        if is_llama_cpp {
            return Ok(());
        }
        stream.write_all(b"data: [DONE]\n\n")
    }

    /// Builds an event after `count` generated tokens.
    fn event(&self, prompt_tokens: usize, count: usize, ids: &[u32], is_final: bool) -> Value {
        let finish = is_final.then_some("stop");
        match self.dialect {
            Dialect::LlamaCpp => json!({
                "content": "unused", "tokens": ids, "stop": is_final,
                "tokens_predicted": count, "tokens_evaluated": prompt_tokens,
            }),
            Dialect::Vllm | Dialect::VllmWithProcessor => {
                // vLLM sends ids and counts only on request.
                let ids = (self.body["return_token_ids"] == true).then_some(ids);
                let usage = json!({ "prompt_tokens": prompt_tokens, "completion_tokens": count });
                let has_usage = self.body["stream_options"]["continuous_usage_stats"] == true;
                json!({
                    "choices": [{ "index": 0, "text": "unused", "token_ids": ids, "finish_reason": finish }],
                    "usage": has_usage.then_some(usage),
                })
            }
            Dialect::Sglang | Dialect::SglangIncremental => json!({
                "text": "unused", "output_ids": ids,
                "meta_info": {
                    "prompt_tokens": prompt_tokens, "completion_tokens": count,
                    "finish_reason": finish.map(|kind| json!({ "type": kind })),
                },
            }),
        }
    }
}
