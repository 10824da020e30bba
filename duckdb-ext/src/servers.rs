//! Owns the servers of one database instance. Dropping a server stops it.

use std::collections::BTreeMap;
use std::sync::Arc;

use maniac_base::Kind;
use maniac_duckdb_host::sessions::Sessions;
use maniac_http::{ListenOptions, Request, Response, Server};
use maniac_mirror::{DesiredState, Mirror, RouteServer};
use maniac_model::error::{Error, Result};
use parking_lot::Mutex;

/// At most one HTTP server for each SQL function that starts one.
#[derive(Default)]
pub(crate) struct Servers {
    running: Mutex<BTreeMap<&'static str, (ListenOptions, Server)>>,
}

impl Servers {
    /// Starts the server of `function`, unless it runs with these options, and returns its URL.
    pub(crate) fn start(
        &self,
        function: &'static str,
        options: ListenOptions,
        handler: impl Fn(&Request) -> Response + Send + Sync + 'static,
    ) -> Result<String> {
        let mut running = self.running.lock();
        match running.get(function) {
            Some((current, server)) if *current == options => Ok(server.url().to_owned()),
            Some((_, server)) => Err(Error::with_kind(
                Kind::Exists,
                format!(
                    "{function} is listening at {} with other settings: CALL {function}(stop := true) first",
                    server.url()
                ),
            )),
            None => {
                let server = Server::start(&options, handler);
                let server =
                    server.map_err(|error| Error::with_kind(error.kind, error.to_string()))?;
                let url = server.url().to_owned();
                running.insert(function, (options, server));
                Ok(url)
            }
        }
    }

    /// Stops the server of `function`, if there is one.
    pub(crate) fn stop(&self, function: &str) {
        self.running.lock().remove(function);
    }

    pub(crate) fn stop_all(&self) {
        self.running.lock().clear();
    }
}

/// The server of each mirror that answers routed queries.
#[derive(Default)]
pub(crate) struct RouteServers(Mutex<Vec<(Arc<Mirror>, RouteServer)>>);

impl RouteServers {
    /// Starts the server of a running mirror.
    pub(crate) fn start(&self, mirror: &Arc<Mirror>, sessions: &Arc<Sessions>) -> Result<()> {
        let server = RouteServer::start(mirror, sessions)?;
        let mut servers = self.0.lock();
        // Another call may have detached the mirror meanwhile. The server is then dropped again.
        if mirror.desired_state() != DesiredState::Stopped {
            servers.push((mirror.clone(), server));
        }
        Ok(())
    }

    /// Stops the mirror's server, if it has one, and cancels its queries.
    pub(crate) fn stop(&self, mirror: &Arc<Mirror>) {
        self.0
            .lock()
            .retain(|(served, _)| !Arc::ptr_eq(served, mirror));
    }

    pub(crate) fn stop_all(&self) {
        self.0.lock().clear();
    }
}
