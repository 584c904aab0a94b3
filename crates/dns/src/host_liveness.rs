//! Decides which of the hosts that share a store count as dead.
//!
//! A host's agent keeps a key in the store under a lease. The key also disappears when the agent
//! merely restarts, so a host gets a grace period. When the store has trouble, all leases may
//! expire together, so missing keys prove nothing until this host's own has lasted that long.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// How long an agent's key may be missing, for example during a restart, before its host counts as
/// dead. After a power cut, the key's lease adds another 10 s.
const AGENT_ABSENCE_GRACE_PERIOD: Duration = Duration::from_secs(4);

#[derive(Debug, Default, Clone)]
pub struct HostLiveness {
    /// The name of this host.
    host: String,
    /// The hosts whose agent currently holds its leased key.
    agents: BTreeSet<String>,
    /// The hosts whose agent's key has recently disappeared, each with the time of the
    /// disappearance.
    absent_since: BTreeMap<String, Instant>,
    /// When this host's own agent key appeared in the store. `None` while that key is missing, as
    /// when the store is not shared or has let all leases expire.
    own_key_since: Option<Instant>,
}

impl HostLiveness {
    pub fn new(host: &str) -> Self {
        Self { host: host.into(), ..Self::default() }
    }

    pub fn set_agent_present(&mut self, host: &str, has_key: bool, now: Instant) {
        if host == self.host {
            self.own_key_since = has_key.then(|| self.own_key_since.unwrap_or(now));
        }

        self.absent_since.retain(|_, since| now < *since + AGENT_ABSENCE_GRACE_PERIOD);
        if has_key {
            self.agents.insert(host.into());
        } else if self.agents.remove(host) {
            self.absent_since.insert(host.into(), now);
        }
    }

    pub fn set_present_agents(&mut self, hosts: &BTreeSet<String>, now: Instant) {
        for host in self.agents.clone().symmetric_difference(hosts) {
            self.set_agent_present(host, hosts.contains(host), now);
        }
    }

    /// Returns the time until the next grace period ends, when a host may become dead without any
    /// change in the store. Returns `None` if no grace period is running.
    pub fn time_until_next_grace_expiry(&self, now: Instant) -> Option<Duration> {
        self.absent_since
            .values()
            .chain(&self.own_key_since)
            .filter_map(|since| (*since + AGENT_ABSENCE_GRACE_PERIOD).checked_duration_since(now))
            .min()
    }

    /// Returns whether a host's agent has had no key for the grace period. No host is dead until
    /// this host's own key has existed for that long.
    pub fn is_dead(&self, host: &str, now: Instant) -> bool {
        let is_over = |since: &Instant| *since + AGENT_ABSENCE_GRACE_PERIOD <= now;
        self.own_key_since.as_ref().is_some_and(is_over)
            && !self.agents.contains(host)
            && self.absent_since.get(host).is_none_or(is_over)
    }
}

#[cfg(test)]
mod tests {
    use super::{AGENT_ABSENCE_GRACE_PERIOD, HostLiveness, Instant};

    #[test]
    fn a_host_is_dead_once_its_key_has_been_missing_for_a_while() {
        let mut hosts = HostLiveness::new("h1");
        let start = Instant::now();
        let at = |graces: u32| start + AGENT_ABSENCE_GRACE_PERIOD * graces;
        assert!(!hosts.is_dead("h2", at(9)), "no key at all");

        hosts.set_present_agents(&["h1".into(), "h2".into()].into(), at(0));
        assert!(!hosts.is_dead("h2", at(9)));
        assert!(!hosts.is_dead("h3", at(0)) && hosts.is_dead("h3", at(1)));

        hosts.set_agent_present("h2", false, at(2));
        assert!(!hosts.is_dead("h2", at(2)) && hosts.is_dead("h2", at(3)));

        hosts.set_agent_present("h2", true, at(4));
        assert!(!hosts.is_dead("h2", at(9)));
    }

    #[test]
    fn leases_that_expire_together_remove_nothing() {
        let mut hosts = HostLiveness::new("h1");
        let start = Instant::now();
        let at = |graces: u32| start + AGENT_ABSENCE_GRACE_PERIOD * graces;
        hosts.set_present_agents(&["h1".into(), "h2".into()].into(), at(0));
        hosts.set_present_agents(&[].into(), at(2));

        assert!(!hosts.is_dead("h1", at(9)) && !hosts.is_dead("h2", at(9)));
        hosts.set_agent_present("h1", true, at(9));
        assert!(!hosts.is_dead("h2", at(9)) && hosts.is_dead("h2", at(10)));
    }
}
