//! Implements `chain key` without a proof or lengths, which prints the one key of a model's padded answers.

use super::chain_command::ListArgs;
use super::policy::PolicyArgs;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::{Home, write_atomic};
use crate::cli::common::output::Out;
use crate::cli::proving::compress::{check_writable, report_rejection};
use obelysk_gates::compressed::{DEFAULT_LIST_TOKENS, PADDED_DERIVATION};
use obelysk_runtime::compression;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_starknet::command::Report;
use obelysk_starknet::submit::compressed::is_compressible;

/// Derives a model's key list unless it is known, and reports its model key.
pub(crate) fn report(
    out: &Out,
    home: &Home,
    model: &ModelFolder,
    args: &ListArgs,
    policy: &PolicyArgs,
) -> Result<Report, Failure> {
    if !is_compressible(&model.registered) {
        return Err(Failure::input(
            "only a default registration has a model key: give a PROOF or --prompt-tokens for this model's key",
        ));
    }
    // Deriving takes minutes, so all that can be checked without it comes first.
    let terms = policy.admit_model(out, home, model)?;
    args.out.as_deref().map_or(Ok(()), check_writable)?;
    let max_tokens = args.max_tokens.unwrap_or(DEFAULT_LIST_TOKENS);
    let list = match args.derive {
        true => compression::derive_key_list(out, None, &model.registered, max_tokens),
        false => compression::key_list(out, Some(home), &model.registered, max_tokens),
    };
    let list = list.map_err(|error| report_rejection(out, error.into()))?;
    if let Some(path) = &args.out {
        write_atomic(path, &list.write())?;
    }
    let key = list.model_key();
    let report = Report {
        text: format!("key {key}"),
        json: serde_json::json!({
            "key": key.to_string(), "derivation": PADDED_DERIVATION, "key_list": args.out,
        }),
    };
    Ok(terms.up_to(list.max_tokens()).qualify(out, report))
}
