//! The agent keeps the host as its records say, and serves metrics, discovery and Docker's calls. It must not know
//! how a thing is compared or repaired: `netpipe_reconcile` does that.
//!
//! It is level-triggered: `sources` only put keys into one `queue`, and the `work` behind a key
//! compares the current record with the current host. Everything else works without the agent.

mod discovery;
pub mod dns;
mod follower;
mod health;
mod inbox;
pub mod metrics;
mod name_claims;
mod probes;
#[cfg(feature = "cluster")]
pub mod proxy;
mod queue;
mod run;
mod sources;
mod status;
mod work;

use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use sd_notify::NotifyState;

use discovery::Discovery;
use inbox::{GRACE, Inbox, Key};
use netpipe_base::{Error, Result};
use netpipe_containers::endpoint;
use netpipe_context::agent::{self, Event};
use netpipe_context::records::BOOT_TIMEOUT;
use netpipe_context::{HostOptions, Purpose, Settings};
use netpipe_engines::docker::{Cleanup, server};
use netpipe_sys::signal::Interrupt;
use netpipe_sys::{process, watchdog};
use status::Reporter;
use work::Work;

/// Works until a signal arrives, or `options` and the host's file no longer give these `settings`.
/// `log` gets each event.
pub fn run(
    options: &HostOptions,
    mut settings: Settings,
    docker_plugin: Option<&Path>,
    interrupt: &Interrupt,
    log: impl Fn(&Event) + Send + Sync + 'static,
    dns: dns::DnsMode,
) -> Result<()> {
    let pulse = watchdog::start();
    settings
        .context(Purpose::Read, Interrupt::default())?
        .require_kernel()?;
    let (queue, messages) = tokio::sync::mpsc::unbounded_channel();
    let (inbox, reporter) = (Arc::new(Inbox::new(queue)), Arc::new(Reporter::new(log)));
    let (retries, warnings) = (inbox.clone(), reporter.clone());
    let _ports = netpipe_tenants::ports::bound::PortBinder::start();
    let plugin = server::start(
        options,
        &settings,
        docker_plugin,
        move |cleanup| match cleanup {
            // Docker's list still shows the address while Docker releases it.
            Cleanup::Addresses => retries.add(Key::Cleanup(cleanup), GRACE),
            _ => retries.add(Key::Cleanup(cleanup), Duration::ZERO),
        },
        move |text| warnings.warn(text),
    )?;
    let docker = &plugin.driver;
    let _only = agent::claim(&settings.state_dir)?.ok_or_else(|| {
        Error::conflict("another agent runs on this host").hint("netpipe agent status")
    })?;
    process::stay();
    let has_dns = dns::start(dns, options, &settings, interrupt.clone());
    #[cfg(feature = "cluster")]
    netpipe_fabric::process::supervise(settings.state_dir.clone(), interrupt.clone());
    let cache = settings.start_cache()?;
    let ctx = settings.context(Purpose::Claim, Interrupt::default())?;
    let (routers, saver) = follower::start(&ctx, &settings, &cache, &inbox).unzip();
    let discovery = Discovery::start(&ctx, &cache, &inbox)?;
    discovery.follow_driver(docker);
    if let Some(routers) = routers {
        probes::start(&ctx, &cache, routers, &discovery, reporter.clone())?;
    }
    // A usual socket in the settings is the commands' choice: the other engine's containers count too.
    let engine = settings.engine.as_deref();
    let engine = engine.filter(|url| options.engine.is_some() || !endpoint::is_usual(url));
    let engines = endpoint::all(engine)?;
    let watches = sources::kernel::start(inbox.clone())?;
    let _socket = reporter.listen(&settings, &engines, docker.is_serving)?;
    let (to_inbox, to_reporter) = (inbox.clone(), reporter.clone());
    sources::store::start(&cache, ctx.host, engines.clone(), to_inbox, to_reporter);
    stop_at_signal(interrupt.clone(), inbox.clone());
    let work = Arc::new(Work {
        started: Instant::now(),
        origin: work::Origin::new(options, &settings),
        settings,
        cache,
        interrupt: interrupt.clone(),
        engines,
        inbox: inbox.clone(),
        reporter,
        watches,
        docker: docker.clone(),
        discovery,
        switches: Default::default(),
        memory: work::Memory::default(),
    });
    // A failure is reported by the full pass, which tries again.
    let _ = work.catch_up(BOOT_TIMEOUT);
    let _ = has_dns.recv_timeout(Duration::from_secs(3));
    follow_engines(&work)?;
    inbox.add(Key::All, Duration::ZERO);
    inbox.add(Key::Connections, Duration::ZERO);
    let runtime = netpipe_sys::watch::runtime()?;
    runtime.spawn(pulse);
    let _ = sd_notify::notify(false, &[NotifyState::Ready]);
    let end = runtime.block_on(async {
        tokio::select! {
            end = run::run(messages, &work) => end,
            () = stuck(&work) => Ok(()),
        }
    });
    // The latest changes may be unsaved, and the next start may have no store to tell them.
    let _ = saver.map(|it| it.save());
    work.leave();
    end
}

fn follow_engines(work: &Arc<Work>) -> Result<()> {
    let follower = health::start(work.clone())?;
    for socket in &work.engines {
        let (docker, follower) = (work.docker.clone(), follower.clone());
        let (inbox, reporter) = (work.inbox.clone(), work.reporter.clone());
        let state_dir = work.settings.state_dir.clone();
        sources::engine::start(
            socket.clone(),
            docker,
            inbox,
            reporter,
            move |socket, event| {
                follower.hear(socket, event);
                name_claims::claim_compose_names(&state_dir, socket, event);
            },
        );
    }
    Ok(())
}

fn stop_at_signal(interrupt: Interrupt, inbox: Arc<Inbox>) {
    thread::spawn(move || {
        while interrupt.check().is_ok() && interrupt.sleep(&[], None).is_ok() {}
        inbox.stop(Ok(()));
    });
}

/// How long work may go on after the agent was told to stop, while the store is unreachable.
const LAST: Duration = Duration::from_millis(500);

/// Returns when the agent was told to stop, and its work waits for an unreachable store. That would hold up a
/// shutdown or the change to another store, and the next start settles what is cut off.
async fn stuck(work: &Work) {
    work.inbox.stopped.notified().await;
    loop {
        tokio::time::sleep(LAST).await;
        if work.is_stuck() {
            return;
        }
    }
}
