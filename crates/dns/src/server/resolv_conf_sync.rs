//! Keeps a container's resolv.conf in step with the host's address on a bridge. In a LAN, DHCP or an administrator may
//! change that address at any time.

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
    /// None before the first call.
    servers: Option<Vec<(IfName, IpNetwork)>>,
    /// The addresses at which this process has answered, and no longer does.
    former: BTreeSet<IpAddr>,
    /// netpipe's entries that were removed because the host has no address in the container's subnet, by cookie.
    unlisted: BTreeMap<u64, NetpipeNameserver>,
}

impl ResolvConfUpdater {
    pub(super) fn have_listen_addresses_changed(&self, servers: &BridgeListenAddresses) -> bool {
        self.servers.as_deref() != Some(servers)
    }

    /// Updates the files of these containers, and returns the cookies of those that list netpipe again.
    pub(super) fn update_container_files(
        &mut self,
        servers: &BridgeListenAddresses,
        containers: &[(u64, ContainerDnsAttachments)],
    ) -> Vec<u64> {
        let before = self.servers.replace(servers.to_vec()).unwrap_or_default();
        self.former.extend(before.iter().map(|(_, it)| it.ip()));
        self.former
            .retain(|ip| servers.iter().all(|(_, it)| it.ip() != *ip));
        self.unlisted
            .retain(|cookie, _| containers.iter().any(|(its, _)| its == cookie));

        let mut relisted = Vec::new();
        for (cookie, container) in containers {
            let next = find_nameserver_for_container(servers, container);
            // A container may have gone, or have made its file its own.
            if let Some(file) = container
                .managed_resolv_conf()
                .and_then(EngineDnsServerLocator::find_path)
            {
                let _ = ResolvConf::edit_file(&file, |conf| {
                    if self.update_nameserver_entry(conf, *cookie, container, servers) {
                        relisted.push(*cookie);
                    }
                });
            } else if let Some(next) = next.filter(|_| !self.former.is_empty())
                && let Some(id) = container.links.iter().find_map(|it| it.plugin_id.as_ref())
                && let Some(file) = starting::find_podman_resolv_conf(id)
            {
                let _ = ResolvConf::edit_file(&file, |conf| {
                    conf.engines = replace_nameservers_in_text(&conf.engines, &self.former, next);
                });
            }
        }
        relisted
    }

    /// Returns whether netpipe is listed again.
    fn update_nameserver_entry(
        &mut self,
        conf: &mut ResolvConf,
        cookie: u64,
        container: &ContainerDnsAttachments,
        servers: &BridgeListenAddresses,
    ) -> bool {
        let next = find_nameserver_for_container(servers, container);
        let Some(listed) = conf.listed else {
            let earlier = next.and_then(|_| self.unlisted.remove(&cookie));
            conf.listed = earlier
                .zip(next)
                .map(|(listed, server)| NetpipeNameserver { server, ..listed });
            return conf.listed.is_some();
        };

        let links = container.links.iter();
        let mut near =
            links.filter(|link| link.addresses.iter().any(|own| own.contains(listed.server)));
        let is_on_bridge = near.clone().next().is_some() && near.all(|link| link.tenant.is_none());
        if !is_on_bridge || servers.iter().any(|(_, it)| it.ip() == listed.server) {
            return false;
        }
        match next {
            Some(server) => conf.listed = Some(NetpipeNameserver { server, ..listed }),
            // A list `out` allows no other server.
            None if conf.is_alone => {}
            None => self
                .unlisted
                .extend(conf.listed.take().map(|it| (cookie, it))),
        }
        false
    }
}

/// The first address at which netpipe answers on a bridge of the container, and in its subnet there.
fn find_nameserver_for_container(
    servers: &BridgeListenAddresses,
    container: &ContainerDnsAttachments,
) -> Option<IpAddr> {
    let is_near = |(bridge, server): &&(IfName, IpNetwork)| {
        let links = container.links.iter();
        let mut links = links.filter(|link| link.tenant.is_none() && link.bridge == *bridge);
        links.any(|link| link.addresses.iter().any(|own| server.contains(own.ip())))
    };
    servers.iter().find(is_near).map(|(_, server)| server.ip())
}

fn replace_nameservers_in_text(text: &str, former: &BTreeSet<IpAddr>, next: IpAddr) -> String {
    let update = |line: &str| match resolv_conf::parse_nameservers(line).first() {
        Some(server) if former.contains(server) => format!("nameserver {next}\n"),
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
