//! Repeats verifying and downloading until there is a verdict, for callers in Rust. They supply the
//! connection and the clock.

use super::evidence::Collector;
use super::{Download, Evidence, Exchange, Progress, ResponseError, VerifiedResponse};
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::Checkpoint;
use obelysk_protocol::verifier::registered::Registered;
use std::collections::BTreeMap;
use std::time::Duration;

/// The time after which progress no longer counts, because a server can report it for ever.
const MAX_EXTENDED_TIME: Duration = Duration::from_secs(24 * 3600);
/// The pause before a download is repeated for a server that is away.
const RETRY_DELAY_S: u64 = 1;

/// Returns whether a server, or the gateway in front of it, responds with this status while it restarts.
#[must_use]
pub const fn is_away_status(status: u16) -> bool {
    matches!(status, 502..=504)
}

/// The source of the files that a verifier lacks.
pub trait Downloader {
    /// Returns the time since any fixed moment.
    fn now(&self) -> Duration;

    /// Makes a request after its delay, and returns the body.
    ///
    /// # Errors
    /// The request fails, or exceeds its own limits or `time_left`.
    fn download(
        &mut self,
        download: &Download,
        time_left: Duration,
    ) -> Result<Vec<u8>, ResponseError>;

    /// Returns whether the last download failed as it does while a server restarts. It is then
    /// repeated, because the server proves its logged answers once it is back.
    fn is_server_away(&self) -> bool {
        false
    }

    /// Returns the checkpoint with this id, if the caller has stored it after verifying its proof.
    fn stored_checkpoint(&mut self, _id: &Digest) -> Option<Checkpoint> {
        None
    }
}

/// The limit on the time for proving and downloading.
#[derive(Clone, Copy, Debug)]
pub enum TimeLimit {
    /// Nothing extends it.
    Total(Duration),
    /// It starts again whenever the server reports progress or an earlier proof has been verified.
    WithoutProgress(Duration),
}

impl Exchange {
    /// Calls [`Self::verify_from`] until it has a verdict, and downloads what `given` lacks.
    ///
    /// # Errors
    /// As [`Self::verify_from`], or a download fails.
    pub fn verify_with(
        &self,
        given: &Evidence<'_>,
        checkpoints: &mut Vec<Checkpoint>,
        limit: TimeLimit,
        downloader: &mut dyn Downloader,
    ) -> Result<VerifiedResponse, ResponseError> {
        let mut deadline = Deadline::new(limit, downloader.now());
        let mut downloaded = BTreeMap::new();
        loop {
            let mut evidence = Evidence::of_files(&downloaded);
            evidence.files.extend(&given.files);
            evidence.proofs.clone_from(&given.proofs);
            let known = checkpoints.len();
            let outcome = self.verify_from(&evidence, checkpoints);
            // A proof can continue another checkpoint than the server has announced.
            if let Err(ResponseError::NeedsCheckpoint(id)) = &outcome
                && load_checkpoint(id, checkpoints, downloader)
            {
                continue;
            }
            let downloads = match outcome? {
                Progress::Verified(verified) => return Ok(verified),
                Progress::Downloads(downloads) => downloads,
            };
            if checkpoints.len() > known {
                deadline.extend(downloader.now());
            }
            for mut download in downloads {
                if let Some(name) = &download.discard {
                    downloaded.remove(name);
                }
                let replacement = download.checkpoint.as_deref().and_then(read_digest);
                if replacement.is_some_and(|id| load_checkpoint(&id, checkpoints, downloader)) {
                    continue;
                }
                deadline.follow(&download, downloader.now());
                let bytes = loop {
                    let outcome =
                        downloader.download(&download, deadline.time_left(downloader.now()));
                    let has_time = deadline.time_left(downloader.now()).as_secs() > RETRY_DELAY_S;
                    if outcome.is_ok() || !has_time || !downloader.is_server_away() {
                        break outcome?;
                    }
                    download.delay_s = RETRY_DELAY_S;
                };
                downloaded.insert(download.name, bytes);
            }
        }
    }
}

/// Adds the [files](super::model_files) of a model that are missing, and returns its registration.
/// The caller must still authenticate the files that the manifest lists.
///
/// # Errors
/// A download fails, or the registration or the manifest is not this model's.
pub fn download_model(
    model_id: Digest,
    files: &mut BTreeMap<String, Vec<u8>>,
    downloader: &mut dyn Downloader,
) -> Result<Registered, ResponseError> {
    loop {
        let evidence = Evidence::of_files(files);
        let mut collector = Collector::new(model_id, super::DEFAULT_MAX_BYTES, &evidence);
        if let Some(registered) = collector.model()? {
            return Ok(registered);
        }
        for download in collector.into_downloads() {
            let bytes = downloader.download(&download, Duration::MAX)?;
            files.insert(download.name, bytes);
        }
    }
}

fn read_digest(digits: &str) -> Option<Digest> {
    hex::decode(digits).ok()?.try_into().ok()
}

/// Adds a stored checkpoint to those in use. Returns whether there is one.
fn load_checkpoint(
    id: &Digest,
    checkpoints: &mut Vec<Checkpoint>,
    downloader: &mut dyn Downloader,
) -> bool {
    let stored = downloader.stored_checkpoint(id);
    let Some(checkpoint) = stored.filter(|checkpoint| checkpoint.id() == id) else {
        return false;
    };
    checkpoints.push(checkpoint);
    true
}

/// The time that is left for proving and downloading.
struct Deadline {
    limit: TimeLimit,
    started: Duration,
    last_progress: Duration,
    /// The server's highest count so far, for each download's name.
    progress: BTreeMap<String, u64>,
}

impl Deadline {
    const fn new(limit: TimeLimit, now: Duration) -> Self {
        Self {
            limit,
            started: now,
            last_progress: now,
            progress: BTreeMap::new(),
        }
    }

    fn extend(&mut self, now: Duration) {
        if now.saturating_sub(self.started) < MAX_EXTENDED_TIME {
            self.last_progress = now;
        }
    }

    fn follow(&mut self, download: &Download, now: Duration) {
        if download.progress > self.progress.get(&download.name).copied().unwrap_or(0) {
            self.progress
                .insert(download.name.clone(), download.progress);
            self.extend(now);
        }
    }

    fn time_left(&self, now: Duration) -> Duration {
        let (limit, since) = match self.limit {
            TimeLimit::Total(limit) => (limit, self.started),
            TimeLimit::WithoutProgress(limit) => (limit, self.last_progress),
        };
        limit.saturating_sub(now.saturating_sub(since))
    }
}
