//! Decides which requests reach the handler.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::request::Parts;
use http::uri::Authority;
use http::{Method, header};
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use subtle::ConstantTimeEq;

use crate::message::{Request, Response};

/// A client without the token gets the status code of this path, but not its body.
const HEALTH_PATH: &str = "/healthz";

/// What a request is checked against.
pub(crate) struct Access {
    /// The token that requests must present, if the server has one.
    pub token: Option<String>,
    /// The server's certificate, whose names are accepted in the Host header.
    pub certificate: Option<CertificateDer<'static>>,
}

impl Access {
    /// Returns the request for the handler, or the response that refuses it.
    pub(crate) fn admit(&self, request: &Parts) -> Result<Request, Response> {
        let text = |name| {
            request
                .headers
                .get(name)
                .and_then(|value| value.to_str().ok())
        };
        // Status 421 says that the request was meant for another server.
        if !text(header::HOST).is_some_and(|host| self.serves(host)) {
            let message = "The Host header must be localhost, an IP address, or a name in the server's certificate.";
            return Err(Response::text(421, message));
        }

        // A health probe is admitted without the token, but does not count as authenticated.
        let is_probe = request.uri.path() == HEALTH_PATH
            && !request.headers.contains_key(header::AUTHORIZATION);
        let mut is_authenticated = false;
        if !is_probe && let Some(token) = &self.token {
            let presented = text(header::AUTHORIZATION).and_then(credential);
            // Compare in constant time, so that the duration does not reveal a matching prefix.
            is_authenticated = presented
                .is_some_and(|presented| presented.as_bytes().ct_eq(token.as_bytes()).into());
            if !is_authenticated {
                let message =
                    "Send the token as a bearer token, or as the password of any user name.";
                return Err(Response::text(401, message));
            }
        }

        if request.method != Method::GET && request.method != Method::HEAD {
            return Err(Response::text(
                405,
                "This server is read-only. Write through SQLite.",
            ));
        }
        Ok(Request::new(&request.uri, is_authenticated))
    }

    /// Accepts only hosts that another site cannot point at this server, which prevents DNS
    /// rebinding. The port is ignored, because a tunnel may change it.
    fn serves(&self, host: &str) -> bool {
        let Ok(authority) = host.parse::<Authority>() else {
            return false;
        };
        // An IPv6 address is written in brackets, which are not part of the name.
        match ServerName::try_from(authority.host().trim_matches(['[', ']'])) {
            Ok(ServerName::IpAddress(_)) => true,
            Ok(_) if authority.host().eq_ignore_ascii_case("localhost") => true,
            Ok(name) => self.certificate.as_ref().is_some_and(|certificate| {
                ParsedCertificate::try_from(certificate)
                    .and_then(|parsed| verify_server_name(&parsed, &name))
                    .is_ok()
            }),
            Err(_) => false,
        }
    }
}

/// Returns a bearer token (RFC 6750), or the password of basic authentication (RFC 7617).
fn credential(authorization: &str) -> Option<String> {
    let (scheme, value) = authorization.split_once(' ')?;
    match scheme.to_ascii_lowercase().as_str() {
        "bearer" => Some(value.trim().to_owned()),
        "basic" => {
            let decoded = String::from_utf8(STANDARD.decode(value.trim()).ok()?).ok()?;
            let (_user, password) = decoded.split_once(':')?;
            Some(password.to_owned())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_needs_a_known_host_the_token_and_a_reading_method() {
        let access = Access {
            token: Some("secret".into()),
            certificate: None,
        };
        let basic =
            |password: &str| format!("Basic {}", STANDARD.encode(format!("anyone:{password}")));
        let bearer = Some("Bearer secret");
        let no_password = basic("");
        let password = basic("secret");
        // A request is admitted as authenticated or not, or is refused with a status.
        for (method, path, host, authorization, expected) in [
            ("GET", "/", "localhost:1", bearer, Ok(true)),
            ("GET", "/", "[::1]:1", bearer, Ok(true)),
            ("GET", "/", "other.example", bearer, Err(421)),
            ("GET", "/", "localhost.other.example", bearer, Err(421)),
            ("GET", "/", "", bearer, Err(421)),
            ("HEAD", "/", "localhost", bearer, Ok(true)),
            ("POST", "/", "localhost", bearer, Err(405)),
            ("PUT", "/", "localhost", bearer, Err(405)),
            ("DELETE", "/", "localhost", bearer, Err(405)),
            ("OPTIONS", "/", "localhost", bearer, Err(405)),
            ("GET", "/", "localhost", None, Err(401)),
            ("GET", "/", "localhost", Some(""), Err(401)),
            ("GET", "/", "localhost", Some("Bearer "), Err(401)),
            ("GET", "/", "localhost", Some("Bearer secret0"), Err(401)),
            (
                "GET",
                "/",
                "localhost",
                Some(no_password.as_str()),
                Err(401),
            ),
            ("GET", "/", "localhost", Some(password.as_str()), Ok(true)),
            ("GET", "/healthz", "localhost", None, Ok(false)),
            (
                "GET",
                "/healthz",
                "localhost",
                Some("Bearer wrong"),
                Err(401),
            ),
        ] {
            let mut request = http::Request::builder()
                .method(method)
                .uri(path)
                .header(header::HOST, host);
            if let Some(value) = authorization {
                request = request.header(header::AUTHORIZATION, value);
            }
            let admitted = access.admit(&request.body(()).unwrap().into_parts().0);
            let outcome = admitted
                .map(|request| request.is_authenticated)
                .map_err(|refusal| refusal.parts().0);
            assert_eq!(
                outcome, expected,
                "{method} {path} {host} {authorization:?}"
            );
        }
    }
}
