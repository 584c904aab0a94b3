//! Chooses the hosts that are asked whether the fabric has a newer store. `locate_store` sends the
//! queries.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use super::Controller;
use netpipe_context::records::membership::FabricMembership;
use netpipe_registry::fabric::FabricHosts;

impl Controller {
    /// Asks the managers and the other hosts whether the fabric has a newer store, because this
    /// host cannot rely on the store that it knows. Waits up to `answer_timeout` for the answers.
    pub(super) fn ask_all_hosts_for_newer_store(
        &mut self,
        membership: &FabricMembership,
        answer_timeout: Duration,
    ) {
        let mut addresses: Vec<_> = membership.other_manager_addresses().collect();
        let skipped_hosts = BTreeSet::new();
        self.append_other_non_nat_host_ips(&mut addresses, &membership.name, &skipped_hosts);

        let is_refused = true;
        self.store_locator.poll_hosts_and_update_managers(
            &self.state_dir,
            membership,
            &addresses,
            is_refused,
            answer_timeout,
        );
    }

    /// Asks the hosts that are not in `live_hosts`, and so may be using another store, whether the
    /// fabric has a newer store. Does not wait for the answers.
    pub(super) fn ask_absent_hosts_for_newer_store(
        &mut self,
        membership: &FabricMembership,
        live_hosts: &BTreeSet<String>,
    ) {
        if live_hosts.is_empty() {
            // No agent uses this store, not even this host's.
            self.ask_all_hosts_for_newer_store(membership, Duration::ZERO);
            return;
        }

        let mut addresses = Vec::new();
        self.append_other_non_nat_host_ips(&mut addresses, &membership.name, live_hosts);

        let is_refused = false;
        self.store_locator.poll_hosts_and_update_managers(
            &self.state_dir,
            membership,
            &addresses,
            is_refused,
            Duration::ZERO,
        );
    }

    /// Adds the other hosts' addresses to `addresses`, without duplicates. Leaves out
    /// `skipped_hosts` and hosts behind NAT.
    fn append_other_non_nat_host_ips(
        &self,
        addresses: &mut Vec<IpAddr>,
        local_host: &str,
        skipped_hosts: &BTreeSet<String>,
    ) {
        let FabricHosts(records_by_name) = &self.hosts;
        for (name, (_node, vtep)) in records_by_name {
            let is_skipped = name == local_host || skipped_hosts.contains(name) || vtep.behind_nat;
            if !is_skipped && !addresses.contains(&vtep.address) {
                addresses.push(vtep.address);
            }
        }
    }
}
