//! Builds the command lines of a run's steps, and formats them with shell quoting and without
//! secrets.

use crate::cli::common::shell::quote;
use std::ffi::{OsStr, OsString};

/// Collects the arguments of a command line.
pub(crate) fn to_args(parts: &[&dyn AsRef<OsStr>]) -> Vec<OsString> {
    parts.iter().map(|part| part.as_ref().to_owned()).collect()
}

/// Reduces a URL to its scheme and host, because the other parts may contain secrets.
pub(crate) fn redact_url(url: &str) -> String {
    let (scheme, rest) = url.split_at(url.find("://").map_or(0, |index| index + "://".len()));
    let (authority, path) = rest.split_once(['/', '?', '#']).unwrap_or((rest, ""));
    let host = authority.rsplit('@').next().unwrap_or_default();
    format!("{scheme}{host}{}", if path.is_empty() { "" } else { "/…" })
}

/// Formats a command line for display and for the run's files, with URLs redacted.
pub(crate) fn format_command(line: &[OsString]) -> String {
    let mut formatted: Vec<String> = line.iter().map(quote).collect();
    for index in 1..line.len() {
        let arg = line[index].to_string_lossy();
        // Folder and bucket locations have no host and are not redacted.
        let scheme = arg
            .trim()
            .split(':')
            .next()
            .unwrap_or_default()
            .to_ascii_lowercase();
        let is_web_url = || !["dir", "s3"].contains(&scheme.as_str());
        if line[index - 1] == "--rpc"
            || line[index - 1] == "--paymaster"
            || line[index - 1] == "--store" && is_web_url()
        {
            formatted[index] = redact_url(&arg);
        }
    }
    formatted.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rpc_urls_are_redacted() {
        let line = |url: &str| {
            format_command(&[
                "submit".into(),
                "--rpc".into(),
                url.into(),
                "--register".into(),
            ])
        };
        assert_eq!(
            line("https://me:word@node.example:5050/v3/key?k=1"),
            "submit --rpc https://node.example:5050/… --register"
        );
        assert_eq!(
            line("http://127.0.0.1:5050"),
            "submit --rpc http://127.0.0.1:5050 --register"
        );
    }

    #[test]
    fn store_urls_are_redacted_only_where_they_may_contain_secrets() {
        let line = |url: &str| format_command(&["audit".into(), "--store".into(), url.into()]);
        assert_eq!(
            line("https://relay.example/word/"),
            "audit --store https://relay.example/…"
        );
        assert_eq!(
            line("ipfs:http://127.0.0.1:5001"),
            "audit --store ipfs:http://127.0.0.1:5001"
        );
        assert_eq!(
            line("arweave:upload.example/word"),
            "audit --store arweave:upload.example/…"
        );
        assert_eq!(
            line("s3://bucket/reports"),
            "audit --store s3://bucket/reports"
        );
        assert_eq!(line("dir:/my disk"), "audit --store 'dir:/my disk'");
    }
}
