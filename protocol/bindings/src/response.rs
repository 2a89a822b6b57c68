//! Formats the verifier's responses as JSON, with the same keys as `obelysk verify --json` and
//! `obelysk inspect --json`.

use crate::json::{
    add_codes, add_field, close_object, json_array, json_object, json_string, message_object,
    needs_checkpoint_object, open_object, refusal_object,
};
use crate::known::is_known;
use crate::options::Options;
use crate::warnings::{WarningCode, Warnings};
use obelysk_gates::compressed::{self, CompressedProof, Statement, is_compressed, skip_to_header};
use obelysk_protocol::circuit::decoding::Decoding;
use obelysk_protocol::circuit::input::HIDDEN_ID;
use obelysk_protocol::circuit::sampling::TEMPERATURE_PARTS;
use obelysk_protocol::circuit::{Sampling, Sequence};
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::continued::{LinkHeader, is_continued};
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::{
    self, CompletionScore, Rejection, TokenLogprob, TokenScore, Tolerance, Verdict, VerifierCache,
    VerifyError, Warning,
};

const NO_KEY: &str = "a compressed proof needs its key: give the one that `obelysk chain key` derives from the registration, or the model's key list";

/// Verifies a proof. The response is the proved statement with its `warnings`, the `reason` for a
/// rejection, or an `unusable` message if the registration or the options are invalid.
///
/// `options` is a space-separated list of: `drawn` (accept sampled completions), `hidden`,
/// `weights_checked`, `scored`, `temperature=T`, `seed=N`, `sequence=N`, `tolerance=T`,
/// `model_id=ID` (or a known model's name), and any number of `allow=CODE`, or `strict=false` to allow
/// every warning. The options of
/// a decoding have their names in requests, as in `top_k=20` or `min_p=0.1`, and each token's bias
/// is one `logit_bias=ID:BIAS`.
/// A compressed proof needs `key=KEY`, or `key_list=DATA` with the file's bytes in hexadecimal.
/// Neither may come from the prover, unless the key is the model key that confirms the list. A padded
/// proof of a known model needs neither. The verdict on a compressed proof has its `derivation`.
/// A continued proof may need `checkpoint=ID:DATA`, with a trusted id and the file's bytes in
/// hexadecimal. Without it, the `unusable` message comes with that id in `needs_checkpoint`. Its
/// verdict has its own `checkpoint` and `checkpoint_data`.
/// A rejection also has `inexact` if the proof is valid, but outside the tolerance, and
/// `warning_codes` if a warning caused it.
#[must_use]
pub fn verify_with_options(registration: &[u8], proof: &[u8], options: &str) -> String {
    verify_with_cache(None, registration, proof, options)
}

/// Like [`verify_with_options`], but shares work with the other calls that use this cache.
pub(crate) fn verify_with_cache(
    cache: Option<&VerifierCache>,
    registration: &[u8],
    proof: &[u8],
    options: &str,
) -> String {
    let Options {
        proof: mut options,
        model: expected,
        key,
        key_list,
        policy,
    } = match crate::options::parse(options) {
        Ok(options) => options,
        Err(error) => return message_object("unusable", &error),
    };
    if let Some(cache) = cache {
        options = options.cache(cache);
    }
    let model = match Registered::read(registration) {
        Ok(model) => model,
        Err(error) => return message_object("unusable", &error),
    };
    let id = model.id();
    let mut warnings = Warnings::default();
    if let Some(expected) = expected {
        if expected.select(Some(id)) != id {
            let id = hex::encode(id);
            let reason = format!("the registration is of model {id}, not of the one that you gave");
            return message_object("reason", &reason);
        }
        warnings.add_all(WarningCode::EARLIER_REGISTRATION, expected.warning(&id));
    }
    if is_known(&id) {
        options = options.weights_checked(true);
    }
    let trusted_key = |statement: &Statement| {
        let key = statement.trusted_key(key, key_list.as_ref())?;
        key.ok_or_else(|| VerifyError::Input(NO_KEY.to_owned()))
    };
    let has_known_key =
        || CompressedProof::read(proof).is_ok_and(|it| trusted_key(it.statement()).is_ok());
    let outcome = match (is_compressed(proof), key.is_some() || key_list.is_some()) {
        (false, false) => verifier::verify(&model, proof, &options),
        (false, true) => Err(compressed::not_compressed()),
        (true, false) if !has_known_key() => return message_object("unusable", &NO_KEY),
        (true, _) => compressed::verify(&model, &id, proof, &options, trusted_key),
    };
    match outcome {
        Ok(verdict) => {
            warnings.add_proved(verdict.warnings());
            match policy.check(&warnings) {
                Ok(()) => statement_json(&verdict, &warnings),
                Err(refused) => refusal_object(&refused),
            }
        }
        Err(reason @ Rejection::Inexact { .. }) => {
            let mut out = open_object("reason", json_string(&reason.to_string()));
            add_field(&mut out, "inexact", true);
            close_object(out)
        }
        Err(reason @ Rejection::NeedsCheckpoint(id)) => needs_checkpoint_object(&id, &reason),
        Err(reason) => message_object("reason", &reason),
    }
}

/// Calls [`verify_with_options`] with no options.
#[must_use]
pub fn verify(registration: &[u8], proof: &[u8]) -> String {
    verify_with_options(registration, proof, "")
}

/// Like [`verify`], but also accepts sampled completions. The response's `sampling` field gives
/// their temperature and seed.
#[must_use]
pub fn verify_with_draws(registration: &[u8], proof: &[u8]) -> String {
    verify_with_options(registration, proof, "drawn")
}

/// Like [`verify`] or [`verify_with_draws`], but also accepts proofs that hide prompts or
/// completions. Hidden token ids are reported as -1.
#[must_use]
pub fn verify_hidden(registration: &[u8], proof: &[u8], sampled: bool) -> String {
    verify_with_options(
        registration,
        proof,
        if sampled { "hidden drawn" } else { "hidden" },
    )
}

/// Returns the claims in a proof's header, or the `reason` why it cannot be parsed. Nothing is
/// verified. Of a continued proof it reads the first link, whose text may be only the beginning.
#[must_use]
pub fn inspect(proof: &[u8]) -> String {
    let header = if is_continued(proof) {
        let link = LinkHeader::read(&mut Reader::new(proof));
        link.map(with_whole_text).map_err(|error| error.to_string())
    } else {
        let header = Header::read(&mut Reader::new(skip_to_header(proof)));
        (header.map_err(|error| error.to_string()))
            .and_then(|header| header.unpadded().map_err(|error| error.to_string()))
    };
    let header = match header {
        Ok(header) => header,
        Err(reason) => return message_object("reason", &reason),
    };
    let mut out = open_object("version", header.version);
    add_field(&mut out, "suite", header.suite);
    add_field(&mut out, "mode", header.mode);
    add_field(
        &mut out,
        "model_id",
        json_string(&hex::encode(header.model_id)),
    );
    // A decoder's header has token lists in this place, which mean nothing until they are verified.
    let output = if header.sequences.is_empty() {
        &header.output[..]
    } else {
        &[]
    };
    add_input_fields(&mut out, &header.ids, &header.sequences, output);
    if let Some(id) = verifier::needed_checkpoint(proof) {
        add_field(&mut out, "needs_checkpoint", json_string(&hex::encode(id)));
    }
    close_object(out)
}

/// Returns a link's header with the inherited ids too, and with the answer's start as its prompt.
fn with_whole_text(link: LinkHeader) -> Header {
    let mut header = link.header;
    header.ids = [link.prefix.ids(), &header.ids].concat();
    let prompt = link.prefix.answer_start().min(header.ids.len());
    if let Some(sequence) = header.sequences.first_mut() {
        sequence.prompt = prompt as u32;
        sequence.completion = (header.ids.len() - prompt) as u32;
    }
    header
}

/// Returns a registered model's id, hash suite and manifest digest, or an `unusable` message if the
/// registration is invalid.
#[must_use]
pub fn model(registration: &[u8]) -> String {
    match Registered::read(registration) {
        Ok(model) => {
            let mut out = open_object("model_id", json_string(&hex::encode(model.id())));
            add_field(&mut out, "suite", model.suite());
            add_field(
                &mut out,
                "manifest",
                json_string(&hex::encode(model.manifest)),
            );
            close_object(out)
        }
        Err(error) => message_object("unusable", &error),
    }
}

/// Formats the statement of an accepted proof, with its warnings.
fn statement_json(verdict: &Verdict, warnings: &Warnings) -> String {
    let accepted = verdict.accepted();
    let mut out = open_object("security_bits", accepted.security_bits);
    add_field(&mut out, "mode", accepted.mode as u8);
    add_field(
        &mut out,
        "model_id",
        json_string(&hex::encode(verdict.model_id())),
    );
    add_input_fields(
        &mut out,
        &accepted.ids,
        &accepted.sequences,
        &accepted.output,
    );
    add_field(
        &mut out,
        "scores",
        json_array(verdict.scores().iter().map(score_json)),
    );
    let decodings = verdict.scores().iter().map(CompletionScore::decoding);
    add_field(
        &mut out,
        "decoding",
        json_array(decodings.map(decoding_json)),
    );
    let scored = verdict
        .warnings()
        .iter()
        .filter_map(|warning| match warning {
            Warning::Scored(sequences) => Some(sequences),
            _ => None,
        });
    add_field(&mut out, "scored", json_array(scored.flatten()));
    let texts = warnings.iter().map(|text| json_string(text));
    add_field(&mut out, "warnings", json_array(texts));
    add_codes(&mut out, warnings.codes());
    add_field(
        &mut out,
        "digest",
        json_string(&hex::encode(accepted.digest)),
    );
    if let Some(derivation) = verdict.derivation() {
        add_field(&mut out, "derivation", derivation);
    }
    if let Some([id, data]) = verdict.checkpoint().map(crate::checkpoints::write) {
        add_field(&mut out, "checkpoint", json_string(&id));
        add_field(&mut out, "checkpoint_data", json_string(&data));
        add_field(&mut out, "inherited_tokens", verdict.inherited_tokens());
    }
    close_object(out)
}

/// Appends the token ids (-1 if hidden), each sequence's prompt and completion lengths and sampling
/// parameters, and the output vector.
fn add_input_fields(out: &mut String, ids: &[u32], sequences: &[Sequence], output: &[i64]) {
    add_field(
        out,
        "ids",
        json_array(
            ids.iter()
                .map(|&id| if id == HIDDEN_ID { -1 } else { i64::from(id) }),
        ),
    );
    add_field(
        out,
        "sequences",
        json_array(
            sequences
                .iter()
                .map(|sequence| json_array([sequence.prompt, sequence.completion])),
        ),
    );
    add_field(
        out,
        "sampling",
        json_array(sequences.iter().map(|sequence| {
            sequence
                .sampling
                .map_or_else(|| "null".to_owned(), sampling_json)
        })),
    );
    add_field(out, "output", json_array(output));
}

fn sampling_json(params: Sampling) -> String {
    let mut out = open_object(
        "temperature",
        f64::from(params.temperature) / f64::from(TEMPERATURE_PARTS),
    );
    add_field(&mut out, "seed", params.seed);
    close_object(out)
}

fn score_json(score: &CompletionScore) -> String {
    let truncation = score.truncation();
    let mut out = open_object("exact", score.is_exact());
    add_field(&mut out, "exact_tokens", score.exact_tokens());
    add_field(
        &mut out,
        "least_tolerance",
        optional_number(score.least_tolerance().map(Tolerance::nats)),
    );
    add_field(&mut out, "largest_gap", score.largest_gap());
    add_field(&mut out, "gap_sum", score.gap_sum());
    add_field(&mut out, "logprob", optional_number(score.logprob()));
    add_field(
        &mut out,
        "logprob_error",
        optional_number(score.logprob_error()),
    );
    add_field(&mut out, "perplexity", optional_number(score.perplexity()));
    add_field(
        &mut out,
        "top_k",
        optional_number(truncation.map(|cut| f64::from(cut.top_k()))),
    );
    add_field(
        &mut out,
        "top_p",
        optional_number(truncation.map(|cut| cut.top_p())),
    );
    add_field(
        &mut out,
        "tokens",
        json_array(score.tokens().iter().map(token_json)),
    );
    close_object(out)
}

/// Formats the options and the bias that have an effect, as the fields of a request.
fn decoding_json(decoding: &Decoding) -> String {
    let options = decoding
        .options()
        .map(|(option, value)| (option.name(), value.to_string()));
    let biases = decoding.logit_bias();
    let bias = (biases.len() > 0).then(|| ("logit_bias", json_object(biases)));
    json_object(options.chain(bias))
}

fn token_json(token: &TokenScore) -> String {
    let likely_json = |likely: &TokenLogprob| json_array([f64::from(likely.id), likely.logprob]);
    let mut out = open_object("id", token.id);
    add_field(&mut out, "choice", token.choice);
    add_field(&mut out, "gap", token.gap);
    add_field(&mut out, "logprob", optional_number(token.logprob));
    add_field(
        &mut out,
        "top",
        json_array(token.top.iter().map(likely_json)),
    );
    close_object(out)
}

/// Formats a number, or `null` if there is none or JSON cannot represent it.
fn optional_number(value: Option<f64>) -> String {
    value
        .filter(|value| value.is_finite())
        .map_or_else(|| "null".to_owned(), |value| value.to_string())
}
