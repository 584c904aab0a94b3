//! Tracks how long new store members take to start, for the manager that assigns the roles. A
//! *manager* is a host that runs a *member* of the fabric's store; a *dismissed* manager has lost
//! that role. Does no I/O.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::controller::role_planner::RaftMemberStatus;
use netpipe_spec::HexBytes32;

/// How long a new store member may take to start, from when it was first seen.
const START_TIMEOUT: Duration = Duration::from_mins(1);

/// How long a host is barred from being a manager after its store member failed to start. The time
/// counts from when that member was first seen.
const COOLDOWN: Duration = Duration::from_mins(10);

/// The maximum number of doublings of the timeout after which a new store member counts as
/// `Overdue`. The timeout doubles each time a host's member is overdue, because the store's
/// snapshot may just be slow to arrive. The timeout for `Stuck` is fixed.
const MAX_TIMEOUT_DOUBLINGS: u32 = 6;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NewRaftMemberStartupLateness {
    Fine,
    /// The store member is late in starting, so another host should take its host's place.
    Stuck,
    /// The store member is very late in starting. If no other host can take over, its host should
    /// get a new member.
    Overdue,
}

/// The startup timers, keyed by host key digest, so that a later host of the same name inherits
/// nothing.
#[derive(Default)]
pub struct MemberStartupTimers {
    /// When each host's store member was first seen as added but not yet started.
    since: BTreeMap<HexBytes32, Instant>,
    /// For each manager, how many of its members in a row were overdue.
    overdue_counts: BTreeMap<HexBytes32, u32>,
}

impl MemberStartupTimers {
    pub fn retain_hosts(&mut self, exists: impl Fn(HexBytes32) -> bool) {
        self.since.retain(|host, _| exists(*host));
        self.overdue_counts.retain(|host, _| exists(*host));
    }

    /// Updates the host's timer, and returns how late its member is. `member` is `None` if the host
    /// has no member in the store's cluster.
    pub fn update_and_classify(
        &mut self,
        host: HexBytes32,
        is_manager: bool,
        member: Option<&RaftMemberStatus>,
        now: Instant,
    ) -> NewRaftMemberStartupLateness {
        let overdue_count = self.overdue_counts.get(&host).copied().unwrap_or(0);
        let overdue_timeout = START_TIMEOUT * (1 << overdue_count.min(MAX_TIMEOUT_DOUBLINGS));

        if member.is_some_and(|member| !member.has_started) {
            let waited = now - *self.since.entry(host).or_insert(now);
            return if waited >= overdue_timeout {
                NewRaftMemberStartupLateness::Overdue
            } else if waited >= START_TIMEOUT {
                NewRaftMemberStartupLateness::Stuck
            } else {
                NewRaftMemberStartupLateness::Fine
            };
        }

        // The member has started, or the host has no member.
        let since = self.since.remove(&host);
        if member.is_some() || !is_manager {
            self.overdue_counts.remove(&host);
        } else if since.is_some_and(|since| now - since >= overdue_timeout) {
            self.overdue_counts.insert(host, overdue_count + 1);
        }

        // A dismissed manager still counts as stuck until its cooldown ends.
        if !is_manager
            && let Some(since) = since
            && (START_TIMEOUT..COOLDOWN).contains(&(now - since))
        {
            self.since.insert(host, since);
            return NewRaftMemberStartupLateness::Stuck;
        }
        NewRaftMemberStartupLateness::Fine
    }
}

#[cfg(test)]
mod tests {
    use super::NewRaftMemberStartupLateness::{Fine, Overdue, Stuck};
    use super::*;

    /// Each row has the time in seconds, the host's key, whether it is a manager, whether its
    /// member has started (`None` if it has no member), and the expected state.
    fn assert_startup_states(rows: &[(u64, u8, bool, Option<bool>, NewRaftMemberStartupLateness)]) {
        let mut timers = MemberStartupTimers::default();
        let begin = Instant::now();
        for &(seconds, key, is_manager, has_started, expected) in rows {
            let member = has_started.map(|has_started| RaftMemberStatus {
                id: 1,
                url: String::new(),
                votes: false,
                has_started,
            });
            let host = HexBytes32::sha256(&[key]);
            let now = begin + Duration::from_secs(seconds);
            let state = timers.update_and_classify(host, is_manager, member.as_ref(), now);
            assert_eq!(state, expected, "after {seconds} s");
        }
    }

    #[test]
    fn each_member_of_a_host_gets_twice_the_time_until_one_starts() {
        assert_startup_states(&[
            (0, 1, true, Some(false), Fine),
            (60, 1, true, Some(false), Overdue),
            (61, 1, true, None, Fine),
            (62, 1, true, None, Fine),
            (70, 1, true, Some(false), Fine),
            (189, 1, true, Some(false), Stuck),
            (190, 1, true, Some(false), Overdue),
            (191, 1, true, Some(true), Fine),
            (200, 1, true, Some(false), Fine),
            (260, 1, true, Some(false), Overdue),
        ]);
    }

    #[test]
    fn a_dismissed_host_is_skipped_for_a_while_and_its_successor_is_not() {
        assert_startup_states(&[
            (0, 1, true, Some(false), Fine),
            (61, 1, false, None, Stuck),
            (62, 2, false, None, Fine),
            (599, 1, false, None, Stuck),
            (600, 1, false, None, Fine),
        ]);
    }
}
