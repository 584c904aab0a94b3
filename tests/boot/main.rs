//! netpipe on a machine that boots: a Debian with systemd, Docker and Podman (`scripts/boot`).
//! Each test has a machine and a LAN of its own. If there can be none, the test is named as not run.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::print_stderr)]
#![allow(clippy::disallowed_names, reason = "the list is for product code")]

mod machine;

mod absence;
mod addresses;
mod alarms;
mod calls;
mod compose;
mod fabric;
mod firewalls;
mod harness;
mod host_bridge;
mod leases;
mod lists;
mod managers;
mod matrix;
mod package;
mod pages;
mod proxies;
mod readme;
mod release;
mod saved_rules;
mod services;
mod site;
mod ssh;
mod tenants;
mod tutorial;
mod uninstall;
mod units;

use netpipe_test_support::{checkout, command_output, namespaces, needs, poll};
