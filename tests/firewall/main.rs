//! `sys::firewall` against the real kernel and the real `nft`, `iptables-nft` and
//! `iptables-legacy`. Every test works in network namespaces of its own; a test that
//! lacks a program fails.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]
#![allow(clippy::disallowed_methods, reason = "they are under test")]
#![allow(clippy::disallowed_names, reason = "the list is for product code")]

mod host;

mod docker;
mod lasting;
mod legacy;
mod listeners;
mod nat;
mod ownership;
mod probe;
mod state;
mod traffic;

use netpipe_test_support::sysctls;
