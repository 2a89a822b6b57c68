//! Runs the Starknet commands for a default registration, whose proofs reach the chain compressed.

use super::chain::{TERMINAL, chain_failure};
use crate::cli::cluster::local_cluster::runtime;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::{Home, write_private};
use crate::cli::common::output::Out;
use crate::cli::proving::compress::{check_writable, report_rejection};
use obelysk_gates::GateError;
use obelysk_gates::compressed::{CompressedProof, Statement, WrappedProof, is_compressed};
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::proof::Header;
use obelysk_runtime::compression::{self, CompressOptions};
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_sdk::{Error, Sampling};
use obelysk_starknet::Account;
use obelysk_starknet::command::{self, Report, SubmitArgs};
use obelysk_starknet::submit::compressed::{
    estimate_gas, is_compressible, resolve_verifier, wallet_transactions,
};
use obelysk_starknet::submit::{ChainModel, Submission};
use std::path::Path;

/// Reads a proof's statement without verifying it, and checks that the model can have it compressed.
pub(crate) fn read_statement(
    out: &Out,
    model: &ModelFolder,
    proof: &[u8],
) -> Result<Statement, Failure> {
    let statement = match is_compressed(proof) {
        true => CompressedProof::read(proof)?.statement().clone(),
        false => Statement::of(&Header::read(&mut Reader::new(proof))?),
    };
    let header = statement.header();
    if header.model_id != model.id {
        let [found, expected] = [header.model_id, model.id].map(hex::encode);
        let reason = format!(
            "it is of model {found}, not of {expected}: give the model that it was made with"
        );
        return Err(chain_failure(
            out,
            obelysk_starknet::ChainError::NotAccepted(reason),
        ));
    }
    statement
        .check(&model.registered)
        .map_err(|error| failure(out, error))?;
    Ok(statement)
}

fn failure(out: &Out, error: GateError) -> Failure {
    report_rejection(out, Error::from(error))
}

/// Returns a statement's claim, and the key that the registration gives it.
pub(crate) fn key_and_claim(
    out: &Out,
    home: &Home,
    model: &ModelFolder,
    statement: &Statement,
) -> Result<ChainModel, Failure> {
    let key = compression::key(out, Some(home), &model.registered, statement)
        .map_err(|error| failure(out, error))?;
    Ok(ChainModel::compressed(statement, key))
}

/// Derives and reports the key of all proofs with these lengths.
pub(crate) fn key_of_lengths(
    out: &Out,
    home: &Home,
    model: &ModelFolder,
    prompt: u32,
    completion: Option<u32>,
    sampling: Option<Sampling>,
) -> Result<Report, Failure> {
    let key = Statement::of_lengths(&model.registered, prompt, completion, sampling)
        .and_then(|statement| compression::key(out, Some(home), &model.registered, &statement))
        .map_err(|error| failure(out, error))?;
    Ok(Report {
        text: format!("key {key}"),
        json: serde_json::json!({ "key": key.to_string() }),
    })
}

/// Compresses a proof if necessary, wraps it and submits it.
pub(crate) fn submit(
    out: &Out,
    home: &Home,
    args: &SubmitArgs,
    model: &ModelFolder,
    proof: &[u8],
) -> Result<Report, Failure> {
    let runtime = runtime()?;
    let failed = |error| chain_failure(out, error);
    // Proving takes minutes, so all that can be checked without it comes first.
    let statement = read_statement(out, model, proof)?;
    let gas = estimate_gas(statement.header()).map_err(failed)?;
    args.receipt.as_deref().map_or(Ok(()), check_writable)?;
    let checks = TERMINAL.scope(command::check_compressed(args, home.root()));
    let account = runtime.block_on(checks).map_err(failed)?;
    // With its wrap at hand, a submission may be partly paid, and its session makes the exact checks at once.
    if !compression::is_wrapped(home, proof) {
        let funds = runtime.block_on(TERMINAL.scope(command::check_funds(args, &account, gas)));
        // A claim that is verified already needs no wrap and costs nothing, but the contract finds it only by its
        // key. Deriving that is wasted work if compressing will follow, which gives the key too.
        let key = if funds.is_err() || is_compressed(proof) {
            compression::key(out, Some(home), &model.registered, &statement).map(Some)
        } else {
            compression::cached_key(Some(home), &model.registered, &statement)
        };
        // A dry run goes on to its estimate, as it does with a cached wrap.
        if let Some(key) = key.map_err(|error| failure(out, error))?
            && !args.pay.fee.dry_run
        {
            let names = ChainModel::compressed(&statement, key);
            let verified = runtime.block_on(command::report_if_verified(args, &names));
            if let Some(report) = verified.map_err(failed)? {
                return Ok(report);
            }
        }
        funds.map_err(failed)?;
    }
    let contract = resolve_verifier(args.contract);
    out.note(&format!("the verifier is at {contract:#x}"));
    deliver(out, home, args, &account, &wrap(out, home, model, proof)?)
}

fn wrap(
    out: &Out,
    home: &Home,
    model: &ModelFolder,
    proof: &[u8],
) -> Result<WrappedProof, Failure> {
    compression::wrap(
        out,
        home,
        &model.registered,
        proof,
        &CompressOptions::default(),
    )
    .map_err(|error| report_rejection(out, error))
}

/// Sends a wrap to the verifier.
pub(crate) fn deliver(
    out: &Out,
    home: &Home,
    args: &SubmitArgs,
    account: &Account,
    wrapped: &WrappedProof,
) -> Result<Report, Failure> {
    let failed = |error| chain_failure(out, error);
    let submission = Submission::compressed(wrapped, args.contract, account.address(), args.salt)
        .map_err(failed)?;
    let sending = command::register_and_deliver(args, account, &submission, home.root());
    runtime()?
        .block_on(TERMINAL.attach(sending))
        .map_err(failed)
}

/// Like [`submit`], but writes the transactions to a file.
pub(crate) fn write_calldata(
    out: &Out,
    home: &Home,
    args: &SubmitArgs,
    model: &ModelFolder,
    proof: &[u8],
    path: &Path,
) -> Result<Report, Failure> {
    if !is_compressible(&model.registered) {
        return Err(Failure::input(
            "--calldata needs a default registration, because the calls of a whole proof depend on the account that sends them",
        ));
    }
    let failed = |error| chain_failure(out, error);
    let gas = estimate_gas(read_statement(out, model, proof)?.header()).map_err(failed)?;
    check_writable(path)?;
    let wrapped = wrap(out, home, model, proof)?;
    let mut json = wallet_transactions(&wrapped, args.contract, args.salt).map_err(failed)?;
    write_private(path, json.to_string().as_bytes())?;
    let count = json["transactions"].as_array().map_or(0, Vec::len);
    json["transactions"] = count.into();
    json["calldata"] = serde_json::json!(path);
    json["l2_gas"] = gas.into();
    json["sent"] = false.into();
    let text = format!(
        "{} has {count} transactions of about {gas} L2 gas in all, for one account to send in order; nothing was sent",
        path.display()
    );
    Ok(Report { text, json })
}
