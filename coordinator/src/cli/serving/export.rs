//! `obelysk export`: writes the turns that the proxy has kept as one run file.

use crate::cli::common::exit::Failure;
use crate::cli::common::output::{Out, format_size, hex};
use obelysk_proxy::ExportArgs;
use serde_json::json;

/// Runs `export`.
pub(crate) fn run(out: &Out, args: &ExportArgs) -> Result<(), Failure> {
    let exported = obelysk_proxy::export(args)?;
    let bytes = args.out.metadata()?.len();
    let log_key = exported.log_key.map(|key| key.to_string());
    out.json(&json!({
        "file": args.out.display().to_string(), "bytes": bytes, "steps": exported.steps,
        "proofs": exported.proofs, "model_id": hex(&exported.model_id), "log_key": log_key,
    }));
    let size = format_size(bytes);
    out.field("file", format_args!("{}, {size}", args.out.display()));
    out.field("steps", exported.steps);
    out.field("proofs", exported.proofs);
    out.field("model id", hex(&exported.model_id));
    out.field("log key", log_key.as_deref().unwrap_or("not known"));
    Ok(())
}
