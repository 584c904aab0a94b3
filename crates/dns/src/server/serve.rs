//! The serving of a UDP socket and of a TCP listener.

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

/// The pause after a connection that could not be accepted, for lack of descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The time in which a connection must bring its next question, and take an answer (RFC 7766 section 6.2.3).
const TCP_IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The open questions of one connection; the next ones are read when these have their answers.
const MAX_PIPELINED_QUERIES: usize = 128;

/// The datagrams that are read before other work has its turn.
const MAX_DATAGRAMS_PER_READ: usize = 1024;

/// The bytes of datagrams that the kernel keeps for the server. Its default holds about 250 questions.
const UDP_RECEIVE_BUFFER_BYTES: usize = 4 << 20;

/// The bytes that the kernel keeps of answers that a connection's client does not read.
const TCP_SEND_BUFFER_BYTES: usize = 32 << 10;

/// Where a socket listens.
pub(super) struct ListenerNetnsAndAddress {
    pub(super) place: ListenerNetns,
    pub(super) address: IpNetwork,
}

/// The network namespace of a socket.
pub(super) enum ListenerNetns {
    Host,
    Router(TenantName),
    /// By its cookie.
    Container(u64),
}

impl ListenerNetnsAndAddress {
    pub(super) fn tenant(&self) -> Option<&TenantName> {
        match &self.place {
            ListenerNetns::Router(tenant) => Some(tenant),
            _ => None,
        }
    }
}

/// The server answers at an address until this is dropped. Its open questions and connections end then too, since each
/// socket would keep a deleted router alive.
pub(super) struct ListenerHandle {
    _kept: [StoredFdGuard; 2],
    pub(super) tasks: JoinSet<()>,
}

impl DnsServer {
    pub(super) fn spawn_listener(
        self: &Arc<Self>,
        sockets: UdpAndTcpSockets,
        at: ListenerNetnsAndAddress,
    ) -> io::Result<ListenerHandle> {
        let (socket, listener, kept) = sockets.into_tokio_sockets()?;
        let this = Arc::clone(self);
        let at = Arc::new(at);
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            tokio::join!(
                this.serve_udp(Arc::new(socket), &at),
                this.serve_tcp(listener, &at)
            );
        });
        Ok(ListenerHandle { _kept: kept, tasks })
    }

    /// The account of a client. Others than the bridge's own segment, or the tenant's subnets, have none
    /// and get no answer, so that nobody else is sent any.
    fn quota_key_if_client_allowed(
        &self,
        at: &ListenerNetnsAndAddress,
        client: IpAddr,
    ) -> Option<ClientQuotaKey> {
        if let ListenerNetns::Container(cookie) = at.place {
            return Some(ClientQuotaKey::Container(cookie));
        }
        let known = self.names.read_lock();
        let names = known.names_for_tenant(at.tenant())?;
        let is_near = at.address.contains(client) || names.network_containing(client).is_some();
        is_near.then(|| names.quota_key_for(client))
    }

    async fn serve_udp(
        self: &Arc<Self>,
        socket: Arc<UdpSocket>,
        at: &Arc<ListenerNetnsAndAddress>,
    ) {
        if setsockopt(&*socket, sockopt::RcvBufForce, &UDP_RECEIVE_BUFFER_BYTES).is_err() {
            let _ = setsockopt(&*socket, sockopt::RcvBuf, &UDP_RECEIVE_BUFFER_BYTES);
        }
        let mut backlog = FairDatagramQueue::new();
        let mut open = JoinSet::new();
        while !backlog.is_empty()
            || await_while_reaping_tasks(&mut open, socket.readable())
                .await
                .is_ok()
        {
            while open.try_join_next().is_some() {}
            match *self.is_ending.borrow() {
                false => self.read_datagrams(&socket, at, &mut backlog),
                true if backlog.is_empty() => break,
                true => {}
            }
            for (account, (from, question)) in backlog.pop_batch() {
                let this = Arc::clone(self);
                let socket = Arc::clone(&socket);
                let at = Arc::clone(at);
                let asker = QueryAddressesAndTransport {
                    address: from.ip(),
                    server: at.address,
                    by_tcp: false,
                };
                let unanswered = self.is_ending.subscribe();
                open.spawn(async move {
                    let _unanswered = unanswered;
                    let place = this.questions.acquire(account).await;
                    let answered = place.run_until_evicted(async {
                        let answer = this.answer_query(&question, asker, &at).await?;
                        socket.send_to(&answer, from).await.ok()
                    });
                    answered.await;
                });
            }
            yield_now().await;
        }
        open.detach_all();
    }

    fn read_datagrams(
        &self,
        socket: &UdpSocket,
        at: &ListenerNetnsAndAddress,
        backlog: &mut FairDatagramQueue<(SocketAddr, Vec<u8>)>,
    ) {
        let mut question = [0; MAX_EDNS_UDP_BYTES];
        for _ in 0..MAX_DATAGRAMS_PER_READ {
            match socket.try_recv_from(&mut question) {
                Ok((length, from)) => {
                    if let Some(account) = self.quota_key_if_client_allowed(at, from.ip()) {
                        backlog.push(account, || (from, question[..length].to_vec()));
                    }
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                // Errors are of earlier answers that nobody waited for.
                Err(_) => {}
            }
        }
    }

    async fn serve_tcp(self: &Arc<Self>, listener: TcpListener, at: &Arc<ListenerNetnsAndAddress>) {
        let mut open = JoinSet::new();
        while !*self.is_ending.borrow() {
            let (stream, from) = match await_while_reaping_tasks(&mut open, listener.accept()).await
            {
                Ok(accepted) => accepted,
                Err(error) if error.kind() == ErrorKind::ConnectionAborted => continue,
                Err(_) => {
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    continue;
                }
            };
            let asker = QueryAddressesAndTransport {
                address: from.ip(),
                server: at.address,
                by_tcp: true,
            };
            let Some(account) = self.quota_key_if_client_allowed(at, from.ip()) else {
                continue;
            };
            let unanswered = self.is_ending.subscribe();
            let place = self.connections.acquire(account).await;
            let served = place.run_until_evicted(Arc::clone(self).serve_tcp_connection(
                stream,
                asker,
                account,
                Arc::clone(at),
            ));
            open.spawn(async move { (served.await, drop(unanswered)) });
        }
        open.detach_all();
    }

    /// Answers the questions of a connection, each as soon as it can (RFC 7766 section 6.2.1.1).
    async fn serve_tcp_connection(
        self: Arc<Self>,
        mut stream: TcpStream,
        asker: QueryAddressesAndTransport,
        account: ClientQuotaKey,
        at: Arc<ListenerNetnsAndAddress>,
    ) -> io::Result<()> {
        // If the process is killed, glibc repeats its query after a reset, but not after an orderly close.
        let resets = |l_onoff| nix::libc::linger {
            l_onoff,
            l_linger: 0,
        };
        setsockopt(&stream, sockopt::Linger, &resets(1))?;
        stream.set_nodelay(true)?;
        setsockopt(&stream, sockopt::SndBuf, &TCP_SEND_BUFFER_BYTES)?;
        let (mut from, mut to) = stream.split();
        // An answer that waits here keeps its question's place, which bounds the memory.
        let (queue, mut answers) = mpsc::channel::<Vec<u8>>(1);
        let open = Arc::new(Semaphore::new(MAX_PIPELINED_QUERIES));
        let read = async move {
            while let Ok(turn) = Arc::clone(&open).acquire_owned().await
                && let Ok(Ok(question)) = timeout(
                    TCP_IDLE_TIMEOUT,
                    read_tcp_message(&mut from, MAX_EDNS_UDP_BYTES),
                )
                .await
            {
                let this = Arc::clone(&self);
                let queue = queue.clone();
                let at = Arc::clone(&at);
                tokio::spawn(async move {
                    let place = this.questions.acquire(account).await;
                    let answered = place.run_until_evicted(async {
                        let answer = this.answer_query(&question, asker, &at).await?;
                        queue.send(answer).await.ok()
                    });
                    answered.await;
                    drop(turn);
                });
                yield_now().await;
            }
            // The connection ends with the last answer, also if the client has closed its half.
            drop(queue);
            io::Result::Ok(())
        };
        let write = async {
            while let Some(answer) = answers.recv().await {
                timeout(TCP_IDLE_TIMEOUT, write_tcp_message(&mut to, &answer)).await??;
            }
            io::Result::Ok(())
        };
        tokio::try_join!(read, write)?;
        Ok(setsockopt(&stream, sockopt::Linger, &resets(0))?)
    }
}

/// Waits for `next`, and frees the tasks that end meanwhile.
async fn await_while_reaping_tasks<T: 'static, N: Future>(
    tasks: &mut JoinSet<T>,
    next: N,
) -> N::Output {
    let mut next = std::pin::pin!(next);
    loop {
        tokio::select! {
            biased;
            Some(_) = tasks.join_next() => {}
            done = &mut next => return done,
        }
    }
}
