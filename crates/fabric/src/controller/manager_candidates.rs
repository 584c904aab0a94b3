//! Finds the hosts that cannot be managers because no connection gets to them.
//!
//! A host does not know that itself: its router may forward the transport's port alone, or a firewall on the way
//! may close the others.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use netpipe_registry::fabric::{FabricHosts, FabricRecord};
use netpipe_sys::reachability::{self, TcpProbeResult};

/// How long a host is passed over after a refusal, which a restart of its controller causes too, and after silence,
/// which takes long to find.
const SKIP_DURATION_AFTER_REFUSAL: Duration = Duration::from_secs(2);
const SKIP_DURATION_AFTER_TIMEOUT: Duration = Duration::from_secs(20);

/// The hosts that are passed over, and until when.
#[derive(Default)]
pub struct UnreachableCandidates(BTreeMap<String, Instant>);

impl UnreachableCandidates {
    pub fn contains(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|end| Instant::now() < *end)
    }

    /// Whether all these hosts accept a connection on the control port. The others are passed over for a while.
    pub fn probe_and_mark_unreachable(
        &mut self,
        names: &[String],
        fabric: &FabricRecord,
        hosts: &FabricHosts,
    ) -> bool {
        self.0.retain(|name, _| hosts.0.contains_key(name));
        let mut all_accept = true;
        for (name, (_, vtep)) in names.iter().filter_map(|it| hosts.0.get_key_value(it)) {
            let to = SocketAddr::new(vtep.address, fabric.control_port);
            let pause = match reachability::probe_tcp_port(to) {
                TcpProbeResult::Accepted => {
                    self.0.remove(name);
                    continue;
                }
                TcpProbeResult::Refused => SKIP_DURATION_AFTER_REFUSAL,
                TcpProbeResult::Silence => SKIP_DURATION_AFTER_TIMEOUT,
            };
            let earlier = self.0.insert(name.clone(), Instant::now() + pause);
            if earlier.is_none() {
                tracing::warn!(
                    "host `{name}` cannot be a manager while {to} accepts no connections"
                );
            }
            all_accept = false;
        }
        all_accept
    }
}
