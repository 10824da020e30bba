//! `maniac cluster`, which runs nodes and changes the membership.
//!
//! A store is opened with `open_as_it_is`, which does not wait for the node to catch up, so that
//! these commands also work without a quorum.

use serde_json::json;

use crate::args::{Cluster, Member, Node, Selection};
use crate::config::Config;
use crate::context::{Context, Session, utf8};
use crate::database::settings::DatabaseSettings;
use crate::failure::{Failure, FailureKind, Result};
use crate::serve;

pub(crate) fn run(context: &Context, command: Cluster) -> Result {
    let change_member = |Member { store, node }: &Member, sql: &str, verb: &str| {
        let id = context
            .open_as_it_is(store, &Selection::default())?
            .value(sql, [node])?;
        context
            .output
            .done(&format!("Node {node} {verb}."), &json!({"node": id}))
    };
    match command {
        Cluster::Status(args) => {
            let session = context.open_as_it_is(&args.store, &Selection::default())?;
            // The table has no rows unless some process runs the store as a node.
            if session
                .records("SELECT 1 FROM maniac_cluster", [])?
                .is_empty()
            {
                return Err(Failure::new(
                    FailureKind::Problem,
                    format!("no process runs {} as a node", args.store.display()),
                ));
            }
            session.print(context.output, "SELECT * FROM maniac_cluster", [])
        }
        Cluster::Create(node) => {
            let settings = DatabaseSettings {
                creates_cluster: true,
                ..node_settings(node, None)
            };
            serve::run(context, Config::of(settings))
        }
        Cluster::Start { node, join } => serve::run(context, Config::of(node_settings(node, join))),
        Cluster::Add {
            store,
            id,
            address,
            learner,
        } => {
            let sql = if learner {
                "SELECT maniac_cluster_add(?, ?, 'learner')"
            } else {
                "SELECT maniac_cluster_add(?, ?)"
            };
            context
                .open_as_it_is(&store, &Selection::default())?
                .value(sql, (id, address))?;
            context
                .output
                .done(&format!("Node {id} was added."), &json!({"node": id}))
        }
        Cluster::Remove(member) => {
            change_member(&member, "SELECT maniac_cluster_remove(?)", "was removed")
        }
        Cluster::Promote(member) => {
            change_member(&member, "SELECT maniac_cluster_promote(?)", "is a voter")
        }
        Cluster::TransferLeader(member) => change_member(
            &member,
            "SELECT maniac_cluster_transfer_leader(?)",
            "is the leader",
        ),
        Cluster::Recover { store, target } => {
            let database = context.locate(&store)?;
            let session = Session::without_store(context)?;
            // Only this call reports why a store cannot be opened, so make it before the recovery.
            let _open = database.branch("main")?;
            let version = session.value(
                "SELECT maniac_cluster_recover(?, ?)",
                [utf8(&target)?, &database.uri(None, None)],
            )?;
            context.output.done(
                &format!("{} has version {version}.", target.display()),
                &json!({"version": version}),
            )
        }
    }
}

/// Returns the settings of a service that runs only this node.
fn node_settings(node: Node, join: Option<String>) -> DatabaseSettings {
    let Node {
        store,
        id,
        listen,
        options,
    } = node;
    let mut settings = options.unwrap_or_default();
    settings.insert("id".to_owned(), id.into());
    settings.insert("listen".to_owned(), listen.into());
    if let Some(address) = join {
        settings.insert("join".to_owned(), address.into());
    }
    DatabaseSettings {
        store: Some(store),
        cluster: Some(settings),
        ..DatabaseSettings::default()
    }
}
