//! Keeps containers' `resolv.conf` files up to date when the host's address on a bridge changes.
//!
//! netpipe's `nameserver` line, its *entry*, is rewritten. While the host has no address in the
//! subnet at all, the entry is taken out and remembered. Podman writes the line itself, so there a
//! former address is simply replaced. Tenants' containers query their router, and are unaffected.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::PathBuf;

use ipnetwork::IpNetwork;

use crate::ContainerDnsAttachments;
use crate::netns_upstreams::EngineDnsServerLocator;
use netpipe_containers::starting;
use netpipe_exec::dns::resolv_conf::{self, NetpipeNameserver, ResolvConf};
use netpipe_spec::IfName;

/// The listen addresses, each with the name of its bridge.
type BridgeListenAddresses = [(IfName, IpNetwork)];

#[derive(Default)]
pub(super) struct ResolvConfUpdater {
    /// The listen addresses at the last update. `None` before the first update.
    last_addresses: Option<Vec<(IfName, IpNetwork)>>,
    /// The addresses on which this process used to listen, but no longer does.
    abandoned_ips: BTreeSet<IpAddr>,
    /// netpipe's `nameserver` lines that were removed from containers' files because the host has
    /// no address in the container's subnet. The key is the container's netns cookie.
    removed_entries: BTreeMap<u64, NetpipeNameserver>,
}

impl ResolvConfUpdater {
    pub(super) fn have_listen_addresses_changed(&self, addresses: &BridgeListenAddresses) -> bool {
        self.last_addresses.as_deref() != Some(addresses)
    }

    /// Updates the `resolv.conf` of each of `containers`, and returns the netns cookies of the
    /// containers whose file lists netpipe again.
    ///
    /// Errors are ignored: a container may have been removed, or may have taken over its
    /// `resolv.conf`.
    pub(super) fn update_container_files(
        &mut self,
        addresses: &BridgeListenAddresses,
        containers: &[(u64, ContainerDnsAttachments)],
    ) -> Vec<u64> {
        self.remember_listen_addresses(addresses);
        self.forget_removed_containers(containers);

        let mut restored_cookies = Vec::new();
        for (cookie, container) in containers {
            let managed_file = container
                .find_netpipe_edited_resolv_conf()
                .and_then(EngineDnsServerLocator::find_path);
            let Some(file) = managed_file else {
                self.replace_stale_ips_in_podman_resolv_conf(container, addresses);
                continue;
            };

            let _ = ResolvConf::edit_file(&file, |conf| {
                if conf.netpipe_server.is_some() {
                    self.replace_or_remove_stale_nameserver(conf, *cookie, container, addresses);
                } else if let Some(entry) =
                    self.take_removed_nameserver_if_reachable(*cookie, container, addresses)
                {
                    conf.netpipe_server = Some(entry);
                    restored_cookies.push(*cookie);
                }
            });
        }
        restored_cookies
    }

    fn remember_listen_addresses(&mut self, addresses: &BridgeListenAddresses) {
        let previous = self.last_addresses.replace(addresses.to_vec());
        for (_bridge, address) in previous.unwrap_or_default() {
            self.abandoned_ips.insert(address.ip());
        }
        self.abandoned_ips.retain(|ip| !is_listen_address(addresses, *ip));
    }

    fn forget_removed_containers(&mut self, containers: &[(u64, ContainerDnsAttachments)]) {
        let exists = |cookie: u64| containers.iter().any(|(other, _)| *other == cookie);
        self.removed_entries.retain(|cookie, _| exists(*cookie));
    }

    /// If netpipe's `nameserver` line has an address on which the host no longer listens, changes
    /// it to a current address. If there is none, removes the line unless it is the only server.
    fn replace_or_remove_stale_nameserver(
        &mut self,
        conf: &mut ResolvConf,
        cookie: u64,
        container: &ContainerDnsAttachments,
        addresses: &BridgeListenAddresses,
    ) {
        let Some(entry) = conf.netpipe_server else {
            return;
        };
        // Leave the entry alone if the server still listens at its address, or if that address is
        // not one on a bridge's subnet, such as a tenant's gateway.
        if is_listen_address(addresses, entry.server)
            || !is_ip_in_containers_non_tenant_subnet(container, entry.server)
        {
            return;
        }

        match find_reachable_listen_ip(addresses, container) {
            Some(server) => conf.netpipe_server = Some(NetpipeNameserver { server, ..entry }),
            // Keep the entry if it is the only name server: an outbound access list allows no other
            // server.
            None if conf.is_only_server => {}
            None => {
                conf.netpipe_server = None;
                self.removed_entries.insert(cookie, entry);
            }
        }
    }

    /// Takes netpipe's `nameserver` line out of `removed_entries`, once the host has an address in
    /// the container's subnet again. The returned line has that address.
    fn take_removed_nameserver_if_reachable(
        &mut self,
        cookie: u64,
        container: &ContainerDnsAttachments,
        addresses: &BridgeListenAddresses,
    ) -> Option<NetpipeNameserver> {
        let server = find_reachable_listen_ip(addresses, container)?;
        let entry = self.removed_entries.remove(&cookie)?;
        Some(NetpipeNameserver { server, ..entry })
    }

    /// Replaces the addresses on which this process no longer listens in the lines that Podman has
    /// written to a container's resolv.conf. Does nothing for other containers.
    fn replace_stale_ips_in_podman_resolv_conf(
        &self,
        container: &ContainerDnsAttachments,
        addresses: &BridgeListenAddresses,
    ) {
        if self.abandoned_ips.is_empty() {
            return;
        }
        let Some(new_ip) = find_reachable_listen_ip(addresses, container) else {
            return;
        };
        let Some(file) = find_resolv_conf_written_by_podman(container) else {
            return;
        };

        let _ = ResolvConf::edit_file(&file, |conf| {
            conf.engine_lines =
                replace_nameservers_in_text(&conf.engine_lines, &self.abandoned_ips, new_ip);
        });
    }
}

fn find_resolv_conf_written_by_podman(container: &ContainerDnsAttachments) -> Option<PathBuf> {
    let container_id = container.links.iter().find_map(|link| link.plugin_id.as_ref())?;
    starting::find_podman_resolv_conf(container_id)
}

fn is_listen_address(addresses: &BridgeListenAddresses, ip: IpAddr) -> bool {
    addresses.iter().any(|(_bridge, address)| address.ip() == ip)
}

fn is_ip_in_containers_non_tenant_subnet(container: &ContainerDnsAttachments, ip: IpAddr) -> bool {
    let mut is_on_subnet = false;
    for link in &container.links {
        if link.addresses.iter().any(|address| address.contains(ip)) {
            if link.tenant.is_some() {
                return false;
            }
            is_on_subnet = true;
        }
    }
    is_on_subnet
}

fn find_reachable_listen_ip(
    addresses: &BridgeListenAddresses,
    container: &ContainerDnsAttachments,
) -> Option<IpAddr> {
    for (bridge, listen_address) in addresses {
        let is_in_subnet = |address: &IpNetwork| listen_address.contains(address.ip());
        for link in &container.links {
            let is_on_bridge = link.tenant.is_none() && link.bridge == *bridge;
            if is_on_bridge && link.addresses.iter().any(is_in_subnet) {
                return Some(listen_address.ip());
            }
        }
    }
    None
}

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
