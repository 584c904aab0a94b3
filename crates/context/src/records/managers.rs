//! Lets a running process follow the fabric's store to other managers.

use std::path::PathBuf;

use super::membership::{FabricFileName, FabricMembership};
use netpipe_store::MemberEndpointUrl;
use netpipe_store::client_config::CurrentMemberUrlProvider;

/// The managers in the host's membership file, which the controller keeps current.
#[derive(Debug)]
pub struct ManagerUrlsFromMembershipFile {
    pub state_dir: PathBuf,
    /// The membership that the process has started with.
    pub first: FabricMembership,
}

impl CurrentMemberUrlProvider for ManagerUrlsFromMembershipFile {
    fn list_member_urls(&self) -> Vec<MemberEndpointUrl> {
        // Another fabric or epoch is another store, in which the process's revisions mean nothing.
        let store_of = |it: &FabricMembership| (it.fabric.id, it.fabric.epoch());
        let now = FabricMembership::read(&self.state_dir).ok().flatten();
        let now = now.filter(|now| store_of(now) == store_of(&self.first));
        let remote = now.and_then(|now| {
            now.shared_store_config(&self.state_dir, FabricFileName::Certificate)
                .ok()
        });
        remote.map(|it| it.access.endpoints).unwrap_or_default()
    }
}
