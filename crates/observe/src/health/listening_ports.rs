//! Compares the ports that lead to a container with those on which its program listens.

use std::net::{IpAddr, SocketAddr};

use netpipe_context::Context;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{InboundList, PortMapping, PortProtocol, join_with_commas};
use netpipe_sys::reachability::{self, TcpProbeResult};
use netpipe_sys::{firewall::L4Protocol, listeners, netns::Netns};

/// The reason why a link's TCP clients are refused. None also if the container has just ended.
pub fn probe_and_describe_closed_tcp_port(
    ctx: &Context,
    link: &AttachmentRecord,
) -> Option<String> {
    let list = link.inbound.as_ref().filter(|it| !it.watch);
    if link.publish.is_empty() && list.is_none() {
        return None;
    }
    let own = link.static_and_leased_addresses().first()?.ip();
    let look = || {
        let mut open = listeners::list_listen_addresses(L4Protocol::Tcp);
        // That is the DNS server.
        open.retain(|it| it.ip() != IpAddr::from([127, 0, 0, 11]));
        let (port, role) = find_port_without_listener(&link.publish, list, &open)?;
        let others = (!open.is_empty())
            .then(|| format!(", only on {}", join_with_commas(open.iter().take(4))));
        let others = others.unwrap_or_default();
        // The container may redirect the port. A connection would appear in its log, so this comes last.
        let is_refused =
            reachability::probe_tcp_port((own, port).into()) == TcpProbeResult::Refused;
        is_refused.then(|| format!("does not listen on {own} port {port}, which {role}{others}"))
    };
    let netns = Netns::open(&ctx.find_netns_path(link.netns_cookie)?).ok()?;
    netns.run_inside(look).ok()?
}

/// Many containers publish or allow more ports than they use, so one closed port proves nothing.
fn find_port_without_listener(
    published: &[PortMapping],
    list: Option<&InboundList>,
    open: &[SocketAddr],
) -> Option<(u16, &'static str)> {
    let reachable = open.iter().filter(|it| !it.ip().is_loopback());
    let ports = Vec::from_iter(reachable.map(SocketAddr::port));
    let is_closed = |it: &&PortMapping| {
        it.protocol == PortProtocol::Tcp
            && ports.iter().all(|port| it.host_port_for(*port).is_none())
    };
    // As with `443:8443` for a program at 443.
    let is_mixed_up =
        |port| ports.contains(&port) && published.iter().all(|it| it.host_port_for(port).is_none());
    let closed = Vec::from_iter(published.iter().filter(is_closed));
    let are_all = closed.len() == published.len();
    if let Some(one) = closed.iter().find(|it| are_all || is_mixed_up(it.host)) {
        return Some((one.port, "it publishes"));
    }
    // A worker may have a server's labels. An entry without ports allows all.
    let entries = &list.filter(|_| !open.is_empty())?.entries;
    let mut allowed = entries.iter().flat_map(|it| &it.ports);
    let is_cut_off = entries.iter().all(|it| !it.ports.is_empty())
        && allowed.clone().all(|it| {
            it.protocol == PortProtocol::Tcp
                && !ports.iter().any(|port| it.contains(it.protocol, *port))
        });
    is_cut_off.then_some((allowed.next()?.first, "its list `in` allows"))
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_a_port_that_is_surely_needed_is_reported() {
        for (published, list, open, wanted) in [
            ("80:80", "any", "", Some(80)),
            ("80:80 443:443", "any", "0.0.0.0:80", None),
            ("80:80 443:8443", "any", "[::]:80 [::]:443", Some(8443)),
            ("53:53 53:53/udp", "any", "", None),
            ("", "80 from proxy", "127.0.0.1:80", Some(80)),
            ("", "3306 from app", "0.0.0.0:5432", Some(3306)),
            ("", "3306 from app, 5432 from app", "0.0.0.0:5432", None),
            ("", "80 from proxy", "", None),
            ("", "none", "0.0.0.0:80", None),
        ] {
            let published =
                Vec::from_iter(published.split_whitespace().map(|it| it.parse().unwrap()));
            let open = Vec::from_iter(open.split_whitespace().map(|it| it.parse().unwrap()));
            let found =
                super::find_port_without_listener(&published, Some(&list.parse().unwrap()), &open);
            assert_eq!(
                found.map(|it| it.0),
                wanted,
                "{published:?} {list} {open:?}"
            );
        }
    }
}
