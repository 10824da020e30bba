//! Finds the master key: in a key file, the process-wide setting or the environment.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use maniac_disk::os::ProcessSetting;
use zeroize::Zeroizing;

use crate::key::MasterKey;

/// A master key and its origin.
#[derive(Clone)]
pub struct GivenKey {
    /// The key.
    pub key: MasterKey,
    /// Describes the origin in error messages.
    pub from: String,
    /// The source to consult again after a key rotation.
    pub choice: KeyChoice,
}

/// The source of the master key for opening a store.
#[derive(Clone, Debug, Default)]
pub enum KeyChoice {
    /// The first that is set of: [`set_process_key`], `MANIAC_KEY`, `MANIAC_KEYFILE`. Otherwise no
    /// key.
    #[default]
    Ambient,
    /// The key in this file.
    File(PathBuf),
    /// No key, whatever the environment says.
    None,
    /// The user passed the key itself instead of a path, which is an error.
    Misplaced,
}

/// The key that this process was given.
static PROCESS: ProcessSetting<Option<MasterKey>> = ProcessSetting::unset();

/// Sets or clears the default key for stores that this process opens afterwards.
pub fn set_process_key(key: Option<MasterKey>) {
    PROCESS.update(|current| *current = key);
}

impl KeyChoice {
    /// Interprets the URI parameter `keyfile`. An empty value means no key.
    pub fn of_parameter(keyfile: Option<&str>) -> KeyChoice {
        match keyfile {
            None => KeyChoice::Ambient,
            Some("") => KeyChoice::None,
            // Paths appear in error messages, so a key must not be treated as one.
            Some(text) if text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit()) => {
                KeyChoice::Misplaced
            }
            Some(path) => KeyChoice::File(path.into()),
        }
    }

    /// Loads the key, or returns `None` if none is configured.
    ///
    /// # Errors
    /// Returns a message if the key is unreadable or malformed. It does not contain the key.
    pub fn find(&self) -> Result<Option<GivenKey>, String> {
        match self {
            KeyChoice::None => Ok(None),
            KeyChoice::Misplaced => {
                Err("keyfile takes the path of a file with the key, and not the key itself".into())
            }
            KeyChoice::File(path) => {
                read(path, format!("the key file {}", path.display()), self).map(Some)
            }
            KeyChoice::Ambient => ambient(),
        }
    }
}

/// Returns the key of the process, else that of `MANIAC_KEY`, else that in the file
/// `MANIAC_KEYFILE`. Returns `None` if none of them is set.
fn ambient() -> Result<Option<GivenKey>, String> {
    if let Some(key) = PROCESS.get() {
        return Ok(Some(GivenKey {
            key,
            from: "maniac_key()".into(),
            choice: KeyChoice::Ambient,
        }));
    }
    from_environment("MANIAC_KEY", "MANIAC_KEYFILE")
}

/// Returns the key in `key_variable`, else that in the file which `file_variable` names.
pub(crate) fn from_environment(
    key_variable: &str,
    file_variable: &str,
) -> Result<Option<GivenKey>, String> {
    if let Some(text) = environment_variable(key_variable)? {
        let text = Zeroizing::new(text.into_encoded_bytes());
        // Accept only hexadecimal: 32 characters are more likely a password than a raw key.
        let key = if text.trim_ascii().len() == 64 {
            MasterKey::parse(&text)
        } else {
            Err(crate::KeyError)
        };
        let from = format!("the environment variable {key_variable}");
        let key = key.map_err(|_| format!("{from} is not 64 hexadecimal digits"))?;
        return Ok(Some(GivenKey {
            key,
            from,
            choice: KeyChoice::Ambient,
        }));
    }
    let Some(path) = environment_variable(file_variable)? else {
        return Ok(None);
    };
    let path = Path::new(&path);
    let from = format!(
        "the key file {} (environment variable {file_variable})",
        path.display()
    );
    read(path, from, &KeyChoice::Ambient).map(Some)
}

/// Reads a variable, and fails if it is empty. Compose files and CI systems expand an undefined
/// secret to an empty string, which must not pass for "no key".
fn environment_variable(name: &str) -> Result<Option<OsString>, String> {
    match std::env::var_os(name) {
        Some(value) if value.is_empty() => Err(format!(
            "the environment variable {name} is empty: give it a value, or unset it"
        )),
        value => Ok(value),
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "a key file is the host's, on whatever disk the store lies"
)]
fn read(path: &Path, from: String, choice: &KeyChoice) -> Result<GivenKey, String> {
    let bytes = Zeroizing::new(
        std::fs::read(path).map_err(|error| format!("{from} cannot be read: {error}"))?,
    );
    let key =
        MasterKey::parse(&bytes).map_err(|error| format!("{from} has no key in it: {error}"))?;
    Ok(GivenKey {
        key,
        from,
        choice: choice.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(
        clippy::disallowed_methods,
        reason = "the test uses the real file system"
    )]
    fn a_key_is_read_from_a_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        let find = || KeyChoice::of_parameter(path.to_str()).find();

        // A missing file and an invalid one are errors.
        assert!(find().err().unwrap().contains("cannot be read"));
        std::fs::write(&path, "too short").unwrap();
        assert!(
            find()
                .err()
                .unwrap()
                .contains("32 bytes, or 64 hexadecimal digits")
        );

        // A valid file gives its key, and an empty parameter gives none.
        std::fs::write(&path, format!("{}\n", "ab".repeat(32))).unwrap();
        let loaded = find().unwrap().unwrap();
        assert!(loaded.key == MasterKey::parse(&[0xab; 32]).unwrap());
        assert!(loaded.from.contains(path.to_str().unwrap()));
        assert!(KeyChoice::of_parameter(Some("")).find().unwrap().is_none());

        // A key that is given in place of a path is refused, and the error does not reveal it.
        let error = KeyChoice::of_parameter(Some(&"ab".repeat(32)))
            .find()
            .err()
            .unwrap();
        assert!(error.contains("not the key itself"), "{error}");
        assert!(!error.contains("ab".repeat(8).as_str()), "{error}");
    }
}
