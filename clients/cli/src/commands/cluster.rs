//! `maniac cluster`, which runs nodes and changes the membership.

use serde_json::json;

use crate::args::{Cluster, Member, Node, Selection};
use crate::config::Config;
use crate::context::{Context, Session, utf8};
use crate::database::settings::DatabaseSettings;
use crate::failure::{Failure, FailureKind, Result};
use crate::serve;

pub(crate) fn run(context: &Context, command: Cluster) -> Result {
    let change = |Member { store, node }: &Member, sql: &str, verb: &str| {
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
        Cluster::Create(node) => serve::run(
            context,
            Config::of(DatabaseSettings {
                creates_cluster: true,
                ..service(node, None)
            }),
        ),
        Cluster::Start { node, join } => serve::run(context, Config::of(service(node, join))),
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
            change(&member, "SELECT maniac_cluster_remove(?)", "was removed")
        }
        Cluster::Promote(member) => {
            change(&member, "SELECT maniac_cluster_promote(?)", "is a voter")
        }
        Cluster::TransferLeader(member) => change(
            &member,
            "SELECT maniac_cluster_transfer_leader(?)",
            "is the leader",
        ),
        Cluster::Recover { store, target } => {
            let database = context.locate(&store)?;
            let session = Session::without_store(context)?;
            // Only this call reports why a store cannot be opened.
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

fn service(
    Node {
        store,
        id,
        listen,
        options,
    }: Node,
    join: Option<String>,
) -> DatabaseSettings {
    let mut settings = options.unwrap_or_default();
    settings.extend([
        ("id".to_owned(), id.into()),
        ("listen".to_owned(), listen.into()),
    ]);
    settings.extend(join.map(|address| ("join".to_owned(), address.into())));
    DatabaseSettings {
        store: Some(store),
        cluster: Some(settings),
        ..DatabaseSettings::default()
    }
}
