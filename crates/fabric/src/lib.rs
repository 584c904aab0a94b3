//! The control plane of a fabric: its hosts, its certificates, and the members of its store. It
//! must not know container engines or the agent.
//!
//! Each host runs one `controller`. The managers' controllers accept joins, and one of them adds
//! and removes the store's voters. Container traffic does not depend on the control plane. See
//! `docs/design/fabric.md`.
//!
//! Start reading at `init::init` and `join::join`.

mod admin;
mod admission;
pub mod backup;
mod ca;
mod ca_rotation;
pub mod controller;
pub mod controller_process;
mod enrolment;
mod etcd_credentials;
mod former_stores;
mod host_removal;
mod init;
mod join;
mod leave;
mod listener;
mod locate_store;
mod member_process;
mod membership_check;
mod pki;
mod protocol;
mod recover;
mod requirements;
mod tls;
mod token;
mod token_admin;
mod transport_switch;
mod underlay;

pub use admin::FabricAdminClient;
pub use ca_rotation::CaRotationOutcome;
pub use enrolment::{EnrolmentOutcome, UnderlayOptions};
pub use host_removal::change_etcd_credentials_hint;
pub use init::{FabricInitOptions, init};
pub use join::join;
pub use leave::{count_containers_using_fabric, leave};
pub use requirements::{FabricPreflightConfig, MissingFirewallRules};
pub use token::{JoinToken, TokenId};

use std::path::Path;

use netpipe_base::{Error, ErrorKind};
use netpipe_context::records::membership::FabricMembership;
use netpipe_context::records::removed_hosts;

/// Asks the managers whether this host was removed, by requesting a certificate renewal. Returns
/// the removal error if it was, and `None` if it was not or no manager could tell.
pub fn query_removal_via_cert_renewal(
    state_dir: &Path,
    membership: &FabricMembership,
) -> Option<Error> {
    if removed_hosts::is_this_host_removed(state_dir) {
        return Some(removed_hosts::host_removed_error());
    }

    let response = protocol::call_known_managers::<protocol::CertRenewalResponse>(
        state_dir,
        membership,
        &protocol::ControlRequest::Renew,
    );
    response.err().filter(|error| error.kind() == ErrorKind::NotFound)
}

/// Asks the managers whether this host was removed, and fetches their current CA. Returns the
/// removal error if it was. Unlike [`query_removal_via_cert_renewal`], this needs no store, so an
/// outage causes no long wait.
pub fn sync_ca_and_detect_own_removal(
    state_dir: &Path,
    membership: &FabricMembership,
) -> Option<Error> {
    if !removed_hosts::is_this_host_removed(state_dir) {
        membership_check::sync_ca_and_removal_from_managers(
            state_dir,
            &membership_check::other_manager_addresses(membership, std::iter::empty()),
        );
    }
    removed_hosts::is_this_host_removed(state_dir).then(removed_hosts::host_removed_error)
}

pub fn not_in_fabric_error() -> Error {
    Error::not_found("this host is not in a fabric").with_hint(
        "create one with `netpipe fabric add HOST` or `netpipe fabric init`, or join one \
            with `netpipe fabric join TOKEN`",
    )
}
