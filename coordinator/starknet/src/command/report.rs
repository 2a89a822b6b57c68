//! Builds the reports of commands that send transactions, and of their dry runs. Fees are rounded
//! in the text and exact in the JSON.

use super::Report;
use crate::chain::{Chain, LandedTransaction};
use crate::fee::{strk, strk_rounded_up};
use crate::session::{Estimate, TotalFees, total_fees};
use serde_json::{Value, json};
use std::fmt::Write as _;

/// Builds the `--dry-run` report from fee estimates.
pub fn dry_run_report(
    subject: &str,
    verb: &str,
    mut details: Value,
    estimates: &[Estimate],
) -> Report {
    details["sent"] = json!(false);
    details["transactions"] = json!(estimates);
    if estimates.is_empty() {
        return Report {
            text: format!("{subject} is {verb} already; nothing would be sent"),
            json: details,
        };
    }
    let mut text = format!("{subject} would be {verb}; nothing was sent");
    for estimate in estimates {
        let fee = strk_rounded_up(estimate.fee);
        let worst_case_fee = strk_rounded_up(estimate.worst);
        let suffix = if estimate.rehearsed {
            ""
        } else {
            " (projected)"
        };
        let _ = write!(
            text,
            "\n  {}: {} felts, {} L2 gas, {fee} STRK, at most {worst_case_fee}{suffix}",
            estimate.label, estimate.felts, estimate.l2_gas
        );
    }
    let TotalFees {
        expected_fee: fee,
        worst_case_fee: worst,
    } = total_fees(estimates);
    let _ = write!(
        text,
        "\n  total {} STRK, at most {}",
        strk_rounded_up(fee),
        strk_rounded_up(worst)
    );
    details["fee_strk"] = json!(strk(fee));
    details["worst_strk"] = json!(strk(worst));
    Report {
        text,
        json: details,
    }
}

/// Builds the report for a sent transaction, or says that there was nothing to send if `landed` is
/// `None`.
pub fn completion_report(
    chain: &Chain,
    subject: &str,
    verb: &str,
    mut details: Value,
    landed: Option<&LandedTransaction>,
) -> Report {
    details["sent"] = json!(landed.is_some());
    let Some((line, entry)) = landed.map(|landed| describe_transaction(chain, landed)) else {
        return Report {
            text: format!("{subject} is {verb} already; nothing was sent"),
            json: details,
        };
    };
    details["transaction"] = entry;
    Report {
        text: format!("{subject} is {verb}: {line}"),
        json: details,
    }
}

/// Describes a transaction as text and as JSON, with a block explorer link if the network has one.
pub fn describe_transaction(chain: &Chain, landed: &LandedTransaction) -> (String, Value) {
    let mut entry = json!({ "hash": landed.hash, "block": landed.block, "l2_gas": landed.l2_gas, "fee_strk": strk(landed.fee) });
    let mut line = format!(
        "transaction {:#x} in block {}, {} L2 gas, {} STRK",
        landed.hash,
        landed.block,
        landed.l2_gas,
        strk_rounded_up(landed.fee)
    );
    if let Some(page) = chain.network().explorer(landed.hash) {
        let _ = write!(line, "\n{page}");
        entry["page"] = json!(page);
    }
    (line, entry)
}
