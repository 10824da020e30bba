//! The URL and options of an origin, and the file `SYNC` in which a store keeps them.

use std::collections::BTreeMap;
use std::io::ErrorKind::NotFound;

use maniac_crypto::{GivenKey, KeyChoice};
use maniac_disk::os::ProcessSetting;
use maniac_disk::{read_whole, replace_whole};
use maniac_remote::{Bucket, RemoteError};
use maniac_store::Store;
use serde_json::{Map, Value, json};

use crate::error::{Result, SyncError};

const NAME: &str = "SYNC";
const KEYFILE: &str = "keyfile";
const MAX_BYTES: u64 = 1 << 20;

/// The options that this process was last given for a URL. Their secrets are never stored.
static GIVEN_OPTIONS: ProcessSetting<BTreeMap<String, String>> = ProcessSetting::unset();

/// A bucket, and the source of the key for its objects.
pub struct OriginLocation {
    pub(crate) bucket: Bucket,
    keyfile: Option<String>,
}

impl OriginLocation {
    /// Parses a URL, or the path of a folder. `options` is empty or a JSON object, with the options
    /// of a bucket and `keyfile`. Nothing is requested yet.
    ///
    /// # Errors
    /// `Remote` if the URL or an option is invalid.
    pub fn new(url: &str, options: &str) -> Result<OriginLocation> {
        let absolute =
            |path: &str| std::path::absolute(path).map_err(SyncError::io(path.as_ref(), "resolve"));
        let url = if url.contains("://") {
            url.to_owned()
        } else {
            maniac_remote::folder_url(&absolute(url)?)
        };

        // Take out `keyfile`, which the bucket does not know. Options that are not an object are
        // passed on unchanged, so that the bucket reports them.
        let mut object: Option<Map<String, Value>> = serde_json::from_str(options).ok();
        let keyfile = match object.as_mut().and_then(|object| object.remove(KEYFILE)) {
            // The same syntax can name other sources of a key, which are not accepted here.
            Some(Value::String(path))
                if matches!(KeyChoice::of_parameter(Some(&path)), KeyChoice::File(_)) =>
            {
                Some(absolute(&path)?.to_string_lossy().into_owned())
            }
            Some(_) => {
                return Err(RemoteError::BadOptions {
                    url,
                    reason: "keyfile must be the path of a file".into(),
                }
                .into());
            }
            None => None,
        };
        let options = match object {
            Some(object) => Value::Object(object).to_string(),
            None => options.to_owned(),
        };

        let bucket = Bucket::open(&url, &options)?;
        bucket.require_conditions("an origin")?;
        if !options.is_empty() {
            GIVEN_OPTIONS.update(|given| {
                given.insert(bucket.url().to_owned(), options);
            });
        }
        Ok(OriginLocation { bucket, keyfile })
    }

    /// Returns the origin that a store remembers.
    ///
    /// # Errors
    /// `NoOrigin` if there is none, and `Local` if the setting cannot be read.
    pub fn of(store: &Store) -> Result<OriginLocation> {
        let path = store.path().join(NAME);
        let bytes = match read_whole(&**store.disk(), &path, MAX_BYTES) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == NotFound => {
                return Err(SyncError::NoOrigin {
                    path: store.path().to_owned(),
                });
            }
            Err(error) => return Err(SyncError::io(&path, "read")(error)),
        };
        let setting: Value = serde_json::from_slice(&bytes)
            .map_err(std::io::Error::from)
            .map_err(SyncError::io(&path, "read"))?;
        let url = setting["url"].as_str().unwrap_or_default();
        let options = setting["options"].as_str();
        let keyfile = setting[KEYFILE].as_str();

        // The file has no secrets, so prefer the options that this process was given.
        let given = GIVEN_OPTIONS.get().remove(url);
        let bucket = Bucket::open(url, given.as_deref().or(options).unwrap_or_default())?;
        bucket.require_conditions("an origin")?;
        Ok(OriginLocation {
            bucket,
            keyfile: keyfile.map(str::to_owned),
        })
    }

    /// Returns the URL.
    pub fn url(&self) -> &str {
        self.bucket.url()
    }

    /// Durably writes `SYNC`, without the secret options.
    pub(crate) fn save(&self, store: &Store) -> Result<()> {
        let setting = json!({"url": self.url(), "options": self.bucket.public_options(), KEYFILE: self.keyfile});
        let disk = &**store.disk();
        let path = store.path().join(NAME);
        replace_whole(disk, &path, |file| {
            file.write_all_at(setting.to_string().as_bytes(), 0)?;
            file.sync_data()
        })
        .map_err(SyncError::io(&path, "write"))?;
        disk.sync_directory(store.path())
            .map_err(SyncError::io(&path, "write"))
    }

    /// Returns the key in `keyfile`, or else that of `default`.
    pub(crate) fn key(&self, default: &KeyChoice) -> Result<Option<GivenKey>> {
        let choice = match self.keyfile.as_deref() {
            Some(path) => KeyChoice::of_parameter(Some(path)),
            None => default.clone(),
        };
        choice
            .find()
            .map_err(|reason| SyncError::mismatch(self.url(), format!("needs a key, but {reason}")))
    }
}
