//! Notes which hosts the tunnels' peers are, and queues the tunnels whose hosts have moved or gone.

use std::time::Duration;

use super::AgentSharedResources;
use crate::inbox::WorkKey;
use crate::queue::WorkOutcome;
use netpipe_base::Result;
use netpipe_host::tunnel::hosts;
use netpipe_reconcile::ObjectKind;

pub(super) fn record_peer_hosts_and_queue_tunnels(
    shared: &AgentSharedResources,
) -> Result<WorkOutcome> {
    // The checks of the objects report a store that cannot be read.
    let reader = shared.open_read_context(None);
    let Ok(survey) = reader.and_then(|ctx| hosts::survey(&ctx)) else {
        return Ok(WorkOutcome::Done);
    };

    if survey.has_stale_ends {
        let tunnels = WorkKey::Kind(ObjectKind::Tunnel);
        shared.inbox.add(tunnels, Duration::ZERO);
    }
    if survey.has_unnoted_hosts {
        let ctx = shared.open_write_context(None)?;
        shared.refresh_local_copy_and_log_warnings(&ctx, hosts::note(&ctx))?;
    }
    Ok(WorkOutcome::Done)
}
