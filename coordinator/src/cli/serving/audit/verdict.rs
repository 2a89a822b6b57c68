//! Formats an audit's result for the terminal and as JSON. The result is also stored with a report
//! that is being uploaded.

use crate::cli::common::exit::{Code, Failure};
use crate::cli::common::output::Out;
use crate::cli::proving::strict;
use crate::cli::serving::stores::Uploaded;
use obelysk_endpoint::audit::{
    Assessment, GapSummary, Report, Scope, SeedStatus, detectable_fraction,
};
use obelysk_sdk::{WarningPolicy, Warnings};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Maximum number of failed answers listed in the terminal. The JSON output and the HTML page list
/// all.
const MAX_LISTED: usize = 20;

/// The result of an audit.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Verdict {
    /// Whether the audit passed.
    holds: bool,
    report: PathBuf,
    #[serde(default)]
    models: Vec<NamedModel>,
    /// Number of answers in the audited log.
    size: u64,
    /// Merkle root of those answers, in hexadecimal.
    root: String,
    /// The earlier roots that the log extends, as `ANSWERS:HASH`.
    #[serde(default)]
    since: Vec<String>,
    /// Number of answers with a receipt, if the sample was selected from those.
    #[serde(default)]
    receipts: Option<u64>,
    /// Number of answers that the audit selected.
    sampled: usize,
    /// Number of selected answers that have a valid proof.
    proved: usize,
    /// Number of selected answers that were sampled at a temperature.
    drawn: usize,
    /// Number of those answers whose seed is confirmed by a client's request.
    #[serde(default)]
    seeds_confirmed: usize,
    /// The gaps of the answers that an upstream served, if there are any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    gaps: Option<GapSummary>,
    /// The answers that failed the audit.
    wrong: Vec<FailedAnswer>,
    /// The reason why the warnings fail an audit whose answers all pass.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    #[serde(default)]
    warnings: Vec<String>,
    /// The code of each warning. A stored verdict may have none.
    #[serde(default)]
    warning_codes: Vec<String>,
    /// Smallest fraction of false answers that this sample detects with 99 % probability. `None` if
    /// the selection was not checked.
    finds_share: Option<f64>,
    /// For each content check that was run locally, the answers that failed it. They may still be
    /// genuine outputs of the model.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    failed_checks: BTreeMap<String, Vec<u64>>,
    /// The file that lists the uploaded copies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored: Option<PathBuf>,
    /// The location of the report, once a store has confirmed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uploaded: Option<Uploaded>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct NamedModel {
    name: String,
    model_id: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct FailedAnswer {
    number: u64,
    reason: String,
}

impl Verdict {
    /// Builds the verdict for the report at `path`, which must not be encrypted yet.
    pub(crate) fn new(report: &Report, assessment: &Assessment, path: &Path) -> Self {
        let answers = &assessment.answers;
        let failures = answers.iter().filter_map(|answer| {
            Some(FailedAnswer {
                number: answer.number,
                reason: answer.failure.clone()?,
            })
        });
        let models = assessment.model_names.iter().map(|(id, name)| NamedModel {
            name: name.clone(),
            model_id: id.clone(),
        });
        Self {
            holds: assessment.passed(),
            report: path.to_owned(),
            models: models.collect(),
            size: report.size,
            root: report.root.clone(),
            since: Vec::new(),
            receipts: assessment.receipts,
            sampled: answers.len(),
            proved: answers.iter().filter(|answer| answer.proved).count(),
            drawn: count_with_temperature(report),
            seeds_confirmed: answers
                .iter()
                .filter(|answer| answer.seed == Some(SeedStatus::Confirmed))
                .count(),
            gaps: assessment.gaps,
            wrong: failures.collect(),
            reason: None,
            warnings: assessment.warnings.to_vec(),
            warning_codes: assessment
                .warnings
                .codes()
                .iter()
                .map(ToString::to_string)
                .collect(),
            finds_share: (assessment.scope != Scope::AuditorWithoutChallenge).then(|| {
                detectable_fraction(
                    assessment.receipts.unwrap_or(report.size),
                    answers.len() as u64,
                )
            }),
            failed_checks: BTreeMap::new(),
            stored: None,
            uploaded: None,
        }
    }

    /// Fails the audit on the warnings that this policy does not allow.
    pub(crate) fn apply(&mut self, policy: WarningPolicy, warnings: &Warnings) {
        if self.holds
            && let Err(refused) = strict::check(policy, warnings)
        {
            self.holds = false;
            self.reason = Some(refused.to_string());
        }
    }

    /// Adds the earlier roots that the log was shown to extend.
    pub(crate) fn extending(mut self, roots: &[(u64, String)]) -> Self {
        self.since
            .extend(roots.iter().map(|(size, root)| format!("{size}:{root}")));
        self
    }

    /// Adds the results of the content checks, for the operator who ran them.
    pub(crate) fn with_checks(mut self, report: &Report) -> Self {
        for entry in &report.entries {
            for check in &entry.checks {
                let failed = entry
                    .read()
                    .filter(|_| !check.passed)
                    .map(|(line, _)| line.n);
                self.failed_checks
                    .entry(check.name.clone())
                    .or_default()
                    .extend(failed);
            }
        }
        self
    }

    /// Prints the verdict.
    ///
    /// # Errors
    /// Returns a rejection if the audit failed.
    pub(crate) fn print(&self, out: &Out) -> Result<(), Failure> {
        out.json(self);
        let status = if self.holds { "passed" } else { "failed" };
        let scope = if self.holds && self.finds_share.is_none() {
            " for the answers that it shows"
        } else {
            ""
        };
        let tolerance = match self.gaps {
            Some(gaps) if self.holds && !gaps.is_exact() => {
                format!(" within tolerance {}", gaps.tolerance)
            }
            _ => String::new(),
        };
        out.verdict(self.holds, status, format_args!("{tolerance}{scope}"));
        self.models.iter().for_each(|model| {
            out.field("model", format_args!("{} {}", model.name, model.model_id))
        });
        out.field("root", format_args!("{}:{}", self.size, self.root));
        self.since
            .iter()
            .for_each(|root| out.field("only grew since", root));
        match self.receipts {
            Some(count) => out.field("receipts", format_args!("{count} answers, all in the log")),
            None => out.field(
                "receipts",
                "none, so this covers the operator's log, not what clients received",
            ),
        }
        let population = self.receipts.unwrap_or(self.size);
        out.field(
            "selected",
            format_args!("{} of {population} answers", self.sampled),
        );
        out.field("proved", self.proved);
        if let Some(gaps) = self.gaps {
            out.field("gaps", gaps);
            if !gaps.mean_passes() {
                let count = gaps.answers;
                out.field(
                    "upstream answers",
                    format_args!("the shortest {count}: their mean gap is too large"),
                );
            }
        }
        if self.drawn > 0 {
            out.field(
                "with a seed",
                format_args!(
                    "{}, of which clients confirmed {}",
                    self.drawn, self.seeds_confirmed
                ),
            );
        }
        for wrong in self.wrong.iter().take(MAX_LISTED) {
            out.field(&format!("answer {}", wrong.number), &wrong.reason);
        }
        if self.wrong.len() > MAX_LISTED {
            out.field(
                "more failures",
                format_args!("{}; --json lists all", self.wrong.len() - MAX_LISTED),
            );
        }
        self.failed_checks.iter().for_each(|(name, failed)| {
            out.field("check", format_args!("{name}: {} failed", failed.len()))
        });
        match self.finds_share.map(|share| 100.0 * share) {
            None => out.field(
                "not checked",
                "how the answers were selected: give your own --root and --randomness",
            ),
            Some(_) if self.receipts == Some(self.sampled as u64) => {
                out.field("coverage", "all answers with receipts")
            }
            Some(share) if self.receipts.is_some() => out.field(
                "coverage",
                format_args!(
                    "detects {share:.2} % false answers among those with receipts with \
                     probability 99 %"
                ),
            ),
            Some(_) if self.sampled as u64 == self.size => {
                out.field("coverage", "all answers in the log")
            }
            Some(share) => out.field(
                "coverage",
                format_args!("detects a log with {share:.2} % false answers with probability 99 %"),
            ),
        }
        self.warnings
            .iter()
            .for_each(|warning| out.field("warning", warning));
        self.reason
            .iter()
            .for_each(|reason| out.field("reason", reason));
        out.field("report", self.report.display());
        self.uploaded
            .iter()
            .for_each(|uploaded| uploaded.print(out));
        self.stored
            .iter()
            .for_each(|stored| out.field("copies", format_args!("listed in {}", stored.display())));
        if self.holds {
            return Ok(());
        }
        let error = match (&self.reason, self.wrong.len()) {
            (Some(reason), _) => anyhow::anyhow!("{reason}"),
            (_, 0) => {
                anyhow::anyhow!("each answer is within the tolerance, but their mean gap is not")
            }
            (_, failed) => anyhow::anyhow!("{failed} of {} answers failed", self.sampled),
        };
        Err(Failure {
            code: Code::Rejected,
            error,
        })
    }
}

/// Counts the answers in a report that were sampled at a temperature.
pub(crate) fn count_with_temperature(report: &Report) -> usize {
    report
        .entries
        .iter()
        .filter(|entry| {
            entry
                .read()
                .is_some_and(|(line, _)| line.sampling.is_some())
        })
        .count()
}
