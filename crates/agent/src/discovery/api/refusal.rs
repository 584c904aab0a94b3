//! An answer with an error, whose text Docker's clients print.

use hyper::StatusCode;

use netpipe_spec::shown;

#[derive(Debug, PartialEq, Eq)]
pub struct Refusal(pub StatusCode, pub String);

impl Refusal {
    pub fn bad(text: String) -> Self {
        Self(StatusCode::BAD_REQUEST, text)
    }

    pub fn missing(kind: &str, name: &str) -> Self {
        let text = format!("No such {kind}: {}", shown(name));
        Self(StatusCode::NOT_FOUND, text)
    }
}
