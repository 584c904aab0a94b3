//! Works out what the arguments of a `pipework` command refer to on this host.
//!
//! The script's arguments do not say what they name: a link may be a Linux or Open vSwitch bridge,
//! a NIC, or nothing yet, and a guest may be a Docker container or the cgroup of an LXC container.
//! This module decides as the script would.

use std::time::Duration;

use netpipe_base::{Error, ErrorKind, Result};
use netpipe_context::messages::with_error_context;
use netpipe_context::{Context, links};
use netpipe_host::bridge::ovs_bridge;
use netpipe_lookup::{attach_point, cgroup};
use netpipe_spec::pipework::{
    ExistingLinkKind, HostLinkArg, PipeworkAttachArgs, TranslatedAttachRequest,
};
use netpipe_spec::{IfName, Target};

/// How long to wait for a container to start. The pipework script tries three times, a second
/// apart.
const CONTAINER_START_TIMEOUT: Duration = Duration::from_secs(3);

pub fn resolve_link_arg(
    ctx: &Context,
    args: PipeworkAttachArgs,
) -> Result<TranslatedAttachRequest> {
    with_error_context(&format!("cannot attach to `{}`", args.link), || {
        let name = match &args.link {
            HostLinkArg::Name(name) => ctx.canonical_link_name(name)?,
            HostLinkArg::Nic(mac) => {
                attach_point::find_nic_by_mac(&mut ctx.open_host_netlink()?, *mac)?
            }
        };
        args.into_attach_request(&name, |candidate| classify_host_link(ctx, candidate))
    })
}

fn classify_host_link(ctx: &Context, name: &IfName) -> Result<ExistingLinkKind> {
    let link = links::find(&mut ctx.open_host_netlink()?, name)?;
    Ok(match link {
        None => ExistingLinkKind::Missing,
        Some(link) if link.is_bridge() => ExistingLinkKind::Bridge,
        Some(link) if link.hardware == libc::ARPHRD_INFINIBAND => ExistingLinkKind::Infiniband,
        Some(_) if ovs_bridge::exists(ctx, name)? => ExistingLinkKind::Ovs,
        Some(_) => ExistingLinkKind::Nic,
    })
}

/// Resolves `guest`, pipework's word for the container, as the script does. Calls `run`, possibly
/// twice, with the target and how long to wait for it to appear.
///
/// 1. The container engine is queried first, as the script does on a kernel with cgroup v2.
/// 2. If the container is not running yet, `run` is repeated with a timeout.
/// 3. If there is no engine or it does not know the name, `run` is repeated for a cgroup with that
///    name, such as an LXC container's.
pub fn run_on_guest_found_by_engine_or_cgroup<T>(
    ctx: &Context,
    guest: &Target,
    mut run: impl FnMut(&Target, Option<Duration>) -> Result<T>,
) -> Result<T> {
    let guest = &ctx.resolve_compose_service(guest)?;
    let no_wait = None;
    let error = match run(guest, no_wait) {
        Ok(value) => return Ok(value),
        Err(error) => error,
    };
    let Target::Container(name) = guest else {
        return Err(error);
    };

    match classify_container_lookup_failure(ctx, guest, &error) {
        FailureCause::NotRunningYet => run(guest, Some(CONTAINER_START_TIMEOUT)),
        FailureCause::UnknownToEngine => {
            if let Err(cgroup_error) = cgroup::find_process_and_netns_by_name(name)
                && cgroup_error.kind() == ErrorKind::NotFound
            {
                return Err(error.with_hint(format!("there is no control group `{name}` either")));
            }
            run(&Target::Cgroup(name.clone()), no_wait)
        }
        FailureCause::Other => Err(error),
    }
}

enum FailureCause {
    NotRunningYet,
    /// There is no container engine, or it has no such container.
    UnknownToEngine,
    /// A retry would not help.
    Other,
}

/// Looks the container up again, to find out whether `error` came from resolving it.
fn classify_container_lookup_failure(
    ctx: &Context,
    container: &Target,
    error: &Error,
) -> FailureCause {
    let may_be_lookup_error =
        matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unreachable | ErrorKind::Failed);
    if !may_be_lookup_error {
        return FailureCause::Other;
    }

    // The container can be found now, so the command presumably failed for some other reason.
    let Err(lookup_error) = ctx.resolve_target(container, None) else {
        return FailureCause::Other;
    };
    match lookup_error.kind() {
        ErrorKind::Failed => FailureCause::NotRunningYet,
        ErrorKind::NotFound | ErrorKind::Unreachable => FailureCause::UnknownToEngine,
        _ => FailureCause::Other,
    }
}
