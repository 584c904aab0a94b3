//! The router's table that leads the usual addresses of the host to its address in the tenant, where its list
//! decides. Docker writes its `host-gateway` into /etc/hosts, and some programs use their default gateway.

use std::fs;
use std::net::{IpAddr, SocketAddr};

use crate::change::Change;
use crate::mesh::port_claims;
use crate::ports::wanted::transport;
use crate::rules::{DSTNAT, chain, link, rule, table};
use crate::served::ServedTenant;
use crate::{lookup, tables};
use netpipe_base::Result;
use netpipe_context::{Context, agent, links};
use netpipe_exec::dns::port::DNS;
use netpipe_plan::router::names::{self, UPLINK};
use netpipe_plan::{RouterStep, Within};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{Protocol, TenantName};
use netpipe_sys::firewall::End::{Destination, Source};
use netpipe_sys::firewall::Term::{self, Accept, ToLocal};
use netpipe_sys::firewall::{
    self, At, Connection, Element, Family, Field, NftTable, SeenTable, Set, Type, Value,
};

const TABLE: &str = "netpipe-host-gateway";
const PUBLISHED: &str = "published";

/// Compares the table of a tenant's router. The host's attachment is among `records`, if it has one.
///
/// Docker changes its ports in ordinary work, and a running agent follows them. `is_check` then
/// leaves them out.
pub(crate) fn plan(
    ctx: &Context,
    tenant: ServedTenant<'_>,
    records: &[AttachmentRecord],
    is_check: bool,
) -> Result<Option<Change>> {
    let within = Within::Router(names::netns(tenant.name, ctx.store_id()?));
    let found = read_table(ctx, tenant.name)?;
    let mut members = records.iter().filter(|it| it.is_host() && !it.detaching);
    let member = members.find(|it| it.tenant.as_ref() == Some(tenant.name));
    if let Some(member) = member.filter(|it| !opened(it).is_empty()) {
        let mut wanted = wanted(ctx, tenant, member)?;
        let is_followed = is_check && agent::process(&ctx.state_dir).is_some();
        if let Some(found) = found.as_ref().filter(|_| is_followed) {
            let ports = found.elements.iter().filter(|it| it.set == PUBLISHED);
            wanted.elements.extend(ports.cloned());
        } else {
            wanted.elements.extend(published(ctx, member)?);
        }
        return Ok(tables::change(&within, found, wanted, Vec::new()));
    }
    let line = format!("no open port of the host needs the nftables table `{TABLE}`");
    Ok(found.map(|_| Change::step(line, &within, RouterStep::DelTable(TABLE, [].into()))))
}

/// The address of the host's attachment, if its router now leads TCP connections for `to` there.
pub fn find_destination(
    ctx: &Context,
    member: &AttachmentRecord,
    to: SocketAddr,
) -> Result<Option<IpAddr>> {
    let (tcp, port) = (transport(Protocol::Tcp) as u8, to.port());
    let has_port = |&(by, first, last): &_| by == tcp && (first..=last).contains(&port);
    let is_open = opened(member).iter().any(has_port);
    let Some(tenant) = member.tenant.as_ref().filter(|_| is_open && port != DNS) else {
        return Ok(None);
    };
    let elements = read_table(ctx, tenant)?
        .map(|it| it.elements)
        .unwrap_or_default();
    let has = |key: &[Value]| elements.iter().any(|it| it.key == key);
    let is_led =
        has(&[Value::Address(to.ip())]) && !has(&[Value::Protocol(tcp), Value::Port(port)]);
    let mut own = member.addresses.iter().map(|own| own.ip());
    Ok(own.find(|ip| is_led && ip.is_ipv4() == to.is_ipv4()))
}

fn read_table(ctx: &Context, tenant: &TenantName) -> Result<Option<SeenTable>> {
    let router = lookup::open_router(ctx, tenant)?;
    router.map_or(Ok(None), |netns| netns.run(|| tables::read(TABLE, true))?)
}

/// The ranges that the host's list opens to any client, each as its IP protocol and its first and last port.
fn opened(member: &AttachmentRecord) -> Vec<(u8, u16, u16)> {
    let entries = member.inbound.iter().flat_map(|list| &list.entries);
    if member.inbound.iter().any(|it| it.watch) || entries.clone().any(|it| it.ports.is_empty()) {
        return Vec::from(Protocol::ALL.map(|it| (transport(it) as u8, 1, u16::MAX)));
    }
    let ports = entries.flat_map(|entry| &entry.ports);
    Vec::from_iter(ports.map(|it| (transport(it.protocol) as u8, it.first, it.last)))
}

/// Those of the opened ports that netpipe or an engine publishes. They keep their way through the uplink.
fn published(ctx: &Context, member: &AttachmentRecord) -> Result<Vec<Element>> {
    let foreign = firewall::get_translated_ports()?.into_iter();
    let mut all = Vec::from_iter(foreign.map(|(by, first, last)| (by, first..=last)));
    let own = ctx.registry()?.published()?.into_iter();
    let own = own.filter(|it| !it.detaching).flat_map(|it| it.publish);
    all.extend(own.map(|it| (transport(it.protocol) as u8, it.host_ports())));
    let claims = port_claims::read(ctx)?.0.into_keys();
    all.extend(claims.map(|(by, port)| (transport(by) as u8, port..=port)));
    let mut elements = Vec::new();
    for (by, first, last) in opened(member) {
        let element =
            |port| Element::new(PUBLISHED, &[Value::Protocol(by), Value::Port(port)], &[]);
        let ports = all
            .iter()
            .filter(|it| it.0 == by)
            .flat_map(|it| it.1.clone());
        elements.extend(ports.filter(|it| (first..=last).contains(it)).map(element));
    }
    Ok(elements)
}

fn wanted(ctx: &Context, tenant: ServedTenant<'_>, member: &AttachmentRecord) -> Result<NftTable> {
    let ports = |first, last| Term::Connection(Connection::Ports(Destination, first, last));
    let mut rules = vec![rule!("from outside" => link(Source, UPLINK), Accept)];
    for by in Protocol::ALL.map(transport) {
        rules.push(rule!("the gateway's DNS" => Term::Port(by, Destination, DNS), ToLocal, Accept));
    }
    let key = vec![Field::Protocol, Field::Port(Destination)];
    rules.push(rule!("published ports" => Term::In(PUBLISHED.into(), key), Accept));
    let (mut table, mut addresses) = (table(TABLE, ctx.store_id()?, Vec::new()), of_docker(ctx)?);
    for (_, spec) in tenant.served.networks_of(tenant.name) {
        addresses.retain(|ip| !spec.subnets.iter().any(|subnet| subnet.contains(*ip)));
        addresses.extend(&spec.gateways);
    }
    table.sets = vec![Set::new(PUBLISHED, &[Type::Protocol, Type::Port], &[])];
    for family in Family::ALL {
        let (map, kind) = (Set::name_for("host", family), [Type::Address(family)]);
        let fits = |ip: &IpAddr| Family::of(*ip) == family;
        let own = member.addresses.iter().map(|own| own.ip()).find(fits);
        let value = |ip| [Value::Address(ip)];
        let element = |ip| Some(Element::new(&map, &value(ip), &value(own?)));
        let keys = addresses.iter().copied().filter(fits);
        table.elements.extend(keys.filter_map(element));
        table.sets.push(Set::new(&map, &kind, &kind));
        let to = Term::DnatAddressMap(family, map, vec![Field::Address(family, Destination)]);
        for (by, first, last) in opened(member) {
            rules.push(rule!("an open port" => Term::Protocol(by), ports(first, last), to.clone()));
        }
    }
    table.chains = vec![chain("host", At::Prerouting, DSTNAT, rules)];
    Ok(table)
}

/// The host's addresses that may be `host-gateway`. Docker's API does not tell it.
fn of_docker(ctx: &Context) -> Result<Vec<IpAddr>> {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let words = read(&format!("/proc/{}/cmdline", read("/run/docker.pid").trim()));
    let named = configured(&(words + &read("/etc/docker/daemon.json")));
    let mut host = ctx.host_netlink()?;
    let bridge = links::find(&mut host, &"docker0".parse()?)?.map(|link| link.index);
    let mut held = links::outer_addresses(&mut host)?;
    held.retain(|it| Some(it.link) == bridge && !it.link_scope || named.contains(&it.ip.ip()));
    Ok(held.iter().map(|it| it.ip.ip()).collect())
}

/// The values of `host-gateway-ip` and `host-gateway-ips` in dockerd's options or JSON.
fn configured(text: &str) -> Vec<IpAddr> {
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
            assert_eq!(format!("{:?}", super::configured(text)), found, "{text}");
        }
    }
}
