//! An engine's call to connect a container to one of its networks, or to disconnect it.

use crate::error::{Error, Result};
use crate::ops::Context;
use crate::registry::record::{AttachmentRecord, EngineNetwork};
use crate::spec::{Target, shown};

/// An engine's call for one container.
#[derive(Debug, Clone)]
pub struct Called {
    /// The container's name.
    pub target: Target,
    /// Its network namespace; none if the engine itself moves and configures the link.
    pub sandbox: Option<Target>,
    pub network: EngineNetwork,
}

/// Whether the link is only created, and left on the host for the engine.
pub(crate) fn is_left_outside(ctx: &Context) -> bool {
    let called = ctx.called.as_ref();
    called.is_some_and(|called| called.sandbox.is_none())
}

/// Refuses to change an engine's link except on that engine's call.
pub(crate) fn refuse_engines(ctx: &Context, record: &AttachmentRecord) -> Result<()> {
    let Some(network) = record
        .engine_network
        .as_ref()
        .filter(|_| ctx.called.is_none())
    else {
        return Ok(());
    };
    let (target, ifname) = (&record.owner.target, &record.owner.ifname);
    Err(Error::conflict(format!(
        "`{ifname}` of `{target}` is in the {}, whose engine manages it",
        shown(&network.name.to_string())
    ))
    .hint(match network.engine_and_name() {
        Some((engine, name)) => format!("{engine} network disconnect {} {target}", shown(name)),
        None => "disconnect the container with its engine".into(),
    }))
}
