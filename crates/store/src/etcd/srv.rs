//! Members by the DNS: SRV records (RFC 2782), under the names that etcd has for them.

use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, QCLASS, QTYPE, Question, RCODE, TYPE};

use netpipe_base::{Error, Result};

/// The service for clients.
pub const CLIENT_SERVICE_NAME: &str = "etcd-client";

/// The service for other members.
pub const PEER_SERVICE_NAME: &str = "etcd-server";

const DNS_PORT: u16 = 53;

/// How long a server of the DNS has for an answer, and how often all are asked.
const DNS_QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const TRIES_PER_NAMESERVER: usize = 2;

/// The most servers that are asked, as the C library has it (resolv.conf(5)).
const MAX_NAMESERVERS: usize = 3;

/// The URLs of a service in a domain; of one with a name, if there are several. Those with TLS come first.
///
/// # Errors
/// There are none, or the DNS does not answer.
pub fn lookup_service_urls(service: &str, name: &str, domain: &str) -> Result<Vec<String>> {
    let name = match name {
        "" => String::new(),
        name => format!("-{name}"),
    };
    let mut urls = Vec::new();
    for (scheme, suffix) in [("https", "-ssl"), ("http", "")] {
        let found = lookup_srv_targets(&format!("_{service}{suffix}{name}._tcp.{domain}"))?;
        urls.extend(found.iter().map(|server| format!("{scheme}://{server}")));
    }
    if urls.is_empty() {
        let text = format!("the DNS has no SRV record of _{service}{name}._tcp.{domain}");
        return Err(Error::not_found(text).with_hint(format!(
            "look with `dig _{service}{name}._tcp.{domain} SRV`"
        )));
    }
    Ok(urls)
}

/// The servers of a name as `HOST:PORT`, the preferred ones first.
fn lookup_srv_targets(name: &str) -> Result<Vec<String>> {
    let servers =
        parse_nameservers(&std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default());
    let mut failed = None;
    let mut refused = false;
    for server in servers
        .iter()
        .cycle()
        .take(TRIES_PER_NAMESERVER * servers.len())
    {
        match query_srv_records(SocketAddr::new(*server, DNS_PORT), name) {
            Ok(found) => return Ok(found),
            // dnsmasq refuses a name that it has no record of; another server may have one.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => refused = true,
            Err(error) => failed = Some(error),
        }
    }
    if refused && failed.is_none() {
        return Ok(Vec::new());
    }
    let error = Error::unreachable(format!("the DNS does not tell the servers of {name}"));
    Err(match failed {
        Some(cause) => error.with_cause(cause),
        None => error,
    })
}

fn parse_nameservers(text: &str) -> Vec<IpAddr> {
    let servers = text.lines().filter_map(|line| {
        let address = line.trim().strip_prefix("nameserver")?.trim();
        address.parse().ok()
    });
    let mut servers: Vec<IpAddr> = servers.take(MAX_NAMESERVERS).collect();
    if servers.is_empty() {
        servers.push(Ipv4Addr::LOCALHOST.into());
    }
    servers
}

fn invalid_data_error(cause: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, cause.to_string())
}

fn query_srv_records(server: SocketAddr, name: &str) -> io::Result<Vec<String>> {
    let id = (RandomState::new().hash_one(name) & u64::from(u16::MAX)) as u16;
    let mut question = Packet::new_query(id);
    question.set_flags(PacketFlag::RECURSION_DESIRED);
    let asked = Name::new(name).map_err(invalid_data_error)?;
    let kind = QTYPE::TYPE(TYPE::SRV);
    let class = QCLASS::CLASS(CLASS::IN);
    question
        .questions
        .push(Question::new(asked, kind, class, false));
    let question = question.build_bytes_vec().map_err(invalid_data_error)?;
    let answer = query_over_udp(server, &question)?;
    let packet = Packet::parse(&answer).map_err(invalid_data_error)?;
    if packet.has_flags(PacketFlag::TRUNCATION) {
        return parse_srv_response(&query_over_tcp(server, &question)?);
    }
    parse_srv_response(&answer)
}

fn query_over_udp(server: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    let any: SocketAddr = match server {
        SocketAddr::V4(_) => ([0; 4], 0).into(),
        SocketAddr::V6(_) => ([0_u16; 8], 0).into(),
    };
    let socket = UdpSocket::bind(any)?;
    // Only its own answers arrive then.
    socket.connect(server)?;
    socket.send(question)?;
    let mut answer = vec![0; 4096];

    let deadline = Instant::now() + DNS_QUERY_TIMEOUT;
    loop {
        socket.set_read_timeout(Some(time_until(deadline)?))?;
        let length = socket.recv(&mut answer)?;
        if answer.get(..2) == question.get(..2) {
            answer.truncate(length);
            return Ok(answer);
        }
    }
}

fn query_over_tcp(server: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect_timeout(&server, DNS_QUERY_TIMEOUT)?;
    let deadline = Instant::now() + DNS_QUERY_TIMEOUT;
    let length = u16::try_from(question.len()).map_err(invalid_data_error)?;
    stream.write_all(&[&length.to_be_bytes(), question].concat())?;
    let mut length = [0; 2];
    read_exact_before(&stream, &mut length, deadline)?;
    let mut answer = vec![0; usize::from(u16::from_be_bytes(length))];
    read_exact_before(&stream, &mut answer, deadline)?;
    Ok(answer)
}

/// A socket's timeout starts again with each read, so it alone would not stop a server that sends byte by byte.
fn read_exact_before(
    mut stream: &TcpStream,
    buffer: &mut [u8],
    deadline: Instant,
) -> io::Result<()> {
    let mut filled = 0;
    while filled < buffer.len() {
        stream.set_read_timeout(Some(time_until(deadline)?))?;
        match stream.read(&mut buffer[filled..]) {
            Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
            Ok(length) => filled += length,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

fn time_until(deadline: Instant) -> io::Result<Duration> {
    let remaining = deadline.saturating_duration_since(Instant::now());
    if remaining.is_zero() {
        return Err(io::ErrorKind::TimedOut.into());
    }
    Ok(remaining)
}

/// The servers in an answer.
fn parse_srv_response(answer: &[u8]) -> io::Result<Vec<String>> {
    let packet = Packet::parse(answer).map_err(invalid_data_error)?;
    match packet.rcode() {
        RCODE::NoError | RCODE::NameError => {}
        RCODE::Refused => return Err(io::ErrorKind::PermissionDenied.into()),
        code => return Err(invalid_data_error(format!("it answers {code:?}"))),
    }
    let found = packet
        .answers
        .iter()
        .filter_map(|record| match &record.rdata {
            RData::SRV(server) => Some(server),
            _ => None,
        });
    let mut found: Vec<_> = found.collect();
    found.sort_by_key(|server| (server.priority, u16::MAX - server.weight));
    let server = |one: &&simple_dns::rdata::SRV<'_>| {
        let host = one.target.to_string().to_ascii_lowercase();
        let host = host.trim_end_matches('.');
        // The root is how a domain says that it has no such service.
        (!host.is_empty()).then(|| format!("{host}:{}", one.port))
    };
    Ok(found.iter().filter_map(server).collect())
}

#[cfg(test)]
mod tests {
    use super::parse_nameservers;

    #[test]
    fn three_servers_are_asked_or_this_host() {
        let text = "# nameserver 9.9.9.9\nsearch lab\nnameserver 10.0.0.1\nnameserver fd00::1\n\
                    nameserver x\nnameserver 10.0.0.3\nnameserver 10.0.0.4\n";
        let found = parse_nameservers(text)
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>();
        assert_eq!(found, ["10.0.0.1", "fd00::1", "10.0.0.3"]);
        assert_eq!(parse_nameservers("")[0].to_string(), "127.0.0.1");
    }

    #[test]
    fn responses_with_another_id_do_not_extend_the_timeout() {
        let server = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = server.local_addr().unwrap();
        let query = std::thread::spawn(move || super::query_over_udp(address, &[0, 1]));
        let (_, client) = server.recv_from(&mut [0; 2]).unwrap();

        let deadline = std::time::Instant::now() + super::DNS_QUERY_TIMEOUT * 10;
        while !query.is_finished() {
            assert!(std::time::Instant::now() < deadline, "the query goes on");
            server.send_to(&[0, 2], client).unwrap();
            std::thread::sleep(super::DNS_QUERY_TIMEOUT / 20);
        }
        assert!(query.join().unwrap().is_err());
    }

    #[test]
    fn a_slow_response_over_tcp_does_not_extend_the_timeout() {
        let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = server.local_addr().unwrap();
        let query = std::thread::spawn(move || super::query_over_tcp(address, &[0, 1]));
        let (mut client, _) = server.accept().unwrap();

        let deadline = std::time::Instant::now() + super::DNS_QUERY_TIMEOUT * 10;
        while std::io::Write::write_all(&mut client, &[0xff]).is_ok() {
            assert!(std::time::Instant::now() < deadline, "the query goes on");
            std::thread::sleep(super::DNS_QUERY_TIMEOUT / 20);
        }
        assert!(query.join().unwrap().is_err());
    }
}
