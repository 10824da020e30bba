//! A URL and its options, and the storage that they mean.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreScheme, RetryConfig};
use parking_lot::Mutex;
use serde_json::{Map, Value};
use url::Url;

use crate::credentials::with_profile;
use crate::error::{RemoteError, reason};
use crate::runtime::choose_cryptography;
use crate::transport::{Activity, Connector};

/// How long a request is tried again before it counts as failed. The next upload begins anew.
const PATIENCE: Duration = Duration::from_secs(20);
const DEFAULT_INTERVAL: Duration = Duration::from_secs(1);
/// What an option's name has that nobody may read.
const SECRET: [&str; 6] = ["secret", "token", "password", "sas", "key", "credential"];

/// When the pages of a store that is restored come here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WhenToFetch {
    /// Before it can be opened.
    Now,
    /// What is read at once, and the rest while the store is open.
    Background,
    /// What is read, and nothing else.
    OnDemand,
}

/// Where a store is copied to.
pub struct Place {
    pub storage: Arc<dyn ObjectStore>,
    pub activity: Arc<Activity>,
    pub prefix: Path,
    /// If that is a folder on this machine.
    pub folder: Option<PathBuf>,
    /// Endpoint and account, where the URL means another bucket with others.
    pub server: String,
    /// How long commits gather before they are sent.
    pub interval: Duration,
    pub when_to_fetch: WhenToFetch,
    /// The options that may be written down: JSON.
    pub shown_options: String,
}

/// What lies in `memory:`, for tests.
static MEMORY: LazyLock<Mutex<BTreeMap<String, Arc<InMemory>>>> = LazyLock::new(Mutex::default);

/// `options` is a JSON object, or empty.
pub fn parse(text: &str, options: &str) -> Result<Place, RemoteError> {
    let bad = |reason: &str| RemoteError::BadUrl { url: without_secrets(text), reason: reason.to_owned() };
    let bad_options = |reason: String| RemoteError::BadOptions { url: without_secrets(text), reason };
    let mut options = object(options).map_err(bad_options)?;
    integrity_check(options.remove(INTEGRITY_CHECK)).map_err(bad_options)?;
    let shown: Map<String, Value> = options
        .iter()
        .filter(|(name, value)| !is_secret(name, value))
        .map(|(name, value)| (name.clone(), Value::String(value.clone())))
        .collect();
    let interval = options.remove("flush_interval").map_or(Ok(DEFAULT_INTERVAL), |text| interval(&text));
    let interval = interval.map_err(bad_options)?;
    let when_to_fetch = match options.remove("fetch").as_deref() {
        None | Some("now") => WhenToFetch::Now,
        Some("background") => WhenToFetch::Background,
        Some("on_demand") => WhenToFetch::OnDemand,
        Some(other) => return Err(bad_options(format!("fetch is now, background or on_demand, not \"{other}\""))),
    };

    let url: Url = text.parse().map_err(|_| bad("it is no URL, such as s3://bucket/prefix"))?;
    if !url.username().is_empty() || url.password().is_some() || url.query().is_some() {
        return Err(bad("credentials and options belong into environment variables, or into the second argument"));
    }
    let (scheme, prefix) =
        ObjectStoreScheme::parse(&url).map_err(|_| bad("its scheme is not known; s3, gs, az and file are"))?;
    choose_cryptography();
    let (mut folder, mut server) = (None, String::new());
    let retry = RetryConfig { retry_timeout: PATIENCE, ..RetryConfig::default() };
    let activity = Arc::<Activity>::default();
    let connector = Connector(activity.clone());
    let built: object_store::Result<Arc<dyn ObjectStore>> = match scheme {
        ObjectStoreScheme::AmazonS3 => {
            let with = |builder: AmazonS3Builder, key, value: &str| builder.with_config(key, value);
            let builder = AmazonS3Builder::from_env().with_url(text).with_retry(retry).with_http_connector(connector);
            let builder = with_profile(configured(builder, &options, with).map_err(bad_options)?);
            check_requests(&builder).map_err(bad_options)?;
            let endpoint = builder.get_config_value(&AmazonS3ConfigKey::Endpoint);
            server.extend(endpoint.clone());
            // S3 takes nothing without a checksum into a bucket that locks its objects. Not all others know checksums.
            let builder = if endpoint.is_none() { builder.with_checksum_algorithm(Checksum::SHA256) } else { builder };
            let plain = endpoint.is_some_and(|endpoint| endpoint.starts_with("http://"));
            builder.with_allow_http(plain).build().map(|built| Arc::new(built) as _)
        }
        ObjectStoreScheme::GoogleCloudStorage => {
            let builder =
                GoogleCloudStorageBuilder::from_env().with_url(text).with_retry(retry).with_http_connector(connector);
            let builder = configured(builder, &options, |builder, key, value| builder.with_config(key, value));
            builder.map_err(bad_options)?.build().map(|built| Arc::new(built) as _)
        }
        ObjectStoreScheme::MicrosoftAzure => {
            let builder =
                MicrosoftAzureBuilder::from_env().with_url(text).with_retry(retry).with_http_connector(connector);
            let builder = configured(builder, &options, |builder, key, value| builder.with_config(key, value));
            let builder = builder.map_err(bad_options)?;
            let keys = [AzureConfigKey::Endpoint, AzureConfigKey::AccountName];
            server.extend(keys.iter().filter_map(|key| builder.get_config_value(key)));
            let builder = if server.starts_with("http://") { builder.with_allow_http(true) } else { builder };
            builder.build().map(|built| Arc::new(built) as _)
        }
        ObjectStoreScheme::Local => {
            no_more(&options).map_err(bad_options)?;
            folder = Some(url.to_file_path().map_err(|()| bad("it has no path on this machine"))?);
            Ok(Arc::new(LocalFileSystem::new().with_fsync(true)))
        }
        ObjectStoreScheme::Memory => {
            no_more(&options).map_err(bad_options)?;
            Ok(MEMORY.lock().entry(text.to_owned()).or_default().clone())
        }
        _ => return Err(bad("a store needs storage that writes under conditions, and a web server doesn't")),
    };
    let storage = built.map_err(|error| bad(&reason(&error)))?;
    let shown_options = if shown.is_empty() { String::new() } else { Value::Object(shown).to_string() };
    Ok(Place { storage, activity, prefix, folder, server, interval, when_to_fetch, shown_options })
}

/// Refuses settings that no request can be made of: `object_store` panics when it signs one.
fn check_requests(builder: &AmazonS3Builder) -> Result<(), String> {
    use AmazonS3ConfigKey::{AccessKeyId, Endpoint, Region, Token};
    for key in [Endpoint, Region, AccessKeyId, Token] {
        if builder.get_config_value(&key).is_some_and(|value| !value.chars().all(|char| char.is_ascii_graphic())) {
            return Err(format!("{} has a space, a line break or a letter that is not ASCII", key.as_ref()));
        }
    }
    let is_web = |text: String| text.parse::<Url>().is_ok_and(|url| ["http", "https"].contains(&url.scheme()));
    match builder.get_config_value(&Endpoint).is_none_or(is_web) {
        true => Ok(()),
        false => Err("the endpoint is no URL, such as http://localhost:9000".into()),
    }
}

fn is_secret(name: &str, value: &str) -> bool {
    let name = name.to_lowercase();
    // These only say which key the server is to use. Without them the next process would upload with another one.
    let names_a_key = name.ends_with("sse_kms_key_id") || name.ends_with("sse_bucket_key_enabled");
    let has_password = (name.ends_with("url") || name.ends_with("endpoint")) && value.contains('@');
    has_password || !names_a_key && SECRET.iter().any(|secret| name.contains(secret))
}

/// A URL as messages have it: without user, password and query.
fn without_secrets(url: &str) -> String {
    let scheme = url.find("://").map_or(0, |at| at + 3);
    let rest = url[scheme..].rsplit('@').next().unwrap_or_default();
    [&url[..scheme], rest.split('?').next().unwrap_or_default()].concat()
}

const INTEGRITY_CHECK: &str = "integrity_check";

fn integrity_check(value: Option<String>) -> Result<bool, String> {
    value.map_or(Ok(false), |value| {
        value.parse().map_err(|_| format!("{INTEGRITY_CHECK} is true or false, not \"{value}\""))
    })
}

/// Whether options ask the host to look through a store that it has restored.
pub fn asks_for_integrity_check(options: &str) -> bool {
    object(options).and_then(|mut options| integrity_check(options.remove(INTEGRITY_CHECK))) == Ok(true)
}

/// The options by name.
fn object(text: &str) -> Result<BTreeMap<String, String>, String> {
    if text.trim().is_empty() {
        return Ok(BTreeMap::new());
    }
    let expected = || "they are a JSON object, such as '{\"region\": \"eu-central-1\"}'".to_owned();
    let values: Map<String, Value> = serde_json::from_str(text).map_err(|_| expected())?;
    let text = |(name, value): (String, Value)| match value {
        Value::String(text) => Ok((name, text)),
        Value::Bool(_) | Value::Number(_) => Ok((name, value.to_string())),
        _ => Err(format!("\"{name}\" is neither a text nor a number")),
    };
    values.into_iter().map(text).collect()
}

fn configured<B, K: FromStr>(
    builder: B,
    options: &BTreeMap<String, String>,
    with: impl Fn(B, K, &str) -> B,
) -> Result<B, String> {
    options.iter().try_fold(builder, |builder, (name, value)| {
        let key = name.to_lowercase().parse().map_err(|_| unknown(name))?;
        Ok(with(builder, key, value))
    })
}

fn no_more(options: &BTreeMap<String, String>) -> Result<(), String> {
    options.keys().next().map_or(Ok(()), |name| Err(unknown(name)))
}

fn unknown(name: &str) -> String {
    format!("\"{name}\" is not known there")
}

fn interval(text: &str) -> Result<Duration, String> {
    let span = text.parse::<jiff::SignedDuration>().ok().and_then(|span| Duration::try_from(span).ok());
    span.filter(|span| !span.is_zero()).ok_or_else(|| format!("flush_interval is a time such as '5s', not \"{text}\""))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(url: &str, options: &str) -> String {
        parse(url, options).map(|_| ()).unwrap_err().to_string()
    }

    #[test]
    fn keeps_secrets_to_itself() {
        let options =
            r#"{"region": "x", "aws_secret_access_key": "s3cret", "access_key_id": "id", "flush_interval": "5s"}"#;
        let place = parse("s3://bucket/some/prefix", options).unwrap();
        assert_eq!(place.shown_options, r#"{"flush_interval":"5s","region":"x"}"#);
        assert_eq!((place.interval.as_secs(), place.prefix.as_ref()), (5, "some/prefix"));
        assert!(is_secret("proxy_url", "http://me:s3cret@proxy:3128") && !is_secret("proxy_url", "http://proxy:3128"));
        assert!(is_secret("proxy_url", "me:s3cret@proxy:3128") && is_secret("endpoint", "https://token@host"));
        assert!(is_secret("aws_sse_customer_key_base64", "a2V5") && !is_secret("aws_sse_kms_key_id", "alias/backups"));
    }

    #[test]
    fn says_what_is_wrong() {
        for (url, options, expected) in [
            ("bucket/prefix", "", "it is no URL"),
            ("ftp://host/x", "", "its scheme is not known"),
            ("https://example.com/x", "", "a web server doesn't"),
            ("s3://id:secret@bucket/x", "", "credentials and options belong into"),
            ("s3://bucket/x", "region", "they are a JSON object"),
            ("s3://bucket/x", r#"{"regoin": "x"}"#, "\"regoin\" is not known there"),
            ("file:///tmp/x", r#"{"region": "x"}"#, "\"region\" is not known there"),
            ("s3://bucket/x", r#"{"flush_interval": "soon"}"#, "a time such as '5s'"),
            ("s3://bucket/x", r#"{"fetch": "never"}"#, "fetch is now, background or on_demand"),
        ] {
            let message = refused(url, options);
            assert!(message.contains(expected), "{url} {options}: {message}");
        }
    }
}
