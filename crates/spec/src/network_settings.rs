//! The rules for what a network hands to its containers: a parent card, an MTU and DNS servers.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::ip::is_ipv6_link_local;
use crate::{IPV6_MIN_MTU, IfName, NetworkSpec};
use netpipe_base::{Error, Result};

/// A resolver reads no more servers from resolv.conf (`MAXNS`).
const MAX_DNS_SERVERS: usize = 3;

impl NetworkSpec {
    /// Returns the host's link that the containers are on: the bridge, or the parent card.
    pub fn host_link(&self) -> Option<&IfName> {
        self.bridge.as_ref().or(self.parent.as_ref())
    }

    pub(super) fn check_parent(&self) -> Result<()> {
        if self.parent.is_none() {
            return Ok(());
        }
        let use_bridge =
            "omit --parent, and make the card a port of a bridge with `netpipe bridge port add`";
        let (message, hint) = if self.bridge.is_some() {
            (
                "a network has either --bridge or --parent",
                "omit one; to change an existing network from one to the other, pass --exact",
            )
        } else if self.is_managed() {
            (
                "with --parent, the LAN's router is the gateway, so there is no tenant or NAT",
                use_bridge,
            )
        } else if self.port_security {
            ("port security needs a bridge, not --parent", use_bridge)
        } else if self.subnets.is_empty() {
            (
                "a network with --parent needs --subnet",
                "specify the LAN's subnet, and with --range the addresses that are free in it",
            )
        } else {
            return Ok(());
        };
        Err(Error::usage(message).with_hint(hint))
    }

    pub(super) fn check_mtu(&self) -> Result<()> {
        match self.mtu {
            Some(mtu) if mtu.0 < IPV6_MIN_MTU && self.subnets.iter().any(IpNetwork::is_ipv6) => {
                let message = format!(
                    "IPv6 needs an MTU of at least {IPV6_MIN_MTU}, and the network's is {mtu}"
                );
                Err(Error::usage(message).with_hint("pass a larger --mtu, or omit IPv6"))
            }
            _ => Ok(()),
        }
    }

    pub(super) fn check_dns_servers(&self) -> Result<()> {
        if self.dns.len() > MAX_DNS_SERVERS {
            let message = format!("a network has at most {MAX_DNS_SERVERS} DNS servers");
            return Err(Error::usage(message).with_hint("omit the others: resolvers ignore them"));
        }
        if self.internal && !self.dns.is_empty() {
            return Err(Error::usage(
                "an internal network resolves no outside names, so it has no --dns",
            )
            .with_hint("omit one of the two; --exact removes the servers of a network"));
        }

        for (index, server) in self.dns.iter().enumerate() {
            let (problem, hint) = if self.dns[..index].contains(server) {
                ("is given twice", "omit one")
            } else if !is_routable_unicast_ip(*server) {
                (
                    "is no address that a container can query",
                    "specify the server's address in a network",
                )
            } else if self.is_managed() && self.gateways.contains(server) {
                (
                    "is the gateway, where netpipe itself answers",
                    "specify the server that netpipe is to ask, or omit --dns for the host's",
                )
            } else {
                continue;
            };
            return Err(Error::usage(format!("DNS server {server} {problem}")).with_hint(hint));
        }
        Ok(())
    }
}

fn is_routable_unicast_ip(ip: IpAddr) -> bool {
    ip == ip.to_canonical()
        && ip != IpAddr::from([u8::MAX; 4])
        && !ip.is_unspecified()
        && !ip.is_loopback()
        && !ip.is_multicast()
        && !is_ipv6_link_local(ip)
}
