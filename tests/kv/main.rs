//! The key-value store through the program: its command line, its server, and its client on a real
//! etcd.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::print_stderr)]
#![allow(clippy::disallowed_names, reason = "the list is for product code")]

mod answers;
mod cli;
#[path = "../../crates/store/tests/store/conformance/mod.rs"]
mod conformance;
mod etcd;
mod security;
mod service;

use netpipe_test_support::{ChildGuard, checkout, poll, server};
