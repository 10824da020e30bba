//! Machines as far as the network goes: namespaces of their own, on one bridge.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

pub struct Network {
    name: String,
    machines: usize,
}

/// Runs `ip` with arguments that are separated by spaces.
fn ip(arguments: &str) -> Result<(), String> {
    let output = Command::new("ip")
        .args(arguments.split(' '))
        .output()
        .map_err(|error| error.to_string())?;
    if !output.status.success() {
        return Err(format!(
            "ip {arguments}: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        ));
    }
    Ok(())
}

/// Returns the MAC address of a machine.
fn hardware(machine: usize) -> String {
    format!("02:00:00:00:00:{machine:02x}")
}

impl Network {
    /// Machines 1 to `machines`. Only root can make them.
    pub fn new(machines: usize) -> Result<Network, String> {
        static MADE: AtomicU32 = AtomicU32::new(0);
        let name = format!(
            "maniac{}-{}",
            std::process::id(),
            MADE.fetch_add(1, Ordering::Relaxed)
        );
        let network = Network { name, machines };

        let bridge = network.namespace(0);
        ip(&format!("netns add {bridge}"))?;
        ip(&format!("-n {bridge} link add bridge type bridge"))?;
        ip(&format!("-n {bridge} link set bridge up"))?;

        for n in 1..=machines {
            let namespace = network.namespace(n);
            ip(&format!("netns add {namespace}"))?;
            ip(&format!(
                "-n {bridge} link add to{n} type veth peer name card netns {namespace}"
            ))?;
            ip(&format!("-n {bridge} link set to{n} master bridge up"))?;
            ip(&format!(
                "-n {namespace} link set card address {} up",
                hardware(n)
            ))?;
            ip(&format!("-n {namespace} link set lo up"))?;
            ip(&format!(
                "-n {namespace} address add {}/24 dev card",
                Network::address(n)
            ))?;
        }

        network.heal()?;
        Ok(network)
    }

    fn namespace(&self, machine: usize) -> String {
        format!("{}-{machine}", self.name)
    }

    pub fn address(machine: usize) -> String {
        format!("10.77.0.{machine}")
    }

    /// Sets the MAC address to which one machine sends packets for another. Packets to an unused
    /// address are dropped silently.
    fn route(&self, from: usize, to: usize, card: usize) -> Result<(), String> {
        let namespace = self.namespace(from);
        let address = Network::address(to);
        let card = hardware(card);
        ip(&format!(
            "-n {namespace} neighbour replace {address} lladdr {card} dev card nud permanent"
        ))
    }

    /// Loses what one machine sends to another. What comes back arrives.
    pub fn cut(&self, from: usize, to: usize) -> Result<(), String> {
        self.route(from, to, 0xFF)
    }

    /// Lets every machine reach every other one.
    pub fn heal(&self) -> Result<(), String> {
        for from in 1..=self.machines {
            for to in 1..=self.machines {
                if from != to {
                    self.route(from, to, to)?;
                }
            }
        }
        Ok(())
    }

    /// The processes that run on a machine, from the oldest to the newest.
    pub fn processes(&self, machine: usize) -> Vec<u32> {
        let listed = Command::new("ip")
            .args(["netns", "pids", &self.namespace(machine)])
            .output()
            .expect("ip runs");
        let mut ids: Vec<u32> = String::from_utf8_lossy(&listed.stdout)
            .lines()
            .filter_map(|id| id.trim().parse().ok())
            .collect();
        ids.sort_unstable();
        ids
    }

    /// The bytes that have come to a machine.
    pub fn received(&self, machine: usize) -> u64 {
        let arguments = [
            "netns",
            "exec",
            &self.namespace(machine),
            "cat",
            "/sys/class/net/card/statistics/rx_bytes",
        ];
        let output = Command::new("ip")
            .args(arguments)
            .output()
            .expect("ip runs");
        String::from_utf8_lossy(&output.stdout)
            .trim()
            .parse()
            .expect("a number")
    }

    /// A program that runs another one on a machine, under a wrapper.
    pub fn program(
        &self,
        machine: usize,
        wrapper: &[String],
        program: &Path,
        directory: &Path,
    ) -> PathBuf {
        let path = directory.join(format!("on-{machine}"));
        let script = format!(
            "#!/bin/sh\nexec ip netns exec {} {} {} \"$@\"\n",
            self.namespace(machine),
            wrapper.join(" "),
            program.display()
        );
        std::fs::write(&path, script).expect("a script");
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755))
            .expect("the right to run it");
        path
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for n in 0..=self.machines {
            // One that could not be made is not there.
            let _ = ip(&format!("netns del {}", self.namespace(n)));
        }
    }
}
