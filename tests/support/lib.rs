//! What tests are written with: a private host, containers on it, the real binary run in
//! it, and snapshots that prove what changed and what did not. This library must not depend on
//! the package `netpipe`: an edit there would compile all suites again.
//!
//! ```ignore
//! let host = Host::new();
//! let blue = host.add_container("blue");
//! host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0).stderr("");
//! blue.sh("ping -c 1 10.0.0.1");
//! ```

// This library has no tests, so `--all-targets` need not compile it a second time.
#![cfg(not(test))]
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::print_stderr)]
#![allow(clippy::new_without_default, reason = "a new host is no plain value")]
#![allow(clippy::disallowed_names, reason = "the list is for product code")]

pub mod checkout;
mod command;
pub mod command_output;
mod etcd;
pub mod fixtures;
mod host;
pub mod kernel_tables;
pub mod lock;
pub mod mock_engine;
pub mod namespaces;
pub mod netlink;
pub mod ovs;
pub mod poll;
mod process;
pub mod rootfs;
pub mod routers;
pub mod server;
mod skip;
mod snapshot;
pub mod sysctls;
pub mod tcp_transfer;
pub mod wan;

pub use command::{IntoArgs, TestCommand};
pub use command_output::RunOutput;
pub use etcd::{ByteCountingProxy, TestEtcd};
pub use host::{Container, Host};
pub use namespaces::Namespaces;
pub use ovs::TestOvs;
pub use process::{ChildGuard, RunningCommand};
pub use skip::{has_feature, needs, needs_no};
pub use snapshot::{Snapshot, dump_store};

/// Takes an exclusive lock on a file, which lasts until the returned value is dropped.
pub fn lock_file(path: impl AsRef<std::path::Path>) -> std::fs::File {
    let file = std::fs::File::open(path).unwrap();
    file.lock().unwrap();
    file
}

/// Seconds since 1970.
pub fn unix_now() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap().as_secs()
}

/// Parses an environment variable that tunes a seeded test.
pub fn env_number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}: no number")))
}
