//! The agent's DNS server, on the addresses of the bridges that containers are attached to.

mod forward;
mod names;

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ipnetwork::IpNetwork;
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::{Semaphore, mpsc};
use tokio::task::AbortHandle;

use crate::error::{Context as _, Error, Result};
use crate::ops::context::Settings;
use crate::ops::dns::{self, Asker, Reply};
use crate::sys::monitor::LinkEvents;
use crate::sys::signal::Interrupt;
use forward::{DATAGRAM, Forwarder, PATIENCE, PORT, framed, send};
use names::CurrentNames;

/// The pause after a connection that could not be accepted, for lack of descriptors.
const NO_ROOM: Duration = Duration::from_secs(1);

/// The pause after a change of interfaces, of which many come at once.
const SETTLES: Duration = Duration::from_millis(200);

/// The questions that are answered at once, without those that others are asked.
const HELD: usize = 1024;

/// The pause before the store is asked again where to listen.
const AGAIN: Duration = Duration::from_secs(10);

struct Server {
    settings: Settings,
    names: CurrentNames,
    held: Semaphore,
    others: Forwarder,
}

/// Begins to answer beside the agent's other work.
pub fn start(mut settings: Settings) -> Result<()> {
    let cannot = || "cannot answer by DNS".to_owned();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(4)
        .build()
        .or_failed(cannot)?;
    let events = LinkEvents::subscribe_to_all_addresses().or_failed(cannot)?;
    let (changed, changes) = mpsc::channel(1);
    let host = settings.context(Interrupt::default())?.host;
    let cache = settings.start_cache()?;
    let names = CurrentNames::follow(cache, settings.clone(), host, changed.clone());
    std::thread::spawn(move || {
        let nobody = Interrupt::default();
        while events.sleep(&nobody, None).is_ok() {
            if changed.is_closed() {
                break;
            }
            // One that waits already stands for this one too.
            let _ = changed.try_send(());
        }
    });
    let server = Arc::new(Server {
        settings,
        names,
        held: Semaphore::new(HELD),
        others: Forwarder::new(),
    });
    std::thread::spawn(move || runtime.block_on(server.run(changes)));
    dns::ANSWERS.store(true, Ordering::Relaxed);
    Ok(())
}

impl Server {
    /// Listens at the bridges' addresses, as they come and go.
    async fn run(self: Arc<Self>, mut changes: mpsc::Receiver<()>) {
        let mut served: HashMap<IpNetwork, AbortHandle> = HashMap::new();
        loop {
            let settings = self.settings.clone();
            let work = tokio::task::spawn_blocking(move || {
                dns::servers(&settings.context(Interrupt::default())?.reading())
            });
            let wanted = work.await.map_err(|error| Error::failed(error.to_string()));
            let again = match wanted.flatten() {
                Ok(servers) => {
                    let wanted: Vec<_> = servers.iter().map(|(_, address)| *address).collect();
                    self.names.set_servers(servers);
                    served.retain(|address, task| {
                        let stays = wanted.contains(address) && !task.is_finished();
                        if !stays {
                            task.abort();
                        }
                        stays
                    });
                    for address in wanted {
                        let this = Arc::clone(&self);
                        served
                            .entry(address)
                            .or_insert_with(|| tokio::spawn(this.serve(address)).abort_handle());
                    }
                    None
                }
                Err(error) => {
                    tracing::warn!(%error, "DNS");
                    Some(AGAIN)
                }
            };
            let pause = async {
                match again {
                    Some(pause) => tokio::time::sleep(pause).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                change = changes.recv() => if change.is_none() { return },
                () = pause => {}
            }
            tokio::time::sleep(SETTLES).await;
            while changes.try_recv().is_ok() {}
        }
    }

    async fn serve(self: Arc<Self>, address: IpNetwork) {
        let at = SocketAddr::new(address.ip(), PORT);
        let bind = || async {
            Ok::<_, io::Error>((UdpSocket::bind(at).await?, TcpListener::bind(at).await?))
        };
        let mut is_refused = false;
        let (datagrams, streams) = loop {
            match bind().await {
                Ok(both) => break both,
                // Another server is there, which may know more, and may end.
                Err(error) if !is_refused => {
                    tracing::warn!(%error, %at, "DNS is not answered here");
                    is_refused = true;
                }
                Err(_) => {}
            }
            tokio::time::sleep(AGAIN).await;
        };
        tracing::info!(%at, "DNS is answered");
        tokio::join!(
            Arc::clone(&self).datagrams(Arc::new(datagrams), address),
            self.streams(streams, address)
        );
    }

    async fn datagrams(self: Arc<Self>, socket: Arc<UdpSocket>, own: IpNetwork) {
        let mut question = [0; DATAGRAM];
        loop {
            // Errors are of earlier answers that nobody waited for.
            let Ok((length, from)) = socket.recv_from(&mut question).await else {
                continue;
            };
            // Others than the bridge's own segment get no answer, so that nobody else is sent any.
            if !own.contains(from.ip()) {
                continue;
            }
            let (this, socket, question) = (
                Arc::clone(&self),
                Arc::clone(&socket),
                question[..length].to_vec(),
            );
            tokio::spawn(async move {
                let Ok(_place) = this.held.try_acquire() else {
                    return;
                };
                if let Some(answer) = this.answer(question, (own, from.ip()), false).await {
                    let _ = socket.send_to(&answer, from).await;
                }
            });
        }
    }

    async fn streams(self: Arc<Self>, listener: TcpListener, own: IpNetwork) {
        loop {
            let Ok((stream, from)) = listener.accept().await else {
                tokio::time::sleep(NO_ROOM).await;
                continue;
            };
            if own.contains(from.ip()) {
                let this = Arc::clone(&self);
                tokio::spawn(async move {
                    let Ok(_place) = this.held.try_acquire() else {
                        return;
                    };
                    let asked = this.stream(stream, (own, from.ip()));
                    let _ = tokio::time::timeout(PATIENCE * 2, asked).await;
                });
            }
        }
    }

    /// One question by TCP (RFC 1035 section 4.2.2).
    async fn stream(
        self: &Arc<Self>,
        mut stream: TcpStream,
        ends: (IpNetwork, IpAddr),
    ) -> io::Result<()> {
        let question = framed(&mut stream).await?;
        if let Some(answer) = self.answer(question, ends, true).await {
            send(&mut stream, &answer).await?;
        }
        Ok(())
    }

    /// Answers containers and this host. Other machines on the segment have servers of their own.
    async fn answer(
        self: &Arc<Self>,
        question: Vec<u8>,
        (own, from): (IpNetwork, IpAddr),
        by_tcp: bool,
    ) -> Option<Vec<u8>> {
        let asker = Asker {
            address: from,
            server: own,
            by_tcp,
        };
        self.names.follow_copy().await;
        // A container's start waits for the probe, and the names may not have that container yet.
        if !dns::is_probe(&question) && from != own.ip() && !self.names.knows(from).await {
            return None;
        }
        let (reply, sandbox) = {
            let names = self.names.read();
            let reply = dns::answer(&names, &question, asker);
            (reply, names.sandbox_of(from).cloned())
        };
        let sandbox = sandbox.as_ref();
        let others = self.others.forward(&question, asker, sandbox);
        match reply {
            Reply::Answer(answer) => Some(answer),
            Reply::AfterDocker(answer) => {
                let dockers = self.others.known_to_docker(&question, asker, sandbox);
                dockers.await.or(Some(answer))
            }
            Reply::Nothing => None,
            Reply::Forward => others.await.or_else(|| dns::failure(&question)),
        }
    }
}
