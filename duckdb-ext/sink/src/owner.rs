//! Identifies the process that applies a mirror, and checks whether it is still running.

use std::sync::atomic::{AtomicU64, Ordering};

use maniac_disk::os::{host_id, process_start_time};

/// The identity of an applier. It serves as the fencing token in the state row.
///
/// The *owner* of a mirror is the applier whose token the [`StateRow`](crate::state::StateRow)
/// holds, and a batch commits only while its token is still there. A *takeover* is another
/// process's attach of the same mirror, which replaces the token. The previous owner is then
/// *fenced*: its writes fail.
#[derive(Clone, Debug, PartialEq)]
pub struct Owner {
    /// The host name and boot id.
    pub host: String,
    /// The process id.
    pub process: u32,
    /// The process's start time in kernel ticks, which detects a reused process id.
    pub started: u64,
    /// Distinguishes the appliers within one process.
    pub number: u64,
}

impl Owner {
    /// Returns the form that is stored in the state row.
    pub fn token(&self) -> String {
        format!(
            "{}/{}/{}/{}",
            self.process, self.started, self.number, self.host
        )
    }

    /// Names the process for a person.
    pub fn describe(&self) -> String {
        let name = self.host.split(' ').next().unwrap_or_default();
        format!("process {} on {name}", self.process)
    }

    /// Parses a token. Returns `None` if it is empty or malformed.
    pub fn parse(token: &str) -> Option<Owner> {
        // The host comes last, because it may contain slashes.
        let mut parts = token.splitn(4, '/');
        let mut next_number = || parts.next()?.parse::<u64>().ok();
        let process = next_number()?;
        let started = next_number()?;
        let number = next_number()?;
        let host = parts.next()?.to_string();
        Some(Owner {
            host,
            process: u32::try_from(process).ok()?,
            started,
            number,
        })
    }
}

/// Returns a new, unique identity for an applier in this process.
pub fn new_owner() -> Owner {
    static NUMBER: AtomicU64 = AtomicU64::new(1);
    let process = std::process::id();
    Owner {
        host: host_id(),
        process,
        started: process_start_time(process).unwrap_or(0),
        number: NUMBER.fetch_add(1, Ordering::Relaxed),
    }
}

/// Returns true if the owner is another running process on this machine. Owners on other machines
/// cannot be checked. Their mirrors can be taken over, which they detect at their next commit.
pub fn is_alive(owner: &Owner) -> bool {
    owner.host == host_id()
        && owner.process != std::process::id()
        && process_start_time(owner.process) == Some(owner.started)
}

/// Returns true if the owner was a process on this machine, and has ended.
pub fn has_ended(owner: &Owner) -> bool {
    owner.host == host_id() && process_start_time(owner.process) != Some(owner.started)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owners_are_read_back() {
        let owner = Owner {
            host: "a/b".to_string(),
            process: 7,
            started: 12,
            number: 3,
        };
        assert_eq!(Owner::parse(&owner.token()), Some(owner));
        assert_eq!(Owner::parse(""), None);
        assert_eq!(Owner::parse("1/2/3"), None);
    }

    #[test]
    fn the_current_process_is_not_a_live_owner() {
        let owner = new_owner();
        assert!(owner.started > 0);
        assert!(!is_alive(&owner));
    }

    #[test]
    fn a_zombie_is_not_a_live_owner() {
        let mut child = std::process::Command::new("sleep")
            .arg("600")
            .spawn()
            .unwrap();
        let owner = Owner {
            process: child.id(),
            started: process_start_time(child.id()).unwrap(),
            ..new_owner()
        };
        assert!(is_alive(&owner));

        // The killed child stays a zombie until `wait` reaps it.
        child.kill().unwrap();
        let mut has_ended = false;
        for _ in 0..6000 {
            std::thread::sleep(std::time::Duration::from_millis(10));
            if !is_alive(&owner) {
                has_ended = true;
                break;
            }
        }
        child.wait().unwrap();

        assert!(has_ended);
    }

    #[test]
    fn a_reused_pid_is_not_a_live_owner() {
        let mut owner = new_owner();
        owner.process = 1;
        owner.started = process_start_time(1).map_or(1, |ticks| ticks + 1);
        assert!(!is_alive(&owner));
    }
}
