//! Works out what generation and scoring cost a credential: each token once, however often it is
//! computed or sent, and its rows' part of the time that nodes report for each pass.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use obelysk_net::service::accounts::Usage;
use obelysk_net::service::generate::{Prompt, RECONNECT_TIMEOUT, Request, Update};
use obelysk_net::service::stages::PassTime;
use obelysk_wire::MAX_CORES;

use super::fairness::Amounts;
use super::requests::progress;
use crate::accounts::Owner;

/// Number of recent texts that are recognised if their clients reconnect: those of sixteen full
/// replicas.
const MAX_BILLED_TEXTS: usize = 4096;
/// Number of times that a text is resumed for free. Clients choose their requests' ids, and could
/// otherwise repeat one for ever.
const MAX_RESUMPTIONS: u32 = 4;

/// No machine has more GPUs, so a node that claims more is not believed.
const MAX_GPUS: u16 = 72;

/// Identifies one prompt of a request, on whichever connection it arrives.
type TextKey = [u8; 32];
/// The tokens of a completion that are billed. A lost stream shares them with its successor.
type BilledTokens = Arc<Mutex<Vec<u32>>>;

#[derive(Debug)]
struct BilledText {
    tokens: BilledTokens,
    resumptions: u32,
}

/// The texts for which this leader has billed tokens.
#[derive(Debug)]
pub(super) struct BilledTexts {
    texts: BTreeMap<TextKey, BilledText>,
    oldest_first: VecDeque<TextKey>,
    leading_since: Instant,
}

impl BilledTexts {
    pub(super) const fn new(leading_since: Instant) -> Self {
        Self {
            texts: BTreeMap::new(),
            oldest_first: VecDeque::new(),
            leading_since,
        }
    }

    fn insert(&mut self, key: TextKey, tokens: BilledTokens) {
        let text = BilledText {
            tokens,
            resumptions: 0,
        };
        if self.texts.insert(key, text).is_none() {
            self.oldest_first.push_back(key);
        }
        // Texts with an open stream stay. Two are tried, so that any excess shrinks again.
        for _ in 0..2 {
            if self.oldest_first.len() > MAX_BILLED_TEXTS
                && let Some(oldest) = self.oldest_first.pop_front()
            {
                let is_open = |text: &BilledText| Arc::strong_count(&text.tokens) > 1;
                if self.texts.get(&oldest).is_some_and(is_open) {
                    self.oldest_first.push_back(oldest);
                } else {
                    self.texts.remove(&oldest);
                }
            }
        }
    }

    /// Returns the billed tokens of a text that arrives again with the tokens `received`.
    fn resume(&mut self, key: &TextKey, received: &[u32]) -> Option<BilledTokens> {
        let text = self.texts.get_mut(key)?;
        text.resumptions = text.resumptions.saturating_add(1);
        let tokens = text.tokens.lock().unwrap_or_else(PoisonError::into_inner);
        (text.resumptions <= MAX_RESUMPTIONS && tokens.starts_with(received))
            .then(|| text.tokens.clone())
    }
}

#[derive(Debug)]
struct TextMeter {
    key: TextKey,
    /// The completion that arrived with the request.
    given: Vec<u32>,
    /// The index of the completion's next token.
    position: usize,
    /// The tokens that are billed with the first result.
    unbilled_prompt: usize,
    /// `None` until a token is billed.
    billed: Option<BilledTokens>,
}

/// Counts the tokens of one stream.
#[derive(Debug)]
pub(super) struct TokenMeter<'a> {
    known: &'a Mutex<BilledTexts>,
    texts: Vec<TextMeter>,
}

impl<'a> TokenMeter<'a> {
    pub(super) fn new(known: &'a Mutex<BilledTexts>, owner: Owner, request: &Request) -> Self {
        let lock = || known.lock().unwrap_or_else(PoisonError::into_inner);
        // Clients may still be resuming requests that an earlier leader billed.
        let follows_failover = lock().leading_since.elapsed() < RECONNECT_TIMEOUT;
        let mut texts = Vec::new();
        for (index, prompt) in request.prompts.iter().enumerate() {
            let mut text = Prompt::new(prompt.ids.clone(), prompt.max_tokens, None);
            text.sampling = prompt.sampling;
            text.is_masked = prompt.is_masked;
            text.decoding_words.clone_from(&prompt.decoding_words);
            text.scoring = prompt.scoring;
            text.scoring.iter_mut().for_each(|scoring| scoring.done = 0);
            let identity = (owner, request.id, request.model, index, text);
            let key = blake3::hash(&serde_json::to_vec(&identity).unwrap_or_default()).into();
            let position = progress(prompt).min(prompt.completion.len());
            // Without an id, a request that has no token yet may be a repetition.
            let billed = if request.id.is_some() || position > 0 {
                lock().resume(&key, &prompt.completion[..position])
            } else {
                None
            };
            let is_resumed = billed.is_some() || (position > 0 && follows_failover);
            texts.push(TextMeter {
                key,
                given: prompt.completion.clone(),
                position,
                unbilled_prompt: usize::from(!is_resumed) * (prompt.ids.len() + position),
                billed,
            });
        }
        Self { known, texts }
    }

    /// Returns the usage that an update adds, if it has tokens.
    pub(super) fn count(&mut self, update: &Update) -> Option<Usage> {
        let (Update::Token { prompt, .. } | Update::Scored { prompt, .. }) = update else {
            return None;
        };
        let text = self.texts.get_mut(*prompt)?;
        let mut usage = Usage::default();
        usage.prompt_tokens = std::mem::take(&mut text.unbilled_prompt) as u64;
        let (ids, count) = match update {
            Update::Token { id, .. } => (std::slice::from_ref(id), &mut usage.generated_tokens),
            Update::Scored { part, .. } => (
                text.given.get(part.tokens.clone())?,
                &mut usage.prompt_tokens,
            ),
            _ => return None,
        };
        let billed = text.billed.get_or_insert_with(|| {
            let billed = Arc::new(Mutex::new(text.given[..text.position].to_vec()));
            let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
            known.insert(text.key, billed.clone());
            billed
        });
        let mut billed = billed.lock().unwrap_or_else(PoisonError::into_inner);
        for id in ids {
            *count += u64::from(billed.get(text.position) != Some(id));
            if billed.len() == text.position {
                billed.push(*id);
            }
            text.position += 1;
        }
        Some(usage)
    }
}

/// Adds the time of a pass to the bills of its credentials, in proportion to their rows. A node is
/// believed no more than the `elapsed` time on its `gpus` allows.
pub(super) fn bill_pass(
    bills: &mut BTreeMap<Owner, Usage>,
    rows: &Amounts,
    time: PassTime,
    elapsed: Duration,
    gpus: u16,
) {
    let elapsed_us = u64::try_from(elapsed.as_micros()).unwrap_or(u64::MAX);
    let mut cpu_us = time.cpu_us.min(elapsed_us.saturating_mul(MAX_CORES.into()));
    let mut gpu_us = time
        .gpu_us
        .min(elapsed_us.saturating_mul(gpus.min(MAX_GPUS).into()));
    let mut rows_left = rows.total() as u64;
    for (account, rows) in rows.iter() {
        let part = |us: u64| us.saturating_mul(rows as u64) / rows_left.max(1);
        let mut usage = Usage::default();
        usage.cpu_us = part(cpu_us);
        usage.gpu_us = part(gpu_us);
        bills.entry(account.owner).or_default().add(&usage);
        cpu_us -= usage.cpu_us;
        gpu_us -= usage.gpu_us;
        rows_left -= rows as u64;
    }
}

#[cfg(test)]
mod tests {
    use obelysk_net::identity::Id;

    use super::*;
    use crate::generation::fairness::tests::account;

    /// Sends a request that has `received` tokens of an answer of `length`, and returns the billed
    /// prompt tokens and generated tokens.
    fn bill(known: &Mutex<BilledTexts>, id: Option<u8>, received: u32, length: u32) -> [u64; 2] {
        let mut prompt = Prompt::new(vec![7; 10], 99, None);
        prompt.completion = (0..received).collect();
        let mut request = Request::new([1; 32], vec![prompt], Vec::new());
        request.id = id.map(|id| Id([id; 16]));
        let mut meter = TokenMeter::new(known, Owner::Anonymous, &request);
        let mut total = Usage::default();
        for id in received..length {
            let token = Update::Token {
                prompt: 0,
                id,
                last: false,
                speculated: false,
                notes: Default::default(),
            };
            total.add(&meter.count(&token).unwrap());
        }
        [total.prompt_tokens, total.generated_tokens]
    }

    #[test]
    fn a_resumed_request_is_billed_once_and_a_repeated_one_again() {
        let known = Mutex::new(BilledTexts::new(Instant::now()));
        assert_eq!(bill(&known, Some(1), 0, 5), [10, 5]);
        assert_eq!(bill(&known, Some(1), 0, 6), [0, 1]);
        assert_eq!(bill(&known, Some(1), 3, 8), [0, 2]);
        assert_eq!(bill(&known, Some(2), 0, 5), [10, 5]);
        // A client without a source of randomness sends no id.
        assert_eq!(bill(&known, None, 0, 5), [10, 5]);
        assert_eq!(bill(&known, None, 3, 8), [0, 3]);
        assert_eq!(bill(&known, None, 0, 5), [10, 5]);
    }

    #[test]
    fn an_unknown_completion_is_free_only_after_a_failover() {
        let known = Mutex::new(BilledTexts::new(Instant::now()));
        assert_eq!(bill(&known, Some(1), 3, 8), [0, 5]);
        if let Some(long_ago) = Instant::now().checked_sub(RECONNECT_TIMEOUT) {
            let known = Mutex::new(BilledTexts::new(long_ago));
            assert_eq!(bill(&known, Some(1), 3, 8), [13, 5]);
        }
    }

    #[test]
    fn a_reused_id_repeats_a_text_for_free_only_a_few_times() {
        let known = Mutex::new(BilledTexts::new(Instant::now()));
        assert_eq!(bill(&known, Some(1), 0, 5), [10, 5]);
        for _ in 0..MAX_RESUMPTIONS {
            assert_eq!(bill(&known, Some(1), 0, 5), [0, 0]);
        }
        assert_eq!(bill(&known, Some(1), 0, 5), [10, 5]);
    }

    #[test]
    fn a_pass_is_billed_in_full_by_rows_but_not_beyond_its_duration() {
        let rows = [(account(1, 9), 1), (account(2, 1), 2)];
        let time = PassTime::new(Duration::from_micros(1000), Duration::from_secs(9));
        let elapsed = Duration::from_micros(600);
        for gpus in [1, 8] {
            let mut bills = BTreeMap::new();
            bill_pass(&mut bills, &rows.into_iter().collect(), time, elapsed, gpus);
            let billed = bills.values().map(|usage| [usage.cpu_us, usage.gpu_us]);
            let gpus = u64::from(gpus);
            let expected = [[333, 200 * gpus], [667, 400 * gpus]];
            assert_eq!(billed.collect::<Vec<_>>(), expected);
        }
    }
}
