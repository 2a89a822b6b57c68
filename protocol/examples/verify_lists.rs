//! Verifies a proof without a policy for its token lists, and prints what they state, as JSON.
//!
//! `tests/reference/compare.py` needs this verdict, which `obelysk verify` never gives: that command
//! accepts masks only if they follow from a request. Masks can dictate an answer, so do not use this
//! program to decide whether to trust one.
//!
//! `verify_lists REGISTRATION PROOF` has the exit codes of `obelysk verify`. With `--statement`
//! after them, it checks only the statement in the proof's header, and builds its circuits.

use obelysk_protocol::verifier::aggregate::Statement;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::{CompletionScore, TokenScore, VerifyOptions, verify};
use std::error::Error;
use std::process::ExitCode;
use std::{env, fs};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

fn main() -> ExitCode {
    run().unwrap_or_else(|error| {
        eprintln!("{error}");
        ExitCode::from(2)
    })
}

#[expect(
    clippy::disallowed_methods,
    reason = "this is a caller of the protocol"
)]
fn run() -> Result<ExitCode> {
    let arguments: Vec<String> = env::args().collect();
    let check = match arguments.get(3..) {
        Some([]) => check_proof,
        Some([flag]) if flag == "--statement" => check_statement,
        _ => return Err("usage: verify_lists REGISTRATION PROOF [--statement]".into()),
    };
    let model = Registered::read(&fs::read(&arguments[1])?)?;
    Ok(match check(&model, &fs::read(&arguments[2])?) {
        Ok(report) => {
            println!("{report}");
            ExitCode::SUCCESS
        }
        Err(reason) => {
            eprintln!("{reason}");
            ExitCode::FAILURE
        }
    })
}

fn check_proof(model: &Registered, proof: &[u8]) -> Result<String> {
    let options = VerifyOptions::any_statement()
        .any_masks(true)
        .any_decoding(true);
    let verdict = verify(model, proof, &options)?;
    Ok(format!(
        r#"{{"digest":"{}","security_bits":{},"lists":{}}}"#,
        hex::encode(verdict.accepted().digest),
        verdict.accepted().security_bits,
        lists_json(verdict.scores())
    ))
}

fn check_statement(model: &Registered, proof: &[u8]) -> Result<String> {
    let header = Header::read(&mut Reader::new(proof))?;
    let statement = Statement::for_registered_suite(model, header.input(), header.mode)?;
    let scores = CompletionScore::claimed(&model.descriptor, &statement.input)?;
    Ok(format!(r#"{{"lists":{}}}"#, lists_json(&scores)))
}

fn lists_json(scores: &[CompletionScore]) -> String {
    let sequence = |score: &CompletionScore| {
        let token = |(index, token): (usize, &TokenScore)| {
            let mask = score.masks().get(index).filter(|mask| !mask.is_free());
            format!(
                r#"{{"choice":{},"gap":{},"logprob":{},"mask":{}}}"#,
                token.choice,
                token.gap,
                or_null(token.logprob.map(|logprob| logprob.to_string())),
                or_null(mask.map(|mask| format!("{:?}", mask.words())))
            )
        };
        let tokens: Vec<_> = score.tokens().iter().enumerate().map(token).collect();
        let truncation = score.truncation();
        format!(
            r#"{{"truncation":{},"tokens":[{}]}}"#,
            or_null(truncation.map(|limits| format!("[{},{}]", limits.top_k(), limits.top_p()))),
            tokens.join(",")
        )
    };
    let sequences: Vec<_> = scores.iter().map(sequence).collect();
    format!("[{}]", sequences.join(","))
}

fn or_null(json: Option<String>) -> String {
    json.unwrap_or_else(|| "null".to_owned())
}
