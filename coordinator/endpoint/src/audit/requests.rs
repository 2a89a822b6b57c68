//! Matches log entries with the clients' own copies of their requests, to confirm that the server's
//! operator did not choose the sampling seeds. A request fixes its seed either directly or with a
//! nonce, from which the server derives it. Specified in `docs/specification/seeds.md`, "Audits".

use super::error::{InvalidRequest, RequestsError};
use super::seeds::SeedStatus;
use super::texts::AuditedModel;
use crate::log::{Body, Line};
use crate::receipt::ClientReceipts;
use crate::seed::{Derivation, Nonce, SeedKey, SeedSource};
use crate::service::MODEL_ID_PREFIX;
use obelysk_protocol::circuit::Sampling;
use obelysk_protocol::circuit::decoding::{Decoding, DecodingOption};
use obelysk_protocol::circuit::sampling::SEED_LIMIT;
use obelysk_response::reply::{
    Abilities, Api, Dialect, EncodedPrompt, EndTokens, OLDEST_VERIFIER, Prompt, Request,
    RequestError, RequestRules, TOKEN_LIMITS, VerifierLevel, has_one_reading, is_only_for_messages,
    read_request, translate_saved, with_earlier_top_k,
};
use obelysk_response::schema::Constraint;
use obelysk_response::warnings::{WarningCode, Warnings};
use serde_json::Value;
use serde_json::value::RawValue;
use std::collections::{BTreeMap, BTreeSet};

/// JSON key that a client adds to its copy of a request. It lists the log entry number of each
/// answer.
pub(super) const LOG_ENTRIES: &str = "log_entries";

/// Requests with a seed or a nonce, as the clients themselves recorded them.
#[derive(Clone, Debug, Default)]
pub struct ClientRequests {
    /// Whether the requests are those of receipts.
    has_receipts: bool,
    requests: Vec<RecordedRequest>,
    /// The requested answers, keyed by the entry number that the server gave the client.
    by_entry: BTreeMap<u64, RequestedAnswer>,
    /// Number of requests that were read without some invalid or unsupported field.
    partly_read: usize,
}

#[derive(Clone, Debug)]
struct RecordedRequest {
    /// The request as a server of the default level reads it, if that obeys all that it can.
    request: Request,
    /// The other ways in which a server may decode it: at another level, or with fewer abilities.
    other_readings: Vec<Request>,
    /// Whether the request has `log_entries`. If so, it confirms only the entries listed there.
    has_entry_numbers: bool,
}

impl RecordedRequest {
    fn readings(&self) -> impl Iterator<Item = &Request> {
        [&self.request].into_iter().chain(&self.other_readings)
    }

    /// Returns the reading that gives an entry's parameters and constraint, if one does.
    fn reading_of(&self, entry: &CheckedEntry<'_>) -> Option<&Request> {
        self.readings_of(entry).next()
    }

    /// Returns all such readings. They may differ in their prompts.
    fn readings_of(&self, entry: &CheckedEntry<'_>) -> impl Iterator<Item = &Request> {
        // A logged prompt with tools names its level.
        let has_level = |request: &&Request| {
            let mut originals = request.prompts.iter().map(|(_, original)| original);
            originals.all(|it| it.get(OLDEST_VERIFIER) == entry.body.asked.get(OLDEST_VERIFIER))
        };
        self.readings()
            .filter(has_level)
            .filter(|request| entry.difference(request).is_none() && entry.has_content_of(request))
    }
}

/// One answer that a client requested. It confirms at most one entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RequestedAnswer {
    /// The position in [`ClientRequests::requests`].
    request_index: usize,
    /// The answer's index in the response.
    answer_index: usize,
}

/// A log entry whose seed derivation, if it has one, was verified.
pub(super) struct CheckedEntry<'a> {
    pub line: &'a Line,
    pub body: &'a Body,
    pub derivation: Option<&'a Derivation>,
    /// The logged parameters, with the temperature and the seed.
    pub decoding: Decoding,
    pub constraint: Option<Constraint>,
    pub ends: EndTokens,
    pub model: &'a AuditedModel,
}

impl CheckedEntry<'_> {
    /// Returns the first parameter that the entry does not have as requested. The seed is left to
    /// [`Matcher`], because it may be the server's or a derived one.
    pub fn difference(&self, request: &Request) -> Option<&'static str> {
        let seed = self.decoding.sampling().map_or(0, |logged| logged.seed);
        let sampling = request.sampling().map(|it| Sampling { seed, ..it });
        let requested = request.decoding.sampled(sampling);
        let requested = match self.has_earlier_top_k(request) {
            true => with_earlier_top_k(requested),
            false => requested,
        };
        let ends = request.decoding.ends.first_difference(&self.ends);
        requested.first_difference(&self.decoding).or(ends)
    }

    /// Whether the request implies a top-k, and the stored entry may have the smaller one of lists that
    /// cannot grow.
    fn has_earlier_top_k(&self, request: &Request) -> bool {
        request.decoding.parameters.has_implied_top_k() && !self.decoding.has_growing_lists()
    }

    /// Whether the entry's content is constrained as requested. The rules for calls and reasoning
    /// depend on the chat template, and only receipts confirm them.
    fn has_content_of(&self, request: &Request) -> bool {
        match (&self.constraint, &request.decoding.constraint) {
            (Some(logged), Some(requested)) => logged.has_same_content(requested),
            // In grammar 1, a demanded call is the content.
            (Some(logged), None) => {
                request.has_strict_tools && (!logged.has_content() || request.has_strict_call)
            }
            (None, requested) => requested.is_none(),
        }
    }

    /// Gives a request's schemas the logged doubles, where the client's copies have drifted.
    pub fn restore_numbers(&self, request: &mut Request, prompt: &mut EncodedPrompt) {
        if let Some(logged) = &self.constraint {
            request.restore_numbers(&mut prompt.format, logged);
        }
    }

    /// Constrains a request as a server of this entry's model does, unless that would refuse it.
    pub fn constrain(&self, request: &mut Request, prompt: &mut EncodedPrompt) -> Option<()> {
        self.restore_numbers(request, prompt);
        let vocabulary = self.model.vocabulary()?.ok()?;
        // The limit on masks only decides where an answer must end, and a server may end it sooner.
        request.has_long_masks = (self.constraint.iter()).any(Constraint::has_long_masks);
        request
            .constrain_at_level(std::slice::from_mut(prompt), &vocabulary)
            .ok()
    }

    /// Whether the entry has the constraint that a request's strict tools give. Another one may
    /// leave every position free, and is then as good as none.
    fn obeys_strict_tools(&self, request: &Request) -> bool {
        let derive = || {
            let (prompt, _) = request.prompts.first()?;
            let mut prompt = self
                .model
                .encode_in(prompt, self.line.t / 1000, Dialect::Current)?;
            let mut request = request.clone();
            self.constrain(&mut request, &mut prompt)?;
            request.decoding.constraint
        };
        // Grammar 1 has a warning of its own.
        let is_requested =
            |logged: &Constraint| logged.is_released() || derive().as_ref() == Some(logged);
        self.constraint.as_ref().is_some_and(is_requested)
    }
}

/// The result of comparing an entry with a requested answer.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Comparison {
    Same,
    /// Everything but the prompt matches, and the auditor lacks the files to tokenise the prompt.
    Unknown,
    Different,
}

impl ClientRequests {
    /// Adds the request bodies in a file: JSON objects one after another, or in an array. Returns
    /// how many of them fix a seed.
    ///
    /// # Errors
    /// The file is not text or not JSON, a request with a seed is one that the server would
    /// refuse, or two answers have one entry number.
    pub fn add(&mut self, bytes: &[u8]) -> Result<usize, RequestsError> {
        let text = obelysk_files::decode_text(bytes)?;
        let count_before = self.requests.len();
        let mut number = 0;
        for value in serde_json::Deserializer::from_str(&text).into_iter() {
            let value: &RawValue = value.map_err(RequestsError::NotJson)?;
            // Each request is read from its text, because doubles can drift when they are parsed.
            for text in serde_json::from_str(value.get()).unwrap_or_else(|_| vec![value]) {
                number += 1;
                let repaired = obelysk_response::json::repair_surrogates(text.get().as_bytes());
                let body = serde_json::from_slice(&repaired).map_err(RequestsError::NotJson)?;
                self.add_one(text.get().as_bytes(), &body)
                    .map_err(|reason| RequestsError::Request { number, reason })?;
            }
        }
        Ok(self.requests.len() - count_before)
    }

    /// Returns the requests in receipts that fix a seed, with the signed entry numbers.
    pub(super) fn of_receipts(receipts: &ClientReceipts) -> Self {
        let mut clients = Self {
            has_receipts: true,
            ..Self::default()
        };
        for exchange in receipts.exchanges() {
            let Ok(request) = &exchange.request else {
                continue;
            };
            if request.seed_source == SeedSource::Server || exchange.receipt.ignores("temperature")
            {
                continue;
            }
            for signed in &exchange.receipt.answers {
                let requested = RequestedAnswer {
                    request_index: clients.requests.len(),
                    answer_index: signed.index,
                };
                clients.by_entry.insert(signed.entry, requested);
            }
            clients.requests.push(RecordedRequest {
                request: request.clone(),
                other_readings: Vec::new(),
                has_entry_numbers: true,
            });
        }
        clients
    }

    fn add_one(&mut self, text: &[u8], body: &Value) -> Result<(), InvalidRequest> {
        let Some(mut recorded) = parse_request(text, body)? else {
            return Ok(());
        };
        let count = answer_count(&recorded.request);
        let malformed = || InvalidRequest::EntryList(count);
        let entries: Option<Vec<u64>> =
            serde_json::from_value(body[LOG_ENTRIES].clone()).map_err(|_| malformed())?;
        if entries
            .as_ref()
            .is_some_and(|entries| entries.len() != count)
        {
            return Err(malformed());
        }
        let skipped = crate::skipped_parameters(text);
        // The entry shows whether these were obeyed.
        let is_unread = |name: &String| !TOKEN_LIMITS.contains(&name.as_str());
        self.partly_read += usize::from(skipped.is_ok_and(|names| names.iter().any(is_unread)));
        let position = self.requests.len();
        recorded.has_entry_numbers = entries.is_some();
        self.requests.push(recorded);
        for (index, number) in entries.into_iter().flatten().enumerate() {
            if self
                .by_entry
                .insert(
                    number,
                    RequestedAnswer {
                        request_index: position,
                        answer_index: index,
                    },
                )
                .is_some()
            {
                return Err(InvalidRequest::DuplicateEntry(number));
            }
        }
        Ok(())
    }

    /// Returns the requested answers that could match an entry, among those without an entry
    /// number.
    fn candidates<'a>(
        &'a self,
        entry: &'a CheckedEntry<'_>,
    ) -> impl Iterator<Item = RequestedAnswer> + 'a {
        let unnumbered = self
            .requests
            .iter()
            .enumerate()
            .filter(|(_, recorded)| !recorded.has_entry_numbers);
        unnumbered.filter_map(|(position, recorded)| {
            let request = &recorded.request;
            let index = match &request.seed_source {
                SeedSource::Server => return None,
                SeedSource::Nonce { nonce, .. } => {
                    entry
                        .derivation
                        .filter(|logged| logged.nonce == *nonce)?
                        .index as usize
                }
                SeedSource::Client => {
                    // A request's answers have consecutive seeds, so the difference between the
                    // seeds is the answer's index.
                    let offset = entry
                        .line
                        .sequence()
                        .sampling?
                        .seed
                        .wrapping_sub(request.sampling()?.seed)
                        % SEED_LIMIT;
                    let index = usize::try_from(offset).ok()?;
                    let prompt_index = index / request.choices_per_prompt;
                    let mut prompts =
                        (recorded.readings()).filter_map(|it| it.prompts.get(prompt_index));
                    // Comparing the JSON first (`asked` is the logged prompt) avoids tokenising
                    // every request of a client that always sends the same seed.
                    let may_match = |(prompt, original): &(Prompt, Value)| {
                        matches!(prompt, Prompt::Ids(_)) || *original == entry.body.asked
                    };
                    prompts.any(may_match).then_some(index)?
                }
            };
            Some(RequestedAnswer {
                request_index: position,
                answer_index: index,
            })
        })
    }

    fn compare(&self, requested: RequestedAnswer, entry: &CheckedEntry<'_>) -> Comparison {
        let Some(request) = self.requests[requested.request_index].reading_of(entry) else {
            return Comparison::Different;
        };
        let Some((prompt, _)) = request
            .prompts
            .get(requested.answer_index / request.choices_per_prompt)
        else {
            return Comparison::Different;
        };
        let Some((expected, logged)) = request
            .sampling_of(requested.answer_index)
            .zip(entry.line.sequence().sampling)
        else {
            return Comparison::Different;
        };
        let same_seed = match &request.seed_source {
            SeedSource::Server => false,
            SeedSource::Client => expected.seed == logged.seed,
            SeedSource::Nonce { key, nonce } => {
                let is_requested = |logged: &Derivation| {
                    logged.key == *key
                        && logged.nonce == *nonce
                        && logged.index as usize == requested.answer_index
                };
                // If one nonce was sent with two keys, the server saw the nonce before it generated
                // one of them.
                entry.derivation.is_some_and(is_requested)
                    && self.keys_sent_with(nonce).all(|other| other == key)
            }
        };
        let same_model = request
            .model
            .strip_prefix(MODEL_ID_PREFIX)
            .is_none_or(|id| id == entry.line.model_id);
        if !same_seed || !same_model {
            return Comparison::Different;
        }
        let CheckedEntry {
            model, line, body, ..
        } = *entry;
        let gives_tokens = |request: &Request| {
            let found = request.answer_prompts().nth(requested.answer_index);
            found.is_some_and(|(prompt, _)| model.gives_tokens(prompt, line, body))
        };
        let mut readings = self.requests[requested.request_index].readings_of(entry);
        if readings.any(gives_tokens) || self.dialect_warning(requested, entry).is_some() {
            Comparison::Same
        } else if model.has_files_for(prompt) {
            Comparison::Different
        } else {
            Comparison::Unknown
        }
    }

    /// Returns a warning if an entry has the requested prompt only in an earlier dialect.
    fn dialect_warning(
        &self,
        requested: RequestedAnswer,
        entry: &CheckedEntry<'_>,
    ) -> Option<&'static str> {
        // Only chats have dialects, and a chat has one prompt.
        let request = &self.requests[requested.request_index].request;
        let (_, original) = request.prompts.first()?;
        let earlier = entry.model.earlier_prompt(original, entry.line, entry.body);
        earlier.map(|earlier| earlier.warning)
    }

    fn keys_sent_with<'a>(&'a self, wanted: &'a Nonce) -> impl Iterator<Item = &'a SeedKey> {
        self.requests
            .iter()
            .filter_map(move |recorded| match &recorded.request.seed_source {
                SeedSource::Nonce { key, nonce } if nonce == wanted => Some(key),
                _ => None,
            })
    }
}

/// The state of matching one report's entries with the requests.
pub(super) struct Matcher<'a> {
    clients: &'a ClientRequests,
    /// The requested answers that have confirmed an entry.
    used_answers: BTreeSet<RequestedAnswer>,
    /// Number of confirmed entries that lack options of their request.
    ignored_options: usize,
    /// Number of confirmed entries that lack the constraint of their request's strict tools.
    ignored_strict_tools: usize,
    /// Number of confirmed entries in each earlier dialect, by its warning.
    dialect_warnings: BTreeMap<&'static str, usize>,
    /// Number of entries whose requested seed was replaced because the weights are hidden.
    replaced_seeds: usize,
    /// The confirmed entries whose requested prompt depends on the date.
    pub dated_entries: BTreeSet<u64>,
}

impl<'a> Matcher<'a> {
    pub const fn new(clients: &'a ClientRequests) -> Self {
        Self {
            clients,
            used_answers: BTreeSet::new(),
            ignored_options: 0,
            ignored_strict_tools: 0,
            dialect_warnings: BTreeMap::new(),
            replaced_seeds: 0,
            dated_entries: BTreeSet::new(),
        }
    }

    /// Returns the seed status of the next entry. Returns `None` for a greedy answer, unless a
    /// sampling request names it.
    pub(crate) fn match_entry(&mut self, entry: &CheckedEntry<'_>) -> Option<SeedStatus> {
        let clients = self.clients;
        let unconfirmed = if entry.derivation.is_some() {
            SeedStatus::Derived
        } else {
            SeedStatus::Unconfirmed
        };
        // `n` is the entry's number in the log.
        if let Some(&requested) = clients.by_entry.get(&entry.line.n) {
            // With hidden weights, the server may derive the seed with a key of its own choice.
            let request = &clients.requests[requested.request_index].request;
            if clients.has_receipts
                && entry.model.has_hidden_weights
                && entry.derivation.is_some()
                && request.seed_source == SeedSource::Client
            {
                self.replaced_seeds += 1;
                return Some(SeedStatus::Derived);
            }
            return Some(match clients.compare(requested, entry) {
                Comparison::Same => {
                    self.used_answers.insert(requested);
                    self.confirm(requested, entry)
                }
                Comparison::Unknown => unconfirmed,
                Comparison::Different => SeedStatus::Contradicted,
            });
        }
        entry.line.sampling.as_ref()?;
        let mut is_repeated = false;
        let mut is_unknown = false;
        for requested in clients.candidates(entry) {
            if self.used_answers.contains(&requested) && is_repeated {
                continue;
            }
            match clients.compare(requested, entry) {
                Comparison::Same if self.used_answers.insert(requested) => {
                    return Some(self.confirm(requested, entry));
                }
                Comparison::Same => is_repeated = true,
                Comparison::Unknown => is_unknown = true,
                Comparison::Different => {}
            }
        }
        // A raw seed may also be that of a client who supplied no requests. A nonce belongs to one
        // client.
        let has_known_nonce = entry
            .derivation
            .is_some_and(|logged| clients.keys_sent_with(&logged.nonce).next().is_some());
        Some(match (has_known_nonce && !is_unknown, is_repeated) {
            (false, _) => unconfirmed,
            (true, true) => SeedStatus::Repeated,
            (true, false) => SeedStatus::Contradicted,
        })
    }

    fn confirm(&mut self, requested: RequestedAnswer, entry: &CheckedEntry<'_>) -> SeedStatus {
        let recorded = &self.clients.requests[requested.request_index];
        let request = recorded.reading_of(entry).unwrap_or(&recorded.request);
        let mut options = DecodingOption::ALL.iter().map(|option| option.name());
        let is_obeyable = |name| recorded.readings().any(|other| !other.ignores(name));
        let is_waived = |name| request.ignores(name) && is_obeyable(name);
        let lacks_limit = TOKEN_LIMITS.iter().any(|name| request.ignores(name));
        self.ignored_options +=
            usize::from(options.any(is_waived) || lacks_limit || entry.has_earlier_top_k(request));
        // The comparison with a receipt covers this.
        if (request.has_strict_tools || recorded.request.has_strict_tools)
            && !self.clients.has_receipts
        {
            self.ignored_strict_tools += usize::from(!entry.obeys_strict_tools(request));
        }
        if let Some(warning) = self.clients.dialect_warning(requested, entry) {
            *self.dialect_warnings.entry(warning).or_default() += 1;
        }
        if request
            .prompts
            .iter()
            .any(|(prompt, _)| entry.model.uses_date(prompt))
        {
            self.dated_entries.insert(entry.line.n);
        }
        SeedStatus::Confirmed
    }

    /// Returns the request of each answer that has confirmed an entry.
    fn confirming_requests(&self) -> impl Iterator<Item = &RecordedRequest> {
        self.used_answers
            .iter()
            .map(|requested| &self.clients.requests[requested.request_index])
    }

    /// Counts the entries that were confirmed by a request with `model` set to `obk:ID`.
    pub(crate) fn confirmed_with_model_id(&self) -> usize {
        self.confirming_requests()
            .filter(|recorded| recorded.request.model.starts_with(MODEL_ID_PREFIX))
            .count()
    }

    /// Returns the caveats of the confirmations. Call it after matching all `selected` entries of a
    /// log with `size` entries.
    pub fn warnings(&self, selected: u64, size: u64) -> Warnings {
        let mut warnings = Warnings::default();
        for (count, parameter) in [
            (self.ignored_options, "top_k or top_p, or other options,"),
            (self.ignored_strict_tools, "strict tools"),
        ] {
            if count > 0 {
                warnings.add(
                    WarningCode::WAIVED_PARAMETER,
                    format!("{count} of the answers were sampled without the {parameter} of their requests"),
                );
            }
        }
        if self.clients.partly_read > 0 {
            warnings.add(WarningCode::IGNORED_PARAMETER, format!(
                "{} of the clients' requests have invalid or unsupported fields, which were not \
                 compared with the log",
                self.clients.partly_read
            ));
        }
        for (warning, count) in &self.dialect_warnings {
            warnings.add(
                WarningCode::EARLIER_DIALECT,
                format!("for {count} of the clients' requests, {warning}"),
            );
        }
        let missing = if selected == size {
            self.clients
                .requests
                .iter()
                .map(|recorded| answer_count(&recorded.request))
                .sum::<usize>()
                .saturating_sub(self.used_answers.len() + self.replaced_seeds)
        } else {
            let unnumbered = self
                .confirming_requests()
                .filter(|recorded| !recorded.has_entry_numbers)
                .count();
            if unnumbered > 0 {
                warnings.add(
                    WarningCode::UNMATCHED_REQUEST,
                    format!(
                        "{unnumbered} of the answers were confirmed by requests without \
                     `{LOG_ENTRIES}`: the operator could have reused them for other requests \
                     outside the sample"
                    ),
                );
            }
            self.clients.by_entry.range(size..).count()
        };
        if missing > 0 {
            warnings.add(WarningCode::MISSING_ANSWER, format!(
                "{missing} of the answers that the clients requested were not found in the log: \
                 they were logged after the root was published, withheld, replaced, or generated \
                 greedily"
            ));
        }
        warnings
    }
}

const fn answer_count(request: &Request) -> usize {
    request.prompts.len() * request.choices_per_prompt
}

/// Parses a request body as the server does. Returns `None` if the request fixes no seed.
fn parse_request(text: &[u8], body: &Value) -> Result<Option<RecordedRequest>, InvalidRequest> {
    if !body.is_object() {
        return Err(InvalidRequest::NotAnObject);
    }
    if body["seed"].is_null() && body["seed_nonce"].is_null() {
        return Ok(None);
    }
    let api = match ["messages", "input"].map(|name| !body[name].is_null()) {
        [true, _] if is_only_for_messages(text) => Api::Messages,
        [true, _] => Api::Chat,
        [false, true] => Api::Responses,
        [false, false] => Api::Completions,
    };
    let kind = api.kind();
    let refused = |error: RequestError| InvalidRequest::Refused(error.message);
    // A saved request does not name its route, and may suit both APIs that have `messages`.
    let as_message = (api == Api::Chat && has_one_reading(text))
        .then(|| translate_saved(Api::Messages, text).ok());
    let text = translate_saved(api, text).map_err(refused)?;
    let read = |level: VerifierLevel, abilities: Abilities| {
        let rules = RequestRules {
            level,
            ..RequestRules::default()
        };
        read_request(kind, &text, rules, |_| abilities)
    };
    let request = read(VerifierLevel::default(), Abilities::ALL).map_err(refused)?;
    if request.seed_source == SeedSource::Server {
        return Ok(None);
    }
    // A server may ignore options, which `Matcher::warnings` reports, but never add one.
    let without_limits = Abilities {
        can_limit_tokens: false,
        ..Abilities::ALL
    };
    let without_new_options = Abilities {
        can_compose: false,
        ..without_limits
    };
    let without_options = Abilities {
        can_truncate: false,
        ..without_new_options
    };
    let others = [
        Abilities::ALL,
        without_limits,
        without_new_options,
        without_options,
    ]
    .into_iter()
    .filter_map(|abilities| read(VerifierLevel::NEWEST, abilities).ok());
    let message = as_message.flatten();
    let read_message =
        |rules| read_request(kind, message.as_ref()?, rules, |_| Abilities::ALL).ok();
    let all_rules = [RequestRules::default(), RequestRules::SERVED];
    let others = others.chain(all_rules.into_iter().filter_map(read_message));
    let differs = |other: &Request| {
        other.decoding != request.decoding
            || other.has_strict_tools != request.has_strict_tools
            || other.prompts != request.prompts
    };
    Ok(Some(RecordedRequest {
        other_readings: others.filter(differs).collect(),
        request,
        has_entry_numbers: false,
    }))
}
