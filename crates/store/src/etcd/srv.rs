//! Finds the members of a shared store through DNS SRV records (RFC 2782).
//!
//! For `--kv srv:example.com`, the names are `_etcd-client-ssl._tcp.example.com` for members with
//! TLS, and `_etcd-client._tcp.example.com` for those without, as in etcd.
//!
//! Rust's standard library cannot look up SRV records, so this file queries the name servers in
//! `/etc/resolv.conf` itself.

use std::cmp::Reverse;
use std::hash::{BuildHasher as _, RandomState};
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use simple_dns::rdata::{RData, SRV};
use simple_dns::{CLASS, Name, Packet, PacketFlag, QCLASS, QTYPE, Question, RCODE, TYPE};

use netpipe_base::{Error, Result, command};

/// The SRV service name of the members' client ports.
pub const CLIENT_SERVICE_NAME: &str = "etcd-client";

/// The SRV service name of the members' peer ports.
pub const PEER_SERVICE_NAME: &str = "etcd-server";

const DNS_PORT: u16 = 53;

/// The size of the id with which each DNS message starts (RFC 1035, section 4.1.1).
const DNS_ID_BYTES: usize = 2;
const MAX_UDP_RESPONSE_BYTES: usize = 4096;

/// How long to wait for one name server's response.
const DNS_QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const TRIES_PER_NAMESERVER: usize = 2;

/// The maximum number of name servers used, as in the C library (resolv.conf(5)).
const MAX_NAMESERVERS: usize = 3;

/// Returns the URLs of `service` in `domain`, with the TLS URLs first. A non-empty `cluster`
/// selects one of several clusters in the domain.
///
/// # Errors
///
/// Fails if there are no SRV records, or if DNS does not respond.
pub fn lookup_service_urls(service: &str, cluster: &str, domain: &str) -> Result<Vec<String>> {
    let name = if cluster.is_empty() { String::new() } else { format!("-{cluster}") };

    let mut urls = Vec::new();
    for (scheme, suffix) in [("https", "-ssl"), ("http", "")] {
        let targets = lookup_srv_targets(&format!("_{service}{suffix}{name}._tcp.{domain}"))?;
        urls.extend(targets.iter().map(|server| format!("{scheme}://{server}")));
    }

    if urls.is_empty() {
        let record = format!("_{service}{name}._tcp.{domain}");
        let message = format!("the DNS has no SRV record of {record}");
        let hint = format!("look with `{}`", command!("dig", record, "SRV"));
        return Err(Error::not_found(message).with_hint(hint));
    }
    Ok(urls)
}

/// Returns the targets of the SRV records for `name` as `HOST:PORT`, in order of preference.
fn lookup_srv_targets(name: &str) -> Result<Vec<String>> {
    let servers =
        parse_nameservers(&std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default());
    let mut last_error = None;
    let mut refused = false;

    for nameserver in servers.iter().cycle().take(TRIES_PER_NAMESERVER * servers.len()) {
        match query_srv_records(SocketAddr::new(*nameserver, DNS_PORT), name) {
            Ok(targets) => return Ok(targets),
            // dnsmasq answers REFUSED for a name that it has no record for; another server may have
            // one.
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => refused = true,
            Err(error) => last_error = Some(error),
        }
    }

    // If every server has refused the query, assume that there are no such records.
    if refused && last_error.is_none() {
        return Ok(Vec::new());
    }
    let error = Error::unreachable(format!("cannot resolve the servers of {name}"));
    Err(match last_error {
        Some(cause) => error.with_cause(cause),
        None => error,
    })
}

/// Returns the name servers that the text of resolv.conf lists, or this host if it lists none.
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

/// Asks one name server for the SRV targets of `name`: over UDP, and again over TCP if the response
/// was truncated.
fn query_srv_records(server: SocketAddr, name: &str) -> io::Result<Vec<String>> {
    let id = (RandomState::new().hash_one(name) & u64::from(u16::MAX)) as u16;
    let mut query = Packet::new_query(id);
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    let domain_name = Name::new(name).map_err(invalid_data_error)?;
    let kind = QTYPE::TYPE(TYPE::SRV);
    let class = QCLASS::CLASS(CLASS::IN);
    let wants_unicast_response = false;
    let question = Question::new(domain_name, kind, class, wants_unicast_response);
    query.questions.push(question);
    let query = query.build_bytes_vec().map_err(invalid_data_error)?;

    let response = query_over_udp(server, &query)?;
    let packet = Packet::parse(&response).map_err(invalid_data_error)?;
    if packet.has_flags(PacketFlag::TRUNCATION) {
        return parse_srv_response(&query_over_tcp(server, &query)?);
    }
    parse_srv_response(&response)
}

fn query_over_udp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let any_port = 0;
    let local_address: SocketAddr = match server {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, any_port).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, any_port).into(),
    };
    let socket = UdpSocket::bind(local_address)?;
    // Connect the socket, so that only this server's datagrams are received.
    socket.connect(server)?;
    socket.send(query)?;
    let mut response = vec![0; MAX_UDP_RESPONSE_BYTES];

    let deadline = Instant::now() + DNS_QUERY_TIMEOUT;
    loop {
        socket.set_read_timeout(Some(time_until(deadline)?))?;
        let length = socket.recv(&mut response)?;
        // Ignore a datagram that answers some other query, and keep waiting until the deadline.
        if response.get(..DNS_ID_BYTES) == query.get(..DNS_ID_BYTES) {
            response.truncate(length);
            return Ok(response);
        }
    }
}

fn query_over_tcp(server: SocketAddr, query: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect_timeout(&server, DNS_QUERY_TIMEOUT)?;
    let deadline = Instant::now() + DNS_QUERY_TIMEOUT;
    let length = u16::try_from(query.len()).map_err(invalid_data_error)?;
    stream.write_all(&[&length.to_be_bytes(), query].concat())?;

    let mut length = [0; 2];
    read_exact_before(&stream, &mut length, deadline)?;
    let mut response = vec![0; usize::from(u16::from_be_bytes(length))];
    read_exact_before(&stream, &mut response, deadline)?;
    Ok(response)
}

/// Fills `buffer` from the stream, and fails if that takes beyond `deadline`. A plain socket
/// timeout restarts with each read, so it would not stop a server that sends one byte at a time.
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

/// Returns the targets in an SRV response as `HOST:PORT`, ordered by ascending priority and then
/// descending weight. REFUSED becomes a `PermissionDenied` error.
fn parse_srv_response(response: &[u8]) -> io::Result<Vec<String>> {
    let packet = Packet::parse(response).map_err(invalid_data_error)?;
    match packet.rcode() {
        RCODE::NoError | RCODE::NameError => {}
        RCODE::Refused => return Err(io::ErrorKind::PermissionDenied.into()),
        code => return Err(invalid_data_error(format!("it answers {code:?}"))),
    }

    let mut records = Vec::new();
    for answer in &packet.answers {
        if let RData::SRV(record) = &answer.rdata {
            records.push(record);
        }
    }
    records.sort_by_key(|record| (record.priority, Reverse(record.weight)));
    Ok(records.into_iter().filter_map(format_target).collect())
}

/// Returns a record's target as `HOST:PORT`. Returns `None` for the target `.`, which means that the
/// domain does not offer the service.
fn format_target(record: &SRV<'_>) -> Option<String> {
    let host = record.target.to_string().to_ascii_lowercase();
    let host = host.trim_end_matches('.');
    (!host.is_empty()).then(|| format!("{host}:{}", record.port))
}

#[cfg(test)]
mod tests {
    use super::parse_nameservers;

    #[test]
    fn uses_the_first_three_nameservers_or_else_localhost() {
        let text = "# nameserver 9.9.9.9\nsearch lab\nnameserver 10.0.0.1\nnameserver fd00::1\n\
                    nameserver x\nnameserver 10.0.0.3\nnameserver 10.0.0.4\n";
        let servers = parse_nameservers(text).iter().map(ToString::to_string).collect::<Vec<_>>();
        assert_eq!(servers, ["10.0.0.1", "fd00::1", "10.0.0.3"]);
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
