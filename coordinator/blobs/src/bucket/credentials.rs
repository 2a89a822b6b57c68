//! Provides the key that signs a bucket's requests: from the environment, from a file with mode
//! 0600, or from a [`Role`]. Exactly one source is used, so a missing key is an error and never
//! leads to a request to a metadata service. Keys are never printed.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use obelysk_net::identity::read_private_text;
use object_store::CredentialProvider;
use object_store::aws::AwsCredential;
use serde::Deserialize;
use zeroize::Zeroizing;

use super::roles::Role;
use crate::objects::Fault;
use crate::{BlobError, locked};

/// Environment variable that names a key file or a role, like the setting `store_credentials`.
pub(crate) const VARIABLE: &str = "OBELYSK_S3_CREDENTIALS";
/// Maximum size of a key file or a token file. A session token has a few kilobytes.
pub(super) const MAX_FILE_BYTES: u64 = 16 << 10;

/// Looks up an environment variable.
pub(crate) type Variables<'a> = &'a dyn Fn(&str) -> Option<Zeroizing<String>>;

/// Returns a variable of this process's environment.
pub(crate) fn process_variable(name: &str) -> Option<Zeroizing<String>> {
    std::env::var(name).ok().map(Zeroizing::new)
}

/// The source of a bucket's key.
#[derive(Debug)]
pub(crate) enum Credentials {
    /// The `AWS_` variables, which cannot change while the process runs.
    Environment(Arc<AwsCredential>),
    File(KeyFile),
    Role(Role),
}

impl Credentials {
    /// Selects the key file or role that `setting` names. If it is empty, [`VARIABLE`] does, and
    /// otherwise the `AWS_` variables hold the key. Nothing is requested yet.
    pub(crate) fn select(
        setting: &str,
        region: &str,
        variables: Variables<'_>,
    ) -> Result<Self, BlobError> {
        let non_empty = |name: &str| variables(name).filter(|value| !value.is_empty());
        let (setting, choice) = match (setting, non_empty(VARIABLE)) {
            ("", None) => return Self::from_environment(&non_empty),
            ("", Some(choice)) => (VARIABLE, choice.to_string()),
            (choice, _) => ("store_credentials", choice.to_owned()),
        };
        match choice.strip_prefix("role:") {
            Some(kind) => Role::new(kind, region, &non_empty).map(Self::Role),
            None => KeyFile::open(choice.into()).map(Self::File),
        }
        .map_err(|cause| BlobError::Setting { setting, cause })
    }

    fn from_environment(variables: Variables<'_>) -> Result<Self, BlobError> {
        let fields = variables("AWS_ACCESS_KEY_ID")
            .zip(variables("AWS_SECRET_ACCESS_KEY"))
            .map(|(access_key_id, secret_access_key)| KeyFields {
                access_key_id,
                secret_access_key,
                session_token: variables("AWS_SESSION_TOKEN"),
            });
        let key = fields.and_then(KeyFields::into_key);
        key.map(Self::Environment)
            .ok_or_else(|| BlobError::Setting {
                setting: "store",
                cause:
                    "needs credentials: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or set \
                    `store_credentials` to a credentials file or a role"
                        .to_owned(),
            })
    }

    /// Returns the key with which to repeat a request that the server has refused.
    pub(super) async fn after_refusal(&self) -> Option<Arc<AwsCredential>> {
        match self {
            Self::Environment(_) => None,
            Self::File(file) => Some(file.key()),
            Self::Role(role) => role.renew().await.ok(),
        }
    }

    /// Says what to do when the server refuses the key.
    pub(crate) fn remedy(&self) -> String {
        match self {
            Self::Environment(key) if key.token.is_some() => format!(
                "renew AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN and start \
                 again, or name a credentials file or a role in {VARIABLE}, which needs no restart"
            ),
            Self::Environment(_) => {
                "correct AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY".to_owned()
            }
            Self::File(file) => match read_key(&file.path) {
                Ok(_) => format!(
                    "write a valid key to {}, which is read for every request",
                    file.path.display()
                ),
                Err(cause) => {
                    format!("it is an earlier key, because the path of the credentials {cause}")
                }
            },
            Self::Role(role) => format!(
                "it came from {}, so check that role and its sessions",
                role.issuer()
            ),
        }
    }
}

#[async_trait::async_trait]
impl CredentialProvider for Credentials {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        match self {
            Self::Environment(key) => Ok(key.clone()),
            Self::File(file) => Ok(file.key()),
            Self::Role(role) => role
                .key()
                .await
                .map_err(|fault| object_store::Error::Generic {
                    store: "S3",
                    source: Box::new(NoKey(fault)),
                }),
        }
    }
}

/// Carries the failure to get a key through the S3 client, which would blame the bucket.
#[derive(Debug, thiserror::Error)]
#[error("no key to sign the request with")]
pub(super) struct NoKey(pub(super) Fault);

/// A file with a key, which another program may replace at any time.
#[derive(Debug)]
pub(crate) struct KeyFile {
    path: PathBuf,
    /// The last key that could be read. It is used while the file is missing or half written.
    last_key: Mutex<Arc<AwsCredential>>,
}

impl KeyFile {
    fn open(path: PathBuf) -> Result<Self, String> {
        let last_key = Mutex::new(read_key(&path)?);
        Ok(Self { path, last_key })
    }

    /// Reads the file again, which costs far less than the request that needs the key.
    fn key(&self) -> Arc<AwsCredential> {
        let mut last_key = locked(&self.last_key);
        if let Ok(key) = read_key(&self.path) {
            *last_key = key;
        }
        last_key.clone()
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct KeyFields {
    access_key_id: Zeroizing<String>,
    secret_access_key: Zeroizing<String>,
    #[serde(default)]
    session_token: Option<Zeroizing<String>>,
}

impl KeyFields {
    fn into_key(self) -> Option<Arc<AwsCredential>> {
        let key = AwsCredential {
            key_id: self.access_key_id.to_string(),
            secret_key: self.secret_access_key.to_string(),
            token: self.session_token.map(|token| token.to_string()),
        };
        fits_in_headers(&key).then(|| Arc::new(key))
    }
}

/// Returns whether a key can be sent. The S3 client panics if it cannot.
pub(super) fn fits_in_headers(key: &AwsCredential) -> bool {
    let mut sent = key.token.iter().chain([&key.key_id]);
    sent.all(|text| !text.contains(char::is_control))
}

/// Reads a key file. The error continues a sentence that begins with the setting's name.
fn read_key(path: &Path) -> Result<Arc<AwsCredential>, String> {
    let text = read_private_text(path, MAX_FILE_BYTES)
        .map_err(|e| format!("cannot be used: {e}"))?
        .ok_or_else(|| format!("points to a file that does not exist: {}", path.display()))?;
    // The parser's own error is dropped because it may quote a line that contains the secret key.
    toml::from_str(&text)
        .ok()
        .and_then(KeyFields::into_key)
        .ok_or_else(|| {
            format!(
                "cannot be read: {} must hold access_key_id = \"…\" and secret_access_key = \
                 \"…\", and may hold session_token = \"…\"",
                path.display()
            )
        })
}
