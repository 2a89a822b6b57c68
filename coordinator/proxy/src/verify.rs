//! Verifies one exchange strictly, and decides whether a failure shows that the server cheated.

use crate::error::{ClientError, TurnError};
use crate::evidence::Record;
use crate::exchange::RawExchange;
use crate::prepare::{PREVENTED_WARNINGS, Prepared, unverifiable};
use crate::proxy::Proxy;
use crate::stream::ReceivedStream;
use crate::upstream::statement_in;
use crate::verdict::Verdict;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::Checkpoint;
use obelysk_response::receipt::{
    ProofStatement, ReceiptError, StreamSignature, VerifiedReceipt, verify_receipt,
};
use obelysk_response::reply::Api;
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
    exchange: &'a RawExchange<'a>,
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
        exchange: &'a RawExchange<'a>,
        waiter: oneshot::Sender<()>,
    ) -> Self {
        Self {
            proxy,
            number,
            exchange,
            waiter,
            started: Instant::now(),
            record: None,
            loaded: Vec::new(),
            failure: None,
            is_server_away: false,
        }
    }

    /// Returns the verdict on a turn whose client waits, and keeps the evidence. `interruption` is the
    /// reason why the stream is incomplete, if it is.
    pub fn run_turn(
        mut self,
        prepared: &Prepared,
        stream: &ReceivedStream,
        interruption: Option<TurnError>,
    ) -> Result<Verdict, TurnError> {
        // A sample has its signed turns in its receipts, and needs a record only for proofs.
        if self.proxy.args.evidence.is_some()
            && let Err(error) = self.open_record()
        {
            return Err(interruption.unwrap_or(error.into()));
        }
        let outcome = interruption.map_or_else(|| self.check_turn(prepared, stream), Err);
        self.close_record(outcome)
    }

    /// Returns the verdict of the proofs on a turn that its receipt has released.
    pub fn run_demand(mut self) -> Result<Verdict, TurnError> {
        // The receipt was valid when the turn was stored, so the server is not to blame if it fails.
        self.read_receipt().map_err(|error| {
            ClientError::internal(format!("a stored demand has changed: {error}"))
        })?;
        let outcome = self.check_proofs().map(|verified| self.proved(verified));
        if let Some(record) =
            (self.record).take_if(|_| matches!(outcome, Err(TurnError::Failed(_))))
        {
            record.discard();
        }
        self.close_record(outcome)
    }

    fn open_record(&mut self) -> Result<(), ClientError> {
        let is_needed = self.record.is_none() && !self.exchange.response.is_empty();
        if let Some(folder) = self.proxy.evidence.as_ref().filter(|_| is_needed) {
            let key = self.options().log_key.or(self.proxy.model.offer.log_key);
            self.record = Some(Record::create(folder, self.number, self.exchange, key)?);
        }
        Ok(())
    }

    fn close_record(self, outcome: Result<Verdict, TurnError>) -> Result<Verdict, TurnError> {
        let Some(record) = self.record else {
            return outcome;
        };
        let reason = |text: &str| self.proxy.upstream.without_key(text);
        let written = record.finish(&match &outcome {
            Ok(verdict) => verdict.to_json(),
            Err(TurnError::Rejected(text)) => {
                json!({ "outcome": "rejected", "reason": reason(text) })
            }
            Err(TurnError::Failed(error)) => {
                json!({ "outcome": "failed", "reason": reason(&error.to_string()) })
            }
        });
        let verdict = outcome?;
        written?;
        Ok(verdict)
    }

    fn options(&self) -> ResponseOptions {
        let model = &self.proxy.model;
        let allowed = [&self.proxy.args.allow, PREVENTED_WARNINGS].concat();
        let mut options = ResponseOptions::default();
        options.raw = true;
        options.compressed = self.proxy.args.compressed;
        options.key = self.proxy.args.model_key;
        options.tolerance = self.proxy.args.tolerance.unwrap_or_default();
        let sample_key = self.proxy.sample.as_ref().map(|sample| sample.log_key);
        options.log_key = self.proxy.args.log_key.or(sample_key);
        options.api = Some(self.exchange.api).filter(|&api| api == Api::Chat);
        options.sent_at = Some(self.exchange.sent_at);
        options.warnings = WarningPolicy::strict(&allowed);
        options.weights_checked = model.weights_checked;
        options.source_checked = model.source_checked;
        options
    }

    fn check_turn(
        &mut self,
        prepared: &Prepared,
        stream: &ReceivedStream,
    ) -> Result<Verdict, TurnError> {
        let proxy = self.proxy;
        // Otherwise a server could pose as an older one, and choose the level for each request.
        if stream.names_level && proxy.model.offer.level.is_none() {
            let text = "the server's release has changed: restart the proxy";
            return Err(ClientError::upstream("server_changed", text).into());
        }
        let needs_own_date = !proxy.args.allows(WarningCode::SERVER_TIME);
        if proxy.sample.is_some()
            && let Some(verdict) = self.check_receipt(prepared, stream)?
        {
            if needs_own_date && proxy.model.reads_clock() && stream.created != prepared.sent_at {
                self.check_date(prepared, stream)?;
            }
            return Ok(verdict);
        }
        let verified = self.check_proofs()?;
        if needs_own_date && verified.warning_codes.contains(&WarningCode::SERVER_TIME) {
            self.check_date(prepared, stream)?;
        }
        Ok(self.proved(verified))
    }

    fn read_receipt(&self) -> Result<VerifiedReceipt, ResponseError> {
        let RawExchange {
            request, response, ..
        } = *self.exchange;
        let model = self.proxy.model.id.into();
        verify_receipt(request, response, Some(&model), &self.options())
    }

    /// Returns the verdict of the receipt, or `None` if it is valid but only a proof can tell whether the
    /// server has obeyed the request.
    fn check_receipt(
        &mut self,
        prepared: &Prepared,
        stream: &ReceivedStream,
    ) -> Result<Option<Verdict>, TurnError> {
        let proxy = self.proxy;
        let receipt = match self.read_receipt() {
            Ok(receipt) => receipt,
            Err(ResponseError::Rejected(Mismatch::Warnings(refused))) => {
                let codes = refused.allowance();
                proxy.notice(format!(
                    "a turn whose receipt has the warning `{codes}` waits for its proof"
                ));
                return Ok(None);
            }
            Err(error) => return Err(self.judge(error)),
        };
        if !self.is_signed_as_offered() {
            let text = "a turn whose stream lacks the server's signature waits for its proof";
            proxy.notice(text.to_owned());
            return Ok(None);
        }
        // No rerun convicts such a stream by default, so a server must not name one for just its false answers.
        if stream.names_engine && !proxy.model.offer.has_upstream {
            let text = "a turn from an engine that the server did not announce waits for its proof";
            proxy.notice(text.to_owned());
            return Ok(None);
        }
        // With `--allow unfinished_stream`, a receipt may cover less than the request.
        let reasons = receipt
            .choices
            .iter()
            .map(|it| it.message.finish_reason.as_deref());
        let reasons: Vec<&str> = reasons.flatten().collect();
        let may_be_cut_early =
            reasons.contains(&"length") && !proxy.args.allows(WarningCode::EARLY_CUTOFF);
        // The proof of a drawn turn checks this count, so a server that overstates it gives a false answer.
        let completion_tokens = stream.completion_tokens;
        let most = prepared.choice_count() * prepared.max_tokens;
        // The count is that of all choices, so only the largest shows that none was cut early.
        let least = if may_be_cut_early { most } else { 0 };
        let is_plain =
            reasons.len() == prepared.choice_count() && (least..=most).contains(&completion_tokens);
        Ok(is_plain.then_some(Verdict::Signed {
            receipt,
            completion_tokens,
        }))
    }

    /// A server could otherwise leave out the signature of just its false answers, so that no file convicts it.
    fn is_signed_as_offered(&self) -> bool {
        let RawExchange {
            request, response, ..
        } = *self.exchange;
        let is_valid =
            |key| StreamSignature::check(request, response, &key) == StreamSignature::Valid;
        !self.proxy.model.offer.signs_streams || self.options().log_key.is_some_and(is_valid)
    }

    fn check_proofs(&mut self) -> Result<VerifiedResponse, TurnError> {
        self.open_record()?;
        let proxy = self.proxy;
        let model = &proxy.model;
        let RawExchange {
            request, response, ..
        } = *self.exchange;
        let exchange = Exchange::read(request, response, model.id, self.options());
        let exchange = exchange.map_err(|error| self.judge(error))?;
        let limit = TimeLimit::WithoutProgress(proxy.args.idle_timeout());
        let mut checkpoints = Vec::new();
        let outcome = exchange.verify_with(&model.evidence(), &mut checkpoints, limit, self);
        checkpoints.retain(|checkpoint| !self.loaded.contains(checkpoint.id()));
        // The proofs of several choices can continue each other in any order.
        let is_chain = outcome.as_ref().is_ok_and(|it| it.choices.len() == 1);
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
        outcome.map_err(|error| self.judge(error))
    }

    /// Leaves out the warnings about choices that the proxy has taken from the server.
    fn proved(&self, mut verified: VerifiedResponse) -> Verdict {
        let warnings = verified.warning_codes.into_iter().zip(verified.warnings);
        (verified.warning_codes, verified.warnings) = warnings
            .filter(|(code, _)| self.proxy.args.allows(*code))
            .unzip();
        Verdict::Proved(verified)
    }

    /// Requires that the prompt has no more of the time than the date on which it was sent.
    fn check_date(&self, prepared: &Prepared, stream: &ReceivedStream) -> Result<(), ClientError> {
        let ids_at = |unix_s| -> Result<Vec<Vec<u32>>, ClientError> {
            let prompts = self.proxy.model.encode(&prepared.request, unix_s)?;
            Ok(prompts.into_iter().map(|prompt| prompt.ids).collect())
        };
        let midnight = prepared.sent_at / DAY_S * DAY_S;
        let expected = ids_at(midnight)?;
        if ids_at(midnight + DAY_S - 1)? != expected {
            let problem = "the chat template puts the time of day into the prompt, and the server \
                           chooses it";
            return Err(unverifiable(WarningCode::SERVER_TIME, problem));
        }
        if ids_at(stream.created)? != expected {
            let text = "the server put another date into the prompt than the proxy's, as it may \
                        around midnight UTC: try again";
            return Err(ClientError::upstream("server_time", text).retryable());
        }
        Ok(())
    }

    fn judge(&mut self, error: ResponseError) -> TurnError {
        let failure = match error {
            ResponseError::Rejected(
                mismatch @ (Mismatch::Time(_) | Mismatch::Receipt(ReceiptError::Time)),
            ) => {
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
            // A server forgets a demand when it restarts, so the other states are worth a new one.
            ResponseError::NotProved { ref state, .. } if state == "failed" => {
                proof_refused(&error)
            }
            error => (self.failure.take()).unwrap_or_else(|| proof_unavailable(error)),
        };
        failure.into()
    }

    fn fetch(&mut self, download: &Download, time_left: Duration) -> Result<Vec<u8>, ClientError> {
        let proxy = self.proxy;
        self.failure = None;
        self.is_server_away = false;
        let mut refusal = None;
        let bytes = Handle::current().block_on(async {
            tokio::select! {
                biased;
                () = self.waiter.closed() => Err(ClientError::upstream("cancelled", "its proof is no longer needed")),
                () = tokio::time::sleep(time_left) => Err(ClientError::timeout(proxy.args.timeout)),
                bytes = proxy.upstream.download(download) => bytes.map_err(|mut error| {
                    refusal = error.statement.take();
                    self.is_server_away = error.may_retry && is_away_status(error.status.as_u16());
                    match error.status.is_client_error() && !error.may_retry {
                        true => proof_refused(error),
                        false => proof_unavailable(error),
                    }
                }),
            }
        });
        self.keep_statement(refusal.as_deref(), download)?;
        let bytes = bytes?;
        if !download.name.ends_with(".obk") {
            let state = serde_json::from_slice(&bytes).unwrap_or_default();
            self.show_state(&state);
            self.keep_statement(statement_in(&state).as_ref(), download)?;
        } else if let Some(record) = &mut self.record {
            record.add_proof(&bytes)?;
        }
        Ok(bytes)
    }

    fn keep_statement(
        &self,
        statement: Option<&ProofStatement>,
        download: &Download,
    ) -> Result<(), ClientError> {
        // Each statement becomes a file, so the server must not choose their number.
        let statement = statement.filter(|it| download.path.contains(it.proof_id()));
        (self.record.as_ref().zip(statement))
            .map_or(Ok(()), |(record, it)| record.add_statement(it))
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

fn proof_refused(detail: impl Display) -> ClientError {
    let mut error = proof_unavailable(detail);
    error.is_proof_refused = true;
    error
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
