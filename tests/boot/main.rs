//! netpipe on a machine that boots: a Debian with systemd, Docker and Podman (`scripts/boot`). Each
//! test has its own machine and LAN. If none can be started, the test is reported as not run.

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
