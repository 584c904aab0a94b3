//! Receives queries on a UDP socket and a TCP listener, and sends the responses.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ipnetwork::IpNetwork;
use nix::sys::socket::{setsockopt, sockopt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::{JoinSet, yield_now};
use tokio::time::timeout;

use super::DnsServer;
use super::limits::FairDatagramQueue;
use super::sockets::UdpAndTcpSockets;
use super::upstream_query::{read_tcp_message, write_tcp_message};
use crate::{ClientQuotaKey, MAX_EDNS_UDP_BYTES, QueryAddressesAndTransport};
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

/// The network namespace and the address in which a socket listens.
pub(super) struct ListenerNetnsAndAddress {
    pub(super) netns: ListenerNetns,
    pub(super) address: IpNetwork,
}

/// The network namespace of a listening socket.
pub(super) enum ListenerNetns {
    Host,
    Router(TenantName),
    /// A container's namespace, identified by its cookie.
    Container(u64),
}

impl ListenerNetnsAndAddress {
    pub(super) fn tenant(&self) -> Option<&TenantName> {
        match &self.netns {
            ListenerNetns::Router(tenant) => Some(tenant),
            _ => None,
        }
    }
}

/// Keeps a listener running until this handle is dropped. Dropping the handle also ends the
/// listener's pending queries and connections, because each of their sockets would keep a deleted
/// router alive.
pub(super) struct ListenerHandle {
    _stored_fds: [StoredFdGuard; 2],
    pub(super) tasks: JoinSet<()>,
}

impl DnsServer {
    pub(super) fn spawn_listener(
        self: &Arc<Self>,
        sockets: UdpAndTcpSockets,
        location: ListenerNetnsAndAddress,
    ) -> io::Result<ListenerHandle> {
        let (socket, listener, stored_fds) = sockets.into_tokio_sockets()?;
        let this = Arc::clone(self);
        let location = Arc::new(location);
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            tokio::join!(
                this.serve_udp(Arc::new(socket), &location),
                this.serve_tcp(listener, &location)
            );
        });
        Ok(ListenerHandle {
            _stored_fds: stored_fds,
            tasks,
        })
    }

    /// Returns a client's quota key, or `None` if the client is outside the bridge's subnet and the
    /// tenant's subnets. Such a client gets no response, so that the server cannot be used to
    /// reflect traffic at other hosts.
    fn quota_key_if_client_allowed(
        &self,
        location: &ListenerNetnsAndAddress,
        client: IpAddr,
    ) -> Option<ClientQuotaKey> {
        if let ListenerNetns::Container(cookie) = location.netns {
            return Some(ClientQuotaKey::Container(cookie));
        }
        let state = self.names.read_lock();
        let names = state.names_for_tenant(location.tenant())?;
        let is_local =
            location.address.contains(client) || names.network_containing(client).is_some();
        is_local.then(|| names.quota_key_for(client))
    }

    /// Answers UDP queries until the server shuts down, taking the clients in turn.
    async fn serve_udp(
        self: &Arc<Self>,
        socket: Arc<UdpSocket>,
        location: &Arc<ListenerNetnsAndAddress>,
    ) {
        if setsockopt(&*socket, sockopt::RcvBufForce, &UDP_RECEIVE_BUFFER_BYTES).is_err() {
            let _ = setsockopt(&*socket, sockopt::RcvBuf, &UDP_RECEIVE_BUFFER_BYTES);
        }

        let mut backlog = FairDatagramQueue::new();
        let mut tasks = JoinSet::new();
        while !backlog.is_empty()
            || await_while_reaping_tasks(&mut tasks, socket.readable())
                .await
                .is_ok()
        {
            while tasks.try_join_next().is_some() {}
            match *self.is_shutting_down.borrow() {
                false => self.read_datagrams(&socket, location, &mut backlog),
                true if backlog.is_empty() => break,
                true => {}
            }

            for (quota_key, (from, question)) in backlog.pop_batch() {
                let this = Arc::clone(self);
                let socket = Arc::clone(&socket);
                let location = Arc::clone(location);
                let client = QueryAddressesAndTransport {
                    address: from.ip(),
                    server: location.address,
                    by_tcp: false,
                };
                // Hold a receiver until the query is answered, so that a shutdown waits for it.
                let unanswered = self.is_shutting_down.subscribe();
                tasks.spawn(async move {
                    let _unanswered = unanswered;
                    let permit = this.query_quota.acquire(quota_key).await;
                    let answered = permit.run_until_evicted(async {
                        let answer = this.answer_query(&question, client, &location).await?;
                        socket.send_to(&answer, from).await.ok()
                    });
                    answered.await;
                });
            }
            yield_now().await;
        }
        tasks.detach_all();
    }

    fn read_datagrams(
        &self,
        socket: &UdpSocket,
        location: &ListenerNetnsAndAddress,
        backlog: &mut FairDatagramQueue<(SocketAddr, Vec<u8>)>,
    ) {
        let mut question = [0; MAX_EDNS_UDP_BYTES];
        for _ in 0..MAX_DATAGRAMS_PER_READ {
            match socket.try_recv_from(&mut question) {
                Ok((length, from)) => {
                    if let Some(quota_key) = self.quota_key_if_client_allowed(location, from.ip()) {
                        backlog.push(quota_key, || (from, question[..length].to_vec()));
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                // Ignore other errors: they report ICMP errors for earlier responses whose clients
                // had stopped waiting.
                Err(_) => {}
            }
        }
    }

    async fn serve_tcp(
        self: &Arc<Self>,
        listener: TcpListener,
        location: &Arc<ListenerNetnsAndAddress>,
    ) {
        let mut tasks = JoinSet::new();
        while !*self.is_shutting_down.borrow() {
            let (stream, from) =
                match await_while_reaping_tasks(&mut tasks, listener.accept()).await {
                    Ok(accepted) => accepted,
                    Err(error) if error.kind() == ErrorKind::ConnectionAborted => continue,
                    Err(_) => {
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                        continue;
                    }
                };

            let client = QueryAddressesAndTransport {
                address: from.ip(),
                server: location.address,
                by_tcp: true,
            };
            let Some(quota_key) = self.quota_key_if_client_allowed(location, from.ip()) else {
                continue;
            };

            let unanswered = self.is_shutting_down.subscribe();
            let permit = self.connection_quota.acquire(quota_key).await;
            let connection = permit.run_until_evicted(Arc::clone(self).serve_tcp_connection(
                stream,
                client,
                quota_key,
                Arc::clone(location),
            ));
            tasks.spawn(async move {
                connection.await;
                drop(unanswered);
            });
        }
        tasks.detach_all();
    }

    /// Answers the queries on a TCP connection, each as soon as its response is ready (RFC 7766
    /// section 6.2.1.1).
    async fn serve_tcp_connection(
        self: Arc<Self>,
        mut stream: TcpStream,
        client: QueryAddressesAndTransport,
        quota_key: ClientQuotaKey,
        location: Arc<ListenerNetnsAndAddress>,
    ) -> io::Result<()> {
        // Make the connection reset if the process is killed: glibc repeats its query after a
        // reset, but not after an orderly close.
        let linger = |l_onoff| nix::libc::linger {
            l_onoff,
            l_linger: 0,
        };
        setsockopt(&stream, sockopt::Linger, &linger(1))?;
        stream.set_nodelay(true)?;
        setsockopt(&stream, sockopt::SndBuf, &TCP_SEND_BUFFER_BYTES)?;

        let (mut reader, mut writer) = stream.split();
        // Queue only one response for writing. Further responses keep their query's permit while
        // they wait, which bounds the memory use.
        let (queue, mut answers) = mpsc::channel::<Vec<u8>>(1);
        let pipeline_slots = Arc::new(Semaphore::new(MAX_PIPELINED_QUERIES));

        let read = async move {
            while let Ok(slot) = Arc::clone(&pipeline_slots).acquire_owned().await
                && let Ok(Ok(question)) = timeout(
                    TCP_IDLE_TIMEOUT,
                    read_tcp_message(&mut reader, MAX_EDNS_UDP_BYTES),
                )
                .await
            {
                let this = Arc::clone(&self);
                let queue = queue.clone();
                let location = Arc::clone(&location);
                tokio::spawn(async move {
                    let permit = this.query_quota.acquire(quota_key).await;
                    let answered = permit.run_until_evicted(async {
                        let answer = this.answer_query(&question, client, &location).await?;
                        queue.send(answer).await.ok()
                    });
                    answered.await;
                    drop(slot);
                });
                yield_now().await;
            }
            // Drop the sender, so that the connection closes after the last response, even if the
            // client has closed its half.
            drop(queue);
            io::Result::Ok(())
        };

        let write = async {
            while let Some(answer) = answers.recv().await {
                timeout(TCP_IDLE_TIMEOUT, write_tcp_message(&mut writer, &answer)).await??;
            }
            io::Result::Ok(())
        };

        // After a normal end, let the connection close in the orderly way.
        tokio::try_join!(read, write)?;
        Ok(setsockopt(&stream, sockopt::Linger, &linger(0))?)
    }
}

/// Waits for `next`, and reaps the `tasks` that finish in the meantime.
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
