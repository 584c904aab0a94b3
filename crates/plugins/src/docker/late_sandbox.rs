//! Sets up netpipe's DNS in a container before its process starts, for Docker versions before 28,
//! and applies its access lists to its other interfaces.
//!
//! These versions make their last driver call before the container has a network namespace. Only
//! then do they mount it, start the embedded DNS server in it, and move the links in
//! (`Sandbox.SetKey` in libnetwork). So a thread watches for the mount, and blocks the embedded
//! server, which does not know netpipe's names, until netpipe's has taken over. Docker does not
//! wait for that thread, but its own remaining steps take many times longer.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::endpoint::{DockerDriverRequest, find_accessible_netns_path};
use super::{DockerDriver, dns, records};
use netpipe_base::{Result, lock_ignoring_poison};
use netpipe_containers::StartingContainer;
use netpipe_context::{Context, StoreAccessMode};
use netpipe_host::dns::fallback::FallbackDnsBlockSymlinkDir;
use netpipe_host::dns::server::is_disabled_by_label;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::NetworkSpec;
use netpipe_sys::mounts;
use netpipe_sys::netns::Netns;
use netpipe_sys::signal::Interrupt;
use netpipe_tenants::access::container_guard;

/// How long to wait for a starting container's namespace. A failed start never creates one.
const SANDBOX_WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A tenant's link that has joined a namespace which does not exist yet.
struct WaitingLink {
    sandbox_key: String,
    record: AttachmentRecord,
    network: Option<NetworkSpec>,
}

/// The table for access lists must name all links of a container at once. They all join before its
/// namespace exists, so the first thread that sees the namespace finds them here.
static WAITING_LINKS: Mutex<Vec<WaitingLink>> = Mutex::new(Vec::new());

/// Spawns a thread that waits for the container's namespace and then sets it up, if the endpoint
/// joined before the namespace existed.
///
/// Does nothing unless the link is in a tenant, or this host is marked as using netpipe's DNS
/// server.
pub(super) fn spawn_dns_setup_if_needed(
    driver: &Arc<DockerDriver>,
    ctx: &Context,
    request: DockerDriverRequest,
) -> Result<()> {
    // If the container's namespace did not exist at `Join`, the endpoint has no usable namespace
    // path.
    let is_late = driver.sandboxes.read_netns_path(&request.endpoint).is_none();
    if !is_late {
        return Ok(());
    }
    let Some(record) = records::find_endpoint_attachment(ctx, &request.endpoint)? else {
        return Ok(());
    };

    if record.tenant.is_some() {
        let link = WaitingLink {
            sandbox_key: request.sandbox_key.clone(),
            network: records::managed_network_of_attachment(ctx, &record)?,
            record: record.clone(),
        };
        lock_ignoring_poison(&WAITING_LINKS).push(link);
    } else if !FallbackDnsBlockSymlinkDir::new(&ctx.state_dir).is_active() {
        return Ok(());
    }

    let driver = Arc::clone(driver);
    // If the thread cannot be spawned, the agent does its work when it repairs the container after
    // its start.
    let _ = std::thread::Builder::new()
        .spawn(move || await_sandbox_and_set_up(&driver, &request, &record));
    Ok(())
}

struct Sandbox {
    path: String,
    netns: Netns,
}

/// Waits for the container's namespace, and sets it up. Gives up silently on any failure.
fn await_sandbox_and_set_up(
    driver: &DockerDriver,
    request: &DockerDriverRequest,
    record: &AttachmentRecord,
) {
    let ctx = driver.settings.build_context(StoreAccessMode::Report, Interrupt::default());
    let sandbox = wait_for_sandbox(driver, &request.sandbox_key);
    let is_in_sandbox = |link: &mut WaitingLink| link.sandbox_key == request.sandbox_key;
    let links = Vec::from_iter(lock_ignoring_poison(&WAITING_LINKS).extract_if(.., is_in_sandbox));
    let (Ok(ctx), Some(sandbox)) = (ctx, sandbox) else {
        return;
    };

    let attachments = links.iter().map(|link| (&link.record, link.network.as_ref()));
    let _ = container_guard::sync_container_filter_table(
        &ctx,
        &Vec::from_iter(attachments),
        &sandbox.netns,
    );

    if !FallbackDnsBlockSymlinkDir::new(&ctx.state_dir).is_active() {
        return;
    }
    let Some(starting) = StartingContainer::find_by_netns_or_none(&sandbox.netns) else {
        return;
    };
    if is_disabled_by_label(&starting.container.labels) {
        return;
    }
    let Ok(cookie) = sandbox.netns.cookie() else {
        return;
    };

    // Block Docker's DNS server first, so that the container cannot query it during the setup.
    let dns_blocks = FallbackDnsBlockSymlinkDir::new(&ctx.state_dir);
    dns_blocks.block_docker_dns(cookie, sandbox.path.as_ref());
    driver.sandboxes.write_netns_path(&request.endpoint, &sandbox.path);
    if dns::set_up_container_dns_after_join(driver, &ctx, record, sandbox.path.as_ref()).is_err() {
        dns_blocks.unblock_docker_dns(cookie);
    }

    // The container may have exited before its namespace path was written above.
    remove_state_file_if_endpoint_is_gone(driver, &request.endpoint);
}

/// Waits until Docker has mounted the namespace at `sandbox_key`. Returns `None` on a timeout.
fn wait_for_sandbox(driver: &DockerDriver, sandbox_key: &str) -> Option<Sandbox> {
    let daemon_pid = driver.daemon_pid.load(Ordering::Relaxed);
    mounts::retry_on_mount_changes_until_found(daemon_pid, SANDBOX_WAIT_TIMEOUT, || {
        let path = find_accessible_netns_path(driver, sandbox_key);
        let netns = Netns::open(path.as_ref()).ok()?;
        Some(Sandbox { path, netns })
    })
}

fn remove_state_file_if_endpoint_is_gone(driver: &DockerDriver, endpoint: &str) {
    let attachment = driver
        .run_with_store_or_offline_copy(|ctx| records::find_endpoint_attachment(ctx, endpoint));
    if matches!(attachment, Ok(None)) {
        driver.sandboxes.remove(endpoint);
    }
}
