//! The DNS server, on the addresses of the bridges that containers are attached to, in the
//! routers of tenants, and inside Docker's containers.

mod answer;
mod containers;
mod control;
mod exchange;
mod forward;
mod histories;
mod learner;
mod life;
mod limits;
mod listen;
mod moved;
mod names;
mod outside;
mod routers;
mod serve;
mod sockets;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::UnixListener;
use tokio::sync::{Mutex, mpsc, watch};

use crate::owners::NameOwners;
use crate::quota::Quota;
use crate::reserved::ReservedNames;
use crate::sandbox::Sandbox;
use crate::{JoinedLinks, Sandboxes};
use containers::Inside;
use forward::Forwarder;
use histories::Histories;
use learner::Learner;
use listen::Listeners;
use moved::AddressFollower;
use names::{CurrentNames, Known};
use netpipe_base::{Context as _, Error, Result, locked};
use netpipe_context::agent::{self, DnsRequest};
use netpipe_context::{Purpose, Settings};
use netpipe_exec::dns::docker;
use netpipe_host::dns::fallback::Fallbacks;
use netpipe_spec::TenantName;
use netpipe_sys::monitor::LinkEvents;
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{inherited, lock};

/// The pause after a change of interfaces, of which many come at once.
const SETTLES: Duration = Duration::from_millis(200);

/// The pause before the store is asked again where to listen.
const AGAIN: Duration = Duration::from_secs(10);

/// How long an ending server works on the queries that it has read. New ones wait in the kernel.
const FINISHES: Duration = Duration::from_millis(500);

struct Server {
    settings: Settings,
    names: CurrentNames,
    questions: Quota<crate::Account>,
    connections: Quota<crate::Account>,
    hosts: std::sync::Mutex<crate::Hosts>,
    others: Forwarder,
    /// The namespaces of the routers in which it listens.
    routers: std::sync::Mutex<BTreeMap<TenantName, Sandbox>>,
    fallbacks: Fallbacks,
    reserved: std::sync::Mutex<ReservedNames>,
    addresses: std::sync::Mutex<AddressFollower>,
    identity: Vec<u8>,
    /// Gets the requests that end the process.
    orders: mpsc::Sender<DnsRequest>,
    /// Each unanswered query or connection holds a receiver.
    is_ending: watch::Sender<bool>,
    learner: Learner,
    histories: Histories,
}

/// Serves until a request or a signal ends that. `identity` is the answer to [`DnsRequest::Identity`].
pub fn run(mut settings: Settings, identity: Vec<u8>, interrupt: &Interrupt) -> Result<()> {
    let cannot = || "cannot answer by DNS".to_owned();
    let state_dir = settings.state_dir.clone();
    let only = lock::try_take_own(&state_dir, agent::DNS_LOCK, "")?
        .ok_or_else(|| Error::conflict("another DNS server of netpipe's runs on this host"))?;
    let fallbacks = Fallbacks::of(&state_dir);
    fallbacks.take_charge()?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(4)
        .build()
        .or_failed(cannot)?;
    let events = LinkEvents::subscribe_to_all_addresses().or_failed(cannot)?;
    let entered = runtime.enter();
    let bind = || control::bind(&agent::dns_socket(&state_dir));
    let (requests, _kept) = inherited::take_or_make("socket", bind).or_failed(cannot)?;
    let requests = UnixListener::from_std(requests.into()).or_failed(cannot)?;
    let (joined, sandboxes) = (JoinedLinks::default(), Sandboxes::new(&state_dir));
    for id in sandboxes.endpoints() {
        joined.set(&id, sandboxes.read(&id));
    }
    let (orders, mut ordered) = mpsc::channel(1);
    let (changed, changes) = mpsc::channel(1);
    let ctx = settings.context(Purpose::Claim, Interrupt::default())?;
    let notices = joined.subscribe();
    let (boot, withheld) = (ctx.boot_id()?.to_owned(), crate::Withheld::new(&ctx));
    let mut known = Known::new(ctx.host, boot, joined, withheld);
    known.owners = NameOwners::read(state_dir.join("dns-owners"));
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
        fallbacks,
        reserved: ReservedNames::read(state_dir.join("dns-names")).into(),
        addresses: std::sync::Mutex::default(),
        identity,
        orders,
        is_ending: watch::Sender::new(false),
    });
    let signal = interrupt.stream().and_then(|it| it.try_clone().ok());
    let end = async {
        tokio::select! {
            order = ordered.recv() => order,
            () = life::await_retirement(&server) => Some(DnsRequest::Retire),
            () = life::await_readable(signal.map(Into::into)) => None,
        }
    };
    drop(entered);
    let ended = life::run_watched(runtime, server.serve_until(end, changes, notices, requests));
    drop(only);
    // systemd restarts a server that a signal has ended, unless systemd has sent it.
    let _ = interrupt
        .release()
        .map_err(|_| nix::sys::signal::raise(nix::sys::signal::SIGTERM));
    ended.unwrap_or_else(|| Err(Error::failed(cannot())))
}

impl Server {
    async fn serve_until(
        self: &Arc<Self>,
        end: impl Future<Output = Option<DnsRequest>>,
        changes: mpsc::Receiver<()>,
        notices: mpsc::UnboundedReceiver<crate::Notice>,
        requests: UnixListener,
    ) -> Result<()> {
        let (listeners, mut inside) = (Mutex::new(Listeners::default()), Inside::default());
        // Queries wait until the names are known.
        self.names.load().await;
        let tries_again = self.listen_on_bridges(&listeners).await;
        let own_changed = Arc::clone(&self.names.read().own_changed);
        // A new container asks at once, so this does not wait for things to settle.
        let askers = async {
            loop {
                own_changed.notified().await;
                listeners.lock().await.follow_containers(self);
            }
        };
        tokio::select! {
            ended = async { self.finish(end.await, &listeners).await } => return ended,
            () = self.follow_bridges(&listeners, changes, tries_again) => {}
            () = askers => {}
            () = containers::follow(self, &mut inside, notices) => {}
            () = routers::follow(self) => {}
            () = control::serve(self, requests) => {}
        }
        Err(Error::failed("the DNS server hears of no more changes"))
    }

    /// Carries out the request that ends the process; none stands for a signal.
    async fn finish(&self, order: Option<DnsRequest>, listeners: &Mutex<Listeners>) -> Result<()> {
        match order {
            Some(DnsRequest::Retire) => {
                // An older agent tries only once to get the host's table and ports.
                let mut listeners = listeners.lock().await;
                *listeners = Listeners::default();
                tokio::task::yield_now().await;
                self.fallbacks.open_all();
                let _ =
                    std::fs::remove_dir_all(agent::notes(&self.settings.state_dir, "endpoints"));
                return Ok(());
            }
            Some(_) => {}
            // The next program may be an older one, which needs these rules.
            None => {
                for cookie in self.fallbacks.cookies() {
                    self.fallbacks.visit(cookie, || {
                        docker::close().and_then(|()| docker::restore_rules())
                    });
                    tokio::task::yield_now().await;
                }
            }
        }
        self.is_ending.send_replace(true);
        let _ = tokio::time::timeout(FINISHES, self.is_ending.closed()).await;
        inherited::keep_all();
        match order {
            Some(DnsRequest::Restart) => Err(inherited::begin_again()),
            _ => Ok(()),
        }
    }

    /// Listens at the bridges' addresses. Returns whether something has failed that may work later.
    async fn listen_on_bridges(self: &Arc<Self>, listeners: &Mutex<Listeners>) -> bool {
        let purpose = match self.names.cache.is_listed() {
            true => Purpose::Read,
            false => Purpose::restore_within(Duration::ZERO),
        };
        let settings = self.settings.clone();
        let work = move || crate::servers(&settings.context(purpose, Interrupt::default())?);
        let found = tokio::task::spawn_blocking(work).await;
        let servers = match found.unwrap_or_else(|error| Err(Error::failed(error.to_string()))) {
            Ok(servers) => servers,
            // The agent reports an unreachable store.
            Err(error) if error.kind() == netpipe_base::Kind::Unreachable => return true,
            Err(error) => {
                tracing::warn!(%error, "cannot list the bridges for DNS");
                return true;
            }
        };
        let wanted: Vec<_> = servers.iter().map(|(_, address)| *address).collect();
        self.names.set_servers(servers.clone());
        self.names.follow_copy().await;
        let mut listeners = listeners.lock().await;
        listeners.set(self, &wanted).await;
        if locked(&self.addresses).has_changed(&servers) {
            let server = Arc::clone(self);
            tokio::task::spawn_blocking(move || server.update_resolv_confs());
        }
        listeners.is_incomplete()
    }

    fn update_resolv_confs(&self) {
        let mut follower = locked(&self.addresses);
        let (servers, containers, joined) = {
            let known = self.names.read();
            let cookies = known.containers.cookies();
            let containers = Vec::from_iter(cookies.map(|it| (it, known.containers.get(it))));
            (
                known.plain.servers.clone(),
                containers,
                known.joined.clone(),
            )
        };
        for cookie in follower.follow(&servers, &containers) {
            // Its other servers are to be hidden again.
            joined.notify(cookie);
        }
    }

    /// Follows those addresses as they come and go.
    async fn follow_bridges(
        self: &Arc<Self>,
        listeners: &Mutex<Listeners>,
        mut changes: mpsc::Receiver<()>,
        mut tries_again: bool,
    ) {
        loop {
            tokio::select! {
                change = changes.recv() => if change.is_none() { return },
                () = tokio::time::sleep(AGAIN), if tries_again => {}
            }
            tokio::time::sleep(SETTLES).await;
            while changes.try_recv().is_ok() {}
            tries_again = self.listen_on_bridges(listeners).await;
        }
    }
}
