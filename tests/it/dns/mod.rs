//! netpipe's DNS server between containers and the host's servers.

mod answers;
mod containers;
mod exit;
mod forward;
mod hosts;
mod libcs;
mod limits;
mod lists;
mod network_servers;
mod port_53;
pub mod process;
mod tenants;

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use crate::checkout;
use crate::dhcp::server::LoggingProcess;
use crate::support::{Container, Host, Namespaces, TestCommand};

const AGENT: &str = "10.0.0.1:53";

const PATIENCE: Option<Duration> = Some(Duration::from_secs(40));

/// With these options, the agent neither retries nor gives up while a test prepares the response.
const PATIENT: &str = "options timeout:30 attempts:1";

const NOERROR: u8 = 0;
const FORMERR: u8 = 1;
const SERVFAIL: u8 = 2;
const NXDOMAIN: u8 = 3;
const NOTIMP: u8 = 4;
const REFUSED: u8 = 5;

/// A host whose agent answers `web` (10.0.0.5) and `db` (10.0.0.6), and may open 1,024 files.
struct Scene {
    agent: LoggingProcess,
    web: Container,
    db: Container,
    host: Host,
}

impl Scene {
    fn new(resolv_conf: &str) -> Self {
        let host = Host::new();
        host.netpipe("bridge add br0 --address 10.0.0.1/24").status(0);
        let [web, db] = [("web", 5), ("db", 6)].map(|(name, last)| {
            let container = host.add_container(name);
            host.netpipe(format!("attach netns:{name} br0 10.0.0.{last}/24")).status(0);
            container
        });
        let file = host.directory().join("resolv.conf");
        std::fs::write(&file, resolv_conf).unwrap();
        host.sh(&format!("mount --bind {} /etc/resolv.conf", file.display()));
        let line = format!(
            "ulimit -n 1024 && exec {} agent --metrics 127.0.0.1:9273 --docker-plugin {}/plugin",
            checkout::netpipe_binary(),
            host.directory().display()
        );
        let call = host.command_as("sh", ["-c", &line]);
        let agent = LoggingProcess::start(call.env("NETPIPE_LOG", "netpipe=info"));
        agent.wait_for_line("DNS is answered");
        Self { agent, web, db, host }
    }

    fn set_resolv_conf(&self, text: &str) {
        std::fs::write(self.host.directory().join("resolv.conf"), text).unwrap();
    }

    /// An upstream DNS server on the host, whose responses the test sends.
    fn server(&self, address: &str) -> Server {
        let socket = self.host.namespaces().run(|| UdpSocket::bind((address, 53)));
        let socket = socket.unwrap();
        socket.set_read_timeout(PATIENCE).unwrap();
        Server(socket)
    }

    fn listener(&self, address: &str) -> TcpListener {
        let listener = self.host.namespaces().run(|| TcpListener::bind((address, 53)));
        listener.unwrap()
    }
}

/// A dnsmasq on the host that knows only what its options say, and refuses the rest.
pub fn start_dnsmasq(host: &Host, options: &str) -> LoggingProcess {
    start_dnsmasq_in(host.namespaces(), options)
}

pub fn start_dnsmasq_in(place: &Namespaces, options: &str) -> LoggingProcess {
    let line = format!(
        "--keep-in-foreground --conf-file=/dev/null --no-resolv --no-hosts --log-facility=- \
         --pid-file= --user=root --bind-interfaces {options}"
    );
    let server = LoggingProcess::start(TestCommand::new(place, "dnsmasq", line));
    server.wait_for_line("started");
    server
}

struct Server(UdpSocket);

impl Server {
    #[track_caller]
    fn asked(&self) -> (Vec<u8>, SocketAddr) {
        let mut query = [0; 4096];
        let (length, from) = self.0.recv_from(&mut query).unwrap();
        (query[..length].to_vec(), from)
    }

    fn say(&self, to: SocketAddr, message: &[u8]) {
        self.0.send_to(message, to).unwrap();
    }

    #[track_caller]
    fn answer(&self, code: u8, addresses: u8) {
        let (query, from) = self.asked();
        self.say(from, &response(&query, code, addresses));
    }
}

/// A query for addresses, without EDNS.
pub fn build_a_query(id: u16, name: &str) -> Vec<u8> {
    let mut bytes = [id, 0x100, 1, 0, 0, 0].map(u16::to_be_bytes).concat();
    for label in name.split('.') {
        bytes.push(u8::try_from(label.len()).unwrap());
        bytes.extend(label.as_bytes());
    }
    bytes.extend([0, 0, 1, 0, 1]);
    bytes
}

fn response(query: &[u8], code: u8, addresses: u8) -> Vec<u8> {
    let mut bytes = query.to_vec();
    (bytes[2], bytes[3], bytes[7]) = (0x81, 0x80 | code, addresses);
    for last in 0..addresses {
        bytes.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 5, 0, 4, 192, 0, 2, last]);
    }
    bytes
}

/// The response's ID, response code and number of answers.
fn gist(response: &[u8]) -> (u16, u8, u8) {
    let id = u16::from_be_bytes([response[0], response[1]]);
    (id, response[3] & 15, response[7])
}

/// A container's socket to the agent.
struct Client(UdpSocket);

impl Client {
    fn new(container: &Container) -> Self {
        let socket = container.namespaces().run(|| UdpSocket::bind("0.0.0.0:0"));
        let socket = socket.unwrap();
        socket.connect(AGENT).unwrap();
        socket.set_read_timeout(PATIENCE).unwrap();
        Self(socket)
    }

    fn ask(&self, id: u16, name: &str) {
        self.0.send(&build_a_query(id, name)).unwrap();
    }

    #[track_caller]
    fn told(&self) -> Vec<u8> {
        let mut response = [0; 4096];
        let length = self.0.recv(&mut response).unwrap();
        response[..length].to_vec()
    }
}

fn connect(container: &Container) -> TcpStream {
    let stream = container.namespaces().run(|| TcpStream::connect(AGENT)).unwrap();
    stream.set_read_timeout(PATIENCE).unwrap();
    stream
}

fn send(stream: &mut TcpStream, message: &[u8]) {
    let length = u16::try_from(message.len()).unwrap().to_be_bytes();
    stream.write_all(&[&length, message].concat()).unwrap();
}

#[track_caller]
fn receive(stream: &mut TcpStream) -> Vec<u8> {
    let mut length = [0; 2];
    stream.read_exact(&mut length).unwrap();
    let mut message = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut message).unwrap();
    message
}
