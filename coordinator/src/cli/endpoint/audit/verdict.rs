//! What an audit came to, for people, for programs, and for whoever asks for the same report again.

use crate::cli::exit::{Code, Failure};
use crate::cli::output::Out;
use obelysk_endpoint::audit::{Finding, Gap, Report, finds};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// What is said of a report.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Verdict {
    holds: bool,
    report: PathBuf,
    size: u64,
    root: String,
    sampled: usize,
    proved: usize,
    /// At a temperature.
    drawn: usize,
    wrong: Vec<Wrong>,
    /// None where nobody knows who chose the sample.
    finds_share: Option<f64>,
    /// Of each check that was run here, the answers that failed it. They are the model's all the same.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    failed_checks: BTreeMap<String, Vec<u64>>,
    /// Says where copies are.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored: Option<PathBuf>,
}

/// An answer that does not hold, or of which nobody can say.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Wrong {
    number: u64,
    reason: String,
}

impl Verdict {
    /// Of a report that was judged, where each answer is to have a proof or not.
    pub fn new(report: &Report, (findings, proofs): (&[(u64, Finding)], bool), path: &Path) -> Self {
        let reason = |finding: &Finding, same: Option<bool>| match finding {
            Finding::Wrong(reason) => Some(reason.clone()),
            Finding::Erased => Some("erased: its text was taken out of the log, and nobody can prove it any more".to_owned()),
            _ if same == Some(false) => Some("the model gives other tokens".to_owned()),
            Finding::Logged(gap) if proofs || same.is_none() || *gap != Gap::Proof => Some(gap.to_string()),
            Finding::Logged(_) | Finding::Proved => None,
        };
        let wrong: Vec<Wrong> = findings
            .iter()
            .zip(&report.entries)
            .filter_map(|((number, finding), entry)| Some(Wrong { number: *number, reason: reason(finding, entry.same)? }))
            .collect();
        Self {
            holds: wrong.is_empty(),
            report: path.to_owned(),
            size: report.size,
            root: report.root.clone(),
            sampled: findings.len(),
            proved: findings.iter().filter(|(_, finding)| *finding == Finding::Proved).count(),
            drawn: report.entries.iter().filter(|entry| entry.read().is_some_and(|(line, _)| line.sampling.is_some())).count(),
            wrong,
            finds_share: Some(finds(report.size, findings.len() as u64)),
            failed_checks: BTreeMap::new(),
            stored: None,
        }
    }

    /// For whoever did not choose the sample: it says nothing of other answers.
    pub fn of_any_sample(self) -> Self {
        Self { finds_share: None, ..self }
    }

    /// For whoever ran the report's checks.
    pub fn with_checks(mut self, report: &Report) -> Self {
        for entry in &report.entries {
            for check in &entry.checks {
                let failed = entry.read().filter(|_| !check.passed).map(|(line, _)| line.n);
                self.failed_checks.entry(check.name.clone()).or_default().extend(failed);
            }
        }
        self
    }

    /// Says it, and ends with 1 if any answer is wrong, or has no proof where each is to have one.
    ///
    /// # Errors
    /// It does not hold.
    pub fn say(&self, out: &Out) -> Result<(), Failure> {
        out.json(self);
        let (style, word) =
            if self.holds { (console::Style::new().green(), "holds") } else { (console::Style::new().red(), "does not hold") };
        let scope = if self.holds && self.finds_share.is_none() { " for the answers that it shows" } else { "" };
        out.line(format_args!("{}{scope}", style.bold().apply_to(word)));
        out.field("sampled", format_args!("{} of {}", self.sampled, self.size));
        out.field("proved", self.proved);
        if self.drawn > 0 {
            out.field("drawn", format_args!("{} at a temperature; whoever chose their seeds may have tried many", self.drawn));
        }
        self.wrong.iter().for_each(|wrong| out.field(&format!("answer {}", wrong.number), &wrong.reason));
        self.failed_checks.iter().for_each(|(name, failed)| out.field("check", format_args!("{name}: {} failed", failed.len())));
        match self.finds_share.map(|share| 100.0 * share) {
            Some(share) => out.field("finds", format_args!("one of them with 99 %, if {share:.2} % of all answers are false")),
            None => {
                out.field("not checked", "who chose log and sample: give the --root that you were told and your --randomness")
            }
        }
        out.field("report", self.report.display());
        self.stored.iter().for_each(|stored| out.field("copies", format_args!("as {} says", stored.display())));
        if self.holds {
            return Ok(());
        }
        Err(Failure { code: Code::Rejected, error: anyhow::anyhow!("{} answers do not hold", self.wrong.len()) })
    }
}
