//! Addresses of servers, and the key to each. A key never goes to a host that it is not for, nor over an open line.

use crate::cli::exit::Failure;
use crate::cli::secrets::given::variable;
use std::net::IpAddr;
use ureq::http::Uri;
use zeroize::Zeroizing;

/// Variable with the key, where one host is named.
const TOKEN: &str = "OBELYSK_STORE_TOKEN";

/// The address of a folder at a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// All of it, with a slash at its end.
    base: String,
    scheme: String,
    /// With the port, if it names one.
    host: String,
    /// Whether it is this machine.
    here: bool,
}

impl Address {
    /// Reads `https://HOST/PATH/`; without TLS only of this machine.
    ///
    /// # Errors
    /// What is wrong, without what may be secret in it.
    pub fn parse(text: &str) -> Result<Self, String> {
        let (scheme, rest) = text.split_once("://").ok_or("give an address that begins with https://")?;
        let scheme = scheme.to_ascii_lowercase();
        if rest.contains(['?', '#']) {
            return Err("leave out what follows `?` or `#`: a key belongs into a variable".to_owned());
        }
        let slash = if rest.ends_with('/') { "" } else { "/" };
        let base = format!("{scheme}://{rest}{slash}");
        let uri: Uri = base.parse().map_err(|_| "this is no address of a server".to_owned())?;
        let authority = uri.authority().ok_or("this is no address of a server")?;
        if authority.as_str().contains('@') {
            return Err(format!("leave name and password out of the address: put a key into {TOKEN}"));
        }
        let name = authority.host().trim_matches(['[', ']']);
        let here = name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback());
        match scheme.as_str() {
            "https" => {}
            "http" if here => {}
            "http" => return Err("everybody on the way could read it: begin with https://".to_owned()),
            _ => return Err("give an address that begins with https://".to_owned()),
        }
        Ok(Self { host: authority.as_str().to_ascii_lowercase(), base, scheme, here })
    }

    /// All of it.
    pub fn base(&self) -> &str {
        &self.base
    }

    /// Which host.
    pub fn host(&self) -> &str {
        &self.host
    }

    /// Whether it is this machine.
    pub const fn is_here(&self) -> bool {
        self.here
    }

    /// For messages: what follows the host may be secret.
    pub fn label(&self) -> String {
        format!("{}://{}", self.scheme, self.host)
    }

    /// The key to this host, and the variable that has it or would.
    ///
    /// # Errors
    /// There is one key, and other hosts are named beside this one.
    pub fn token(&self, alone: bool) -> Result<(Option<Zeroizing<String>>, String), Failure> {
        let letters = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_uppercase() } else { '_' };
        let own = format!("{TOKEN}_{}", self.host.chars().map(letters).collect::<String>());
        match (variable(&own), variable(TOKEN)) {
            (Some(token), _) => Ok((Some(token), own)),
            (None, Some(_)) if !alone => Err(Failure::input(format!(
                "{TOKEN} would go to several hosts: put the key to {} into {own}, and each other one into its own",
                self.host
            ))),
            (None, token) => Ok((token, if alone { TOKEN.to_owned() } else { own })),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_hold_no_keys_and_lines_are_closed() {
        for (text, base, label) in [
            ("https://relay.example/a/b", "https://relay.example/a/b/", "https://relay.example"),
            ("HTTPS://Relay.example:8443", "https://Relay.example:8443/", "https://relay.example:8443"),
            ("http://127.0.0.1:9/x/", "http://127.0.0.1:9/x/", "http://127.0.0.1:9"),
            ("http://[::1]:9/", "http://[::1]:9/", "http://[::1]:9"),
        ] {
            let address = Address::parse(text).expect(text);
            assert_eq!((address.base(), address.label().as_str()), (base, label));
        }
        for (text, says) in [
            ("https://me:word@relay.example/", "OBELYSK_STORE_TOKEN"),
            ("https://relay.example/?key=word", "variable"),
            ("http://relay.example/", "everybody on the way"),
            ("http://127.0.0.1.example/", "everybody on the way"),
            ("ftp://relay.example/", "https://"),
            ("https:///word", "no address"),
            ("relay.example/word", "https://"),
        ] {
            let error = Address::parse(text).expect_err(text);
            assert!(error.contains(says) && !error.contains("word@") && !error.contains("=word"), "{text}: {error}");
        }
    }
}
