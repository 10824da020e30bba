//! Reads AWS credentials from the shared `config` and `credentials` files. The settings and the
//! output of a credential process follow the "AWS SDKs and Tools Reference Guide".
//!
//! Credentials expire in real time, so this module uses the system's clock directly.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use maniac_disk::Disk;
use maniac_disk::os::{Os, read_user_file};
use object_store::CredentialProvider;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredential};
use serde_json::Value;
use tokio::sync::Mutex;

/// The time that a credential process may run.
const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Credentials are renewed this long before they expire, or halfway through a short lifetime.
const MARGIN_MS: i64 = 5 * 60 * 1000;

/// Fills in the settings that no environment variable or option has set. Credentials from different
/// sources are never mixed.
pub(crate) fn with_profile(builder: AmazonS3Builder) -> AmazonS3Builder {
    Profile::find().fill(builder)
}

struct Profile {
    name: String,
    settings: BTreeMap<String, String>,
}

impl Profile {
    /// Reads the profile that `AWS_PROFILE` names. A missing or unreadable file has no settings.
    fn find() -> Profile {
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        let file = |name: &str, default: &str| {
            let path = match variable(name) {
                Some(path) => PathBuf::from(path),
                None => PathBuf::from(variable("HOME")?).join(".aws").join(default),
            };
            read_user_file(&path).ok()
        };
        let name = variable("AWS_PROFILE").unwrap_or_else(|| "default".to_owned());
        let config = file("AWS_CONFIG_FILE", "config").unwrap_or_default();
        let secrets = file("AWS_SHARED_CREDENTIALS_FILE", "credentials").unwrap_or_default();

        // A setting in a later section overrides the same one in an earlier section.
        let sections = [
            section(&config, &format!("profile {name}")),
            section(&config, &name),
            section(&secrets, &name),
        ];
        Profile {
            name,
            settings: sections.into_iter().flatten().collect(),
        }
    }

    fn fill(&self, mut builder: AmazonS3Builder) -> AmazonS3Builder {
        let mut names = vec!["region", "endpoint_url"];
        // Take credentials from the profile only if the caller has supplied no access key.
        if builder
            .get_config_value(&AmazonS3ConfigKey::AccessKeyId)
            .is_none()
        {
            match self.program() {
                Some(program) => {
                    builder = builder.with_credentials(Arc::new(RenewingProvider::new(program)))
                }
                None => names.extend([
                    "aws_access_key_id",
                    "aws_secret_access_key",
                    "aws_session_token",
                ]),
            }
        }
        for name in names {
            let key: AmazonS3ConfigKey = name.parse().expect("the storage knows these names");
            if builder.get_config_value(&key).is_none()
                && let Some(value) = self.settings.get(name)
            {
                builder = builder.with_config(key, value);
            }
        }
        builder
    }

    /// Returns the program that supplies the credentials, if the profile needs one. Assumed roles
    /// and single sign-on are delegated to the AWS CLI.
    fn program(&self) -> Option<Program> {
        let has = |name: &str| self.settings.contains_key(name);
        if ["role_arn", "sso_session", "sso_start_url", "login_session"]
            .into_iter()
            .any(has)
        {
            let command = [
                "aws",
                "configure",
                "export-credentials",
                "--profile",
                &self.name,
            ]
            .map(str::to_owned);
            return Some(Program {
                title: format!("`{}`", command.join(" ")),
                command: command.into(),
            });
        }

        // Static keys take precedence over a credential process.
        if has("aws_access_key_id") {
            return None;
        }
        let line = self.settings.get("credential_process")?;
        let title = format!("the credential_process of profile \"{}\"", self.name);
        Some(Program {
            title,
            command: ["/bin/sh", "-c", line].map(str::to_owned).into(),
        })
    }
}

/// Parses one section of an INI file, skipping nested settings.
fn section(text: &str, name: &str) -> Vec<(String, String)> {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let mut inside = false;
    // A line that is indented further than the previous setting is nested in it.
    let mut last_indent = usize::MAX;
    let mut settings = Vec::new();
    for line in text
        .lines()
        .filter(|line| !line.trim_start().starts_with(['#', ';']))
    {
        if let Some((header, _)) = line
            .trim()
            .strip_prefix('[')
            .and_then(|line| line.split_once(']'))
        {
            inside = header.trim() == name;
            last_indent = usize::MAX;
        } else if inside
            && indent(line) <= last_indent
            && let Some((key, value)) = line.split_once('=')
        {
            last_indent = indent(line);
            settings.push((key.trim().to_lowercase(), value.trim().to_owned()));
        }
    }
    settings
}

/// A credential process. Its arguments and output may be secret, so messages use only `title`.
#[derive(Clone)]
struct Program {
    title: String,
    command: Vec<String>,
}

impl Program {
    fn run(&self, timeout: Duration) -> Result<Keys, String> {
        let mut command = Command::new(&self.command[0]);
        command
            .args(&self.command[1..])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::null());
        let cannot_run = |error: std::io::Error| format!("can't be run: {error}");
        let mut child = command.spawn().map_err(cannot_run)?;
        let began = Os.monotonic_ns();
        // The output fits into the pipe's buffer, so the process can exit before it is read.
        while child.try_wait().map_err(cannot_run)?.is_none() {
            if Duration::from_nanos(Os.monotonic_ns() - began) > timeout {
                child.kill().map_err(cannot_run)?;
                child.wait().map_err(cannot_run)?;
                return Err(format!(
                    "has not answered within {} seconds",
                    timeout.as_secs()
                ));
            }
            Os.sleep(POLL_INTERVAL);
        }

        let output = child.wait_with_output().map_err(cannot_run)?;
        if !output.status.success() {
            return Err(format!(
                "has failed ({}): run it yourself to see why",
                output.status
            ));
        }
        let keys = Keys::read(&output.stdout, Os.now_ms());
        keys.ok_or_else(|| "has not printed JSON with AccessKeyId and SecretAccessKey".to_owned())
    }
}

struct Keys {
    credential: Arc<AwsCredential>,
    /// The times of renewal and of expiry, in milliseconds since the Unix epoch.
    renew_ms: i64,
    expire_ms: i64,
}

impl Keys {
    /// Parses a credential process's output. Returns `None` if a required field is invalid.
    fn read(json: &[u8], now_ms: i64) -> Option<Keys> {
        let json: Value = serde_json::from_slice(json).ok()?;
        // `object_store` panics if a credential is not a valid HTTP header value, so treat such a
        // credential as missing.
        let is_plain = |text: &&str| text.chars().all(|char| char.is_ascii_graphic());
        let text = |name: &str| json[name].as_str().filter(is_plain).map(str::to_owned);
        let key_id = text("AccessKeyId")?;
        let secret_key = text("SecretAccessKey")?;
        let token = text("SessionToken").filter(|token| !token.is_empty());
        let expire_ms = match json["Expiration"].as_str() {
            Some(time) => time.parse::<jiff::Timestamp>().ok()?.as_millisecond(),
            // Credentials without an expiration are permanent.
            None => i64::MAX,
        };
        let renew_ms = expire_ms - MARGIN_MS.min((expire_ms - now_ms) / 2);
        Some(Keys {
            credential: Arc::new(AwsCredential {
                key_id,
                secret_key,
                token,
            }),
            renew_ms,
            expire_ms,
        })
    }
}

/// Caches the output of a credential process, and reruns it before the credentials expire.
struct RenewingProvider {
    program: Program,
    keys: Arc<Mutex<Option<Keys>>>,
}

impl RenewingProvider {
    fn new(program: Program) -> RenewingProvider {
        RenewingProvider {
            program,
            keys: Arc::default(),
        }
    }

    async fn keys(&self) -> Result<Arc<AwsCredential>, String> {
        let mut cached = self.keys.clone().lock_owned().await;
        if let Some(keys) = cached.as_ref().filter(|keys| Os.now_ms() < keys.renew_ms) {
            return Ok(keys.credential.clone());
        }
        let program = self.program.clone();
        // The renewal continues if this request is cancelled, so that the next one benefits.
        let renew = move || match program.run(TIMEOUT) {
            Ok(keys) => Ok(cached.insert(keys).credential.clone()),
            Err(error) => {
                tracing::warn!(program = %program.title, %error, "cannot renew the credentials");
                match cached.as_ref() {
                    // Keep using the old credentials until they expire.
                    Some(keys) if Os.now_ms() < keys.expire_ms => Ok(keys.credential.clone()),
                    _ => Err(error),
                }
            }
        };
        tokio::task::spawn_blocking(renew)
            .await
            .map_err(|error| error.to_string())?
    }
}

impl std::fmt::Debug for RenewingProvider {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(&self.program.title)
    }
}

#[async_trait]
impl CredentialProvider for RenewingProvider {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        self.keys()
            .await
            .map_err(|reason| object_store::Error::Generic {
                store: "S3",
                source: format!("{} {reason}", self.program.title).into(),
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::runtime::sync_await;

    fn profile(settings: &str) -> Profile {
        Profile {
            name: "dev".into(),
            settings: section(&format!("[dev]\n{settings}"), "dev")
                .into_iter()
                .collect(),
        }
    }

    fn key_id(renewed: &Arc<RenewingProvider>) -> Result<String, String> {
        let renewed = renewed.clone();
        let got = sync_await(async move { renewed.get_credential().await }, &|| true)
            .unwrap()
            .unwrap();
        got.map(|credential| credential.key_id.clone())
            .map_err(|error| error.to_string())
    }

    #[test]
    fn reads_one_section() {
        let text = "[default]\n  a = A\n  B=b\n[profile dev] # x\n# no = 1\nregion=eu\ns3 =\n  region = 1\n[other]\nregion=no";
        let settings_of = |name| {
            section(text, name)
                .into_iter()
                .map(|(key, value)| key + ":" + &value)
                .collect::<Vec<_>>()
        };
        assert_eq!(settings_of("profile dev"), ["region:eu", "s3:"]);
        assert_eq!(settings_of("default"), ["a:A", "b:b"]);
        assert!(settings_of("missing").is_empty());
    }

    #[test]
    fn a_role_comes_before_keys_and_keys_before_a_process() {
        let command = |settings| {
            profile(settings)
                .program()
                .map(|program| program.command.join(" "))
        };
        let by_aws = Some("aws configure export-credentials --profile dev".to_owned());
        assert_eq!(command("role_arn = x\naws_access_key_id = A"), by_aws);
        assert_eq!(command("sso_session = x"), by_aws);
        assert_eq!(
            command("credential_process = keys\naws_access_key_id = A"),
            None
        );
        assert_eq!(
            command("credential_process = keys --of=me"),
            Some("/bin/sh -c keys --of=me".to_owned())
        );
    }

    #[test]
    fn keys_are_renewed_when_they_expire() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("keys");
        let program = profile(&format!("credential_process = cat {}", file.display()))
            .program()
            .unwrap();
        let renewed = Arc::new(RenewingProvider::new(program));
        let give = |id: &str, year: u32| {
            let keys = format!(
                r#""AccessKeyId": "{id}", "SecretAccessKey": "s", "Expiration": "{year}-01-01T00:00:00Z""#
            );
            std::fs::write(&file, format!("{{{keys}}}")).unwrap();
            key_id(&renewed).unwrap()
        };

        // Expired keys are replaced, and valid ones are kept.
        assert_eq!(give("a", 2000), "a");
        assert_eq!(give("b", 3000), "b");
        assert_eq!(give("c", 3000), "b");

        // If a renewal fails, the old credentials are used until they expire.
        std::fs::remove_file(&file).unwrap();
        renewed.keys.blocking_lock().as_mut().unwrap().renew_ms = 0;
        assert_eq!(key_id(&renewed).unwrap(), "b");
        renewed.keys.blocking_lock().as_mut().unwrap().expire_ms = 0;
        assert!(key_id(&renewed).is_err());
    }

    #[test]
    fn a_program_that_hangs_is_ended() {
        let program = profile("credential_process = exec sleep 1000")
            .program()
            .unwrap();

        let outcome = program.run(Duration::ZERO);

        assert!(outcome.is_err_and(|error| error.contains("has not answered")));
    }

    #[test]
    fn errors_have_nothing_that_a_program_was_given_or_printed() {
        for (line, expected) in [
            ("echo s3cret; exit 3", "has failed (exit status: 3)"),
            ("echo s3cret", "has not printed"),
        ] {
            let program = profile(&format!("credential_process = {line}"))
                .program()
                .unwrap();
            let error = key_id(&Arc::new(RenewingProvider::new(program))).unwrap_err();

            assert!(
                error.contains(&format!("of profile \"dev\" {expected}")),
                "{error}"
            );
            assert!(!error.contains("s3cret"), "{error}");
        }
    }
}
