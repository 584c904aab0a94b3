//! Lets a running process follow the fabric's store when it moves to other managers.

use std::path::PathBuf;

use super::membership::{FabricFileName, FabricMembership};
use netpipe_store::MemberEndpointUrl;
use netpipe_store::client_config::CurrentMemberUrlProvider;

/// Provides the store's URLs from the managers in the host's membership file, which the controller
/// keeps current.
#[derive(Debug)]
pub struct ManagerUrlsFromMembershipFile {
    pub state_dir: PathBuf,
    /// The membership that the process started with.
    pub initial_membership: FabricMembership,
}

impl CurrentMemberUrlProvider for ManagerUrlsFromMembershipFile {
    fn list_member_urls(&self) -> Vec<MemberEndpointUrl> {
        // Ignore a different fabric or epoch: that is a different store, in which this process's
        // revisions are meaningless.
        let store_of =
            |membership: &FabricMembership| (membership.fabric.id, membership.fabric.epoch());
        let Ok(Some(current)) = FabricMembership::read(&self.state_dir) else {
            return Vec::new();
        };
        if store_of(&current) != store_of(&self.initial_membership) {
            return Vec::new();
        }

        current
            .shared_store_config(&self.state_dir, FabricFileName::Certificate)
            .map_or_default(|remote| remote.access.endpoints)
    }
}
