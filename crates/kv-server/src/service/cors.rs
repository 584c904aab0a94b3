//! The restrictions for browsers: a page could reach this member in the name of its visitor (etcd:
//! `accessController` in `server/embed/serve.go`). They apply to all requests except gRPC.

use std::ops::ControlFlow;

use tonic::body::Body;
use tonic::codegen::http::{HeaderValue, Method, Request, StatusCode, header};

use super::EtcdServices;
use super::gateway::text_response;
use super::request_router::RouterHttpResponse;
use crate::tls::RemoteAddrAndTlsInfo;

/// The headers that allow a page to read an answer.
const CORS_HEADERS: [(header::HeaderName, &str); 2] = [
    (
        header::ACCESS_CONTROL_ALLOW_METHODS,
        "POST, GET, OPTIONS, PUT, DELETE",
    ),
    (
        header::ACCESS_CONTROL_ALLOW_HEADERS,
        "accept, content-type, authorization",
    ),
];

/// The origin whose pages may read the answer.
pub struct AllowedCorsOrigin(Option<HeaderValue>);

impl EtcdServices {
    /// Decides who may read the answer to a request, or what is answered instead.
    pub(super) fn check_host_and_origin(
        &self,
        request: &Request<Body>,
    ) -> ControlFlow<RouterHttpResponse, AllowedCorsOrigin> {
        let config = self.node.config();
        let peer = request.extensions().get::<RemoteAddrAndTlsInfo>();
        if peer.is_none_or(|peer| !peer.encrypted) {
            let host = extract_host_name(request);
            if !is_in_allowlist(&config.hosts, &host) {
                return ControlFlow::Break(text_response(
                    StatusCode::MISDIRECTED_REQUEST,
                    format_unknown_host_error(&host),
                ));
            }
        } else if config.client_tls.client_auth
            && self.auth().enabled()
            && request.uri().path().starts_with("/v3/")
            && peer.is_some_and(|peer| peer.common_name.is_some())
        {
            let ignored = "CommonName of client sending a request against gateway will be ignored \
                           and not used as expected\n";
            return ControlFlow::Break(text_response(StatusCode::BAD_REQUEST, ignored));
        }
        let page = request.headers().contains_key(header::ORIGIN);
        if page && config.origins.is_empty() && request.method() != Method::GET {
            // Refuse the request, because it would have an effect even if the page may not read the
            // answer.
            let refused = "no page may use this store: name those that may with --cors\n";
            return ControlFlow::Break(text_response(StatusCode::FORBIDDEN, refused));
        }
        let origin = AllowedCorsOrigin::from_request(request, &config.origins);
        if request.method() == Method::OPTIONS {
            return ControlFlow::Break(
                origin.add_cors_headers(RouterHttpResponse::new(Body::empty())),
            );
        }
        ControlFlow::Continue(origin)
    }
}

impl AllowedCorsOrigin {
    /// The origin of a request, if it is one of `allowed`.
    fn from_request(request: &Request<Body>, allowed: &[String]) -> Self {
        if is_in_allowlist(allowed, "*") {
            return Self(Some(HeaderValue::from_static("*")));
        }
        let origin = request.headers().get(header::ORIGIN);
        let known = |origin: &&HeaderValue| {
            let origin = origin.to_str();
            origin.is_ok_and(|origin| is_in_allowlist(allowed, origin))
        };
        Self(origin.filter(known).cloned())
    }

    pub(super) fn add_cors_headers(self, mut answer: RouterHttpResponse) -> RouterHttpResponse {
        if let Some(origin) = self.0 {
            let headers = answer.headers_mut();
            headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
            headers
                .extend(CORS_HEADERS.map(|(name, value)| (name, HeaderValue::from_static(value))));
        }
        answer
    }
}

/// Whether it is in a list, in which `*` is everything.
fn is_in_allowlist(list: &[String], what: &str) -> bool {
    list.iter().any(|one| one == "*" || one == what)
}

fn extract_host_name(request: &Request<Body>) -> String {
    let named = request.headers().get(header::HOST);
    let named = named.and_then(|host| host.to_str().ok()?.parse().ok());
    let host = request.uri().authority().cloned().or(named);
    let host = host.as_ref().map_or("", |host| host.host());
    host.trim_matches(['[', ']']).to_owned()
}

/// etcd's words (`errCVE20185702`).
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
