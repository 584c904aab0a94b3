//! Stops a container with restricted outbound access from getting out through Docker's DNS server.
//!
//! Docker's server forwards queries from the host's namespace, where neither the container's
//! outbound access list nor its tenant's exit applies. A *guard table* in the container's namespace
//! therefore rejects packets to that server.
//!
//! Docker's server listens on `127.0.0.11`, on a random UDP port and a random TCP port, to which
//! Docker translates port 53. The table accepts port 53: a packet that still has it at the input
//! hook was not translated, and `dns::divert` sends it to netpipe. Even netpipe's own queries to
//! Docker's server are rejected, because a container could imitate their source address or mark.
//!
//! The table stays in place when netpipe's server stops. Several containers may share a namespace,
//! so a set lists the links that need the table, and the table goes with the last of them.

use std::collections::BTreeSet;

use crate::dns::divert::{DISCOVERY_API_ADDR, DOCKER_DNS_IP};
use crate::dns::port_redirect::{DNS_PORT, NETPIPE_DNS_PORT};
use crate::dry_run;
use netpipe_base::{Result, ResultExt as _};
use netpipe_spec::IfName;
use netpipe_sys::firewall::{
    L4Protocol, NfHook, NftChain, NftDataType, NftExpr, NftFamily, NftReadScope, NftRule, NftSet,
    NftTable, NftTableSnapshot, NftValue, PacketSide, SetElement,
};
use netpipe_sys::netns::Netns;

const DNS_GUARD_TABLE: &str = "netpipe-dns-guard";

/// The set of links that need the table. Each link is identified by its port name in the router or
/// on a bridge.
const GUARDED_LINKS_SET: &str = "links";

fn link_to_set_element(port_name: &IfName) -> SetElement {
    SetElement::new(GUARDED_LINKS_SET, &[NftValue::Link(port_name.to_string())], &[])
}

fn build_nft_rule_matching_docker_dns_ip(
    transport: L4Protocol,
    description: &'static str,
    rest: &[NftExpr],
) -> NftRule {
    let mut terms = vec![
        NftExpr::MayBeLoopback(PacketSide::Destination),
        NftExpr::Within(PacketSide::Destination, DOCKER_DNS_IP.into()),
        NftExpr::Protocol(transport as u8),
    ];
    terms.extend_from_slice(rest);
    NftRule { description, terms }
}

/// Builds the table: it accepts packets for netpipe's ports on the address of Docker's DNS server,
/// and rejects all other UDP and TCP packets to that address.
fn build_docker_dns_reject_table(elements: BTreeSet<SetElement>) -> NftTable {
    let mut rules = Vec::new();
    for (transport, refusal) in
        [(L4Protocol::Udp, NftExpr::Prohibit), (L4Protocol::Tcp, NftExpr::Reset)]
    {
        let rule = |description, rest: &[NftExpr]| {
            build_nft_rule_matching_docker_dns_ip(transport, description, rest)
        };
        let to_port =
            |port| [NftExpr::Port(transport, PacketSide::Destination, port), NftExpr::Accept];

        if transport == L4Protocol::Tcp {
            rules.push(rule("requests for discovery", &to_port(DISCOVERY_API_ADDR.port())));
        }
        // The second rule is for user namespaces, where netpipe's DNAT rule has already changed
        // port 53 to `NETPIPE_DNS_PORT`. The last rule takes effect if the kernel cannot send a
        // rejection.
        rules.extend([
            rule("queries for the agent", &to_port(DNS_PORT)),
            rule("the same in a user namespace", &to_port(NETPIPE_DNS_PORT)),
            rule("Docker's server would pass the list out", &[refusal]),
            rule("the same on a kernel that cannot reject", &[NftExpr::Drop]),
        ]);
    }

    let chain = NftChain { name: "queries", hook: Some((NfHook::Input, 0)), is_nat: false, rules };
    NftTable {
        sets: vec![NftSet::new(GUARDED_LINKS_SET, &[NftDataType::Link], &[])],
        elements,
        ..NftTable::new(DNS_GUARD_TABLE, "netpipe".into(), vec![chain])
    }
}

#[derive(Debug, Default)]
pub struct DockerDnsRejectTableState {
    links: BTreeSet<SetElement>,
    /// Whether the table's rules are intact, or `None` if the table does not exist.
    is_intact: Option<bool>,
}

impl DockerDnsRejectTableState {
    pub fn read(netns: &Netns) -> Result<Self> {
        let table = netns.run_inside(|| {
            NftTableSnapshot::read(NftFamily::Inet, DNS_GUARD_TABLE, NftReadScope::ChainsAndSets)
        })?;
        let table =
            table.or_fail_with(|| format!("cannot read the nftables table `{DNS_GUARD_TABLE}`"))?;
        let Some(table) = table else {
            return Ok(Self::default());
        };

        let desired = build_docker_dns_reject_table(table.elements.clone());
        Ok(Self {
            is_intact: Some(table.diff_against_desired(&desired).is_none()),
            links: table.elements,
        })
    }

    /// Returns whether the table is in the state that the link `port_name` needs: intact and
    /// listing the link if `is_needed`, and otherwise not listing it.
    pub fn is_reject_table_correct_for_link(&self, port_name: &IfName, is_needed: bool) -> bool {
        let is_listed = self.links.contains(&link_to_set_element(port_name));
        if is_needed { is_listed && self.is_intact == Some(true) } else { !is_listed }
    }

    /// Returns whether the kernel already has what `links` need: an intact table that lists them, or
    /// no table if there are none.
    fn is_reject_table_up_to_date(&self, links: &BTreeSet<SetElement>) -> bool {
        if links.is_empty() {
            let table_exists = self.is_intact.is_some();
            return !table_exists;
        }
        self.is_intact == Some(true) && self.links == *links
    }
}

/// Removes the links `removed` from the table and adds the link `added`. The table is deleted with
/// its last link. Returns whether anything changed.
pub fn update_docker_dns_reject_table(
    netns: &Netns,
    removed: &[&IfName],
    added: Option<&IfName>,
) -> Result<bool> {
    // Never add the table to the host's namespace. A link is in that namespace if the host itself
    // is the target, or if Docker has not moved the link yet.
    if netns.is_current()? {
        return Ok(false);
    }

    let before = DockerDnsRejectTableState::read(netns)?;
    let mut links = before.links.clone();
    for port_name in removed {
        links.remove(&link_to_set_element(port_name));
    }
    if let Some(port_name) = added {
        links.insert(link_to_set_element(port_name));
    }

    if before.is_reject_table_up_to_date(&links) || dry_run::is_enabled() {
        return Ok(false);
    }

    let result = netns.run_inside(|| {
        if links.is_empty() {
            NftTable::delete(DNS_GUARD_TABLE).map(drop)
        } else {
            build_docker_dns_reject_table(links).create_or_replace()
        }
    })?;
    result.or_fail_with(|| {
        format!("cannot write the nftables table `{DNS_GUARD_TABLE}` in the container")
    })?;
    Ok(true)
}
