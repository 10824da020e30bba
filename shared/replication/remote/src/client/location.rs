//! Parses a bucket's URL and options, and builds the `object_store` client for them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use maniac_base::duration;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreScheme, RetryConfig};
use parking_lot::Mutex;
use serde_json::{Map, Value};
use url::Url;

use crate::client::credentials::with_profile;
use crate::client::runtime::install_tls_provider;
use crate::client::transport::{Activity, Connector};
use crate::error::{RemoteError, public_url, reason};

/// The time for which `object_store` retries a request before it reports a failure.
const TIMEOUT: Duration = Duration::from_secs(20);
const DEFAULT_INTERVAL: Duration = Duration::from_secs(1);
const DEFAULT_LEASE_TIMEOUT: Duration = Duration::from_secs(30);
/// An option is secret if its name contains one of these words.
const SECRET: [&str; 6] = ["secret", "token", "password", "sas", "key", "credential"];

/// Determines when a restore downloads the pages of its checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FetchMode {
    /// Before the restore returns.
    Now,
    /// On demand, and also in the background while the store is open.
    Background,
    /// Only when they are read.
    OnDemand,
}

/// A storage client, a prefix and the options that apply to it.
#[derive(Clone)]
pub(crate) struct RemoteLocation {
    pub client: Arc<Client>,
    pub activity: Arc<Activity>,
    pub prefix: Path,
    /// The directory of a `file://` URL.
    pub folder: Option<PathBuf>,
    /// The configured endpoint and account, which the URL does not include.
    pub server: String,
    /// The pause between uploads, during which commits are batched.
    pub interval: Duration,
    /// The time without a renewal after which another instance may take the lease.
    pub lease_timeout: Duration,
    pub fetch_mode: FetchMode,
    /// True if the operator has declared that only one instance writes, so writes have no
    /// conditions.
    pub has_single_writer: bool,
    /// The options as JSON, without secrets, so that they may be stored.
    pub public_options: String,
}

/// A storage client, and the URL and options from which it can be built again.
pub(crate) struct Client {
    storage: Mutex<Arc<dyn ObjectStore>>,
    url: String,
    pub options: String,
}

impl RemoteLocation {
    /// Returns the client. After the server has rejected a request, the credentials are read again
    /// from their files or their program, because they may have been rotated.
    pub(crate) fn storage(&self) -> Arc<dyn ObjectStore> {
        let Client {
            storage,
            url,
            options,
        } = &*self.client;
        if self.activity.take_rejection() {
            match parse_with(url, options, self.activity.clone()) {
                // The new client must reach the same server, or it would write to another bucket.
                Ok(renewed) if renewed.server == self.server => {
                    *storage.lock() = renewed.client.storage.lock().clone()
                }
                Ok(_) => tracing::warn!(
                    "the profile now names another endpoint; keeping the old credentials"
                ),
                Err(error) => tracing::warn!(%error, "cannot read the credentials again"),
            }
        }
        storage.lock().clone()
    }
}

/// The buckets of `memory:` URLs. Only unit tests have them, because such a backup would be lost
/// with its process.
#[cfg(test)]
static MEMORY: Mutex<BTreeMap<String, Arc<object_store::memory::InMemory>>> =
    Mutex::new(BTreeMap::new());

/// Parses a URL and its options, which are a JSON object or empty.
pub(crate) fn parse(text: &str, options: &str) -> Result<RemoteLocation, RemoteError> {
    parse_with(text, options, Arc::default())
}

fn parse_with(
    text: &str,
    json: &str,
    activity: Arc<Activity>,
) -> Result<RemoteLocation, RemoteError> {
    let bad_url = |reason: &str| RemoteError::BadUrl {
        url: public_url(text),
        reason: reason.to_owned(),
    };
    let bad_options = |reason: String| RemoteError::BadOptions {
        url: public_url(text),
        reason,
    };

    // Take out Maniac's own options. The remaining ones configure the storage client.
    let mut options = parse_json_options(json).map_err(bad_options)?;
    // The host acts on this option after a restore, so it is only validated here.
    take_flag(&mut options, INTEGRITY_CHECK).map_err(bad_options)?;
    let public: Map<String, Value> = options
        .iter()
        .filter(|(name, value)| !is_secret(name, value))
        .map(|(name, value)| (name.clone(), Value::String(value.clone())))
        .collect();
    let interval = match options.remove("upload_interval") {
        // The last argument is the shortest duration that is accepted.
        Some(text) => duration::parse_option("upload_interval", &text, Duration::from_millis(1))
            .map_err(bad_options)?,
        None => DEFAULT_INTERVAL,
    };
    let lease_timeout = match options.remove("lease_timeout") {
        Some(text) => duration::parse_option("lease_timeout", &text, Duration::from_secs(1))
            .map_err(bad_options)?,
        None => DEFAULT_LEASE_TIMEOUT,
    };
    let has_single_writer = take_flag(&mut options, "single_writer").map_err(bad_options)?;
    let fetch_mode = match options.remove("fetch").as_deref() {
        None | Some("now") => FetchMode::Now,
        Some("background") => FetchMode::Background,
        Some("on_demand") => FetchMode::OnDemand,
        Some(other) => {
            return Err(bad_options(format!(
                "fetch must be now, background or on_demand, not \"{other}\""
            )));
        }
    };

    // Check the URL. It appears in messages and in files, so it must not contain secrets.
    let url: Url = text
        .parse()
        .map_err(|_| bad_url("it is not a URL such as s3://bucket/prefix"))?;
    if !url.username().is_empty() || url.password().is_some() || url.query().is_some() {
        return Err(bad_url(
            "the URL must not contain a user, a password or a query string: give credentials and options in \
             environment variables, or in the JSON options argument of maniac_remote or maniac_restore",
        ));
    }
    let unknown_scheme = || bad_url("its scheme is not known: use s3, gs, az or file");
    let (scheme, prefix) = ObjectStoreScheme::parse(&url).map_err(|_| unknown_scheme())?;

    // Build the client for the URL's scheme.
    install_tls_provider();
    let mut folder = None;
    // `server` gets the endpoint or the account, which the URL itself does not name.
    let mut server = String::new();
    let retry = RetryConfig {
        retry_timeout: TIMEOUT,
        ..RetryConfig::default()
    };
    let connector = Connector(activity.clone());
    let built: object_store::Result<Arc<dyn ObjectStore>> = match scheme {
        ObjectStoreScheme::AmazonS3 => {
            // Unlike in `object_store`, the option `endpoint` overrides AWS_ENDPOINT_URL_S3.
            let with = |builder: AmazonS3Builder, key, value: &str| match key {
                AmazonS3ConfigKey::Endpoint => {
                    builder.with_config(AmazonS3ConfigKey::S3Endpoint, value)
                }
                key => builder.with_config(key, value),
            };
            let builder = AmazonS3Builder::from_env()
                .with_url(text)
                .with_retry(retry)
                .with_http_connector(connector);
            let builder = configured(builder, &options, with).map_err(bad_options)?;
            // Settings that are still missing come from the user's AWS profile.
            let builder = with_profile(with_one_endpoint(builder));
            check_requests(&builder).map_err(bad_options)?;
            let endpoint = builder.get_config_value(&AmazonS3ConfigKey::Endpoint);
            server.extend(endpoint.clone());
            // S3 requires checksums with Object Lock, but not all compatible servers support them,
            // so send them only to AWS itself.
            let builder = if endpoint.is_none() {
                builder.with_checksum_algorithm(Checksum::SHA256)
            } else {
                builder
            };
            let is_plain_http = endpoint.is_some_and(|endpoint| endpoint.starts_with("http://"));
            builder
                .with_allow_http(is_plain_http)
                .build()
                .map(|built| Arc::new(built) as _)
        }
        ObjectStoreScheme::GoogleCloudStorage => {
            let builder = GoogleCloudStorageBuilder::from_env()
                .with_url(text)
                .with_retry(retry)
                .with_http_connector(connector);
            let builder = configured(builder, &options, |builder, key, value| {
                builder.with_config(key, value)
            });
            builder
                .map_err(bad_options)?
                .build()
                .map(|built| Arc::new(built) as _)
        }
        ObjectStoreScheme::MicrosoftAzure => {
            let builder = MicrosoftAzureBuilder::from_env()
                .with_url(text)
                .with_retry(retry)
                .with_http_connector(connector);
            let builder = configured(builder, &options, |builder, key, value| {
                builder.with_config(key, value)
            });
            let builder = builder.map_err(bad_options)?;
            let keys = [AzureConfigKey::Endpoint, AzureConfigKey::AccountName];
            server.extend(keys.iter().filter_map(|key| builder.get_config_value(key)));
            let builder = if server.starts_with("http://") {
                builder.with_allow_http(true)
            } else {
                builder
            };
            builder.build().map(|built| Arc::new(built) as _)
        }
        ObjectStoreScheme::Local => {
            reject_options(&options).map_err(bad_options)?;
            folder = Some(url.to_file_path().map_err(|()| {
                bad_url("it has no path on this machine: write file:///absolute/path")
            })?);
            Ok(Arc::new(LocalFileSystem::new().with_fsync(true)))
        }
        #[cfg(test)]
        ObjectStoreScheme::Memory => Ok(MEMORY.lock().entry(text.to_owned()).or_default().clone()),
        ObjectStoreScheme::Http => {
            return Err(bad_url(
                "a web server doesn't support conditional writes: use object storage",
            ));
        }
        _ => return Err(unknown_scheme()),
    };

    let storage = Mutex::new(built.map_err(|error| bad_url(&reason(&error)))?);
    let client = Arc::new(Client {
        storage,
        url: text.to_owned(),
        options: json.to_owned(),
    });
    let public_options = if public.is_empty() {
        String::new()
    } else {
        Value::Object(public).to_string()
    };
    Ok(RemoteLocation {
        client,
        activity,
        prefix,
        folder,
        server,
        interval,
        lease_timeout,
        fetch_mode,
        has_single_writer,
        public_options,
    })
}

/// Returns the `file://` URL of an absolute path.
pub fn folder_url(path: &std::path::Path) -> String {
    // Parsing resolves `..`, which `object_store` rejects.
    let url = Url::from_file_path(path)
        .ok()
        .and_then(|url| Url::parse(url.as_str()).ok());
    url.map_or_else(|| path.display().to_string(), String::from)
}

/// Copies the endpoint for S3 to the general one, over which it takes precedence.
fn with_one_endpoint(builder: AmazonS3Builder) -> AmazonS3Builder {
    match builder.get_config_value(&AmazonS3ConfigKey::S3Endpoint) {
        Some(endpoint) => builder.with_endpoint(endpoint),
        None => builder,
    }
}

/// Rejects settings that would make `object_store` panic when it signs a request.
fn check_requests(builder: &AmazonS3Builder) -> Result<(), String> {
    use AmazonS3ConfigKey::{AccessKeyId, Endpoint, Region, Token};
    for key in [Endpoint, Region, AccessKeyId, Token] {
        if builder
            .get_config_value(&key)
            .is_some_and(|value| !value.chars().all(|char| char.is_ascii_graphic()))
        {
            return Err(format!(
                "{} must not contain a space, a line break or a non-ASCII character",
                key.as_ref()
            ));
        }
    }
    let is_web = |text: String| {
        text.parse::<Url>()
            .is_ok_and(|url| ["http", "https"].contains(&url.scheme()))
    };
    if builder.get_config_value(&Endpoint).is_none_or(is_web) {
        Ok(())
    } else {
        Err("the endpoint is not a URL such as http://localhost:9000".into())
    }
}

/// Returns true if an option must not be saved in the store or shown in a message.
fn is_secret(name: &str, value: &str) -> bool {
    let name = name.to_lowercase();
    // These options only select a server-side key, and other processes must use the same one.
    let names_a_key = name.ends_with("sse_kms_key_id") || name.ends_with("sse_bucket_key_enabled");
    let has_password = (name.ends_with("url") || name.ends_with("endpoint")) && value.contains('@');
    has_password || (!names_a_key && SECRET.iter().any(|secret| name.contains(secret)))
}

const INTEGRITY_CHECK: &str = "integrity_check";

/// Removes a boolean option and returns its value. An absent one is false.
fn take_flag(options: &mut BTreeMap<String, String>, name: &str) -> Result<bool, String> {
    let Some(value) = options.remove(name) else {
        return Ok(false);
    };
    value
        .parse()
        .map_err(|_| format!("{name} must be true or false, not \"{value}\""))
}

/// Returns true if the JSON options ask the host to run an integrity check after a restore.
pub fn asks_for_integrity_check(options: &str) -> bool {
    let Ok(mut options) = parse_json_options(options) else {
        return false;
    };
    take_flag(&mut options, INTEGRITY_CHECK) == Ok(true)
}

/// Parses the JSON options into a map.
fn parse_json_options(text: &str) -> Result<BTreeMap<String, String>, String> {
    if text.trim().is_empty() {
        return Ok(BTreeMap::new());
    }
    let expected =
        || "they must be a JSON object, such as '{\"region\": \"eu-central-1\"}'".to_owned();
    let values: Map<String, Value> = serde_json::from_str(text).map_err(|_| expected())?;
    let option = |(name, value)| match value {
        Value::String(text) => Ok((name, text)),
        Value::Bool(_) | Value::Number(_) => Ok((name, value.to_string())),
        _ => Err(format!(
            "\"{name}\" must be a string, a number or a boolean"
        )),
    };
    values.into_iter().map(option).collect()
}

/// Applies each option to a client's builder by calling `with`. Fails on an unknown name.
fn configured<B, K: FromStr>(
    mut builder: B,
    options: &BTreeMap<String, String>,
    with: impl Fn(B, K, &str) -> B,
) -> Result<B, String> {
    for (name, value) in options {
        let key = name
            .to_lowercase()
            .parse()
            .map_err(|_| unknown_option(name))?;
        builder = with(builder, key, value);
    }
    Ok(builder)
}

fn reject_options(options: &BTreeMap<String, String>) -> Result<(), String> {
    match options.keys().next() {
        Some(name) => Err(unknown_option(name)),
        None => Ok(()),
    }
}

fn unknown_option(name: &str) -> String {
    format!("\"{name}\" is not an option of this storage type")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(url: &str, options: &str) -> String {
        parse(url, options).map(|_| ()).unwrap_err().to_string()
    }

    #[test]
    fn public_options_omit_secrets() {
        let options = r#"{"region": "x", "aws_secret_access_key": "s3cret", "access_key_id": "id", "upload_interval": "5s"}"#;
        let location = parse("s3://bucket/some/prefix", options).unwrap();
        assert_eq!(
            location.public_options,
            r#"{"region":"x","upload_interval":"5s"}"#
        );
        assert_eq!(location.interval.as_secs(), 5);
        assert_eq!(location.prefix.as_ref(), "some/prefix");

        assert!(is_secret("proxy_url", "http://me:s3cret@proxy:3128"));
        assert!(!is_secret("proxy_url", "http://proxy:3128"));
        assert!(is_secret("proxy_url", "me:s3cret@proxy:3128"));
        assert!(is_secret("endpoint", "https://token@host"));
        assert!(is_secret("aws_sse_customer_key_base64", "a2V5"));
        assert!(!is_secret("aws_sse_kms_key_id", "alias/backups"));
    }

    #[test]
    fn rejects_invalid_urls_and_options() {
        for (url, options, expected) in [
            ("bucket/prefix", "", "it is not a URL"),
            ("ftp://host/x", "", "its scheme is not known"),
            ("https://example.com/x", "", "a web server doesn't"),
            (
                "s3://id:secret@bucket/x",
                "",
                "must not contain a user, a password or a query string",
            ),
            ("s3://bucket/x", "region", "they must be a JSON object"),
            (
                "s3://bucket/x",
                r#"{"regoin": "x"}"#,
                "\"regoin\" is not an option of this storage type",
            ),
            (
                "file:///tmp/x",
                r#"{"region": "x"}"#,
                "\"region\" is not an option of this storage type",
            ),
            (
                "s3://bucket/x",
                r#"{"upload_interval": "soon"}"#,
                "upload_interval must be a duration",
            ),
            (
                "s3://bucket/x",
                r#"{"fetch": "never"}"#,
                "fetch must be now, background or on_demand",
            ),
        ] {
            let message = refused(url, options);
            assert!(message.contains(expected), "{url} {options}: {message}");
        }
    }
}
