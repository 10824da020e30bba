//! An HTTP/2 connection to a node. It connects on first use, and reconnects after a failure.

use std::error::Error;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use super::tls::{Credentials, Tls};
use super::{KEEPALIVE_INTERVAL, PEER_TIMEOUT};
use crate::config::is_local;

pub(crate) struct Connection {
    endpoint: Endpoint,
    tls: Option<Arc<Tls>>,
    current: Mutex<OpenChannel>,
}

struct OpenChannel {
    channel: Channel,
    /// The credentials that the channel presents.
    credentials: Option<Arc<Credentials>>,
}

/// Formats an error with its chain of causes, since the innermost is often the useful one.
pub(crate) fn chain(error: &dyn Error) -> String {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    let mut texts: Vec<String> = causes.map(ToString::to_string).collect();
    texts.dedup();
    texts.join(": ")
}

fn open(
    endpoint: &Endpoint,
    credentials: Option<&Credentials>,
) -> Result<Channel, tonic::transport::Error> {
    match credentials {
        Some(credentials) => Ok(endpoint
            .clone()
            .tls_config(credentials.client())?
            .connect_lazy()),
        None => Ok(endpoint.connect_lazy()),
    }
}

impl Connection {
    /// Prepares a connection without opening it. It counts as broken if a keep-alive ping stays
    /// unanswered for `max_silence`.
    pub(crate) fn tcp(
        address: &str,
        tls: Option<&Arc<Tls>>,
        max_silence: Duration,
    ) -> Result<Arc<Connection>, Status> {
        let invalid = |error| Status::invalid_argument(format!("{address}: {}", chain(&error)));
        if tls.is_none() && !is_local(address) {
            return Err(Status::invalid_argument(format!(
                "{address} is not on this machine, so the connection requires TLS, but this node has no certificate: \
                 set tls_cert, tls_key and tls_ca"
            )));
        }
        let scheme = if tls.is_some() { "https" } else { "http" };
        let endpoint = Endpoint::from_shared(format!("{scheme}://{address}")).map_err(invalid)?;
        let endpoint = endpoint.connect_timeout(PEER_TIMEOUT).tcp_nodelay(true);
        let endpoint = endpoint
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(max_silence);
        let credentials = tls.map(|tls| tls.current());
        let channel = open(&endpoint, credentials.as_deref()).map_err(invalid)?;
        let current = Mutex::new(OpenChannel {
            channel,
            credentials,
        });
        Ok(Arc::new(Connection {
            endpoint,
            tls: tls.cloned(),
            current,
        }))
    }

    /// Connects at once, and fails if no process listens.
    pub(crate) async fn unix(socket: &Path) -> Result<Arc<Connection>, Status> {
        let unavailable = |error: tonic::transport::Error| {
            let cause = std::iter::successors(error.source(), |error| (*error).source())
                .find_map(|error| error.downcast_ref());
            match cause.map(io::Error::kind) {
                Some(io::ErrorKind::PermissionDenied) => {
                    Status::permission_denied("only a user who may write to the store can ask it")
                }
                _ => Status::unavailable(chain(&error)),
            }
        };
        let endpoint =
            Endpoint::from_shared(format!("unix:{}", socket.display())).map_err(unavailable)?;
        let channel = endpoint
            .clone()
            .connect_timeout(PEER_TIMEOUT)
            .connect()
            .await
            .map_err(unavailable)?;
        Ok(Arc::new(Connection {
            endpoint,
            tls: None,
            current: Mutex::new(OpenChannel {
                channel,
                credentials: None,
            }),
        }))
    }

    /// Makes later requests use a new TCP connection.
    pub(crate) fn reset(&self) {
        let mut current = self.current.lock();
        if let Ok(channel) = open(&self.endpoint, current.credentials.as_deref()) {
            current.channel = channel;
        }
    }

    /// Returns the channel for a new request. Requests in progress keep the one that a renewed
    /// certificate replaces.
    pub(crate) fn channel(&self) -> Channel {
        let credentials = self.tls.as_deref().map(Tls::current);
        let mut current = self.current.lock();
        if credentials != current.credentials
            && let Ok(channel) = open(&self.endpoint, credentials.as_deref())
        {
            *current = OpenChannel {
                channel,
                credentials,
            };
        }
        current.channel.clone()
    }
}
