//! Keeps containers' resolv.conf files up to date with the host's address on a bridge. In a LAN,
//! DHCP or an administrator may change that address at any time.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::ContainerDnsAttachments;
use crate::netns_upstreams::EngineDnsServerLocator;
use netpipe_containers::starting;
use netpipe_exec::dns::resolv_conf::{self, NetpipeNameserver, ResolvConf};
use netpipe_spec::IfName;

type BridgeListenAddresses = [(IfName, IpNetwork)];

#[derive(Default)]
pub(super) struct ResolvConfUpdater {
    /// The listen addresses at the last update. `None` before the first update.
    servers: Option<Vec<(IfName, IpNetwork)>>,
    /// The addresses on which this process used to listen, but no longer does.
    former: BTreeSet<IpAddr>,
    /// netpipe's `nameserver` entries that were removed from containers' files because the host has
    /// no address in the container's subnet. The key is the container's netns cookie.
    unlisted: BTreeMap<u64, NetpipeNameserver>,
}

impl ResolvConfUpdater {
    pub(super) fn have_listen_addresses_changed(&self, servers: &BridgeListenAddresses) -> bool {
        self.servers.as_deref() != Some(servers)
    }

    /// Updates the resolv.conf of each of `containers`, and returns the netns cookies of the
    /// containers whose file lists netpipe again.
    pub(super) fn update_container_files(
        &mut self,
        servers: &BridgeListenAddresses,
        containers: &[(u64, ContainerDnsAttachments)],
    ) -> Vec<u64> {
        let before = self.servers.replace(servers.to_vec()).unwrap_or_default();
        self.former
            .extend(before.iter().map(|(_, server)| server.ip()));
        self.former
            .retain(|ip| servers.iter().all(|(_, server)| server.ip() != *ip));
        self.unlisted
            .retain(|cookie, _| containers.iter().any(|(other, _)| other == cookie));

        let mut relisted = Vec::new();
        for (cookie, container) in containers {
            let nameserver = find_nameserver_for_container(servers, container);
            // Ignore errors: the container may have been removed, or may have taken over its
            // resolv.conf.
            if let Some(file) = container
                .managed_resolv_conf()
                .and_then(EngineDnsServerLocator::find_path)
            {
                let _ = ResolvConf::edit_file(&file, |conf| {
                    if self.update_nameserver_entry(conf, *cookie, container, servers) {
                        relisted.push(*cookie);
                    }
                });
            } else if let Some(nameserver) = nameserver
                && !self.former.is_empty()
                && let Some(id) = container
                    .links
                    .iter()
                    .find_map(|link| link.plugin_id.as_ref())
                && let Some(file) = starting::find_podman_resolv_conf(id)
            {
                let _ = ResolvConf::edit_file(&file, |conf| {
                    conf.engine_lines =
                        replace_nameservers_in_text(&conf.engine_lines, &self.former, nameserver);
                });
            }
        }
        relisted
    }

    /// Updates netpipe's entry in one resolv.conf. Returns whether a previously removed entry was
    /// restored.
    fn update_nameserver_entry(
        &mut self,
        conf: &mut ResolvConf,
        cookie: u64,
        container: &ContainerDnsAttachments,
        servers: &BridgeListenAddresses,
    ) -> bool {
        let nameserver = find_nameserver_for_container(servers, container);
        let Some(listed) = conf.netpipe_server else {
            // Restore an entry that was removed earlier, once the host has an address again.
            if let Some(server) = nameserver
                && let Some(earlier) = self.unlisted.remove(&cookie)
            {
                conf.netpipe_server = Some(NetpipeNameserver { server, ..earlier });
                return true;
            }
            return false;
        };

        let is_still_served = servers
            .iter()
            .any(|(_, server)| server.ip() == listed.server);
        if is_still_served || !is_reached_only_by_bridges(container, listed.server) {
            return false;
        }

        match nameserver {
            Some(server) => conf.netpipe_server = Some(NetpipeNameserver { server, ..listed }),
            // Keep the entry if it is the only name server: an outbound access list allows no other
            // server.
            None if conf.is_only_server => {}
            None => {
                conf.netpipe_server = None;
                self.unlisted.insert(cookie, listed);
            }
        }
        false
    }
}

/// Returns whether the container has links in the subnet of `server`, and none of them is in a
/// tenant.
fn is_reached_only_by_bridges(container: &ContainerDnsAttachments, server: IpAddr) -> bool {
    let links_in_subnet: Vec<_> = container
        .links
        .iter()
        .filter(|link| {
            link.addresses
                .iter()
                .any(|address| address.contains(server))
        })
        .collect();
    !links_in_subnet.is_empty() && links_in_subnet.iter().all(|link| link.tenant.is_none())
}

/// Returns the first address on which netpipe listens that is on one of the container's bridges,
/// and in the container's subnet there.
fn find_nameserver_for_container(
    servers: &BridgeListenAddresses,
    container: &ContainerDnsAttachments,
) -> Option<IpAddr> {
    let is_reachable = |(bridge, server): &&(IfName, IpNetwork)| {
        container
            .links
            .iter()
            .filter(|link| link.tenant.is_none() && link.bridge == *bridge)
            .any(|link| {
                link.addresses
                    .iter()
                    .any(|address| server.contains(address.ip()))
            })
    };
    servers
        .iter()
        .find(is_reachable)
        .map(|(_, server)| server.ip())
}

/// Replaces each `nameserver` line that has one of the `former` addresses with a line for
/// `nameserver`.
fn replace_nameservers_in_text(
    text: &str,
    former: &BTreeSet<IpAddr>,
    nameserver: IpAddr,
) -> String {
    let update = |line: &str| match resolv_conf::parse_nameservers(line).first() {
        Some(server) if former.contains(server) => format!("nameserver {nameserver}\n"),
        _ => line.to_owned(),
    };
    text.split_inclusive('\n').map(update).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_a_former_address_of_the_host_is_replaced() {
        let former = ["192.0.2.10".parse().unwrap()].into();
        let text = "search lan\nnameserver 192.0.2.10\nnameserver 192.0.2.1\n";
        let updated =
            super::replace_nameservers_in_text(text, &former, "192.0.2.11".parse().unwrap());
        assert_eq!(updated, text.replace(".10", ".11"));
    }
}
