//! Answers as JSON. Keys are those of `obelysk verify --json` and `obelysk inspect --json`.
//!
//! Written by hand: numbers, hexadecimal digits and one text do not call for a library in every page that verifies.

use obelysk_protocol::circuit::input::HIDDEN_ID;
use obelysk_protocol::circuit::sampling::TEMPERATURE_PARTS;
use obelysk_protocol::circuit::{Sampling, Sequence};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::{Accepted, verify_drawn, verify_registered};
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::text::verify as verify_any;
use std::fmt::{Display, Write as _};

/// Judges a proof. The answer is the proven statement or has a `reason`, why there is none; or `unusable`, why the registration is none.
#[must_use]
pub fn verify(registration: &[u8], proof: &[u8]) -> String {
    judged(registration, proof, verify_registered)
}

/// As [`verify`], of answers that were drawn, too: `sampling` says how.
#[must_use]
pub fn verify_with_draws(registration: &[u8], proof: &[u8]) -> String {
    judged(registration, proof, verify_drawn)
}

/// As [`verify`] or [`verify_with_draws`], of proofs that hide prompts or completions, too: their ids are -1.
#[must_use]
pub fn verify_hidden(registration: &[u8], proof: &[u8], drawn: bool) -> String {
    judged(registration, proof, if drawn { verify_any } else { |model, proof| verify_any(model, proof)?.greedy() })
}

type Judge = fn(&Registered, &[u8]) -> Result<Accepted, VerifyError>;

fn judged(registration: &[u8], proof: &[u8], judge: Judge) -> String {
    let model = match Registered::read(registration) {
        Ok(model) => model,
        Err(error) => return text("unusable", &error),
    };
    match judge(&model, proof) {
        Ok(accepted) => statement(&model, &accepted),
        Err(reason) => text("reason", &reason),
    }
}

/// What a proof says of itself, or the `reason` why it is none. Nothing is verified.
#[must_use]
pub fn inspect(proof: &[u8]) -> String {
    let header = match Header::read(&mut Reader::new(proof)) {
        Ok(header) => header,
        Err(reason) => return text("reason", &reason),
    };
    let mut out = object("version", header.version);
    field(&mut out, "suite", header.suite);
    field(&mut out, "mode", header.mode);
    field(&mut out, "model_id", quoted(&hex(&header.model_id)));
    input(&mut out, &header.ids, &header.sequences, &header.output);
    closed(out)
}

/// The id of a registered model and the hash suite of its proofs, or why the registration is `unusable`.
#[must_use]
pub fn model(registration: &[u8]) -> String {
    match Registered::read(registration) {
        Ok(model) => {
            let mut out = object("model_id", quoted(&hex(&model.id())));
            field(&mut out, "suite", model.suite());
            closed(out)
        }
        Err(error) => text("unusable", &error),
    }
}

/// That the verifier broke off, which is no verdict.
pub(crate) fn failure(said: &str) -> String {
    text("failure", &said)
}

fn statement(model: &Registered, accepted: &Accepted) -> String {
    let mut out = object("security_bits", accepted.security_bits);
    field(&mut out, "mode", accepted.mode as u8);
    field(&mut out, "model_id", quoted(&hex(&model.id())));
    input(&mut out, &accepted.ids, &accepted.sequences, &accepted.output);
    field(&mut out, "digest", quoted(&hex(&accepted.digest)));
    closed(out)
}

fn input(out: &mut String, ids: &[u32], sequences: &[Sequence], output: &[i64]) {
    field(out, "ids", list(ids.iter().map(|&id| if id == HIDDEN_ID { -1 } else { i64::from(id) })));
    field(out, "sequences", list(sequences.iter().map(|s| list([s.prompt, s.completion]))));
    field(out, "sampling", list(sequences.iter().map(|s| s.sampling.map_or_else(|| "null".to_owned(), sampling))));
    field(out, "output", list(output));
}

fn sampling(drawn: Sampling) -> String {
    let mut out = object("temperature", f64::from(drawn.temperature) / f64::from(TEMPERATURE_PARTS));
    field(&mut out, "seed", drawn.seed);
    closed(out)
}

fn object(key: &str, value: impl Display) -> String {
    format!("{{\"{key}\":{value}")
}

fn field(out: &mut String, key: &str, value: impl Display) {
    // Writing to a string does not fail.
    let _ = write!(out, ",\"{key}\":{value}");
}

fn closed(mut out: String) -> String {
    out.push('}');
    out
}

fn text(key: &str, value: &impl Display) -> String {
    closed(object(key, quoted(&value.to_string())))
}

fn list<T: Display>(values: impl IntoIterator<Item = T>) -> String {
    let mut out = String::from("[");
    for (i, value) in values.into_iter().enumerate() {
        let _ = write!(out, "{}{value}", if i == 0 { "" } else { "," });
    }
    out.push(']');
    out
}

fn quoted(text: &str) -> String {
    let mut out = String::from("\"");
    for c in text.chars() {
        match c {
            '"' | '\\' => out.extend(['\\', c]),
            c if c < ' ' => {
                let _ = write!(out, "\\u{:04x}", u32::from(c));
            }
            c => out.push(c),
        }
    }
    out.push('"');
    out
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().fold(String::new(), |mut out, byte| {
        let _ = write!(out, "{byte:02x}");
        out
    })
}
