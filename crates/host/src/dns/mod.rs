//! The host's side of DNS: locating netpipe's server, reading the upstream servers, and blocking
//! other servers in containers.

pub mod bypass_guard;
pub mod fallback;
pub mod server;
pub mod upstream;
