//! Downloads one file from the Hugging Face hub in bounded byte ranges, resuming whenever the
//! connection breaks.
//!
//! Bytes are appended to a partial file, which the next attempt or the next run resumes. The
//! partial file is moved to its destination only when its length and, if the hub states one, its
//! SHA-256 are correct.

use super::error::{FetchError, io_error_at, write_error};
use super::failure::RequestFailure;
use super::files::{FileDigest, digest};
use super::hub::{FileMetadata, Hub, MAX_ATTEMPTS};
use super::repository::is_weights;
use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::ops::Range;
use std::path::Path;
use ureq::http::header;

/// Identifies a file to download.
pub struct DownloadRequest<'a> {
    /// Repository, as `org/name`.
    pub model: &'a str,
    /// Commit id.
    pub commit: &'a str,
    /// Path of the file in the repository.
    pub name: &'a str,
    /// Size and digest according to the hub.
    pub published: FileMetadata,
}

/// Downloads the bytes that the file at `partial_path` lacks, verifies the file and moves it to
/// `dest`. Calls `on_progress` with the length of the partial file after each step.
///
/// # Errors
/// [`FetchError::Interrupted`] leaves the partial file for the next run. A corrupt partial file is
/// removed.
pub fn download(
    hub: &Hub,
    request: &DownloadRequest<'_>,
    partial_path: &Path,
    dest: &Path,
    on_progress: &mut dyn FnMut(u64),
) -> Result<FileDigest, FetchError> {
    let mut published = request.published.clone();
    let mut failures = 0;
    let mut restarts = 0;
    while !is_complete(partial_path, published.size)? {
        let before = partial_length(partial_path)?;
        let last_failure =
            match try_download(hub, request, &mut published, partial_path, on_progress) {
                Ok(()) => break,
                Err(RequestFailure::Permanent(error)) => return Err(error),
                Err(RequestFailure::Transient(last_failure)) => last_failure,
            };
        // The end of a range is handled like a broken connection: after progress, the next request
        // follows without a pause.
        let after = partial_length(partial_path)?;
        failures = if after > before { 0 } else { failures + 1 };
        // A server that serves only the first range would otherwise cause progress for ever.
        restarts += u32::from(after < before);
        if restarts >= MAX_ATTEMPTS || !hub.wait_before_retry(failures, &last_failure) {
            let file = request.name.to_owned();
            return Err(FetchError::Interrupted {
                file,
                done: after,
                total: published.size,
                reason: last_failure.reason,
            });
        }
    }
    verify_and_move(request.name, &published, partial_path, dest)
}

/// Verifies the digest of a fully downloaded partial file and moves it to `dest`.
///
/// # Errors
/// Returns [`FetchError::Checksum`] on a mismatch, and removes the partial file.
pub(crate) fn verify_and_move(
    name: &str,
    published: &FileMetadata,
    partial_path: &Path,
    dest: &Path,
) -> Result<FileDigest, FetchError> {
    let digest = digest(partial_path, name)?;
    if let Some(expected) = published
        .sha256
        .as_ref()
        .filter(|expected| **expected != digest.sha256)
    {
        std::fs::remove_file(partial_path).map_err(io_error_at(partial_path))?;
        return Err(FetchError::Checksum {
            file: name.to_owned(),
            expected: expected.clone(),
            found: digest.sha256,
        });
    }
    // Sync before renaming, so that a power failure cannot leave the final name without its
    // contents.
    File::open(partial_path)
        .and_then(|file| file.sync_all())
        .map_err(io_error_at(partial_path))?;
    obelysk_files::rename(partial_path, dest).map_err(io_error_at(dest))?;
    Ok(digest)
}

/// Returns the current length of a partial file, or 0 if it does not exist.
pub(crate) fn partial_length(partial_path: &Path) -> Result<u64, FetchError> {
    match std::fs::metadata(partial_path) {
        Ok(meta) => Ok(meta.len()),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(0),
        Err(e) => Err(io_error_at(partial_path)(e)),
    }
}

fn is_complete(partial_path: &Path, size: Option<u64>) -> Result<bool, FetchError> {
    Ok(partial_path.is_file() && size == Some(partial_length(partial_path)?))
}

/// Returns the range to request of a file whose first `start` bytes are present, or `None` for a
/// plain request. Weights always get a range, because the file list may omit their size.
fn next_range(hub: &Hub, name: &str, start: u64, size: Option<u64>) -> Option<Range<u64>> {
    let is_large = is_weights(name) || size.is_some_and(|size| size > hub.max_range_bytes);
    let range = hub.limit_range(&(start..size.unwrap_or(u64::MAX)));
    ((is_large || start > 0) && !range.is_empty()).then_some(range)
}

/// Makes one request for the next missing bytes and appends them. Succeeds only if that completes
/// the file. Fills in the size and digest of `published` if only the response states them.
fn try_download(
    hub: &Hub,
    request: &DownloadRequest<'_>,
    published: &mut FileMetadata,
    partial_path: &Path,
    on_progress: &mut dyn FnMut(u64),
) -> Result<(), RequestFailure> {
    let downloaded = partial_length(partial_path).map_err(RequestFailure::Permanent)?;
    let mut start = if published.size.is_some_and(|size| downloaded > size) {
        0
    } else {
        downloaded
    };
    let requested = next_range(hub, request.name, start, published.size);
    let (response, sha256) = hub.open(
        request.model,
        request.commit,
        request.name,
        requested.as_ref(),
    )?;
    published.sha256 = published.sha256.take().or(sha256);
    let range = response
        .headers()
        .get(header::CONTENT_RANGE)
        .and_then(|v| v.to_str().ok())
        .and_then(parse_content_range);
    let total = match (response.status().as_u16(), range) {
        (206, Some((first, total))) if first == start => total,
        // The server ignores ranges and sends the whole file again.
        (200, _) => {
            start = 0;
            response.body().content_length()
        }
        (status, _) => {
            open_truncated(partial_path, 0)?;
            return Err(RequestFailure::connection(format!(
                "HTTP {status} in response to a request starting at byte {start}"
            )));
        }
    };
    if let Some((actual, listed)) = total
        .zip(published.size)
        .filter(|(actual, listed)| actual != listed)
    {
        let reason = format!(
            "{} has {actual} bytes, but the file list says {listed}",
            request.name
        );
        return Err(RequestFailure::Permanent(FetchError::Hub {
            model: request.model.to_owned(),
            reason,
        }));
    }
    published.size = published.size.or(total);
    append(
        response.into_body().into_reader(),
        open_truncated(partial_path, start)?,
        partial_path,
        start,
        published.size,
        on_progress,
    )?;
    // Without a size, a full range cannot be told from a complete file.
    let length = partial_length(partial_path).map_err(RequestFailure::Permanent)?;
    if published.size.is_none() && requested.is_some_and(|range| range.end == length) {
        return Err(RequestFailure::Permanent(FetchError::Hub {
            model: request.model.to_owned(),
            reason: format!("the size of {} is not stated", request.name),
        }));
    }
    Ok(())
}

/// Truncates the partial file to `bytes` bytes and opens it for appending.
fn open_truncated(partial_path: &Path, bytes: u64) -> Result<File, RequestFailure> {
    let file = OpenOptions::new()
        .create(true)
        .append(true)
        .open(partial_path);
    file.and_then(|file| file.set_len(bytes).map(|()| file))
        .map_err(|e| RequestFailure::Permanent(io_error_at(partial_path)(e)))
}

/// Parses `bytes FIRST-LAST/LENGTH` and returns the first byte and, if stated, the total length.
pub(crate) fn parse_content_range(text: &str) -> Option<(u64, Option<u64>)> {
    let (bytes, total) = text.strip_prefix("bytes ")?.split_once('/')?;
    let first = bytes.split_once('-')?.0.parse().ok()?;
    Some((first, total.parse().ok()))
}

/// Appends `body` to the partial file, which already has `start` bytes. Fails if the final length
/// differs from `size`.
fn append(
    mut body: impl Read,
    mut file: File,
    partial_path: &Path,
    start: u64,
    size: Option<u64>,
    on_progress: &mut dyn FnMut(u64),
) -> Result<(), RequestFailure> {
    let mut downloaded_bytes = start;
    let mut buffer = vec![0u8; 1 << 18];
    loop {
        on_progress(downloaded_bytes);
        let n = match body.read(&mut buffer) {
            Ok(0) => break,
            Ok(n) => n,
            Err(e) => return Err(RequestFailure::connection(e)),
        };
        downloaded_bytes += n as u64;
        if size.is_some_and(|size| downloaded_bytes > size) {
            open_truncated(partial_path, 0)?;
            return Err(RequestFailure::connection(
                "the server sent more bytes than announced",
            ));
        }
        file.write_all(&buffer[..n]).map_err(|e| {
            RequestFailure::Permanent(write_error(
                partial_path,
                size.unwrap_or(downloaded_bytes) - start,
                e,
            ))
        })?;
    }
    match size {
        Some(size) if downloaded_bytes < size => {
            Err(RequestFailure::connection("the connection was closed"))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn content_ranges_are_parsed() {
        assert_eq!(parse_content_range("bytes 5-9/10"), Some((5, Some(10))));
        assert_eq!(parse_content_range("bytes 5-9/*"), Some((5, None)));
        for bad in ["bytes */10", "5-9/10", "bytes 5/10", ""] {
            assert_eq!(parse_content_range(bad), None, "{bad}");
        }
    }

    #[test]
    fn full_disk_during_download_reports_needed_bytes() {
        // Every write to this device fails with a disk-full error.
        let device = Path::new("/dev/full");
        let Ok(file) = OpenOptions::new().write(true).open(device) else {
            return eprintln!("skipped: no /dev/full here");
        };
        let failure = append(
            &[1u8; 1000][..],
            file,
            device,
            0,
            Some(u64::MAX / 2),
            &mut |_| (),
        )
        .unwrap_err();
        let RequestFailure::Permanent(FetchError::DiskFull { needed, free, .. }) = failure else {
            panic!("{failure:?}")
        };
        assert!(needed > u64::MAX / 2 && free < needed);
    }
}
