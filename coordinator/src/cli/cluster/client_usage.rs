//! Implements `obelysk client usage`, which reports what each credential has used, for billing.

use super::client_args::{PeriodArgs, UsageArgs};
use super::local_cluster::runtime;
use super::monitor::observe::short_id;
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, hex, table};
use chrono::{DateTime, Datelike as _, NaiveDate};
use obelysk_net::identity::{Id, unix_now};
use obelysk_net::service::accounts::{self, DailyUsage, Usage};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The names of the amounts, in JSON, CSV and the table.
const AMOUNTS: [&str; 8] = [
    "proved_jobs",
    "failed_jobs",
    "cancelled_jobs",
    "proved_tokens",
    "prompt_tokens",
    "generated_tokens",
    "cpu_seconds",
    "gpu_seconds",
];

/// The names of the amounts that CSV and the table have only by model.
const FURTHER_AMOUNTS: [&str; 3] = ["compressed_jobs", "compressed_tokens", "fee_strk"];

/// A model's id and name. Usage from before bills named models has neither.
type ModelLabels = (Option<Id<32>>, Option<String>);

/// One credential's usage, on one day or in the whole period, of one model or of all.
struct Row {
    day: Option<String>,
    owner: Option<Id<32>>,
    name: String,
    model: Option<ModelLabels>,
    usage: Usage,
}

impl Row {
    /// Returns the first six of [`AMOUNTS`].
    const fn counts(&self) -> [u64; 6] {
        let usage = &self.usage;
        [
            usage.proved_jobs,
            usage.failed_jobs,
            usage.cancelled_jobs,
            usage.proved_tokens,
            usage.prompt_tokens,
            usage.generated_tokens,
        ]
    }

    /// Returns the last two of [`AMOUNTS`].
    fn seconds(&self) -> [f64; 2] {
        [self.usage.cpu_us, self.usage.gpu_us].map(|us| us as f64 / 1e6)
    }

    fn json(&self) -> Value {
        let mut value = json!({ "owner": self.owner, "name": self.name });
        if let Some(day) = &self.day {
            value["day"] = json!(day);
        }
        let counts = self.counts().map(Value::from);
        let amounts = counts.into_iter().chain(self.seconds().map(Value::from));
        for (name, amount) in AMOUNTS.into_iter().zip(amounts) {
            value[name] = amount;
        }
        let [jobs, tokens, fee] = FURTHER_AMOUNTS;
        value[jobs] = json!(self.usage.compressed_jobs);
        value[tokens] = json!(self.usage.compressed_tokens);
        value[fee] = json!(self.fee());
        if let Some((id, name)) = &self.model {
            value["model"] = json!(id);
            value["model_name"] = json!(name);
        }
        value
    }

    /// Formats the fees exactly, which a floating-point number would not.
    fn fee(&self) -> String {
        let nano = self.usage.fee_nano_strk;
        let text = format!("{}.{:09}", nano / 1_000_000_000, nano % 1_000_000_000);
        text.trim_end_matches('0').trim_end_matches('.').to_owned()
    }

    /// Formats the amounts, with this many decimals in the seconds.
    fn amounts(&self, decimals: usize) -> impl Iterator<Item = String> {
        let counts = self.counts().map(|count| count.to_string());
        let seconds = self
            .seconds()
            .map(|seconds| format!("{seconds:.decimals$}"));
        let further = self.model.is_some().then(|| {
            let usage = &self.usage;
            let [jobs, tokens] = [usage.compressed_jobs, usage.compressed_tokens];
            [jobs.to_string(), tokens.to_string(), self.fee()]
        });
        (counts.into_iter().chain(seconds)).chain(further.into_iter().flatten())
    }

    /// Returns the texts before the amounts, with `missing` for what the row lacks.
    fn labels(&self, id: fn(&[u8]) -> String, missing: &str) -> Vec<String> {
        let or_missing = |text: Option<String>| text.unwrap_or_else(|| missing.to_owned());
        let mut labels = Vec::from_iter(self.day.clone());
        labels.extend([
            or_missing(self.owner.map(|it| id(&it.0))),
            self.name.clone(),
        ]);
        if let Some((model, name)) = &self.model {
            labels.extend([model.map(|it| id(&it.0)), name.clone()].map(or_missing));
        }
        labels
    }

    fn cells(&self) -> Vec<String> {
        let labels = self.labels(short_id, "-").into_iter();
        labels.chain(self.amounts(1)).collect()
    }

    fn csv(&self) -> String {
        let labels = self.labels(hex, "").into_iter();
        let fields = labels.map(|label| csv_text(&label)).chain(self.amounts(6));
        fields.collect::<Vec<_>>().join(",")
    }
}

/// Quotes a text for CSV. A spreadsheet evaluates a cell that begins like a formula, also in
/// quotes, so an apostrophe precedes any text that begins with neither a letter nor a digit. Where
/// the list separator is a semicolon, what follows one begins a cell too.
pub(crate) fn csv_text(text: &str) -> String {
    let defuse = |part: &str| match part.chars().next() {
        Some(first) if !first.is_alphanumeric() => format!("'{part}"),
        _ => part.to_owned(),
    };
    let parts: Vec<String> = text.split(';').map(defuse).collect();
    format!("\"{}\"", parts.join(";").replace('"', "\"\""))
}

/// Adds up each credential's days unless `is_daily`. Rows are ordered by day and name.
fn rows(days: Vec<DailyUsage>, is_daily: bool, is_by_model: bool) -> Vec<Row> {
    let mut totals: BTreeMap<_, Row> = BTreeMap::new();
    for entry in days {
        let day = is_daily.then_some(entry.day);
        let key = (day.clone(), entry.owner, entry.model);
        let row = totals.entry(key).or_insert(Row {
            day,
            model: is_by_model.then_some((entry.model, entry.model_name)),
            owner: entry.owner,
            name: entry.owner_name,
            usage: Usage::default(),
        });
        row.usage.add(&entry.usage);
    }
    let mut rows: Vec<Row> = totals.into_values().collect();
    rows.sort_by(|a, b| a.day.cmp(&b.day).then_with(|| a.name.cmp(&b.name)));
    rows
}

/// Returns the day in UTC.
pub(crate) fn day_of(unix_s: u64) -> NaiveDate {
    let time = DateTime::from_timestamp(unix_s.cast_signed(), 0);
    time.unwrap_or_default().date_naive()
}

impl PeriodArgs {
    /// Checks the options, and returns the first day and the last.
    pub(crate) fn days(&self, out: &Out) -> Result<[NaiveDate; 2], Failure> {
        if self.csv && out.json {
            return Err(Failure::input("give either --csv or --json"));
        }
        let last = self.to.unwrap_or_else(|| day_of(unix_now()));
        let first = self.from.or_else(|| last.with_day(1)).unwrap_or(last);
        if first > last {
            return Err(Failure::input(format!(
                "--from {first} is after the last day, {last}: give an earlier day, or --to"
            )));
        }
        Ok([first, last])
    }
}

/// Runs `client usage`.
pub(crate) fn run(out: &Out, home: &Home, args: &UsageArgs) -> Result<(), Failure> {
    let [first, last] = args.period.days(out)?.map(|day| day.to_string());
    let mut dialer = args.access.dialer(home)?;
    let request = match args.by_model {
        true => accounts::Request::ModelUsage(first.clone(), last.clone()),
        false => accounts::Request::Usage(first.clone(), last.clone()),
    };
    let days = runtime()?.block_on(accounts::report(&mut dialer, &request));
    let rows = rows(days.code(Code::Cluster)?, args.period.daily, args.by_model);

    out.json(&rows.iter().map(Row::json).collect::<Vec<_>>());
    let labels = args.period.daily.then_some("day").into_iter();
    let mut header: Vec<&str> = labels.chain(["owner", "name"]).collect();
    header.extend(["model", "model_name"].iter().filter(|_| args.by_model));
    header.extend(AMOUNTS);
    header.extend(FURTHER_AMOUNTS.iter().filter(|_| args.by_model));
    if args.period.csv {
        out.row(header.join(","));
        rows.iter().for_each(|row| out.row(row.csv()));
    } else if rows.is_empty() {
        out.line(format_args!("no usage from {first} to {last} (UTC)"));
    } else {
        out.line(format_args!("usage from {first} to {last} (UTC)"));
        table::print(out, &header, rows.iter().map(Row::cells));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_becomes_a_formula_or_another_column() {
        for (name, field) in [
            ("search", r#""search""#),
            ("a, \"b\"", r#""a, ""b""""#),
            ("=1+1", r#""'=1+1""#),
            (" @SUM(A1)", r#""' @SUM(A1)""#),
            ("\u{ff0b}1", "\"'\u{ff0b}1\""),
            ("a;-1;b", r#""a;'-1;b""#),
        ] {
            assert_eq!(csv_text(name), field);
        }
    }

    #[test]
    fn days_are_added_up_by_credential_and_not_by_name() {
        let entry = |day: &str, owner: u8, tokens| {
            let mut entry = DailyUsage::default();
            entry.day = day.to_owned();
            entry.owner = Some(Id([owner; 32]));
            entry.owner_name = "team".to_owned();
            entry.usage.proved_tokens = tokens;
            entry
        };
        let days = vec![
            entry("2027-01-01", 1, 3),
            entry("2027-01-01", 2, 5),
            entry("2027-01-02", 1, 7),
        ];
        let tokens = |is_daily| {
            let rows = rows(days.clone(), is_daily, false);
            Vec::from_iter(rows.iter().map(|row| row.usage.proved_tokens))
        };
        assert_eq!(tokens(false), [10, 5]);
        assert_eq!(tokens(true), [3, 5, 7]);
    }
}
