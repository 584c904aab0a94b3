//! DNS as the host sees it: netpipe's server, the upstream servers, and the guards in containers.

pub mod fallback;
pub mod guard;
pub mod server;
pub mod upstream;
