//! Verifies the response of an encoder: embeddings, labels or a ranking. Each input has its own
//! proof.

use super::compare::Comparison;
use super::error::{Mismatch, ResponseError, malformed, printable, unusable_request};
use super::replay::ProvedModel;
use super::{Exchange, ResponseOptions, VerifiedChoice, VerifiedResponse};
use crate::reply::{
    Dialect, EncoderAnswer, EncoderResponse, EncoderTask, Fields, Kind, Prompt, Request,
    RequestRules,
};
use obelysk_protocol::circuit::descriptor::Encoder;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::aggregate::Accepted;
use obelysk_text::embedding::EmbeddingFormula;
use obelysk_text::files::CoveredFiles;
use serde_json::{Value, json};

/// Whether this is an exchange with an encoder. The Responses API also has an `input`, so the
/// response decides here. It is rejected later unless the caller's model is of that kind.
pub(super) fn is_for_encoder(fields: &Fields, response: &Value) -> bool {
    let has = |name| fields.get(name).is_some();
    !has("messages")
        && !has("prompt")
        && if has("input") {
            response["object"] == "list"
        } else {
            has("documents")
        }
}

/// Reads a request for the task that it and the kind of model determine.
fn read_request(body: &[u8], is_classifier: bool) -> Result<Request, ResponseError> {
    let fields = Fields::read_leniently(body, false).map_err(unusable_request)?;
    let task = match fields.get("input") {
        None => EncoderTask::Rerank,
        Some(_) if is_classifier => EncoderTask::Classify,
        Some(_) => EncoderTask::Embed,
    };
    task.read(body, RequestRules::default())
        .map_err(unusable_request)
}

impl Exchange {
    pub(super) fn of_encoder(
        request: &[u8],
        response: Value,
        model_id: Digest,
        options: ResponseOptions,
    ) -> Result<Self, ResponseError> {
        let mut exchange = Self {
            model_id,
            options,
            kind: Kind::Embedding,
            body: request.to_vec(),
            context: None,
            choice_count: read_request(request, false)?.prompts.len(),
            response,
            events: None,
            id: 0,
            created: 0,
        };
        if (0..exchange.choice_count).any(|index| exchange.listed_proof(index).is_none()) {
            return Err(malformed("`obelysk.proofs` does not name a proof of each input").into());
        }
        exchange.id = exchange.listed_proof(0).unwrap_or_default();
        // Only a classifier's response has a time.
        if exchange.response.get("created").is_some() {
            exchange.read_time()?;
        }
        exchange.check_named_model()?;
        Ok(exchange)
    }

    /// Returns the number in the id of an input's proof, if this is an encoder's response.
    pub(super) fn listed_proof(&self, index: usize) -> Option<u128> {
        let id = self.claims()["proofs"][index]["id"]
            .as_str()
            .filter(|_| self.kind == Kind::Embedding)?;
        u128::from_str_radix(id.strip_prefix("prf_")?, 16).ok()
    }

    /// Compares an encoder's response with the one that follows from the proofs.
    pub(super) fn check_encoder(
        &self,
        files: &CoveredFiles<'_>,
        model: &ProvedModel,
    ) -> Result<VerifiedResponse, ResponseError> {
        let encoder = model.registered.descriptor.encoder();
        let encoder = encoder.ok_or_else(|| malformed("the model is not an encoder"))?;
        let mut request = read_request(&self.body, encoder.is_classifier())?;
        // OpenAI's clients ask for base64 by themselves, and may have decoded it.
        request.base64 = self.response["data"][0]["embedding"].is_string();
        let prompts = request.prompts.iter().enumerate();
        let statements = prompts
            .map(|(index, (prompt, _))| find_statement(model, index, prompt))
            .collect::<Result<Vec<_>, _>>()?;
        let response = EncoderResponse {
            id_digits: &format!("{:032x}", self.id),
            created: self.created,
            tokens: statements.iter().map(|statement| statement.ids.len()).sum(),
            extension: json!({ "model_id": hex::encode(self.model_id) }),
        };
        let proved = response.write(&request, &answers(files, encoder, &request, &statements)?);
        let mut comparison = Comparison {
            is_raw: true,
            ..Comparison::default()
        };
        comparison.compare("", &self.response, &proved)?;
        let chosen = ["id", "created"]
            .into_iter()
            .filter(|name| proved.get(name).is_some());
        comparison.unverified.extend(chosen.map(str::to_owned));

        // Every proof of an encoder has the same warnings.
        let about_model = model
            .verdicts
            .iter()
            .take(1)
            .flat_map(|verdict| verdict.warnings());
        let ignored = request.ignored.iter().map(|name| {
            format!(
                "the server did not obey the request's `{}`",
                printable(name)
            )
        });
        let bits = statements.iter().map(|statement| statement.security_bits);
        Ok(VerifiedResponse {
            model_id: hex::encode(self.model_id),
            security_bits: bits.fold(f64::INFINITY, f64::min),
            choices: statements.into_iter().map(summary).collect(),
            unverified: comparison.unverified.into_iter().collect(),
            warnings: about_model
                .map(ToString::to_string)
                .chain(ignored)
                .collect(),
        })
    }
}

/// Returns the proved statement with exactly the tokens and token types of an input.
fn find_statement<'a>(
    model: &'a ProvedModel,
    index: usize,
    prompt: &Prompt,
) -> Result<&'a Accepted, ResponseError> {
    let encoded = prompt
        .encode(&model.tokenizer, None, Dialect::Current)
        .map_err(unusable_request)?;
    let mut statements = model.verdicts.iter().map(|verdict| verdict.accepted());
    let found = statements.find(|statement| statement.ids == encoded.ids);
    Ok(found.ok_or(Mismatch::Prompt(index))?)
}

fn answers(
    files: &CoveredFiles<'_>,
    encoder: &Encoder,
    request: &Request,
    statements: &[&Accepted],
) -> Result<Vec<EncoderAnswer>, ResponseError> {
    let refused = || ResponseError::from(malformed("it answers a request that this model refuses"));
    let width = encoder.width as usize;
    let task = request.encoder.task;
    if request.dimensions.is_some_and(|size| size != width)
        || encoder.is_classifier() == (task == EncoderTask::Embed)
    {
        return Err(refused());
    }
    if task == EncoderTask::Embed {
        let formula = EmbeddingFormula {
            gain_bits: &encoder.output.gain_bits,
            bias_bits: &encoder.output.bias_bits,
            normalises: files.normalises_embeddings()?,
        };
        let embed = |proved: &&Accepted| formula.apply(&proved.output, proved.ids.len()).into();
        return Ok(statements.iter().map(embed).collect());
    }
    let classifier = files.classifier(width)?;
    if task == EncoderTask::Rerank && classifier.labels().len() != 1 {
        return Err(refused());
    }
    let classify = |proved: &&Accepted| {
        let result = classifier.classify(&proved.output).ok_or_else(refused)?;
        Ok(request.encoder.answer(result))
    };
    statements.iter().map(classify).collect()
}

fn summary(statement: &Accepted) -> VerifiedChoice {
    VerifiedChoice {
        digest: hex::encode(statement.digest),
        sequence: 0,
        prompt_tokens: statement.ids.len(),
        completion_tokens: 0,
        exact: true,
        seed: None,
        server_chose_sampling: false,
        constrained: false,
    }
}
