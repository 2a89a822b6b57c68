//! Reads the server's stream within limits that follow from the request. It keeps the bytes for the
//! verifier, which alone judges them, and takes only the text that may go on at once.

use crate::error::{ClientError, TurnError};
use crate::hold::{HoldBack, Part};
use crate::prepare::Prepared;
use crate::upstream::Upstream;
use hyper::StatusCode;
use obelysk_response::received::{MAX_PARSED_BYTES, is_signature, parsed_size};
use obelysk_response::reply::{Kind, OLDEST_VERIFIER};
use serde_json::Value;

/// `obelysk verify` reads no larger response. A token takes about 250 bytes.
const MAX_STREAM_BYTES: usize = 16 << 20;
/// A line has one token, one call or a receipt, unless the request asks for lists of tokens.
const MAX_LINE_BYTES: usize = 256 << 10;
/// The additional length for each token in such a list: an id, or a text with its log-probability.
const LISTED_TOKEN_BYTES: usize = 256;
/// A token can end a text, begin a call and add to it. A choice has a few chunks besides.
const MAX_CHUNKS_PER_TOKEN: usize = 4;
const MAX_OTHER_CHUNKS: usize = 16;
const DATA: &[u8] = b"data: ";
const KEEP_ALIVE: &[u8] = b":";
const DONE: &[u8] = b"[DONE]";

/// Text that may be sent before the proof.
pub struct Piece {
    pub choice: usize,
    pub part: Part,
    pub text: String,
}

/// What has arrived of one choice, apart from what the verdict will have.
#[derive(Default)]
pub struct ReceivedChoice {
    pub text: HoldBack,
    pub logprobs: Value,
    pub stop_sequence: Option<String>,
    pub token_ids: Vec<u64>,
    has_content: bool,
}

/// A stream as far as it has arrived. Nothing in it is verified.
pub struct ReceivedStream {
    pub bytes: Vec<u8>,
    pub choices: Vec<ReceivedChoice>,
    pub chunk_count: usize,
    pub is_done: bool,
    pub created: u64,
    pub names_level: bool,
    /// Whether a chunk says that another engine generated the answers.
    pub names_engine: bool,
    pub completion_tokens: usize,
    pub reasoning_tokens: usize,
    /// Whether a chunk has `obelysk`. Without that, the verifier accepts an answer at any level.
    has_claims: bool,
    kind: Kind,
    line_start: usize,
    /// An estimate of the memory that the verifier will need for the chunks so far.
    parsed_bytes: usize,
    max_line_bytes: usize,
    max_chunks: usize,
}

fn dishonest(problem: &str) -> TurnError {
    TurnError::Rejected(format!(
        "the response is not one that `obelysk serve` sends: {problem}"
    ))
}

/// An honest response with very many choices or log-probabilities can be this large too.
fn too_large() -> TurnError {
    let text = "the server's response is too large to verify: ask for fewer tokens or choices";
    ClientError::upstream("response_too_large", text).into()
}

impl ReceivedStream {
    pub fn new(prepared: &Prepared) -> Self {
        let request = &prepared.request;
        let mut choices = Vec::new();
        choices.resize_with(prepared.choice_count(), ReceivedChoice::default);
        if prepared.mark.is_none() {
            choices.iter_mut().for_each(|choice| choice.text.hold());
        }
        let options = request.token_options;
        let scores = options.logprobs.map_or(0, |others| others as usize + 1);
        let lists = scores + usize::from(request.return_ids) + usize::from(options.echo);
        // The last chunks also name each choice's proof.
        let listed = lists * (prepared.prompt_tokens() + prepared.max_tokens) + 4 * choices.len();
        let chunks = MAX_CHUNKS_PER_TOKEN * prepared.max_tokens + MAX_OTHER_CHUNKS;
        Self {
            bytes: Vec::new(),
            chunk_count: 0,
            is_done: false,
            created: 0,
            names_level: false,
            names_engine: false,
            completion_tokens: 0,
            reasoning_tokens: 0,
            has_claims: false,
            kind: request.kind,
            line_start: 0,
            parsed_bytes: 0,
            max_line_bytes: MAX_LINE_BYTES + listed * LISTED_TOKEN_BYTES,
            max_chunks: chunks * choices.len(),
            choices,
        }
    }

    /// Adds the next bytes, and returns the text that they release.
    pub fn push(&mut self, bytes: &[u8], upstream: &Upstream) -> Result<Vec<Piece>, TurnError> {
        let mut pieces = Vec::new();
        for segment in bytes.split_inclusive(|&byte| byte == b'\n') {
            if self.is_done {
                break;
            }
            if self.bytes.len() + segment.len() > MAX_STREAM_BYTES {
                return Err(too_large());
            }
            self.bytes.extend_from_slice(segment);
            let line = &self.bytes[self.line_start..];
            if line.len() > self.max_line_bytes {
                return Err(dishonest("a line is too long"));
            }
            if !line.ends_with(b"\n") {
                break;
            }
            self.line_start = self.bytes.len();
            let line = line.trim_ascii_end();
            self.parsed_bytes += parsed_size(line);
            if self.parsed_bytes > MAX_PARSED_BYTES {
                return Err(too_large());
            }
            match line.strip_prefix(DATA) {
                None if line.is_empty() || line == KEEP_ALIVE => {}
                None if str::from_utf8(line).is_ok_and(is_signature) => {}
                None => return Err(dishonest("a line is not an event's data")),
                Some(DONE) if !self.has_claims => return Err(dishonest("it lacks `obelysk`")),
                Some(DONE) => self.is_done = true,
                Some(json) => {
                    let chunk = serde_json::from_slice(json);
                    let chunk = chunk.map_err(|_| dishonest("a chunk is not JSON"))?;
                    self.add_chunk(&chunk, upstream, &mut pieces)?;
                }
            }
        }
        Ok(pieces)
    }

    fn add_chunk(
        &mut self,
        chunk: &Value,
        upstream: &Upstream,
        pieces: &mut Vec<Piece>,
    ) -> Result<(), TurnError> {
        self.chunk_count += 1;
        if self.chunk_count > self.max_chunks {
            return Err(dishonest("it goes on beyond the request's token limit"));
        }
        if !chunk["error"].is_null() {
            let error = upstream.quote_error(StatusCode::BAD_GATEWAY, &chunk["error"]);
            return Err(error.into());
        }
        self.created = chunk["created"].as_u64().unwrap_or(self.created);
        self.has_claims |= chunk["obelysk"].is_object();
        self.names_level |= !chunk["obelysk"][OLDEST_VERIFIER].is_null();
        self.names_engine |= !chunk["obelysk"]["upstream"].is_null();
        if let Some(tokens) = chunk["usage"]["completion_tokens"].as_u64() {
            self.completion_tokens = tokens as usize;
        }
        let details = &chunk["usage"]["completion_tokens_details"];
        if let Some(tokens) = details["reasoning_tokens"].as_u64() {
            self.reasoning_tokens = tokens as usize;
        }
        let sent = &chunk["choices"][0];
        if sent.is_null() {
            return Ok(());
        }
        let index = sent["index"].as_u64().map_or(usize::MAX, |it| it as usize);
        let choice = self.choices.get_mut(index);
        let choice = choice.ok_or_else(|| dishonest("a chunk's choice was not requested"))?;
        let delta = &sent["delta"];
        let content = match self.kind {
            Kind::Chat => &delta["content"],
            _ => &sent["text"],
        };
        for (part, text) in [
            (Part::Reasoning, &delta["reasoning"]),
            (Part::Content, content),
        ] {
            let Some(text) = text.as_str().filter(|text| !text.is_empty()) else {
                continue;
            };
            if part == Part::Reasoning && (choice.has_content || self.kind != Kind::Chat) {
                return Err(dishonest("it has reasoning in the wrong place"));
            }
            choice.has_content |= part == Part::Content;
            let text = choice.text.push(part, text);
            if !text.is_empty() {
                let choice = index;
                pieces.push(Piece { choice, part, text });
            }
        }
        if !delta["tool_calls"].is_null() || !sent["finish_reason"].is_null() {
            choice.text.hold();
        }
        if !sent["logprobs"].is_null() {
            choice.logprobs = sent["logprobs"].clone();
        }
        if let Some(stop) = sent["stop_reason"].as_str() {
            choice.stop_sequence = Some(stop.to_owned());
        }
        let ids = sent["token_ids"].as_array().into_iter().flatten();
        choice.token_ids.extend(ids.filter_map(Value::as_u64));
        Ok(())
    }
}
