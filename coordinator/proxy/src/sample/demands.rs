//! Asks for the proof of each drawn turn until it is verified, or contradicts the turn.

use super::Sample;
use crate::error::{ClientError, TurnError};
use crate::exchange::ReceiptLine;
use crate::prepare::unix_now;
use crate::proxy::{Proxy, Severity};
use crate::verdict::Verdict;
use crate::verify::Verification;
use obelysk_net::backoff::Backoff;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

/// The pauses between the attempts at one proof. The attempts never end, because a proof that comes
/// late still clears the server.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// After a start, a demand has this long even if its deadline passed while no proxy ran.
const GRACE_S: u64 = 60;
/// A crash loses the counts of the turns of at most this time.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// A drawn turn that has no valid proof yet.
pub(crate) struct Demand {
    pub proxy: Arc<Proxy>,
    pub sample: Arc<Sample>,
    /// The turn's number in the lines for the user.
    pub number: u64,
    /// The name of its file, which begins with the Unix time of its draw.
    pub name: String,
}

/// Pursues the demands of earlier processes, and starts to save the totals regularly. Call this before
/// the first turn.
pub(crate) fn resume(proxy: &Arc<Proxy>, sample: &Arc<Sample>) {
    let names: Vec<_> = sample.state().totals.demands.keys().cloned().collect();
    for name in names {
        let number = proxy.next_number();
        proxy.progress(number, &format!("resuming the demand {name}"));
        let demand = Demand {
            proxy: proxy.clone(),
            sample: sample.clone(),
            number,
            name,
        };
        tokio::spawn(demand.pursue());
    }
    let proxy = proxy.clone();
    tokio::spawn(async move {
        loop {
            sleep(SAVE_INTERVAL).await;
            let proxy = proxy.clone();
            // It reports its own errors.
            let _ = spawn_blocking(move || proxy.save_sample()).await;
        }
    });
}

impl Demand {
    /// Gets the proof, and counts the demand as overdue if that takes too long.
    pub async fn pursue(self) {
        let limit_s = self.proxy.args.proof_deadline;
        let drawn_at = self.name.split('-').next().and_then(|it| it.parse().ok());
        let age_s = unix_now().saturating_sub(drawn_at.unwrap_or(0));
        let left_s = limit_s.saturating_sub(age_s).max(limit_s.min(GRACE_S));
        let deadline = async {
            sleep(Duration::from_secs(left_s)).await;
            self.miss(&format!("it has no valid proof after {limit_s} s"));
            std::future::pending().await
        };
        let outcome = tokio::select! {
            outcome = self.ask_until_answered() => outcome,
            never = deadline => never,
        };
        spawn_blocking(move || match outcome {
            Ok(verdict) => self.settle(&verdict),
            Err(reason) => self.reject(&reason),
        });
    }

    /// Returns the verdict of a valid proof, or the reason why a proof is rejected.
    async fn ask_until_answered(&self) -> Result<Verdict, String> {
        let mut backoff = Backoff::new(FIRST_PAUSE, MAX_PAUSE);
        loop {
            match self.attempt().await {
                Ok(verdict) => return Ok(verdict),
                Err(TurnError::Rejected(reason)) => return Err(reason),
                Err(error) => {
                    if self.proxy.fail(self.number, error).is_proof_refused {
                        self.miss("the server refuses its proof");
                    }
                }
            }
            sleep(backoff.next_delay()).await;
        }
    }

    async fn attempt(&self) -> Result<Verdict, TurnError> {
        let permit = self.sample.active.acquire().await;
        let _permit = permit.map_err(ClientError::internal)?;
        let (waiter, _waiting) = oneshot::channel();
        let proxy = self.proxy.clone();
        let number = self.number;
        let path = self.sample.store.demand_path(&self.name);
        let verify = move || {
            let line = std::fs::read(path).map_err(unreadable)?;
            let line = serde_json::from_slice::<ReceiptLine<'_>>(&line);
            let line = line.map_err(|error| unreadable(error.into()))?;
            Verification::new(&proxy, number, &line.exchange(), waiter).run_demand()
        };
        let outcome = spawn_blocking(verify).await;
        outcome.map_err(ClientError::internal)?
    }

    fn show_error(&self, text: &str) {
        (self.proxy.report)(Severity::Error, &format!("request {}: {text}", self.number));
    }

    /// Counts the demand as overdue, unless it is already.
    fn miss(&self, problem: &str) {
        if self.sample.state().totals.miss(&self.name) {
            let name = &self.name;
            self.show_error(&format!("{problem}, so the demand {name} is overdue"));
        }
    }

    fn settle(&self, verdict: &Verdict) {
        (self.proxy).show_verdict(self.number, "its proof is valid", verdict);
        let tokens = verdict.proved_tokens() as u64;
        self.sample.state().totals.settle(&self.name, tokens);
        // A file that stays counts as a new demand at the next start, and is then proved again.
        if self.proxy.save_sample() {
            let _ = std::fs::remove_file(self.sample.store.demand_path(&self.name));
        }
        self.proxy.show_statement();
    }

    fn reject(&self, reason: &str) {
        let path = self.sample.store.demand_path(&self.name);
        let reason = format!(
            "{reason}. Its client already has this answer, whose receipt is in {}",
            path.display()
        );
        self.proxy.fail(self.number, TurnError::Rejected(reason));
    }
}

fn unreadable(error: io::Error) -> ClientError {
    ClientError::internal(format!("it cannot read a stored demand: {error}"))
}
