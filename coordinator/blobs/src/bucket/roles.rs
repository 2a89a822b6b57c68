//! Gets temporary keys for an AWS role through the providers of `object_store`, which renew a key
//! five minutes before it expires. They are configured by the variables of AWS's SDKs.

use std::fmt;
use std::io::Read as _;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use obelysk_net::address::is_loopback_url;
use object_store::HeaderValue;
use object_store::aws::{
    AmazonS3Builder, AmazonS3ConfigKey as ConfigKey, AwsCredential, AwsCredentialProvider,
};
use object_store::client::{
    HttpClient, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};
use reqwest::Url;
use reqwest::header::AUTHORIZATION;
use zeroize::Zeroizing;

use super::credentials::{MAX_FILE_BYTES, Variables, fits_in_headers};
use super::http::{Connector, client_builder, retry_config};
use crate::locked;
use crate::objects::Fault;
use crate::s3_error::excerpt;

/// The instance metadata service of EC2.
const METADATA_ENDPOINT: &str = "http://169.254.169.254";
/// The agent of ECS, against which a relative URI is resolved.
const ECS_ENDPOINT: &str = "http://169.254.170.2";
/// The agents of ECS and EKS, which AWS's SDKs reach without TLS.
const AGENT_ADDRESSES: [&str; 3] = ["169.254.170.2", "169.254.170.23", "fd00:ec2::23"];
/// Timeout for one request for a key, whose response is small.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum time between renewals of a key that has not expired. Issuers limit their request rate,
/// and a missing permission causes one refusal after another.
const MIN_RENEWAL_INTERVAL: Duration = Duration::from_secs(30);

/// A role, and its current key.
#[derive(Debug)]
pub(crate) struct Role {
    /// The service that issues the keys, for messages.
    issuer: String,
    builder: Box<AmazonS3Builder>,
    provider: Mutex<AwsCredentialProvider>,
    /// The time of the last renewal after a refusal. Requests wait for a renewal in progress.
    renewed_at: tokio::sync::Mutex<Option<Instant>>,
}

impl Role {
    /// Configures the role of this kind, without requesting a key. The error continues a sentence
    /// that begins with the setting's name.
    pub(super) fn new(kind: &str, region: &str, variables: Variables<'_>) -> Result<Self, String> {
        let issuer = match kind {
            "instance" => Issuer::instance(variables),
            "container" => Issuer::container(variables),
            "web-identity" => Issuer::web_identity(region, variables),
            _ => Err("is unknown: use role:instance, role:container or role:web-identity".into()),
        };
        issuer
            .and_then(Issuer::into_role)
            .map_err(|cause| format!("is role:{kind}, which {cause}"))
    }

    pub(super) fn issuer(&self) -> &str {
        &self.issuer
    }

    /// Returns the cached key, or requests one if that is about to expire.
    pub(super) async fn key(&self) -> Result<Arc<AwsCredential>, Fault> {
        let provider = locked(&self.provider).clone();
        self.key_from(&provider).await
    }

    /// Requests a key although the cached one has not expired: its session may have been revoked.
    pub(super) async fn renew(&self) -> Result<Arc<AwsCredential>, Fault> {
        let mut renewed_at = self.renewed_at.lock().await;
        if renewed_at.is_none_or(|at| at.elapsed() >= MIN_RENEWAL_INTERVAL) {
            *renewed_at = Some(Instant::now());
            // A provider's cache cannot be emptied, so a new provider replaces it if it gets a key.
            let provider = new_provider(&self.builder).map_err(Fault::Failed)?;
            self.key_from(&provider).await?;
            *locked(&self.provider) = provider;
        }
        drop(renewed_at);
        self.key().await
    }

    async fn key_from(
        &self,
        provider: &AwsCredentialProvider,
    ) -> Result<Arc<AwsCredential>, Fault> {
        let text = match provider.get_credential().await {
            Ok(key) if fits_in_headers(&key) => return Ok(key),
            Ok(_) => "its key contains control characters".to_owned(),
            Err(object_store::Error::Generic { source, .. }) => source.to_string(),
            Err(error) => error.to_string(),
        };
        let cause = format!("{} gives no key: {}", self.issuer, excerpt(&text));
        // The last two are codes of STS, which come with status 400.
        let temporary_failures = [
            "error sending request",
            "timed out",
            "status code: 5",
            "status code: 429",
            "Throttling",
            "IDPCommunicationError",
        ];
        if temporary_failures.iter().any(|sign| text.contains(sign)) {
            return Err(Fault::Unreachable(cause));
        }
        Err(Fault::Refused(format!(
            "{cause}; check that a role is attached here, and that its trust policy admits this \
             workload"
        )))
    }
}

fn new_provider(builder: &AmazonS3Builder) -> Result<AwsCredentialProvider, String> {
    let client = builder.clone().build();
    client
        .map(|client| client.credentials().clone())
        .map_err(|error| format!("cannot be set up: {error}"))
}

/// A service that issues a role's keys.
struct Issuer {
    name: &'static str,
    url: Url,
    /// The settings that make `object_store` choose the provider for this service.
    settings: Vec<(ConfigKey, String)>,
    protocol: Protocol,
}

/// The ways in which requests for a key differ between issuers.
enum Protocol {
    Metadata,
    Container(ContainerToken),
    Sts,
}

/// The token with which a container authenticates to its agent.
enum ContainerToken {
    None,
    Value(Zeroizing<String>),
    /// The path of a file, which the platform replaces before the token expires.
    File(String),
}

impl Issuer {
    fn instance(variables: Variables<'_>) -> Result<Self, String> {
        if variables("AWS_EC2_METADATA_DISABLED").is_some_and(|v| v.eq_ignore_ascii_case("true")) {
            return Err("AWS_EC2_METADATA_DISABLED forbids".to_owned());
        }
        let endpoint = variables("AWS_EC2_METADATA_SERVICE_ENDPOINT");
        Ok(Self {
            name: "the instance metadata service",
            url: parse_url(endpoint.as_deref().map_or(METADATA_ENDPOINT, |url| url))?,
            settings: Vec::new(),
            protocol: Protocol::Metadata,
        })
    }

    fn container(variables: Variables<'_>) -> Result<Self, String> {
        let url = variables("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI")
            .map(|path| format!("{ECS_ENDPOINT}/{}", path.trim_start_matches('/')))
            .or_else(|| Some(variables("AWS_CONTAINER_CREDENTIALS_FULL_URI")?.to_string()))
            .ok_or(
                "needs AWS_CONTAINER_CREDENTIALS_RELATIVE_URI or \
                 AWS_CONTAINER_CREDENTIALS_FULL_URI, as ECS and EKS Pod Identity set them",
            )?;
        let url = parse_protected_url(&url)?;
        let token = match variables("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE") {
            Some(path) => ContainerToken::File(path.to_string()),
            None => variables("AWS_CONTAINER_AUTHORIZATION_TOKEN")
                .map_or(ContainerToken::None, ContainerToken::Value),
        };
        Ok(Self {
            name: "the container's agent",
            // The provider insists on a token file, and panics if that ends with a newline. It gets
            // an empty one, and `IssuerClient` adds the token.
            settings: vec![
                (ConfigKey::ContainerCredentialsFullUri, url.to_string()),
                (
                    ConfigKey::ContainerAuthorizationTokenFile,
                    "/dev/null".into(),
                ),
            ],
            url,
            protocol: Protocol::Container(token),
        })
    }

    fn web_identity(region: &str, variables: Variables<'_>) -> Result<Self, String> {
        let text = |name: &str| variables(name).map(|value| value.to_string());
        let (role, token_file) = text("AWS_ROLE_ARN")
            .zip(text("AWS_WEB_IDENTITY_TOKEN_FILE"))
            .ok_or("needs AWS_ROLE_ARN and AWS_WEB_IDENTITY_TOKEN_FILE")?;
        let domain = if region.starts_with("cn-") {
            "amazonaws.com.cn"
        } else {
            "amazonaws.com"
        };
        let endpoint = text("AWS_ENDPOINT_URL_STS").or_else(|| text("AWS_ENDPOINT_URL"));
        let url = parse_protected_url(
            &endpoint.unwrap_or_else(|| format!("https://sts.{region}.{domain}")),
        )?;
        let session = text("AWS_ROLE_SESSION_NAME").unwrap_or_else(|| "obelysk".to_owned());
        Ok(Self {
            name: "STS",
            settings: vec![
                (ConfigKey::RoleArn, role),
                (ConfigKey::WebIdentityTokenFile, token_file),
                (ConfigKey::RoleSessionName, session),
                (ConfigKey::StsEndpoint, url.to_string()),
            ],
            url,
            protocol: Protocol::Sts,
        })
    }

    fn into_role(self) -> Result<Role, String> {
        let mut client = client_builder().timeout(REQUEST_TIMEOUT);
        // A proxy would see the key, or answer with that of its own machine.
        if self.url.scheme() == "http" {
            client = client.no_proxy();
        }
        let client = client
            .build()
            .map_err(|error| format!("cannot be set up: {error}"))?;
        let client = IssuerClient {
            client: HttpClient::new(client),
            protocol: self.protocol,
        };
        // Only the provider is used, so the bucket does not matter. `object_store` turns to the
        // metadata endpoint if no other provider is configured, so that is always this issuer.
        let mut builder = AmazonS3Builder::new()
            .with_bucket_name("unused")
            .with_metadata_endpoint(self.url.as_str().trim_end_matches('/'))
            .with_retry(retry_config())
            .with_http_connector(Connector(HttpClient::new(client)));
        for (key, value) in self.settings {
            builder = builder.with_config(key, value);
        }
        Ok(Role {
            issuer: format!(
                "{} at {}",
                self.name,
                self.url.origin().ascii_serialization()
            ),
            provider: Mutex::new(new_provider(&builder)?),
            builder: Box::new(builder),
            renewed_at: tokio::sync::Mutex::default(),
        })
    }
}

fn parse_url(text: &str) -> Result<Url, String> {
    let mut request = HttpRequest::new(Vec::new().into());
    Url::parse(text)
        .ok()
        .filter(|url| ["http", "https"].contains(&url.scheme()))
        .filter(|url| url.username().is_empty() && url.password().is_none())
        // The providers panic at a URL that the stricter parser of requests refuses.
        .filter(|url| {
            url.as_str()
                .parse()
                .map(|uri| *request.uri_mut() = uri)
                .is_ok()
        })
        .ok_or_else(|| "needs an https:// or http:// endpoint without a password".to_owned())
}

/// Parses a URL to which a token may be sent: it is encrypted, or does not leave this machine.
fn parse_protected_url(text: &str) -> Result<Url, String> {
    let url = parse_url(text)?;
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    let is_local = is_loopback_url(url.as_str()) || AGENT_ADDRESSES.contains(&host);
    if url.scheme() == "https" || is_local {
        return Ok(url);
    }
    Err(format!(
        "would send its token to {host} unencrypted; use an https:// endpoint"
    ))
}

/// Sends a provider's requests.
struct IssuerClient {
    client: HttpClient,
    protocol: Protocol,
}

impl fmt::Debug for IssuerClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("IssuerClient")
    }
}

#[async_trait::async_trait]
impl HttpService for IssuerClient {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if let Protocol::Container(token) = &self.protocol {
            request.headers_mut().remove(AUTHORIZATION);
            if let Some(header) = token.header()? {
                request.headers_mut().insert(AUTHORIZATION, header);
            }
        }
        let path = request.uri().path();
        let returns_word = matches!(self.protocol, Protocol::Metadata)
            && (path.ends_with("/api/token") || path.ends_with("/security-credentials/"));
        let response = self.client.execute(request).await?;
        if !returns_word || !response.status().is_success() {
            return Ok(response);
        }
        // The provider puts the session token and the role's name into its next request, and panics
        // if they do not fit there.
        let (head, body) = response.into_parts();
        let word = body.bytes().await?.trim_ascii().to_vec();
        let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || b"+=,.@_-/".contains(byte);
        if word.len() as u64 > MAX_FILE_BYTES || !word.iter().all(is_allowed) {
            return Err(permanent_error("the response is not that of EC2".into()));
        }
        Ok(HttpResponse::from_parts(head, word.into()))
    }
}

impl ContainerToken {
    fn header(&self) -> Result<Option<HeaderValue>, HttpError> {
        let mut token = Zeroizing::new(String::new());
        match self {
            Self::None => return Ok(None),
            Self::Value(value) => token.push_str(value),
            Self::File(path) => {
                std::fs::File::open(path)
                    .and_then(|file| file.take(MAX_FILE_BYTES).read_to_string(&mut token))
                    .map_err(|error| permanent_error(format!("cannot read {path}: {error}")))?;
            }
        }
        HeaderValue::from_str(token.trim())
            .map(Some)
            .map_err(|_| permanent_error("the container's token has several lines".into()))
    }
}

fn permanent_error(cause: String) -> HttpError {
    HttpError::new_boxed(HttpErrorKind::Unknown, cause.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// These functions only parse text, so no request can be sent.
    #[test]
    fn tokens_go_only_to_encrypted_or_local_urls() {
        for url in [
            "https://sts.example",
            "http://[::1]:1/a",
            "http://localhost",
        ] {
            assert!(parse_protected_url(url).is_ok(), "{url}");
        }
        for url in [
            "http://sts.example",
            "https://a:b@sts.example",
            "file:///a",
            "a",
        ] {
            assert!(parse_protected_url(url).is_err(), "{url}");
        }
    }
}
