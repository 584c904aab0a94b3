//! The agent's DNS server, on the addresses of the bridges that containers are attached to.

mod exchange;
mod forward;
mod limits;
mod names;
mod serve;

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ipnetwork::IpNetwork;
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;

use super::quota::Quota;
use crate::error::{Context as _, Error, Result};
use crate::ops::context::Settings;
use crate::ops::dns;
use crate::sys::monitor::LinkEvents;
use crate::sys::signal::Interrupt;
use forward::{Forwarder, PORT};
use names::CurrentNames;

/// The pause after a change of interfaces, of which many come at once.
const SETTLES: Duration = Duration::from_millis(200);

/// The pause before the store is asked again where to listen.
const AGAIN: Duration = Duration::from_secs(10);

struct Server {
    settings: Settings,
    names: CurrentNames,
    questions: Quota<dns::Account>,
    connections: Quota<dns::Account>,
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
        questions: limits::questions(),
        connections: limits::connections(),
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
}
