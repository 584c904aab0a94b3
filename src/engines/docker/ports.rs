//! Published ports (`docker run -p`). Docker chooses one endpoint of a container for outbound access, and
//! gives it the default routes and the ports. It revokes them when it chooses another.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::Deserialize;
use serde_json::Value;

use super::endpoint::Request;
use super::{parse_ip, read, records};
use crate::error::{Error, Kind, Result};
use crate::ops::Context;
use crate::ops::attachment::publish;
use crate::registry::record::{AttachmentRecord, Owner};
use crate::spec::{Protocol, Publish};

const PORTS: &str = "com.docker.network.portmap";

/// True if another network has the container's default route for IPv6.
const NO_IPV6: &str = "com.docker.network.driver.private.no_proxy_6to4";

/// The number of attempts when a chosen port turns out to be taken.
const TRIES: usize = 16;

/// `PortBinding` of moby's libnetwork/types.
#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct Binding {
    /// The number of the protocol in IP.
    proto: u8,
    port: u16,
    #[serde(rename = "HostIP")]
    host_ip: String,
    /// 0 for any port.
    host_port: u16,
    host_port_end: u16,
}

/// A port to publish. The host's port is one from `first.host` to `last`, or any if that is 0.
struct Port {
    first: Publish,
    last: u16,
}

impl Binding {
    fn parse(&self) -> Result<Port> {
        let (port, host) = (self.port, self.host_port);
        let protocol = match self.proto {
            6 => Protocol::Tcp,
            17 => Protocol::Udp,
            other => {
                let name = if other == 132 { "SCTP" } else { "its protocol" };
                let why =
                    format!("port {port} cannot be published: netpipe does not forward {name}");
                return Err(Error::usage(why).hint("publish only ports of TCP and UDP"));
            }
        };
        let first = Publish {
            address: parse_ip(&self.host_ip)?,
            host,
            port,
            count: 1,
            protocol,
        };
        let last = self.host_port_end.max(host);
        Ok(Port { first, last })
    }
}

impl Port {
    fn fixed(&self) -> Option<Publish> {
        (self.first.host > 0 && self.first.host == self.last).then_some(self.first)
    }
}

/// `ProgramExternalConnectivity`: records the default routes, and publishes all ports or none.
pub(super) fn program(ctx: &Context, call: Request) -> Result<()> {
    let (endpoint, options) = (&call.endpoint, call.options.unwrap_or_default());
    let bindings: Option<Vec<Binding>> = read(options.get(PORTS).cloned().unwrap_or_default())?;
    let bindings = bindings.unwrap_or_default();
    let Some((record, spec)) = records::served(ctx, endpoint)? else {
        if bindings.is_empty() {
            return Ok(());
        }
        let why = "ports cannot be published: the gateway of this network is not this host";
        let hint = "leave them out: the container has an address of its own in the network";
        return Err(Error::usage(why).hint(hint));
    };
    let mut ports: Vec<_> = bindings.iter().map(Binding::parse).collect::<Result<_>>()?;
    // If each family has its default route on another endpoint, Docker tells all ports to both.
    let is_v6 = record.addresses.iter().all(ipnetwork::IpNetwork::is_ipv6);
    if is_v6 || options.get(NO_IPV6) == Some(&Value::Bool(true)) {
        let any: IpAddr = if is_v6 {
            Ipv6Addr::UNSPECIFIED.into()
        } else {
            Ipv4Addr::UNSPECIFIED.into()
        };
        ports.retain_mut(|port| port.first.address.get_or_insert(any).is_ipv6() == is_v6);
    }
    update(ctx, endpoint, &ports, &records::gateways(&spec, &record))
}

/// `RevokeExternalConnectivity`: removes the ports and default routes from an endpoint's record.
pub fn revoke(ctx: &Context, endpoint: &str) -> Result<()> {
    if records::served(ctx, endpoint)?.is_none() {
        return Ok(());
    }
    update(ctx, endpoint, &[], &[])
}

/// Publishes an endpoint's ports, and records the default routes that Docker sets, for a repair.
fn update(ctx: &Context, endpoint: &str, ports: &[Port], gateways: &[IpAddr]) -> Result<()> {
    // The agent may rename the record meanwhile.
    while let Some(seen) = records::attachment(ctx, endpoint)? {
        let _lock = ctx.lock_target(&seen.owner.target)?;
        let now = ctx.registry()?.attachment(&seen.owner)?;
        if let Some(record) = now.filter(|now| now.engine_network == seen.engine_network) {
            let before = with_ports(ctx, &record, ports)?;
            let mut after = before.clone();
            (after.default_route, after.gateways) = (!gateways.is_empty(), gateways.to_vec());
            if after != before {
                ctx.registry()?.update(&before, &after)?;
            }
            break;
        }
    }
    Ok(())
}

fn with_ports(
    ctx: &Context,
    record: &AttachmentRecord,
    ports: &[Port],
) -> Result<AttachmentRecord> {
    if ports.is_empty() && record.publish.is_empty() {
        return Ok(record.clone());
    }
    let mut fixed = joined(ports.iter().filter_map(Port::fixed).collect());
    publish::keep_families(ctx, &mut fixed, &record.addresses);
    let mut left = TRIES;
    loop {
        let mut all = fixed.clone();
        for port in ports.iter().filter(|port| port.fixed().is_none()) {
            all.push(choose(ctx, &record.owner, port, &all)?);
        }
        left -= 1;
        let has_chosen = all.len() > fixed.len();
        match publish::set(ctx, record, all) {
            // A container that starts at the same time may have chosen the same.
            Err(error) if error.kind() == Kind::Conflict && has_chosen && left > 0 => {}
            done => return done,
        }
    }
}

/// A free port of the host, other than those that the container gets already.
fn choose(ctx: &Context, owner: &Owner, port: &Port, own: &[Publish]) -> Result<Publish> {
    let Port { first, last } = *port;
    let at = |host| Publish { host, ..first };
    let is_new = |mapping: &Publish| own.iter().all(|other| other.clash(mapping).is_none());
    let mut cause = Error::conflict(format!("the host has no port left for port {}", first.port));
    if first.host == 0 {
        for _ in 0..TRIES {
            let mapping = at(publish::free_port(ctx, first.protocol, first.address)?);
            if is_new(&mapping) {
                return Ok(mapping);
            }
        }
        return Err(cause);
    }
    for mapping in (first.host..=last).map(at).filter(is_new) {
        match publish::refuse_taken(ctx, owner, &[mapping], &[]) {
            Err(error) if error.kind() == Kind::Conflict => cause = error,
            done => return done.map(|()| mapping),
        }
    }
    Err(cause.while_doing(&format!("no port from {} to {last} is free", first.host)))
}

/// Joins consecutive ports again: Docker's client splits a range.
fn joined(mut all: Vec<Publish>) -> Vec<Publish> {
    all.sort_by_key(|port| (port.protocol == Protocol::Udp, port.address, port.host));
    all.dedup();
    all.dedup_by(|next, range| {
        let goes_on = (next.protocol, next.address) == (range.protocol, range.address)
            && range.host.checked_add(range.count) == Some(next.host)
            && range.port.checked_add(range.count) == Some(next.port);
        range.count += u16::from(goes_on);
        goes_on
    });
    all
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_ports_that_continue_on_both_sides_form_a_range() {
        let parse = |line: &str| Vec::from_iter(line.split(' ').map(|port| port.parse().unwrap()));
        let ranges = super::joined(parse("81:8081 80:8080 81:8081 82:9000"));
        assert_eq!(ranges, parse("80-81:8080-8081 82:9000"));
    }
}
