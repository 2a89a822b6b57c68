//! Moves the sequences of one model through a route: the ordered list of stages, each a node with
//! consecutive segments. It does no I/O: the caller passes in the nodes' responses and gets back
//! the passes to send. A pass is one batched forward pass of a stage, and a row is one token
//! position.
//!
//! Each stage has one pass in flight, which batches everything queued for the stage, so concurrent
//! requests share the reads of the weights and all stages work at once. Finished sequences stay on
//! the stages until a proof takes their rows or their memory is needed. When the route changes,
//! unfinished sequences are fed again from row 0; stages that still have those rows answer without
//! computing.
//!
//! A text that is scored is one long prefill, for whose rows the last stage returns token lists.

mod batching;
mod prefixes;
mod successors;

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher as _, RandomState};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use obelysk_net::identity::NodeKeyId;
use obelysk_net::service::generate::{Prompt, TokenNotes};
use obelysk_net::service::head::EncodedRequest;
use obelysk_net::service::score::ScoredTokens;
use obelysk_net::service::stages::{Chunk, MAX_PASS_ROWS, Prefix, SequenceNotes, from_payload};

use super::drafts::{Draft, DraftRequest, Drafter, Source};
use super::fairness::{Account, Amounts};
use super::ids::HostId;
use super::provenance::{
    Answer, Author, Outputs, Provenance, lists_fingerprint, masks_fingerprint,
};
use super::shape::ModelShape;
use crate::accounts::Owner;

/// Minimum number of rows in a prefill chunk. With fewer rows, a pass is mostly memory-bound.
pub(super) const MIN_CHUNK_ROWS: usize = 16;
/// Number of draft rows that the generating sequences share. A larger batch is no longer
/// memory-bound, so rejected rows would cost time.
const MAX_DRAFT_ROWS: usize = 32;

/// Sequence numbers are unique among all pipelines, because a node mirrors rows from several.
static NEXT_SEQUENCE: AtomicU64 = AtomicU64::new(1);

/// One stage of a route: a node and its segments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Hop {
    pub(super) host: HostId,
    pub(super) segments: Range<u32>,
}

/// A pass to send to a node.
#[derive(Debug)]
pub(super) struct Pass {
    pub(super) hop: Hop,
    pub(super) number: u64,
    pub(super) chunks: Vec<Chunk>,
    pub(super) payload: Vec<u8>,
    /// The rows of each credential, by which the pass is billed.
    pub(super) rows: Amounts,
}

/// A result that left the last stage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PipelineOutput {
    Token {
        sequence: u64,
        id: u32,
        is_last: bool,
        /// Whether the token came out of the same pass as the one before it.
        speculated: bool,
        notes: TokenNotes,
    },
    Scored {
        sequence: u64,
        part: ScoredTokens,
        is_last: bool,
    },
}

#[derive(Debug)]
struct Stage {
    hop: Hop,
    /// Rows that the previous stage has produced.
    queue: VecDeque<(Chunk, Vec<u8>)>,
    /// The number and the chunks of the pass in flight.
    in_flight: Option<(u64, Vec<Chunk>)>,
}

/// The purpose for which a sequence occupies the stages.
#[derive(Debug)]
enum SequenceRole {
    /// Unfinished: its completion is being generated or scored.
    Generating {
        prompt: Prompt,
        end_tokens: Vec<u32>,
    },
    /// Finished or cancelled, and waiting for its proof.
    Retained(Prompt),
    /// Filler rows that extend the text `after` to the length that its proof needs.
    Padding { after: Prefix },
    /// Catching up with a sequence that another route is generating.
    Successor,
}

#[derive(Debug)]
struct Sequence {
    account: Account,
    role: SequenceRole,
    /// The token of each row to feed.
    tokens: Vec<u32>,
    /// The unverified tokens that follow them in the stages. No count of rows includes them.
    draft: Vec<u32>,
    drafter: Drafter,
    /// Rows that entered the first stage.
    sent_rows: usize,
    /// Rows that left the last stage.
    done_rows: usize,
    /// Rows of stage memory reserved for this sequence.
    reserved_rows: usize,
    /// Whether the present route chose the whole completion.
    is_own_text: bool,
    /// Whether it drafts for another model, and so is never proved.
    is_draft: bool,
    /// Whether it is scored after the stages generated it, and may reuse their matrix products.
    is_repeat: bool,
    has_growing_lists: bool,
    /// The notes of all stages since the last token.
    notes: SequenceNotes,
    outputs: Outputs,
}

impl Sequence {
    /// Returns the prompt of an unfinished sequence.
    const fn prompt(&self) -> Option<&Prompt> {
        match &self.role {
            SequenceRole::Generating { prompt, .. } => Some(prompt),
            _ => None,
        }
    }
}

/// A scored text, after the checked `part` was applied to it.
struct AdvancedText {
    sequence: u64,
    text: Prompt,
    part: ScoredTokens,
}

/// The sequences of one model, and the stages that they pass through.
#[derive(Debug)]
pub(super) struct Pipeline {
    shape: ModelShape,
    stages: Vec<Stage>,
    /// The node of each stage.
    authors: Vec<Author>,
    sequences: BTreeMap<u64, Sequence>,
    /// Sequences that the stages must release.
    released: Vec<u64>,
    /// The stages' outputs for sequences that they no longer generate.
    pub(super) records: Vec<Provenance>,
    /// Whether the route is being replaced, and only runs the sequences that it has.
    pub(super) is_retiring: bool,
    pub(super) draft_requests: Vec<DraftRequest>,
    /// Source of pass numbers.
    counter: u64,
    /// Makes pass numbers unpredictable, so that a node cannot answer a pass without reading it and
    /// thereby let unread passes pile up.
    pass_key: RandomState,
}

impl Pipeline {
    pub(super) fn new(shape: ModelShape) -> Self {
        Self {
            shape,
            stages: Vec::new(),
            sequences: BTreeMap::new(),
            authors: Vec::new(),
            released: Vec::new(),
            records: Vec::new(),
            is_retiring: false,
            draft_requests: Vec::new(),
            counter: 0,
            pass_key: RandomState::new(),
        }
    }

    pub(super) fn route(&self) -> Vec<Hop> {
        self.stages.iter().map(|stage| stage.hop.clone()).collect()
    }

    pub(super) fn uses(&self, host: HostId) -> bool {
        self.stages.iter().any(|stage| stage.hop.host == host)
    }

    pub(super) fn contains(&self, sequence: u64) -> bool {
        self.sequences.contains_key(&sequence)
    }

    /// Returns whether these rows have passed every stage.
    pub(super) fn has_rows(&self, prefix: Prefix) -> bool {
        self.sequences
            .get(&prefix.sequence)
            .is_some_and(|sequence| sequence.done_rows >= prefix.rows)
    }

    /// Returns whether the last stage chose every token of a sequence's completion, from the rows
    /// that it has now. Otherwise some came from the client or from an earlier route.
    pub(super) fn is_own_text(&self, sequence: u64) -> bool {
        self.sequences
            .get(&sequence)
            .is_some_and(|sequence| sequence.is_own_text)
    }

    /// Returns the number of unfinished sequences.
    pub(super) fn running_count(&self) -> usize {
        self.running().count()
    }

    /// Returns the chunks of a node's pass, if it is in flight and runs `segment`.
    pub(super) fn chunks_in_flight(
        &self,
        host: HostId,
        pass: u64,
        segment: u32,
    ) -> Option<&[Chunk]> {
        let stage = self
            .stages
            .iter()
            .find(|stage| stage.hop.segments.contains(&segment))?;
        let (number, chunks) = stage.in_flight.as_ref()?;
        (stage.hop.host == host && *number == pass).then_some(chunks)
    }

    /// Returns the stages that have a pass in flight, each with the pass's number.
    pub(super) fn passes_in_flight(&self) -> impl Iterator<Item = (&Hop, u64)> {
        let stages = self.stages.iter();
        stages.filter_map(|stage| Some((&stage.hop, stage.in_flight.as_ref()?.0)))
    }

    /// Replaces the route, whose stages are these nodes; an empty route pauses generation. Only
    /// unfinished completions survive, and they are replayed.
    pub(super) fn set_route(&mut self, route: Vec<Hop>, nodes: &[NodeKeyId]) {
        self.release_finished();
        for number in Vec::from_iter(self.sequences.keys().copied()) {
            self.record_provenance(number);
        }
        let authors = route.iter().zip(nodes).map(|(hop, &node)| Author {
            node,
            segments: hop.segments.clone(),
        });
        self.authors = authors.collect();
        self.stages = route
            .into_iter()
            .map(|hop| Stage {
                hop,
                queue: VecDeque::new(),
                in_flight: None,
            })
            .collect();
        for sequence in self.sequences.values_mut() {
            sequence.is_own_text = false;
            sequence.sent_rows = 0;
            sequence.done_rows = 0;
            sequence.draft.clear();
            sequence.outputs = Outputs::default();
        }
    }

    /// Releases every sequence that is not generating.
    pub(super) fn release_finished(&mut self) {
        let finished = self.sequences.iter();
        let finished = finished.filter(|(_, sequence)| sequence.prompt().is_none());
        for number in Vec::from_iter(finished.map(|(number, _)| *number)) {
            self.release(number);
        }
    }

    /// Records the present route's part in a sequence, which that route stops generating.
    fn record_provenance(&mut self, number: u64) {
        if let Some(sequence) = self.sequences.get_mut(&number)
            && let SequenceRole::Generating { prompt, .. } = &sequence.role
        {
            let owner = sequence.account.owner;
            let record = Provenance::take(owner, prompt, &self.authors, &mut sequence.outputs);
            self.records.extend(record);
        }
    }

    fn insert(
        &mut self,
        account: Account,
        role: SequenceRole,
        tokens: Vec<u32>,
        reserved_rows: usize,
    ) -> u64 {
        let number = NEXT_SEQUENCE.fetch_add(1, Ordering::Relaxed);
        // Otherwise a job that omits the masks or the decoding could get the last stage blamed.
        let is_plain = |prompt: &Prompt| !prompt.is_masked && prompt.decoding_words.is_none();
        let is_own_text = matches!(&role, SequenceRole::Generating { prompt, .. } if prompt.completion.is_empty() && is_plain(prompt));
        let is_repeat = match &role {
            SequenceRole::Generating { prompt, .. } => {
                prompt.scoring.is_some_and(|scoring| scoring.is_repeat)
                    && self.has_run(account.owner, prompt)
            }
            _ => false,
        };
        let grows = |prompt: &Prompt| prompt.decoding().is_ok_and(|it| it.has_growing_lists());
        let has_growing_lists =
            matches!(&role, SequenceRole::Generating { prompt, .. } if grows(prompt));
        self.sequences.insert(
            number,
            Sequence {
                account,
                role,
                tokens,
                draft: Vec::new(),
                drafter: Drafter::default(),
                sent_rows: 0,
                done_rows: 0,
                reserved_rows,
                is_own_text,
                is_draft: false,
                is_repeat,
                has_growing_lists,
                notes: SequenceNotes::default(),
                outputs: Outputs::default(),
            },
        );
        number
    }

    /// Starts a prompt that passed [`ModelShape::check`], and returns its sequence's number.
    pub(super) fn start(&mut self, account: Account, prompt: Prompt, end_tokens: Vec<u32>) -> u64 {
        let mut tokens = [prompt.ids.as_slice(), &prompt.completion].concat();
        if prompt.scoring.is_some() {
            tokens.truncate(fed_rows(&prompt));
        }
        let reserved_rows = self.shape.max_rows(&prompt);
        let role = SequenceRole::Generating { prompt, end_tokens };
        self.insert(account, role, tokens, reserved_rows)
    }

    /// Starts a sequence that drafts for another model, and returns its number.
    pub(super) fn start_draft(&mut self, account: Account, prompt: Prompt) -> u64 {
        let number = self.start(account, prompt, Vec::new());
        if let Some(sequence) = self.sequences.get_mut(&number) {
            sequence.drafter = Drafter::new(Source::Prompt);
            sequence.is_draft = true;
        }
        number
    }

    pub(super) fn set_draft_source(&mut self, number: u64, source: Source) {
        if let Some(sequence) = self.sequences.get_mut(&number) {
            sequence.drafter = Drafter::new(source);
        }
    }

    /// Hands a draft to its sequence, if that is in this pipeline.
    pub(super) fn receive_draft(&mut self, draft: &Draft) {
        if let Some(sequence) = self.sequences.get_mut(&draft.sequence) {
            let tokens = draft.tokens.iter().copied();
            sequence.drafter.receive(
                tokens
                    .take_while(|id| *id < self.shape.vocab_size)
                    .collect(),
            );
        }
    }

    /// Makes a finished sequence generate again, from the rows that it shares with a checked prompt.
    pub(super) fn resume(&mut self, number: u64, prompt: Prompt) {
        let Some(sequence) = self.sequences.get_mut(&number) else {
            return;
        };
        let tokens = [prompt.ids.as_slice(), &prompt.completion].concat();
        let pairs = sequence.tokens.iter().zip(&tokens[..fed_rows(&prompt)]);
        sequence.sent_rows = pairs.take_while(|(old, new)| old == new).count();
        sequence.done_rows = sequence.sent_rows;
        sequence.reserved_rows = self.shape.max_rows(&prompt);
        sequence.tokens = tokens;
        sequence.is_own_text = false;
        sequence.role = SequenceRole::Generating {
            prompt,
            end_tokens: Vec::new(),
        };
    }

    /// Recomputes the rows of a text that another replica finished, and returns its new number.
    pub(super) fn start_prefill(&mut self, account: Account, text: &Prompt) -> u64 {
        let mut tokens = [text.ids.as_slice(), &text.completion].concat();
        tokens.truncate(fed_rows(text));
        let role = SequenceRole::Retained(text.clone());
        self.insert(account, role, tokens, fed_rows(text))
    }

    /// Starts `rows` rows of padding after a text, and returns their sequence's number.
    pub(super) fn start_padding(&mut self, account: Account, after: Prefix, rows: usize) -> u64 {
        // Padding has its own copy of the text's KV cache.
        let role = SequenceRole::Padding { after };
        self.insert(account, role, vec![0; rows], rows + after.rows)
    }

    /// Stops generating a sequence. Its rows so far are retained, because a server that hits a stop
    /// string still needs their proof. Returns whether the sequence has any rows.
    pub(super) fn cancel(&mut self, number: u64) -> bool {
        self.record_provenance(number);
        let Some(sequence) = self
            .sequences
            .get_mut(&number)
            .filter(|sequence| sequence.sent_rows > 0)
        else {
            self.release(number);
            return false;
        };
        if let SequenceRole::Generating { prompt, .. } = &sequence.role {
            sequence.role = SequenceRole::Retained(prompt.without_masks());
        }
        sequence.tokens.truncate(sequence.sent_rows);
        sequence.reserved_rows = sequence.sent_rows;
        true
    }

    /// Releases an unfinished sequence, and returns its prompt with the completion so far.
    pub(super) fn preempt(&mut self, number: u64) -> Option<Prompt> {
        let prompt = self.sequences.get(&number)?.prompt()?.clone();
        self.release(number);
        Some(prompt)
    }

    /// Releases a sequence, here and on the stages.
    pub(super) fn release(&mut self, number: u64) {
        self.record_provenance(number);
        if self.sequences.remove(&number).is_some() {
            self.released.push(number);
            self.stages
                .iter_mut()
                .for_each(|stage| stage.queue.retain(|(chunk, _)| chunk.sequence != number));
        }
    }

    /// Returns the sequences that were released since the last call.
    pub(super) fn take_released(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.released)
    }

    /// Returns the rows of memory that a sequence reserves, with those for any recurrent states.
    fn memory_rows(&self, sequence: &Sequence) -> usize {
        sequence.reserved_rows + self.shape.state_rows()
    }

    /// Returns the number of reserved rows of stage memory.
    pub(super) fn reserved_rows(&self) -> usize {
        self.sequences
            .values()
            .map(|sequence| self.memory_rows(sequence))
            .sum()
    }

    /// Returns a sequence's credential and its reserved rows.
    pub(super) fn reservation(&self, number: u64) -> Option<(Account, usize)> {
        let sequence = self.sequences.get(&number)?;
        Some((sequence.account, self.memory_rows(sequence)))
    }

    /// Returns the credential of each unfinished sequence, and its reserved rows.
    pub(super) fn running(&self) -> impl Iterator<Item = (Account, usize)> {
        self.sequences
            .values()
            .filter(|sequence| sequence.prompt().is_some())
            .map(|sequence| (sequence.account, self.memory_rows(sequence)))
    }

    /// Returns the number of sequences that are generating, or are about to take over.
    pub(super) fn slots_in_use(&self) -> usize {
        let is_successor = |own: &&Sequence| matches!(own.role, SequenceRole::Successor);
        self.running_count() + self.sequences.values().filter(is_successor).count()
    }

    /// Returns the number and the prompt of each unfinished sequence.
    pub(super) fn unfinished(&self) -> impl Iterator<Item = (u64, &Prompt)> {
        self.sequences
            .iter()
            .filter_map(|(number, sequence)| Some((*number, sequence.prompt()?)))
    }

    /// Returns the prompt of an unfinished sequence.
    pub(super) fn prompt_mut(&mut self, number: u64) -> Option<&mut Prompt> {
        match &mut self.sequences.get_mut(&number)?.role {
            SequenceRole::Generating { prompt, .. } => Some(prompt),
            _ => None,
        }
    }

    /// Returns the retained sequences.
    pub(super) fn retained(&self) -> impl Iterator<Item = u64> {
        self.sequences
            .iter()
            .filter(|(_, sequence)| matches!(sequence.role, SequenceRole::Retained(_)))
            .map(|(number, _)| *number)
    }

    /// Returns a credential's retained sequences that generated this text or an extension of it, and
    /// whose rows for the text are on every stage.
    pub(super) fn find_retained(&self, owner: Owner, text: &Prompt) -> impl Iterator<Item = u64> {
        let matches_text = move |sequence: &Sequence| match &sequence.role {
            SequenceRole::Retained(retained) => {
                sequence.account.owner == owner
                    && retained.ids == text.ids
                    && retained.sampling == text.sampling
                    && retained.completion.starts_with(&text.completion)
            }
            _ => false,
        };
        let rows = fed_rows(text);
        self.sequences
            .iter()
            .filter(move |(_, sequence)| sequence.done_rows >= rows && matches_text(sequence))
            .map(|(number, _)| *number)
    }

    /// Returns whether the stages have run a text's rows for this credential, in however many turns.
    pub(super) fn has_run(&self, owner: Owner, text: &Prompt) -> bool {
        self.find_run(owner, text).is_some()
    }

    /// Returns a sequence for which [`Self::has_run`] is true.
    fn find_run(&self, owner: Owner, text: &Prompt) -> Option<u64> {
        let rows = fed_rows(text);
        let ids = || text.ids.iter().chain(&text.completion).take(rows);
        let found = self.sequences.iter().find(|(_, sequence)| {
            sequence.account.owner == owner
                && !matches!(sequence.role, SequenceRole::Padding { .. })
                && sequence.done_rows >= rows
                && sequence.tokens.iter().take(rows).eq(ids())
        });
        found.map(|(number, _)| *number)
    }

    /// Returns the passes that can start now, and marks them as in flight.
    pub(super) fn next_passes(&mut self) -> Vec<Pass> {
        let mut passes = Vec::new();
        for index in 0..self.stages.len() {
            if self.stages[index].in_flight.is_some() {
                continue;
            }
            let mut parts = if index == 0 {
                self.next_tokens()
            } else {
                self.next_rows(index)
            };
            if parts.is_empty() {
                continue;
            }
            for (chunk, _) in &mut parts {
                chunk.is_repeat =
                    (self.sequences.get(&chunk.sequence)).is_some_and(|it| it.is_repeat);
            }
            if index + 1 == self.stages.len() {
                parts
                    .iter_mut()
                    .for_each(|(chunk, bytes)| self.request_output(chunk, bytes));
            }
            let (chunks, payloads): (Vec<Chunk>, Vec<Vec<u8>>) = parts.into_iter().unzip();
            self.counter += 1;
            let number = self.pass_key.hash_one(self.counter);
            let rows = self.rows_by_account(chunks.iter());
            let stage = &mut self.stages[index];
            stage.in_flight = Some((number, chunks.clone()));
            passes.push(Pass {
                hop: stage.hop.clone(),
                number,
                chunks,
                payload: payloads.concat(),
                rows,
            });
        }
        passes
    }

    /// Returns the most draft tokens that a sequence may have now.
    fn draft_limit(&self) -> usize {
        MAX_DRAFT_ROWS / self.running_count().max(1)
    }

    /// Requests from the last stage the missing lists of the tokens that the chunk's rows predict,
    /// or else a token if the chunk ends an unfinished completion.
    fn request_output(&self, chunk: &mut Chunk, bytes: &mut Vec<u8>) {
        let Some(Sequence {
            role: SequenceRole::Generating { prompt, .. },
            tokens,
            draft,
            ..
        }) = self.sequences.get(&chunk.sequence)
        else {
            return;
        };
        let request = if let Some(scoring) = prompt.scoring {
            // The prompt's last row predicts token 0 of the completion.
            let listed = scoring.done..(chunk.rows.end + 1).saturating_sub(prompt.ids.len());
            if listed.is_empty() {
                return;
            }
            let masks = prompt.next_masks(listed.len());
            EncodedRequest::lists(prompt, listed, &masks)
        } else {
            let Some(draft_tokens) = chunk.rows.end.checked_sub(tokens.len()) else {
                return;
            };
            let fed = prompt
                .completion
                .iter()
                .chain(draft.iter().take(draft_tokens));
            let fed: Vec<u32> = fed.copied().collect();
            let mask = prompt.masks.front();
            Some(EncodedRequest::tokens(prompt, &fed, draft_tokens + 1, mask))
        };
        if let Some(request) = request {
            chunk.kind = request.kind;
            bytes.extend(request.suffix);
        }
    }

    /// Adds a stage's notes to those of the stages before it.
    pub(super) fn record_notes(&mut self, notes: BTreeMap<u64, SequenceNotes>) {
        let earliest =
            |first: Option<usize>, row: Option<usize>| first.into_iter().chain(row).min();
        for (number, new) in notes {
            let Some(sequence) = self.sequences.get_mut(&number) else {
                continue;
            };
            let known = &mut sequence.notes;
            known.first_out_of_range = earliest(known.first_out_of_range, new.first_out_of_range);
            known.first_wrapped = earliest(known.first_wrapped, new.first_wrapped);
            // Only the last stage chooses tokens, so the others report no sizes.
            if sequence.has_growing_lists && (1..=MAX_PASS_ROWS).contains(&new.list_sizes.len()) {
                known.list_sizes = new.list_sizes;
            }
        }
    }

    /// Handles a node's response to a pass. Responses to passes of an earlier route are ignored.
    ///
    /// # Errors
    /// The response has the wrong length or an impossible value. The caller must then replace the
    /// route.
    pub(super) fn handle_output(
        &mut self,
        host: HostId,
        pass: u64,
        payload: &[u8],
        scored: Vec<ScoredTokens>,
    ) -> Result<Vec<PipelineOutput>, InvalidOutput> {
        let is_running = |stage: &Stage| {
            stage.hop.host == host
                && stage
                    .in_flight
                    .as_ref()
                    .is_some_and(|(number, _)| *number == pass)
        };
        let Some(index) = self.stages.iter().position(is_running) else {
            return Ok(Vec::new());
        };
        let chunks = self.stages[index]
            .in_flight
            .take()
            .map(|(_, chunks)| chunks)
            .unwrap_or_default();
        let Some(next) = self.stages.get_mut(index + 1) else {
            // Check everything before any sequence advances, or its client would miss a result.
            let advanced = self.check_scored(&chunks, scored)?;
            let mut outputs = self.handle_tokens(chunks, payload)?;
            outputs.extend(advanced.into_iter().map(|text| self.record_scored(text)));
            return Ok(outputs);
        };
        let row_bytes = self
            .shape
            .row_bytes(next.hop.segments.start.saturating_sub(1));
        if payload.len()
            != chunks
                .iter()
                .map(|chunk| chunk.rows.len() * row_bytes)
                .sum::<usize>()
        {
            return Err(InvalidOutput::RowCount);
        }
        if !self.shape.is_in_range(payload) {
            return Err(InvalidOutput::RowValues);
        }
        let mut rest = payload;
        for chunk in chunks {
            let (chunk_bytes, remaining) = rest.split_at(chunk.rows.len() * row_bytes);
            rest = remaining;
            if let Some(sequence) = self.sequences.get_mut(&chunk.sequence) {
                let rows = chunk_bytes.chunks(row_bytes.max(1));
                sequence.outputs.record_rows(index, chunk.rows.start, rows);
                next.queue.push_back((chunk, chunk_bytes.to_vec()));
            }
        }
        Ok(Vec::new())
    }

    /// Checks that the last stage returned well-formed lists for exactly the requested tokens.
    /// Those of cancelled sequences are dropped.
    fn check_scored(
        &self,
        chunks: &[Chunk],
        scored: Vec<ScoredTokens>,
    ) -> Result<Vec<AdvancedText>, InvalidOutput> {
        let mut parts = scored.into_iter();
        let mut advanced = Vec::new();
        for &Chunk {
            sequence, ref kind, ..
        } in chunks
        {
            let Some(tokens) = kind.listed_tokens() else {
                continue;
            };
            let part = parts.next().filter(|part| part.tokens == tokens);
            let part = part.ok_or(InvalidOutput::Lists)?;
            let role = self.sequences.get(&sequence).map(|state| &state.role);
            let Some(SequenceRole::Generating { prompt, .. }) = role else {
                continue;
            };
            let mut text = prompt.clone();
            let lists = part.apply_to(&mut text).map_err(|_| InvalidOutput::Lists)?;
            let rows = lists
                .choices
                .values()
                .chain(lists.scores.iter().map(|row| &row.list));
            let candidates = lists.bounded.iter().flat_map(|rows| &rows.candidates);
            let mut ids = (rows.flat_map(|list| list.tokens()).map(|token| token.id))
                .chain(candidates.flatten().map(|candidate| candidate.id));
            if ids.any(|id| id >= self.shape.vocab_size) {
                return Err(InvalidOutput::Lists);
            }
            advanced.push(AdvancedText {
                sequence,
                text,
                part,
            });
        }
        parts
            .next()
            .map_or(Ok(advanced), |_| Err(InvalidOutput::Lists))
    }

    fn record_scored(&mut self, advanced: AdvancedText) -> PipelineOutput {
        let AdvancedText {
            sequence,
            text,
            part,
        } = advanced;
        let is_last = text.finished;
        if let Some(state) = self.sequences.get_mut(&sequence)
            && let SequenceRole::Generating { prompt, .. } = &mut state.role
        {
            let masks = masks_fingerprint(&prompt.next_masks(part.tokens.len()));
            *prompt = text;
            state.outputs.answers.push(Answer::Lists {
                tokens: part.tokens.clone(),
                masks,
                lists: lists_fingerprint(&part),
            });
        }
        if is_last {
            self.cancel(sequence);
        }
        PipelineOutput::Scored {
            sequence,
            part,
            is_last,
        }
    }

    /// Handles the last stage's response: the token ids that the chunks requested.
    fn handle_tokens(
        &mut self,
        mut chunks: Vec<Chunk>,
        payload: &[u8],
    ) -> Result<Vec<PipelineOutput>, InvalidOutput> {
        let token_count = |chunk: &Chunk| chunk.kind.chosen_tokens();
        let ids: Vec<u32> = from_payload(payload)
            .into_iter()
            .map(i32::cast_unsigned)
            .collect();
        if ids.len() != chunks.iter().map(token_count).sum::<usize>()
            || ids.iter().any(|id| *id >= self.shape.vocab_size)
        {
            return Err(InvalidOutput::Tokens);
        }
        chunks.sort_by_key(|chunk| chunk.kind.is_answered_last());
        let mut unchecked = ids.as_slice();
        for chunk in &chunks {
            let chosen = unchecked
                .split_off(..token_count(chunk))
                .unwrap_or_default();
            let prompt = self
                .sequences
                .get(&chunk.sequence)
                .and_then(Sequence::prompt);
            let mask = prompt.and_then(|prompt| prompt.masks.front());
            if mask.is_some_and(|mask| chosen.iter().any(|id| !mask.allows(*id))) {
                return Err(InvalidOutput::Forbidden);
            }
        }
        let mut ids = ids.as_slice();
        let mut outputs = Vec::new();
        let wants_drafts = self.draft_limit() > 0;
        for chunk in chunks {
            let chosen = ids.split_off(..token_count(&chunk)).unwrap_or_default();
            self.accept_tokens(&chunk, chosen, wants_drafts, &mut outputs);
        }
        Ok(outputs)
    }

    /// Appends the model's choices to a sequence, up to the first that differs from the draft. Later
    /// ones were computed from a wrong token, and the next chunk replaces their rows.
    fn accept_tokens(
        &mut self,
        chunk: &Chunk,
        chosen: &[u32],
        wants_drafts: bool,
        outputs: &mut Vec<PipelineOutput>,
    ) {
        let number = chunk.sequence;
        let Some(sequence) = self.sequences.get_mut(&number) else {
            return;
        };
        sequence.done_rows = chunk.rows.end.min(sequence.tokens.len());
        let draft = std::mem::take(&mut sequence.draft);
        let SequenceRole::Generating { prompt, end_tokens } = &mut sequence.role else {
            return;
        };
        let accepted = draft.iter().zip(chosen).take_while(|(a, b)| a == b).count();
        sequence.drafter.record(draft.len(), accepted);
        // The row may be that of a rejected draft. Any other is reported again with the next pass.
        let first_out_of_range = sequence
            .notes
            .first_out_of_range
            .take_if(|_| !chosen.is_empty());
        let first_wrapped = sequence.notes.first_wrapped.take_if(|_| !chosen.is_empty());
        let listed = std::mem::take(&mut sequence.notes.list_sizes);
        for (i, &id) in chosen.iter().take(accepted + 1).enumerate() {
            sequence.sent_rows = sequence.tokens.len();
            sequence.done_rows = sequence.tokens.len();
            sequence.tokens.push(id);
            let mask = prompt.masks.pop_front().filter(|mask| !mask.is_free());
            if !sequence.is_draft {
                sequence.outputs.answers.push(Answer::Token {
                    index: prompt.completion.len(),
                    mask: masks_fingerprint(mask.as_slice()),
                });
            }
            prompt.completion.push(id);
            let is_last = prompt.completion.len() >= prompt.max_tokens
                || sequence.done_rows >= self.shape.context_length
                || end_tokens.contains(&id);
            outputs.push(PipelineOutput::Token {
                sequence: number,
                id,
                is_last,
                speculated: i > 0,
                notes: TokenNotes {
                    out_of_range: first_out_of_range.is_some_and(|row| row < sequence.done_rows),
                    wrapped: first_wrapped.is_some_and(|row| row < sequence.done_rows),
                    listed: listed.get(i).copied().unwrap_or(0),
                },
            });
            if is_last {
                self.cancel(number);
                return;
            }
        }
        if wants_drafts && !chosen.is_empty() {
            self.draft_requests
                .extend(sequence.drafter.request(number, sequence.account, prompt));
        }
    }
}

/// Returns the number of rows of a finished text. Its last token is predicted but not fed.
pub(super) fn fed_rows(text: &Prompt) -> usize {
    (text.ids.len() + text.completion.len()).saturating_sub(1)
}

/// A defect in a stage's output. The messages are printed after the node's name.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum InvalidOutput {
    #[error("the node returned the wrong number of rows")]
    RowCount,
    #[error("the node returned rows that the model cannot produce")]
    RowValues,
    #[error("the node returned the wrong number of tokens, or one outside the vocabulary")]
    Tokens,
    #[error("the node returned a token that its mask forbids")]
    Forbidden,
    #[error("the node returned token lists that are malformed or were not requested")]
    Lists,
}

#[cfg(test)]
pub(super) mod tests;
