//! Protects `netpipe kv serve` from web pages that are open in a browser.
//!
//! Any page that the user visits could `POST` to `http://127.0.0.1:2379/v3/kv/put`, or point its
//! own host name at this server (DNS rebinding). `--cors` and `--host-whitelist` guard against
//! that, for all requests except gRPC (etcd: `accessController` in `server/embed/serve.go`).

use std::ops::ControlFlow;

use tonic::body::Body;
use tonic::codegen::http::uri::Authority;
use tonic::codegen::http::{HeaderValue, Method, Request, StatusCode, header};

use super::EtcdServices;
use super::gateway::text_response;
use super::request_router::RouterHttpResponse;
use crate::tls::ConnectionPeer;

const CORS_HEADERS: [(header::HeaderName, &str); 2] = [
    (header::ACCESS_CONTROL_ALLOW_METHODS, "POST, GET, OPTIONS, PUT, DELETE"),
    (header::ACCESS_CONTROL_ALLOW_HEADERS, "accept, content-type, authorization"),
];

/// The value for `Access-Control-Allow-Origin`; `None` if the request's origin is not allowed.
pub struct AllowedCorsOrigin(Option<HeaderValue>);

impl EtcdServices {
    /// Checks a request's `Host` and `Origin` headers. Returns `Continue` with the allowed origin,
    /// or `Break` with a rejection or with the response to a preflight request.
    pub(super) fn check_host_and_origin(
        &self,
        request: &Request<Body>,
    ) -> ControlFlow<RouterHttpResponse, AllowedCorsOrigin> {
        let config = self.node.config();
        self.reject_host_header_not_in_allowlist(request)?;
        self.reject_gateway_cert_with_common_name(request)?;
        reject_browser_write_if_cors_off(request, &config.cors_origins)?;

        let origin = AllowedCorsOrigin::from_request(request, &config.cors_origins);
        // A browser sends `OPTIONS` first to ask whether the real request is allowed. The headers
        // are the whole answer.
        if request.method() == Method::OPTIONS {
            return ControlFlow::Break(
                origin.add_cors_headers(RouterHttpResponse::new(Body::empty())),
            );
        }
        ControlFlow::Continue(origin)
    }

    /// Requires the `Host` header to be on the whitelist, as protection against DNS rebinding. TLS
    /// has its own protection, so this applies only to plain connections.
    fn reject_host_header_not_in_allowlist(
        &self,
        request: &Request<Body>,
    ) -> ControlFlow<RouterHttpResponse> {
        let peer = request.extensions().get::<ConnectionPeer>();
        if peer.is_some_and(|peer| peer.encrypted) {
            return ControlFlow::Continue(());
        }

        let host = extract_host_name(request);
        if is_in_allowlist(&self.node.config().host_whitelist, &host) {
            return ControlFlow::Continue(());
        }
        let message = format_unknown_host_error(&host);
        ControlFlow::Break(text_response(StatusCode::MISDIRECTED_REQUEST, message))
    }

    /// Rejects a JSON gateway request whose client certificate has a common name, if authentication
    /// and `--client-cert-auth` are both on. The client may expect that name to identify it, but
    /// the gateway ignores the name.
    fn reject_gateway_cert_with_common_name(
        &self,
        request: &Request<Body>,
    ) -> ControlFlow<RouterHttpResponse> {
        let peer = request.extensions().get::<ConnectionPeer>();
        let has_named_cert = peer.is_some_and(|peer| peer.encrypted && peer.common_name.is_some());
        let uses_cert_auth =
            has_named_cert && self.node.config().client_tls.client_auth && self.auth().enabled();
        if uses_cert_auth && request.uri().path().starts_with("/v3/") {
            let message = "CommonName of client sending a request against gateway will be ignored \
                               and not used as expected\n";
            return ControlFlow::Break(text_response(StatusCode::BAD_REQUEST, message));
        }
        ControlFlow::Continue(())
    }
}

/// Rejects everything but `GET` from browsers if no origin is allowed. Omitting the CORS headers
/// would hide the response, but not prevent the write.
fn reject_browser_write_if_cors_off(
    request: &Request<Body>,
    allowed_origins: &[String],
) -> ControlFlow<RouterHttpResponse> {
    let is_from_browser = request.headers().contains_key(header::ORIGIN);
    if is_from_browser && allowed_origins.is_empty() && request.method() != Method::GET {
        let message = "no page may use this store: name those that may with --cors\n";
        return ControlFlow::Break(text_response(StatusCode::FORBIDDEN, message));
    }
    ControlFlow::Continue(())
}

impl AllowedCorsOrigin {
    fn from_request(request: &Request<Body>, allowed: &[String]) -> Self {
        if allowed.iter().any(|entry| entry == "*") {
            return Self(Some(HeaderValue::from_static("*")));
        }
        let origin = request.headers().get(header::ORIGIN);
        let is_allowed = |origin: &&HeaderValue| {
            origin.to_str().is_ok_and(|origin| is_in_allowlist(allowed, origin))
        };
        Self(origin.filter(is_allowed).cloned())
    }

    pub(super) fn add_cors_headers(self, mut response: RouterHttpResponse) -> RouterHttpResponse {
        if let Some(origin) = self.0 {
            let headers = response.headers_mut();
            headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
            headers
                .extend(CORS_HEADERS.map(|(name, value)| (name, HeaderValue::from_static(value))));
        }
        response
    }
}

fn is_in_allowlist(list: &[String], value: &str) -> bool {
    list.iter().any(|entry| entry == "*" || entry == value)
}

fn extract_host_name(request: &Request<Body>) -> String {
    let header_authority = request
        .headers()
        .get(header::HOST)
        .and_then(|value| value.to_str().ok()?.parse::<Authority>().ok());
    // HTTP/2 carries the host in the request's URI, and HTTP/1.1 usually in the `Host` header.
    let authority = request.uri().authority().or(header_authority.as_ref());
    let host = authority.map_or("", Authority::host);
    host.trim_matches(['[', ']']).to_owned()
}

/// Returns etcd's message for a `Host` header that is not whitelisted (`errCVE20185702`).
fn format_unknown_host_error(host: &str) -> String {
    format!(
        "
etcd received your request, but the Host header was unrecognized.

To fix this, choose one of the following options:
- Enable TLS, then any HTTPS request will be allowed.
- Add the hostname you want to use to the whitelist in settings.
  - e.g. etcd --host-whitelist {host:?}

This requirement has been added to help prevent \"DNS Rebinding\" attacks (CVE-2018-5702).

"
    )
}
