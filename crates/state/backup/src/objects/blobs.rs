//! Deletes Azure blobs one by one. `object_store` sends only batch deletes to Azure, and those need
//! permission to write the container itself.

use std::fmt::Write as _;

use http::{Request, StatusCode};
use object_store::Error;
use object_store::azure::{AzureAuthorizer, AzureCredentialProvider};
use object_store::client::{HttpClient, HttpRequestBody};
use object_store::path::Path;

/// A client of one Azure container.
pub(super) struct Blobs {
    pub(super) client: HttpClient,
    pub(super) credentials: AzureCredentialProvider,
    pub(super) account: String,
    /// The URL of the container.
    pub(super) url: String,
}

impl Blobs {
    /// Deletes one blob. A blob that does not exist is no error.
    pub(super) async fn delete(&self, path: &Path) -> Result<(), Error> {
        let failed = |why: String| Error::Generic { store: "MicrosoftAzure", source: why.into() };
        let mut url = format!("{}/", self.url);
        for byte in path.as_ref().bytes() {
            match byte.is_ascii_alphanumeric() || b"/-._~".contains(&byte) {
                true => url.push(byte.into()),
                false => drop(write!(url, "%{byte:02X}")),
            }
        }
        let request = Request::delete(url).body(HttpRequestBody::empty());
        let mut request = request.map_err(|error| failed(error.to_string()))?;
        let credential = self.credentials.get_credential().await?;
        AzureAuthorizer::new(&credential, &self.account).try_authorize(&mut request)?;
        let response = self.client.execute(request).await.map_err(|error| failed(error.to_string()))?;
        match response.status() {
            status if status.is_success() || status == StatusCode::NOT_FOUND => Ok(()),
            status => Err(failed(format!("Azure rejected the delete request with status {status}"))),
        }
    }
}
