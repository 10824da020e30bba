//! Opens the dashboard's port in the parent, and checks that the other ports are free.

use std::io::ErrorKind;
use std::net::TcpListener;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use maniac_base::Kind;
use maniac_http::{Request, Response, Server};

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
        let Some(dashboard) = config.dashboard.as_ref().filter(|_| self.server.is_none()) else {
            return Ok(());
        };
        let worker = self.worker.clone();
        let respond = move |request: &Request| {
            let link = worker
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .clone();
            let call = ToWorker::Http {
                target: request.target().into(),
                is_authenticated: request.is_authenticated,
            };
            match link.map(|link| link.call::<(u16, String, String)>(call, RESPONSE_TIMEOUT)) {
                Some(Ok((status, media_type, body))) => Response::new(status, &media_type, body),
                Some(Err(failure)) => Response::text(503, &failure.message),
                None => Response::text(503, "the services are starting"),
            }
        };
        self.server = Some(dashboard.listen(context, respond)?);
        Ok(())
    }

    pub(crate) fn forward_to(&self, worker: Arc<Link>) {
        *self.worker.lock().unwrap_or_else(PoisonError::into_inner) = Some(worker);
    }
}

/// Fails if another process listens where a node or a Quack server will.
pub(crate) fn check_ports(config: &Config) -> Result {
    let of_node = |node: &JsonObject| {
        let address = node
            .get("listen")
            .or_else(|| node.get("members")?.get(node.get("name")?.as_str()?));
        address?.as_str().map(str::to_owned)
    };
    let nodes = config
        .database
        .iter()
        .filter_map(|service| of_node(service.cluster.as_ref()?));
    let quacks = config
        .mirror
        .iter()
        .filter_map(|mirror| Some(mirror.quack.as_ref()?.address().to_string()));
    nodes
        .chain(quacks)
        .try_for_each(|address| match TcpListener::bind(&address) {
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::AddrInUse | ErrorKind::PermissionDenied
                ) =>
            {
                Err(Failure::new(
                    Kind::Exists,
                    format!("cannot listen on {address}: {error}. Choose another port"),
                ))
            }
            _ => Ok(()),
        })
}
