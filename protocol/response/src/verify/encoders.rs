//! Verifies the response of an encoder: embeddings, labels or a ranking. Each input has its own
//! proof.

use super::error::{Mismatch, ResponseError, malformed, unusable_request};
use super::replay::ProvedModel;
use super::verdict::Findings;
use super::{Exchange, VerifiedChoice, VerifiedMessage};
use crate::received::{Comparison, FreeBytes, Received};
use crate::reply::{
    Dialect, EncoderAnswer, EncoderResponse, EncoderTask, Fields, Kind, Prompt, Request,
    RequestRules, is_truncation, max_pair_tokens,
};
use crate::warnings::Warnings;
use obelysk_protocol::circuit::descriptor::Encoder;
use obelysk_protocol::verifier::Verdict;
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
    let fields = Fields::read_leniently(body).map_err(unusable_request)?;
    let task = match fields.get("input") {
        None => EncoderTask::Rerank,
        Some(_) if is_classifier => EncoderTask::Classify,
        Some(_) => EncoderTask::Embed,
    };
    task.read(body, RequestRules::default())
        .map_err(unusable_request)
}

impl Exchange {
    pub(super) fn read_encoder(&mut self, received: &Received) -> Result<(), ResponseError> {
        let request = read_request(&self.body, false)?;
        received.check_form((&request).into(), &mut self.warnings)?;
        self.choice_count = request.prompts.len();
        if self.choice_count == 0 {
            return Err(unusable_request(
                "it has no documents, so nothing was proved",
            ));
        }
        self.response = received.json.clone();
        if (0..self.choice_count).any(|index| self.listed_proof(index).is_none()) {
            return Err(malformed("`obelysk.proofs` does not name a proof of each input").into());
        }
        self.id = self.listed_proof(0).unwrap_or_default();
        // Only a classifier's response has a time.
        if self.response.get("created").is_some() {
            self.read_time()?;
        }
        Ok(self.check_named_model()?)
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
    ) -> Result<Findings, ResponseError> {
        let encoder = model.registered.descriptor.encoder();
        let encoder = encoder.ok_or_else(|| malformed("the model is not an encoder"))?;
        let mut request = read_request(&self.body, encoder.is_classifier())?;
        let declared = self.claims()["ignored"].as_array().into_iter().flatten();
        let waived: Vec<String> = declared
            .filter_map(Value::as_str)
            .filter(|name| is_truncation(name) && request.encoder.task == EncoderTask::Rerank)
            .map(str::to_owned)
            .collect();
        let model_tokens = max_pair_tokens(&model.registered.descriptor);
        request.limit_truncation(waived.is_empty().then_some(model_tokens));
        // A client may have decoded it. `Received::check_form` has judged that.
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
        let answers = answers(files, encoder, &request, &statements)?;
        let proved = response.write(&request, &answers);
        let mut comparison = Comparison {
            is_raw: true,
            free_bytes: FreeBytes::new(answers.len(), &request.ignored),
            ..Comparison::default()
        };
        comparison.compare("", &self.response, &proved)?;
        let chosen = ["id", "created"]
            .into_iter()
            .filter(|name| proved.get(name).is_some());
        comparison.unverified.extend(chosen.map(str::to_owned));

        // Every proof of an encoder has the same warnings.
        let mut warnings = Warnings::default();
        warnings.add_proved(model.verdicts.iter().take(1).flat_map(Verdict::warnings));
        let bits = statements.iter().map(|statement| statement.security_bits);
        let choice = |(statement, answer): (&&Accepted, &EncoderAnswer)| VerifiedChoice {
            message: VerifiedMessage::of_encoder(request.encoder.task, answer),
            digest: hex::encode(statement.digest),
            prompt_tokens: statement.ids.len(),
            exact: true,
            ..VerifiedChoice::default()
        };
        Ok(Findings {
            security_bits: bits.fold(f64::INFINITY, f64::min),
            choices: statements.iter().zip(&answers).map(choice).collect(),
            unverified: comparison.unverified,
            waived,
            disobeyed: request.disobeyed().map(str::to_owned).collect(),
            ignored: request.ignored,
            warnings,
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
        .encode(model.tokenizer(), None, Dialect::Current)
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
