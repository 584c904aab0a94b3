//! Resolves pipework's arguments on this host: the link and the container.

use std::time::Duration;

use netpipe_base::{Kind, Result};
use netpipe_context::messages::while_doing;
use netpipe_context::{Context, links};
use netpipe_host::bridge::ovs_bridge;
use netpipe_resolve::{cgroup, host};
use netpipe_spec::pipework::{ExistingLink, HostLink, Meaning, Plug};
use netpipe_spec::{IfName, Target};

/// How long to wait for a container to run. pipework tries three times, a second apart.
const PATIENCE: Duration = Duration::from_secs(3);

/// Resolves pipework's link argument on this host.
pub fn meaning(ctx: &Context, plug: Plug) -> Result<Meaning> {
    while_doing(&format!("cannot attach to `{}`", plug.link), || {
        let name = match &plug.link {
            HostLink::Name(name) => ctx.link_name(name)?,
            HostLink::Nic(mac) => host::nic_with(&mut ctx.host_netlink()?, *mac)?,
        };
        plug.meaning(&name, |name| found(ctx, name))
    })
}

fn found(ctx: &Context, name: &IfName) -> Result<ExistingLink> {
    let link = links::find(&mut ctx.host_netlink()?, name)?;
    Ok(match link {
        None => ExistingLink::Missing,
        Some(link) if link.is_bridge() => ExistingLink::Bridge,
        Some(link) if link.hardware == libc::ARPHRD_INFINIBAND => ExistingLink::Infiniband,
        Some(_) if ovs_bridge::has(ctx, name)? => ExistingLink::Ovs,
        Some(_) => ExistingLink::Nic,
    })
}

/// Resolves a container as pipework does, and runs an operation on it. The engine is asked first,
/// as by the script on a kernel with cgroup v2. If it is missing or does not know the name, a
/// cgroup of that name is used, such as LXC's. A container that is not yet running is waited for.
pub fn with_guest<T>(
    ctx: &Context,
    guest: &Target,
    mut run: impl FnMut(&Target, Option<Duration>) -> Result<T>,
) -> Result<T> {
    let guest = &ctx.resolve_service(guest)?;
    let error = match run(guest, None) {
        Err(error)
            if matches!(
                error.kind(),
                Kind::NotFound | Kind::Unreachable | Kind::Failed
            ) =>
        {
            error
        }
        outcome => return outcome,
    };
    let Target::Container(name) = guest else {
        return Err(error);
    };
    // Retry only if the container's look-up was what failed.
    match ctx.place(guest, None) {
        Err(again) if again.kind() == Kind::Failed => run(guest, Some(PATIENCE)),
        Err(again) if matches!(again.kind(), Kind::NotFound | Kind::Unreachable) => {
            match cgroup::find(name) {
                Err(missing) if missing.kind() == Kind::NotFound => {
                    Err(error.hint(format!("there is no control group `{name}` either")))
                }
                _ => run(&Target::Cgroup(name.clone()), None),
            }
        }
        _ => Err(error),
    }
}
