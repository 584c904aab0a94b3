//! Turns Docker's port bindings into published ports: selects them by family, and chooses the host's ports.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::parse_ip;
use netpipe_attach::publish::{self, FreePorts};
use netpipe_base::{Error, Kind, Result};
use netpipe_containers::ports::Binding;
use netpipe_context::Context;
use netpipe_registry::record::{AttachmentRecord, Owner};
use netpipe_spec::labels::add_ports;
use netpipe_spec::{Protocol, Publish};

/// The number of attempts when a chosen port turns out to be taken.
const TRIES: usize = 16;

/// Up to this many chosen ports are recorded one by one, so that each is easy to find in a list.
const FEW: usize = 16;

/// A port to publish. The host's port is one from `first.host` to `last`, or any if that is 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Port {
    pub first: Publish,
    last: u16,
}

impl Port {
    fn parse(binding: &Binding) -> Result<Self> {
        let (port, host) = (binding.port, binding.host_port);
        let protocol = match binding.proto {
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
            fabric: false,
            address: parse_ip(&binding.host_ip)?,
            host,
            port,
            count: 1,
            protocol,
        };
        let last = binding.host_port_end.max(host);
        Ok(Self { first, last })
    }

    fn fixed(&self) -> Option<Publish> {
        (self.first.host > 0 && self.first.host == self.last).then_some(self.first)
    }

    /// The host's port that an earlier choice has given to it.
    fn among(&self, earlier: &[Publish]) -> Option<Publish> {
        let Self { first, last } = *self;
        let same = earlier.iter().filter(|one| one.protocol == first.protocol);
        let mut hosts = same.filter_map(|one| one.host_of(first.port));
        let host = hosts.find(|host| match first.host {
            0 => publish::CHOSEN.contains(host),
            _ => (first.host..=last).contains(host),
        })?;
        Some(Publish { host, ..first })
    }
}

/// Docker's bindings in the order of the container's ports.
///
/// People write `-p 127.0.0.1:80:80 -p [::1]:80:80`, or the same with `0.0.0.0` and `[::]`, to get a port in both
/// families. The IPv6 half of such a pair is left out where it cannot work, because clients fall back to IPv4.
pub(super) fn parse(bindings: &[Binding], has_ipv6: bool) -> Result<Vec<Port>> {
    let mut ports: Vec<_> = bindings.iter().map(Port::parse).collect::<Result<_>>()?;
    let key = |Port { first, last }: &Port| {
        let is_udp = first.protocol == Protocol::Udp;
        (is_udp, first.port, first.host, *last)
    };
    let in_ipv4 = ports.iter().filter(|port| port.first.serves(false));
    let in_ipv4: BTreeSet<_> = in_ipv4.map(key).collect();
    let cannot_work =
        |ip: IpAddr| ip == Ipv6Addr::LOCALHOST || ip == Ipv6Addr::UNSPECIFIED && !has_ipv6;
    ports.retain(|port| {
        !(port.first.address.is_some_and(cannot_work) && in_ipv4.contains(&key(port)))
    });
    ports.sort_by_key(|port| (port.first.address, key(port)));
    Ok(ports)
}

/// Limits ports to one family, so that another network can publish them in the other.
pub(super) fn keep_family(ports: &mut Vec<Port>, ipv6: bool) {
    let any: IpAddr = match ipv6 {
        true => Ipv6Addr::UNSPECIFIED.into(),
        false => Ipv4Addr::UNSPECIFIED.into(),
    };
    ports.retain_mut(|port| port.first.address.get_or_insert(any).is_ipv6() == ipv6);
}

/// Replaces the ports of an attachment, all or none. Ports that were chosen before keep their numbers, and
/// those of the label `netpipe.publish` stay.
pub(super) fn publish(
    ctx: &Context,
    record: &AttachmentRecord,
    ports: &[Port],
) -> Result<AttachmentRecord> {
    if ports.is_empty() && record.publish.is_empty() {
        return Ok(record.clone());
    }
    let mut fixed = Publish::joined(ports.iter().filter_map(Port::fixed).collect());
    add_ports(&mut fixed, &record.labelled_ports);
    let open = Vec::from_iter(ports.iter().filter(|port| port.fixed().is_none()));
    if open.is_empty() {
        return publish::set(ctx, record, fixed);
    }
    let (mut earlier, mut left) = (record.publish.as_slice(), TRIES);
    loop {
        let mut free = FreePorts::of_host(ctx)?;
        let mut all = fixed.clone();
        for port in &open {
            let kept = port.among(earlier).filter(|kept| is_new(kept, &all));
            all.push(match kept {
                Some(kept) => kept,
                None if port.first.host == 0 => free.choose(port.first, &all)?,
                None => in_range(ctx, &record.owner, port, &all)?,
            });
        }
        if open.len() > FEW {
            all = Publish::joined(all);
        }
        (earlier, left) = (&[], left - 1);
        match publish::set(ctx, record, all) {
            // A container that starts at the same time may have chosen the same.
            Err(error) if error.kind() == Kind::Conflict && left > 0 => {}
            done => return done,
        }
    }
}

fn is_new(mapping: &Publish, own: &[Publish]) -> bool {
    own.iter().all(|other| other.clash(mapping).is_none())
}

/// The first free port of the host's range, other than those that the container gets already.
fn in_range(ctx: &Context, owner: &Owner, port: &Port, own: &[Publish]) -> Result<Publish> {
    let Port { first, last } = *port;
    let mut cause = Error::conflict(format!("the host has no port left for port {}", first.port));
    let all = (first.host..=last).map(|host| Publish { host, ..first });
    for mapping in all.filter(|mapping| is_new(mapping, own)) {
        match publish::refuse_taken(ctx, owner, &[mapping]) {
            Err(error) if error.kind() == Kind::Conflict => cause = error,
            done => return done.map(|()| mapping),
        }
    }
    Err(cause.while_doing(&format!("no port from {} to {last} is free", first.host)))
}

#[cfg(test)]
mod tests {
    use super::{Binding, Publish, keep_family, parse};

    fn binding(host_ip: &str, host_port: u16) -> Binding {
        Binding {
            proto: 6,
            port: 80,
            host_ip: host_ip.into(),
            host_port,
            host_port_end: host_port,
        }
    }

    fn shown(all: &[super::Port]) -> String {
        Vec::from_iter(all.iter().map(|port| port.first.to_string())).join(" ")
    }

    #[test]
    fn only_the_ipv6_half_of_a_pair_is_left_out() {
        for (v4, v6, has_ipv6, left) in [
            (("0.0.0.0", 1), ("::", 1), false, 1),
            (("0.0.0.0", 1), ("::", 1), true, 2),
            (("0.0.0.0", 1), ("::", 2), false, 2),
            (("127.0.0.1", 1), ("::1", 1), true, 1),
            (("192.0.2.1", 1), ("2001:db8::1", 1), false, 2),
        ] {
            let ports = parse(&[binding(v6.0, v6.1), binding(v4.0, v4.1)], has_ipv6).unwrap();
            assert_eq!(ports.len(), left, "{v4:?} {v6:?} {has_ipv6}");
        }
    }

    #[test]
    fn one_family_takes_its_own_ports_and_those_without_an_address() {
        let all = [binding("", 1), binding("192.0.2.1", 2), binding("::", 3)];
        for (ipv6, left) in [
            (false, "0.0.0.0:1:80/tcp 192.0.2.1:2:80/tcp"),
            (true, "[::]:1:80/tcp [::]:3:80/tcp"),
        ] {
            let mut ports = parse(&all, true).unwrap();
            keep_family(&mut ports, ipv6);
            assert_eq!(shown(&ports), left);
        }
    }

    #[test]
    fn a_chosen_port_is_found_again_but_a_named_one_is_not_taken_for_it() {
        let earlier: [Publish; 2] =
            ["8080:80", "62000-62001:79-80"].map(|text| text.parse().unwrap());
        let any = parse(&[binding("", 0)], true).unwrap()[0];
        assert_eq!(any.among(&earlier), "62001:80".parse().ok());
        assert_eq!(any.among(&earlier[..1]), None);
    }
}
