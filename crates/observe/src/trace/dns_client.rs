//! A small DNS client, with which `netpipe trace` resolves a name the way the source container
//! would: by its own `/etc/hosts` and `/etc/resolv.conf`, and from inside its network namespace.

use std::net::{IpAddr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};

use super::endpoint::TraceEndpointNetns;
use netpipe_exec::dns::resolv_conf::{self, ResolvConf};
use netpipe_spec::default_route_prefix;
use netpipe_sys::reachability;

/// The timeout for each DNS server. glibc's resolver uses the same timeout.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads a file from a container's /etc. Returns `None` if the file is unreadable, or if the target
/// is not a container, in which case its programs may use any file.
pub(super) fn read_container_etc_file(from: &TraceEndpointNetns, name: &str) -> Option<ResolvConf> {
    let path = format!("/proc/{}/root/etc/{name}", from.container_pid?);
    ResolvConf::read(Path::new(&path)).ok()
}

/// Returns a name's addresses in the text of a hosts(5) file. If the file has an address for the
/// name, resolvers do not query DNS.
pub(super) fn find_in_hosts_file(text: &str, name: &str) -> Vec<IpAddr> {
    let parse_line = |line: &str| {
        let mut fields = line.split('#').next()?.split_whitespace();
        let address = fields.next()?.parse().ok()?;
        fields.any(|alias| alias.eq_ignore_ascii_case(name)).then_some(address)
    };
    text.lines().filter_map(parse_line).collect()
}

/// Returns the name servers that resolvers use: at most the first three.
pub(super) fn first_three_resolv_conf_servers(conf: &ResolvConf) -> Vec<IpAddr> {
    if !conf.network_servers.is_empty() {
        let netpipe_server = conf.netpipe_server.map(|listed| vec![listed.server]);
        return netpipe_server.unwrap_or_else(|| conf.network_servers.clone());
    }
    let netpipe_server = conf.netpipe_server.map(|nameserver| nameserver.server).into_iter();
    // netpipe's own server comes first. The servers that the container engine had configured
    // follow, unless netpipe has hidden them.
    let engine_servers = (!conf.is_only_server && !conf.hides_fallback)
        .then(|| resolv_conf::parse_nameservers(&conf.engine_lines));
    netpipe_server.chain(engine_servers.unwrap_or_default()).take(3).collect()
}

/// Returns a name's addresses from the first server that responds, or `None` if no server responds.
pub(super) fn resolve_name_in_source_netns(
    from: &TraceEndpointNetns,
    servers: &[IpAddr],
    name: &str,
) -> Option<Vec<IpAddr>> {
    let resolve_at = |server| {
        let mut addresses = resolve_name_at_server(server, name, TYPE::A)?;
        addresses.extend(resolve_name_at_server(server, name, TYPE::AAAA).unwrap_or_default());
        Some(addresses)
    };
    from.netns.run_inside(|| servers.iter().copied().find_map(resolve_at)).ok()?
}

/// Sends one query over UDP, and returns the addresses in the reply. Returns `None` if the server
/// does not respond or reports a failure.
fn resolve_name_at_server(server: IpAddr, name: &str, kind: TYPE) -> Option<Vec<IpAddr>> {
    let mut query = Packet::new_query(reachability::own_echo_id());
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    let name = Name::new_unchecked(name);
    let question = Question::new(name, kind.into(), CLASS::IN.into(), false);
    query.questions.push(question);

    let socket = UdpSocket::bind((default_route_prefix(server).ip(), 0)).ok()?;
    socket.connect((server, 53)).ok()?;
    socket.set_read_timeout(Some(QUERY_TIMEOUT)).ok()?;
    socket.send(&query.build_bytes_vec().ok()?).ok()?;

    let mut buffer = [0; 4096];
    let length = socket.recv(&mut buffer).ok()?;
    let reply = Packet::parse(&buffer[..length]).ok()?;
    // Resolvers try the next server after any response code other than NOERROR and NXDOMAIN.
    if !matches!(reply.rcode(), RCODE::NoError | RCODE::NameError) {
        return None;
    }

    let addresses = reply.answers.into_iter().filter_map(|record| match record.rdata {
        RData::A(data) => Some(IpAddr::V4(data.address.into())),
        RData::AAAA(data) => Some(IpAddr::V6(data.address.into())),
        _ => None,
    });
    Some(addresses.collect())
}

#[cfg(test)]
mod tests {
    use netpipe_exec::dns::resolv_conf::NetpipeNameserver;

    use super::{ResolvConf, find_in_hosts_file, first_three_resolv_conf_servers};

    #[test]
    fn a_hidden_server_is_not_asked() {
        for (is_only_server, hides_fallback, count) in
            [(false, false, 2), (true, false, 1), (false, true, 1)]
        {
            let server = [10, 0, 0, 1].into();
            let process = None;
            let conf = ResolvConf {
                netpipe_server: Some(NetpipeNameserver { server, process }),
                is_only_server,
                hides_fallback,
                network_servers: Vec::new(),
                engine_lines: "nameserver 192.0.2.53\n".into(),
            };
            let servers = first_three_resolv_conf_servers(&conf);
            assert_eq!((servers[0], servers.len()), (server, count));
        }
    }

    #[test]
    fn a_comment_in_a_hosts_file_names_nothing() {
        let text = "# 10.0.0.1 db\n10.0.0.2 web # db\n10.0.0.3\tcache DB\n10.0.0.4 db2\n";
        assert_eq!(find_in_hosts_file(text, "db"), [std::net::IpAddr::from([10, 0, 0, 3])]);
    }
}
