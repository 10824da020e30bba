//! AWS credentials from the files that its tools share, for those who have no variables set. The settings, and what a program
//! that gives keys prints, are those of the "AWS SDKs and Tools Reference Guide".

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use maniac_disk::Disk;
use maniac_disk::os::Os;
use object_store::CredentialProvider;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, AwsCredential};
use serde_json::Value;
use tokio::sync::Mutex;

/// How long a program has for its keys, and how often it is looked at meanwhile.
const PATIENCE: Duration = Duration::from_secs(30);
const LOOK: Duration = Duration::from_millis(5);
/// Keys are renewed so long before they expire.
const MARGIN_MS: i64 = 5 * 60 * 1000;

/// Fills in what neither a variable nor an option has said. Credentials are never mixed.
pub fn with_profile(builder: AmazonS3Builder) -> AmazonS3Builder {
    Profile::find().fill(builder)
}

struct Profile {
    name: String,
    settings: BTreeMap<String, String>,
}

impl Profile {
    fn find() -> Profile {
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
        let home = || variable("HOME").map(PathBuf::from);
        let file = |name: &str, default: &str| {
            let path = variable(name).map(PathBuf::from).or_else(|| Some(home()?.join(".aws").join(default)))?;
            std::fs::read_to_string(path).ok()
        };
        let name = variable("AWS_PROFILE").unwrap_or_else(|| "default".to_owned());
        let config = file("AWS_CONFIG_FILE", "config").unwrap_or_default();
        let secrets = file("AWS_SHARED_CREDENTIALS_FILE", "credentials").unwrap_or_default();
        let sections =
            [section(&config, &format!("profile {name}")), section(&config, &name), section(&secrets, &name)];
        Profile { name, settings: sections.into_iter().flatten().collect() }
    }

    fn fill(&self, mut builder: AmazonS3Builder) -> AmazonS3Builder {
        let mut names = vec!["region", "endpoint_url"];
        if builder.get_config_value(&AmazonS3ConfigKey::AccessKeyId).is_none() {
            match self.program() {
                Some(program) => builder = builder.with_credentials(Arc::new(Renewed::by(program))),
                None => names.extend(["aws_access_key_id", "aws_secret_access_key", "aws_session_token"]),
            }
        }
        for name in names {
            let key: AmazonS3ConfigKey = name.parse().expect("the storage knows these names");
            if let (None, Some(value)) = (builder.get_config_value(&key), self.settings.get(name)) {
                builder = builder.with_config(key, value);
            }
        }
        builder
    }

    /// What gives the keys, unless the profile has them itself. Roles and sign-ins are left to AWS's command line.
    fn program(&self) -> Option<Program> {
        let has = |name: &str| self.settings.contains_key(name);
        if ["role_arn", "sso_session", "sso_start_url", "login_session"].into_iter().any(has) {
            let command = ["aws", "configure", "export-credentials", "--profile", &self.name].map(str::to_owned);
            return Some(Program { title: format!("`{}`", command.join(" ")), command: command.into() });
        }
        let line = self.settings.get("credential_process").filter(|_| !has("aws_access_key_id"))?;
        let title = format!("the credential_process of profile \"{}\"", self.name);
        Some(Program { title, command: ["/bin/sh", "-c", line].map(str::to_owned).into() })
    }
}

/// The settings of one section of an INI file, without those that are indented below another one.
fn section(text: &str, name: &str) -> Vec<(String, String)> {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let (mut inside, mut last_indent, mut found) = (false, usize::MAX, Vec::new());
    for line in text.lines().filter(|line| !line.trim_start().starts_with(['#', ';'])) {
        if let Some((header, _)) = line.trim().strip_prefix('[').and_then(|line| line.split_once(']')) {
            (inside, last_indent) = (header.trim() == name, usize::MAX);
        } else if inside
            && indent(line) <= last_indent
            && let Some((key, value)) = line.split_once('=')
        {
            last_indent = indent(line);
            found.push((key.trim().to_lowercase(), value.trim().to_owned()));
        }
    }
    found
}

/// A program that prints keys. Its arguments and what it prints may be secret: messages have its title only.
#[derive(Clone)]
struct Program {
    title: String,
    command: Vec<String>,
}

impl Program {
    fn run(&self, patience: Duration) -> Result<Keys, String> {
        let mut command = Command::new(&self.command[0]);
        command.args(&self.command[1..]).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        let failed = |error: std::io::Error| format!("can't be run: {error}");
        let (mut child, began) = (command.spawn().map_err(failed)?, Os.monotonic_ns());
        // Keys fit into the pipe, so that it ends before they are read.
        while child.try_wait().map_err(failed)?.is_none() {
            if Duration::from_nanos(Os.monotonic_ns() - began) > patience {
                child.kill().and_then(|()| child.wait()).map_err(failed)?;
                return Err(format!("has not answered within {} seconds", patience.as_secs()));
            }
            Os.sleep(LOOK);
        }
        let output = child.wait_with_output().map_err(failed)?;
        if !output.status.success() {
            return Err(format!("has failed ({}): run it yourself to see why", output.status));
        }
        let keys = Keys::read(&output.stdout, Os.now_ms());
        keys.ok_or_else(|| "has not printed JSON with AccessKeyId and SecretAccessKey".to_owned())
    }
}

struct Keys {
    credential: Arc<AwsCredential>,
    /// When to ask for new ones, and when these are of no use any more: milliseconds since 1970-01-01 UTC.
    renew_ms: i64,
    expire_ms: i64,
}

impl Keys {
    fn read(json: &[u8], now_ms: i64) -> Option<Keys> {
        let json: Value = serde_json::from_slice(json).ok()?;
        // `object_store` panics when it signs with what is no header's value.
        let is_plain = |text: &&str| text.chars().all(|char| char.is_ascii_graphic());
        let text = |name: &str| json[name].as_str().filter(is_plain).map(str::to_owned);
        let (key_id, secret_key) = (text("AccessKeyId")?, text("SecretAccessKey")?);
        let token = text("SessionToken").filter(|token| !token.is_empty());
        let expire_ms = match json["Expiration"].as_str() {
            Some(time) => time.parse::<jiff::Timestamp>().ok()?.as_millisecond(),
            None => i64::MAX,
        };
        let renew_ms = expire_ms - MARGIN_MS.min((expire_ms - now_ms) / 2);
        Some(Keys { credential: Arc::new(AwsCredential { key_id, secret_key, token }), renew_ms, expire_ms })
    }
}

/// A program's keys, for which it is asked again before they expire.
struct Renewed {
    program: Program,
    keys: Arc<Mutex<Option<Keys>>>,
}

impl Renewed {
    fn by(program: Program) -> Renewed {
        Renewed { program, keys: Arc::default() }
    }

    async fn keys(&self) -> Result<Arc<AwsCredential>, String> {
        let mut kept = self.keys.clone().lock_owned().await;
        if let Some(keys) = kept.as_ref().filter(|keys| Os.now_ms() < keys.renew_ms) {
            return Ok(keys.credential.clone());
        }
        let program = self.program.clone();
        // It goes on when this request is given up, so that the next one has its keys.
        let renew = move || match program.run(PATIENCE) {
            Ok(keys) => Ok(kept.insert(keys).credential.clone()),
            Err(error) => {
                let valid = kept.as_ref().filter(|keys| Os.now_ms() < keys.expire_ms);
                valid.map(|keys| keys.credential.clone()).ok_or(error)
            }
        };
        tokio::task::spawn_blocking(renew).await.map_err(|error| error.to_string())?
    }
}

impl std::fmt::Debug for Renewed {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str(&self.program.title)
    }
}

#[async_trait]
impl CredentialProvider for Renewed {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        self.keys().await.map_err(|reason| object_store::Error::Generic {
            store: "S3",
            source: format!("{} {reason}", self.program.title).into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::sync_await;

    fn profile(settings: &str) -> Profile {
        Profile { name: "dev".into(), settings: section(&format!("[dev]\n{settings}"), "dev").into_iter().collect() }
    }

    fn key_id(renewed: &Arc<Renewed>) -> Result<String, String> {
        let renewed = renewed.clone();
        let got = sync_await(async move { renewed.get_credential().await }, &|| true).unwrap().unwrap();
        got.map(|credential| credential.key_id.clone()).map_err(|error| error.to_string())
    }

    #[test]
    fn reads_one_section() {
        let text =
            "[default]\n  a = A\n  B=b\n[profile dev] # x\n# no = 1\nregion=eu\ns3 =\n  region = 1\n[other]\nregion=no";
        let shown = |name| section(text, name).into_iter().map(|(key, value)| key + ":" + &value).collect::<Vec<_>>();
        assert_eq!(shown("profile dev"), ["region:eu", "s3:"]);
        assert_eq!(shown("default"), ["a:A", "b:b"]);
        assert!(shown("missing").is_empty());
    }

    #[test]
    fn a_role_comes_before_keys_and_keys_before_a_process() {
        let command = |settings| profile(settings).program().map(|program| program.command.join(" "));
        let by_aws = Some("aws configure export-credentials --profile dev".to_owned());
        assert_eq!(command("role_arn = x\naws_access_key_id = A"), by_aws);
        assert_eq!(command("sso_session = x"), by_aws);
        assert_eq!(command("credential_process = keys\naws_access_key_id = A"), None);
        assert_eq!(command("credential_process = keys --of=me"), Some("/bin/sh -c keys --of=me".to_owned()));
    }

    #[test]
    fn keys_are_renewed_when_they_expire() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("keys");
        let program = profile(&format!("credential_process = cat {}", file.display())).program().unwrap();
        let renewed = Arc::new(Renewed::by(program));
        let give = |id: &str, year: u32| {
            let keys =
                format!(r#""AccessKeyId": "{id}", "SecretAccessKey": "s", "Expiration": "{year}-01-01T00:00:00Z""#);
            std::fs::write(&file, format!("{{{keys}}}")).unwrap();
            key_id(&renewed).unwrap()
        };
        assert_eq!([give("a", 2000), give("b", 3000), give("c", 3000)], ["a", "b", "b"]);

        // Keys that are due and still valid serve while the program fails.
        std::fs::remove_file(&file).unwrap();
        renewed.keys.blocking_lock().as_mut().unwrap().renew_ms = 0;
        assert_eq!(key_id(&renewed).unwrap(), "b");
        renewed.keys.blocking_lock().as_mut().unwrap().expire_ms = 0;
        assert!(key_id(&renewed).is_err());
    }

    #[test]
    fn a_program_that_hangs_is_ended() {
        let program = profile("credential_process = exec sleep 1000").program().unwrap();
        assert!(program.run(Duration::ZERO).is_err_and(|error| error.contains("has not answered")));
    }

    #[test]
    fn errors_have_nothing_that_a_program_was_given_or_printed() {
        for (line, expected) in
            [("echo s3cret; exit 3", "has failed (exit status: 3)"), ("echo s3cret", "has not printed")]
        {
            let program = profile(&format!("credential_process = {line}")).program().unwrap();
            let error = key_id(&Arc::new(Renewed::by(program))).unwrap_err();
            assert!(error.contains(&format!("of profile \"dev\" {expected}")) && !error.contains("s3cret"), "{error}");
        }
    }
}
