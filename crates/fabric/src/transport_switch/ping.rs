//! Pings other hosts through a hub, with packets of the containers' full size.

use std::time::Duration;

use super::map_in_parallel;
use netpipe_base::Result;
use netpipe_plan::router::{LocalOverlayConfig, names};
use netpipe_registry::fabric::FabricHosts;
use netpipe_sys::firewall::IpFamily;
use netpipe_sys::netns::Netns;
use netpipe_sys::reachability;
use netpipe_sys::signal::Interrupt;

const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the names of those `hosts` that have not answered within `timeout`. Each gets at least
/// one attempt.
pub(super) fn find_silent_hosts(
    hub: &Netns,
    overlay: &LocalOverlayConfig,
    hosts: &FabricHosts,
    timeout: Duration,
    interrupt: &Interrupt,
) -> Result<Vec<String>> {
    let results = hub.run_inside(|| {
        map_in_parallel(&hosts.0, |(name, (node, vtep))| {
            let address = names::overlay_next_hop_ip_of_host(node.number, IpFamily::V4);
            let mtu = overlay.inner_mtu_to_peer(vtep.mtu);
            let retry_timer = interrupt.new_interruptible_retry_timer(timeout, RETRY_INTERVAL);
            while reachability::measure_unfragmented_rtt(address, mtu).is_none() {
                if !retry_timer.sleep_before_retry()? {
                    return Ok(Some(name.clone()));
                }
            }
            Ok(None)
        })
    })?;
    results.into_iter().filter_map(Result::transpose).collect()
}
