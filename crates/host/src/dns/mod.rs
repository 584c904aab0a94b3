//! DNS as the host sees it: netpipe's server, the upstream servers, and the guards in containers.

pub mod bypass_guard;
pub mod fallback;
pub mod server;
pub mod upstream;
