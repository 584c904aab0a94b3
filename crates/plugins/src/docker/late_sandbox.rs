//! Gives a container netpipe's DNS from its first instruction with Docker before 28.
//!
//! Such a Docker makes its last call before the container has a network namespace. Later it mounts the namespace, sets
//! up its own DNS server there, and moves the links in (`Sandbox.SetKey` in libnetwork). That takes many times longer
//! than closing the server after the mount, but Docker does not wait for netpipe.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::endpoint::{NetworkOrEndpointRequest, find_accessible_netns_path};
use super::{DockerDriver, dns, records};
use netpipe_base::Result;
use netpipe_containers::StartingContainer;
use netpipe_context::{Context, StoreAccessMode};
use netpipe_host::dns::fallback::FallbackDnsBlockSymlinkDir;
use netpipe_host::dns::server::is_disabled_by_label;
use netpipe_registry::record::AttachmentRecord;
use netpipe_sys::mounts;
use netpipe_sys::netns::Netns;
use netpipe_sys::signal::Interrupt;

/// The time for which a start is awaited. A failed one creates no namespace.
const SANDBOX_WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Waits in the background for the namespace of an endpoint that has joined without one.
pub(super) fn spawn_dns_setup_if_needed(
    driver: &Arc<DockerDriver>,
    ctx: &Context,
    call: NetworkOrEndpointRequest,
) -> Result<()> {
    let is_late = driver.sandboxes.read_netns_path(&call.endpoint).is_none();
    if is_late
        && FallbackDnsBlockSymlinkDir::new(&ctx.state_dir).is_active()
        && let Some(record) = records::find_endpoint_attachment(ctx, &call.endpoint)?
    {
        let driver = Arc::clone(driver);
        // After a failure, the repair that follows the start does the same.
        let _ = std::thread::Builder::new()
            .spawn(move || await_sandbox_and_set_up_dns(&driver, &call, &record));
    }
    Ok(())
}

fn await_sandbox_and_set_up_dns(
    driver: &DockerDriver,
    call: &NetworkOrEndpointRequest,
    record: &AttachmentRecord,
) -> Option<()> {
    let ctx = driver
        .settings
        .build_context(StoreAccessMode::Report, Interrupt::default())
        .ok()?;
    let daemon = driver.daemon.load(Ordering::Relaxed);
    let (sandbox, netns) = mounts::watch_mounts_until_found(daemon, SANDBOX_WAIT_TIMEOUT, || {
        let path = find_accessible_netns_path(driver, &call.sandbox_key);
        Netns::open(path.as_ref()).ok().map(|netns| (path, netns))
    })?;
    StartingContainer::find_by_netns_or_none(&netns)
        .filter(|it| !is_disabled_by_label(&it.container.labels))?;
    let fallbacks = FallbackDnsBlockSymlinkDir::new(&ctx.state_dir);
    let cookie = netns.cookie().ok()?;
    fallbacks.block_docker_dns(cookie, sandbox.as_ref());
    driver.sandboxes.write_netns_path(&call.endpoint, &sandbox);
    if dns::set_up_after_join(driver, &ctx, record, sandbox.as_ref()).is_err() {
        fallbacks.unblock_docker_dns(cookie);
    }
    // The container may have ended before its note was written.
    if let Ok(None) =
        driver.run_with_store_or_copy(|ctx| records::find_endpoint_attachment(ctx, &call.endpoint))
    {
        driver.sandboxes.remove(&call.endpoint);
    }
    Some(())
}
