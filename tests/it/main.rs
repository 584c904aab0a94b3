//! netpipe as a user meets it: the real binary, a real kernel, and hosts and containers
//! that are namespaces of the test's own. `tests/support` has the builder that tests are
//! written with.
//!
//! `commands` and `links` run wherever there are namespaces, in the virtual machine too. A kernel that
//! lacks a feature is reported by `support::needs`, never passed over in silence.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::print_stderr)]
#![allow(clippy::disallowed_names, reason = "the list is for product code")]

mod access;
mod bad_input;
mod changes;
mod commands;
mod compose_hooks;
mod converge;
mod dhcp;
mod dns;
mod docker;
mod docs;
mod fabric;
mod fault;
mod hints;
mod isolation;
mod lan;
mod layer2;
mod links;
mod model;
mod observe;
mod package;
mod plugin;
mod port_security;
mod released;
mod rules;
mod scenes;
mod services;
mod shared_store;
mod tenants;

use netpipe_test_support::{self as support, checkout};
