//! Makes this host take on or give up the role of a manager, as its node record or its removal from
//! the fabric requires.

use std::time::Duration;

use super::{
    BUSY_ROUND_INTERVAL, Controller, IDLE_ROUND_INTERVAL, member_supervisor, nat_reachability,
};
use crate::backup::daily;
use crate::member_process;
use netpipe_base::Result;
use netpipe_context::records::membership::{FabricFileName, FabricMembership};
use netpipe_registry::fabric::NodeRecord;
use netpipe_registry::keys;
use netpipe_registry::record::decode;
use netpipe_store::KvCache;

/// How long new watches may try to reach the store before a manager asks whether it was removed.
const WAIT_BEFORE_REMOVAL_QUERY: Duration = Duration::from_secs(5);

impl Controller {
    /// Gives this host the role that its `node` record assigns. Returns the time until the next
    /// round.
    ///
    /// A recovered store's only member can look obsolete, so a new epoch is considered first.
    pub(super) fn reconcile_manager_role(
        &mut self,
        membership: &mut FabricMembership,
        node: &NodeRecord,
        cache: &KvCache,
    ) -> Result<Duration> {
        let has_ca_key = FabricFileName::CaKey.path(&self.state_dir).exists();
        let is_obsolete = self.has_unassigned_raft_member_or_ca_key(node, has_ca_key);

        if (is_obsolete || self.is_recovering())
            && self.take_over_store_if_sole_raft_member(membership)?
        {
            return Ok(BUSY_ROUND_INTERVAL);
        }

        if is_obsolete {
            // The cache may be stale, so confirm the node record before giving anything up.
            if !is_node_record_current(cache, &membership.name, node)? {
                return Ok(BUSY_ROUND_INTERVAL);
            }
            self.stop_and_archive_obsolete_raft_member(membership, node)?;
        } else if has_ca_key && self.hosts.managers().next().is_none() {
            self.appoint_this_host_as_manager(membership)?;
            return Ok(BUSY_ROUND_INTERVAL);
        }

        if !node.manager {
            self.stop_watching_agents();
            return Ok(non_manager_round_interval(membership));
        }
        if !has_ca_key {
            self.fetch_and_install_ca_key(membership)?;
        }
        self.run_manager_duties(membership, node)
    }

    /// Returns whether this host has a store member or the CA's key that its `node` record no
    /// longer assigns to it.
    fn has_unassigned_raft_member_or_ca_key(&self, node: &NodeRecord, has_ca_key: bool) -> bool {
        // If a member is assigned, the local one is obsolete when it has another ID, because it has
        // then been replaced.
        if let Some(assigned_id) = node.member {
            let local_id = member_process::read_member_id(&self.state_dir);
            return local_id.is_some_and(|id| id != assigned_id);
        }

        // No member is assigned, so any local member data is obsolete. So is the CA's key on a host
        // that is not a manager.
        let has_member = FabricFileName::Member.path(&self.state_dir).exists();
        has_member || (has_ca_key && !node.manager)
    }

    /// Makes this host a manager of a fabric that has none left, because nobody else could
    /// appoint one.
    fn appoint_this_host_as_manager(&mut self, membership: &FabricMembership) -> Result<()> {
        let admin = self.take_or_open_store_admin_client(membership)?;
        let appoint = |node: &mut NodeRecord| node.manager = true;
        admin.update_record(&keys::node_enrolment_key(&membership.name), appoint)?;
        Ok(())
    }

    /// Stops this host's store member and archives its data, because the member is no longer part
    /// of the store's cluster. Unless this host is still a manager, also deletes its manager
    /// credentials.
    fn stop_and_archive_obsolete_raft_member(
        &mut self,
        membership: &mut FabricMembership,
        node: &NodeRecord,
    ) -> Result<()> {
        self.stop_and_archive_member("the store no longer has it")?;
        self.update_membership(membership, |stored| stored.votes = false)?;
        if node.manager {
            // Reset the health, because the next member starts with new data.
            self.health = member_supervisor::LocalMemberHealth::default();
            return Ok(());
        }

        // Delete the backups, which contain the CA's key. Keep them if the store member failed
        // recently, because they may then be needed.
        if !self.health.has_failed_recently() {
            daily::remove_all(&self.state_dir, membership)?;
        }
        self.delete_manager_credentials()
    }

    /// Gives up the manager role if this host was removed without a removal record. The store
    /// rejects a removed host, so another manager must be asked.
    pub(super) fn resign_if_removed(&mut self, membership: &mut FabricMembership) -> Result<()> {
        let state_dir = self.state_dir.clone();
        let is_manager =
            membership.etcd.is_none() && FabricFileName::CaKey.path(&state_dir).exists();
        // Skip this check on the only manager: no other host can have removed it, and it may just
        // be waiting for its own store member.
        let has_other_managers =
            membership.fabric.managers.iter().any(|ip| *ip != membership.address);
        if !is_manager
            || !has_other_managers
            || !self.has_store_watch_run_at_least(WAIT_BEFORE_REMOVAL_QUERY)
        {
            return Ok(());
        }

        let Some(removal_error) = crate::query_removal_via_cert_renewal(&state_dir, membership)
        else {
            return Ok(());
        };
        self.tear_down_after_removal(membership)?;
        Err(removal_error)
    }

    pub(super) fn tear_down_after_removal(
        &mut self,
        membership: &mut FabricMembership,
    ) -> Result<()> {
        self.stop_and_archive_member("this host was removed")?;
        daily::remove_all(&self.state_dir, membership)?;
        self.delete_manager_credentials()?;
        self.update_membership(membership, |stored| stored.votes = false)
    }

    fn delete_manager_credentials(&self) -> Result<()> {
        FabricFileName::ManagerCertificate.remove(&self.state_dir)?;
        FabricFileName::CaKey.remove(&self.state_dir)
    }
}

/// Waits until `cache` is current, and returns whether `node` is still the record of `host`.
fn is_node_record_current(cache: &KvCache, host: &str, node: &NodeRecord) -> Result<bool> {
    cache.wait_until_current()?;
    let key = keys::node_enrolment_key(host);
    let stored: Option<NodeRecord> =
        cache.with_read_locked_contents(|contents| decode(&key, &contents.get(&key)?).ok());
    Ok(stored.as_ref() == Some(node))
}

fn non_manager_round_interval(membership: &FabricMembership) -> Duration {
    if membership.behind_nat { nat_reachability::PING_INTERVAL } else { IDLE_ROUND_INTERVAL }
}
