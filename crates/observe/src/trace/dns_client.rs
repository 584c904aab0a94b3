//! Asks DNS from the source's namespace, at the servers that its programs ask.

use std::net::{IpAddr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE};

use super::endpoint::TraceEndpointNetns;
use netpipe_exec::dns::resolv_conf::{self, ResolvConf};
use netpipe_spec::default_route_prefix;
use netpipe_sys::reachability;

/// How long a server may take, as with the resolver of glibc.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// A file of a container; none for another target, whose programs may use any file.
pub(super) fn read_container_etc_file(from: &TraceEndpointNetns, name: &str) -> Option<ResolvConf> {
    let path = format!("/proc/{}/root/etc/{name}", from.container_pid?);
    ResolvConf::read(Path::new(&path)).ok()
}

/// The addresses of a name in the text of a hosts(5) file. If there are any, resolvers do not ask DNS.
pub(super) fn find_in_hosts_file(text: &str, name: &str) -> Vec<IpAddr> {
    let address = |line: &str| {
        let mut words = line.split('#').next()?.split_whitespace();
        let address = words.next()?.parse().ok()?;
        words
            .any(|it| it.eq_ignore_ascii_case(name))
            .then_some(address)
    };
    text.lines().filter_map(address).collect()
}

/// The servers that resolvers use, which are at most three.
pub(super) fn first_three_resolv_conf_servers(conf: &ResolvConf) -> Vec<IpAddr> {
    let own = conf.listed.map(|it| it.server).into_iter();
    let others = (!conf.is_alone && !conf.hides_fallback)
        .then(|| resolv_conf::parse_nameservers(&conf.engines));
    own.chain(others.unwrap_or_default()).take(3).collect()
}

/// The addresses that the first server which answers has for a name; none if no server answers.
pub(super) fn resolve_name_in_source_netns(
    from: &TraceEndpointNetns,
    servers: &[IpAddr],
    name: &str,
) -> Option<Vec<IpAddr>> {
    let both = |server| {
        let mut all = resolve_name_at_server(server, name, TYPE::A)?;
        all.extend(resolve_name_at_server(server, name, TYPE::AAAA).unwrap_or_default());
        Some(all)
    };
    from.netns
        .run_inside(|| servers.iter().copied().find_map(both))
        .ok()?
}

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
    let mut heard = [0; 4096];
    let length = socket.recv(&mut heard).ok()?;
    let reply = Packet::parse(&heard[..length]).ok();
    // After any other result, resolvers try the next server.
    let reply = reply.filter(|it| matches!(it.rcode(), RCODE::NoError | RCODE::NameError))?;
    let addresses = reply
        .answers
        .into_iter()
        .filter_map(|record| match record.rdata {
            RData::A(it) => Some(IpAddr::V4(it.address.into())),
            RData::AAAA(it) => Some(IpAddr::V6(it.address.into())),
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
        for (is_alone, hides_fallback, count) in
            [(false, false, 2), (true, false, 1), (false, true, 1)]
        {
            let server = [10, 0, 0, 1].into();
            let process = None;
            let conf = ResolvConf {
                listed: Some(NetpipeNameserver { server, process }),
                is_alone,
                hides_fallback,
                engines: "nameserver 192.0.2.53\n".into(),
            };
            assert_eq!(
                (
                    first_three_resolv_conf_servers(&conf)[0],
                    first_three_resolv_conf_servers(&conf).len()
                ),
                (server, count)
            );
        }
    }

    #[test]
    fn a_comment_in_a_hosts_file_names_nothing() {
        let text = "# 10.0.0.1 db\n10.0.0.2 web # db\n10.0.0.3\tcache DB\n10.0.0.4 db2\n";
        assert_eq!(
            find_in_hosts_file(text, "db"),
            [std::net::IpAddr::from([10, 0, 0, 3])]
        );
    }
}
