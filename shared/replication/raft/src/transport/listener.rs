//! The TCP port of a node.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use futures_util::future::{Either, select};
use maniac_store::StoreError;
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
            let served = async {
                server(credentials.as_deref())?
                    .serve_with_incoming(service, &mut self.incoming)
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
