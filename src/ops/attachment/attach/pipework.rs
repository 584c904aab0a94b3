//! Resolves pipework's arguments on this host: the link and the container.

use std::time::Duration;

use crate::error::{Kind, Result};
use crate::ops::Context;
use crate::ops::context::links;
use crate::ops::context::messages::while_doing;
use crate::ops::host::bridge::ovs_bridge;
use crate::resolve::{cgroup, host};
use crate::spec::pipework::{Found, HostLink, Meaning, Plug};
use crate::spec::{IfName, Target};

/// How long a container that does not run yet is waited for: the script looks three times,
/// with a second after each.
const PATIENCE: Duration = Duration::from_secs(3);

/// The attachment that a plug is on this host.
pub fn meaning(ctx: &Context, plug: Plug) -> Result<Meaning> {
    while_doing(&format!("cannot attach to `{}`", plug.link), || {
        let name = match &plug.link {
            HostLink::Name(name) => ctx.link_name(name)?,
            HostLink::Nic(mac) => host::nic_with(&mut ctx.host_netlink()?, *mac)?,
        };
        plug.meaning(&name, |name| found(ctx, name))
    })
}

fn found(ctx: &Context, name: &IfName) -> Result<Found> {
    let link = links::find(&mut ctx.host_netlink()?, name)?;
    Ok(match link {
        None => Found::Missing,
        Some(link) if link.is_bridge() => Found::Bridge,
        Some(link) if link.hardware == libc::ARPHRD_INFINIBAND => Found::Infiniband,
        Some(_) if ovs_bridge::has(ctx, name)? => Found::Ovs,
        Some(_) => Found::Nic,
    })
}

/// Does something with a container as pipework knows it. It is the engine's to tell about,
/// as the script has it on any kernel with version 2 of control groups; one that the engine
/// does not know, or that has no engine, is looked for as a control group of that name, such
/// as LXC's. One that does not run yet is waited for.
pub fn with_guest<T>(
    ctx: &Context,
    guest: &Target,
    mut run: impl FnMut(&Target, Option<Duration>) -> Result<T>,
) -> Result<T> {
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
    // Only where the container itself was the trouble.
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
