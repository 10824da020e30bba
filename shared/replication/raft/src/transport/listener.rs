//! The TCP port of a node.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use futures_util::TryStreamExt;
use futures_util::future::{Either, ready, select};
use maniac_disk::os::is_foreign_peer;
use maniac_store::StoreError;
use tokio::net::TcpStream;
use tonic::body::Body;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

use super::connection::chain;
use super::tls::{Credentials, RELOAD_INTERVAL, Tls};
use super::{BULK_TIMEOUT, KEEPALIVE_INTERVAL};
use crate::config::{cluster_error, misconfigured};

pub(crate) struct Listener {
    incoming: TcpIncoming,
    tls: Option<Arc<Tls>>,
}

fn server(credentials: Option<&Credentials>) -> Result<Server, tonic::transport::Error> {
    let server = Server::builder()
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(BULK_TIMEOUT));
    match credentials {
        Some(credentials) => server.tls_config(credentials.server()),
        None => Ok(server),
    }
}

/// Without certificates, a node listens on loopback, and serves only its own user and root.
fn is_trusted(stream: &TcpStream) -> bool {
    let (Ok(local), Ok(peer)) = (stream.local_addr(), stream.peer_addr()) else {
        return false;
    };
    let is_foreign = is_foreign_peer(local, peer);
    if is_foreign {
        tracing::warn!(
            %peer,
            "closed a connection that is not this user's or root's: other users need a node with TLS"
        );
    }
    !is_foreign
}

impl Listener {
    /// Binds the port in the current runtime.
    pub(crate) async fn bind(
        address: SocketAddr,
        tls: Option<Arc<Tls>>,
    ) -> Result<Listener, StoreError> {
        // Build a server once, so that invalid TLS files are reported to the caller.
        server(tls.as_deref().map(Tls::current).as_deref()).map_err(|error| {
            misconfigured(format!(
                "tls_cert, tls_key or tls_ca is invalid: {}",
                chain(&error)
            ))
        })?;
        let incoming = TcpIncoming::bind(address)
            .map_err(|error| cluster_error(format!("{address}: {error}")))?;
        Ok(Listener {
            incoming: incoming.with_nodelay(Some(true)),
            tls,
        })
    }

    /// Serves until the runtime ends. A renewed certificate replaces the acceptor, and leaves the
    /// open connections alone.
    pub(crate) async fn serve<S>(mut self, service: S)
    where
        S: tower::Service<http::Request<Body>, Response = http::Response<Body>, Error = Infallible>,
        S: Clone + Send + 'static,
        S::Future: Send,
    {
        let current = || self.tls.as_deref().map(Tls::current);
        loop {
            let credentials = current();
            let service = service.clone();
            let has_tls = credentials.is_some();
            let admitted =
                (&mut self.incoming).try_filter(|stream| ready(has_tls || is_trusted(stream)));
            let served = async {
                server(credentials.as_deref())?
                    .serve_with_incoming(service, admitted)
                    .await
            };
            let renewed = async {
                while current() == credentials {
                    tokio::time::sleep(RELOAD_INTERVAL).await;
                }
            };
            // If the certificate was renewed instead, the next round starts a server with it.
            if let Either::Left((outcome, _)) = select(pin!(served), pin!(renewed)).await {
                tracing::error!(?outcome, "gRPC server failed; restarting");
                tokio::time::sleep(RELOAD_INTERVAL).await;
            }
        }
    }
}
