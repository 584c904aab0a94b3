//! The agent's DNS server, on the addresses of the bridges that containers are attached to, in the
//! routers of tenants, and inside Docker's containers.

mod answer;
mod containers;
mod exchange;
mod forward;
mod histories;
mod learner;
mod limits;
mod listen;
mod names;
mod outside;
mod routers;
mod serve;
mod sockets;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::net::UnixListener;
use tokio::sync::{Mutex, mpsc};

use crate::quota::Quota;
use crate::sandbox::Sandbox;
use containers::Inside;
use forward::Forwarder;
use histories::Histories;
use learner::Learner;
use listen::Listeners;
use names::{CurrentNames, Known};
use netpipe_base::{Context as _, Error, Result};
use netpipe_context::{Purpose, Settings, agent};
use netpipe_spec::TenantName;
use netpipe_sys::monitor::LinkEvents;
use netpipe_sys::signal::Interrupt;

/// The pause after a change of interfaces, of which many come at once.
const SETTLES: Duration = Duration::from_millis(200);

/// The pause before the store is asked again where to listen.
const AGAIN: Duration = Duration::from_secs(10);

struct Server {
    settings: Settings,
    names: CurrentNames,
    questions: Quota<crate::Account>,
    connections: Quota<crate::Account>,
    hosts: std::sync::Mutex<crate::Hosts>,
    others: Forwarder,
    /// The namespaces of the routers in which it listens.
    routers: std::sync::Mutex<BTreeMap<TenantName, Sandbox>>,
    inside: Inside,
    learner: Learner,
    histories: Histories,
}

/// A DNS server that has been started.
pub struct Running(Arc<Server>);

impl Running {
    /// Prepares the end of the process.
    pub fn stop(self) {
        let _ = std::fs::remove_file(agent::dns_socket(&self.0.settings.state_dir));
        self.0.inside.close();
    }
}

/// Begins to answer beside the agent's other work.
pub fn start(mut settings: Settings, joined: crate::Sandboxes) -> Result<Running> {
    let cannot = || "cannot answer by DNS".to_owned();
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(4)
        .build()
        .or_failed(cannot)?;
    let events = LinkEvents::subscribe_to_all_addresses().or_failed(cannot)?;
    let requests = {
        let _entered = runtime.enter();
        histories::bind(&agent::dns_socket(&settings.state_dir)).or_failed(cannot)?
    };
    let (changed, changes) = mpsc::channel(1);
    let ctx = settings.context(Purpose::Claim, Interrupt::default())?;
    let notices = joined.subscribe();
    let (boot, withheld) = (ctx.boot_id()?.to_owned(), crate::Withheld::new(&ctx));
    let known = Known::new(ctx.host, boot, joined, withheld);
    let cache = settings.start_cache()?;
    let names = CurrentNames::follow(cache, settings.clone(), known, changed.clone());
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
        learner: Learner::new(settings.clone()),
        histories: Histories::default(),
        settings,
        names,
        questions: limits::questions(),
        connections: limits::connections(),
        hosts: std::sync::Mutex::default(),
        others: Forwarder::new(),
        routers: std::sync::Mutex::default(),
        inside: Inside::new(),
    });
    let running = Running(Arc::clone(&server));
    std::thread::spawn(move || runtime.block_on(server.run(changes, notices, requests)));
    crate::ANSWERS.store(true, Ordering::Relaxed);
    Ok(running)
}

impl Server {
    async fn run(
        self: Arc<Self>,
        changes: mpsc::Receiver<()>,
        notices: mpsc::UnboundedReceiver<crate::Notice>,
        requests: UnixListener,
    ) {
        let listeners = Mutex::new(Listeners::default());
        let own_changed = Arc::clone(&self.names.read().own_changed);
        // A new container asks at once, so this does not wait for things to settle.
        let askers = async {
            loop {
                own_changed.notified().await;
                listeners.lock().await.follow_containers(&self);
            }
        };
        tokio::select! {
            () = self.follow_bridges(&listeners, changes) => {}
            () = askers => {}
            () = containers::follow(&self, notices) => {}
            () = routers::follow(&self) => {}
            () = histories::serve(&self, requests) => {}
        }
    }

    /// Listens at the bridges' addresses, as they come and go.
    async fn follow_bridges(
        self: &Arc<Self>,
        listeners: &Mutex<Listeners>,
        mut changes: mpsc::Receiver<()>,
    ) {
        loop {
            let settings = self.settings.clone();
            let work = tokio::task::spawn_blocking(move || {
                crate::servers(&settings.context(Purpose::Read, Interrupt::default())?)
            });
            let wanted = work.await.map_err(|error| Error::failed(error.to_string()));
            let tries_again = match wanted.flatten() {
                Ok(servers) => {
                    let wanted: Vec<_> = servers.iter().map(|(_, address)| *address).collect();
                    self.names.set_servers(servers);
                    self.names.follow_copy().await;
                    let mut listeners = listeners.lock().await;
                    listeners.set(self, &wanted).await;
                    listeners.is_incomplete()
                }
                Err(error) => {
                    tracing::warn!(%error, "DNS");
                    true
                }
            };
            tokio::select! {
                change = changes.recv() => if change.is_none() { return },
                () = tokio::time::sleep(AGAIN), if tries_again => {}
            }
            tokio::time::sleep(SETTLES).await;
            while changes.try_recv().is_ok() {}
        }
    }
}
