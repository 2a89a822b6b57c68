//! The report as a page for people: one file, no scripts, made to be printed.

use super::{CheckResult, Finding, Gap, Report, Sampled, finds};
use crate::drawn::Drawn;
use crate::log::{Body, Kind, Line};
use serde_json::Value;
use std::collections::BTreeSet;

const STYLE: &str = "body{font:15px/1.45 system-ui,sans-serif;max-width:50rem;margin:2rem auto;padding:0 1rem;color:#1c1917}\
h1{font-size:1.4rem}article{border-top:1px solid #d6d3d1;padding:.6rem 0;break-inside:avoid}\
h2{font-size:1rem;margin:0}p{margin:.3rem 0;white-space:pre-wrap;overflow-wrap:anywhere}\
dl{display:grid;grid-template-columns:max-content 1fr;gap:.1rem 1rem}dt{color:#57534e}dd{margin:0;overflow-wrap:anywhere}\
.proved{color:#166534}.wrong{color:#b91c1c}.logged{color:#57534e}small{color:#57534e;font-weight:normal;overflow-wrap:anywhere}";

/// Text as text, whatever is in it.
fn escaped(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// What was asked, as people read it.
fn question(asked: &Value) -> String {
    match asked {
        Value::String(text) => text.clone(),
        Value::Array(messages) => {
            let told = |message: &Value| {
                let content = message["content"].as_str().map_or_else(|| message["content"].to_string(), str::to_owned);
                format!("{}: {content}", message["role"].as_str().unwrap_or("?"))
            };
            messages.iter().map(told).collect::<Vec<_>>().join("\n")
        }
        _ => "token ids".to_owned(),
    }
}

/// What was answered, as people read it.
fn answer(line: &Line, body: Body) -> String {
    match (line.kind, body.sums.len()) {
        (Kind::Embedding, 0) => "a vector, which is not in the log".to_owned(),
        (Kind::Embedding, numbers) => format!("a vector of {numbers} numbers"),
        _ => body.text,
    }
}

/// What is said of an answer, and how it is shown.
fn verdict(finding: &Finding, line: Option<&Line>) -> (&'static str, String) {
    match (finding, line) {
        (Finding::Proved, Some(Line { kind: Kind::Embedding, .. })) => {
            ("proved", "proved: the model gives this vector".to_owned())
        }
        (Finding::Proved, line) => {
            let drawn = line.and_then(|line| line.sampling);
            let drawn = drawn.map_or_else(String::new, |Drawn(sampling)| format!(" where tokens are drawn ({sampling})"));
            ("proved", format!("proved: the model goes on like this{drawn}"))
        }
        (Finding::Logged(Gap::Proof), _) => ("logged", "in the log; no proof".to_owned()),
        (Finding::Logged(gap), _) => ("wrong", gap.to_string()),
        (Finding::Erased, _) => {
            ("wrong", "erased: its text was taken out of the log, and nobody can prove it any more".to_owned())
        }
        (Finding::Wrong(reason), _) => ("wrong", format!("wrong: {reason}")),
    }
}

/// Gives the texts of an answer's tokens, prompt and completion, or those of a text and its vector.
type Spelled<'a> = &'a dyn Fn(&Line, &Body) -> Option<[String; 2]>;

/// One answer.
fn article((number, finding): &(u64, Finding), entry: &Sampled, (sealed, several): (bool, bool), spelled: Spelled<'_>) -> String {
    // Of those that are encrypted, the line is not.
    let line: Option<Line> = serde_json::from_str(&entry.line).ok();
    let (class, said) = verdict(finding, line.as_ref());
    let same = match entry.same {
        Some(true) => " · run again by whoever made the report: the same",
        Some(false) => " · run again by whoever made the report: another answer",
        None => "",
    };
    let by = line.filter(|_| several).map(|line| format!(" <small>by the model {}</small>", escaped(&line.model_id)));
    let text = if entry.erased {
        String::new()
    } else if sealed {
        "<p><small>question and answer are encrypted for whoever this report is for</small></p>".to_owned()
    } else {
        let read = entry.read();
        let by_tokens = read.as_ref().and_then(|(line, body)| spelled(line, body));
        let whose = if by_tokens.is_some() { "" } else { ", by the log's word: only its tokens can be proved" };
        let read = || read.map(|(line, body)| [question(&body.asked), answer(&line, body)]);
        let [asked, text] = by_tokens.or_else(read).unwrap_or_default().map(|text| escaped(&text));
        format!("<p><small>asked{whose}</small>\n{asked}</p><p><small>answered{whose}</small>\n{text}</p>")
    };
    let (by, said) = (by.unwrap_or_default(), escaped(&said));
    let checks: String = entry.checks.iter().map(check).collect();
    format!("<article><h2>Answer {number}{by}</h2>{text}<p class=\"{class}\">{said}{same}</p>{checks}</article>")
}

fn check(CheckResult { name, passed, detail }: &CheckResult) -> String {
    let (class, word) = if *passed { ("logged", "passed") } else { ("wrong", "failed") };
    let detail = if detail.is_empty() { String::new() } else { format!(": {}", escaped(detail)) };
    format!(
        "<p class=\"{class}\">check <code>{}</code> {word}{detail} <small>by whoever made the report, not proved</small></p>",
        escaped(name)
    )
}

/// The page of a report that was judged. What `spelled` gives is proved, and what the log says beside it is not.
#[must_use]
pub fn page(report: &Report, findings: &[(u64, Finding)], spelled: Spelled<'_>) -> String {
    // Its maker's word counts against an answer, never for one.
    let admitted = |((number, finding), entry): (&(u64, Finding), &Sampled)| match (finding, entry.same) {
        (Finding::Logged(_), Some(false)) => (*number, Finding::Wrong("the model gives other tokens".to_owned())),
        _ => (*number, finding.clone()),
    };
    let findings: Vec<(u64, Finding)> = findings.iter().zip(&report.entries).map(admitted).collect();
    let count = |wanted: fn(&Finding) -> bool| findings.iter().filter(|(_, finding)| wanted(finding)).count();
    let share = 100.0 * finds(report.size, report.entries.len() as u64);
    let lines = report.entries.iter().filter_map(|entry| serde_json::from_str(&entry.line).ok());
    let models: BTreeSet<String> = lines.map(|line: Line| line.model_id).collect();
    let randomness =
        report.drand.as_ref().map_or_else(|| report.randomness.clone(), |drand| format!("round {} of drand", drand.round));
    let mut page = format!(
        "<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\"><title>Audit</title><style>{STYLE}</style></head><body>\
        <h1>Audit of {} answers out of {}</h1><dl><dt>proved</dt><dd>{}</dd><dt>in the log, without a proof</dt><dd>{}</dd>\
        <dt>cannot be judged</dt><dd>{}</dd><dt>wrong</dt><dd>{}</dd><dt>erased</dt><dd>{}</dd><dt>answered by</dt><dd>{}</dd>\
        <dt>root of the log</dt><dd>{}</dd><dt>randomness</dt><dd>{}</dd></dl>\
        <p>If {share:.2} % of all answers in the log were false, such a sample would have had one of them with a probability of 99 %. What was \
        never logged is not in it. The answers could not be chosen by whoever gave them, if the root was known before the randomness. Judge the \
        report yourself: <code>obelysk audit check report.json --model registered.obr --root ROOT --randomness HEX</code></p>",
        report.entries.len(),
        report.size,
        count(|finding| *finding == Finding::Proved),
        count(|finding| *finding == Finding::Logged(Gap::Proof)),
        count(|finding| matches!(finding, Finding::Logged(Gap::Model(_) | Gap::Vector))),
        count(|finding| matches!(finding, Finding::Wrong(_))),
        count(|finding| *finding == Finding::Erased),
        models.iter().map(|id| escaped(id)).collect::<Vec<_>>().join("<br>"),
        escaped(&report.root),
        escaped(&randomness),
    );
    for (judged, entry) in findings.iter().zip(&report.entries) {
        page += &article(judged, entry, (report.is_sealed(), models.len() > 1), spelled);
    }
    page + "</body></html>\n"
}
