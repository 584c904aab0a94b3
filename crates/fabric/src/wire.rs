//! The messages between controllers (length-prefixed JSON), and a connection with limits on size and time.

use std::io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use rustls::{Connection, Stream};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::ca::{self, Ca, History};
use crate::credentials::Credentials;
use crate::pki;
use crate::tls::{self, Chain, Identity};
use netpipe_base::{Context as _, Error, Kind, Result, now};
use netpipe_context::records::membership::{File, Membership};
use netpipe_registry::fabric::{FabricRecord, NodeRecord, VtepRecord};
use netpipe_registry::record::encode;
use netpipe_registry::trust::RemovalRecord;
use netpipe_spec::Hex32;
use netpipe_sys::signal::Interrupt;

/// How long to retry a controller that is at its connection limit.
const RETRY_BUSY: Duration = Duration::from_secs(15);

/// The limits on bytes and time for an unauthenticated peer, including the handshake.
const UNAUTHENTICATED_BYTES: usize = 16 << 10;
const UNAUTHENTICATED_TIME: Duration = Duration::from_secs(5);

/// The longest message, in bytes. It has room for the records of some 5,000 containers of one host, and a manager
/// needs about ten times as much memory to merge them.
const LONGEST: usize = 8 << 20;

/// The limits for an authenticated peer.
const AUTHENTICATED_BYTES: usize = 2 * LONGEST;
const AUTHENTICATED_TIME: Duration = Duration::from_mins(3);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Serialize, Deserialize)]
pub enum Request {
    /// [`JoinOffer`], [`Application`], [`Welcome`] and [`Verdict`] follow in turn.
    Join(Hello),
    /// The answer is a [`Renewal`].
    Renew,
    /// A new manager asks for the CA's key.
    AuthorityKey,
    /// With `keeps_records`, the host keeps using the external etcd after it has left.
    Leave { keeps_records: bool },
    /// A manager sends the managers' addresses to an unreachable host.
    Managers(FabricRecord),
    /// Any controller answers with its [`FabricRecord`], which has no secret.
    Fabric,
    /// A manager that restores the fabric asks what this host knows of the others.
    Knowledge,
    /// A host that the store lacks after a restore gives its name and its records.
    Return(String, Box<(NodeRecord, VtepRecord)>),
    /// A host that trusts the CA with this digest asks for its [`Standing`]. Any controller answers.
    Standing { ca: Hex32 },
}

#[derive(Serialize, Deserialize)]
pub enum Standing {
    Unchanged,
    Removed(RemovalRecord),
    /// The new CA, with its key for a manager, and a certificate from it.
    Replaced {
        ca: Ca,
        certificate: String,
    },
}

#[derive(Serialize, Deserialize)]
pub struct Hello {
    pub secret: [u8; 16],
    pub expires: u64,
    pub name: String,
    /// Seconds since 1970.
    pub clock: u64,
}

#[derive(Serialize, Deserialize)]
pub struct JoinOffer {
    pub fabric: FabricRecord,
    pub ca: String,
    #[serde(default)]
    pub ca_history: History,
    /// The address that the connection came from.
    pub seen: IpAddr,
    /// The addresses and MTUs of some hosts, for measuring the path MTU.
    pub peers: Vec<(IpAddr, u32)>,
    /// Whether the manager can import networks with access lists. Release 0.2.0 would leave them out.
    #[serde(default)]
    pub knows_lists: bool,
}

impl JoinOffer {
    /// Fails unless the offered CA is the one in the manager's chain.
    pub fn check_ca(&self, chain: &Chain) -> Result<()> {
        if chain.get(1) == Some(&pki::der(&self.ca)?) {
            return Ok(());
        }
        Err(Error::failed(
            "the manager has sent another CA than its own",
        ))
    }
}

#[derive(Serialize, Deserialize)]
pub struct Application {
    pub vtep: VtepRecord,
    /// The keys and values of the host's local store.
    pub records: Vec<(String, String)>,
}

#[derive(Serialize, Deserialize)]
pub struct Welcome {
    pub number: u16,
    pub certificate: String,
    pub etcd: Option<Credentials>,
}

#[derive(Serialize, Deserialize)]
pub enum Verdict {
    Done,
    /// The join has failed on the host, and the manager rolls it back.
    Undo,
}

#[derive(Serialize, Deserialize)]
pub struct Renewal {
    pub certificate: String,
    pub fabric: FabricRecord,
}

#[derive(Serialize, Deserialize)]
struct Refusal {
    status: i32,
    /// Whether the error is temporary, so that another manager should be tried.
    is_passing: bool,
    text: String,
    hints: Vec<String>,
}

impl From<&Error> for Refusal {
    fn from(error: &Error) -> Self {
        Self {
            status: error.exit_code(),
            is_passing: error.kind() == Kind::Unreachable,
            text: error.to_string(),
            hints: error.hints().into(),
        }
    }
}

impl From<Refusal> for Error {
    fn from(refusal: Refusal) -> Self {
        let plain = |text: &str| {
            let printable = text.chars().filter(|c| !c.is_control() || *c == '\n');
            String::from_iter(printable.take(8192))
        };
        let error = match refusal.status {
            _ if refusal.is_passing => Self::unreachable,
            2 => Self::usage,
            3 => Self::conflict,
            4 => Self::not_found,
            _ => Self::failed,
        }(plain(&refusal.text));
        let hints = refusal.hints.iter().take(8);
        hints.fold(error, |error, hint| error.hint(plain(hint)))
    }
}

/// A TCP stream with a limit on the bytes read, and a deadline.
struct Bounded {
    tcp: TcpStream,
    left: usize,
    end: Instant,
}

impl Bounded {
    fn time(&self) -> io::Result<Option<Duration>> {
        let left = self.end.checked_duration_since(Instant::now());
        left.map(Some).ok_or_else(|| io::ErrorKind::TimedOut.into())
    }
}

impl Read for Bounded {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.left == 0 {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.tcp.set_read_timeout(self.time()?)?;
        let most = buffer.len().min(self.left);
        let read = self.tcp.read(&mut buffer[..most]);
        let length = read.map_err(|error| match error.kind() {
            io::ErrorKind::WouldBlock => io::ErrorKind::TimedOut.into(),
            _ => error,
        })?;
        self.left -= length;
        Ok(length)
    }
}

impl Write for Bounded {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        self.tcp.set_write_timeout(self.time()?)?;
        self.tcp.write(buffer)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

trait Duplex: Read + Write {}

impl<T: Read + Write> Duplex for T {}

pub struct Channel {
    tls: Connection,
    socket: Bounded,
    pub local: IpAddr,
    pub remote: SocketAddr,
}

impl Channel {
    /// Performs the TLS handshake.
    pub fn new(tcp: TcpStream, tls: impl Into<Connection>) -> io::Result<Self> {
        tcp.set_nodelay(true)?;
        let (local, remote) = (tcp.local_addr()?.ip().to_canonical(), tcp.peer_addr()?);
        let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
        let (left, end) = (UNAUTHENTICATED_BYTES, Instant::now() + UNAUTHENTICATED_TIME);
        let (mut tls, mut socket) = (tls.into(), Bounded { tcp, left, end });
        while tls.is_handshaking() {
            tls.complete_io(&mut socket)?;
        }
        Ok(Self {
            tls,
            socket,
            local,
            remote,
        })
    }

    /// Connects without authenticating the server.
    pub fn open(to: SocketAddr, own: &Identity) -> Result<Self> {
        let [jitter] = pki::random()?;
        let interval = Duration::from_millis(200 + 3 * u64::from(jitter));
        let deadline = Interrupt::default().deadline(RETRY_BUSY, interval);
        loop {
            let tls = own.client()?;
            let opened = TcpStream::connect_timeout(&to, CONNECT_TIMEOUT)
                .and_then(|tcp| Self::new(tcp, tls));
            match opened {
                // The listener closes connections that exceed its limits.
                Err(error)
                    if matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe)
                        && deadline.wait()? => {}
                opened => {
                    return opened.map_err(|error| {
                        Error::unreachable(format!("no controller answers: {error}"))
                    });
                }
            }
        }
    }

    /// The peer's certificate chain.
    pub fn chain(&self) -> Chain {
        self.tls.peer_certificates().unwrap_or_default().into()
    }

    /// Extends the deadline for a slow answer, but keeps the limit on bytes.
    pub fn extend_deadline(&mut self) {
        self.socket.end = Instant::now() + AUTHENTICATED_TIME;
    }

    /// Switches to the limits for an authenticated peer.
    pub fn trust(&mut self) {
        self.socket.left = AUTHENTICATED_BYTES;
        self.extend_deadline();
    }

    fn with<T>(&mut self, work: impl FnOnce(&mut dyn Duplex) -> io::Result<T>) -> Result<T> {
        let done = match &mut self.tls {
            Connection::Client(tls) => work(&mut Stream::new(tls, &mut self.socket)),
            Connection::Server(tls) => work(&mut Stream::new(tls, &mut self.socket)),
        };
        let broken = |error| format!("the connection to {} is broken: {error}", self.remote);
        done.map_err(|error| Error::unreachable(broken(error)))
    }

    pub fn send(&mut self, message: &impl Serialize) -> Result<()> {
        let body = encode(message)?;
        if body.len() > LONGEST {
            let why = format!(
                "the records are too large: a message has at most {} MiB",
                LONGEST >> 20
            );
            return Err(Error::failed(why).hint("remove unused records first: netpipe gc"));
        }
        let frame = [&(body.len() as u32).to_be_bytes(), &body[..]].concat();
        self.with(|stream| stream.write_all(&frame).and_then(|()| stream.flush()))
    }

    pub fn receive<T: DeserializeOwned>(&mut self) -> Result<T> {
        let most = LONGEST.min(self.socket.left + UNAUTHENTICATED_BYTES);
        let body = self.with(|stream| {
            let mut length = [0; 4];
            stream.read_exact(&mut length)?;
            let length = u32::from_be_bytes(length) as usize;
            if length > most {
                return Err(io::ErrorKind::FileTooLarge.into());
            }
            let mut body = vec![0; length];
            stream.read_exact(&mut body).map(|()| body)
        })?;
        let unreadable =
            || "a message cannot be read: the other host may have another release".into();
        serde_json::from_slice(&body).or_failed(unreadable)
    }

    /// Sends a result to the peer, and returns it.
    pub fn reply<T: Serialize>(&mut self, outcome: Result<T>) -> Result<T> {
        self.send(&outcome.as_ref().map_err(Refusal::from))?;
        outcome
    }

    pub fn ask<T: DeserializeOwned>(&mut self, message: &impl Serialize) -> Result<T> {
        self.send(message)?;
        Ok(self.receive::<Result<T, Refusal>>()??)
    }
}

/// The host's key, with its manager certificate if it has one, and otherwise its host certificate.
pub fn identity(state_dir: &Path) -> Result<Identity> {
    let own = match File::ManagerCertificate.find(state_dir)? {
        Some(manager) => manager,
        None => File::Certificate.read(state_dir)?,
    };
    Ok(Identity {
        chain: [vec![pki::der(&own)?], ca::chain(state_dir)?].concat(),
        key: pki::read_key(File::Key, state_dir)?,
    })
}

/// Sends a request to the first manager that responds. Nothing is sent before the manager is authenticated.
pub fn ask_any<T: DeserializeOwned>(
    managers: &[SocketAddr],
    own: &Identity,
    trusted: Hex32,
    request: &Request,
) -> Result<(Channel, T)> {
    let (mut failures, mut refusal) = (Vec::new(), None);
    for to in managers {
        let verified = Channel::open(*to, own).and_then(|channel| {
            tls::require_manager(&channel.chain(), trusted, now()).map(|()| channel)
        });
        let mut channel = match verified {
            Ok(channel) => channel,
            Err(error) if error.kind() == Kind::Unreachable => {
                failures.push(format!("{to}: {error}"));
                continue;
            }
            // Another host may have taken over this manager's address, so try the others.
            Err(error) => {
                refusal.get_or_insert(error.while_doing(&to.to_string()));
                continue;
            }
        };
        channel.trust();
        match channel.ask(request) {
            Err(error) if error.kind() == Kind::Unreachable => {
                failures.push(format!("{to}: {error}"));
            }
            answer => return answer.map(|answer| (channel, answer)),
        }
    }
    let port = managers.first().map_or(0, SocketAddr::port);
    Err(refusal.unwrap_or_else(|| {
        Error::unreachable(format!(
            "no manager of the fabric answers ({})",
            failures.join("; ")
        ))
        .hint(format!(
            "open TCP port {port} on the managers, and check that `netpipe agent` runs there"
        ))
    }))
}

/// Like [`ask_any`], with the credentials of a host of the fabric.
pub fn ask_as_host<T: DeserializeOwned>(
    state_dir: &Path,
    managers: &[SocketAddr],
    request: &Request,
) -> Result<T> {
    let (own, trusted) = (identity(state_dir)?, ca::trusted(state_dir)?);
    ask_any(managers, &own, trusted, request).map(|(_, answer)| answer)
}

/// Asks the managers that this host knows.
pub fn ask_managers<T: DeserializeOwned>(
    state_dir: &Path,
    own: &Membership,
    request: &Request,
) -> Result<T> {
    let at = |ip| SocketAddr::new(ip, own.fabric.control_port);
    let managers: Vec<_> = own.managers().into_iter().map(at).collect();
    ask_as_host(state_dir, &managers, request)
}
