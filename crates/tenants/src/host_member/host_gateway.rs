//! The router's table that leads the usual addresses of the host to its address in the tenant, where its list
//! decides. Docker writes its `host-gateway` into /etc/hosts, and some programs use their default gateway.

use std::fs;
use std::net::{IpAddr, SocketAddr};

use crate::change_plan::PlannedChange;
use crate::managed_network::TenantNameAndManagedNetworks;
use crate::mesh::port_claims;
use crate::nft::{DSTNAT_PRIORITY, base_chain, build_table, match_ifname, rule};
use crate::ports::desired::to_l4_protocol;
use crate::{lookup, nft_diff};
use netpipe_base::Result;
use netpipe_context::{Context, agent, links};
use netpipe_exec::dns::port_redirect::DNS_PORT;
use netpipe_plan::router::names::{self, ROUTER_UPLINK_IFNAME};
use netpipe_plan::{HostOrRouterNetns, RouterStep};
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

/// Compares the table of a tenant's router. The host's attachment is among `records`, if it has one.
///
/// Docker changes its ports in ordinary work, and a running agent follows them. `is_check` then
/// leaves them out.
pub(crate) fn plan_router_dnat_table_change(
    ctx: &Context,
    tenant: TenantNameAndManagedNetworks<'_>,
    records: &[AttachmentRecord],
    is_check: bool,
) -> Result<Option<PlannedChange>> {
    let within = HostOrRouterNetns::Router(names::router_netns_name(tenant.name, ctx.store_id()?));
    let found = read_dnat_table_in_router(ctx, tenant.name)?;
    let mut members = records
        .iter()
        .filter(|it| it.is_host_target() && !it.detaching);
    let member = members.find(|it| it.tenant.as_ref() == Some(tenant.name));
    if let Some(member) = member.filter(|it| !allowed_inbound_port_ranges(it).is_empty()) {
        let mut wanted = build_host_gateway_dnat_table(ctx, tenant, member)?;
        let is_followed = is_check && agent::running_pid(&ctx.state_dir).is_some();
        if let Some(found) = found.as_ref().filter(|_| is_followed) {
            let ports = found
                .elements
                .iter()
                .filter(|it| it.set == PUBLISHED_PORTS_SET);
            wanted.elements.extend(ports.cloned());
        } else {
            wanted
                .elements
                .extend(list_published_ports_exempt_from_dnat(ctx, member)?);
        }
        return Ok(nft_diff::plan_table_change(
            &within,
            found,
            wanted,
            Vec::new(),
        ));
    }
    let line = format!("no open port of the host needs the nftables table `{TABLE_NAME}`");
    Ok(found.map(|_| {
        PlannedChange::from_step(line, &within, RouterStep::DelTable(TABLE_NAME, [].into()))
    }))
}

/// The address of the host's attachment, if its router now leads TCP connections for `to` there.
pub fn find_dnat_destination(
    ctx: &Context,
    member: &AttachmentRecord,
    to: SocketAddr,
) -> Result<Option<IpAddr>> {
    let tcp = to_l4_protocol(PortProtocol::Tcp) as u8;
    let port = to.port();
    let has_port = |&(by, first, last): &_| by == tcp && (first..=last).contains(&port);
    let is_open = allowed_inbound_port_ranges(member).iter().any(has_port);
    let Some(tenant) = member
        .tenant
        .as_ref()
        .filter(|_| is_open && port != DNS_PORT)
    else {
        return Ok(None);
    };
    let elements = read_dnat_table_in_router(ctx, tenant)?
        .map(|it| it.elements)
        .unwrap_or_default();
    let has = |key: &[NftValue]| elements.iter().any(|it| it.key == key);
    let is_led = has(&[NftValue::Address(to.ip())])
        && !has(&[NftValue::Protocol(tcp), NftValue::Port(port)]);
    let mut own = member.addresses.iter().map(|own| own.ip());
    Ok(own.find(|ip| is_led && ip.is_ipv4() == to.is_ipv4()))
}

fn read_dnat_table_in_router(
    ctx: &Context,
    tenant: &TenantName,
) -> Result<Option<NftTableSnapshot>> {
    let router = lookup::open_router_netns(ctx, tenant)?;
    router.map_or(Ok(None), |netns| {
        netns.run_inside(|| nft_diff::read_table(TABLE_NAME, true))?
    })
}

/// The ranges that the host's list opens to any client, each as its IP protocol and its first and last port.
fn allowed_inbound_port_ranges(member: &AttachmentRecord) -> Vec<(u8, u16, u16)> {
    let entries = member.inbound.iter().flat_map(|list| &list.entries);
    if member.inbound.iter().any(|it| it.watch) || entries.clone().any(|it| it.ports.is_empty()) {
        return Vec::from(PortProtocol::ALL.map(|it| (to_l4_protocol(it) as u8, 1, u16::MAX)));
    }
    let ports = entries.flat_map(|entry| &entry.ports);
    Vec::from_iter(ports.map(|it| (to_l4_protocol(it.protocol) as u8, it.first, it.last)))
}

/// Those of the opened ports that netpipe or an engine publishes. They keep their way through the uplink.
fn list_published_ports_exempt_from_dnat(
    ctx: &Context,
    member: &AttachmentRecord,
) -> Result<Vec<SetElement>> {
    let foreign = firewall::list_dnat_ports()?.into_iter();
    let mut all = Vec::from_iter(foreign.map(|(by, first, last)| (by, first..=last)));
    let own = ctx.registry()?.attachments_publishing_ports()?.into_iter();
    let own = own.filter(|it| !it.detaching).flat_map(|it| it.publish);
    all.extend(own.map(|it| (to_l4_protocol(it.protocol) as u8, it.host_ports())));
    let claims = port_claims::read_fabric_port_claims(ctx)?.0.into_keys();
    all.extend(claims.map(|(by, port)| (to_l4_protocol(by) as u8, port..=port)));
    let mut elements = Vec::new();
    for (by, first, last) in allowed_inbound_port_ranges(member) {
        let element = |port| {
            SetElement::new(
                PUBLISHED_PORTS_SET,
                &[NftValue::Protocol(by), NftValue::Port(port)],
                &[],
            )
        };
        let ports = all
            .iter()
            .filter(|it| it.0 == by)
            .flat_map(|it| it.1.clone());
        elements.extend(ports.filter(|it| (first..=last).contains(it)).map(element));
    }
    Ok(elements)
}

fn build_host_gateway_dnat_table(
    ctx: &Context,
    tenant: TenantNameAndManagedNetworks<'_>,
    member: &AttachmentRecord,
) -> Result<NftTable> {
    let ports = |first, last| NftExpr::Connection(ConntrackExpr::Ports(Destination, first, last));
    let mut rules =
        vec![rule!("from outside" => match_ifname(Source, ROUTER_UPLINK_IFNAME), Accept)];
    for by in PortProtocol::ALL.map(to_l4_protocol) {
        rules.push(
            rule!("the gateway's DNS" => NftExpr::Port(by, Destination, DNS_PORT), ToLocal, Accept),
        );
    }
    let key = vec![SetKeyField::Protocol, SetKeyField::Port(Destination)];
    rules.push(rule!("published ports" => NftExpr::In(PUBLISHED_PORTS_SET.into(), key), Accept));
    let mut table = build_table(TABLE_NAME, ctx.store_id()?, Vec::new());
    let mut addresses = find_docker_host_gateway_ips(ctx)?;
    for (_, spec) in tenant.served.networks_of_tenant(tenant.name) {
        addresses.retain(|ip| !spec.subnets.iter().any(|subnet| subnet.contains(*ip)));
        addresses.extend(&spec.gateways);
    }
    table.sets = vec![NftSet::new(
        PUBLISHED_PORTS_SET,
        &[NftDataType::Protocol, NftDataType::Port],
        &[],
    )];
    for family in IpFamily::ALL {
        let map = NftSet::name_with_family_suffix("host", family);
        let kind = [NftDataType::Address(family)];
        let fits = |ip: &IpAddr| IpFamily::from_ip(*ip) == family;
        let own = member.addresses.iter().map(|own| own.ip()).find(fits);
        let value = |ip| [NftValue::Address(ip)];
        let element = |ip| Some(SetElement::new(&map, &value(ip), &value(own?)));
        let keys = addresses.iter().copied().filter(fits);
        table.elements.extend(keys.filter_map(element));
        table.sets.push(NftSet::new(&map, &kind, &kind));
        let to =
            NftExpr::DnatAddressMap(family, map, vec![SetKeyField::Address(family, Destination)]);
        for (by, first, last) in allowed_inbound_port_ranges(member) {
            rules.push(
                rule!("an open port" => NftExpr::Protocol(by), ports(first, last), to.clone()),
            );
        }
    }
    table.chains = vec![base_chain(
        "host",
        NfHook::Prerouting,
        DSTNAT_PRIORITY,
        rules,
    )];
    Ok(table)
}

/// The host's addresses that may be `host-gateway`. Docker's API does not tell it.
fn find_docker_host_gateway_ips(ctx: &Context) -> Result<Vec<IpAddr>> {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let words = read(&format!("/proc/{}/cmdline", read("/run/docker.pid").trim()));
    let named = parse_host_gateway_ips(&(words + &read("/etc/docker/daemon.json")));
    let mut host = ctx.open_host_netlink()?;
    let bridge = links::find(&mut host, &"docker0".parse()?)?.map(|link| link.index);
    let mut held = links::list_non_tenant_addresses(&mut host)?;
    held.retain(|it| Some(it.link) == bridge && !it.link_scope || named.contains(&it.ip.ip()));
    Ok(held.iter().map(|it| it.ip.ip()).collect())
}

/// The values of `host-gateway-ip` and `host-gateway-ips` in dockerd's options or JSON.
fn parse_host_gateway_ips(text: &str) -> Vec<IpAddr> {
    let values = text.split("host-gateway-ip").skip(1).flat_map(|rest| {
        let words = rest.split(|c: char| !c.is_alphanumeric() && !".:".contains(c));
        let words = words.filter(|word| word.len() > 1);
        words.map_while(|word| word.parse::<IpAddr>().ok())
    });
    values.collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_the_values_of_dockers_option_count() {
        for (text, found) in [
            (
                "dockerd\0--host-gateway-ip=10.0.0.1\0--dns=10.0.0.2\0",
                "[10.0.0.1]",
            ),
            (
                r#"{"host-gateway-ip":"10.0.0.1","ip":"10.0.0.2"}"#,
                "[10.0.0.1]",
            ),
            (
                r#"{"host-gateway-ips": ["10.0.0.1", "fd00::1"]}"#,
                "[10.0.0.1, fd00::1]",
            ),
            (r#"{"host-gateway-ip": "", "dns": ["10.0.0.2"]}"#, "[]"),
        ] {
            assert_eq!(
                format!("{:?}", super::parse_host_gateway_ips(text)),
                found,
                "{text}"
            );
        }
    }
}
