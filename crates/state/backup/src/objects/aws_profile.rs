//! Profiles in `~/.aws/credentials` and `~/.aws/config`, which `object_store` does not read.
//!
//! Credentials are searched in the order of the AWS SDKs: a profile named in the URL, keys or a web identity
//! in the environment, the profile in `AWS_PROFILE` or the default one, and last the role of the container or
//! the machine.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::{fs, io};

use async_trait::async_trait;
use object_store::CredentialProvider;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key, AwsCredential};

use super::bucket::Environment;

/// The keys of credential sources that need more than the two files, and are not supported.
const UNSUPPORTED: [&str; 4] = ["role_arn", "credential_process", "sso_session", "sso_start_url"];

/// The key under which [`Settings`] holds the S3 endpoint from the `services` section that the profile names.
/// That endpoint takes precedence over the profile's `endpoint_url`.
const S3_ENDPOINT: &str = "services.s3.endpoint_url";

/// The settings of a profile. A nested key is joined to its parent with a dot.
type Settings = BTreeMap<String, String>;

/// Where the profile's name came from.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Chosen {
    Url,
    Environment,
    Default,
}

/// A profile, as it was when the bucket was opened.
pub(super) struct Profile {
    files: Files,
    chosen: Chosen,
    /// True if the environment has credentials that take precedence.
    is_overridden: bool,
    settings: Settings,
}

impl Profile {
    /// The profile to use, if there is one.
    ///
    /// # Errors
    /// The profile was named explicitly, is needed for credentials, and cannot be read.
    pub(super) fn find(in_url: Option<String>, environment: &Environment) -> Result<Option<Profile>, String> {
        let (name, chosen) = match (in_url, environment.get("AWS_PROFILE")) {
            (Some(name), _) => (name, Chosen::Url),
            (None, Some(name)) => (name.to_owned(), Chosen::Environment),
            (None, None) => ("default".to_owned(), Chosen::Default),
        };
        let path = |variable, name| match environment.get(variable) {
            Some(path) => Some(PathBuf::from(path)),
            None => environment.get("HOME").map(|home| [home, ".aws", name].iter().collect()),
        };
        let config = path("AWS_CONFIG_FILE", "config");
        let files = Files { name, config, credentials: path("AWS_SHARED_CREDENTIALS_FILE", "credentials") };
        let is_overridden = chosen != Chosen::Url
            && ["AWS_ACCESS_KEY_ID", "AWS_WEB_IDENTITY_TOKEN_FILE"]
                .iter()
                .any(|name| environment.get(name).is_some());
        match files.read() {
            Ok(settings) => Ok(Some(Profile { files, chosen, is_overridden, settings })),
            Err(_) if chosen == Chosen::Default || is_overridden => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.settings.get(key).map(String::as_str)
    }

    /// The name of the `services` section that the profile refers to, if the file lacks that section.
    /// [`Files::read`] removes the key `services` when it finds the section, so a remaining key means that
    /// the section is missing.
    pub(super) fn missing_services(&self) -> Option<&str> {
        self.get("services")
    }

    /// Adds the settings that the environment has not set. Also returns whether the profile supplies the
    /// credentials.
    ///
    /// # Errors
    /// The profile was named explicitly, and its credentials are of an unsupported kind.
    pub(super) fn configure(self, mut builder: AmazonS3Builder) -> Result<(AmazonS3Builder, bool), String> {
        let mut has_credentials = !self.is_overridden;
        let unsupported = UNSUPPORTED.iter().find(|key| self.get(key).is_some());
        match (self.get("web_identity_token_file").zip(self.get("role_arn")), unsupported) {
            _ if self.is_overridden => {}
            (Some((token_file, role)), _) => {
                // `object_store` would prefer the access key in the environment to the profile's web
                // identity.
                if builder.get_config_value(&Key::AccessKeyId).is_some() {
                    return Err(format!(
                        "unset AWS_ACCESS_KEY_ID to use the AWS profile {:?}",
                        self.files.name
                    ));
                }
                builder = builder
                    .with_config(Key::WebIdentityTokenFile, token_file)
                    .with_config(Key::RoleArn, role);
            }
            (None, None) if self.get("aws_access_key_id").is_some() => {
                // Check the keys now, so that a mistake is reported when the bucket is opened.
                self.files.keys(&self.settings)?;
                builder = builder.with_credentials(Arc::new(self.files.clone()));
            }
            (None, Some(key)) if self.chosen != Chosen::Default => {
                return Err(format!(
                    "the AWS profile {:?} uses {key}, which is not supported; use a profile with access \
                     keys or web_identity_token_file, or the machine's IAM role",
                    self.files.name
                ));
            }
            (None, _) => has_credentials = false,
        }
        if let Some(region) = self.get("region") {
            builder = builder.with_config(Key::DefaultRegion, region);
        }
        // A default profile that is not otherwise used must not redirect backups to another server.
        if let Some(endpoint) = self.get(S3_ENDPOINT).or(self.get("endpoint_url"))
            && (has_credentials || self.chosen != Chosen::Default)
            && builder.get_config_value(&Key::Endpoint).is_none()
        {
            builder = builder.with_endpoint(endpoint);
        }
        Ok((builder, has_credentials))
    }
}

/// The files of a profile. They are read for each request, so that keys can be rotated without a restart.
#[derive(Clone, Debug)]
struct Files {
    name: String,
    config: Option<PathBuf>,
    credentials: Option<PathBuf>,
}

impl Files {
    /// Reads the profile's settings from both files. Those in the credentials file take precedence.
    fn read(&self) -> Result<Settings, String> {
        let prefixed = format!("profile {}", self.name);
        let plain = self.name.as_str();
        // The config file names a section `[profile NAME]`, and the credentials file `[NAME]`. The default
        // profile may have either header in the config file.
        let in_config: &[&str] = if plain == "default" { &[plain, &prefixed] } else { &[&prefixed] };
        let mut found = None::<Settings>;
        let mut searched = Vec::new();
        for (path, headers) in [(&self.config, in_config), (&self.credentials, &[plain])] {
            let Some(path) = path else { continue };
            searched.push(path.display().to_string());
            match fs::read(path) {
                Ok(bytes) => {
                    let (text, ..) = encoding_rs::UTF_8.decode(&bytes);
                    if let Some(mut settings) = section(&text, headers) {
                        if let Some(name) = settings.get("services")
                            && let Some(mut services) = section(&text, &[&format!("services {name}")])
                        {
                            settings.remove("services");
                            settings.extend(
                                services.remove("s3.endpoint_url").map(|url| (S3_ENDPOINT.to_owned(), url)),
                            );
                        }
                        found.get_or_insert_default().extend(settings);
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(format!("cannot read {}: {error}", path.display())),
            }
        }
        found.ok_or_else(|| match searched.is_empty() {
            true => format!("there is no AWS profile {plain:?}: set HOME or AWS_SHARED_CREDENTIALS_FILE"),
            false => format!("there is no AWS profile {plain:?} in {}", searched.join(" or ")),
        })
    }

    /// The access keys in `settings`. Fails if one is missing or invalid.
    fn keys(&self, settings: &Settings) -> Result<AwsCredential, String> {
        let required = |key: &str| {
            // `object_store` panics if it cannot put a value into a header.
            let value = settings.get(key).filter(|value| value.bytes().all(|byte| byte.is_ascii_graphic()));
            value.cloned().ok_or_else(|| format!("the AWS profile {:?} has no valid {key}", self.name))
        };
        Ok(AwsCredential {
            key_id: required("aws_access_key_id")?,
            secret_key: required("aws_secret_access_key")?,
            token: settings
                .contains_key("aws_session_token")
                .then(|| required("aws_session_token"))
                .transpose()?,
        })
    }
}

#[async_trait]
impl CredentialProvider for Files {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let keys = self.read().and_then(|settings| self.keys(&settings));
        keys.map(Arc::new).map_err(|why| object_store::Error::Generic { store: "S3", source: why.into() })
    }
}

/// The settings in the sections of an INI file that have one of these headers; none without such a section.
fn section(text: &str, headers: &[&str]) -> Option<Settings> {
    let mut found = None::<Settings>;
    let mut is_inside = false;
    // A key without a value, such as `s3 =`, and its indentation. Lines that are indented further belong to
    // it.
    let mut parent: Option<(&str, usize)> = None;
    for line in text.lines() {
        let indentation = line.len() - line.trim_start().len();
        // Remove a comment at the end of the line.
        let line = [" #", " ;", "\t#", "\t;"]
            .iter()
            .fold(line, |line, mark| line.split(mark).next().unwrap_or(line));
        let line = line.trim();
        if line.is_empty() || line.starts_with(['#', ';']) {
            continue;
        }
        parent = parent.filter(|(_, above)| indentation > *above);
        if let Some((header, _)) = line.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            is_inside = headers.contains(&header.split_whitespace().collect::<Vec<_>>().join(" ").as_str());
            if is_inside {
                found.get_or_insert_default();
            }
        } else if let Some((key, value)) = line.split_once('=') {
            match (value.trim(), &mut found) {
                ("", _) => parent = parent.or(Some((key.trim(), indentation))),
                (value, Some(settings)) if is_inside => {
                    let above = parent.map(|(above, _)| format!("{above}.")).unwrap_or_default();
                    settings.insert((above + key.trim()).to_ascii_lowercase(), value.to_owned());
                }
                _ => {}
            }
        }
    }
    found
}
