//! The requests that a handler receives, and the responses that it returns.

use http::Uri;
use http::header::{self, HeaderValue};
use http_body_util::Full;
use hyper::body::Bytes;
use percent_encoding::percent_decode_str;

/// A page may load its own server's scripts, styles and data, and nothing else.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
                                       connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// A `GET` or `HEAD` request that has passed the access checks.
pub struct Request {
    target: String,
    segments: Vec<String>,
    parameters: Vec<(String, String)>,
    /// True if the server requires a token, which the client has then presented.
    pub is_authenticated: bool,
}

impl Request {
    pub(crate) fn new(uri: &Uri, is_authenticated: bool) -> Request {
        let decode = |text: &str| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let pairs = uri
            .query()
            .unwrap_or_default()
            .split('&')
            .filter_map(|pair| pair.split_once('='));
        Request {
            target: uri.to_string(),
            segments: uri
                .path()
                .split('/')
                .filter(|segment| !segment.is_empty())
                .map(decode)
                .collect(),
            parameters: pairs
                // In a query, a plus sign stands for a space.
                .map(|(name, value)| (decode(name), decode(&value.replace('+', " "))))
                .collect(),
            is_authenticated,
        }
    }

    /// Recreates a request that another process has admitted. Returns `None` for an invalid target.
    pub fn forwarded(target: &str, is_authenticated: bool) -> Option<Request> {
        Some(Request::new(&target.parse().ok()?, is_authenticated))
    }

    /// Returns the path and the query as the client has sent them.
    pub fn target(&self) -> &str {
        &self.target
    }

    /// Returns the percent-decoded segments of the path. The path `/` has none.
    pub fn segments(&self) -> Vec<&str> {
        self.segments.iter().map(String::as_str).collect()
    }

    /// Returns the first query parameter with this name, decoded.
    pub fn parameter(&self, name: &str) -> Option<&str> {
        self.parameters
            .iter()
            .find(|(parameter, _)| parameter == name)
            .map(|(_, value)| value.as_str())
    }
}

/// A complete response.
pub struct Response {
    status: u16,
    content_type: String,
    body: Bytes,
}

impl Response {
    /// Returns a response with an HTTP status code, a media type and a body.
    pub fn new(status: u16, content_type: &str, body: impl Into<Vec<u8>>) -> Response {
        Response {
            status,
            content_type: content_type.to_owned(),
            body: body.into().into(),
        }
    }

    /// Returns a response of plain text, to which a line break is appended.
    pub fn text(status: u16, text: &str) -> Response {
        Response::new(status, "text/plain; charset=utf-8", format!("{text}\n"))
    }

    /// Returns a response whose body is JSON text.
    pub fn json(status: u16, json: &impl ToString) -> Response {
        Response::new(status, "application/json", json.to_string())
    }

    /// Returns the arguments of [`Response::new`].
    pub fn parts(&self) -> (u16, &str, &[u8]) {
        (self.status, &self.content_type, &self.body)
    }

    pub(crate) fn without_body(self) -> Response {
        Response {
            body: Bytes::new(),
            ..self
        }
    }

    pub(crate) fn into_http(self) -> http::Response<Full<Bytes>> {
        let mut response = http::Response::new(Full::new(self.body));
        *response.status_mut() = self
            .status
            .try_into()
            .unwrap_or(http::StatusCode::INTERNAL_SERVER_ERROR);

        let headers = response.headers_mut();
        let mut set = |name, value| headers.insert(name, HeaderValue::from_static(value));
        // Keep a browser from loading foreign content, guessing the type, or caching the answer.
        set(header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY);
        set(header::X_CONTENT_TYPE_OPTIONS, "nosniff");
        set(header::CACHE_CONTROL, "no-store");
        // HTTP requires a further header with each of these two status codes.
        if self.status == 401 {
            set(
                header::WWW_AUTHENTICATE,
                "Basic realm=\"Maniac\", charset=\"UTF-8\"",
            );
        } else if self.status == 405 {
            set(header::ALLOW, "GET, HEAD");
        }
        if let Ok(content_type) = HeaderValue::try_from(self.content_type) {
            headers.insert(header::CONTENT_TYPE, content_type);
        }
        response
    }
}
