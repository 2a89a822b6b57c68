//! Sets up the HTTP client of a bucket, which repeats a refused request if there is a newer key.

use std::sync::Arc;
use std::time::Duration;

use obelysk_net::address::is_loopback_url;
use object_store::aws::{AwsAuthorizer, AwsCredential};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpRequest, HttpResponse, HttpService,
};
use object_store::{BackoffConfig, ClientOptions, RetryConfig};
use reqwest::header::AUTHORIZATION;

use super::credentials::Credentials;
use crate::bucket_config::BucketLocation;

/// Timeout for one request. It covers the largest single transfer at 2 Mbit/s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// A server that does not accept the connection within this time counts as unreachable.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of retries, and the period within which they must start. Together they outlast a server
/// restart but still report a server that stays down.
const RETRIES: usize = 4;
const RETRY_TIMEOUT: Duration = Duration::from_secs(45);
const TOKEN_HEADER: &str = "x-amz-security-token";
const BODY_DIGEST_HEADER: &str = "x-amz-content-sha256";

pub(super) fn retry_config() -> RetryConfig {
    RetryConfig {
        backoff: BackoffConfig {
            init_backoff: Duration::from_millis(100),
            max_backoff: Duration::from_secs(5),
            base: 2.0,
        },
        max_retries: RETRIES,
        retry_timeout: RETRY_TIMEOUT,
    }
}

/// Configures a client that follows no redirects. The default one would send the session token and
/// the object on to any host.
pub(super) fn client_builder() -> reqwest::ClientBuilder {
    obelysk_net::crypto::install_provider();
    reqwest::Client::builder()
        .redirect(reqwest::redirect::Policy::none())
        .user_agent(format!("obelysk/{}", obelysk_net::RELEASE))
        .timeout(REQUEST_TIMEOUT)
        .connect_timeout(CONNECT_TIMEOUT)
        .http1_only()
        // The size of an object is read from `Content-Length`.
        .no_gzip()
        .no_brotli()
        .no_zstd()
        .no_deflate()
}

/// Gives `object_store` this client in place of its own.
#[derive(Debug)]
pub(super) struct Connector(pub(super) HttpClient);

impl Connector {
    pub(super) fn for_bucket(
        location: &BucketLocation,
        credentials: Arc<Credentials>,
    ) -> reqwest::Result<Self> {
        let mut client = client_builder().https_only(!location.endpoint.starts_with("http://"));
        if is_loopback_url(&location.endpoint) {
            client = client.no_proxy();
        }
        Ok(Self(HttpClient::new(RenewingClient {
            client: HttpClient::new(client.build()?),
            credentials,
            region: location.region.clone(),
        })))
    }
}

impl HttpConnector for Connector {
    fn connect(&self, _options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(self.0.clone())
    }
}

/// Repeats a refused request once with a newer key. `object_store` signs a request only once, and
/// one refused part would fail a whole upload.
#[derive(Debug)]
struct RenewingClient {
    client: HttpClient,
    credentials: Arc<Credentials>,
    region: String,
}

#[async_trait::async_trait]
impl HttpService for RenewingClient {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        // The clone shares the body's bytes.
        let response = self.client.execute(request.clone()).await?;
        // S3 answers an expired token with 400, and an unknown key with 403.
        if ![400, 403].contains(&response.status().as_u16()) {
            return Ok(response);
        }
        let newer_key = self.credentials.after_refusal().await;
        match newer_key.and_then(|key| self.sign_again(request, &key)) {
            Some(request) => self.client.execute(request).await,
            None => Ok(response),
        }
    }
}

impl RenewingClient {
    /// Returns the request signed with `key`, unless that key has signed it already.
    fn sign_again(&self, mut request: HttpRequest, key: &AwsCredential) -> Option<HttpRequest> {
        let signature = request.headers_mut().remove(AUTHORIZATION)?;
        let token = request.headers_mut().remove(TOKEN_HEADER);
        let has_same_id = String::from_utf8_lossy(signature.as_bytes())
            .contains(&format!("Credential={}/", key.key_id));
        let has_same_token =
            token.as_ref().map(|token| token.as_bytes()) == key.token.as_deref().map(str::as_bytes);
        if has_same_id && has_same_token {
            return None;
        }
        let body_digest = hex::decode(request.headers().get(BODY_DIGEST_HEADER)?).ok();
        AwsAuthorizer::new(key, "s3", &self.region)
            .try_authorize(&mut request, body_digest.as_deref())
            .ok()?;
        Some(request)
    }
}
