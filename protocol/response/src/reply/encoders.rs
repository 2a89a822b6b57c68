//! Reads the requests of `/classify` and `/v1/rerank`, and writes the responses of all encoders, in
//! the formats of vLLM.

use super::pair::TextPair;
use super::{
    Abilities, Fields, Kind, MAX_BODY_BYTES, Prompt, Request, RequestError, RequestRules,
    read_request,
};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_text::classifier::{Classification, floats_in_base64};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The query is tokenised and logged once for each document, so its copies have a limit too.
const MAX_REPEATED_QUERY_BYTES: usize = 4 * MAX_BODY_BYTES;
/// The parameters that truncate a pair, and its document.
const MAX_TOKENS: &str = "truncate_prompt_tokens";
const MAX_DOCUMENT_TOKENS: &str = "max_tokens_per_doc";

/// The work that a request asks of an encoder.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EncoderTask {
    /// A vector for each text.
    #[default]
    Embed,
    /// A label for each text.
    Classify,
    /// The documents in the order of their relevance to a query.
    Rerank,
}

/// The parameters of a request to an encoder.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EncoderOptions {
    /// The route's task.
    pub task: EncoderTask,
    wants_logits: bool,
    top_n: Option<usize>,
}

/// An encoder's answer to one input.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct EncoderAnswer {
    /// The label. It is empty unless the task is to classify.
    pub label: String,
    /// The embedding, the scores of all labels, or the one relevance score.
    pub values: Vec<f32>,
}

/// An item of a reranker's `results`.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct RankedDocument {
    index: usize,
    document: Value,
    relevance_score: f32,
}

impl EncoderTask {
    /// Parses the body of a request for this task.
    ///
    /// # Errors
    /// A field is invalid or unsupported; the error names it.
    pub fn read(self, body: &[u8], rules: RequestRules) -> Result<Request, RequestError> {
        let read =
            |body: &[u8]| read_request(Kind::Embedding, body, rules, |_| Abilities::default());
        if self == Self::Embed {
            return read(body);
        }
        let mut fields = Fields::read(body)?;
        let mut options = EncoderOptions {
            task: self,
            wants_logits: fields.take("use_activation", "true or false")? == Some(false),
            top_n: None,
        };
        let other_input = if self == Self::Rerank {
            "input"
        } else {
            "documents"
        };
        for name in [other_input, "dimensions", "encoding_format"] {
            if fields.get(name).is_some() {
                return Err(RequestError::invalid_value(
                    name,
                    "belongs to another route: remove it",
                ));
            }
        }
        let mut pairs = None;
        if self == Self::Rerank {
            options.top_n = fields
                .take("top_n", "a number, or 0 for all")?
                .filter(|&n| n > 0);
            pairs = Some(take_pairs(&mut fields)?);
            // The remaining parameters are those of an embedding request.
            fields.set("input", json!(""));
        }
        let request = read(&fields.into_body())?;
        Ok(Request {
            prompts: pairs.unwrap_or(request.prompts),
            encoder: options,
            ..request
        })
    }

    /// Returns the id of a response whose first proof has these digits. Embeddings have none.
    #[must_use]
    pub(crate) fn response_id(self, digits: &str) -> Option<String> {
        match self {
            Self::Embed => None,
            Self::Classify => Some(format!("classify-{digits}")),
            Self::Rerank => Some(format!("rerank-{digits}")),
        }
    }
}

/// Consumes a limit on tokens. -1 asks for the model's own limit.
fn take_limit(fields: &mut Fields, name: &str) -> Result<Option<u32>, RequestError> {
    const EXPECTED: &str = "a positive number, or -1 for the model's limit";
    match fields.take::<i64>(name, EXPECTED)? {
        None => Ok(None),
        Some(limit @ (-1 | 1..)) => Ok(Some(u32::try_from(limit).unwrap_or(u32::MAX))),
        Some(_) => Err(RequestError::invalid_value(
            name,
            &format!("must be {EXPECTED}"),
        )),
    }
}

/// Consumes `documents`, each of which is a text or an object with a `text`.
fn take_documents(fields: &mut Fields) -> Result<Vec<(Prompt, Value)>, RequestError> {
    if let Some(Value::Array(documents)) = fields.get("documents") {
        let text = |document: &Value| document.get("text").unwrap_or(document).clone();
        let texts: Vec<Value> = documents.iter().map(text).collect();
        if texts.is_empty() {
            return fields
                .require::<Value>("documents", "a list")
                .map(|_| Vec::new());
        }
        fields.set("documents", texts.into());
    }
    super::request::parse_prompts("documents", fields)
}

/// Consumes `query`, `documents` and their limits, and returns each pair with its JSON for the log.
fn take_pairs(fields: &mut Fields) -> Result<Vec<(Prompt, Value)>, RequestError> {
    let query: String = fields.require("query", "a text")?;
    let not_texts = || RequestError::invalid_value("documents", "must be a list of texts");
    let documents = take_documents(fields)?;
    let max_document_tokens = take_limit(fields, MAX_DOCUMENT_TOKENS)?;
    // A client that allows any truncation also allows it to the model's limit.
    let max_tokens = take_limit(fields, MAX_TOKENS)?.or(max_document_tokens.and(Some(u32::MAX)));
    if query.len().saturating_mul(documents.len()) > MAX_REPEATED_QUERY_BYTES {
        return Err(RequestError::invalid_value(
            "query",
            "is too long for so many documents",
        ));
    }
    let pair = |(document, _)| match document {
        Prompt::Text(document) => {
            let pair = TextPair {
                texts: [query.clone(), document],
                max_tokens,
                max_document_tokens,
            };
            let original = json!(pair);
            Ok((Prompt::Pair(pair), original))
        }
        _ => Err(not_texts()),
    };
    documents.into_iter().map(pair).collect()
}

/// Returns the most tokens of a pair that a model can prove.
#[must_use]
pub fn max_pair_tokens(model: &Descriptor) -> u32 {
    model.positions().min(model.max_tokens() as u32)
}

/// Whether a parameter asks for truncation. A stored response may list those as ignored.
#[must_use]
pub fn is_truncation(parameter: &str) -> bool {
    [MAX_TOKENS, MAX_DOCUMENT_TOKENS].contains(&parameter)
}

impl Request {
    /// Applies [`Prompt::limit_truncation`] to every input.
    pub fn limit_truncation(&mut self, model_tokens: Option<u32>) {
        for (prompt, original) in &mut self.prompts {
            prompt.limit_truncation(model_tokens);
            if let Prompt::Pair(pair) = prompt {
                *original = json!(pair);
            }
        }
    }
}

impl EncoderOptions {
    /// Returns the part of a classifier's result that the client receives.
    #[must_use]
    pub fn answer(self, result: Classification) -> EncoderAnswer {
        EncoderAnswer {
            label: if self.task == EncoderTask::Classify {
                result.label
            } else {
                String::new()
            },
            values: if self.wants_logits {
                result.logits
            } else {
                result.scores
            },
        }
    }
}

impl From<Vec<f32>> for EncoderAnswer {
    fn from(values: Vec<f32>) -> Self {
        Self {
            label: String::new(),
            values,
        }
    }
}

/// Returns a reranker's `results`, given the score of every document of the request.
#[must_use]
pub(crate) fn rank_documents(request: &Request, scores: &[f32]) -> Vec<RankedDocument> {
    let scored = request.prompts.iter().zip(scores).enumerate();
    let mut results: Vec<_> = scored
        .map(|(index, ((_, original), score))| RankedDocument {
            index,
            document: json!({ "text": original["pair"][1] }),
            // The addition removes the sign of a zero, which JavaScript does not keep.
            relevance_score: score + 0.0,
        })
        .collect();
    results.sort_by(|a, b| b.relevance_score.total_cmp(&a.relevance_score));
    results.truncate(request.encoder.top_n.unwrap_or(usize::MAX));
    results
}

/// The parts of an encoder's response other than its answers.
pub struct EncoderResponse<'a> {
    /// The digits of the first proof's id.
    pub id_digits: &'a str,
    /// The time, in Unix seconds.
    pub created: u64,
    /// The number of tokens in all inputs.
    pub tokens: usize,
    /// The field `obelysk`, an object.
    pub extension: Value,
}

impl EncoderResponse<'_> {
    /// Writes the response with one answer for each input of the request.
    #[must_use]
    pub fn write(self, request: &Request, answers: &[EncoderAnswer]) -> Value {
        let task = request.encoder.task;
        let mut response = json!({
            "model": request.model,
            "usage": { "prompt_tokens": self.tokens, "total_tokens": self.tokens },
            "obelysk": self.extension,
        });
        if let Some(id) = task.response_id(self.id_digits) {
            response["id"] = json!(id);
        }
        if task == EncoderTask::Rerank {
            let scores: Vec<f32> = answers
                .iter()
                .flat_map(|answer| &answer.values)
                .copied()
                .collect();
            response["results"] = json!(rank_documents(request, &scores));
            // A receipt also covers the documents that `top_n` leaves out.
            response["obelysk"]["scores"] = json!(scores);
            return response;
        }
        let item = |(index, EncoderAnswer { label, values }): (usize, &EncoderAnswer)| {
            if task == EncoderTask::Classify {
                return json!({
                    "index": index, "label": label, "probs": values, "num_classes": values.len(),
                });
            }
            let embedding = if request.base64 {
                json!(floats_in_base64(values))
            } else {
                json!(values)
            };
            json!({ "object": "embedding", "index": index, "embedding": embedding })
        };
        response["object"] = json!("list");
        response["data"] = answers.iter().enumerate().map(item).collect();
        if task == EncoderTask::Classify {
            response["created"] = json!(self.created);
            response["usage"]["completion_tokens"] = json!(0);
        }
        response
    }
}
