//! What a new leader sends of its checkpoints to a bucket that has another node's.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use maniac_sql_tests::bucket::Bucket;
use maniac_sql_tests::cluster::{Node, STEADY, cluster_of, pauses, unite};
use maniac_sql_tests::dice::Dice;
use maniac_sql_tests::{Expect, Session, Tools, sample};

const WAIT: &str = "SELECT maniac_wait_remote()";
/// Bytes that no round changes but for a few rows, and bytes that each one changes. Neither can be
/// compressed.
const COLD: u64 = 12 << 20;
const HOT: u64 = 1 << 20;

/// Three nodes that upload to a folder, which has each checkpoint of the first leader.
struct Cluster {
    machine: Bucket,
    key: &'static str,
    nodes: Vec<Node>,
    leader: usize,
    dice: Dice,
    restores: usize,
}

impl Cluster {
    fn new(key: &'static str, settings: &str) -> Cluster {
        let mut machine = Bucket::new("leaders");
        machine.url = format!("file://{}/bucket", machine.home().display());
        std::fs::write(machine.home().join("key"), "ab".repeat(32)).unwrap();
        let node = |id: usize| {
            let mut node = Node::new(&Tools::find(), machine.home(), id);
            node.session
                .open(&format!("file:node{id}.maniac?vfs=maniac{key}"))
                .unwrap();
            node
        };
        let mut nodes: Vec<Node> = (1..=3).map(node).collect();
        nodes[0].text("CREATE TABLE cold(k INTEGER PRIMARY KEY, x); CREATE TABLE hot(x); INSERT INTO hot VALUES (0)");
        unite(&mut nodes, STEADY);
        for node in nodes.iter_mut() {
            node.text(&machine.connect());
        }
        nodes[0].text(settings);

        // Each node checkpoints these pages in its own way.
        for n in 0..3 {
            let rows = COLD / 3 / 2000;
            nodes[0].text(&format!(
                "INSERT INTO cold(x) SELECT randomblob(2000) FROM generate_series(1, {rows})"
            ));
            nodes[n].text("PRAGMA maniac_read = linearizable; SELECT count(*) FROM hot; SELECT maniac_checkpoint()");
        }

        let mut cluster = Cluster {
            machine,
            key,
            nodes,
            leader: 0,
            dice: Dice::new("leaders", 1),
            restores: 0,
        };
        cluster.next_checkpoint();
        cluster
    }

    fn leader(&mut self) -> &mut Node {
        &mut self.nodes[self.leader]
    }

    /// Transfers the leadership to the next node, and waits until that node leads.
    fn hand_over(&mut self) {
        let next = (self.leader + 1) % 3;
        self.leader().text(&format!(
            "SELECT maniac_cluster_transfer_leader({})",
            next + 1
        ));
        self.leader = next;
        self.leader()
            .comes_to("SELECT count(*) FROM maniac_cluster WHERE is_local AND role = 'leader'");
    }

    /// Returns the objects in a folder of the bucket, with their sizes.
    fn objects(&self, folder: &str) -> BTreeMap<PathBuf, u64> {
        let files = std::fs::read_dir(self.machine.home().join("bucket").join(folder))
            .into_iter()
            .flatten();
        let whole = files
            .flatten()
            .filter(|file| !file.file_name().to_string_lossy().contains('#'));
        whole
            .filter_map(|file| Some((file.path(), file.metadata().ok()?.len())))
            .collect()
    }

    /// Writes until the bucket has another checkpoint, and gives the bytes of the packs that came
    /// with it.
    fn next_checkpoint(&mut self) -> u64 {
        let manifests = self.objects("catalog").len();
        let packs = self.objects("chunks");
        let mut pause = pauses("a checkpoint in the bucket");
        while self.objects("catalog").len() == manifests {
            self.leader()
                .text(&format!("UPDATE hot SET x = randomblob({HOT});").repeat(8));
            self.leader()
                .text(&format!("SELECT maniac_checkpoint(); {WAIT}"));
            pause();
        }
        // The root names it by the time that it has a later version.
        self.leader()
            .text(&format!("UPDATE hot SET x = randomblob({HOT}); {WAIT}"));
        self.objects("chunks")
            .iter()
            .filter(|(path, _)| !packs.contains_key(*path))
            .map(|(_, bytes)| bytes)
            .sum()
    }

    fn open(&self, store: &str, more: &str) -> Session {
        self.machine.open(store, &format!("{}{more}", self.key))
    }

    /// Changes ten random rows on the leader, in the branch that the URI parameters `more` open.
    fn change_rows(&mut self, more: &str) {
        let mut session = self.open(&format!("node{}.maniac", self.leader + 1), more);
        for _ in 0..10 {
            let key = self.dice.below(COLD / 2000);
            session.text(&format!(
                "UPDATE cold SET x = randomblob(2000) WHERE k = {key}"
            ));
        }
    }

    /// Asserts that a restored store is intact, and equals the leader with each of these URI
    /// parameters.
    fn check(&mut self, views: &[String]) {
        self.leader().text(WAIT);
        self.restores += 1;
        let restored = format!("restored{}.maniac", self.restores);
        assert_eq!(
            self.machine
                .restore(&restored, self.key)
                .text("SELECT count(*) FROM maniac_fsck"),
            "0"
        );
        for view in views {
            let all = "SELECT hex(sha3_query('SELECT * FROM cold; SELECT * FROM hot'))";
            let expected = self
                .open(&format!("node{}.maniac", self.leader + 1), view)
                .text(all);
            assert_eq!(self.open(&restored, view).text(all), expected, "{view}");
        }
    }

    fn cache(&self, node: usize) -> PathBuf {
        self.machine
            .home()
            .join(format!("node{}.maniac/rebase", node + 1))
    }
}

fn leaders_send_only_what_has_changed(key: &'static str, settings: &str) {
    let mut cluster = Cluster::new(key, settings);
    let mut reader = cluster.open(&cluster.machine.url, "&mode=ro");
    let mut views = vec![String::new()];
    for round in sample(2, 0..5) {
        if round != 2 {
            cluster.hand_over();
        }
        cluster.change_rows("");
        let (sql, view) = match round {
            0 => ("SELECT maniac_branch_create('side')", "&branch=side"),
            1 => (
                "SELECT maniac_tag('then'); DELETE FROM cold WHERE k % 500 = 0",
                "&at=then",
            ),
            2 => (
                "SELECT maniac_branch_create('twig', 'side')",
                "&branch=twig",
            ),
            3 => (
                "INSERT INTO cold(x) VALUES (randomblob(100000)); SELECT maniac_tag('later')",
                "&at=later",
            ),
            _ => (
                "SELECT maniac_branch_drop('twig'); SELECT maniac_gc()",
                "&branch=side",
            ),
        };
        cluster.leader().text(sql);
        views.retain(|view| round < 4 || view != "&branch=twig");
        views.push(view.to_owned());
        cluster.change_rows("&branch=side");

        // What is hot is sent once for `main`, and once for a version of it that is kept.
        // Compaction may copy one of these.
        let bytes = cluster.next_checkpoint();
        assert!(
            (HOT..4 * HOT).contains(&bytes),
            "round {round}: packs of {bytes} bytes were sent"
        );
        cluster.check(&views);
        let hot = "SELECT hex(sha3(x)) FROM hot";
        reader.comes_to(&format!(
            "SELECT ({hot}) = '{}'",
            cluster.leader().text(hot)
        ));
        let has_cache: Vec<bool> = (0..3).map(|node| cluster.cache(node).exists()).collect();
        assert_eq!(
            has_cache,
            [0, 1, 2].map(|node| node == cluster.leader),
            "round {round}"
        );
    }
}

#[test]
#[ignore = "it measures a cost, and is slow; `make torture` runs it"]
fn a_new_leader_sends_no_page_that_is_there() {
    leaders_send_only_what_has_changed("", "SELECT maniac_retain('1 day')");
}

#[test]
#[ignore = "it takes several minutes; `make torture` runs it"]
fn a_new_leader_of_an_encrypted_store_without_retention_resends_no_page() {
    leaders_send_only_what_has_changed(
        "&keyfile=key",
        "SELECT maniac_retain(0), maniac_compress('zstd')",
    );
}

#[test]
#[ignore = "it measures a cost, and is slow; `make torture` runs it"]
fn a_leader_that_has_forgotten_the_buckets_checkpoint_compares_all_pages() {
    let mut cluster = Cluster::new("", "SELECT maniac_retain(0)");
    cluster.change_rows("");
    cluster.leader().text(WAIT);
    cluster.nodes[1].text(&format!(
        "SELECT count(*) FROM hot; {WAIT}; SELECT maniac_gc()"
    ));

    let (newest, _) = cluster.objects("catalog").pop_last().unwrap();
    let version =
        u64::from_str_radix(&newest.file_name().unwrap().to_string_lossy()[..16], 16).unwrap();
    let past = format!("ATTACH 'file:node2.maniac?vfs=maniac&at={version}' AS past");
    assert!(
        cluster.nodes[1].session.run(&past).is_err(),
        "it still has version {version}"
    );

    cluster.hand_over();
    let bytes = cluster.next_checkpoint();
    assert!(bytes < 2 * HOT, "packs of {bytes} bytes were sent");
    cluster.check(&[String::new()]);
}

#[test]
fn what_a_new_leader_has_deleted_is_not_restored() {
    let mut cluster = Cluster::new("", "SELECT maniac_retain('1 day')");

    cluster.hand_over();
    cluster.next_checkpoint();
    cluster.leader().text(
        "PRAGMA secure_delete = OFF; DELETE FROM cold WHERE k > 500; VACUUM; SELECT maniac_gc()",
    );
    cluster.next_checkpoint();

    cluster.check(&[String::new()]);
    let packs = std::fs::read_dir(cluster.machine.home().join("restored1.maniac/chunks")).unwrap();
    let bytes: u64 = packs
        .map(|pack| pack.unwrap().metadata().unwrap().len())
        .sum();
    assert!(bytes < COLD / 2, "{bytes} bytes were restored");
}

/// Truncates a file to half its length.
fn halve(path: &Path) {
    let file = std::fs::File::options().write(true).open(path).unwrap();
    file.set_len(file.metadata().unwrap().len() / 2).unwrap();
}

#[test]
fn a_leader_sends_its_own_packs_where_those_in_the_bucket_are_corrupted() {
    let mut cluster = Cluster::new("", "SELECT maniac_retain('1 day')");
    for pack in cluster.objects("chunks").keys() {
        halve(pack);
    }

    cluster.hand_over();
    assert!(cluster.next_checkpoint() > COLD);
    cluster.check(&[String::new()]);
    assert!(cluster.next_checkpoint() < COLD);
    assert!(!cluster.cache(cluster.leader).exists());
}

#[test]
fn a_log_without_its_checkpoint_is_not_reported_as_uploaded() {
    let mut machine = Bucket::new("beginning");
    let folder = machine.home().join("bucket");
    machine.url = format!("file://{}", folder.display());
    std::fs::create_dir(&folder).unwrap();
    // No pack can be sent.
    std::fs::write(folder.join("chunks"), "").unwrap();
    let forget = "SELECT maniac_retain(0); SELECT maniac_gc(); INSERT INTO t VALUES (1, 1); SELECT maniac_gc()";
    let mut nodes = cluster_of(2, machine.home(), forget, STEADY);
    for node in nodes.iter_mut() {
        node.text(&machine.connect());
    }

    // The follower reports no uploaded version, however often it looks at the bucket.
    nodes[0].comes_to("SELECT failures > 0 FROM maniac_remote");
    let requests_before: u64 = nodes[1]
        .text("SELECT requests FROM maniac_remote")
        .parse()
        .unwrap();
    nodes[1].comes_to(&format!(
        "SELECT requests > {requests_before} + 3 OR lag_versions = 0 FROM maniac_remote"
    ));
    assert_eq!(
        nodes[1].text("SELECT ifnull(version, 0) FROM maniac_remote"),
        "0"
    );

    // Once packs can be sent, the bucket becomes complete.
    std::fs::remove_file(folder.join("chunks")).unwrap();
    nodes[1].text(WAIT);
    assert_eq!(
        machine
            .restore("again.maniac", "")
            .text("SELECT count(*) FROM t"),
        "1"
    );
}
