//! Owns the HTTP servers of one database instance.

use std::collections::BTreeMap;

use maniac_base::Kind;
use maniac_http::{ListenOptions, Request, Response, Server};
use maniac_model::error::{Error, Result};
use parking_lot::Mutex;

/// At most one server for each SQL function that starts one.
#[derive(Default)]
pub struct Servers {
    running: Mutex<BTreeMap<&'static str, (ListenOptions, Server)>>,
}

impl Servers {
    /// Starts the server of `function`, unless it runs with these options, and returns its URL.
    pub fn start(
        &self,
        function: &'static str,
        options: ListenOptions,
        handler: impl Fn(&Request) -> Response + Send + Sync + 'static,
    ) -> Result<String> {
        let mut running = self.running.lock();
        match running.get(function) {
            Some((known, server)) if *known == options => Ok(server.url().to_owned()),
            Some((_, server)) => Err(Error::with_kind(
                Kind::Exists,
                format!(
                    "{function} is listening at {} with other settings: CALL {function}(stop := true) first",
                    server.url()
                ),
            )),
            None => {
                let server = Server::start(&options, handler);
                let server = server.map_err(|error| Error::with_kind(error.kind, error.to_string()))?;
                let url = server.url().to_owned();
                running.insert(function, (options, server));
                Ok(url)
            }
        }
    }

    /// Stops the server of `function`, if there is one.
    pub fn stop(&self, function: &str) {
        self.running.lock().remove(function);
    }

    pub fn stop_all(&self) {
        self.running.lock().clear();
    }
}
