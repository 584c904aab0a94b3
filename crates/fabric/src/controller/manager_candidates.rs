//! Finds the hosts that cannot be managers because they accept no incoming connections.
//!
//! A host cannot detect that itself: its router may forward only the transport's port, or a
//! firewall on the path may block the other ports.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use netpipe_registry::fabric::{FabricHosts, FabricRecord};
use netpipe_sys::reachability::{self, TcpProbeResult};

/// How long a host is skipped as a candidate. The time is short after a refused connection, which a
/// restarting controller also causes, and long after a timeout, which is slow to detect.
const SKIP_DURATION_AFTER_REFUSAL: Duration = Duration::from_secs(2);
const SKIP_DURATION_AFTER_TIMEOUT: Duration = Duration::from_secs(20);

/// The hosts that are skipped as manager candidates, and until when.
#[derive(Default)]
pub struct UnreachableCandidates(BTreeMap<String, Instant>);

impl UnreachableCandidates {
    pub fn contains(&self, name: &str) -> bool {
        self.0
            .get(name)
            .is_some_and(|until| Instant::now() < *until)
    }

    /// Returns whether all of `names` accept a connection on the control port. Those that do not
    /// are skipped for a while.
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
