//! Keeps a host that accepts no incoming connections from being made a manager. A router may
//! forward just the tunnel's port, and the host cannot detect that itself, so it is probed from
//! outside.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use netpipe_registry::fabric::{FabricHosts, FabricRecord};
use netpipe_sys::reachability::{self, TcpProbeResult};

/// How long a host is skipped as a manager candidate after it refuses a connection. The time is
/// short, because a restarting controller refuses connections too.
const SKIP_DURATION_AFTER_REFUSAL: Duration = Duration::from_secs(2);
/// How long a host is skipped after a probe times out. The time is long, because such probes are
/// slow.
const SKIP_DURATION_AFTER_TIMEOUT: Duration = Duration::from_secs(20);

/// The hosts that are skipped as manager candidates, and until when.
#[derive(Default)]
pub struct UnreachableCandidates(BTreeMap<String, Instant>);

impl UnreachableCandidates {
    pub fn contains(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|until| Instant::now() < *until)
    }

    /// Returns whether all hosts in `names` accept a connection on the control port. A host that
    /// does not is skipped as a candidate for a while. Names that are not in `hosts` are ignored.
    pub fn probe_and_mark_unreachable(
        &mut self,
        names: &[String],
        fabric: &FabricRecord,
        hosts: &FabricHosts,
    ) -> bool {
        self.0.retain(|name, _| hosts.0.contains_key(name));

        let mut all_accept = true;
        for (name, (_, vtep)) in names.iter().filter_map(|name| hosts.0.get_key_value(name)) {
            let address = SocketAddr::new(vtep.address, fabric.control_port);
            let skip_duration = match reachability::probe_tcp_port(address) {
                TcpProbeResult::Accepted => {
                    self.0.remove(name);
                    continue;
                }
                TcpProbeResult::Refused => SKIP_DURATION_AFTER_REFUSAL,
                TcpProbeResult::NoReply => SKIP_DURATION_AFTER_TIMEOUT,
            };

            let previous = self.0.insert(name.clone(), Instant::now() + skip_duration);
            if previous.is_none() {
                tracing::warn!(
                    "host `{name}` cannot be a manager while {address} accepts no connections"
                );
            }
            all_accept = false;
        }
        all_accept
    }
}
