//! netpipe on a machine that boots: a Debian with systemd, Docker and Podman (`scripts/boot`).
//! Each test has a machine and a LAN of its own. If there can be none, the test is named as not run.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stderr
)]

#[path = "../checkout.rs"]
mod checkout;

mod machine;
#[allow(dead_code, reason = "tests/it uses the rest")]
#[path = "../it/support/namespaces.rs"]
mod namespaces;
#[allow(dead_code, reason = "tests/it uses the rest")]
#[path = "../it/support/poll.rs"]
mod poll;
#[allow(dead_code, reason = "tests/it uses the rest")]
#[path = "../it/support/run.rs"]
mod run;
#[allow(dead_code, reason = "tests/it uses the rest")]
#[path = "../it/support/settings.rs"]
mod settings;

mod absence;
mod addresses;
mod alarms;
mod calls;
mod compose;
mod fabric;
mod firewalls;
mod harness;
mod leases;
mod lists;
mod managers;
mod matrix;
mod package;
mod pages;
mod proxies;
mod readme;
mod release;
mod services;
mod ssh;
mod tenants;
mod tutorial;
mod uninstall;
mod units;
