//! Parses and validates the URLs of remote stores. A URL must not contain credentials, and must use
//! TLS unless its host is loopback.
//!
//! The parser is the HTTP client's, because `url` would drop `:443` and change the host's case, and with
//! them the store's name in stored manifests and the name of its token's variable.

use obelysk_net::address::is_loopback_host;
use ureq::http::Uri;

/// Environment variable with the bearer token. It is used only if the command names a single host.
pub(crate) const GENERIC_TOKEN_VARIABLE: &str = "OBELYSK_STORE_TOKEN";

/// The URL of a folder on a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoreUrl {
    /// The full URL, with a trailing slash.
    base: String,
    scheme: String,
    /// Host name, with the port if the URL has one.
    host: String,
    /// Whether the host is `localhost` or a loopback address.
    is_loopback: bool,
}

/// The reason why a text is not a store's URL. The messages never quote it, because it may contain
/// a secret.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UrlError {
    #[error("give a URL that begins with https://")]
    Scheme,
    #[error(
        "remove the `?` or `#` and everything after it: pass a key in an environment variable \
         instead"
    )]
    QueryOrFragment,
    #[error("this is not a valid server URL")]
    Malformed,
    #[error(
        "remove the user name and password from the URL: put a token into \
         {GENERIC_TOKEN_VARIABLE} instead"
    )]
    Credentials,
    #[error("plain HTTP is not encrypted, so it is allowed only on loopback: use https://")]
    Unencrypted,
}

impl StoreUrl {
    /// Parses `https://HOST/PATH/`. Plain `http://` is accepted only for loopback hosts.
    ///
    /// # Errors
    /// The URL is malformed, has a query, a fragment or credentials, or uses neither HTTPS nor HTTP
    /// on loopback.
    pub(crate) fn parse(text: &str) -> Result<Self, UrlError> {
        if !text.contains("://") {
            return Err(UrlError::Scheme);
        }
        // The parser would drop a fragment silently.
        if text.contains(['?', '#']) {
            return Err(UrlError::QueryOrFragment);
        }
        let uri: Uri = text.parse().map_err(|_| UrlError::Malformed)?;
        let scheme = uri
            .scheme_str()
            .ok_or(UrlError::Scheme)?
            .to_ascii_lowercase();
        let authority = uri.authority().ok_or(UrlError::Malformed)?;
        if authority.as_str().contains('@') {
            return Err(UrlError::Credentials);
        }
        let is_loopback = is_loopback_host(authority.as_str());
        match scheme.as_str() {
            "https" => {}
            "http" if is_loopback => {}
            "http" => return Err(UrlError::Unencrypted),
            _ => return Err(UrlError::Scheme),
        }
        let path = uri.path();
        let slash = if path.ends_with('/') { "" } else { "/" };
        Ok(Self {
            host: authority.as_str().to_ascii_lowercase(),
            base: format!("{scheme}://{authority}{path}{slash}"),
            scheme,
            is_loopback,
        })
    }

    /// Like [`Self::parse`], but assumes `https://` if the text has no scheme.
    pub(crate) fn parse_host(text: &str) -> Result<Self, UrlError> {
        let scheme = if text.contains("://") { "" } else { "https://" };
        Self::parse(&format!("{scheme}{}", text.trim()))
    }

    /// Returns whether the URL has a path after its host.
    pub(crate) fn has_path(&self) -> bool {
        self.base.len() > self.label().len() + 1
    }

    /// Returns the full URL, with a trailing slash.
    pub(crate) fn base(&self) -> &str {
        &self.base
    }

    /// Returns the host name, with the port if the URL has one.
    pub(crate) fn host(&self) -> &str {
        &self.host
    }

    /// Returns whether the host is `localhost` or a loopback address.
    pub(crate) const fn is_loopback(&self) -> bool {
        self.is_loopback
    }

    /// Returns only the scheme and host, for use in messages, because the path may be secret.
    pub(crate) fn label(&self) -> String {
        format!("{}://{}", self.scheme, self.host)
    }

    /// Returns the name of the environment variable that holds the token for this specific host.
    pub(crate) fn token_variable(&self) -> String {
        let to_variable_char = |c: char| {
            if c.is_ascii_alphanumeric() {
                c.to_ascii_uppercase()
            } else {
                '_'
            }
        };
        format!(
            "{GENERIC_TOKEN_VARIABLE}_{}",
            self.host.chars().map(to_variable_char).collect::<String>()
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_with_credentials_or_without_tls_are_rejected() {
        for (text, base, label) in [
            (
                "https://relay.example/a/b",
                "https://relay.example/a/b/",
                "https://relay.example",
            ),
            (
                "HTTPS://Relay.example:8443",
                "https://Relay.example:8443/",
                "https://relay.example:8443",
            ),
            (
                "http://127.0.0.1:9/x/",
                "http://127.0.0.1:9/x/",
                "http://127.0.0.1:9",
            ),
            (
                "https://a.example:443",
                "https://a.example:443/",
                "https://a.example:443",
            ),
            ("http://[::1]:9/", "http://[::1]:9/", "http://[::1]:9"),
        ] {
            let url = StoreUrl::parse(text).expect(text);
            assert_eq!((url.base(), url.label().as_str()), (base, label));
        }
        for (text, expected) in [
            ("https://me:word@relay.example/", "OBELYSK_STORE_TOKEN"),
            ("https://relay.example/?key=word", "variable"),
            ("http://relay.example/", "not encrypted"),
            ("http://127.0.0.1.example/", "not encrypted"),
            ("ftp://relay.example/", "https://"),
            ("https:///word", "not a valid server URL"),
            ("relay.example/word", "https://"),
        ] {
            let error = StoreUrl::parse(text).expect_err(text).to_string();
            assert!(
                error.contains(expected) && !error.contains("word@") && !error.contains("=word"),
                "{text}: {error}"
            );
        }
    }
}
