//! Receives DNS queries over UDP and TCP, and sends the responses.
//!
//! Each query is answered in a task of its own, so a slow upstream server holds up no other. Any
//! container may flood the server, so clients take turns in the datagram backlog, and each query
//! and connection holds a permit from a per-client quota, whose eviction cancels the work.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use ipnetwork::IpNetwork;
use nix::libc::linger;
use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::{JoinSet, yield_now};
use tokio::time::timeout;

use super::DnsServer;
use super::limits::FairDatagramQueue;
use super::sockets::DnsListenerSockets;
use super::upstream_query::{read_tcp_message, write_tcp_message};
use crate::{ClientQuotaKey, DnsQueryOrigin, MAX_EDNS_UDP_BYTES};
use netpipe_spec::TenantName;
use netpipe_sys::fd_store::StoredFdGuard;

/// The delay after a failed `accept`, which usually means that file descriptors have run out.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The time within which a TCP client must send its next query, and must read a response (RFC 7766
/// section 6.2.3).
const TCP_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of pending queries on one TCP connection. Further queries are read only as
/// pending ones are answered.
const MAX_PIPELINED_QUERIES: usize = 128;

/// The maximum number of datagrams that are read before other tasks get a turn.
const MAX_DATAGRAMS_PER_READ: usize = 1024;

/// The size of the UDP socket's receive buffer. The kernel's default holds only about 250 queries.
const UDP_RECEIVE_BUFFER_BYTES: usize = 4 << 20;

/// The size of a TCP connection's send buffer, which limits the responses that a client can leave
/// unread.
const TCP_SEND_BUFFER_BYTES: usize = 32 << 10;

const RESET_ON_CLOSE: linger = linger { l_onoff: 1, l_linger: 0 };

const ORDERLY_CLOSE: linger = linger { l_onoff: 0, l_linger: 0 };

pub(super) struct DnsListenerLocation {
    pub(super) netns: ListenerNetns,
    pub(super) address: IpNetwork,
}

pub(super) enum ListenerNetns {
    Host,
    Router(TenantName),
    /// A container's namespace, identified by its cookie.
    Container(u64),
}

impl DnsListenerLocation {
    pub(super) fn tenant(&self) -> Option<&TenantName> {
        match &self.netns {
            ListenerNetns::Router(tenant) => Some(tenant),
            _ => None,
        }
    }
}

/// Keeps a listener running until this handle is dropped.
///
/// Dropping the handle also ends the listener's pending queries and connections, because each of
/// their sockets would keep a deleted router alive.
pub(super) struct ListenerHandle {
    /// Keeps the two sockets in systemd's file descriptor store, from which the next server
    /// inherits them.
    _stored_fds: [StoredFdGuard; 2],
    pub(super) tasks: JoinSet<()>,
}

/// A query that has arrived by UDP, and waits for its client's turn.
struct UdpQuery {
    from: SocketAddr,
    question: Vec<u8>,
}

#[derive(Clone)]
struct TcpClient {
    addresses: DnsQueryOrigin,
    quota_key: ClientQuotaKey,
    listener: Arc<DnsListenerLocation>,
}

impl DnsServer {
    pub(super) fn spawn_listener(
        self: &Arc<Self>,
        sockets: DnsListenerSockets,
        listener: DnsListenerLocation,
    ) -> io::Result<ListenerHandle> {
        let (udp_socket, tcp_socket, stored_fds) = sockets.into_tokio_sockets()?;
        let server = Arc::clone(self);
        let listener = Arc::new(listener);

        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            tokio::join!(
                server.serve_udp(Arc::new(udp_socket), &listener),
                server.serve_tcp(tcp_socket, &listener)
            );
        });
        Ok(ListenerHandle { _stored_fds: stored_fds, tasks })
    }

    async fn serve_udp(
        self: &Arc<Self>,
        socket: Arc<UdpSocket>,
        listener: &Arc<DnsListenerLocation>,
    ) {
        enlarge_receive_buffer(&socket);

        let mut backlog = FairDatagramQueue::<UdpQuery>::new();
        let mut tasks = JoinSet::<()>::new();
        loop {
            if backlog.is_empty() {
                let readable = await_while_reaping_tasks(&mut tasks, socket.readable()).await;
                if readable.is_err() {
                    break;
                }
            }
            // Remove the finished tasks from the set, which would otherwise keep growing under
            // load.
            while tasks.try_join_next().is_some() {}

            if self
                .read_udp_queries_unless_shutting_down(&socket, listener, &mut backlog)
                .is_break()
            {
                break;
            }
            // Start a batch of answers, and let them run before more datagrams are read.
            for (quota_key, query) in backlog.pop_datagram_batch_from_each_client() {
                self.spawn_udp_answer(&mut tasks, &socket, listener, quota_key, query);
            }
            yield_now().await;
        }
        // Let the queries that have been read finish. Dropping the set would abort them.
        tasks.detach_all();
    }

    /// Reads more queries into `backlog`, unless the server is shutting down. Returns `Break` once
    /// the server is shutting down and the backlog is empty.
    fn read_udp_queries_unless_shutting_down(
        &self,
        socket: &UdpSocket,
        listener: &DnsListenerLocation,
        backlog: &mut FairDatagramQueue<UdpQuery>,
    ) -> ControlFlow<()> {
        let is_shutting_down = self.is_shutting_down.borrow();
        if !*is_shutting_down {
            self.read_datagrams(socket, listener, backlog);
        } else if backlog.is_empty() {
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    }

    fn read_datagrams(
        &self,
        socket: &UdpSocket,
        listener: &DnsListenerLocation,
        backlog: &mut FairDatagramQueue<UdpQuery>,
    ) {
        let mut buffer = [0; MAX_EDNS_UDP_BYTES];
        for _ in 0..MAX_DATAGRAMS_PER_READ {
            let (length, from) = match socket.try_recv_from(&mut buffer) {
                Ok(received) => received,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                // Ignore other errors: they report ICMP errors for earlier responses whose clients
                // had stopped waiting.
                Err(_) => continue,
            };
            if let Some(quota_key) = self.quota_key_if_client_allowed(listener, from.ip()) {
                backlog.push(quota_key, || UdpQuery { from, question: buffer[..length].to_vec() });
            }
        }
    }

    fn spawn_udp_answer(
        self: &Arc<Self>,
        tasks: &mut JoinSet<()>,
        socket: &Arc<UdpSocket>,
        listener: &Arc<DnsListenerLocation>,
        quota_key: ClientQuotaKey,
        query: UdpQuery,
    ) {
        let UdpQuery { from, question: query_bytes } = query;
        let server = Arc::clone(self);
        let socket = Arc::clone(socket);
        let listener = Arc::clone(listener);
        let addresses =
            DnsQueryOrigin { address: from.ip(), server: listener.address, by_tcp: false };

        let shutdown_guard = self.new_shutdown_guard();
        tasks.spawn(async move {
            let _shutdown_guard = shutdown_guard;
            let permit = server.query_quota.acquire(quota_key).await;
            let answer_and_send = async {
                let answer = server.answer_query(&query_bytes, addresses, &listener).await?;
                socket.send_to(&answer, from).await.ok()
            };
            permit.run_until_evicted(answer_and_send).await;
        });
    }

    async fn serve_tcp(self: &Arc<Self>, socket: TcpListener, listener: &Arc<DnsListenerLocation>) {
        let mut tasks = JoinSet::<()>::new();
        while !*self.is_shutting_down.borrow() {
            let accepted = await_while_reaping_tasks(&mut tasks, socket.accept()).await;
            let (stream, from) = match accepted {
                Ok(connection) => connection,
                // The client has given up before the connection was accepted, which needs no pause.
                Err(error) if error.kind() == ErrorKind::ConnectionAborted => continue,
                Err(_) => {
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };

            // Dropping the stream closes the connection of a client that is not allowed.
            let Some(quota_key) = self.quota_key_if_client_allowed(listener, from.ip()) else {
                continue;
            };
            let addresses =
                DnsQueryOrigin { address: from.ip(), server: listener.address, by_tcp: true };

            let shutdown_guard = self.new_shutdown_guard();
            let permit = self.connection_quota.acquire(quota_key).await;
            let client = TcpClient { addresses, quota_key, listener: Arc::clone(listener) };
            let serve_connection =
                permit.run_until_evicted(Arc::clone(self).serve_tcp_connection(stream, client));
            tasks.spawn(async move {
                serve_connection.await;
                drop(shutdown_guard);
            });
        }
        // Let the open connections finish. Dropping the set would abort them.
        tasks.detach_all();
    }

    /// Answers the queries on a TCP connection, each as soon as its response is ready (RFC 7766
    /// section 6.2.1.1).
    async fn serve_tcp_connection(
        self: Arc<Self>,
        mut stream: TcpStream,
        client: TcpClient,
    ) -> io::Result<()> {
        // Make the connection reset if the process is killed: glibc repeats its query after a
        // reset, but not after an orderly close.
        setsockopt(&stream, sockopt::Linger, &RESET_ON_CLOSE)?;
        stream.set_nodelay(true)?;
        setsockopt(&stream, sockopt::SndBuf, &TCP_SEND_BUFFER_BYTES)?;

        // Queue only one response for writing. Further responses keep counting against the client's
        // query quota while they wait, which bounds the memory use.
        let (response_sender, mut response_receiver) = mpsc::channel::<Vec<u8>>(1);
        let (reader, mut writer) = stream.split();
        let read_queries = async move {
            self.read_tcp_queries(reader, client, response_sender).await;
            io::Result::Ok(())
        };
        let write_responses = write_tcp_responses(&mut writer, &mut response_receiver);
        tokio::try_join!(read_queries, write_responses)?;

        // Everything has been answered, so turn the reset off again for a normal close.
        Ok(setsockopt(&stream, sockopt::Linger, &ORDERLY_CLOSE)?)
    }

    /// Reads queries until the client closes its half, idles or fails, and answers each query in
    /// its own task. The `responses` channel closes after the last response, which ends the
    /// connection.
    async fn read_tcp_queries(
        self: Arc<Self>,
        mut reader: ReadHalf<'_>,
        client: TcpClient,
        responses: mpsc::Sender<Vec<u8>>,
    ) {
        let pipeline_slots = Arc::new(Semaphore::new(MAX_PIPELINED_QUERIES));
        while let Ok(slot) = Arc::clone(&pipeline_slots).acquire_owned().await {
            let Ok(query_bytes) = read_next_tcp_query(&mut reader).await else {
                break;
            };

            let server = Arc::clone(&self);
            let client = client.clone();
            let responses = responses.clone();
            tokio::spawn(async move {
                server.answer_tcp_query(&query_bytes, &client, &responses).await;
                drop(slot);
            });
            yield_now().await;
        }
    }

    async fn answer_tcp_query(
        &self,
        query_bytes: &[u8],
        client: &TcpClient,
        responses: &mpsc::Sender<Vec<u8>>,
    ) {
        let permit = self.query_quota.acquire(client.quota_key).await;
        let answer_and_queue = async {
            let answer = self.answer_query(query_bytes, client.addresses, &client.listener).await?;
            responses.send(answer).await.ok()
        };
        permit.run_until_evicted(answer_and_queue).await;
    }

    /// Returns the key under which the client's queries count against its quota, or `None` if the
    /// client is outside the listener's subnet and the subnets of the tenant's networks.
    ///
    /// Such a client gets no response, so that the server cannot be used to reflect traffic at
    /// other hosts.
    fn quota_key_if_client_allowed(
        &self,
        listener: &DnsListenerLocation,
        client: IpAddr,
    ) -> Option<ClientQuotaKey> {
        // A listener inside a container can be reached only from that container, so the address
        // needs no check.
        if let ListenerNetns::Container(cookie) = listener.netns {
            return Some(ClientQuotaKey::Container(cookie));
        }

        let state = self.names.read_lock();
        let names = state.names_for_tenant(listener.tenant())?;
        let is_local =
            listener.address.contains(client) || names.network_containing(client).is_some();
        is_local.then(|| names.quota_key_for_client_address(client))
    }

    /// Returns a guard that delays a shutdown until it is dropped: a shutdown waits, up to a grace
    /// period, for `is_shutting_down` to have no receivers.
    fn new_shutdown_guard(&self) -> watch::Receiver<bool> {
        self.is_shutting_down.subscribe()
    }
}

/// Enlarges the receive buffer, beyond the system's limit if this process has the privilege.
fn enlarge_receive_buffer(socket: &UdpSocket) {
    if setsockopt(socket, sockopt::RcvBufForce, &UDP_RECEIVE_BUFFER_BYTES).is_err() {
        let _ = setsockopt(socket, sockopt::RcvBuf, &UDP_RECEIVE_BUFFER_BYTES);
    }
}

async fn read_next_tcp_query(reader: &mut ReadHalf<'_>) -> io::Result<Vec<u8>> {
    let read_query = read_tcp_message(reader, MAX_EDNS_UDP_BYTES);
    timeout(TCP_IDLE_TIMEOUT, read_query).await?
}

async fn write_tcp_responses(
    writer: &mut WriteHalf<'_>,
    responses: &mut mpsc::Receiver<Vec<u8>>,
) -> io::Result<()> {
    while let Some(response) = responses.recv().await {
        timeout(TCP_IDLE_TIMEOUT, write_tcp_message(writer, &response)).await??;
    }
    Ok(())
}

/// Waits for `next`, and meanwhile removes the `tasks` that finish from their set, so that their
/// memory is freed.
async fn await_while_reaping_tasks<T: 'static, N: Future>(
    tasks: &mut JoinSet<T>,
    next: N,
) -> N::Output {
    let mut next = std::pin::pin!(next);
    loop {
        tokio::select! {
            biased;
            Some(_) = tasks.join_next() => {}
            output = &mut next => return output,
        }
    }
}
