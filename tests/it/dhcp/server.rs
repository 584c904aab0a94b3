//! DHCP servers for tests: real ones, and a scripted one that can send any reply.

use std::cell::RefCell;
use std::io::{BufRead, BufReader, Read};
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;

use crate::support::{ChildGuard, Container, Host, RunOutput, TestCommand};

const PATIENCE: Duration = Duration::from_secs(40);

/// A process whose output is read line by line. It is killed on drop.
pub struct LoggingProcess {
    process: ChildGuard,
    lines: Receiver<String>,
    seen: RefCell<Vec<String>>,
}

impl LoggingProcess {
    pub fn start(call: TestCommand<'_>) -> Self {
        let mut child = call.spawn_piped();
        let (say, lines) = channel();
        read(child.stdout.take().unwrap(), say.clone());
        read(child.stderr.take().unwrap(), say);
        Self { process: ChildGuard(child), lines, seen: RefCell::default() }
    }

    /// Waits for a line that contains `piece`, among those that no earlier call has consumed.
    #[track_caller]
    pub fn wait_for_line(&self, piece: &str) -> String {
        let end = Instant::now() + PATIENCE;
        loop {
            let left = end.saturating_duration_since(Instant::now());
            match self.lines.recv_timeout(left) {
                Ok(line) => {
                    self.seen.borrow_mut().push(line.clone());
                    if line.contains(piece) {
                        return line;
                    }
                }
                Err(_) => panic!("no line with `{piece}`: {:#?}", self.seen.borrow()),
            }
        }
    }

    /// Waits for a line with `last`, and asserts that no line up to it contains `piece`.
    #[track_caller]
    pub fn assert_no_line_before(&self, piece: &str, last: &str) {
        self.wait_for_line(last);
        let seen = self.seen.borrow();
        assert_eq!(seen.iter().find(|line| line.contains(piece)), None);
    }

    pub fn pid(&self) -> u32 {
        self.process.0.id()
    }

    pub fn send_signal(&self, signal: Signal) {
        self.process.send_signal(signal);
    }

    /// Waits until the process has exited, with any status.
    pub fn wait_for_exit(&mut self) {
        self.process.0.wait().unwrap();
    }

    pub fn kill(&mut self) {
        let _ = self.process.0.kill();
        let _ = self.process.0.wait();
    }

    /// Waits until the process has exited, and asserts its status.
    #[track_caller]
    pub fn assert_exits_with(mut self, status: i32) {
        let ended = self.process.0.wait().unwrap();
        let rest: Vec<_> = self.lines.iter().collect();
        let seen = self.seen.borrow();
        assert_eq!(ended.code(), Some(status), "{seen:#?} {rest:#?}");
    }
}

impl Drop for LoggingProcess {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("a process also wrote: {:#?}", Vec::from_iter(self.lines.try_iter()));
        }
    }
}

fn read(from: impl Read + Send + 'static, say: Sender<String>) {
    thread::spawn(move || {
        for line in BufReader::new(from).lines().map_while(Result::ok) {
            let _ = say.send(line);
        }
    });
}

/// A host with the bridge `br0`, a container `blue`, and a container `srv` on the bridge with
/// the addresses 10.9.0.1 and fd09::1.
pub struct DhcpLan {
    pub host: Host,
    pub blue: Container,
    pub srv: Container,
}

impl DhcpLan {
    pub fn new() -> Self {
        let host = Host::new();
        let (blue, srv) = create_bridge_and_containers(&host);
        Self { host, blue, srv }
    }

    pub fn start_dnsmasq(&self, args: &str) -> LoggingProcess {
        start_dnsmasq(&self.host, &self.srv, args)
    }

    /// A busybox udhcpd with these lines of configuration beside the usual ones.
    pub fn start_udhcpd(&self, range: (u8, u8), lines: &str) -> LoggingProcess {
        let directory = self.host.directory();
        let path = |name: &str| directory.join(name).display().to_string();
        let leases = path("udhcpd.leases");
        if !std::path::Path::new(&leases).exists() {
            std::fs::write(&leases, "").unwrap();
        }
        let config = format!(
            "start 10.9.0.{}\nend 10.9.0.{}\ninterface eth0\nmin_lease 4\n\
             lease_file {leases}\npidfile {}\nopt subnet 255.255.255.0\n\
             opt router 10.9.0.1\n{lines}\n",
            range.0,
            range.1,
            path("udhcpd.pid")
        );
        std::fs::write(path("udhcpd.conf"), config).unwrap();
        let file = path("udhcpd.conf");
        // `-a 0` skips the ARP probe, which takes two seconds.
        let words = ["udhcpd", "-f", "-a", "0", file.as_str()];
        let server =
            LoggingProcess::start(TestCommand::new(self.srv.namespaces(), "busybox", words));
        server.wait_for_line("started");
        server
    }

    pub fn netpipe(&self, args: &str) -> RunOutput {
        self.host.netpipe(args)
    }

    /// Starts netpipe in the background.
    pub fn spawn_netpipe(&self, args: &str) -> LoggingProcess {
        LoggingProcess::start(self.host.command(args))
    }

    pub fn leases(&self) -> serde_json::Value {
        self.netpipe("dhcp list --json").status(0).json()
    }
}

pub fn create_bridge_and_containers(host: &Host) -> (Container, Container) {
    let (blue, srv) = (host.add_container("blue"), host.add_container("srv"));
    host.sh("ip link add br0 address 02:00:00:00:00:99 type bridge && \
         echo 0 > /proc/sys/net/ipv6/conf/br0/accept_ra && ip link set br0 up && \
         ip link add s0 type veth peer name eth0 netns srv && ip link set s0 master br0 up");
    srv.sh("ip link set lo up && ip link set eth0 up && ip address add 10.9.0.1/24 dev eth0 && \
         ip -6 address add fd09::1/64 dev eth0 nodad && ip route add 255.255.255.255 dev eth0");
    (blue, srv)
}

/// A dnsmasq that serves no DNS, and forgets its leases with the test.
pub fn start_dnsmasq(host: &Host, srv: &Container, args: &str) -> LoggingProcess {
    let path = |name: &str| host.directory().join(name).display().to_string();
    let words = format!(
        "-d -C /dev/null -p 0 -i eth0 -u root --no-ping --dhcp-authoritative \
         --dhcp-leasefile={} --pid-file={} {args}",
        path("dnsmasq.leases"),
        path("dnsmasq.pid")
    );
    let server = LoggingProcess::start(TestCommand::new(srv.namespaces(), "dnsmasq", &words));
    server.wait_for_line("started, version");
    server
}

#[derive(Debug, Clone)]
pub struct DhcpClientMessage {
    pub kind: u8,
    pub ciaddr: Ipv4Addr,
    pub options: Vec<(u8, Vec<u8>)>,
    head: Vec<u8>,
}

pub const DISCOVER: u8 = 1;
pub const OFFER: u8 = 2;
pub const REQUEST: u8 = 3;
pub const DECLINE: u8 = 4;
pub const ACK: u8 = 5;
pub const NAK: u8 = 6;
pub const RELEASE: u8 = 7;

impl DhcpClientMessage {
    fn parse(bytes: &[u8]) -> Option<Self> {
        let mut options = Vec::new();
        let mut rest = bytes.get(240..)?;
        while let [code, tail @ ..] = rest {
            if *code == 255 {
                break;
            }
            if *code == 0 {
                rest = tail;
                continue;
            }
            let length = usize::from(*tail.first()?);
            options.push((*code, tail.get(1..=length)?.to_vec()));
            rest = &tail[1 + length..];
        }
        let kind = options.iter().find(|(code, _)| *code == 53)?.1[0];
        let ciaddr: [u8; 4] = bytes[12..16].try_into().unwrap();
        Some(Self { kind, ciaddr: ciaddr.into(), options, head: bytes[..240].to_vec() })
    }

    pub fn option(&self, code: u8) -> Option<&[u8]> {
        let mut all = self.options.iter();
        all.find(|(one, _)| *one == code).map(|(_, value)| &value[..])
    }

    /// Builds a reply of type `kind`, with `options` appended verbatim after the type option.
    pub fn build_reply(&self, kind: u8, yiaddr: Ipv4Addr, options: &[u8]) -> Vec<u8> {
        let mut bytes = self.head.clone();
        bytes[0] = 2;
        bytes[12..16].fill(0);
        bytes[16..20].copy_from_slice(&yiaddr.octets());
        bytes.extend([53, 1, kind]);
        bytes.extend(options);
        bytes.push(255);
        bytes
    }
}

pub fn encode_option(code: u8, value: &[u8]) -> Vec<u8> {
    let mut bytes = vec![code, value.len() as u8];
    bytes.extend(value);
    bytes
}

/// The options of a valid lease that lasts `seconds`.
pub fn valid_lease_options(seconds: u32) -> Vec<u8> {
    [
        encode_option(54, &[10, 9, 0, 1]),
        encode_option(51, &seconds.to_be_bytes()),
        encode_option(1, &[255, 255, 255, 0]),
    ]
    .concat()
}

type Answer = dyn FnMut(&DhcpClientMessage) -> Vec<Vec<u8>> + Send;

/// A DHCP server whose replies are raw bytes from a closure. It records the messages that it receives.
pub struct ScriptedDhcpServer {
    answer: Arc<Mutex<Box<Answer>>>,
    asked: Receiver<DhcpClientMessage>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl ScriptedDhcpServer {
    pub fn start(
        srv: &Container,
        answer: impl FnMut(&DhcpClientMessage) -> Vec<Vec<u8>> + Send + 'static,
    ) -> Self {
        let socket = srv.namespaces().run(|| {
            let socket = UdpSocket::bind("0.0.0.0:67").unwrap();
            socket.set_broadcast(true).unwrap();
            socket
        });
        // The timeout only lets the thread notice the end of the test.
        let often = Duration::from_millis(50);
        socket.set_read_timeout(Some(often)).unwrap();
        let answer: Arc<Mutex<Box<Answer>>> = Arc::new(Mutex::new(Box::new(answer)));
        let stop = Arc::new(AtomicBool::new(false));
        let (note, asked) = channel();
        let (answers, stopped) = (answer.clone(), stop.clone());
        let thread = thread::spawn(move || {
            let mut bytes = [0; 2048];
            while !stopped.load(Ordering::SeqCst) {
                let Ok((length, from)) = socket.recv_from(&mut bytes) else {
                    continue;
                };
                let Some(asked) = DhcpClientMessage::parse(&bytes[..length]) else {
                    continue;
                };
                let replies = answers.lock().unwrap()(&asked);
                for reply in replies {
                    // A client that has its address gets a unicast reply (RFC 2131 section 4.1).
                    let bound = !asked.ciaddr.is_unspecified() && reply.get(242) != Some(&NAK);
                    let to = if bound { from } else { "255.255.255.255:68".parse().unwrap() };
                    let _ = socket.send_to(&reply, to);
                }
                let _ = note.send(asked);
            }
        });
        Self { answer, asked, stop, thread: Some(thread) }
    }

    pub fn set_responder(
        &self,
        answer: impl FnMut(&DhcpClientMessage) -> Vec<Vec<u8>> + Send + 'static,
    ) {
        *self.answer.lock().unwrap() = Box::new(answer);
    }

    /// Waits for a client message of type `kind`.
    #[track_caller]
    pub fn wait_for_message(&self, kind: u8) -> DhcpClientMessage {
        loop {
            let asked = self.asked.recv_timeout(PATIENCE).expect("nothing asked");
            if asked.kind == kind {
                return asked;
            }
        }
    }
}

impl Drop for ScriptedDhcpServer {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Gives every client that address with these options.
pub fn fixed_lease_responder(
    ip: [u8; 4],
    options: Vec<u8>,
) -> impl FnMut(&DhcpClientMessage) -> Vec<Vec<u8>> + Send {
    move |asked| match asked.kind {
        DISCOVER => vec![asked.build_reply(OFFER, ip.into(), &options)],
        REQUEST => vec![asked.build_reply(ACK, ip.into(), &options)],
        _ => Vec::new(),
    }
}

/// The whole stderr of an attach if no agent runs.
pub const NO_RENEWAL_WARNING: &str = "warning: the lease will not be renewed, because no agent is running: \
    `netpipe setup` starts it; `netpipe dhcp hold TARGET` renews a lease without it\n";
