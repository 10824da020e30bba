//! Opens the dashboard's port in the parent, and checks that the other ports are free.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::TcpListener;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use maniac_base::Kind;
use maniac_http::{Request, Response, Server};
use serde::Deserialize;

use crate::args::JsonObject;
use crate::config::Config;
use crate::context::Context;
use crate::failure::{Failure, Result};
use crate::link::{Link, ToWorker};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Forwards requests to the current worker, and answers with 503 while there is none.
#[derive(Default)]
pub(crate) struct DashboardProxy {
    server: Option<Server>,
    worker: Arc<Mutex<Option<Arc<Link>>>>,
}

impl DashboardProxy {
    /// Opens the port, unless it is open or there is no dashboard.
    pub(crate) fn listen(&mut self, context: &Context, config: &Config) -> Result {
        if self.server.is_some() {
            return Ok(());
        }
        let Some(dashboard) = &config.dashboard else {
            return Ok(());
        };

        let worker = self.worker.clone();
        let respond = move |request: &Request| {
            let link = worker
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .clone();
            let Some(link) = link else {
                return Response::text(503, "the services are starting");
            };
            let call = ToWorker::Http {
                target: request.target().into(),
                is_authenticated: request.is_authenticated,
            };
            match link.call::<(u16, String, String)>(call, RESPONSE_TIMEOUT) {
                Ok((status, media_type, body)) => Response::new(status, &media_type, body),
                Err(failure) => Response::text(503, &failure.message),
            }
        };
        self.server = Some(dashboard.listen(context, respond)?);
        Ok(())
    }

    pub(crate) fn forward_to(&self, worker: Arc<Link>) {
        *self.worker.lock().unwrap_or_else(PoisonError::into_inner) = Some(worker);
    }
}

/// The members of a database's `cluster` that decide where its node listens.
#[derive(Deserialize)]
struct NodeSettings {
    listen: Option<String>,
    #[serde(default)]
    members: BTreeMap<String, String>,
    name: Option<String>,
}

impl NodeSettings {
    /// Returns the node's address, or `None` for invalid settings, which the node itself reports.
    fn address_of(cluster: &JsonObject) -> Option<String> {
        let mut node = NodeSettings::deserialize(cluster).ok()?;
        // Without `listen`, a node uses the address that `members` has for its name.
        match node.listen {
            Some(address) => Some(address),
            None => node.members.remove(&node.name?),
        }
    }
}

/// Fails if another process listens where a node or a Quack server will.
pub(crate) fn check_ports(config: &Config) -> Result {
    let nodes = config
        .database
        .iter()
        .filter_map(|service| NodeSettings::address_of(service.cluster.as_ref()?));
    let quacks = config
        .mirror
        .iter()
        .filter_map(|mirror| Some(mirror.quack.as_ref()?.address().to_string()));
    for address in nodes.chain(quacks) {
        // The port is only tried, and is closed again at once.
        if let Err(error) = TcpListener::bind(&address)
            && matches!(
                error.kind(),
                ErrorKind::AddrInUse | ErrorKind::PermissionDenied
            )
        {
            let message = format!("cannot listen on {address}: {error}. Choose another port");
            return Err(Failure::new(Kind::Exists, message));
        }
    }
    Ok(())
}
