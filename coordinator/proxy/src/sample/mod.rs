//! Keeps the sample of `--sample`: it counts each signed turn, draws those whose proofs are demanded,
//! and says what they have shown. `docs/specification/samples.md` has the rule.

mod demands;
mod store;
mod totals;

pub(crate) use demands::{Demand, resume};
pub(crate) use store::{EVIDENCE_FOLDER, Files, is_sample};

use crate::args::ProxyArgs;
use crate::error::{ClientError, StartError};
use crate::exchange::RawExchange;
use crate::model::Model;
use crate::prepare::{Prepared, unix_now};
use crate::seeds::random;
use crate::verdict::Verdict;
use hyper::StatusCode;
use obelysk_response::receipt::LogKey;
use obelysk_response::sample::{
    CONFIDENCE_PERCENT, Chance, History, Sampler, Share, TurnSize, Work,
};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use store::SampleStore;
use tokio::sync::Semaphore;
use totals::{DemandState, Totals};

/// The folder of `--state` that has a folder for each sample.
pub(crate) const SAMPLES_FOLDER: &str = "samples";
/// With this many open demands, new requests wait for the server to catch up.
pub(crate) const MAX_OPEN_DEMANDS: u64 = 256;
/// The number of proofs that are asked for at a time. Each may be in memory.
const MAX_ACTIVE_DEMANDS: usize = 4;
/// The pause that a client is told to make while the server owes too many proofs.
const RETRY_AFTER_S: u32 = 10;

/// The sample of one model at one server.
pub(crate) struct Sample {
    pub log_key: LogKey,
    share: Share,
    max_overdue: u64,
    store: SampleStore,
    state: Mutex<State>,
    /// The totals on the disk. Its lock keeps older totals from replacing newer ones.
    saved: Mutex<Totals>,
    /// One permit for each demand that is being asked for.
    active: Semaphore,
}

struct State {
    sampler: Sampler,
    /// The recent conversations, if proofs can continue each other.
    history: Option<History>,
    totals: Totals,
    last_chance: Option<Chance>,
}

/// Returns the key of the receipts. It is pinned, so that a server cannot disown those that it gave.
fn pinned_key(args: &ProxyArgs, model: &Model) -> Result<LogKey, StartError> {
    let no_key = || {
        let text = "the server names no key for its receipts, which --sample needs: add --log-key";
        StartError::Server(text.to_owned())
    };
    args.log_key.or(model.offer.log_key).ok_or_else(no_key)
}

/// Writes the options that decide whether an answer is false.
fn judging_options(args: &ProxyArgs) -> String {
    let codes: BTreeSet<_> = args.allow.iter().collect();
    let mut options = format!("--tolerance {}", args.tolerance.unwrap_or_default());
    options.extend(codes.iter().map(|code| format!(" --allow {code}")));
    options
}

impl Sample {
    /// Opens the sample of the server at `url`, or begins it.
    pub fn open(
        state: &Path,
        share: Share,
        args: &ProxyArgs,
        url: &str,
        model: &Model,
    ) -> Result<Self, StartError> {
        let name = blake3::hash(json!([url, model.id]).to_string().as_bytes()).to_hex();
        let store = SampleStore::open(&state.join(SAMPLES_FOLDER).join(&name[..16]))?;
        let log_key = pinned_key(args, model)?;
        let key_digits = hex::encode(log_key.to_bytes());
        let totals = store.read_totals()?;
        let mut totals = totals.unwrap_or_else(|| Totals::new(key_digits.clone()));
        if let Some(reason) = &totals.rejection {
            return Err(store.unusable(&format!("a response was rejected: {reason}")));
        }
        if totals.log_key != key_digits {
            return Err(
                store.unusable("its receipts are signed with another key than the server's")
            );
        }
        let options = judging_options(args);
        let files = store.demands()?;
        // Other options could reject an honest answer, or accept a false one.
        if totals.options != options && !totals.options.is_empty() && !files.is_empty() {
            return Err(StartError::Input(format!(
                "the sample in {} has open demands, so it needs the same options as before: {}",
                store.folder.display(),
                totals.options
            )));
        }
        totals.options = options;
        totals.restore_demands(files);
        (store.write_totals(&totals)).map_err(StartError::file(&store.folder))?;
        let can_continue = model.offer.continued_proofs && !args.compressed;
        Ok(Self {
            log_key,
            share,
            max_overdue: args.max_overdue,
            store,
            saved: Mutex::new(totals.clone()),
            state: Mutex::new(State {
                sampler: Sampler::new(share),
                history: can_continue.then(History::default),
                totals,
                last_chance: None,
            }),
            active: Semaphore::new(MAX_ACTIVE_DEMANDS),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn receipts_path(&self) -> PathBuf {
        self.store.receipts_path()
    }

    pub fn evidence_path(&self) -> PathBuf {
        self.store.folder.join(EVIDENCE_FOLDER)
    }

    /// Fails while the server owes too many proofs. It could otherwise escape by sending none.
    pub fn check_demands(&self) -> Result<(), ClientError> {
        let state = self.state();
        let (code, text) = if state.totals.count(DemandState::Overdue) > self.max_overdue {
            let text = "the server has refused a proof or is late with it, so the proxy takes no \
                        request until it arrives. The proxy's log has the reason";
            ("proof_overdue", text)
        } else if state.totals.demands.len() as u64 >= MAX_OPEN_DEMANDS {
            ("proof_queue_full", "the server is behind with its proofs")
        } else {
            return Ok(());
        };
        let mut error = ClientError::new(StatusCode::SERVICE_UNAVAILABLE, code, text).retryable();
        error.retry_after_s = Some(RETRY_AFTER_S);
        Err(error)
    }

    /// Keeps the receipt of an accepted turn, and draws it. The turn may be released once this has
    /// succeeded, and the caller must pursue the demand whose name it returns.
    pub fn add_turn(
        &self,
        number: u64,
        prepared: &Prepared,
        exchange: &RawExchange<'_>,
        verdict: &Verdict,
    ) -> io::Result<Option<String>> {
        let line = exchange.to_line()?;
        self.store.add_receipt(&line)?;
        let bits = u32::from_le_bytes(random()?);
        let suffix = hex::encode(random::<4>()?);
        let name = format!("{}-{number:06}-{suffix}.jsonl", unix_now());
        // Drawing and counting share the lock, so that no statement has only the turns that were not drawn.
        let mut state = self.state();
        let is_drawn = state.draw(prepared, verdict, bits);
        if is_drawn {
            (state.totals.demands).insert(name.clone(), DemandState::Waiting);
        }
        if verdict.is_proved() {
            state.totals.settle(&name, verdict.proved_tokens() as u64);
        }
        drop(state);
        if !is_drawn || verdict.is_proved() {
            return Ok(None);
        }
        if let Err(error) = self.store.add_demand(&name, &line) {
            // It stays open in the tally. Otherwise a full disk would hide only drawn turns.
            self.state().totals.demands.remove(&name);
            return Err(error);
        }
        Ok(Some(name))
    }

    /// Ends the sample for good, once the totals are saved.
    pub fn reject(&self, reason: String) {
        self.state().totals.rejection.get_or_insert(reason);
    }

    /// Writes the totals, if they have changed. This blocks.
    pub fn save(&self) -> io::Result<()> {
        let mut saved = self.saved.lock().unwrap_or_else(PoisonError::into_inner);
        let totals = self.state().totals.clone();
        if totals != *saved {
            self.store.write_totals(&totals)?;
            *saved = totals;
        }
        Ok(())
    }

    /// Says what the sample has shown.
    pub fn statement(&self) -> String {
        self.state().statement()
    }

    /// Returns the body of `GET /v1/sample`.
    pub fn report(&self) -> Value {
        let state = self.state();
        let totals = &state.totals;
        let tally = &totals.tally;
        let is_rejected = totals.rejection.is_some();
        json!({
            "object": "obelysk.sample", "share": self.share.to_string(), "statement": state.statement(),
            "rejected": is_rejected, "answers": tally.answers(), "demanded": tally.demanded,
            "proved": tally.proved, "waiting": totals.count(DemandState::Waiting),
            "overdue": totals.count(DemandState::Overdue), "missed": totals.missed,
            "tokens": totals.tokens, "proved_tokens": totals.proved_tokens,
            "chance": state.last_chance.map(Chance::probability),
            "detectable": tally.detectable().filter(|_| !is_rejected),
            "confidence": f64::from(CONFIDENCE_PERCENT) / 100.0,
        })
    }
}

impl State {
    fn statement(&self) -> String {
        match self.totals.rejection {
            Some(_) => "the proxy has rejected a response of the server".to_owned(),
            None => self.totals.tally.to_string(),
        }
    }

    /// Counts a turn, and returns whether these random bits draw it.
    fn draw(&mut self, prepared: &Prepared, verdict: &Verdict, bits: u32) -> bool {
        let answer_tokens = verdict.completion_tokens() / prepared.choice_count().max(1);
        let size = TurnSize {
            prompts: prepared.prompts.iter().map(|it| it.ids.clone()).collect(),
            choices_per_prompt: prepared.request.choices_per_prompt,
            answer_tokens,
        };
        let work = Work::of_turn(&size, self.history.as_mut());
        self.totals.tokens += work.new_tokens;
        let by_share = self.sampler.next_chance(work);
        self.last_chance = Some(by_share);
        let chance = match verdict.is_proved() {
            true => Chance::CERTAIN,
            false => by_share,
        };
        let is_drawn = chance.draws(bits);
        if let Some(history) = self.history.as_mut().filter(|_| is_drawn) {
            for prompt in &prepared.prompts {
                history.add_demand(&prompt.ids, answer_tokens);
            }
        }
        self.totals.tally.add(chance, is_drawn);
        is_drawn
    }
}
