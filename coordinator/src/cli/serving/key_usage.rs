//! Implements `obelysk key usage`, which adds up the log's bills and its answers' proofs by API key
//! and model, for billing.

use crate::cli::cluster::client_args::PeriodArgs;
use crate::cli::cluster::client_usage::{csv_text, day_of};
use crate::cli::common::exit::Failure;
use crate::cli::common::output::{Out, table};
use obelysk_endpoint::keys::KeyFile;
use obelysk_endpoint::proofs::MadeProofs;
use obelysk_endpoint::{Usage, log};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::Path;

/// Number of a model id's digits in the table.
const SHORT_ID_DIGITS: usize = 8;

/// Runs `key usage` on a state folder, whose server may be running.
pub(crate) fn run(out: &Out, state: &Path, period: &PeriodArgs) -> Result<(), Failure> {
    let [first, last] = period.days(out)?;
    let folder = state.join("log");
    if !folder.is_dir() {
        return Err(Failure::input(format!(
            "{} has no log: give the --state of a server that has run",
            state.display()
        )));
    }
    super::shared::update_folder(state)?;
    let keys = KeyFile::in_folder(state).read()?.into_iter();
    let names: BTreeMap<String, String> = keys.map(|key| (key.id, key.name)).collect();
    // By day (empty unless the report is daily), key id, its name, and model id.
    let mut totals: BTreeMap<[String; 4], Usage> = BTreeMap::new();
    // These are read first, so that the log has all their answers.
    let proofs = MadeProofs::read(state)?;
    for (line, _) in log::chain(&folder)? {
        for charge in proofs.charges(&line) {
            let day = day_of(charge.unix_s);
            if !(first..=last).contains(&day) {
                continue;
            }
            let day = if period.daily {
                day.to_string()
            } else {
                String::new()
            };
            let name = names.get(&line.key).cloned().unwrap_or_default();
            let labels = [day, line.key.clone(), name, line.model_id.clone()];
            *totals.entry(labels).or_default() += charge.usage;
        }
    }

    let skipped = usize::from(!period.daily);
    let labels = ["day", "key", "name", "model_id"].into_iter().skip(skipped);
    let amount_names = Usage::default().amounts().map(|(name, _)| name);
    let header: Vec<&str> = labels.chain(amount_names).collect();
    let to_json = |(labels, usage): (&[String; 4], &Usage)| {
        let labels = labels[skipped..].iter().map(|label| json!(label));
        let values = labels.chain(usage.amounts().map(|(_, amount)| Value::from(amount)));
        header.iter().copied().zip(values).collect::<Value>()
    };
    out.json(&totals.iter().map(to_json).collect::<Vec<_>>());
    let cells = |labels: [String; 4], usage: Usage| -> Vec<String> {
        let amounts = usage.amounts().map(|(_, amount)| amount.to_string());
        labels.into_iter().skip(skipped).chain(amounts).collect()
    };
    if period.csv {
        out.row(header.join(","));
        for (labels, usage) in totals {
            out.row(cells(labels.map(|label| csv_text(&label)), usage).join(","));
        }
    } else if totals.is_empty() {
        out.line(format_args!("no usage from {first} to {last} (UTC)"));
    } else {
        out.line(format_args!("usage from {first} to {last} (UTC)"));
        let rows = totals.into_iter().map(|([day, key, name, model], usage)| {
            let model = model.chars().take(SHORT_ID_DIGITS).collect();
            cells([day, key, name, model], usage)
        });
        table::print(out, &header, rows);
    }
    Ok(())
}
