//! A cluster under faults, and whether what clients saw of it was right: see `scripts/chaos`.
//!
//! The checkers are tested on histories that are right and on ones that are wrong.
//!
//! - An unanswered operation may happen later or never. Each value is written only once, so a read identifies its write.
//! - Clients reach every member, even one that is cut off from the others.
//! - Only a full disk may end a server.
//! - A preloaded library changes the wall clock, so that of a static program such as etcd stays right.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::print_stderr)]
#![allow(clippy::disallowed_names, reason = "the list is for product code")]

mod check;
mod clients;
mod cluster;
mod history;
mod run;
