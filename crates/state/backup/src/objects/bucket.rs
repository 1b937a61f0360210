//! Configures the client of a bucket. Options in the URL take precedence over the environment, and the
//! environment over an AWS profile. "The library" is the crate `object_store`.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use http::Uri;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey as S3Key, Checksum};
use object_store::azure::{AzureConfigKey as AzureKey, MicrosoftAzureBuilder};
use object_store::client::HttpConnector as _;
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey as GoogleKey};
use object_store::multipart::MultipartStore;
use object_store::{ClientConfigKey, ClientOptions, ObjectStore, RetryConfig};

use super::aws_container::{Container, Token};
use super::aws_profile::Profile;
use super::blobs::Blobs;
use crate::http::Connector;
use crate::proxy::{Proxies, Proxy};

/// How long the library retries a request, beyond the timeout of the first attempt. A transfer may last
/// longer than that, so this crate's `Objects` resumes an interrupted transfer itself.
const RETRY: Duration = Duration::from_secs(30);

const BUCKET_IN_QUERY: &str =
    "the bucket cannot be a query parameter; put it before the path, as in s3://bucket/path";

/// The names that Azure's tools use in connection strings and in the environment, with the library's keys.
const AZURE_NAMES: [(&str, &str, AzureKey); 4] = [
    ("AccountName", "AZURE_STORAGE_ACCOUNT", AzureKey::AccountName),
    ("AccountKey", "AZURE_STORAGE_KEY", AzureKey::AccessKey),
    ("SharedAccessSignature", "AZURE_STORAGE_SAS_TOKEN", AzureKey::SasKey),
    ("BlobEndpoint", "AZURE_STORAGE_SERVICE_ENDPOINT", AzureKey::Endpoint),
];

/// The protocol of a bucket.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Service {
    S3,
    Google,
    Azure,
}

/// Environment variables, with their values cleaned by [`one_line`]. An empty variable counts as unset.
#[derive(Default)]
pub(super) struct Environment(BTreeMap<String, String>);

impl FromIterator<(String, String)> for Environment {
    fn from_iter<All: IntoIterator<Item = (String, String)>>(variables: All) -> Environment {
        let trimmed = variables.into_iter().map(|(name, value)| (name, one_line(&value)));
        Environment(trimmed.filter(|(_, value)| !value.is_empty()).collect())
    }
}

impl Environment {
    pub(super) fn of_process() -> Environment {
        std::env::vars_os()
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
            .collect()
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// The variables with this prefix that the library knows.
    fn settings<Key: FromStr>(&self, prefix: &str) -> Vec<(Key, &str)> {
        let ours = self.0.iter().filter(|(name, _)| name.starts_with(prefix));
        ours.filter_map(|(name, value)| Some((name.to_ascii_lowercase().parse().ok()?, value.as_str())))
            .collect()
    }
}

/// Removes surrounding whitespace and all control characters from a value, such as the line break in a
/// Kubernetes Secret. The library panics if it cannot put a value into a header.
pub(super) fn one_line(value: &str) -> String {
    value.trim().replace(char::is_control, "")
}

/// The options in a URL, by their names in lower case.
struct Options(BTreeMap<String, String>);

impl Options {
    fn parse(query: &str) -> Options {
        let pairs = form_urlencoded::parse(query.as_bytes());
        Options(pairs.map(|(name, value)| (name.to_ascii_lowercase(), one_line(&value))).collect())
    }

    /// Removes an option that Cairn implements itself.
    fn take(&mut self, name: &str) -> Option<String> {
        self.0.remove(name).filter(|value| !value.is_empty())
    }

    /// Converts the remaining options to the library's keys. Secrets are refused, since URLs appear in logs
    /// and in process lists. For a key that is a secret, `variable` returns the environment variable to use
    /// instead.
    fn settings<Key: FromStr>(
        self,
        variable: impl Fn(&Key) -> Option<&'static str>,
    ) -> Result<Vec<(Key, String)>, String> {
        let setting = |(name, value): (String, String)| {
            let key = name.parse().map_err(|_| format!("unknown option {name:?}"))?;
            match variable(&key) {
                Some(variable) => {
                    Err(format!("{name} is a secret and does not belong in a URL; set {variable}"))
                }
                None => Ok((key, value)),
            }
        };
        self.0.into_iter().map(setting).collect()
    }
}

/// The clients of a bucket.
pub(super) struct Bucket {
    pub(super) store: Arc<dyn ObjectStore>,
    /// The same client as `store`, for multipart uploads.
    pub(super) parts: Arc<dyn MultipartStore>,
    /// A client for servers that reject bulk deletes.
    pub(super) single_deletes: Option<Arc<SingleDeletes>>,
    /// A client that adds a checksum to uploads, which buckets with Object Lock require. It is not the
    /// default, because some other servers reject checksums.
    pub(super) checksummed: Option<Arc<AmazonS3>>,
}

/// A client that deletes one object per request.
pub(super) enum SingleDeletes {
    Store(Arc<dyn ObjectStore>),
    /// This crate's own client for Azure.
    Blobs(Blobs),
}

impl Bucket {
    /// Creates the clients of the bucket `name`. Adds a warning for each setting that has no effect.
    ///
    /// # Errors
    /// An option is invalid, or a file with credentials or certificates cannot be used.
    pub(super) fn open(
        service: Service,
        name: &str,
        query: &str,
        environment: &Environment,
        tls: &tls::Client,
        warnings: &mut Vec<String>,
    ) -> Result<Bucket, String> {
        let mut options = Options::parse(query);
        let mut connector = connector(service, &mut options, environment, tls, warnings);
        let mut ca_bundle = options.take("ca_bundle");
        let mut profile = None;
        if service == Service::S3 {
            profile = Profile::find(options.take("profile"), environment)?;
            if let Some(name) = profile.as_ref().and_then(Profile::missing_services) {
                warnings.push(format!(
                    "`services` in the AWS profile is ignored: there is no section [services {name}]"
                ));
            }
            let of_profile = profile.as_ref().and_then(|profile| profile.get("ca_bundle"));
            ca_bundle = ca_bundle.or(environment.get("AWS_CA_BUNDLE").or(of_profile).map(str::to_owned));
        }
        if let Some(file) = ca_bundle {
            let settings = tls::Settings { trusted_ca_file: Some(file.into()), ..tls::Settings::default() };
            connector.tls =
                tls::Client::new(settings).map_err(|error| format!("cannot load the CA bundle: {error}"))?;
        }
        match service {
            Service::S3 => s3(name, options, environment, profile, connector),
            Service::Google => google(name, options, environment, connector),
            Service::Azure => azure(name, options, environment, connector),
        }
    }

    fn of(store: impl ObjectStore + MultipartStore) -> Bucket {
        let store = Arc::new(store);
        Bucket { parts: store.clone(), store, single_deletes: None, checksummed: None }
    }
}

/// Applies the connection options, which the library would accept and ignore. Each option takes effect here
/// or causes a warning. No option causes an error, since release 0.7.0 accepted all of them.
fn connector(
    service: Service,
    options: &mut Options,
    environment: &Environment,
    tls: &tls::Client,
    warnings: &mut Vec<String>,
) -> Connector {
    use ClientConfigKey as Key;
    let variable = |name: &str| environment.get(name).or_else(|| environment.get(&name.to_ascii_lowercase()));
    let proxy = |name| variable(name).map(|url| Proxy::parse(name, url));
    let excludes = variable("NO_PROXY").unwrap_or_default().to_owned();
    let mut proxies = Proxies { http: proxy("HTTP_PROXY"), https: proxy("HTTPS_PROXY"), excludes };
    let prefix = match service {
        Service::S3 => "aws_",
        Service::Google => "google_",
        Service::Azure => "azure_",
    };
    let key_of = |name: &str| name.strip_prefix(prefix).unwrap_or(name).parse::<Key>().ok();
    let variables = environment.0.iter().filter(|(name, _)| name.starts_with(&prefix.to_ascii_uppercase()));
    let mut connector = Connector::new(tls.clone());
    for (name, value) in variables.chain(&options.0).filter(|(_, value)| !value.is_empty()) {
        let Some(key) = key_of(&name.to_ascii_lowercase()) else { continue };
        let nanos = go_compat::duration::parse(value).ok().and_then(|nanos| u64::try_from(nanos).ok());
        let duration = nanos.filter(|nanos| *nanos > 0).map(Duration::from_nanos);
        let is_on = ["1", "true", "on", "yes", "y"].contains(&value.to_ascii_lowercase().as_str());
        let mut ignore = |why: &str| warnings.push(format!("{name} is ignored: {why}"));
        match (key, duration) {
            (Key::Timeout | Key::ReadTimeout, Some(limit)) => connector.stall_timeout = limit,
            (Key::ConnectTimeout, Some(limit)) => connector.connect_timeout = limit,
            (Key::Timeout | Key::ReadTimeout | Key::ConnectTimeout, None) => {
                ignore("the value must be a duration, such as 90s or 5m");
            }
            (Key::UserAgent, _) => connector.user_agent = value.parse().ok(),
            (Key::ProxyExcludes, _) => proxies.excludes.clone_from(value),
            (Key::ProxyUrl, _) => {
                proxies.http = Some(Proxy::parse(name, value));
                proxies.https.clone_from(&proxies.http);
            }
            // The library applies this option itself.
            (Key::DefaultContentType, _) => {}
            // These values request what Cairn does anyway.
            (Key::AllowHttp | Key::Http1Only, _) if is_on => {}
            (Key::AllowInvalidCertificates | Key::Http2Only, _) if !is_on => {}
            (Key::AllowHttp, _) => ignore(
                "an endpoint that begins with http:// is always reached without TLS; to use TLS, begin it \
                 with https://",
            ),
            (Key::AllowInvalidCertificates, _) => ignore(
                "certificates are always verified; to trust the server's CA, add ca_bundle=FILE to the \
                 query of the backup URL",
            ),
            _ => ignore("this option is not supported"),
        }
    }
    // Remove the connection options, since the library would parse them again by other rules.
    options.0.retain(|name, _| key_of(name).is_none_or(|key| key == Key::DefaultContentType));
    Connector { proxies: Arc::new(proxies), ..connector }
}

fn s3(
    name: &str,
    options: Options,
    environment: &Environment,
    profile: Option<Profile>,
    connector: Connector,
) -> Result<Bucket, String> {
    let mut builder = AmazonS3Builder::new();
    for (key, value) in environment.settings("AWS_") {
        builder = builder.with_config(key, value);
    }
    let mut uses_profile = false;
    if let Some(profile) = profile {
        (builder, uses_profile) = profile.configure(builder)?;
    }
    let given = options.settings(|key| match key {
        S3Key::AccessKeyId => Some("AWS_ACCESS_KEY_ID"),
        S3Key::SecretAccessKey => Some("AWS_SECRET_ACCESS_KEY"),
        S3Key::Token => Some("AWS_SESSION_TOKEN"),
        _ => None,
    })?;
    for (key, value) in given {
        builder = match key {
            S3Key::Bucket => return Err(BUCKET_IN_QUERY.to_owned()),
            // The library prefers `S3Endpoint`, which AWS_ENDPOINT_URL_S3 may have set, to `Endpoint`. So the
            // URL's endpoint is stored as `S3Endpoint`, to take precedence over the environment.
            S3Key::Endpoint if !value.is_empty() => builder.with_config(S3Key::S3Endpoint, value),
            key => builder.with_config(key, value),
        };
    }
    let setting = |key| builder.get_config_value(&key);
    check_endpoint(setting(S3Key::S3Endpoint).or(setting(S3Key::Endpoint)))?;
    check_names(&setting(S3Key::Region).unwrap_or_default(), name)?;
    if !uses_profile && let Some(container) = container(&builder, environment, &connector)? {
        builder = builder.with_credentials(Arc::new(container));
    }
    let builder = builder
        .with_bucket_name(name)
        .with_retry(retry(&connector))
        .with_http_connector(connector)
        .with_allow_http(true);
    let store = builder.clone().build().map_err(|error| error.to_string())?;
    // The two other clients share the first one's credential provider, and so its cache.
    let builder = builder.with_credentials(Arc::clone(store.credentials()));
    let build = |builder: AmazonS3Builder| builder.build().map(Arc::new).map_err(|error| error.to_string());
    let single = SingleDeletes::Store(build(builder.clone().with_disable_bulk_delete(true))?);
    let checksummed = Some(build(builder.with_checksum_algorithm(Checksum::SHA256))?);
    Ok(Bucket { single_deletes: Some(Arc::new(single)), checksummed, ..Bucket::of(store) })
}

/// The credential provider for the endpoint in `AWS_CONTAINER_CREDENTIALS_FULL_URI`, unless none is set or
/// other credentials take precedence.
fn container(
    builder: &AmazonS3Builder,
    environment: &Environment,
    connector: &Connector,
) -> Result<Option<Container>, String> {
    let setting = |key| builder.get_config_value(&key);
    let is_set = |key| setting(key).is_some();
    let has_other = is_set(S3Key::AccessKeyId)
        || is_set(S3Key::SecretAccessKey)
        || is_set(S3Key::WebIdentityTokenFile) && is_set(S3Key::RoleArn)
        || is_set(S3Key::ContainerCredentialsRelativeUri);
    let Some(url) = setting(S3Key::ContainerCredentialsFullUri).filter(|_| !has_other) else {
        return Ok(None);
    };
    check_endpoint(Some(url.clone())).map_err(
        |_| "AWS_CONTAINER_CREDENTIALS_FULL_URI must be a URL that begins with http:// or https://",
    )?;
    let text = environment.get("AWS_CONTAINER_AUTHORIZATION_TOKEN");
    let token = match (setting(S3Key::ContainerAuthorizationTokenFile), text) {
        (Some(file), _) => Token::File(file.into()),
        (None, Some(text)) => Token::Text(text.to_owned()),
        (None, None) => Token::None,
    };
    let client = connector.connect(&ClientOptions::new()).map_err(|error| error.to_string())?;
    Ok(Some(Container::new(client, url, token)))
}

fn google(
    name: &str,
    mut options: Options,
    environment: &Environment,
    connector: Connector,
) -> Result<Bucket, String> {
    let mut builder = GoogleCloudStorageBuilder::new();
    for (key, value) in environment.settings("GOOGLE_") {
        builder = builder.with_config(key, value);
    }
    if let Some(endpoint) = options.take("endpoint") {
        builder = builder.with_base_url(endpoint.trim_end_matches('/'));
    }
    let given = options.settings(|key| match key {
        GoogleKey::ServiceAccountKey => Some("GOOGLE_SERVICE_ACCOUNT_KEY"),
        GoogleKey::BearerToken => Some("GOOGLE_BEARER_TOKEN"),
        _ => None,
    })?;
    for (key, value) in given {
        if key == GoogleKey::Bucket {
            return Err(BUCKET_IN_QUERY.to_owned());
        }
        builder = builder.with_config(key, value);
    }
    check_endpoint(builder.get_config_value(&GoogleKey::BaseUrl))?;
    check_names("", name)?;
    let builder = builder.with_bucket_name(name).with_retry(retry(&connector)).with_http_connector(connector);
    builder.build().map(Bucket::of).map_err(|error| error.to_string())
}

fn azure(
    name: &str,
    options: Options,
    environment: &Environment,
    connector: Connector,
) -> Result<Bucket, String> {
    let mut builder = MicrosoftAzureBuilder::new();
    let connection = environment.get("AZURE_STORAGE_CONNECTION_STRING").unwrap_or_default();
    let field =
        |name: &str| connection.split(';').find_map(|pair| pair.trim().strip_prefix(name)?.strip_prefix('='));
    if let (Some(account), Some(suffix)) = (field("AccountName"), field("EndpointSuffix")) {
        builder = builder.with_endpoint(format!("https://{account}.blob.{suffix}"));
    }
    for (in_connection, variable, key) in AZURE_NAMES {
        if let Some(value) = environment.get(variable).or_else(|| field(in_connection)) {
            builder = builder.with_config(key, value);
        }
    }
    if let Some(endpoint) = environment.get("IDENTITY_ENDPOINT") {
        builder = builder.with_msi_endpoint(endpoint);
    }
    for (key, value) in environment.settings("AZURE_") {
        builder = builder.with_config(key, value);
    }
    let given = options.settings(|key| match key {
        AzureKey::AccessKey => Some("AZURE_STORAGE_ACCOUNT_KEY"),
        AzureKey::SasKey => Some("AZURE_STORAGE_SAS_TOKEN"),
        AzureKey::Token => Some("AZURE_STORAGE_TOKEN"),
        AzureKey::ClientSecret => Some("AZURE_CLIENT_SECRET"),
        AzureKey::EncryptionKey => Some("AZURE_STORAGE_ENCRYPTION_KEY"),
        AzureKey::FabricSessionToken => Some("AZURE_FABRIC_SESSION_TOKEN"),
        _ => None,
    })?;
    for (key, value) in given {
        if key == AzureKey::ContainerName {
            return Err("the container cannot be a query parameter; put it before the path, as in \
                        az://container/path"
                .to_owned());
        }
        builder = builder.with_config(key, value);
    }
    let Some(account) = builder.get_config_value(&AzureKey::AccountName) else {
        return Err("no Azure storage account is set: add ?account_name=NAME to the URL, or set \
                    AZURE_STORAGE_ACCOUNT_NAME"
            .to_owned());
    };
    let endpoint = builder.get_config_value(&AzureKey::Endpoint);
    check_endpoint(endpoint.clone())?;
    // For the emulator and for Fabric, the library derives another host, which the client for single deletes
    // does not know.
    let is_set = |key| builder.get_config_value(&key).is_some_and(|value| value != "false");
    let has_other_host =
        is_set(AzureKey::UseEmulator) || endpoint.is_none() && is_set(AzureKey::UseFabricEndpoint);
    let endpoint = endpoint.unwrap_or_else(|| format!("https://{account}.blob.core.windows.net"));
    let client = connector.connect(&ClientOptions::new()).map_err(|error| error.to_string())?;
    check_names(&account, name)?;
    let builder = builder
        .with_container_name(name)
        .with_retry(retry(&connector))
        .with_http_connector(connector)
        .with_allow_http(true);
    let store = builder.build().map_err(|error| error.to_string())?;
    let url = format!("{}/{name}", endpoint.trim_end_matches('/'));
    let blobs = Blobs { client, credentials: Arc::clone(store.credentials()), account, url };
    let single_deletes = (!has_other_host).then(|| Arc::new(SingleDeletes::Blobs(blobs)));
    Ok(Bucket { single_deletes, ..Bucket::of(store) })
}

/// The library's retry policy. Its time limit counts from the first attempt, so the limit includes the
/// timeout of that attempt.
pub(super) fn retry(connector: &Connector) -> RetryConfig {
    let attempt = connector.stall_timeout.max(connector.connect_timeout);
    RetryConfig { max_retries: 5, retry_timeout: attempt + RETRY, ..RetryConfig::default() }
}

/// Checks that the endpoint is an HTTP URL. Otherwise the library would panic at the first request.
fn check_endpoint(endpoint: Option<String>) -> Result<(), &'static str> {
    match endpoint.map(|endpoint| endpoint.parse::<Uri>()) {
        None => Ok(()),
        Some(Ok(uri)) if matches!(uri.scheme_str(), Some("http" | "https")) => Ok(()),
        Some(_) => {
            Err("the endpoint must begin with https:// or http://, as in endpoint=https://s3.example.com")
        }
    }
}

/// Checks the names that become parts of a URL's host and path. The library would panic on an invalid one.
fn check_names(in_host: &str, bucket: &str) -> Result<(), &'static str> {
    // The `x` keeps the host valid if `in_host`, a region or an account, is empty.
    let url = format!("https://x{in_host}/{bucket}").parse::<Uri>();
    url.map(drop).map_err(|_| "the bucket, region or account has characters that are not allowed in a URL")
}
