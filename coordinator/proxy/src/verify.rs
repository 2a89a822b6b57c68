//! Verifies one exchange strictly, and decides whether a failure shows that the server cheated.

use crate::error::{ClientError, TurnError};
use crate::evidence::Record;
use crate::prepare::{PREVENTED_WARNINGS, Prepared, unverifiable};
use crate::proxy::Proxy;
use crate::stream::ReceivedStream;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::Checkpoint;
use obelysk_response::reply::{Api, Kind};
use obelysk_response::verify::download::{Downloader, TimeLimit, is_away_status};
use obelysk_response::verify::{
    Download, Exchange, Mismatch, ResponseError, ResponseOptions, VerifiedResponse,
};
use obelysk_response::warnings::{RefusedWarnings, WarningCode, WarningPolicy};
use serde_json::{Value, json};
use std::fmt::Display;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

const DAY_S: u64 = 24 * 3600;
/// The warnings that an honest server cannot avoid for some requests or models.
const BLAMELESS_WARNINGS: &[WarningCode] = &[
    WarningCode::UNCHECKED_WEIGHTS,
    WarningCode::UNCHECKED_SCALE,
    WarningCode::IGNORED_PARAMETER,
    WarningCode::EARLY_CUTOFF,
];

/// The verification of one exchange. It blocks, so it needs a thread of its own.
pub struct Verification<'a> {
    proxy: &'a Proxy,
    number: u64,
    prepared: &'a Prepared,
    stream: &'a ReceivedStream,
    /// Its receiver is dropped once nobody waits for the verdict.
    waiter: oneshot::Sender<()>,
    started: Instant,
    record: Option<Record>,
    /// The checkpoints that came from the store.
    loaded: Vec<Digest>,
    /// The error for the client, if a download has stopped for a reason of the proxy's.
    failure: Option<ClientError>,
    is_server_away: bool,
}

impl<'a> Verification<'a> {
    pub fn new(
        proxy: &'a Proxy,
        number: u64,
        prepared: &'a Prepared,
        stream: &'a ReceivedStream,
        waiter: oneshot::Sender<()>,
    ) -> Self {
        Self {
            proxy,
            number,
            prepared,
            stream,
            waiter,
            started: Instant::now(),
            record: None,
            loaded: Vec::new(),
            failure: None,
            is_server_away: false,
        }
    }

    /// Returns the verdict, and keeps the evidence. `interruption` is the reason why the stream is
    /// incomplete, if it is.
    pub fn run(mut self, interruption: Option<TurnError>) -> Result<VerifiedResponse, TurnError> {
        let proxy = self.proxy;
        let bytes = &self.stream.bytes;
        if let Some(folder) = proxy.args.evidence.as_ref().filter(|_| !bytes.is_empty()) {
            match Record::create(folder, &proxy.model, self.number, self.prepared, bytes) {
                Ok(record) => self.record = Some(record),
                Err(error) => return Err(interruption.unwrap_or(error.into())),
            }
        }
        let outcome = interruption.map_or_else(|| self.verify(), Err);
        let Some(record) = self.record else {
            return outcome;
        };
        let reason = |text: &str| proxy.upstream.without_key(text);
        let written = record.finish(match &outcome {
            Ok(verified) => json!({ "outcome": "verified", "verdict": verified }),
            Err(TurnError::Rejected(text)) => {
                json!({ "outcome": "rejected", "reason": reason(text) })
            }
            Err(TurnError::Failed(error)) => {
                json!({ "outcome": "failed", "reason": reason(&error.to_string()) })
            }
        });
        let verified = outcome?;
        written?;
        Ok(verified)
    }

    fn options(&self) -> ResponseOptions {
        let model = &self.proxy.model;
        let allowed = [&self.proxy.args.allow, PREVENTED_WARNINGS].concat();
        let mut options = ResponseOptions::default();
        options.raw = true;
        options.compressed = self.proxy.args.compressed;
        options.key = self.proxy.args.model_key;
        options.api = (self.prepared.request.kind == Kind::Chat).then_some(Api::Chat);
        options.sent_at = Some(self.prepared.sent_at);
        options.warnings = WarningPolicy::strict(&allowed);
        options.weights_checked = model.weights_checked;
        options.source_checked = model.source_checked;
        options
    }

    fn verify(&mut self) -> Result<VerifiedResponse, TurnError> {
        let proxy = self.proxy;
        let model = &proxy.model;
        // Otherwise a server could pose as an older one, and choose the level for each request.
        if self.stream.names_level && model.offer.level.is_none() {
            let text = "the server's release has changed: restart the proxy";
            return Err(ClientError::upstream("server_changed", text).into());
        }
        let (request, response) = (&self.prepared.body, &self.stream.bytes);
        let exchange = Exchange::read(request, response, model.id, self.options());
        let exchange = exchange.map_err(|error| self.judge(error))?;
        let limit = TimeLimit::WithoutProgress(proxy.args.idle_timeout());
        let mut checkpoints = Vec::new();
        let outcome = exchange.verify_with(&model.evidence(), &mut checkpoints, limit, self);
        checkpoints.retain(|checkpoint| !self.loaded.contains(checkpoint.id()));
        // The proofs of several choices can continue each other in any order.
        let is_chain = outcome.is_ok() && self.prepared.choice_count() == 1;
        let save = |checkpoint: &Checkpoint| {
            if let Some(record) = self.record.as_ref().filter(|_| is_chain) {
                record.save_origin(checkpoint.id())?;
            }
            proxy.checkpoints.save(checkpoint)
        };
        if let Err(error) = checkpoints.iter().try_for_each(save) {
            proxy.notice(format!(
                "cannot store a checkpoint, so each step needs all earlier proofs: {}",
                error.kind()
            ));
        }
        let mut verified = outcome.map_err(|error| self.judge(error))?;
        let has_time = verified.warning_codes.contains(&WarningCode::SERVER_TIME);
        if has_time && !proxy.args.allows(WarningCode::SERVER_TIME) {
            self.check_date()?;
        }
        let warnings = verified.warning_codes.into_iter().zip(verified.warnings);
        (verified.warning_codes, verified.warnings) = warnings
            .filter(|(code, _)| proxy.args.allows(*code))
            .unzip();
        Ok(verified)
    }

    /// Requires that the prompt has no more of the time than the date on which it was sent.
    fn check_date(&self) -> Result<(), ClientError> {
        let ids_at = |unix_s| -> Result<Vec<Vec<u32>>, ClientError> {
            let prompts = self.proxy.model.encode(&self.prepared.request, unix_s)?;
            Ok(prompts.into_iter().map(|prompt| prompt.ids).collect())
        };
        let midnight = self.prepared.sent_at / DAY_S * DAY_S;
        let expected = ids_at(midnight)?;
        if ids_at(midnight + DAY_S - 1)? != expected {
            let problem = "the chat template puts the time of day into the prompt, and the server \
                           chooses it";
            return Err(unverifiable(WarningCode::SERVER_TIME, problem));
        }
        if ids_at(self.stream.created)? != expected {
            let text = "the server put another date into the prompt than the proxy's, as it may \
                        around midnight UTC: try again";
            return Err(ClientError::upstream("server_time", text).retryable());
        }
        Ok(())
    }

    fn judge(&mut self, error: ResponseError) -> TurnError {
        let failure = match error {
            ResponseError::Rejected(mismatch @ Mismatch::Time(_)) => {
                let text = "the server's time differs from the proxy's: check both clocks";
                ClientError::upstream("server_time", text).with_detail(mismatch)
            }
            ResponseError::Rejected(Mismatch::Warnings(refused)) => {
                return judge_warnings(&refused);
            }
            ResponseError::Rejected(mismatch) => return TurnError::Rejected(mismatch.to_string()),
            ResponseError::Unusable(reason) => {
                let text = "the server's response cannot be verified";
                ClientError::upstream("unverifiable", text).with_detail(reason)
            }
            error => (self.failure.take()).unwrap_or_else(|| proof_unavailable(error)),
        };
        failure.into()
    }

    fn fetch(&mut self, download: &Download, time_left: Duration) -> Result<Vec<u8>, ClientError> {
        let proxy = self.proxy;
        self.failure = None;
        self.is_server_away = false;
        let bytes = Handle::current().block_on(async {
            tokio::select! {
                biased;
                () = self.waiter.closed() => Err(ClientError::upstream("cancelled", "its proof is no longer needed")),
                () = tokio::time::sleep(time_left) => Err(ClientError::timeout(proxy.args.timeout)),
                bytes = proxy.upstream.download(download) => bytes.map_err(|error| {
                    self.is_server_away = error.may_retry && is_away_status(error.status.as_u16());
                    proof_unavailable(error)
                }),
            }
        })?;
        if !download.name.ends_with(".obk") {
            self.show_state(&serde_json::from_slice(&bytes).unwrap_or_default());
        } else if let Some(record) = &mut self.record {
            record.add_proof(&bytes)?;
        }
        Ok(bytes)
    }

    fn show_state(&self, state: &Value) {
        let text = match (state["state"].as_str(), state["percent"].as_f64()) {
            (Some("queued"), _) => "its proof is queued".to_owned(),
            (Some("proving"), Some(percent)) => format!("proving, {}%", (percent as u8).min(100)),
            _ => return,
        };
        self.proxy.progress(self.number, &text);
    }
}

fn proof_unavailable(detail: impl Display) -> ClientError {
    ClientError::upstream("proof_unavailable", "cannot get the proof")
        .with_detail(detail)
        .retryable()
}

fn judge_warnings(refused: &RefusedWarnings) -> TurnError {
    let codes = refused.codes();
    match codes {
        // The server may cut an answer wherever it likes, so none that it has cut is passed on.
        [WarningCode::EARLY_CUTOFF] => {
            let text = "the answer reached the server's context length before its token limit: \
                        shorten the conversation, or start the proxy with --allow early_cutoff";
            ClientError::refusal("context_length_exceeded", text).into()
        }
        [first, ..] if codes.iter().all(|code| BLAMELESS_WARNINGS.contains(code)) => {
            let problem = format!("the response has the warning `{first}`");
            unverifiable(*first, &problem).with_detail(refused).into()
        }
        _ => TurnError::Rejected(refused.to_string()),
    }
}

impl Downloader for Verification<'_> {
    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    fn download(
        &mut self,
        download: &Download,
        time_left: Duration,
    ) -> Result<Vec<u8>, ResponseError> {
        self.fetch(download, time_left)
            .map_err(|error| ResponseError::Unavailable(self.failure.insert(error).to_string()))
    }

    fn is_server_away(&self) -> bool {
        self.is_server_away
    }

    fn stored_checkpoint(&mut self, id: &Digest) -> Option<Checkpoint> {
        let checkpoint = self.proxy.checkpoints.get(id)?;
        if let Some(record) = &mut self.record {
            // Otherwise the proofs are downloaded again, so that the evidence gets them.
            record.add_earlier_proofs(id)?;
        }
        self.loaded.push(*id);
        Some(checkpoint)
    }
}
