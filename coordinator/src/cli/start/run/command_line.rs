//! Builds the command lines of a run's steps, and formats them with shell quoting and without
//! secrets.

use crate::cli::common::shell::quote;
use std::ffi::{OsStr, OsString};
use url::{Position, Url};

/// The kinds of store whose name is followed by a URL or a host.
const STORE_KINDS: [&str; 3] = ["arweave:", "ipfs:", "irys:"];

/// Collects the arguments of a command line.
pub(crate) fn to_args(parts: &[&dyn AsRef<OsStr>]) -> Vec<OsString> {
    parts.iter().map(|part| part.as_ref().to_owned()).collect()
}

/// Reduces a URL to its scheme and host, because the other parts may contain secrets. Nothing is
/// shown of a malformed URL, whose host cannot be told from its password.
pub(crate) fn redact_url(text: &str) -> String {
    let with_kind = |kind| Some((kind, text.strip_prefix(kind)?));
    let (kind, text) = STORE_KINDS
        .into_iter()
        .find_map(with_kind)
        .unwrap_or(("", text));
    // A host without a scheme is shown without one.
    let (url, start) = match Url::parse(text) {
        Ok(url) if url.has_host() => (Ok(url), Position::BeforeScheme),
        _ if text.contains("://") => return format!("{kind}…"),
        _ => (
            Url::parse(&format!("https://{text}")),
            Position::BeforeUsername,
        ),
    };
    let Ok(url) = url else {
        return format!("{kind}…");
    };
    let scheme = &url[start..Position::BeforeUsername];
    let host = &url[Position::BeforeHost..Position::AfterPort];
    let has_more = !matches!(&url[Position::BeforePath..], "" | "/");
    format!("{kind}{scheme}{host}{}", if has_more { "/…" } else { "" })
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
    fn malformed_urls_show_no_secret() {
        for (text, expected) in [
            ("https://me:wo/rd@node.example", "…"),
            ("node.example/word?next=https://other.example", "…"),
            ("me:word@node.example/word", "node.example/…"),
            ("localhost:5050/word", "localhost:5050/…"),
        ] {
            assert_eq!(redact_url(text), expected, "{text}");
        }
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
