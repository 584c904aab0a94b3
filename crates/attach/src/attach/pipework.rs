//! Resolves the link and the container that the arguments of `pipework`, the shell script that
//! netpipe can stand in for, refer to on this host.

use std::time::Duration;

use netpipe_base::{ErrorKind, Result};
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

/// Resolves pipework's link argument on this host.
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
        args.into_attach_request(&name, |name| classify_host_link(ctx, name))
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

/// Resolves a container as pipework does, and calls `run` with it and the time to wait for it. The
/// container engine is queried first, as the script does on a kernel with cgroup v2. If there is no
/// engine or it does not know the name, a cgroup with that name is used, such as an LXC
/// container's. Waits for a container that is not running yet. `run` may be called twice.
pub fn with_container_or_cgroup<T>(
    ctx: &Context,
    guest: &Target,
    mut run: impl FnMut(&Target, Option<Duration>) -> Result<T>,
) -> Result<T> {
    let guest = &ctx.resolve_compose_service(guest)?;
    let error = match run(guest, None) {
        Ok(value) => return Ok(value),
        Err(error) => error,
    };
    if !matches!(
        error.kind(),
        ErrorKind::NotFound | ErrorKind::Unreachable | ErrorKind::Failed
    ) {
        return Err(error);
    }

    let Target::Container(name) = guest else {
        return Err(error);
    };

    // Retry only if `run` failed because the container could not be resolved.
    let Err(lookup_error) = ctx.resolve_target(guest, None) else {
        return Err(error);
    };
    match lookup_error.kind() {
        // The container exists, but is not running yet.
        ErrorKind::Failed => run(guest, Some(CONTAINER_START_TIMEOUT)),
        ErrorKind::NotFound | ErrorKind::Unreachable => {
            match cgroup::find_process_and_netns_by_name(name) {
                Err(cgroup_error) if cgroup_error.kind() == ErrorKind::NotFound => {
                    Err(error.with_hint(format!("there is no control group `{name}` either")))
                }
                _ => run(&Target::Cgroup(name.clone()), None),
            }
        }
        _ => Err(error),
    }
}
