//! Implements `obelysk key usage`, which adds up the log's bills and its answers' compressed proofs by API key
//! and model, for billing.

use crate::cli::cluster::client_args::PeriodArgs;
use crate::cli::cluster::client_usage::{csv_text, day_of};
use crate::cli::common::exit::Failure;
use crate::cli::common::output::{Out, table};
use obelysk_endpoint::keys::KeyFile;
use obelysk_endpoint::{log, proofs};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::Path;

const AMOUNTS: [&str; 5] = [
    "answers",
    "prompt_tokens",
    "completion_tokens",
    "compressed_answers",
    "compressed_tokens",
];
type Amounts = [u64; AMOUNTS.len()];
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
    let mut totals: BTreeMap<[String; 4], Amounts> = BTreeMap::new();
    let mut add = |line: &log::Line, unix_s: u64, amounts: Amounts| {
        let day = day_of(unix_s);
        if (first..=last).contains(&day) {
            let day = if period.daily {
                day.to_string()
            } else {
                String::new()
            };
            let name = names.get(&line.key).cloned().unwrap_or_default();
            let total = totals
                .entry([day, line.key.clone(), name, line.model_id.clone()])
                .or_default();
            for (total, amount) in total.iter_mut().zip(amounts) {
                *total += amount;
            }
        }
    };
    // These are read first, so that the log has all their answers.
    let mut compressed_at: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    for made in proofs::compressions(state)? {
        compressed_at
            .entry(made.entry)
            .or_default()
            .push(made.unix_s);
    }
    for (line, _) in log::chain(&folder)? {
        let bill = line.billed();
        let billed = [
            bill.answers,
            bill.prompt_tokens,
            bill.completion_tokens,
            0,
            0,
        ];
        add(&line, line.t / 1000, billed);
        let tokens = u64::from(line.prompt_tokens) + u64::from(line.completion_tokens);
        // A proof counts on its own day, so that a period that has been billed never changes.
        for unix_s in compressed_at.remove(&line.n).unwrap_or_default() {
            add(&line, unix_s, [0, 0, 0, 1, tokens]);
        }
    }

    let skipped = usize::from(!period.daily);
    let labels = ["day", "key", "name", "model_id"].into_iter().skip(skipped);
    let header: Vec<&str> = labels.chain(AMOUNTS).collect();
    let to_json = |(labels, amounts): (&[String; 4], &Amounts)| {
        let labels = labels[skipped..].iter().map(|label| json!(label));
        let values = labels.chain(amounts.map(Value::from));
        header.iter().copied().zip(values).collect::<Value>()
    };
    out.json(&totals.iter().map(to_json).collect::<Vec<_>>());
    let cells = |labels: [String; 4], amounts: Amounts| -> Vec<String> {
        let amounts = amounts.map(|amount| amount.to_string());
        labels.into_iter().skip(skipped).chain(amounts).collect()
    };
    if period.csv {
        out.row(header.join(","));
        for (labels, amounts) in totals {
            out.row(cells(labels.map(|label| csv_text(&label)), amounts).join(","));
        }
    } else if totals.is_empty() {
        out.line(format_args!("no usage from {first} to {last} (UTC)"));
    } else {
        out.line(format_args!("usage from {first} to {last} (UTC)"));
        let rows = totals
            .into_iter()
            .map(|([day, key, name, model], amounts)| {
                let model = model.chars().take(SHORT_ID_DIGITS).collect();
                cells([day, key, name, model], amounts)
            });
        table::print(out, &header, rows);
    }
    Ok(())
}
