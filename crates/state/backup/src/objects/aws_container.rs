//! The credentials of a container's role, from the endpoint in `AWS_CONTAINER_CREDENTIALS_FULL_URI`.
//!
//! `object_store` uses that endpoint only together with a token file, and otherwise signs with the machine's
//! role. It also panics if that file ends with a line break. So this module replaces that crate's credential
//! provider. As in the AWS SDKs, the token is optional, and the token file takes precedence over the token
//! variable.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use chrono::{DateTime, TimeDelta, Utc};
use clock::Backoff;
use http::header::AUTHORIZATION;
use http::{HeaderValue, Request};
use object_store::CredentialProvider;
use object_store::aws::AwsCredential;
use object_store::client::{HttpClient, HttpRequestBody};
use serde::Deserialize;
use tokio::sync::Mutex;

use super::bucket::one_line;

/// Credentials are renewed this long before they expire.
const RENEWAL: TimeDelta = TimeDelta::minutes(5);

/// The delays between the attempts of one request for credentials.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
/// The number of attempts to get credentials, if no valid ones are cached.
const ATTEMPTS: usize = 4;

/// What authorizes a request to the endpoint.
pub(super) enum Token {
    None,
    Text(String),
    /// The file is read for each request, since the platform rotates it.
    File(PathBuf),
}

/// A credential provider that queries the container's endpoint, and caches the last credentials.
pub(super) struct Container {
    client: HttpClient,
    url: String,
    token: Token,
    last: Mutex<Option<Issued>>,
}

/// Credentials that the endpoint has issued, with their expiry.
#[derive(Clone)]
struct Issued {
    credential: Arc<AwsCredential>,
    expires: DateTime<Utc>,
}

/// The response of the endpoint.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Response {
    access_key_id: String,
    secret_access_key: String,
    token: Option<String>,
    expiration: Option<String>,
}

impl Container {
    pub(super) fn new(client: HttpClient, url: String, token: Token) -> Container {
        Container { client, url, token, last: Mutex::default() }
    }

    fn authorization(&self) -> Result<Option<HeaderValue>, String> {
        let token = match &self.token {
            Token::None => return Ok(None),
            Token::Text(token) => token.clone(),
            Token::File(path) => std::fs::read_to_string(path).map_err(|error| {
                format!("cannot read {} (AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE): {error}", path.display())
            })?,
        };
        // `one_line` removes surrounding whitespace and control characters, which a header cannot contain.
        HeaderValue::try_from(one_line(&token))
            .map(Some)
            .map_err(|_| "the token is not valid text".to_owned())
    }

    async fn request(&self) -> Result<Issued, String> {
        let mut request =
            Request::get(&self.url).body(HttpRequestBody::empty()).map_err(|error| error.to_string())?;
        request.headers_mut().extend(self.authorization()?.map(|token| (AUTHORIZATION, token)));
        let response = self.client.execute(request).await.map_err(|error| error.to_string())?;
        if !response.status().is_success() {
            return Err(format!("the endpoint responded with status {}", response.status()));
        }
        let body = response.into_body().bytes().await.map_err(|error| error.to_string())?;
        // The parser's error is discarded, because it could quote a secret.
        let response: Response =
            serde_json::from_slice(&body).map_err(|_| "the response has no credentials")?;
        let expires = match response.expiration {
            Some(time) => time.parse().map_err(|_| format!("the expiration {time:?} is not a valid time"))?,
            None => DateTime::<Utc>::MAX_UTC,
        };
        let credential = AwsCredential {
            key_id: one_line(&response.access_key_id),
            secret_key: one_line(&response.secret_access_key),
            token: response.token.as_deref().map(one_line),
        };
        Ok(Issued { credential: Arc::new(credential), expires })
    }

    async fn request_with_retries(&self) -> Result<Issued, String> {
        let mut backoff = BACKOFF;
        for _ in 1..ATTEMPTS {
            match self.request().await {
                Ok(issued) => return Ok(issued),
                Err(error) => tracing::debug!(error, "cannot get the container's credentials; retrying"),
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
        self.request().await
    }
}

/// Omits the token and the credentials.
impl std::fmt::Debug for Container {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Container").finish_non_exhaustive()
    }
}

#[async_trait]
impl CredentialProvider for Container {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let mut last = self.last.lock().await;
        let issued = match last.clone().filter(|last| Utc::now() < last.expires) {
            Some(valid) if Utc::now() + RENEWAL < valid.expires => valid,
            // The cached credentials expire soon, but are still valid. So one attempt to renew them is
            // enough: after a failure, the next call tries again.
            Some(valid) => self.request().await.unwrap_or_else(|error| {
                tracing::warn!(error, "cannot renew the container's AWS credentials; using the present ones");
                valid
            }),
            None => self.request_with_retries().await.map_err(|why| {
                let why = format!("cannot get credentials from AWS_CONTAINER_CREDENTIALS_FULL_URI: {why}");
                object_store::Error::Generic { store: "S3", source: why.into() }
            })?,
        };
        Ok(Arc::clone(&last.insert(issued).credential))
    }
}
