//! The protocol for what a fabric's hosts cannot do through the store, such as joining or renewing
//! a certificate: length-prefixed JSON over TLS.
//!
//! Anybody who can reach the port can connect. A connection therefore starts with small limits on
//! bytes and time, which are raised once the peer has been authenticated.

use std::io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
use std::io::{self, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

use rustls::{Connection, Stream};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::ca::{self, CaRotationHistory, FabricCa};
use crate::etcd_credentials::EtcdCredentials;
use crate::pki;
use crate::tls::{self, CertificateChain, HostTlsIdentity};
use netpipe_base::{Error, ErrorKind, Result, ResultExt as _, unix_now_secs};
use netpipe_context::records::membership::{FabricFileName, FabricMembership};
use netpipe_registry::fabric::{FabricRecord, NodeRecord, VtepRecord};
use netpipe_registry::record::encode;
use netpipe_registry::trust::HostRemovalRecord;
use netpipe_spec::HexBytes32;
use netpipe_sys::signal::Interrupt;

/// How long to retry a controller that is at its connection limit.
const BUSY_RETRY_TIMEOUT: Duration = Duration::from_secs(15);
/// The shortest interval between those retries.
const MIN_BUSY_RETRY_INTERVAL_MS: u64 = 200;
/// The interval grows by a random number of these steps, from 0 to 255.
const BUSY_RETRY_JITTER_STEP_MS: u64 = 3;

/// The maximum number of bytes read from an unauthenticated peer, including the TLS handshake.
const MAX_UNAUTHENTICATED_BYTES: usize = 16 << 10;
/// How long an unauthenticated peer may use a connection, including the TLS handshake.
const UNAUTHENTICATED_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum message size. It fits the records of about 5,000 containers on one host; a manager
/// needs about ten times as much memory to merge them.
const MAX_MESSAGE_BYTES: usize = 8 << 20;

/// The maximum number of bytes read from an authenticated peer.
const MAX_AUTHENTICATED_BYTES: usize = 2 * MAX_MESSAGE_BYTES;
const AUTHENTICATED_TIMEOUT: Duration = Duration::from_mins(3);

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The first message on a connection, which says what the client wants.
///
/// The serialised names must stay the same, because hosts with other releases use them too.
#[derive(Serialize, Deserialize)]
pub enum ControlRequest {
    /// Starts a join. [`JoinOffer`], [`JoinRequest`], [`JoinResponse`] and [`JoinCommitDecision`]
    /// follow in turn.
    Join(JoinHello),
    /// Requests a new host certificate. The response is a [`CertRenewalResponse`].
    Renew,
    /// Requests the CA's private key. Sent by a new manager.
    AuthorityKey,
    /// Removes the sending host. With `keeps_records`, the host keeps using the external etcd
    /// afterwards.
    Leave { keeps_records: bool },
    /// Pushes the managers' addresses from a manager to a host that seems unreachable.
    Managers(FabricRecord),
    /// Requests the [`FabricRecord`], which holds no secret. Any controller responds.
    #[serde(rename = "Fabric")]
    GetFabricRecord,
    /// Requests what this host knows about the other hosts. Sent by a manager that restores the
    /// fabric.
    Knowledge,
    /// Requests readmission for a host that a restored store lacks, with the host's name and
    /// records.
    #[serde(rename = "Return")]
    Readmit(String, Box<(NodeRecord, VtepRecord)>),
    /// Asks whether the sender was removed or the CA was rotated. `ca` is the digest of the CA that
    /// the sender trusts. Any controller responds, with a [`MembershipCheckReply`].
    #[serde(rename = "Standing")]
    CheckRemovalAndCa { ca: HexBytes32 },
    /// Starts a trial of the record's transport. Sent by a manager; `transport_switch::trial` has
    /// the messages that follow.
    TryTransport(FabricRecord),
    /// Requests a manager's [`EtcdCredentials`]. Sent by a host that cannot log in to the etcd.
    EtcdCredentials,
}

#[derive(Serialize, Deserialize)]
pub enum MembershipCheckReply {
    Unchanged,
    Removed(HostRemovalRecord),
    /// The CA was rotated. Holds the new CA, and a host certificate issued by it. The CA includes
    /// its private key if the recipient is a manager.
    #[serde(rename = "Replaced")]
    CaRotated {
        ca: FabricCa,
        certificate: String,
    },
}

/// Step 1 of a join: the joining host presents its token, and its name.
#[derive(Serialize, Deserialize)]
pub struct JoinHello {
    pub secret: [u8; 16],
    /// The token's expiry, in seconds since the Unix epoch.
    pub expires: u64,
    pub name: String,
    /// The joining host's current time, in seconds since the Unix epoch.
    pub clock: u64,
}

/// Step 2 of a join: the manager describes the fabric, so that the host can check that it fits.
#[derive(Serialize, Deserialize)]
pub struct JoinOffer {
    pub fabric: FabricRecord,
    /// The CA's certificate, in PEM.
    pub ca: String,
    #[serde(default)]
    pub ca_history: CaRotationHistory,
    /// The joining host's address, as the manager sees it.
    #[serde(rename = "seen")]
    pub observed_address: IpAddr,
    /// The addresses and MTUs of some hosts, for measuring the path MTU.
    pub peers: Vec<(IpAddr, u32)>,
}

impl JoinOffer {
    /// Fails unless the CA in this offer is the CA in the manager's TLS certificate `chain`.
    pub fn check_ca(&self, chain: &CertificateChain) -> Result<()> {
        // A chain starts with the manager's own certificate, which its CA follows.
        let issuer = chain.get(1);
        if issuer == Some(&pki::pem_to_der(&self.ca)?) {
            return Ok(());
        }
        Err(Error::failed("the manager has sent a CA that is not its own"))
    }
}

/// Step 3 of a join: the host asks to be admitted.
#[derive(Serialize, Deserialize)]
pub struct JoinRequest {
    pub vtep: VtepRecord,
    /// The keys and values of the host's local store.
    pub records: Vec<(String, String)>,
}

/// Step 4 of a join: the manager has admitted the host.
#[derive(Serialize, Deserialize)]
pub struct JoinResponse {
    pub number: u16,
    pub certificate: String,
    /// The credentials of the external etcd, or `None` if the fabric runs its own store.
    pub etcd: Option<EtcdCredentials>,
}

/// Step 5 of a join: the host reports whether it could switch to the fabric's store.
#[derive(Serialize, Deserialize)]
pub enum JoinCommitDecision {
    Done,
    /// The join failed on the joining host, so the manager must roll it back.
    Undo,
}

#[derive(Serialize, Deserialize)]
pub struct CertRenewalResponse {
    pub certificate: String,
    pub fabric: FabricRecord,
}

/// An error, as it is sent to the peer.
#[derive(Serialize, Deserialize)]
struct ErrorResponse {
    /// The exit code that the error would give `netpipe`, which identifies the kind of error.
    status: i32,
    /// Whether the error is temporary, so that another manager should be tried.
    #[serde(rename = "is_passing")]
    is_temporary: bool,
    text: String,
    hints: Vec<String>,
}

impl From<&Error> for ErrorResponse {
    fn from(error: &Error) -> Self {
        Self {
            status: error.exit_code(),
            is_temporary: error.kind() == ErrorKind::Unreachable,
            text: error.to_string(),
            hints: error.hints().into(),
        }
    }
}

// The exit codes of `netpipe`, by which an error response names its kind.
const STATUS_USAGE: i32 = 2;
const STATUS_CONFLICT: i32 = 3;
const STATUS_NOT_FOUND: i32 = 4;

// The limits on how much of a peer's error is shown.
const MAX_ERROR_TEXT_CHARS: usize = 8192;
const MAX_ERROR_HINTS: usize = 8;

impl From<ErrorResponse> for Error {
    fn from(response: ErrorResponse) -> Self {
        // The text comes from another host and goes to a terminal, so drop control characters and
        // limit its length.
        let sanitize = |text: &str| {
            let printable = text.chars().filter(|c| !c.is_control() || *c == '\n');
            String::from_iter(printable.take(MAX_ERROR_TEXT_CHARS))
        };

        let text = sanitize(&response.text);
        let mut error = match response.status {
            _ if response.is_temporary => Self::unreachable(text),
            STATUS_USAGE => Self::usage(text),
            STATUS_CONFLICT => Self::conflict(text),
            STATUS_NOT_FOUND => Self::not_found(text),
            _ => Self::failed(text),
        };
        for hint in response.hints.iter().take(MAX_ERROR_HINTS) {
            error = error.with_hint(sanitize(hint));
        }
        error
    }
}

/// A TCP stream with a limit on the bytes read, and a deadline.
struct LimitedTcpStream {
    tcp: TcpStream,
    bytes_left: usize,
    deadline: Instant,
}

impl LimitedTcpStream {
    fn time_left(&self) -> io::Result<Duration> {
        let remaining = self.deadline.checked_duration_since(Instant::now());
        remaining.ok_or_else(|| io::ErrorKind::TimedOut.into())
    }
}

impl Read for LimitedTcpStream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.bytes_left == 0 {
            return Err(io::ErrorKind::FileTooLarge.into());
        }

        // The socket's timeout applies to a single read, so set it to what is left until the
        // deadline.
        self.tcp.set_read_timeout(Some(self.time_left()?))?;
        let max_length = buffer.len().min(self.bytes_left);
        let read = self.tcp.read(&mut buffer[..max_length]);
        let length = read.map_err(|error| match error.kind() {
            // Linux reports an expired read timeout as `WouldBlock`.
            io::ErrorKind::WouldBlock => io::ErrorKind::TimedOut.into(),
            _ => error,
        })?;
        self.bytes_left -= length;
        Ok(length)
    }
}

impl Write for LimitedTcpStream {
    fn write(&mut self, buffer: &[u8]) -> io::Result<usize> {
        self.tcp.set_write_timeout(Some(self.time_left()?))?;
        self.tcp.write(buffer)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Lets the client's and the server's TLS stream be used as one trait object.
trait ReadWrite: Read + Write {}

impl<T: Read + Write> ReadWrite for T {}

/// A TLS connection to another controller. It starts with the limits for an unauthenticated peer.
pub struct ControlChannel {
    tls: Connection,
    socket: LimitedTcpStream,
    pub local: IpAddr,
    pub remote: SocketAddr,
}

impl ControlChannel {
    pub fn handshake(tcp: TcpStream, tls: impl Into<Connection>) -> io::Result<Self> {
        tcp.set_nodelay(true)?;
        // `to_canonical` turns an IPv4-mapped IPv6 address, such as `::ffff:10.0.0.1`, into plain
        // IPv4.
        let local = tcp.local_addr()?.ip().to_canonical();
        let remote = tcp.peer_addr()?;
        let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());

        let mut tls = tls.into();
        let mut socket = LimitedTcpStream {
            tcp,
            bytes_left: MAX_UNAUTHENTICATED_BYTES,
            deadline: Instant::now() + UNAUTHENTICATED_TIMEOUT,
        };

        while tls.is_handshaking() {
            tls.complete_io(&mut socket)?;
        }
        Ok(Self { tls, socket, local, remote })
    }

    /// Connects to a controller without authenticating it.
    pub fn connect_unverified(address: SocketAddr, identity: &HostTlsIdentity) -> Result<Self> {
        // Retry at a random interval of up to about a second, so that concurrent callers spread
        // out.
        let [jitter_steps] = pki::random_bytes()?;
        let jitter_ms = BUSY_RETRY_JITTER_STEP_MS * u64::from(jitter_steps);
        let interval = Duration::from_millis(MIN_BUSY_RETRY_INTERVAL_MS + jitter_ms);
        let retry_timer =
            Interrupt::default().new_interruptible_retry_timer(BUSY_RETRY_TIMEOUT, interval);

        loop {
            let tls = identity.new_client_connection()?;
            let opened = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT)
                .and_then(|tcp| Self::handshake(tcp, tls));
            let error = match opened {
                Ok(channel) => return Ok(channel),
                Err(error) => error,
            };

            // The listener closes connections that exceed its limits, so retry those.
            let is_busy = matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe);
            if !is_busy || !retry_timer.sleep_before_retry()? {
                return Err(Error::unreachable(format!(
                    "the fabric's controller does not respond: {error}"
                )));
            }
        }
    }

    pub fn peer_certificate_chain(&self) -> CertificateChain {
        self.tls.peer_certificates().unwrap_or_default().into()
    }

    /// Extends the deadline to allow for a slow response, but keeps the byte limit.
    pub fn extend_deadline(&mut self) {
        self.socket.deadline = Instant::now() + AUTHENTICATED_TIMEOUT;
    }

    pub fn use_authenticated_limits(&mut self) {
        self.socket.bytes_left = MAX_AUTHENTICATED_BYTES;
        self.extend_deadline();
    }

    /// Runs `work` on the decrypted stream. An I/O error becomes an error of the kind
    /// `Unreachable`.
    fn with_tls_stream<T>(
        &mut self,
        work: impl FnOnce(&mut dyn ReadWrite) -> io::Result<T>,
    ) -> Result<T> {
        let result = match &mut self.tls {
            Connection::Client(tls) => work(&mut Stream::new(tls, &mut self.socket)),
            Connection::Server(tls) => work(&mut Stream::new(tls, &mut self.socket)),
        };
        let describe_error =
            |error| format!("the connection to {} is broken: {error}", self.remote);
        result.map_err(|error| Error::unreachable(describe_error(error)))
    }

    /// Sends one message: its length as four big-endian bytes, and then its JSON.
    pub fn send(&mut self, message: &impl Serialize) -> Result<()> {
        let body = encode(message)?;
        if body.len() > MAX_MESSAGE_BYTES {
            let text = format!(
                "the records are too large: a message has at most {} MiB",
                MAX_MESSAGE_BYTES >> 20
            );
            return Err(Error::failed(text).with_hint("remove unused records first: netpipe gc"));
        }

        let frame = [&(body.len() as u32).to_be_bytes(), &body[..]].concat();
        self.with_tls_stream(|stream| stream.write_all(&frame).and_then(|()| stream.flush()))
    }

    /// Reads one message. A message that exceeds the limits is rejected before memory is allocated
    /// for it.
    pub fn receive<T: DeserializeOwned>(&mut self) -> Result<T> {
        // TLS may have buffered part of the message already, and `bytes_left` no longer includes
        // that part. So allow a margin.
        let read_ahead_margin = MAX_UNAUTHENTICATED_BYTES;
        let max_length = MAX_MESSAGE_BYTES.min(self.socket.bytes_left + read_ahead_margin);
        let body = self.with_tls_stream(|stream| {
            let mut length_bytes = [0; 4];
            stream.read_exact(&mut length_bytes)?;
            let length = u32::from_be_bytes(length_bytes) as usize;
            if length > max_length {
                return Err(io::ErrorKind::FileTooLarge.into());
            }
            let mut body = vec![0; length];
            stream.read_exact(&mut body)?;
            Ok(body)
        })?;

        let context = || "a message cannot be read: the other host may have another release".into();
        serde_json::from_slice(&body).or_fail_with(context)
    }

    /// Sends `outcome` to the peer as the response, and returns it.
    pub fn reply<T: Serialize>(&mut self, outcome: Result<T>) -> Result<T> {
        // A response travels as a serialised `Result`, so the peer receives either the value or the
        // error.
        self.send(&outcome.as_ref().map_err(ErrorResponse::from))?;
        outcome
    }

    /// Sends `error` to the peer as the response. Always fails: with `error`, or with the error
    /// that prevented sending it.
    pub fn refuse<T>(&mut self, error: Error) -> Result<T> {
        let response: Result<(), ErrorResponse> = Err(ErrorResponse::from(&error));
        self.send(&response)?;
        Err(error)
    }

    /// Sends `message`, and returns the peer's response. Fails if the peer responds with an error.
    pub fn send_and_receive<T: DeserializeOwned>(&mut self, message: &impl Serialize) -> Result<T> {
        self.send(message)?;
        let response: Result<T, ErrorResponse> = self.receive()?;
        response.map_err(Error::from)
    }
}

/// Reads the host's TLS identity: its key, with its manager certificate if it has one, and
/// otherwise its host certificate.
pub fn read_tls_identity(state_dir: &Path) -> Result<HostTlsIdentity> {
    let certificate = match FabricFileName::ManagerCertificate.read_if_exists(state_dir)? {
        Some(manager) => manager,
        None => FabricFileName::Certificate.read(state_dir)?,
    };
    Ok(HostTlsIdentity {
        chain: [
            vec![pki::pem_to_der(&certificate)?],
            ca::read_current_and_past_ca_chain(state_dir)?,
        ]
        .concat(),
        key: pki::read_private_key_file(FabricFileName::Key, state_dir)?,
    })
}

/// Sends a request to the first manager that responds, and returns the open channel and the
/// response. The request is not sent before the manager is authenticated against the CA with the
/// digest `trusted`.
pub fn call_first_reachable_manager<T: DeserializeOwned>(
    managers: &[SocketAddr],
    identity: &HostTlsIdentity,
    trusted: HexBytes32,
    request: &ControlRequest,
) -> Result<(ControlChannel, T)> {
    let mut unreachable_reasons = Vec::new();
    let mut first_auth_error = None;

    for address in managers {
        let mut channel = match connect_to_manager(*address, identity, trusted) {
            Ok(channel) => channel,
            Err(error) if error.kind() == ErrorKind::Unreachable => {
                unreachable_reasons.push(format!("{address}: {error}"));
                continue;
            }
            // Another host may have taken over this manager's address, so try the others.
            Err(error) => {
                first_auth_error.get_or_insert(error.with_prefix(&address.to_string()));
                continue;
            }
        };

        match channel.send_and_receive(request) {
            Ok(response) => return Ok((channel, response)),
            Err(error) if error.kind() == ErrorKind::Unreachable => {
                unreachable_reasons.push(format!("{address}: {error}"));
            }
            // A manager has answered with a real refusal, which is passed on rather than asking the
            // next one.
            Err(error) => return Err(error),
        }
    }

    // No manager has answered. A failed authentication is reported in preference to the unreachable
    // addresses.
    Err(first_auth_error
        .unwrap_or_else(|| no_manager_responds_error(managers, &unreachable_reasons)))
}

fn connect_to_manager(
    address: SocketAddr,
    identity: &HostTlsIdentity,
    trusted: HexBytes32,
) -> Result<ControlChannel> {
    let mut channel = ControlChannel::connect_unverified(address, identity)?;
    tls::verify_manager_chain(&channel.peer_certificate_chain(), trusted, unix_now_secs())?;
    channel.use_authenticated_limits();
    Ok(channel)
}

fn no_manager_responds_error(managers: &[SocketAddr], failures: &[String]) -> Error {
    let port = managers.first().map_or(0, SocketAddr::port);
    Error::unreachable(format!("no manager of the fabric responds ({})", failures.join("; ")))
        .with_hint(format!(
            "open TCP port {port} on the managers, and check that `netpipe agent` runs there"
        ))
}

/// Sends a request to the first of `managers` that responds, using this host's fabric credentials.
pub fn call_managers_as_host<T: DeserializeOwned>(
    state_dir: &Path,
    managers: &[SocketAddr],
    request: &ControlRequest,
) -> Result<T> {
    let identity = read_tls_identity(state_dir)?;
    let trusted = ca::read_trusted_ca_digest(state_dir)?;
    call_first_reachable_manager(managers, &identity, trusted, request)
        .map(|(_, response)| response)
}

/// Sends a request to the first reachable manager in this host's membership.
pub fn call_known_managers<T: DeserializeOwned>(
    state_dir: &Path,
    membership: &FabricMembership,
    request: &ControlRequest,
) -> Result<T> {
    let control_address = |ip| SocketAddr::new(ip, membership.fabric.control_port);
    let managers: Vec<_> =
        membership.manager_addresses().into_iter().map(control_address).collect();
    call_managers_as_host(state_dir, &managers, request)
}
