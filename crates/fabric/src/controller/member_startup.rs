//! Notices when a host that was made a manager fails to start its store member. Does no I/O.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::controller::role_planner::RaftMemberStatus;
use netpipe_spec::HexBytes32;

/// How long a new store member may take to start, from when it was first seen.
const START_TIMEOUT: Duration = Duration::from_mins(1);

/// How long a host is barred from being a manager after its store member failed to start. The time
/// counts from when that member was first seen.
const COOLDOWN: Duration = Duration::from_mins(10);

/// How many times the wait for a host's store member may double. See
/// `MemberStartupTimers::overdue_timeout`.
const MAX_TIMEOUT_DOUBLINGS: u32 = 6;

/// How late a new store member is in starting, from least to most.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartupLateness {
    Fine,
    /// The member has missed `START_TIMEOUT`, so another host should take its host's place.
    Stuck,
    /// The member has also missed its host's overdue timeout. If no other host can take over, its
    /// host should get a new member. For a host's first member the two timeouts are equal, so it
    /// goes straight from `Fine` to `Overdue`.
    Overdue,
}

/// The startup timers, keyed by host key digest, so that a later host of the same name inherits
/// nothing.
#[derive(Default)]
pub struct MemberStartupTimers {
    /// When each host's store member was first seen as added but not yet started.
    first_seen: BTreeMap<HexBytes32, Instant>,
    /// For each manager, how many of its members in a row were overdue.
    overdue_counts: BTreeMap<HexBytes32, u32>,
}

impl MemberStartupTimers {
    pub fn drop_timers_of_departed_hosts(&mut self, exists: impl Fn(HexBytes32) -> bool) {
        self.first_seen.retain(|host_key, _| exists(*host_key));
        self.overdue_counts.retain(|host_key, _| exists(*host_key));
    }

    /// Updates the host's timer, and returns how late its member is. `member` is `None` if the host
    /// has no member in the store's cluster.
    pub fn update_timer_and_classify_lateness(
        &mut self,
        host_key: HexBytes32,
        is_manager: bool,
        member: Option<&RaftMemberStatus>,
        now: Instant,
    ) -> StartupLateness {
        let is_starting = member.is_some_and(|member| !member.has_started);
        if is_starting {
            return self.classify_starting_member_lateness(host_key, now);
        }
        if !is_manager {
            return self.classify_dismissed_manager_lateness(host_key, now);
        }

        if member.is_some() {
            self.clear_timers_of_started_member(host_key);
        } else {
            self.stop_timer_of_manager_without_member(host_key, now);
        }
        StartupLateness::Fine
    }

    fn classify_starting_member_lateness(
        &mut self,
        host_key: HexBytes32,
        now: Instant,
    ) -> StartupLateness {
        let waited = now - *self.first_seen.entry(host_key).or_insert(now);
        if waited >= self.overdue_timeout(host_key) {
            StartupLateness::Overdue
        } else if waited >= START_TIMEOUT {
            StartupLateness::Stuck
        } else {
            StartupLateness::Fine
        }
    }

    /// Returns `Stuck` for a dismissed manager whose member never started, until its cooldown ends.
    fn classify_dismissed_manager_lateness(
        &mut self,
        host_key: HexBytes32,
        now: Instant,
    ) -> StartupLateness {
        self.overdue_counts.remove(&host_key);
        // A dismissed host still has the timer of the member that never started. Keeping that timer
        // is what bars the host. A host that was dismissed before its member was late is not
        // barred.
        if let Some(&first_seen) = self.first_seen.get(&host_key)
            && (START_TIMEOUT..COOLDOWN).contains(&(now - first_seen))
        {
            return StartupLateness::Stuck;
        }
        self.first_seen.remove(&host_key);
        StartupLateness::Fine
    }

    fn clear_timers_of_started_member(&mut self, host_key: HexBytes32) {
        self.first_seen.remove(&host_key);
        self.overdue_counts.remove(&host_key);
    }

    /// Stops the timer of a manager that has no member. If its last member was removed while
    /// overdue, the next one gets more time.
    fn stop_timer_of_manager_without_member(&mut self, host_key: HexBytes32, now: Instant) {
        if let Some(first_seen) = self.first_seen.remove(&host_key)
            && now - first_seen >= self.overdue_timeout(host_key)
        {
            *self.overdue_counts.entry(host_key).or_default() += 1;
        }
    }

    /// Returns the time after which the host's member is `Overdue`. It starts at `START_TIMEOUT`
    /// and doubles with each overdue member, because the store's snapshot may just be slow to
    /// arrive.
    fn overdue_timeout(&self, host_key: HexBytes32) -> Duration {
        let overdue_count = self.overdue_counts.get(&host_key).copied().unwrap_or(0);
        START_TIMEOUT * (1 << overdue_count.min(MAX_TIMEOUT_DOUBLINGS))
    }
}

#[cfg(test)]
mod tests {
    use super::StartupLateness::{Fine, Overdue, Stuck};
    use super::*;

    /// A host as the acting manager sees it in one round.
    #[derive(Clone, Copy)]
    struct Host {
        key: u8,
        is_manager: bool,
        /// `None` if the host has no member.
        has_member_started: Option<bool>,
    }

    const NO_MEMBER: Host = Host { key: 1, is_manager: true, has_member_started: None };
    const STARTING: Host = Host { has_member_started: Some(false), ..NO_MEMBER };
    const STARTED: Host = Host { has_member_started: Some(true), ..NO_MEMBER };
    const DISMISSED: Host = Host { is_manager: false, ..NO_MEMBER };
    const OTHER_HOST: Host = Host { key: 2, ..DISMISSED };

    /// Each row has the time in seconds, the host at that time, and the expected lateness.
    fn assert_startup_states(rows: &[(u64, Host, StartupLateness)]) {
        let mut timers = MemberStartupTimers::default();
        let begin = Instant::now();
        for &(seconds, host, expected) in rows {
            let member = host.has_member_started.map(|has_started| RaftMemberStatus {
                id: 1,
                url: String::new(),
                votes: false,
                has_started,
            });
            let key = HexBytes32::sha256(&[host.key]);
            let now = begin + Duration::from_secs(seconds);
            let state = timers.update_timer_and_classify_lateness(
                key,
                host.is_manager,
                member.as_ref(),
                now,
            );
            assert_eq!(state, expected, "after {seconds} s");
        }
    }

    #[test]
    fn the_overdue_timeout_doubles_after_an_overdue_member_and_resets_after_a_start() {
        assert_startup_states(&[
            (0, STARTING, Fine),
            (60, STARTING, Overdue),
            (61, NO_MEMBER, Fine),
            (62, NO_MEMBER, Fine),
            (70, STARTING, Fine),
            (189, STARTING, Stuck),
            (190, STARTING, Overdue),
            (191, STARTED, Fine),
            (200, STARTING, Fine),
            (260, STARTING, Overdue),
        ]);
    }

    #[test]
    fn only_the_dismissed_host_counts_as_stuck_until_its_cooldown_ends() {
        assert_startup_states(&[
            (0, STARTING, Fine),
            (61, DISMISSED, Stuck),
            (62, OTHER_HOST, Fine),
            (599, DISMISSED, Stuck),
            (600, DISMISSED, Fine),
        ]);
    }
}
