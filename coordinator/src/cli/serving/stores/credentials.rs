//! Chooses the credential of each store for audit reports. A bearer token is sent to its host; a
//! signing key is never sent, whichever variable holds it.
//!
//! A token comes from the host's own environment variable, or else from the generic
//! `OBELYSK_STORE_TOKEN`.

use super::data_item;
use super::store_url::{GENERIC_TOKEN_VARIABLE, StoreUrl};
use crate::cli::common::exit::Failure;
use crate::cli::tools::secrets::loaded::variable;
use serde_json::Value;
use zeroize::Zeroizing;

/// Environment variable with the Solana key that signs Arweave uploads.
pub(crate) const ARWEAVE_KEY_VARIABLE: &str = "OBELYSK_ARWEAVE_KEY";
/// Environment variable with the Solana key that signs and pays for uploads to Irys.
pub(crate) const IRYS_KEY_VARIABLE: &str = "IRYS_TOKEN";
/// Environment variable with a marketplace's API key.
pub(crate) const MARKETPLACE_KEY_VARIABLE: &str = "MARKETPLACE_API_KEY";

/// A secret, if it is set, and the environment variable that holds or would hold it.
pub(crate) struct Credential {
    pub value: Option<Zeroizing<String>>,
    pub variable: String,
}

/// The credentials for the stores of one command.
pub(crate) struct Credentials {
    /// Whether at most one host needs a token. Only then may the generic token variable be used.
    is_single_host: bool,
    arweave_key: Option<Zeroizing<String>>,
    /// Warnings for the user. They name variables and never quote their values.
    pub warnings: Vec<String>,
}

impl Credentials {
    /// Reads the credentials for the given web or IPFS stores and Arweave services.
    ///
    /// # Errors
    /// Two hosts map to the same token variable, and that variable is set.
    pub(crate) fn new(web_urls: &[&StoreUrl], arweave_urls: &[&StoreUrl]) -> Result<Self, Failure> {
        let arweave_key = variable(ARWEAVE_KEY_VARIABLE);
        let mut urls_using_tokens = web_urls.to_vec();
        if arweave_key.is_none() {
            urls_using_tokens.extend(arweave_urls);
        }
        for (index, url) in urls_using_tokens.iter().enumerate() {
            let name = url.token_variable();
            let colliding = urls_using_tokens[..index]
                .iter()
                .find(|other| other.host() != url.host() && other.token_variable() == name);
            if let Some(colliding) = colliding.filter(|_| variable(&name).is_some()) {
                return Err(Failure::input(format!(
                    "{name} would go to both {} and {}: give only one of them",
                    colliding.host(),
                    url.host()
                )));
            }
        }
        let is_single_host = urls_using_tokens
            .windows(2)
            .all(|pair| pair[0].host() == pair[1].host());
        Ok(Self {
            is_single_host,
            arweave_key,
            warnings: Vec::new(),
        })
    }

    /// Returns the bearer token to send to a host. If the variable holds a private key, it is
    /// withheld and a warning is recorded.
    ///
    /// # Errors
    /// The generic token variable is set, but several hosts would receive it.
    pub(crate) fn bearer_token(&mut self, url: &StoreUrl) -> Result<Credential, Failure> {
        let mut token = self.read_token(url)?;
        if token
            .value
            .take_if(|text| self.is_signing_key(text))
            .is_some()
        {
            self.warnings.push(format!(
                "{} holds a private key, so it is not sent to {}. A key for Arweave belongs in \
                 {ARWEAVE_KEY_VARIABLE} only",
                token.variable,
                url.host()
            ));
        }
        Ok(token)
    }

    /// Returns the API key to send to a marketplace.
    ///
    /// # Errors
    /// The variable is not set, or holds a private key.
    pub(crate) fn marketplace_key(&self) -> Result<Credential, Failure> {
        match variable(MARKETPLACE_KEY_VARIABLE) {
            Some(key) if self.is_signing_key(&key) => Err(Failure::input(format!(
                "{MARKETPLACE_KEY_VARIABLE} holds a private key, which must not be sent: set it \
                 to the marketplace's API key"
            ))),
            Some(key) => Ok(Credential {
                value: Some(key),
                variable: MARKETPLACE_KEY_VARIABLE.to_owned(),
            }),
            None => Err(Failure::input(format!(
                "--store marketplace needs a key: set {MARKETPLACE_KEY_VARIABLE}"
            ))),
        }
    }

    /// Returns whether a text looks like a private key, or equals one that signs uploads.
    fn is_signing_key(&self, text: &str) -> bool {
        let irys_key = variable(IRYS_KEY_VARIABLE);
        let mut keys = self.arweave_key.iter().chain(&irys_key);
        is_private_key(text) || keys.any(|key| key.trim() == text.trim())
    }

    /// Returns the key that signs uploads to an Arweave service. If `OBELYSK_ARWEAVE_KEY` is not
    /// set, the key is read from the host's token variable.
    ///
    /// # Errors
    /// The generic token variable is set, but several hosts would use it.
    pub(crate) fn signing_key(&mut self, url: &StoreUrl) -> Result<Credential, Failure> {
        if self.arweave_key.is_none() {
            let token = self.read_token(url)?;
            if token.value.is_some() {
                self.warnings.push(format!(
                    "move the Arweave key from {} to {ARWEAVE_KEY_VARIABLE}: token variables are \
                     meant to be sent to servers",
                    token.variable
                ));
                return Ok(token);
            }
        }
        Ok(Credential {
            value: self.arweave_key.clone(),
            variable: ARWEAVE_KEY_VARIABLE.to_owned(),
        })
    }

    /// Reads the host's own token variable, or else the generic variable if no other host would use
    /// it.
    fn read_token(&self, url: &StoreUrl) -> Result<Credential, Failure> {
        let host_variable = url.token_variable();
        match (variable(&host_variable), variable(GENERIC_TOKEN_VARIABLE)) {
            (Some(token), _) => Ok(Credential {
                value: Some(token),
                variable: host_variable,
            }),
            (None, value) if self.is_single_host => Ok(Credential {
                value,
                variable: GENERIC_TOKEN_VARIABLE.to_owned(),
            }),
            (None, None) => Ok(Credential {
                value: None,
                variable: host_variable,
            }),
            (None, Some(_)) => Err(Failure::input(format!(
                "{GENERIC_TOKEN_VARIABLE} would go to several hosts: put the token for {} into \
                 {host_variable}, each other token into its host's variable, and a key for \
                 Arweave into {ARWEAVE_KEY_VARIABLE}",
                url.host()
            ))),
        }
    }
}

/// Recognises Solana keys, native Arweave wallets (JWK), and PEM and age keys. A bare seed in
/// base58 looks like any random token, so it is not recognised.
fn is_private_key(text: &str) -> bool {
    let text = text.trim();
    // A list of bytes with a typing error still reveals the key.
    let is_byte_list = text.starts_with('[')
        && text
            .chars()
            .all(|c| c.is_ascii_digit() || c.is_whitespace() || "[],".contains(c));
    let is_key_pair = data_item::decode_key(text).is_some_and(|bytes| bytes.len() == 64)
        && data_item::parse_wallet(text).is_some();
    let is_jwk = serde_json::from_str::<Value>(text)
        .is_ok_and(|key| key.get("kty").is_some() && key.get("d").is_some());
    is_byte_list
        || is_key_pair
        || is_jwk
        || text.contains("PRIVATE KEY-----")
        || text.starts_with("AGE-SECRET-KEY-")
}
