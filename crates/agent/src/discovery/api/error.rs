//! An error response of the discovery API. Docker clients print its text.

use hyper::StatusCode;

use netpipe_spec::escape_and_truncate;

#[derive(Debug, PartialEq, Eq)]
pub struct DiscoveryApiError(pub StatusCode, pub String);

impl DiscoveryApiError {
    pub fn bad_request(text: String) -> Self {
        Self(StatusCode::BAD_REQUEST, text)
    }

    pub fn not_found(kind: &str, name: &str) -> Self {
        let text = format!("No such {kind}: {}", escape_and_truncate(name));
        Self(StatusCode::NOT_FOUND, text)
    }
}
