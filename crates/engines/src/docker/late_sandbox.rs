//! Gives a container netpipe's DNS from its first instruction with Docker before 28.
//!
//! Such a Docker makes its last call before the container has a network namespace. Later it mounts the namespace, sets
//! up its own DNS server there, and moves the links in (`Sandbox.SetKey` in libnetwork). That takes many times longer
//! than closing the server after the mount, but Docker does not wait for netpipe.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::endpoint::{Request, reachable};
use super::{Driver, dns, records};
use netpipe_base::Result;
use netpipe_containers::Starting;
use netpipe_context::{Context, Purpose};
use netpipe_host::dns::fallback::Fallbacks;
use netpipe_host::dns::server::is_refused;
use netpipe_registry::record::AttachmentRecord;
use netpipe_sys::mounts;
use netpipe_sys::netns::Netns;
use netpipe_sys::signal::Interrupt;

/// The time for which a start is awaited. A failed one creates no namespace.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Waits in the background for the namespace of an endpoint that has joined without one.
pub(super) fn await_start(driver: &Arc<Driver>, ctx: &Context, call: Request) -> Result<()> {
    let is_late = driver.sandboxes.path(&call.endpoint).is_none();
    if is_late
        && Fallbacks::of(&ctx.state_dir).is_in_charge()
        && let Some(record) = records::attachment(ctx, &call.endpoint)?
    {
        let driver = Arc::clone(driver);
        // After a failure, the repair that follows the start does the same.
        let _ = std::thread::Builder::new().spawn(move || serve_names(&driver, &call, &record));
    }
    Ok(())
}

fn serve_names(driver: &Driver, call: &Request, record: &AttachmentRecord) -> Option<()> {
    let ctx = driver
        .settings
        .context(Purpose::Report, Interrupt::default())
        .ok()?;
    let daemon = driver.daemon.load(Ordering::Relaxed);
    let (sandbox, netns) = mounts::await_mount(daemon, TIMEOUT, || {
        let path = reachable(driver, &call.sandbox_key);
        Netns::open(path.as_ref()).ok().map(|netns| (path, netns))
    })?;
    Starting::in_namespace(&netns).filter(|it| !is_refused(&it.container.labels))?;
    let (fallbacks, cookie) = (Fallbacks::of(&ctx.state_dir), netns.cookie().ok()?);
    fallbacks.hold_queries(cookie, sandbox.as_ref());
    driver.sandboxes.join(&call.endpoint, &sandbox);
    if dns::has_joined(driver, &ctx, record, sandbox.as_ref()).is_err() {
        fallbacks.open_docker(cookie);
    }
    // The container may have ended before its note was written.
    if let Ok(None) = driver.on_records(|ctx| records::attachment(ctx, &call.endpoint)) {
        driver.sandboxes.remove(&call.endpoint);
    }
    Some(())
}
