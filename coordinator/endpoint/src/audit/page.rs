//! Renders an assessed audit report as one HTML file without scripts. It displays the verdict and
//! makes no decisions.

use super::assessment::{AssessedAnswer, Assessment, Criteria, Scope};
use super::seeds::SeedStatus;
use super::texts::{CompletionMatch, DecodedText, Ending, PromptMatch, logged_request};
use super::{CheckResult, Finding, Report, ReportEntry, detectable_fraction};
use crate::log::{Body, Kind, Line};
use crate::sampling_json::SamplingJson;
use obelysk_net::identity::unix_now;
use obelysk_response::reply::Prompt;
use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

const STYLE: &str = include_str!("report.css");
/// The end of the year 9999. A report may state any time, and later ones cannot be formatted.
const MAX_UNIX_S: u64 = 253_402_300_799;
/// Maximum number of failed answers that the summary links to.
const MAX_LINKS: usize = 20;

/// Decodes an answer's tokens to its prompt and completion.
type Detokenise<'a> = &'a dyn Fn(&Line, &Body) -> Option<[String; 2]>;

/// Renders the operator's page for a checked report, with the default [`Criteria`]. Use [`render`]
/// for any other assessment.
#[must_use]
pub fn page(report: &Report, findings: &[(u64, Finding)], detokenise: Detokenise<'_>) -> String {
    let has_proofs = report.entries.iter().any(|entry| entry.proof.is_some());
    let criteria = Criteria {
        scope: if has_proofs {
            Scope::Operator
        } else {
            Scope::OperatorRerun
        },
        ..Criteria::default()
    };
    let decode = |line: &Line, body: &Body, _: &obelysk_response::reply::EndTokens| {
        detokenise(line, body).map(|[prompt, completion]| DecodedText::new(prompt, completion))
    };
    render(
        report,
        &Assessment::new(report, findings, &criteria, &decode),
    )
}

/// Renders an assessment of this report, dated now. Texts are omitted if the report has been
/// encrypted since the assessment.
#[must_use]
pub fn render(report: &Report, assessment: &Assessment) -> String {
    let lines: Vec<Line> = report
        .entries
        .iter()
        .filter_map(|entry| serde_json::from_str(&entry.line).ok())
        .collect();
    let mut body = format!(
        "<p>{}</p><p>{}</p>",
        summary(report, assessment),
        scope_statement(assessment.scope)
    );
    for warning in assessment.warnings.texts() {
        body += &format!(
            "<p class=\"warning\"><strong>Warning:</strong> {}.</p>",
            escape_html(warning)
        );
    }
    body += &overview_table(report, assessment, &lines);
    for (answer, entry) in assessment.answers.iter().zip(&report.entries) {
        body += &render_answer(answer, entry, assessment, report.is_sealed());
    }
    let title = match assessment.scope {
        _ if !assessment.passed() => "Audit failed",
        Scope::OperatorRerun => "Audit passed the operator's rerun, without proofs",
        Scope::Operator => "Audit passed the operator's own check",
        Scope::AuditorWithoutChallenge => "Audit passed for the answers shown",
        Scope::Auditor => "Audit passed",
    };
    let title = match assessment.gaps {
        Some(gaps) if assessment.passed() && !gaps.is_exact() => {
            format!("{title}, within tolerance {}", gaps.tolerance)
        }
        _ => title.to_owned(),
    };
    let names: Vec<&str> = assessment
        .model_names
        .values()
        .map(String::as_str)
        .collect();
    html_document(assessment.passed(), &title, &names, &body)
}

/// Renders the page for a report that was rejected as a whole, for example because it belongs to
/// another log.
#[must_use]
pub fn render_rejection(model_names: &[&str], reason: &str) -> String {
    let body = format!(
        "<p class=\"failed\">The report was rejected: {}.</p><p>No answer was checked.</p>",
        escape_html(reason)
    );
    html_document(false, "Audit failed", model_names, &body)
}

fn html_document(passed: bool, title: &str, model_names: &[&str], body: &str) -> String {
    let class = if passed { "passed" } else { "failed" };
    let names = if model_names.is_empty() {
        "Unnamed model".to_owned()
    } else {
        escape_html(&model_names.join(", "))
    };
    format!(
        "<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\"><meta name=\"viewport\" \
         content=\"width=device-width, initial-scale=1\"><meta \
         http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; style-src \
         'unsafe-inline'\"><title>{title}: \
         {names}</title><style>{STYLE}</style></head><body><header \
         class=\"{class}\"><h1>{title}</h1><p class=\"subject\">{names} · \
         {}</p></header>{body}</body></html>\n",
        format_date(unix_now())
    )
}

fn summary(report: &Report, assessment: &Assessment) -> String {
    let selected = assessment.answers.len() as u64;
    let size = report.size;
    let failed: Vec<u64> = assessment
        .answers
        .iter()
        .filter(|answer| answer.failure.is_some())
        .map(|answer| answer.number)
        .collect();
    if !failed.is_empty() {
        let links: Vec<String> = failed
            .iter()
            .take(MAX_LINKS)
            .map(|n| format!("<a href=\"#answer-{n}\">{n}</a>"))
            .collect();
        let more = if failed.len() > MAX_LINKS {
            ", …"
        } else {
            ""
        };
        return format!(
            "<strong>{} of {selected} selected answers failed:</strong> {}{more}.",
            failed.len(),
            links.join(", ")
        );
    }
    if !assessment.passed() {
        return "<strong>Each answer is within the tolerance, but their mean gap is not.</strong> \
                The server probably ran a coarser copy of the model."
            .to_owned();
    }
    let result = match (assessment.scope, assessment.relies_on_tolerance()) {
        (Scope::OperatorRerun, false) => "reproduced",
        (Scope::OperatorRerun, true) => "reproduced within the tolerance",
        (_, false) => "proved",
        (_, true) => "proved within the tolerance",
    };
    match (assessment.scope, size) {
        (Scope::AuditorWithoutChallenge, _) => {
            format!("<strong>Every answer in this report was {result}.</strong>")
        }
        _ if assessment.receipts.is_some() => format!(
            "<strong>Of the {} answers for which clients gave receipts, {selected} were selected at \
             random and {result}.</strong> They are what the clients received.",
            assessment.receipts.unwrap_or_default()
        ),
        (_, 0) => "<strong>The log has no answers.</strong>".to_owned(),
        (_, 1) if selected == size => {
            format!("<strong>The log's only answer was {result}.</strong>")
        }
        _ if selected == size => {
            format!("<strong>All {size} answers in the log were {result}.</strong>")
        }
        _ => format!(
            "<strong>A random sample of {selected} of the log's {size} answers was \
             {result}.</strong> If at least {:.2} % of the logged answers did not come from the \
             model, a sample of this size would catch one with a probability of 99 %.",
            100.0 * detectable_fraction(size, selected)
        ),
    }
}

const fn scope_statement(scope: Scope) -> &'static str {
    match scope {
        Scope::OperatorRerun => {
            "The server's operator ran the model again and compared its output with the log. No \
             proofs were made, so an auditor cannot verify this result."
        }
        Scope::Operator => {
            "The server's operator made this page. If you are the auditor, verify the proofs \
             yourself: run <code>obelysk audit check report.json --model MODEL --root ROOT \
             --randomness HEX --page checked.html</code> with the log root that you were given and \
             the randomness that you chose."
        }
        Scope::AuditorWithoutChallenge => {
            "<code>obelysk audit check</code> made this page without <code>--root</code> and \
             <code>--randomness</code>, so it did not check how the answers were selected. \
             <strong>The operator may have picked these answers</strong>, and the result says \
             nothing about the rest of the log."
        }
        Scope::Auditor => {
            "<code>obelysk audit check</code> made this page. The log root (a hash of the whole \
             log) and the randomness that selects the sample match the auditor's own copies, so \
             the server's operator could not choose which answers were checked. Answers that were \
             never logged are not covered."
        }
    }
}

fn overview_table(report: &Report, assessment: &Assessment, lines: &[Line]) -> String {
    let count = |wanted: fn(&AssessedAnswer) -> bool| {
        assessment
            .answers
            .iter()
            .filter(|answer| wanted(answer))
            .count()
            .to_string()
    };
    let ids: BTreeSet<&String> = lines
        .iter()
        .map(|line| &line.model_id)
        .chain(assessment.model_names.keys())
        .collect();
    let model = |id: &String| {
        let name = assessment
            .model_names
            .get(id)
            .map_or("name unknown", String::as_str);
        (
            "Model",
            format!("{} <code>{}</code>", escape_html(name), escape_html(id)),
        )
    };
    let mut rows: Vec<(&str, String)> = ids.into_iter().map(model).collect();
    rows.push((
        "Answers selected",
        format!("{} of {}", assessment.answers.len(), report.size),
    ));
    rows.push(("Proved", count(|answer| answer.proved)));
    rows.push(("Failed", count(|answer| answer.failure.is_some())));
    let gaps = assessment.gaps.filter(|_| !report.is_sealed());
    rows.extend(gaps.map(|gaps| ("Gaps, in nats", gaps.to_string())));
    // `t` is the Unix time of an answer in milliseconds.
    let times = || lines.iter().map(|line| line.t / 1000);
    if let Some((first, last)) = times().min().zip(times().max()) {
        rows.push((
            "Answer times",
            format!(
                "{} to {} <small>by the server's clock</small>",
                format_date(first),
                format_date(last)
            ),
        ));
    }
    let comparison_note = if assessment.scope == Scope::Auditor {
        "matches the auditor's copy"
    } else {
        "not compared with an auditor's copy"
    };
    rows.push((
        "Log root",
        format!(
            "<code>{}:{}</code> <small>{comparison_note}</small>",
            report.size,
            escape_html(&report.root)
        ),
    ));
    // A report may name a drand round that did not produce its randomness.
    let round = report.drand.as_ref().filter(|round| {
        round
            .randomness()
            .is_ok_and(|bytes| hex::encode(bytes) == report.randomness)
    });
    let randomness = round.map_or_else(
        || escape_html(&report.randomness),
        |round| format!("drand:{}", round.round),
    );
    rows.push((
        "Randomness",
        format!("<code>{randomness}</code> <small>{comparison_note}</small>"),
    ));
    format!(
        "<dl>{}</dl>",
        rows.iter()
            .map(|(name, value)| format!("<dt>{name}</dt><dd>{value}</dd>"))
            .collect::<String>()
    )
}

/// Renders one answer with its status, texts and content checks.
fn render_answer(
    answer: &AssessedAnswer,
    entry: &ReportEntry,
    assessment: &Assessment,
    is_encrypted: bool,
) -> String {
    // Encrypted reports leave the line readable.
    let line: Option<Line> = serde_json::from_str(&entry.line).ok();
    let status = match (&answer.failure, answer.proved) {
        (Some(_), _) => "<span class=\"failed\">failed</span>",
        (None, true) if answer.gaps.is_some_and(|gaps| !gaps.is_exact()) => {
            "<span class=\"passed\">proved within the tolerance</span>"
        }
        (None, true) => "<span class=\"passed\">proved</span>",
        (None, false) => "reproduced by the operator, not proved",
    };
    let number = answer.number;
    let mut html = format!("<article id=\"answer-{number}\"><h2>Answer {number}: {status}</h2>");
    if let Some(line) = &line {
        html += &format!(
            "<p><small>{}</small></p>",
            answer_metadata(answer, line, assessment)
        );
    }
    // Gaps are derived from the text, so an encrypted report leaves them out.
    if let Some(gaps) = answer.gaps.filter(|_| !is_encrypted) {
        html += &format!("<p><small>Served by another engine. Gaps: {gaps}</small></p>");
    }
    if let Some(reason) = &answer.failure {
        html += &format!("<p class=\"failed\">Reason: {}.</p>", escape_html(reason));
    }
    if is_encrypted && !entry.erased {
        html += "<p>The prompt and the answer are encrypted for the report's recipients.</p>";
    } else if let Some((line, body)) = entry.read().filter(|_| !entry.erased) {
        html += &render_texts(answer, &line, &body);
        let decoding = entry.decoding().unwrap_or_default();
        if !decoding.parameters.is_argmax() {
            let options = escape_html(&decoding.parameters.to_string());
            html += &format!("<p>Its tokens were chosen with: <code>{options}</code></p>");
        }
        if !decoding.ends.are_the_models() {
            let ends = serde_json::json!(decoding.ends);
            html += &format!("<p>Its end tokens were changed with: <code>{ends}</code></p>");
        }
        if let Some(constraint) = decoding.constraint {
            if let Some(filter) = constraint.filter_json() {
                html += &format!("<p>Its tokens were limited by: <code>{filter}</code></p>");
            }
            if let Some(choices) = constraint.choice_list() {
                let choices = escape_html(&serde_json::json!(choices).to_string());
                html += &format!("<p>The answer had to be one of: <code>{choices}</code></p>");
            }
            if let Some(positions) = constraint.token_choices() {
                let ids = serde_json::json!(positions);
                html +=
                    &format!("<p>Its positions allowed these token ids: <code>{ids}</code></p>");
            }
            if let Some(pattern) = constraint.pattern() {
                let pattern = escape_html(pattern);
                html += &format!("<p>The answer had to match: <code>{pattern}</code></p>");
            }
            if !constraint.schema().is_empty() {
                let schema = escape_html(constraint.schema());
                html +=
                    &format!("<p>The answer had to follow this schema: <code>{schema}</code></p>");
            }
            for (name, schema) in constraint.tools() {
                let name = escape_html(name);
                let schema = escape_html(schema.unwrap_or("any object"));
                html += &format!("<p>It could call {name} with: <code>{schema}</code></p>");
            }
            if !constraint.prefix().is_empty() {
                let prefix = escape_html(constraint.prefix());
                html += &format!("<p>It continues this text: <code>{prefix}</code></p>");
            }
        }
    }
    html.extend(entry.checks.iter().map(render_content_check));
    html + "</article>"
}

/// Describes the time, model and sampling parameters of an answer.
fn answer_metadata(answer: &AssessedAnswer, line: &Line, assessment: &Assessment) -> String {
    let mut parts = vec![format!("Logged {}", format_date(line.t / 1000))];
    if assessment.model_names.len() > 1 {
        parts.extend(
            assessment
                .model_names
                .get(&line.model_id)
                .map(|name| escape_html(name)),
        );
    }
    match line.sampling {
        Some(SamplingJson(sampling)) => parts.push(format!("sampled with {sampling}")),
        None => parts.push(
            if line.kind == Kind::Embedding {
                "embedding"
            } else {
                "greedy decoding"
            }
            .to_owned(),
        ),
    }
    parts.extend(answer.seed.map(|status| {
        match status {
            SeedStatus::Confirmed => "seed confirmed by the client's request",
            SeedStatus::Derived => {
                "<strong>seed derived from a nonce that no client confirmed</strong>"
            }
            SeedStatus::Unconfirmed => "<strong>the operator could have chosen the seed</strong>",
            SeedStatus::Contradicted | SeedStatus::Repeated => {
                "<strong>the clients' requests contradict this answer</strong>"
            }
        }
        .to_owned()
    }));
    parts.join(" · ")
}

/// Renders the proved texts of an answer. Texts from the log appear only with a "not proved" label.
fn render_texts(answer: &AssessedAnswer, line: &Line, body: &Body) -> String {
    let collapsed =
        |title: &str, html: String| format!("<details><summary>{title}</summary>{html}</details>");
    if !answer.proved {
        return render_logged_texts(line, body);
    }
    let Some(decoded) = &answer.decoded else {
        let (prompt, completion) = body
            .ids
            .split_at_checked(line.prompt_tokens as usize)
            .unwrap_or((&body.ids, &[]));
        let output = if line.kind == Kind::Embedding {
            format!("{:?}", body.sums)
        } else {
            format!("{completion:?}")
        };
        let caption = if line.kind == Kind::Embedding {
            "Embedding, as the integer sums that were proved"
        } else {
            "Token ids of the answer"
        };
        let ids = proved_figure("Token ids of the prompt", &format!("{prompt:?}"))
            + &proved_figure(caption, &output);
        return ids
            + &collapsed(
                "Texts in the log, not proved",
                render_logged_texts(line, body),
            );
    };
    let mut html = match &answer.prompt_match {
        PromptMatch::Messages(messages) => messages
            .iter()
            .map(|message| proved_figure(&message.role, &message.content))
            .collect(),
        PromptMatch::Plain | PromptMatch::Differs | PromptMatch::NotCompared => {
            proved_figure("Prompt", &decoded.prompt)
        }
    };
    let caption = match decoded.ending {
        Ending::CutOff => "Answer, cut off before the model finished",
        Ending::ContinuesAfterEnd => "Answer, continued after the model's end-of-sequence token",
        Ending::AtEndToken | Ending::Unknown => "Answer",
    };
    html += &proved_figure(caption, &decoded.completion);
    if answer.completion_match == CompletionMatch::Shortened {
        html += "<p class=\"warning\">The logged text is shorter than the proved text, which \
                 happens after a stop sequence or a cancellation:</p>";
        html += &unproved_figure("Answer", &body.text);
    }
    if let PromptMatch::Messages(_) = answer.prompt_match {
        html += &collapsed(
            "Whole prompt, with the chat template",
            proved_figure("Prompt", &decoded.prompt),
        );
    }
    if answer.prompt_match == PromptMatch::Differs {
        html += "<p class=\"warning\">The request in the log differs from this prompt.</p>";
    }
    if answer.prompt_match == PromptMatch::Differs || answer.failure.is_some() {
        html += &collapsed(
            "Texts in the log, not proved",
            render_logged_texts(line, body),
        );
    }
    html
}

/// Renders the unproved texts in the log. `body.asked` is the prompt or messages as received.
fn render_logged_texts(line: &Line, body: &Body) -> String {
    let prompt = match logged_request(line, body) {
        Some(Prompt::Messages(messages)) => messages
            .iter()
            .map(|message| unproved_figure(&message.role, &message.content))
            .collect(),
        Some(Prompt::Text(text)) => unproved_figure("Prompt", &text),
        _ if body.asked.is_null() => unproved_figure("Prompt", "(given as token ids)"),
        _ => unproved_figure("Prompt", &body.asked.to_string()),
    };
    let answer = match (line.kind, body.sums.len()) {
        (Kind::Embedding, 0) => "a vector, which is not in the log".to_owned(),
        (Kind::Embedding, numbers) => format!("a vector of {numbers} numbers"),
        _ => body.text.clone(),
    };
    prompt + &unproved_figure("Answer", &answer)
}

fn proved_figure(caption: &str, text: &str) -> String {
    format!(
        "<figure><figcaption>{}</figcaption><div>{}</div></figure>",
        escape_html(caption),
        escape_html(text)
    )
}

fn unproved_figure(caption: &str, text: &str) -> String {
    let caption = escape_html(caption);
    let text = escape_html(text);
    format!(
        "<figure class=\"unproved\"><figcaption>Not proved · {caption}, as \
         logged</figcaption><div>{text}</div></figure>"
    )
}

fn render_content_check(
    CheckResult {
        name,
        passed,
        detail,
    }: &CheckResult,
) -> String {
    let (class, word) = if *passed {
        ("", "passed")
    } else {
        (" class=\"failed\"", "failed")
    };
    let detail = if detail.is_empty() {
        String::new()
    } else {
        format!(": {}", escape_html(detail))
    };
    format!(
        "<p{class}>Content check <code>{}</code> {word}{detail} <small>by the operator, not \
         proved</small></p>",
        escape_html(name)
    )
}

/// Formats a Unix time, for example as `2026-01-31 09:05:00 UTC`.
fn format_date(unix_s: u64) -> String {
    let time = UNIX_EPOCH + Duration::from_secs(unix_s.min(MAX_UNIX_S));
    humantime::format_rfc3339_seconds(time)
        .to_string()
        .replace('T', " ")
        .replace('Z', " UTC")
}

fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;")
        .replace('<', "&lt;")
        .replace('>', "&gt;")
        .replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_time_has_a_date() {
        assert_eq!(format_date(1_692_803_367), "2023-08-23 15:09:27 UTC");
        assert_eq!(format_date(u64::MAX), "9999-12-31 23:59:59 UTC");
    }
}
