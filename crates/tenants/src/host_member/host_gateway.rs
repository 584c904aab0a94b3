//! Lets a tenant's containers reach the host where they expect it: at their gateway, and at
//! Docker's `host-gateway` address. A table in the router redirects the ports that the host's
//! inbound list opens to the host's address in the tenant. Published ports have to keep leading to
//! their containers, so they are exempt, as is the gateway's DNS port.

use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use crate::change_plan::PlannedChange;
use crate::managed_network::TenantNetworksView;
use crate::mesh::port_claims;
use crate::nft::{DSTNAT_PRIORITY, build_hooked_base_chain, build_table, match_ifname, rule};
use crate::ports::desired::to_l4_protocol;
use crate::{lookup, nft_diff};
use netpipe_base::Result;
use netpipe_context::{Context, agent, links};
use netpipe_exec::dns::port_redirect::DNS_PORT;
use netpipe_plan::router::names::{self, ROUTER_UPLINK_IFNAME};
use netpipe_plan::{RouterStep, RouterStepNetns};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{PortProtocol, TenantName};
use netpipe_sys::firewall::NftExpr::{self, Accept, ToLocal};
use netpipe_sys::firewall::PacketSide::{Destination, Source};
use netpipe_sys::firewall::{
    self, ConntrackExpr, IpFamily, NfHook, NftDataType, NftSet, NftTable, NftTableSnapshot,
    NftValue, SetElement, SetKeyField,
};

const TABLE_NAME: &str = "netpipe-host-gateway";
const PUBLISHED_PORTS_SET: &str = "published";

/// A range of ports, with both ends included.
struct OpenPortRange {
    /// The IP protocol number.
    protocol: u8,
    first: u16,
    last: u16,
}

impl OpenPortRange {
    fn contains(&self, protocol: u8, port: u16) -> bool {
        self.protocol == protocol && (self.first..=self.last).contains(&port)
    }
}

/// Plans the change to the `host-gateway` DNAT table of a tenant's router. `records` must include
/// the host's attachment, if there is one.
///
/// If `is_check` is set and the agent is running, the published ports are not compared: Docker
/// changes them in normal operation, and the agent applies those changes.
pub(crate) fn plan_router_dnat_table_change(
    ctx: &Context,
    tenant: TenantNetworksView<'_>,
    records: &[AttachmentRecord],
    is_check: bool,
) -> Result<Option<PlannedChange>> {
    let netns = RouterStepNetns::Router(names::router_netns_name(tenant.name, ctx.store_id()?));
    let existing = read_dnat_table_in_router(ctx, tenant.name)?;

    // Without an attachment of the host that opens a port, there is nothing to redirect, and any
    // table must go.
    let Some(member) = find_host_attachment_with_open_ports(records, tenant.name) else {
        return Ok(existing.is_some().then(|| plan_table_deletion(&netns)));
    };

    let mut desired = build_host_gateway_dnat_table(ctx, tenant, member)?;
    let agent_syncs_ports = is_check && agent::running_pid(&ctx.state_dir).is_some();
    let published_ports = match &existing {
        // Take the kernel's own elements as the desired ones, so that they cannot differ.
        Some(existing) if agent_syncs_ports => published_port_elements_in_snapshot(existing),
        _ => list_published_ports_exempt_from_dnat(ctx, member)?,
    };
    desired.elements.extend(published_ports);

    let translated_subnets = Vec::new();
    Ok(nft_diff::plan_table_change(&netns, existing, desired, translated_subnets))
}

fn find_host_attachment_with_open_ports<'r>(
    records: &'r [AttachmentRecord],
    tenant: &TenantName,
) -> Option<&'r AttachmentRecord> {
    let member = records
        .iter()
        .filter(|record| record.is_host_target() && !record.detaching)
        .find(|record| record.tenant.as_ref() == Some(tenant))?;
    let has_open_ports = !allowed_inbound_port_ranges(member).is_empty();
    has_open_ports.then_some(member)
}

fn plan_table_deletion(netns: &RouterStepNetns) -> PlannedChange {
    let description = format!("no open port of the host needs the nftables table `{TABLE_NAME}`");
    let known_elements = [].into();
    let step = RouterStep::DelTable(TABLE_NAME, known_elements);
    PlannedChange::from_step(description, netns, step)
}

fn published_port_elements_in_snapshot(table: &NftTableSnapshot) -> Vec<SetElement> {
    let elements = table.elements.iter();
    elements.filter(|element| element.set == PUBLISHED_PORTS_SET).cloned().collect()
}

/// Returns the address of the host's attachment if the tenant's router currently redirects TCP
/// connections for `destination` to it.
pub fn find_host_ip_if_router_redirects(
    ctx: &Context,
    member: &AttachmentRecord,
    destination: SocketAddr,
) -> Result<Option<IpAddr>> {
    let tcp = to_l4_protocol(PortProtocol::Tcp) as u8;
    let port = destination.port();
    let is_open = allowed_inbound_port_ranges(member).iter().any(|range| range.contains(tcp, port));
    if !is_open || port == DNS_PORT {
        return Ok(None);
    }
    let Some(tenant) = &member.tenant else {
        return Ok(None);
    };

    let elements = read_dnat_table_in_router(ctx, tenant)?.map_or_default(|table| table.elements);
    // Only the redirect maps are keyed by an address, and only the set of published ports by a
    // protocol and a port.
    let has_key = |key: &[NftValue]| elements.iter().any(|element| element.key == key);
    let is_redirected_ip = has_key(&[NftValue::Address(destination.ip())]);
    let is_published_port = has_key(&[NftValue::Protocol(tcp), NftValue::Port(port)]);
    if !is_redirected_ip || is_published_port {
        return Ok(None);
    }

    Ok(member
        .addresses
        .iter()
        .map(|address| address.ip())
        .find(|ip| ip.is_ipv4() == destination.is_ipv4()))
}

fn read_dnat_table_in_router(
    ctx: &Context,
    tenant: &TenantName,
) -> Result<Option<NftTableSnapshot>> {
    let with_elements = true;
    match lookup::open_router_netns(ctx, tenant)? {
        Some(netns) => netns.run_inside(|| nft_diff::read_table(TABLE_NAME, with_elements))?,
        None => Ok(None),
    }
}

/// Returns the port ranges that the inbound list of the host's attachment opens to at least one
/// client. Returns none if the attachment has no list of its own.
fn allowed_inbound_port_ranges(member: &AttachmentRecord) -> Vec<OpenPortRange> {
    let Some(list) = &member.inbound else {
        return Vec::new();
    };
    let open_range = |protocol, first, last| OpenPortRange {
        protocol: to_l4_protocol(protocol) as u8,
        first,
        last,
    };

    // A list in watch mode denies nothing, and an entry without ports allows every port.
    let opens_all_ports = list.watch || list.entries.iter().any(|entry| entry.ports.is_empty());
    if opens_all_ports {
        return Vec::from(PortProtocol::ALL.map(|protocol| open_range(protocol, 1, u16::MAX)));
    }

    list.entries
        .iter()
        .flat_map(|entry| &entry.ports)
        .map(|range| open_range(range.protocol, range.first, range.last))
        .collect()
}

/// Returns a set element for each port that the host's inbound list opens and that netpipe or an
/// engine also publishes. Connections to those ports are not redirected, and still go through the
/// uplink.
fn list_published_ports_exempt_from_dnat(
    ctx: &Context,
    member: &AttachmentRecord,
) -> Result<Vec<SetElement>> {
    let published = list_published_port_ranges(ctx)?;

    let mut elements = Vec::new();
    for open_range in allowed_inbound_port_ranges(member) {
        for published_range in &published {
            let protocol = published_range.protocol;
            let is_open = |port: &u16| open_range.contains(protocol, *port);
            for port in published_range.ports.clone().filter(is_open) {
                let key = [NftValue::Protocol(protocol), NftValue::Port(port)];
                elements.push(SetElement::new(PUBLISHED_PORTS_SET, &key, &[]));
            }
        }
    }
    Ok(elements)
}

struct PublishedPortRange {
    /// The IP protocol number.
    protocol: u8,
    ports: RangeInclusive<u16>,
}

fn list_published_port_ranges(ctx: &Context) -> Result<Vec<PublishedPortRange>> {
    let mut ranges = Vec::new();
    // The container engines' ports are found in the DNAT rules of the host's firewall.
    for (protocol, first, last) in firewall::list_dnat_ports()? {
        ranges.push(PublishedPortRange { protocol, ports: first..=last });
    }

    let mut add_range = |protocol, ports| {
        let protocol = to_l4_protocol(protocol) as u8;
        ranges.push(PublishedPortRange { protocol, ports });
    };
    let records = ctx.registry()?.attachments_publishing_ports()?;
    for record in records.into_iter().filter(|record| !record.detaching) {
        for port in record.publish {
            add_range(port.protocol, port.host_ports());
        }
    }
    let claims_by_port = port_claims::read_fabric_port_claims(ctx)?.0;
    for (protocol, port) in claims_by_port.into_keys() {
        add_range(protocol, port..=port);
    }
    Ok(ranges)
}

/// Builds the table with its rules and redirect maps. The caller fills the set of published ports.
fn build_host_gateway_dnat_table(
    ctx: &Context,
    tenant: TenantNetworksView<'_>,
    member: &AttachmentRecord,
) -> Result<NftTable> {
    let chain = build_hooked_base_chain(
        "host",
        NfHook::Prerouting,
        DSTNAT_PRIORITY,
        build_dnat_rules(member),
    );
    let mut table = build_table(TABLE_NAME, ctx.store_id()?, vec![chain]);
    let port_key = [NftDataType::Protocol, NftDataType::Port];
    table.sets = vec![NftSet::new(PUBLISHED_PORTS_SET, &port_key, &[])];

    let redirected_ips = list_gateway_ips_redirected_to_host(ctx, tenant)?;
    // Map each redirected address to the host's address of the same family, if the host has one.
    for family in IpFamily::ALL {
        let map = redirect_map_name(family);
        let data_type = [NftDataType::Address(family)];
        table.sets.push(NftSet::new(&map, &data_type, &data_type));

        let is_of_family = |ip: &IpAddr| IpFamily::from_ip(*ip) == family;
        let mut member_ips = member.addresses.iter().map(|address| address.ip());
        let Some(member_ip) = member_ips.find(is_of_family) else {
            continue;
        };
        for ip in redirected_ips.iter().copied().filter(is_of_family) {
            let element =
                SetElement::new(&map, &[NftValue::Address(ip)], &[NftValue::Address(member_ip)]);
            table.elements.insert(element);
        }
    }
    Ok(table)
}

/// Returns the tenant's gateways, and Docker's `host-gateway` addresses outside its subnets.
fn list_gateway_ips_redirected_to_host(
    ctx: &Context,
    tenant: TenantNetworksView<'_>,
) -> Result<Vec<IpAddr>> {
    let mut ips = find_docker_host_gateway_ips(ctx)?;
    for (_, spec) in tenant.managed_networks.networks_of_tenant(tenant.name) {
        ips.retain(|ip| !spec.subnets.iter().any(|subnet| subnet.contains(*ip)));
        ips.extend(&spec.gateways);
    }
    Ok(ips)
}

/// Returns the name of the map from a redirected address to the host's address in the tenant.
fn redirect_map_name(family: IpFamily) -> String {
    NftSet::name_with_family_suffix("host", family)
}

fn build_dnat_rules(member: &AttachmentRecord) -> Vec<firewall::NftRule> {
    // In this NAT chain, `Accept` means that the packet is not redirected.
    let from_uplink = match_ifname(Source, ROUTER_UPLINK_IFNAME);
    let mut rules = vec![rule!("from outside" => from_uplink, Accept)];
    for protocol in PortProtocol::ALL.map(to_l4_protocol) {
        let to_dns_port = NftExpr::Port(protocol, Destination, DNS_PORT);
        // `ToLocal` matches the router's own addresses, which include the gateways.
        rules.push(rule!("the gateway's DNS" => to_dns_port, ToLocal, Accept));
    }
    let key = vec![SetKeyField::Protocol, SetKeyField::Port(Destination)];
    rules.push(rule!("published ports" => NftExpr::In(PUBLISHED_PORTS_SET.into(), key), Accept));

    for family in IpFamily::ALL {
        let key = vec![SetKeyField::Address(family, Destination)];
        let dnat = NftExpr::DnatAddressMap(family, redirect_map_name(family), key);
        for range in allowed_inbound_port_ranges(member) {
            let protocol = NftExpr::Protocol(range.protocol);
            let ports =
                NftExpr::Connection(ConntrackExpr::Ports(Destination, range.first, range.last));
            rules.push(rule!("an open port" => protocol, ports, dnat.clone()));
        }
    }
    rules
}

/// Returns the host's addresses that Docker may use as `host-gateway`. Docker's API does not report
/// that address.
fn find_docker_host_gateway_ips(ctx: &Context) -> Result<Vec<IpAddr>> {
    // `host-gateway` is the address of `docker0`, unless dockerd's command line or configuration
    // sets another.
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let dockerd_pid = read("/run/docker.pid");
    let cmdline = read(&format!("/proc/{}/cmdline", dockerd_pid.trim()));
    let config_file = read("/etc/docker/daemon.json");
    let configured_ips = parse_host_gateway_ips(&(cmdline + &config_file));

    let mut host = ctx.open_host_netlink()?;
    let docker_bridge = links::find(&mut host, &"docker0".parse()?)?.map(|link| link.index);
    let mut addresses = links::list_non_tenant_addresses(&mut host)?;
    addresses.retain(|address| {
        let is_on_docker_bridge = Some(address.link) == docker_bridge && !address.link_scope;
        is_on_docker_bridge || configured_ips.contains(&address.ip.ip())
    });
    Ok(addresses.iter().map(|address| address.ip.ip()).collect())
}

/// Parses the values of `host-gateway-ip` and `host-gateway-ips` from dockerd's command line or
/// JSON configuration.
fn parse_host_gateway_ips(text: &str) -> Vec<IpAddr> {
    let text_after_each_option = text.split("host-gateway-ip").skip(1);
    text_after_each_option.flat_map(parse_leading_ips).collect()
}

fn parse_leading_ips(text: &str) -> Vec<IpAddr> {
    let is_separator = |c: char| !c.is_alphanumeric() && !".:".contains(c);
    // Skip words of one character, such as JSON's colon and the `s` of `host-gateway-ips`.
    let words = text.split(is_separator).filter(|word| word.len() > 1);
    words.map_while(|word| word.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_the_values_of_dockers_option_count() {
        for (text, expected) in [
            ("dockerd\0--host-gateway-ip=10.0.0.1\0--dns=10.0.0.2\0", "[10.0.0.1]"),
            (r#"{"host-gateway-ip":"10.0.0.1","ip":"10.0.0.2"}"#, "[10.0.0.1]"),
            (r#"{"host-gateway-ips": ["10.0.0.1", "fd00::1"]}"#, "[10.0.0.1, fd00::1]"),
            (r#"{"host-gateway-ip": "", "dns": ["10.0.0.2"]}"#, "[]"),
        ] {
            assert_eq!(format!("{:?}", super::parse_host_gateway_ips(text)), expected, "{text}");
        }
    }
}
