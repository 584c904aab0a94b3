//! The key-value store as the program has it: its command line, its member, and any etcd.
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stderr
)]

#[path = "../checkout.rs"]
mod checkout;
#[allow(dead_code, reason = "tests/it uses the rest")]
#[path = "../it/support/poll.rs"]
mod poll;

mod answers;
mod cli;
#[path = "../../crates/store/tests/store/conformance/mod.rs"]
mod conformance;
mod etcd;
mod security;
mod service;

/// A port of 127.0.0.1 for a server to listen on. A closed connection keeps it in TIME-WAIT, so for
/// a minute the kernel chooses it for nobody else; a server takes it by `SO_REUSEADDR`.
fn free_port() -> u16 {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let _client = std::net::TcpStream::connect(address).unwrap();
    drop(listener.accept().unwrap());
    address.port()
}
