//! Decides whether a new node with `members` founds the cluster, joins it, or waits.
//!
//! Until then it answers every request with its `Candidate` state. Only one member can found the
//! cluster, and all members are voters from its first entry on. See
//! docs/design/cluster.md#membership.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{join_all, ready};
use maniac_base::Version;
use maniac_remote::Bucket;
use maniac_store::{Store, StoreError};
use prost::Message;
use tonic::{Code, Status};

use crate::config::Config;
use crate::membership::MemberRecord;
use crate::node_file::NodeFile;
use crate::runtime::{new_runtime, wait};
use crate::transport::tls::{Tls, tls_hint};
use crate::transport::{Candidate, Identified, Listener, PEER_TIMEOUT, identify};

const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The state of another member. `C` describes its cluster.
enum Answer<C> {
    Silent(String),
    Candidate(Candidate),
    Member(C),
}

#[derive(Debug, PartialEq)]
pub(crate) enum Decision<C> {
    /// Found a new cluster with these voters.
    Found(BTreeMap<u64, MemberRecord>),
    /// Join this existing cluster.
    Join(C),
}

/// Asks the other members until a decision is possible.
///
/// # Errors
/// `AwaitingMembers` with the reason, after the configuration's `timeout`.
pub(crate) fn discover(
    store: &Store,
    config: &Config,
    should_continue: &dyn Fn() -> bool,
) -> Result<Decision<Identified>, StoreError> {
    let runtime = new_runtime(1)?;
    let tls = config.tls()?;
    let local = Candidate {
        key_id: store.log().master_key_id()?,
        ..candidate(config, store.last_written() > Version(0))
    };

    // Answer every request with an error that carries this node's state.
    let status = Status::with_details(
        Code::Unavailable,
        "this node waits for its cluster",
        local.encode_to_vec().into(),
    );
    let listener = wait(runtime.handle(), Listener::bind(config.listen, tls.clone()))??;
    drop(runtime.spawn(listener.serve(tower::service_fn(move |_| {
        ready(Ok::<_, Infallible>(status.clone().into_http()))
    }))));

    let deadline = Instant::now() + config.timeout();
    let decision = loop {
        let others = config
            .members
            .iter()
            .filter(|(name, _)| Some(*name) != config.name.as_ref());
        let questions =
            others.map(|(name, address)| ask(name.clone(), address.clone(), tls.clone()));
        let answers = wait(runtime.handle(), join_all(questions))?;
        let has_cluster = answers
            .iter()
            .any(|(_, answer)| matches!(answer, Answer::Member(_)));
        let mut decision = decide(config, &local, answers, |member| {
            (member.store, member.cluster)
        });
        // The founder must also find the bucket empty.
        if matches!(decision, Ok(Decision::Found(_)))
            && let Err(reason) = check_bucket(config, should_continue)
        {
            decision = Err(reason);
        }
        if let Err(reason) = &decision
            && has_cluster
            && local.has_data
            && !store.is_replica()
        {
            // Applications mistake this store for the cluster's, and would lose their commits when
            // it is replaced. Fence it, so that it accepts no more.
            NodeFile::set_waiting(store, config, Some(reason.clone()))?;
            store.log().replica().fence()?;
        }
        if decision.is_ok() || Instant::now() > deadline || !should_continue() {
            break decision;
        }
        std::thread::sleep(RETRY_DELAY);
    };

    // The port must be free before the node binds it, so wait for the listener to end.
    runtime.shutdown_timeout(PEER_TIMEOUT);
    decision.map_err(|reason| StoreError::AwaitingMembers { reason })
}

/// Describes this node to the other members. The caller adds the key id.
fn candidate(config: &Config, has_data: bool) -> Candidate {
    let members = config
        .members
        .iter()
        .map(|(name, address)| format!("{name}={address}"))
        .collect();
    Candidate {
        node: config.id,
        name: config.name.clone().unwrap_or_default(),
        has_data,
        members,
        seed: config.seed.clone(),
        key_id: None,
    }
}

/// Asks the member at `address` for its state, and returns that with the member's name.
async fn ask(name: String, address: String, tls: Option<Arc<Tls>>) -> (String, Answer<Identified>) {
    let answer = match identify(&address, tls.as_ref()).await {
        Ok(member) => Answer::Member(member),
        // A member without a cluster answers with an error whose details are its state.
        Err(status) => match Candidate::decode(status.details()) {
            Ok(candidate) if !candidate.members.is_empty() => Answer::Candidate(candidate),
            _ => Answer::Silent(format!(
                "{address}, {}: {}",
                tls_hint(tls.as_deref()),
                status.message()
            )),
        },
    };
    (name, answer)
}

/// Returns the decision, or the reason to wait. `key` distinguishes clusters.
fn decide<C, K: PartialEq>(
    config: &Config,
    local: &Candidate,
    answers: Vec<(String, Answer<C>)>,
    key: impl Fn(&C) -> K,
) -> Result<Decision<C>, String> {
    let mut clusters = Vec::new();
    let mut obstacles = Vec::new();
    let mut voters = BTreeMap::new();
    for (name, answer) in answers
        .into_iter()
        .chain([(local.name.clone(), Answer::Candidate(local.clone()))])
    {
        match answer {
            Answer::Member(cluster) => clusters.push((name, cluster)),
            Answer::Silent(reason) => obstacles.push(format!("member {name} does not answer at {reason}")),
            Answer::Candidate(other)
                if (&other.members, &other.seed, &other.name) != (&local.members, &local.seed, &name) =>
            {
                obstacles.push(format!("member {name} has other `members`, or another `seed` or `name`"));
            }
            Answer::Candidate(other) if other.key_id != local.key_id => obstacles.push(format!(
                "the keys of member {name} and of this one differ: stop the wrong one, correct its key, and delete its empty store"
            )),
            Answer::Candidate(other) if other.has_data && local.seed.as_ref() != Some(&name) => {
                obstacles.push(format!(
                    "member {name} has data: name it as the `seed` on all members, or move its store away"
                ));
            }
            Answer::Candidate(other) => {
                let address = config.members[&name].clone();
                voters.insert(other.node, MemberRecord { address, name: Some(name) });
            }
        }
    }

    // If a cluster exists already, the only choice is to join it.
    if let Some((name, cluster)) = clusters.pop() {
        if let Some((other, _)) = clusters
            .iter()
            .find(|(_, other)| key(other) != key(&cluster))
        {
            return Err(format!(
                "members {other} and {name} belong to different clusters: stop the obsolete one"
            ));
        }
        if local.has_data {
            return Err(format!(
                "member {name} belongs to a cluster, and this store has data from outside it, so it accepts no commit: \
                 stop the service and its applications, move the store away, and start them again. \
                 `maniac cluster recover` copies the moved store's data into a standalone store"
            ));
        }
        return Ok(Decision::Join(cluster));
    }

    if !obstacles.is_empty() {
        return Err(obstacles.join("; "));
    }
    // The seed founds the cluster. Without a seed, the first member does.
    if let Some(founder) = local.seed.as_ref().or(config.members.keys().next())
        && *founder != local.name
    {
        return Err(format!(
            "member {founder} has yet to found it: see its status"
        ));
    }
    Ok(Decision::Found(voters))
}

/// Refuses to found a cluster whose bucket has a backup, which may be all that is left of an
/// earlier cluster.
fn check_bucket(config: &Config, should_continue: &dyn Fn() -> bool) -> Result<(), String> {
    let Some((url, options)) = &config.bucket else {
        return Ok(());
    };
    let bucket = Bucket::open(url, options).map_err(|error| error.to_string())?;
    if maniac_remote::has_backup(&bucket, should_continue).map_err(|error| error.to_string())? {
        Err(format!(
            "{} is not empty: restore it as the `seed`, and give the cluster a new prefix",
            bucket.url()
        ))
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each state is `-` for silent, `e` for empty, `d` for data, `x` for another seed, `k` for
    /// another key, or a cluster's digit.
    #[test]
    fn a_cluster_is_founded_only_if_nothing_can_be_lost() {
        for (seed, states, expected) in [
            ("null", "eee", "Found"),
            ("\"a\"", "dee", "Found"),
            ("\"b\"", "ede", "member b has yet to found"),
            ("null", "dee", "member a has data"),
            ("\"a\"", "ded", "member c has data"),
            ("null", "ee-", "member c does not answer"),
            ("null", "exe", "member b has other"),
            ("null", "eke", "the keys of member b"),
            ("null", "ee1", "Join('1')"),
            ("\"a\"", "e1-", "Join('1')"),
            ("\"a\"", "d11", "data from outside"),
            ("null", "e12", "different clusters"),
        ] {
            let members = r#"{"a": "127.0.0.1:1", "b": "127.0.0.1:2", "c": "127.0.0.1:3"}"#;
            let config = |name| {
                Config::parse(&format!(
                    r#"{{"name": "{name}", "members": {members}, "seed": {seed}}}"#
                ))
                .unwrap()
            };
            let answer = |(name, state): (char, char)| {
                let candidate = candidate(&config(name), state == 'd');
                let answer = match state {
                    '-' => Answer::Silent(String::new()),
                    'e' | 'd' => Answer::Candidate(candidate),
                    'x' => Answer::Candidate(Candidate {
                        seed: Some(name.into()),
                        ..candidate
                    }),
                    'k' => Answer::Candidate(Candidate {
                        key_id: Some(name.into()),
                        ..candidate
                    }),
                    cluster => Answer::Member(cluster),
                };
                (name.to_string(), answer)
            };
            let answers = ('a'..).zip(states.chars()).skip(1).map(answer).collect();
            let decision = decide(
                &config('a'),
                &candidate(&config('a'), states.starts_with('d')),
                answers,
                char::clone,
            );
            assert!(
                format!("{decision:?}").contains(expected),
                "{states}: {decision:?}"
            );
        }
    }
}
