//! A prefix on the S3 server, behind a proxy, and a machine that has its credentials.

use std::path::Path;
use std::process::Command;

use tempfile::TempDir;

use crate::expect::Expect;
use crate::faulty::Proxy;
use crate::lakes;
use crate::session::{Kind, Session};
use crate::tools::{Tools, python, workspace_root};

/// A prefix of its own on the tests' S3 server, and a home directory with the server's credentials.
pub struct Bucket {
    pub url: String,
    pub proxy: Proxy,
    home: TempDir,
}

/// Gives a home directory the credentials for a server.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write_profile(home: &Path, server: &str) -> std::io::Result<()> {
    let profile = format!(
        "[default]\nregion = us-east-1\nendpoint_url = http://{server}\naws_access_key_id = test\naws_secret_access_key = test\n"
    );
    std::fs::create_dir_all(home.join(".aws"))?;
    std::fs::write(home.join(".aws/config"), profile)
}

impl Bucket {
    /// Starts the server unless it runs already. The tests of one process share it, so each needs
    /// a prefix of its own.
    pub fn new(prefix: &str) -> Bucket {
        let (server, bucket) = lakes::s3().unwrap();
        let proxy = Proxy::before(server, 1).unwrap();
        let home = tempfile::tempdir().unwrap();
        write_profile(home.path(), &proxy.address).unwrap();
        Bucket {
            url: format!("s3://{bucket}/{prefix}"),
            proxy,
            home,
        }
    }

    /// Returns the directory in which the sessions of [`Bucket::open`] run.
    pub fn home(&self) -> &Path {
        self.home.path()
    }

    /// Starts a `sqlite3` that has a store open. `more` has URI parameters, each after a `&`.
    pub fn open(&self, store: &str, more: &str) -> Session {
        let mut session = Session::new(Kind::Sqlite, &Tools::find(), self.home());
        session
            .open(&format!("file:{store}?vfs=maniac{more}"))
            .unwrap();
        session
    }

    /// Returns the statement that starts a store's uploads to this prefix.
    pub fn connect(&self) -> String {
        format!(
            r#"SELECT maniac_remote('{}', '{{"upload_interval": "20ms"}}')"#,
            self.url
        )
    }

    /// Restores the newest version, and opens it.
    #[track_caller]
    pub fn restore(&self, store: &str, more: &str) -> Session {
        self.open(":memory:", "")
            .text(&format!("SELECT maniac_restore('{}', '{store}')", self.url));
        self.open(store, more)
    }

    /// Runs a Python script in which `s3` is a boto3 client of the server, and returns its output.
    pub fn boto3(&self, script: &str) -> String {
        let server = lakes::s3().unwrap().0;
        let mut python = Command::new(python());
        python.args([
            "-c",
            &format!(
                "import boto3\ns3 = boto3.client('s3', endpoint_url='http://{server}')\n{script}"
            ),
        ]);
        let output = python
            .env("HOME", self.home())
            .env("PYTHONPATH", workspace_root().join(".venv/hosts/s3"))
            .output()
            .unwrap();
        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }
}
