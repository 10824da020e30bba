//! Accepts connections on a thread of its own, and bounds what clients can cost the process.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use maniac_base::Kind;
use maniac_disk::threads;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;

use crate::access::Access;
use crate::message::{Request, Response};
use crate::options::{Endpoint, ListenError, ListenOptions};

/// A further connection closes the oldest one, so that idle clients cannot lock out others.
const MAX_CONNECTIONS: usize = 64;
/// Further requests wait for their turn.
const MAX_CONCURRENT_HANDLERS: usize = 4;
const MAX_HEADER_BYTES: usize = 32 * 1024;
/// The time for a TLS handshake, and for each request's header.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay after a failed `accept`, as when the process has no file descriptors left.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A running server. Dropping it closes the port and all connections, but does not wait for
/// handlers that are still running.
pub struct Server {
    url: String,
    /// The sender whose drop stops the server, and the server's thread.
    running: Option<(oneshot::Sender<()>, thread::JoinHandle<()>)>,
}

/// The state that all connections share.
struct Service {
    access: Access,
    tls: Option<TlsAcceptor>,
    handler: Box<dyn Fn(&Request) -> Response + Send + Sync>,
    /// Limits the number of concurrent calls of `handler`.
    handlers: Arc<Semaphore>,
}

impl Server {
    /// Starts to listen. Up to four threads call `handler` at once. If it panics, the client gets
    /// the status 500.
    ///
    /// # Errors
    /// Fails if the options are invalid, or the port cannot be opened.
    pub fn start(
        options: &ListenOptions,
        handler: impl Fn(&Request) -> Response + Send + Sync + 'static,
    ) -> Result<Server, ListenError> {
        let Endpoint {
            address,
            access,
            tls,
        } = options.endpoint()?;
        let handlers = Arc::new(Semaphore::new(MAX_CONCURRENT_HANDLERS));
        let service = Service {
            access,
            tls: tls.map(TlsAcceptor::from),
            handler: Box::new(handler),
            handlers,
        };
        let to_error = |error: io::Error| {
            let (kind, advice) = match error.kind() {
                io::ErrorKind::AddrInUse => {
                    (Kind::Exists, ". Choose another port, or 0 for any free one")
                }
                _ => (Kind::Unavailable, ""),
            };
            ListenError {
                kind,
                message: format!("cannot listen on {address}: {error}{advice}"),
            }
        };
        let listener = std::net::TcpListener::bind(address).map_err(to_error)?;
        Server::spawn(listener, service).map_err(to_error)
    }

    /// Returns the scheme, address and port, such as `http://127.0.0.1:9464`.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Starts the thread that serves the listener, with an asynchronous runtime of its own.
    fn spawn(listener: std::net::TcpListener, service: Service) -> io::Result<Server> {
        let scheme = if service.tls.is_some() {
            "https"
        } else {
            "http"
        };
        let url = format!("{scheme}://{}", listener.local_addr()?);

        listener.set_nonblocking(true)?;
        #[expect(clippy::disallowed_methods, reason = "its threads report panics")]
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime
            .thread_name("maniac-http")
            .on_thread_start(threads::report_panics)
            .enable_all()
            .build()?;
        // Tokio can adopt a socket only within the context of a runtime.
        let listener = {
            let _context = runtime.enter();
            TcpListener::from_std(listener)?
        };

        let (stop, stopped) = oneshot::channel();
        let thread = threads::spawn("maniac-http", move || {
            runtime.spawn(accept(listener, Arc::new(service)));
            // The sender never sends, so this returns when the `Server` drops it.
            let _ = runtime.block_on(stopped);
            // Do not wait for handlers, which may be blocked.
            runtime.shutdown_background();
        })?;
        Ok(Server {
            url,
            running: Some((stop, thread)),
        })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.running.take() {
            drop(stop);
            let _ = thread.join();
        }
    }
}

async fn accept(listener: TcpListener, service: Arc<Service>) {
    let mut connections: VecDeque<JoinHandle<()>> = VecDeque::new();
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        connections.retain(|connection| !connection.is_finished());
        if connections.len() == MAX_CONNECTIONS
            && let Some(oldest) = connections.pop_front()
        {
            oldest.abort();
        }
        connections.push_back(tokio::spawn(service.clone().connect(stream)));
        // Yield, so that the new connection can read its request, and an aborted one can close its
        // socket.
        tokio::task::yield_now().await;
    }
}

impl Service {
    /// Serves one connection. One whose TLS handshake fails or times out is closed.
    async fn connect(self: Arc<Self>, stream: TcpStream) {
        // This only lowers the latency, so a failure is ignored.
        let _ = stream.set_nodelay(true);
        let Some(tls) = &self.tls else {
            return self.serve(stream).await;
        };
        if let Ok(Ok(stream)) = tokio::time::timeout(READ_TIMEOUT, tls.accept(stream)).await {
            self.serve(stream).await;
        }
    }

    async fn serve(self: Arc<Self>, stream: impl AsyncRead + AsyncWrite + Unpin) {
        let service = service_fn(|request| {
            let service = self.clone();
            async move { Ok::<_, Infallible>(service.respond(request).await.into_http()) }
        });
        let mut builder = http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            .header_read_timeout(READ_TIMEOUT)
            .max_buf_size(MAX_HEADER_BYTES);
        // With `half_close`, a client that has stopped sending still gets its answer. Ignore an
        // error: it concerns only this client, which hyper has answered if it could.
        let _ = builder
            .half_close(true)
            .serve_connection(TokioIo::new(stream), service)
            .await;
    }

    async fn respond(self: Arc<Self>, request: http::Request<Incoming>) -> Response {
        let request = match self.access.admit(&request.into_parts().0) {
            Ok(request) => request,
            Err(refusal) => return refusal,
        };
        let permit = self.handlers.clone().acquire_owned().await;
        let handling = tokio::task::spawn_blocking(move || {
            // The permit lasts until the handler returns, even if the client has left by then.
            let _permit = permit;
            let response = (self.handler)(&request);
            // Only a health probe gets here without the token, and it learns only the status.
            if self.access.token.is_some() && !request.is_authenticated {
                response.without_body()
            } else {
                response
            }
        });
        // The task fails if the handler has panicked.
        handling.await.unwrap_or_else(|_| {
            Response::text(500, "The request has failed because of a bug in Maniac.")
        })
    }
}
