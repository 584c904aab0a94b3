//! The control plane of a fabric: its hosts, its certificates, and the members of its store. It must not know container
//! engines or the agent.
//!
//! Each host runs one `controller`. The managers' controllers accept joins, and one of them adds and removes the
//! store's voters. Container traffic does not depend on the control plane. See docs/design/fabric.md.

mod admin;
mod admit;
mod answer;
pub mod backup;
mod ca;
pub mod controller;
mod credentials;
mod enter;
mod init;
mod join;
mod leave;
mod listener;
mod manage;
mod member;
mod pki;
pub mod process;
mod reachable;
mod recover;
mod remove;
mod requirements;
mod roles;
mod rotate;
mod seek;
mod standing;
mod starts;
mod tls;
mod token;
mod tokens;
mod underlay;
mod wire;

pub use admin::FabricAdmin;
pub use enter::{EnrolmentOutcome, UnderlayOptions};
pub use init::{FabricOptions, init};
pub use join::join;
pub use leave::{count_connected_containers, leave};
pub use remove::change_etcd_credentials_hint;
pub use requirements::{FabricRequirements, MissingFirewallRules};
pub use rotate::CaRotationOutcome;
pub use token::{JoinToken, TokenId};

use std::path::Path;

use netpipe_base::{Error, ErrorKind};
use netpipe_context::records::membership::FabricMembership;
use netpipe_context::records::removed;

/// Asks the managers whether this host was removed, and returns their error if it was.
pub fn query_removal_via_renewal(state_dir: &Path, own: &FabricMembership) -> Option<Error> {
    if removed::is_this_host_removed(state_dir) {
        return Some(removed::host_removed_error());
    }
    let asked = wire::call_known_managers::<wire::CertRenewalResponse>(
        state_dir,
        own,
        &wire::ControlRequest::Renew,
    );
    asked
        .err()
        .filter(|error| error.kind() == ErrorKind::NotFound)
}

/// Like [`query_removal_via_renewal`], but the managers answer without the store, so an outage causes no long wait.
pub fn refresh_removal_status(state_dir: &Path, own: &FabricMembership) -> Option<Error> {
    if !removed::is_this_host_removed(state_dir) {
        standing::sync_from_managers(
            state_dir,
            &standing::other_manager_addresses(own, std::iter::empty()),
        );
    }
    removed::is_this_host_removed(state_dir).then(removed::host_removed_error)
}

/// The error of a command that needs a fabric.
pub fn not_in_fabric_error() -> Error {
    Error::not_found("this host is in no fabric").with_hint(
        "create one with `netpipe fabric add HOST` or `netpipe fabric init`, or join one \
            with `netpipe fabric join TOKEN`",
    )
}
