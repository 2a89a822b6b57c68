//! Proves continued proofs in one process (`docs/specification/continued.md`).
//!
//! A link takes the steps of any proof with layer groups. Its layers also read the parent's keys and
//! values, and each group commits to its own in a third tree.

mod state;

pub use state::{GroupState, History, TextState};

use crate::group::{Phases, ProverDevice};
use crate::job::{Backend, JobError, LinkRun};
use crate::local::{Progress, prove_link};
use obelysk_protocol::circuit::continued::{Answer, Text};
use obelysk_protocol::circuit::int16::delta;
use obelysk_protocol::transcript::HashSuite;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::continued::check_model;
use obelysk_protocol::verifier::statement::check_text;
use std::ops::Range;

fn invalid(reason: &str) -> JobError {
    VerifyError::Input(reason.to_owned()).into()
}

/// A continued proof, and the state from which the next one can start.
#[non_exhaustive]
pub struct ProvedChain {
    /// The bytes of all links.
    pub proof: Vec<u8>,
    /// The state of the whole text.
    pub state: TextState,
    /// The times of all links.
    pub phases: Phases,
}

/// Proves an answer in links with these rows, which follow each other up to its last row. The rows
/// before them are inherited from `parent`. Progress counts the segments of each link in turn.
///
/// # Errors
/// [`JobError`] if the model cannot continue proofs, the links do not fit the answer and the parent,
/// the model does not generate the claimed tokens, or its weights cannot be loaded.
pub fn prove_chain<S: HashSuite, B: Backend>(
    devices: &[ProverDevice<'_, S, B>],
    answer: &Answer,
    parent: Option<&TextState>,
    links: &[Range<usize>],
    progress: &Progress<'_>,
) -> Result<ProvedChain, JobError> {
    let model = devices.first().ok_or(JobError::Place)?.model;
    let registration = &model.registered;
    check_model(registration)?;
    let inherited = links.first().map_or(0, |rows| rows.start);
    let parent = parent.filter(|_| inherited > 0);
    if parent.is_some_and(|parent| *parent.checkpoint().model_id() != model.id) {
        return Err(invalid("the earlier proof belongs to another model"));
    }
    let inheritable = parent.map_or(0, |it| it.checkpoint().inheritable(answer.prompt()));
    let next_start =
        |end, rows: &Range<usize>| (rows.start == end && end < rows.end).then_some(rows.end);
    let slots = parent.and_then(|it| it.checkpoint().slots());
    if inherited > inheritable
        || slots.is_some_and(|slots| !slots.contains(&inherited))
        || links.iter().try_fold(inherited, next_start) != Some(answer.rows())
    {
        return Err(invalid(
            "the links do not cover the rows that the parent lacks",
        ));
    }
    // An invalid statement is reported before any link is proved.
    for rows in links {
        let (input, prefix) = answer.link(rows.clone());
        let text = Text {
            input: &input,
            prefix: Some(&prefix),
        };
        check_text(&registration.descriptor, text)?;
    }
    let mut proof = Vec::new();
    let mut phases = Phases::default();
    let mut state: Option<TextState> = None;
    for rows in links {
        let (input, prefix) = answer.link(rows.clone());
        let parent = state.as_ref().or(parent);
        let is_hybrid = registration.descriptor.is_hybrid();
        let prompt_slot = is_hybrid.then(|| delta::prompt_slot(prefix.answer_start()));
        let link = LinkRun::after(registration, prefix, parent);
        let (bytes, own_phases) = prove_link(devices, &input, &link, progress)?;
        proof.extend(bytes);
        phases.extend(&own_phases);
        let groups = 0..registration.groups().count();
        let groups = groups.map(|group| link.own_state(registration, group));
        let ids = &answer.ids()[..rows.end];
        state = Some(TextState::new(model.id, ids, prompt_slot, groups.collect()));
    }
    Ok(ProvedChain {
        proof,
        state: state.ok_or_else(|| invalid("a continued proof needs a link"))?,
        phases,
    })
}
