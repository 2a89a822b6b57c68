//! Turns the findings on an audit report's proofs into a verdict, by also checking each answer's
//! sampling seed and logged texts. The operator runs the server; the auditor checks it. The
//! terminal output, the JSON output and the HTML page all show this same assessment.

use super::receipts::PromptDate;
use super::requests::{CheckedEntry, ClientRequests, Matcher};
use super::seeds::{AllowSeeds, SeedStatus, logged_derivation};
use super::texts::{
    AuditedModel, CompletionMatch, DecodedText, Ending, PromptMatch, SKIPPED_REASONING,
    logged_request,
};
use super::{CheckedReport, Finding, Gap, GapSummary, Report, ReportEntry};
use crate::log::{Body, Kind, Line};
use crate::receipt::ClientReceipts;
use crate::seed::SeedKey;
use obelysk_response::reply::Dialect;
use obelysk_response::reply::EndTokens;
use obelysk_response::schema::Constraint;
use obelysk_response::warnings::{WarningCode, Warnings};
use std::collections::{BTreeMap, BTreeSet};

/// The party that assesses a report, and how much it has checked.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Scope {
    /// The operator reran the model and made no proofs.
    OperatorRerun,
    /// The operator made the proofs.
    #[default]
    Operator,
    /// An auditor verified the proofs, but not how the answers were selected.
    AuditorWithoutChallenge,
    /// An auditor verified the proofs, and compared the log's Merkle root and the randomness that
    /// selects the answers with their own copies.
    Auditor,
}

/// The inputs of an assessment other than the report.
#[derive(Default)]
#[non_exhaustive]
pub struct Criteria {
    /// The party that makes the assessment.
    pub scope: Scope,
    /// The seeds that pass without a client's confirmation.
    pub allow_seeds: AllowSeeds,
    /// Whether an answer with a constraint, a bias or a penalty passes without a client's
    /// confirmation.
    pub allow_schemas: bool,
    /// The clients' own copies of their requests, which confirm the sampling seeds.
    pub requests: ClientRequests,
    /// The audited models, by their ids in hexadecimal.
    pub models: BTreeMap<String, AuditedModel>,
    /// Warnings about these inputs, to be shown with the verdict.
    pub warnings: Warnings,
    /// The clients' receipts, if the sample is selected from their answers.
    pub(super) receipts: Option<ClientReceipts>,
}

impl Criteria {
    /// Requires every selected answer to match its receipt. The receipts' requests replace
    /// [`Self::requests`].
    pub fn set_receipts(&mut self, receipts: ClientReceipts) {
        self.requests = ClientRequests::of_receipts(&receipts);
        self.warnings.append(&receipts.warnings());
        self.receipts = Some(receipts);
    }

    /// Returns the clients' receipts, if there are any.
    #[must_use]
    pub const fn receipts(&self) -> Option<&ClientReceipts> {
        self.receipts.as_ref()
    }
}

/// Decodes an answer's token ids, given its log entry: the line holds the metadata, and the body
/// the texts and token ids. Returns `None` if the model's tokenizer is unavailable.
pub type Decode<'a> = &'a dyn Fn(&Line, &Body, &EndTokens) -> Option<DecodedText>;

/// The result for one selected answer.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct AssessedAnswer {
    /// Its number in the log.
    pub number: u64,
    /// Whether a valid proof covers its token ids.
    pub proved: bool,
    /// The status of its seed, if it was sampled or should have been, and could be checked.
    pub seed: Option<SeedStatus>,
    /// The reason why it fails the audit.
    pub failure: Option<String>,
    /// Its gaps, if an upstream served it.
    pub gaps: Option<GapSummary>,
    /// The text of its tokens, only if they are proved.
    pub(super) decoded: Option<DecodedText>,
    pub(super) prompt_match: PromptMatch,
    /// A warning if its prompt follows from the logged messages only in an earlier dialect.
    dialect_warning: Option<&'static str>,
    prompt_date: PromptDate,
    has_unconfirmed_schema: bool,
    /// Whether it has a bias, a penalty or a min-p that no client has confirmed.
    has_unconfirmed_decoding: bool,
    /// Whether its masks are those of grammar 1.
    has_grammar_1: bool,
    /// Whether a receipt shows that it ends at the request's limit or stop sequence.
    has_requested_end: bool,
    pub(super) completion_match: CompletionMatch,
    /// `None` for an embedding, and without a tokenizer.
    ending: Option<Ending>,
    /// The key from which its seed is derived.
    seed_key: Option<SeedKey>,
}

/// The result of an audit.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Assessment {
    /// The party that made the assessment.
    pub scope: Scope,
    /// One result per entry of the report, in order.
    pub answers: Vec<AssessedAnswer>,
    /// The names of the audited models, by their ids in hexadecimal.
    pub model_names: BTreeMap<String, String>,
    /// The gaps of all answers that an upstream served, if there are any.
    pub gaps: Option<GapSummary>,
    /// Number of answers with a receipt, if the sample was selected from those.
    pub receipts: Option<u64>,
    /// Caveats that limit the verdict.
    pub warnings: Warnings,
}

impl Assessment {
    /// Assesses a report that is not encrypted. `findings` must be the result of [`super::check`]
    /// on it.
    #[must_use]
    pub fn new(
        report: &Report,
        findings: &[(u64, Finding)],
        criteria: &Criteria,
        decode: Decode<'_>,
    ) -> Self {
        let mut matcher = Matcher::new(&criteria.requests);
        let assess = |((number, finding), entry): (&(u64, Finding), &ReportEntry)| {
            assess_answer(*number, finding, entry, criteria, decode, &mut matcher)
        };
        let answers: Vec<AssessedAnswer> =
            findings.iter().zip(&report.entries).map(assess).collect();
        let mut warnings = criteria.warnings.clone();
        warnings.append(&seed_warnings(&answers, criteria, &matcher));
        warnings.append(&matcher.warnings(answers.len() as u64, report.size));
        warnings.append(&text_warnings(&answers));
        let model_names = criteria
            .models
            .iter()
            .map(|(id, model)| (id.clone(), model.name.clone()))
            .collect();
        Self {
            scope: criteria.scope,
            answers,
            model_names,
            gaps: None,
            receipts: criteria
                .receipts()
                .map(|receipts| receipts.entries().len() as u64),
            warnings,
        }
    }

    /// Adds the gaps of the answers that an upstream served, whose mean must then pass too.
    #[must_use]
    pub fn with_gaps(mut self, checked: &CheckedReport) -> Self {
        for answer in &mut self.answers {
            let score = checked.scores.get(&answer.number);
            answer.gaps = GapSummary::new(score.into_iter(), checked.tolerance);
        }
        self.gaps = checked.gaps();
        if self.passed() && self.relies_on_tolerance() {
            self.warnings.add(
                WarningCode::TOLERANCE,
                format!(
                    "another engine served these answers, and the model nearly gave them: wherever \
                 another token was within {} nats of its choice, the server could pick that \
                 token, and so steer all later text",
                    checked.tolerance
                ),
            );
        }
        self
    }

    /// Whether some tokens are not the model's own choices.
    #[must_use]
    pub(crate) fn relies_on_tolerance(&self) -> bool {
        self.gaps.is_some_and(|gaps| !gaps.is_exact())
    }

    /// Whether every selected answer passed, and so did their mean gap.
    #[must_use]
    pub fn passed(&self) -> bool {
        self.answers.iter().all(|answer| answer.failure.is_none())
            && self.gaps.is_none_or(|gaps| gaps.mean_passes())
    }
}

fn count_passing(answers: &[AssessedAnswer], predicate: impl Fn(&AssessedAnswer) -> bool) -> usize {
    answers
        .iter()
        .filter(|answer| answer.failure.is_none() && predicate(answer))
        .count()
}

fn seed_warnings(
    answers: &[AssessedAnswer],
    criteria: &Criteria,
    matcher: &Matcher<'_>,
) -> Warnings {
    let mut warnings = Warnings::default();
    for (status, assumption) in [
        (
            SeedStatus::Derived,
            "no client's request confirms the inputs of their seeds (nonce, key, index, \
             temperature and prompt), so the operator could have tried many seeds and kept the \
             answers it preferred",
        ),
        (
            SeedStatus::Unconfirmed,
            "the operator could have picked their seeds, and with them the answers",
        ),
    ] {
        let count = count_passing(answers, |answer| answer.seed == Some(status));
        if count > 0 {
            warnings.add(
                WarningCode::SERVER_SEED,
                format!(
                    "{count} of the answers passed only because of --allow-seeds: {assumption}"
                ),
            );
        }
    }
    let keys: BTreeSet<String> = answers
        .iter()
        .filter_map(|answer| Some(answer.seed_key?.to_string()))
        .collect();
    if keys.len() > 1 {
        warnings.add(WarningCode::SERVER_SEED, format!(
            "the seeds are derived from {} different keys: ask the operator why its key changed",
            keys.len()
        ));
    }
    let decoders = criteria
        .models
        .values()
        .filter(|model| model.is_decoder)
        .count();
    let without_model_id = answers
        .iter()
        .filter(|answer| answer.seed.is_some())
        .count()
        - matcher.confirmed_with_model_id();
    if decoders > 1 && without_model_id > 0 {
        warnings.add(WarningCode::UNMATCHED_REQUEST, format!(
            "for {without_model_id} of the answers sampled with a temperature, no client request \
             names the model by its id (obk:ID), so the operator could have tried all {decoders} \
             decoders and kept the answer it preferred"
        ));
    }
    warnings
}

fn text_warnings(answers: &[AssessedAnswer]) -> Warnings {
    let count_prompts =
        |kind: PromptMatch| count_passing(answers, |answer| answer.prompt_match == kind);
    let count_endings = |kind: Ending| count_passing(answers, |answer| answer.ending == Some(kind));
    let shortened = count_passing(answers, |answer| {
        answer.completion_match == CompletionMatch::Shortened && !answer.has_requested_end
    });
    let in_dialect = |warning: Option<&'static str>| {
        let count = count_passing(answers, |answer| answer.dialect_warning == warning);
        (
            WarningCode::EARLIER_DIALECT,
            count,
            warning.unwrap_or_default(),
        )
    };
    let caveats = [
        (
            WarningCode::SERVER_TIME,
            count_passing(answers, |answer| {
                answer.prompt_date == PromptDate::Unconfirmed
            }),
            "the chat template inserts a date that no client's saved `time` fixes, so the \
             operator could have tried several dates and kept the answer it preferred",
        ),
        (
            WarningCode::UNCOMPARED_MASKS,
            count_passing(answers, |answer| answer.has_unconfirmed_schema),
            "no receipt confirms the JSON schema, with which the operator could have dictated the \
             answer; they passed only because of --allow-schemas",
        ),
        (
            WarningCode::UNCOMPARED_DECODING,
            count_passing(answers, |answer| answer.has_unconfirmed_decoding),
            "no client confirms the bias, penalties or min_p, with which the operator could have \
             dictated the answer; they passed only because of --allow-schemas",
        ),
        (
            WarningCode::GRAMMAR_1,
            count_passing(answers, |answer| answer.has_grammar_1),
            "the masks are those of grammar 1, which forbids some valid JSON, so a value may \
             differ from the one that the model meant",
        ),
        in_dialect(Some(SKIPPED_REASONING)),
        in_dialect(Dialect::Unnamed.warning()),
        in_dialect(Dialect::InlineReasoning.warning()),
        in_dialect(Dialect::ConcatenatedParts.warning()),
        (
            WarningCode::LOGGED_TEXT,
            count_prompts(PromptMatch::Differs),
            "the request in the log differs from the prompt that its token ids encode",
        ),
        (
            WarningCode::UNCHECKED_TEMPLATE,
            count_prompts(PromptMatch::NotCompared),
            "the logged chat messages were not compared with the prompt's token ids, because no \
             chat template covered by the model id is available",
        ),
        (
            WarningCode::LOGGED_TEXT,
            shortened,
            "the text in the log ends before the generated tokens do; the logged reason, such as \
             a stop sequence, is not proved",
        ),
        (
            WarningCode::EARLY_CUTOFF,
            count_passing(answers, |answer| {
                answer.ending == Some(Ending::CutOff) && !answer.has_requested_end
            }),
            "the tokens are cut off before an end-of-sequence token, at a limit that no receipt confirms",
        ),
        (
            WarningCode::UNCHECKED_END,
            count_endings(Ending::ContinuesAfterEnd),
            "the tokens go on after an end-of-sequence token",
        ),
        (
            WarningCode::UNCHECKED_END,
            count_endings(Ending::Unknown),
            "it is unknown whether generation was cut off, because the model's files name no \
             end-of-sequence token",
        ),
    ];
    let mut warnings = Warnings::default();
    for (code, count, caveat) in caveats.into_iter().filter(|(_, count, _)| *count > 0) {
        warnings.add(code, format!("for {count} of the answers, {caveat}"));
    }
    warnings
}

fn assess_answer(
    number: u64,
    finding: &Finding,
    entry: &ReportEntry,
    criteria: &Criteria,
    decode: Decode<'_>,
    matcher: &mut Matcher<'_>,
) -> AssessedAnswer {
    let proved = *finding == Finding::Proved;
    let mut answer = AssessedAnswer {
        number,
        proved,
        seed: None,
        // `same` says whether the operator's rerun of the model gave the same tokens.
        failure: proof_failure(finding, entry.same, criteria.scope),
        gaps: None,
        decoded: None,
        prompt_match: PromptMatch::Plain,
        dialect_warning: None,
        prompt_date: PromptDate::Fixed,
        has_unconfirmed_schema: false,
        has_unconfirmed_decoding: false,
        has_grammar_1: false,
        has_requested_end: false,
        completion_match: CompletionMatch::Same,
        ending: None,
        seed_key: None,
    };
    // Only these findings establish that the entry is in the log and that its seed derivation is
    // valid.
    let is_checked = matches!(finding, Finding::Proved | Finding::Logged(Gap::Proof));
    let Some((line, body)) = entry.read().filter(|_| is_checked) else {
        return answer;
    };
    let default_model = AuditedModel::default();
    let model = criteria
        .models
        .get(&line.model_id)
        .unwrap_or(&default_model);
    let decoding = entry.decoding().unwrap_or_default();
    let decoded = decode(&line, &body, &decoding.ends);
    if let Some(decoded) = &decoded {
        answer.completion_match = model.match_completion(&line, &body, decoded);
        if answer.completion_match == CompletionMatch::Differs {
            answer.failure.get_or_insert_with(|| {
                "the answer's text in the log is not the text of its tokens".to_owned()
            });
        }
        answer.prompt_match = model.match_prompt(&line, &body, decoded);
        answer.dialect_warning = model
            .earlier_prompt(&body.asked, &line, &body)
            .map(|earlier| earlier.warning);
        answer.ending = (line.kind != Kind::Embedding).then_some(decoded.ending);
        // Tokens after the end would dilute the mean gap.
        let may_go_on =
            decoded.ending == Ending::ContinuesAfterEnd || !decoding.ends.are_the_models();
        if decoding.upstream.is_some() && may_go_on {
            answer.failure.get_or_insert_with(|| {
                "the tokens go on after an end-of-sequence token".to_owned()
            });
        }
    }
    let derivation = logged_derivation(entry, &line).ok().flatten();
    answer.seed_key = derivation.as_ref().map(|derivation| derivation.key);
    let checked = CheckedEntry {
        line: &line,
        body: &body,
        derivation: derivation.as_ref(),
        decoding: decoding.sampled(line.sequence().sampling),
        constraint: decoding.constraint,
        ends: decoding.ends,
        model,
    };
    answer.seed = matcher.match_entry(&checked);
    if let Some(receipts) = criteria.receipts() {
        match super::receipts::compare(receipts, criteria, &checked, decoded.as_ref()) {
            Ok(choices) => {
                answer.prompt_date = choices.date;
                // The comparison has read the tokens with the request's stop sequences.
                answer.has_requested_end = choices.has_requested_length
                    || (answer.completion_match == CompletionMatch::Shortened
                        && line.finish == "stop");
                answer.dialect_warning = choices.dialect_warning.or(answer.dialect_warning);
            }
            Err(mismatch) => {
                answer.failure.get_or_insert_with(|| mismatch.to_string());
            }
        }
    } else if matcher.dated_entries.contains(&line.n)
        || logged_request(&line, &body).is_some_and(|prompt| model.uses_date(&prompt))
    {
        answer.prompt_date = PromptDate::Unconfirmed;
    }
    let constraint = checked.constraint.as_ref();
    answer.has_grammar_1 = constraint.is_some_and(Constraint::is_released);
    if !constraint.is_some_and(|it| it.has_content() && !it.names_tokens())
        && body.asked.get("response_format").is_some()
    {
        let reason = "its logged request asks for JSON, but no schema constrained it";
        answer.failure.get_or_insert_with(|| reason.to_owned());
    }
    // Strict tools dictate nothing in an answer whose positions are all free.
    let has_masks = |constraint| model.masks(constraint, &line, &body) != Ok(Vec::new());
    answer.has_unconfirmed_schema =
        criteria.receipts().is_none() && constraint.is_some_and(has_masks);
    if answer.has_unconfirmed_schema && !criteria.allow_schemas {
        let reason = "the operator could have dictated it with its JSON schema: confirm that with \
                      --receipts, or accept it with --allow-schemas";
        answer.failure.get_or_insert_with(|| reason.to_owned());
    }
    // A request that confirms the seed has been compared in all its parameters.
    answer.has_unconfirmed_decoding = (checked.decoding.is_adjusted()
        || !checked.ends.are_the_models())
        && criteria.receipts().is_none()
        && answer.seed != Some(SeedStatus::Confirmed);
    if answer.has_unconfirmed_decoding && !criteria.allow_schemas {
        let reason = "the operator could have dictated it with its bias, penalties, min_p or end \
                      tokens: confirm those with --receipts, or accept them with --allow-schemas";
        answer.failure.get_or_insert_with(|| reason.to_owned());
    }
    answer.decoded = decoded.filter(|_| proved);
    if let Some(refusal) = answer
        .seed
        .and_then(|status| criteria.allow_seeds.failure_reason(status))
    {
        answer.failure.get_or_insert_with(|| refusal.to_owned());
    }
    answer
}

/// Returns the reason why an answer is not shown to come from the model. `rerun_matches` is the
/// operator's unproved claim that a rerun gave the same tokens; it can pass an answer only in
/// [`Scope::OperatorRerun`].
fn proof_failure(finding: &Finding, rerun_matches: Option<bool>, scope: Scope) -> Option<String> {
    match finding {
        Finding::Wrong(reason) => Some(reason.clone()),
        Finding::Erased => {
            Some("erased: its text was removed from the log, so it cannot be proved".to_owned())
        }
        _ if rerun_matches == Some(false) => {
            Some("running the model again gave different tokens".to_owned())
        }
        Finding::Logged(Gap::Proof)
            if scope == Scope::OperatorRerun && rerun_matches == Some(true) =>
        {
            None
        }
        Finding::Logged(gap) => Some(gap.to_string()),
        Finding::Proved => None,
    }
}
