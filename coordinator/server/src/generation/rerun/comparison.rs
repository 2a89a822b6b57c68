//! Compares the record of a text with what other nodes, the *witnesses*, answer to the same rows.
//!
//! A stage is judged only on its own answers, and only while all rows that entered it are confirmed.
//! So neither an earlier stage nor a client's tokens, decoding, masks or lists can get it blamed.
//! Two witnesses must give the same different answer, so one of them cannot either.

use std::collections::VecDeque;
use std::ops::Range;

use obelysk_net::service::head::EncodedRequest;
use obelysk_net::service::score::ScoredTokens;
use obelysk_net::service::stages::{Chunk, ChunkKind};
use obelysk_protocol::circuit::lists::TokenMask;

use crate::generation::ids::HostId;
use crate::generation::provenance::{
    Answer, Fingerprint, Provenance, fingerprint, lists_fingerprint, masks_fingerprint,
};

/// Rows in a witness's pass. It may have to read all of a stage's weights from disk for each.
const RERUN_ROWS: usize = 256;
/// Maximum number of tokens that a witness chooses in one pass, which bounds its logits' memory.
const MAX_CHOICES: usize = 64;

/// One chunk for a witness to run.
#[derive(Debug)]
pub(in crate::generation) struct RerunPass {
    pub(in crate::generation) witness: HostId,
    pub(in crate::generation) segments: Range<u32>,
    pub(in crate::generation) chunk: Chunk,
    pub(in crate::generation) payload: Vec<u8>,
}

/// A witness's response.
#[derive(Debug)]
pub(in crate::generation) struct RerunOutput {
    pub(in crate::generation) payload: Vec<u8>,
    pub(in crate::generation) scored: Vec<ScoredTokens>,
}

/// The nodes that run passes again.
pub(in crate::generation) trait Witnesses: Sync {
    /// Returns `None` if the witness fails or takes too long.
    fn run(&self, pass: RerunPass) -> impl Future<Output = Option<RerunOutput>> + Send;
}

/// The first point at which a witness did not confirm a stage.
#[derive(Debug, PartialEq, Eq)]
struct Objection {
    stage: usize,
    rows: Range<usize>,
    /// The witness's answer, or `None` if it gave no well-formed one.
    answer: Option<Fingerprint>,
}

/// Returns the index of the stage that two witnesses contradict. `candidates` lists distinct
/// witnesses for each stage, without its author. `masks` are those that the client states.
pub(in crate::generation) async fn find_liar(
    nodes: &impl Witnesses,
    record: &Provenance,
    masks: &[TokenMask],
    mut candidates: Vec<VecDeque<HostId>>,
) -> Option<usize> {
    let mut objections = Vec::new();
    loop {
        let first = candidates.iter().map(|own| own.front().copied());
        let witnesses: Vec<HostId> = first.collect::<Option<_>>()?;
        let objection = compare(nodes, record, masks, &witnesses).await.err()?;
        if objection.answer.is_some() && objections.contains(&objection) {
            return Some(objection.stage);
        }
        candidates[objection.stage].pop_front();
        objections.push(objection);
    }
}

/// Runs the text through one witness for each stage.
async fn compare(
    nodes: &impl Witnesses,
    record: &Provenance,
    masks: &[TokenMask],
    witnesses: &[HostId],
) -> Result<(), Objection> {
    let tokens = [record.text.ids.as_slice(), &record.text.completion].concat();
    let last = record.outputs.rows.len();
    let run = |stage: usize, rows: &Range<usize>, kind: ChunkKind, payload: Vec<u8>| {
        nodes.run(RerunPass {
            witness: witnesses[stage],
            segments: record.authors[stage].segments.clone(),
            // One witness may stand in for several stages.
            chunk: Chunk::new(stage as u64, rows.clone(), kind),
            payload,
        })
    };
    let objection = |stage, rows: &Range<usize>, answer| Objection {
        stage,
        rows: rows.clone(),
        answer,
    };
    for start in (0..record.rows).step_by(RERUN_ROWS) {
        let rows = start..record.rows.min(start + RERUN_ROWS);
        let mut input = id_bytes(&tokens[rows.clone()]);
        for (stage, recorded) in record.outputs.rows.iter().enumerate() {
            let output = run(stage, &rows, ChunkKind::Text, input).await;
            input = output.map(|output| output.payload).unwrap_or_default();
            if input.is_empty() || !input.len().is_multiple_of(rows.len()) {
                return Err(objection(stage, &rows, None));
            }
            let computed = input.chunks(input.len() / rows.len()).map(fingerprint);
            if !computed.eq(recorded[rows.clone()].iter().copied()) {
                return Err(objection(stage, &rows, Some(fingerprint(&input))));
            }
        }
        let fed = run(last, &rows, ChunkKind::Text, input.clone()).await;
        fed.ok_or_else(|| objection(last, &rows, None))?;
        let row_bytes = input.len() / rows.len();
        for question in questions(record, masks, &rows) {
            // The witness has saved these rows, so it runs only the head.
            let own = &question.rows;
            let own_input = &input[(own.start - start) * row_bytes..(own.end - start) * row_bytes];
            let payload = [own_input, question.request.suffix.as_slice()].concat();
            let output = run(last, own, question.request.kind.clone(), payload).await;
            let answer = output.and_then(|output| question.answer_in(&output));
            if answer != Some(question.recorded) {
                return Err(objection(last, own, answer));
            }
        }
    }
    Ok(())
}

/// A request to the last stage, with the answer that its author gave.
struct Question {
    rows: Range<usize>,
    request: EncodedRequest,
    recorded: Fingerprint,
}

impl Question {
    fn answer_in(&self, output: &RerunOutput) -> Option<Fingerprint> {
        if self.request.kind.listed_tokens().is_some() {
            return output.scored.first().map(lists_fingerprint);
        }
        let is_complete = output.payload.len() == self.rows.len() * size_of::<u32>();
        is_complete.then(|| fingerprint(&output.payload))
    }
}

/// Returns the questions that the last stage answered after these rows.
fn questions(record: &Provenance, masks: &[TokenMask], rows: &Range<usize>) -> Vec<Question> {
    let text = &record.text;
    let answers = &record.outputs.answers;
    let before = |row: usize| answers.partition_point(|answer| answer.row(text) < row);
    let is_plain = |answer: &Answer| matches!(answer, Answer::Token { mask: None, .. });
    answers[before(rows.start)..before(rows.end)]
        .chunk_by(|a, b| is_plain(a) && is_plain(b) && a.row(text) + 1 == b.row(text))
        .flat_map(|run| run.chunks(MAX_CHOICES))
        .filter_map(|run| question(record, masks, &run[0], run.len()))
        .collect()
}

/// Returns the question behind `count` consecutive answers, unless the job states another mask.
fn question(
    record: &Provenance,
    masks: &[TokenMask],
    first: &Answer,
    count: usize,
) -> Option<Question> {
    let text = &record.text;
    let sent_masks = |tokens: Range<usize>, sent: Option<Fingerprint>| match sent {
        Some(_) => (masks.get(tokens)).filter(|stated| masks_fingerprint(stated) == sent),
        None => Some(&[][..]),
    };
    let (request, recorded) = match *first {
        Answer::Token { index, mask } => {
            let end = index + count;
            let mask = sent_masks(index..end, mask)?.first();
            let request = EncodedRequest::tokens(text, &text.completion[..end - 1], count, mask);
            let chosen = id_bytes(&text.completion[index..end]);
            (request, fingerprint(&chosen))
        }
        Answer::Lists {
            ref tokens,
            masks,
            lists,
        } => {
            let masks = sent_masks(tokens.clone(), masks)?;
            (EncodedRequest::lists(text, tokens.clone(), masks)?, lists)
        }
    };
    let row = first.row(text);
    Some(Question {
        rows: row..row + count,
        request,
        recorded,
    })
}

fn id_bytes(ids: &[u32]) -> Vec<u8> {
    ids.iter().flat_map(|id| id.to_le_bytes()).collect()
}
