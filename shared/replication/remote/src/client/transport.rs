//! An HTTP client whose timeouts measure silence, so that a large object survives a slow link.
//!
//! A response fails when no byte of it has arrived for the timeout. The progress of an upload is
//! not visible above TCP. There the kernel ends a connection whose data stays unacknowledged for
//! 30 seconds (`TCP_USER_TIMEOUT`, which reqwest sets), and the timeout starts once the body would
//! have crossed the slowest supported link.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::stream;
use http_body_util::{BodyExt, StreamBody};
use maniac_disk::os::read_user_file;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
    HttpResponseBody, HttpService, ReqwestConnector,
};
use object_store::{Certificate, ClientConfigKey, ClientOptions};
use parking_lot::Mutex;
use reqwest::StatusCode;

use crate::error::NOT_IMPLEMENTED;

/// The number of parts of an object that are uploaded at once, and share the link.
pub(crate) const CONCURRENT_PARTS: usize = 4;
/// The payload of a link of 1 Mbit/s, with a margin.
const MIN_BYTES_PER_SECOND: f64 = 100_000.0;
/// A server may take minutes to assemble the parts of an object.
const COMPLETE_MULTIPART_TIMEOUT: Duration = Duration::from_secs(3600);
/// The shortest time between two readings of the credentials.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

fn max_transfer_time(bytes: usize) -> Duration {
    Duration::from_secs_f64(bytes as f64 / MIN_BYTES_PER_SECOND)
}

/// Tracks whether the requests to one bucket make progress.
#[derive(Debug, Default)]
pub(crate) struct Activity(Mutex<ActivityState>);

#[derive(Debug, Default)]
struct ActivityState {
    operations: usize,
    uploading_bytes: usize,
    last_start: Option<Instant>,
    last_progress: Option<Instant>,
    is_rejected: bool,
    last_renewal: Option<Instant>,
}

/// Ends an operation or a request when it is dropped.
pub(crate) struct InFlight<'a> {
    activity: &'a Activity,
    bytes: usize,
}

impl Activity {
    /// Starts an operation, which may retry several requests.
    pub(crate) fn start_operation(&self) -> InFlight<'_> {
        self.0.lock().last_start = Some(Instant::now());
        self.start(0)
    }

    /// Returns true if an operation is in flight, and none has made progress for `timeout`.
    pub(crate) fn is_silent_for(&self, timeout: Duration) -> bool {
        let state = self.0.lock();
        // An upload shows no progress until it is answered, so allow time for its bytes.
        let timeout = timeout + max_transfer_time(state.uploading_bytes);
        state.operations > 0
            && state
                .last_progress
                .max(state.last_start)
                .is_some_and(|last| last.elapsed() > timeout)
    }

    pub(crate) fn has_received_within(&self, period: Duration) -> bool {
        self.0
            .lock()
            .last_progress
            .is_some_and(|last| last.elapsed() < period)
    }

    /// Returns true if the credentials should be read again, because the server has rejected a
    /// request.
    pub(crate) fn take_rejection(&self) -> bool {
        let mut state = self.0.lock();
        let is_due = state.is_rejected
            && state
                .last_renewal
                .is_none_or(|last| last.elapsed() > RENEWAL_INTERVAL);
        if is_due {
            state.is_rejected = false;
            state.last_renewal = Some(Instant::now());
        }
        is_due
    }

    fn start(&self, bytes: usize) -> InFlight<'_> {
        let mut state = self.0.lock();
        state.operations += 1;
        state.uploading_bytes += bytes;
        InFlight {
            activity: self,
            bytes,
        }
    }

    fn record_progress(&self) {
        self.0.lock().last_progress = Some(Instant::now());
    }
}

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        let mut state = self.activity.0.lock();
        state.operations -= 1;
        state.uploading_bytes -= self.bytes;
    }
}

/// Creates clients that treat `object_store`'s option `timeout` as the longest silence.
#[derive(Debug)]
pub(crate) struct Connector(pub Arc<Activity>);

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let timeout = match options.get_config_value(&ClientConfigKey::Timeout) {
            Some(text) => {
                humantime::parse_duration(&text).map_err(|error| object_store::Error::Generic {
                    store: "timeout",
                    source: error.into(),
                })?
            }
            None => Duration::MAX,
        };

        // The library's own timeout covers a whole request, so `Client` applies it instead.
        let certificates = ca_bundle()?;
        let mut options = options.clone().with_timeout_disabled();
        for certificate in certificates {
            options = options.with_root_certificate(certificate);
        }
        let connect = |options: &ClientOptions| ReqwestConnector::default().connect(options);
        let inner = match connect(&options) {
            Ok(inner) => inner,
            // A system without certificates can still use an http:// endpoint, so try without them.
            Err(_) => connect(&options.with_no_system_certificates(true))?,
        };
        Ok(HttpClient::new(Client {
            inner,
            timeout,
            activity: self.0.clone(),
        }))
    }
}

/// Returns the certificates in the file that `AWS_CA_BUNDLE` names.
fn ca_bundle() -> object_store::Result<Vec<Certificate>> {
    let Some(path) = std::env::var_os("AWS_CA_BUNDLE").filter(|path| !path.is_empty()) else {
        return Ok(Vec::new());
    };
    let pem = read_user_file(path.as_ref()).map_err(|error| object_store::Error::Generic {
        store: "AWS_CA_BUNDLE",
        source: format!("{} cannot be read: {error}", path.display()).into(),
    })?;
    Certificate::from_pem_bundle(pem.as_bytes())
}

/// Makes `object_store` repeat any request whose connection was closed. It would not repeat a
/// conditional write, but each caller of `Bucket::swap` recognizes its own earlier write.
fn retry_if_closed(error: HttpError) -> HttpError {
    match error.kind() {
        HttpErrorKind::Interrupted | HttpErrorKind::Unknown => {
            HttpError::new(HttpErrorKind::Request, error)
        }
        _ => error,
    }
}

#[derive(Debug)]
struct Client {
    inner: HttpClient,
    timeout: Duration,
    activity: Arc<Activity>,
}

#[async_trait::async_trait]
impl HttpService for Client {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let bytes = request.body().content_length();
        let completes_multipart = request.method() == "POST"
            && request
                .uri()
                .query()
                .is_some_and(|query| query.contains("uploadId="));
        let timeout = if completes_multipart {
            COMPLETE_MULTIPART_TIMEOUT
        } else {
            self.timeout
        };

        let _request = self.activity.start(bytes);
        // The concurrent parts of an upload share the link.
        let first_byte_timeout =
            timeout.saturating_add(max_transfer_time(bytes * CONCURRENT_PARTS));
        let is_range = request.headers().contains_key("range");
        let mut response = within(first_byte_timeout, self.inner.execute(request))
            .await?
            .map_err(retry_if_closed)?;

        // rclone answers a range with 200 (findings/rclone-answers-a-range-with-200.sh), so correct
        // the status. `object_store` checks the range itself.
        if is_range
            && response.status() == StatusCode::OK
            && response.headers().contains_key("content-range")
        {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        // `object_store` would retry this status like any other server error, so fail right away.
        if response.status() == StatusCode::NOT_IMPLEMENTED {
            return Err(HttpError::new_boxed(
                HttpErrorKind::Unknown,
                NOT_IMPLEMENTED.into(),
            ));
        }
        // S3 answers an expired token with 400, so that counts as a rejection too.
        self.activity.0.lock().is_rejected |= [400, 401, 403].contains(&response.status().as_u16());

        // A server that keeps answering with errors makes no progress, so only a successful
        // response and its body count as activity.
        let activity = response
            .status()
            .is_success()
            .then(|| self.activity.clone());
        if let Some(activity) = &activity {
            activity.record_progress();
        }
        Ok(response.map(|body| {
            let frames =
                stream::try_unfold((body, activity), move |(mut body, activity)| async move {
                    let frame = within(timeout, body.frame()).await?.transpose()?;
                    if let Some(activity) = &activity {
                        activity.record_progress();
                    }
                    Ok(frame.map(|frame| (frame, (body, activity))))
                });
            HttpResponseBody::new(StreamBody::new(frames))
        }))
    }
}

async fn within<T>(timeout: Duration, future: impl Future<Output = T>) -> Result<T, HttpError> {
    tokio::time::timeout(timeout, future).await.map_err(|_| {
        let message = format!(
            "the server was silent for {} s (option \"timeout\")",
            timeout.as_secs()
        );
        HttpError::new_boxed(HttpErrorKind::Timeout, message.into())
    })
}
