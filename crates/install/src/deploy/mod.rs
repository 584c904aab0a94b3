//! `netpipe fabric add` and `netpipe fabric upgrade`: install netpipe on other hosts through SSH.
//!
//! A `session` copies the new binaries to a temporary directory on a host, and runs them there as
//! the `installer`, which makes all changes. The installer rolls its changes back unless this host
//! confirms them. See docs/design/fabric.md.

mod add;
mod binaries;
mod checks;
mod connectivity;
mod deb_package;
mod host_facts;
pub mod installer;
mod monitor;
mod protocol;
mod release;
mod rollback_snapshot;
mod session;
mod ssh_destination;
mod sudo_password;
mod upgrade;

pub use add::{FabricAddCommand, FabricAddReport};
pub use release::{AvailableReleases, VERSION};
pub use ssh_destination::SshDestination;
pub use upgrade::{FabricUpgradeCommand, UpgradedHost};

#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum HostDeployOutcome {
    Added,
    Upgraded,
    Unchanged,
}
