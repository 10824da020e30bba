//! Nodes of a cluster, each a `sqlite3` process.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::expect::Expect;
use crate::flag::SetOnDrop;
use crate::port::Port;
use crate::session::{Kind, Session};
use crate::tools::Tools;
use crate::value::Value;

/// The time between two checks of a condition that a test waits for.
pub const PAUSE: Duration = Duration::from_millis(20);

/// Settings with which the first node keeps the lead, also on a machine that stalls.
pub const STEADY: &str = r#", "election_timeout": "20 seconds""#;

/// Returns a function that sleeps between two checks of a condition. It panics after three
/// minutes, so that a failing test does not hang.
pub fn pauses(what: &str) -> impl FnMut() + '_ {
    let start = Instant::now();
    move || {
        assert!(
            start.elapsed() < Duration::from_secs(180),
            "{what} never came"
        );
        sleep(PAUSE);
    }
}

/// A `sqlite3` process with a store of its own, and an address on which its node can listen.
pub struct Node {
    pub session: Session,
    pub id: usize,
    pub address: String,
    _port: Port,
}

/// Returns the integer in the first row of a query.
///
/// # Errors
/// Returns SQLite's message if the query fails.
pub fn number(session: &mut Session, sql: &str) -> Result<i64, String> {
    match &session.run(sql).map_err(|error| error.to_string())?[0][0] {
        Value::Integer(number) => Ok(number.parse().unwrap()),
        other => panic!("{sql}: {other:?}"),
    }
}

impl Expect for Node {
    fn session(&mut self) -> &mut Session {
        &mut self.session
    }
}

impl Node {
    /// Starts a process that has the store `ID.maniac` open, and creates that store if necessary.
    pub fn new(tools: &Tools, directory: &Path, id: usize) -> Node {
        Node::with(tools, directory, id, "")
    }

    /// Like `new`, with further URI parameters, each after a `&`.
    pub fn with(tools: &Tools, directory: &Path, id: usize, parameters: &str) -> Node {
        let port = Port::reserve().unwrap();
        let mut session = Session::new(Kind::Sqlite, tools, directory);
        session
            .open(&format!("file:{id}.maniac?vfs=maniac{parameters}"))
            .unwrap();
        Node {
            session,
            id,
            address: port.address.to_string(),
            _port: port,
        }
    }

    pub fn start(&mut self, join: Option<&str>) {
        self.try_start(join, "").unwrap();
    }

    /// Starts the node, or creates a cluster if it belongs to none. `more` has further settings,
    /// each after a comma.
    ///
    /// # Errors
    /// Returns SQLite's message if the node does not start.
    pub fn try_start(&mut self, join: Option<&str>, more: &str) -> Result<i64, String> {
        match self.call("maniac_cluster_start", join, more) {
            Err(error) if error.contains("maniac_cluster_create") => {
                self.call("maniac_cluster_create", join, more)
            }
            started => started,
        }
    }

    /// Calls an SQL function with the node's settings, and returns its result.
    ///
    /// # Errors
    /// Returns SQLite's message if the function fails.
    pub fn call(&mut self, function: &str, join: Option<&str>, more: &str) -> Result<i64, String> {
        let join = join.map_or_else(String::new, |address| format!(", \"join\": \"{address}\""));
        let config = format!(
            "{{\"id\": {}, \"listen\": \"{}\"{join}{more}}}",
            self.id, self.address
        );
        number(&mut self.session, &format!("SELECT {function}('{config}')"))
    }

    /// Inserts a row with a unique key, retrying until it is committed. After an unknown outcome, a
    /// duplicate key means success.
    pub fn insert(&mut self, key: usize) {
        let mut pause = pauses("a commit");
        loop {
            match self
                .session
                .run(&format!("INSERT INTO t VALUES ({key}, 'from {}')", self.id))
            {
                Ok(_) => return,
                Err(error) if error.to_string().contains("UNIQUE") => return,
                Err(error) => {
                    let message = error.to_string();
                    let is_transient =
                        message.contains("locked") || message.contains("disk I/O error");
                    assert!(is_transient, "{error}");
                    pause();
                }
            }
        }
    }

    /// Sends the process a signal, such as `STOP`.
    pub fn signal(&self, name: &str) {
        assert!(crate::process::signal(
            name,
            self.session.process_id().unwrap()
        ));
    }

    pub fn leads(&mut self) -> bool {
        let leads = "SELECT count(*) FROM maniac_cluster WHERE is_local AND role = 'leader'";
        self.local_text(leads) == "1"
    }

    /// Runs a query on what the node has, even without a quorum, and returns its result as text.
    pub fn local_text(&mut self, sql: &str) -> String {
        let level = self.text("PRAGMA maniac_read");
        self.text("PRAGMA maniac_read = 'local'");
        let result = self.text(sql);
        self.text(&format!("PRAGMA maniac_read = '{level}'"));
        result
    }
}

/// Forms a cluster with the first node's data. `more` has further settings, each after a comma.
pub fn unite(nodes: &mut [Node], more: &str) {
    let (first, others) = nodes.split_first_mut().expect("there are nodes");
    first.try_start(None, more).unwrap();
    leader(std::slice::from_mut(first));
    for other in others {
        other.try_start(Some(&first.address), more).unwrap();
        let add = format!(
            "SELECT maniac_cluster_add({}, '{}')",
            other.id, other.address
        );
        first.session.run(&add).unwrap();
    }
}

/// Starts a cluster of `count` nodes with an empty table `t`. The first node runs `sql` before it
/// creates the cluster.
pub fn cluster_of(count: usize, directory: &Path, sql: &str, more: &str) -> Vec<Node> {
    let mut nodes: Vec<Node> = (1..=count)
        .map(|id| Node::new(&Tools::find(), directory, id))
        .collect();
    nodes[0]
        .session
        .run(&format!("CREATE TABLE t(k INTEGER PRIMARY KEY, x); {sql}"))
        .unwrap();
    unite(&mut nodes, more);
    nodes
}

/// Returns the index of the leader, once there is one.
pub fn leader(nodes: &mut [Node]) -> usize {
    let mut pause = pauses("a leader");
    loop {
        if let Some(leader) = nodes.iter_mut().position(Node::leads) {
            return leader;
        }
        pause();
    }
}

/// Returns the first version in a node's log.
pub fn log_start(directory: &Path, node: &Node) -> u64 {
    let segments = std::fs::read_dir(directory.join(format!("{}.maniac/log", node.id))).unwrap();
    let first = |path: &Path| u64::from_str_radix(path.file_stem()?.to_str()?, 16).ok();
    segments
        .filter_map(|segment| first(&segment.unwrap().path()))
        .min()
        .unwrap()
}

/// Calls `run` while a node inserts rows without pause, and adds their keys to `keys`.
pub fn under_load(writer: &mut Node, keys: &mut BTreeSet<usize>, run: impl FnOnce()) {
    let is_finished = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_finished.load(Ordering::Relaxed) {
                writer.insert(keys.len());
                keys.insert(keys.len());
            }
        });
        let _ends = SetOnDrop(&is_finished);
        run();
    });
}

/// Waits until all nodes have the newest version of any of them, and then asserts that they have
/// the same rows, one for each of `keys`.
pub fn agree(nodes: &mut [Node], keys: &BTreeSet<usize>) {
    let heads = nodes
        .iter_mut()
        .map(|node| number(&mut node.session, "SELECT maniac_head()").unwrap());
    let head = heads.max().expect("there are nodes");
    let everything = "SELECT group_concat(k || x, ',') FROM (SELECT * FROM t ORDER BY k)";
    let mut all = Vec::new();
    let mut pause = pauses("agreement");
    for node in nodes {
        while number(&mut node.session, "SELECT maniac_head()").unwrap() < head {
            pause();
        }
        assert_eq!(
            number(&mut node.session, "SELECT count(*) FROM t").unwrap(),
            keys.len() as i64,
            "node {}",
            node.id
        );
        all.push(node.session.run(everything).unwrap());
    }
    assert!(all.iter().all(|one| *one == all[0]));
}

/// Creates the authorities `ca` and `other`, and four certificates: `by-ca` and `by-other` for this
/// machine, `far` for another host, and `old`, which has expired.
const CERTIFICATES: &str = r#"
new="openssl req -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes"
for ca in ca other; do
    $new -x509 -keyout $ca.key -out $ca.pem -subj /CN=$ca -addext basicConstraints=critical,CA:TRUE
done
sign() {
    printf "subjectAltName=$3\nbasicConstraints=CA:FALSE\n" > extensions
    $new -keyout $1.key -out request -subj /CN=node
    openssl x509 -req -in request -CA $2.pem -CAkey $2.key -CAcreateserial -out $1.pem -extfile extensions -days $4
}
sign by-ca ca IP:127.0.0.1,IP:10.77.0.1,IP:10.77.0.2,IP:10.77.0.3 30
sign by-other other IP:127.0.0.1 30
sign far ca DNS:far.example 30
sign old ca IP:127.0.0.1 -1
"#;

/// Creates the files `NAME.pem` and `NAME.key` for each name of `CERTIFICATES`.
pub fn certificates(directory: &Path) {
    let output = Command::new("sh")
        .args(["-ec", CERTIFICATES])
        .current_dir(directory)
        .output()
        .unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
}
