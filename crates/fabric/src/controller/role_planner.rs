//! Decides which hosts manage a fabric and vote in its store, one step at a time. Does no I/O.
//!
//! A *manager* is a host that admits other hosts and, unless the store is an external etcd, runs a
//! Raft *member* of it. A new member starts as a *learner*, without a vote, and is then promoted to
//! a *voter*.

/// The number of managers in a fabric with at least that many eligible hosts. A smaller fabric has
/// one manager, because two voters would both be needed for every write.
const DESIRED_MANAGER_COUNT: usize = 3;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostRoleState {
    pub name: String,
    pub number: u16,
    pub is_manager: bool,
    /// Whether the host may be a manager: it is not behind NAT, not leaving, and not skipped as
    /// unreachable.
    pub is_eligible: bool,
    /// Whether the host's agent runs, and its store member is not broken.
    pub is_live: bool,
    /// Whether the host's agent has been down for a long time, or its store member is broken.
    pub is_lost: bool,
    /// Whether the host reports that its store member keeps exiting or lags.
    pub member_fails: bool,
    /// Whether the host's agent runs, but its new store member has exceeded its time to start.
    pub is_overdue: bool,
    /// The Raft ID of the host's store member, according to the host's record.
    pub member: Option<u64>,
    /// The peer URL that the host's store member must have.
    pub url: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftMemberStatus {
    pub id: u64,
    pub url: String,
    pub votes: bool,
    pub has_started: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RoleStep {
    /// Makes the named hosts managers.
    Appoint(Vec<String>),
    /// Ends the named host's role as a manager.
    Dismiss(String),
    /// Clears the ID of a store member that no longer exists from the named host's record.
    Forget(String),
    /// Adds a learner for the named host, at the given peer URL.
    AddMember(String, String),
    /// Changes a member's peer URL.
    MoveMember(u64, String),
    Promote(u64),
    RemoveMember(u64),
}

/// Returns the next step, or `None` if there is nothing to do for now. `members` is `None` for an
/// external etcd.
pub fn plan_next_manager_or_voter_change(
    hosts: &[HostRoleState],
    members: Option<&[RaftMemberStatus]>,
) -> Option<RoleStep> {
    let raft_members = members.unwrap_or_default();
    let is_voter = |host: &HostRoleState| is_voter(host, members);
    let managers: Vec<_> = hosts.iter().filter(|host| host.is_manager).collect();

    if let Some(step) = plan_raft_member_correction(hosts, raft_members) {
        return Some(step);
    }

    // Decide how many managers the fabric needs, which stay, and which hosts could be added.
    let eligible = hosts.iter().filter(|host| host.is_eligible);
    let desired_count = if eligible.clone().count() >= DESIRED_MANAGER_COUNT {
        DESIRED_MANAGER_COUNT
    } else {
        1
    };
    let spare: Vec<_> = eligible
        .filter(|host| !host.is_manager && host.is_live)
        .collect();

    let kept = choose_managers_to_keep(&managers, members, desired_count, spare.len());

    // Appoint managers if that reaches the desired count, or if no manager would be left.
    let missing = desired_count - kept.len();
    let can_reach_desired_count = missing > 0 && spare.len() >= missing;
    if can_reach_desired_count || (kept.is_empty() && !spare.is_empty()) {
        let chosen = spare.iter().take(missing);
        return Some(RoleStep::Appoint(
            chosen.map(|host| host.name.clone()).collect(),
        ));
    }

    // Dismiss a surplus manager, preferably a dead one, if the store can do without it.
    let mut surplus: Vec<_> = managers
        .iter()
        .filter(|host| !kept.contains(host))
        .collect();
    surplus.sort_by_key(|host| (host.is_live, host.is_eligible));
    let can_dismiss = |host: &HostRoleState| can_spare_manager(host, &managers, members);
    if let Some(host) = surplus.into_iter().find(|host| can_dismiss(host)) {
        return Some(RoleStep::Dismiss(host.name.clone()));
    }

    // An external etcd has no members to manage.
    members?;

    // No other host can replace a failing manager, so remove its store member. A later step adds a
    // new member on the same host.
    let failing = kept.iter().find(|host| {
        if is_voter(host) {
            host.member_fails && can_dismiss(host)
        } else {
            host.is_overdue
        }
    });
    if let Some(id) = failing.and_then(|host| host.member) {
        return Some(RoleStep::RemoveMember(id));
    }

    // Give each live manager a store member.
    if let Some(host) = kept
        .iter()
        .find(|host| host.member.is_none() && host.is_live)
    {
        return Some(RoleStep::AddMember(host.name.clone(), host.url.clone()));
    }

    // Start both learners before promoting either, so that there are two voters only briefly.
    let is_ready = |host: &&HostRoleState| {
        let has_started = find_member(host, raft_members).is_some_and(|member| member.has_started);
        is_voter(host) || (host.is_live && has_started)
    };
    let is_complete = kept.len() == desired_count && kept.iter().all(is_ready);
    if !is_complete {
        return None;
    }
    let learner = kept.iter().find(|host| !is_voter(host))?;
    learner.member.map(RoleStep::Promote)
}

fn find_member<'a>(
    host: &HostRoleState,
    members: &'a [RaftMemberStatus],
) -> Option<&'a RaftMemberStatus> {
    members.iter().find(|member| Some(member.id) == host.member)
}

/// Returns whether a manager votes. With an external etcd (no `members`), every manager counts.
fn is_voter(host: &HostRoleState, members: Option<&[RaftMemberStatus]>) -> bool {
    members.is_none_or(|members| find_member(host, members).is_some_and(|member| member.votes))
}

/// Chooses at most `desired_count` managers that stay. `spare_count` is the number of live hosts
/// that could become managers.
fn choose_managers_to_keep<'a>(
    managers: &[&'a HostRoleState],
    members: Option<&[RaftMemberStatus]>,
    desired_count: usize,
    spare_count: usize,
) -> Vec<&'a HostRoleState> {
    let mut kept: Vec<_> = managers
        .iter()
        .copied()
        .filter(|host| host.is_eligible)
        .collect();
    kept.sort_by_key(|host| (host.is_lost, !is_voter(host, members), host.number));
    kept.truncate(desired_count);

    // Drop a lost manager only if a spare host can replace it. The spare hosts that are needed to
    // reach `desired_count` do not count.
    let replacements = spare_count.saturating_sub(desired_count - kept.len());
    for _ in 0..replacements {
        kept.pop_if(|host| host.is_lost);
    }
    kept
}

/// Returns whether the fabric can do without the manager `host`: either it does not vote, or a
/// majority of the other voters are live. With an external etcd, one other live manager is enough.
fn can_spare_manager(
    host: &HostRoleState,
    managers: &[&HostRoleState],
    members: Option<&[RaftMemberStatus]>,
) -> bool {
    let other_voters = managers
        .iter()
        .filter(|other| other.name != host.name && is_voter(other, members));
    let live_count = other_voters.clone().filter(|other| other.is_live).count();
    let required_live = if members.is_some() {
        other_voters.count() / 2 + 1
    } else {
        1
    };
    !is_voter(host, members) || live_count >= required_live
}

/// Returns the next step that makes the Raft members match the managers' records.
fn plan_raft_member_correction(
    hosts: &[HostRoleState],
    members: &[RaftMemberStatus],
) -> Option<RoleStep> {
    let host_of = |member: &RaftMemberStatus| {
        hosts
            .iter()
            .find(|host| host.is_manager && host.member == Some(member.id))
    };

    for member in members {
        match host_of(member) {
            None if members.len() > 1 => return Some(RoleStep::RemoveMember(member.id)),
            Some(host) if host.url != member.url => {
                return Some(RoleStep::MoveMember(member.id, host.url.clone()));
            }
            _ => {}
        }
    }

    let is_unknown = |id| members.iter().all(|member| member.id != id);
    let stale = hosts
        .iter()
        .find(|host| host.member.is_some_and(is_unknown));
    stale.map(|host| RoleStep::Forget(host.name.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A simulated fabric whose members start as soon as they are added. It asserts that the quorum
    /// is never lost.
    struct SimulatedFabric {
        hosts: Vec<HostRoleState>,
        members: Vec<RaftMemberStatus>,
        last_id: u64,
    }

    impl SimulatedFabric {
        fn new(count: u16) -> Self {
            let id = 1;
            let url = "1".into();
            let votes = true;
            let has_started = true;
            let mut fabric = Self {
                hosts: Vec::new(),
                members: vec![RaftMemberStatus {
                    id,
                    url,
                    votes,
                    has_started,
                }],
                last_id: 1,
            };
            for number in 1..=count {
                fabric.add_host(number);
            }
            (fabric.hosts[0].is_manager, fabric.hosts[0].member) = (true, Some(1));
            fabric.run_until_stable();
            fabric
        }

        fn add_host(&mut self, number: u16) {
            self.hosts.push(HostRoleState {
                name: number.to_string(),
                number,
                is_manager: false,
                is_eligible: true,
                is_live: true,
                is_lost: false,
                member_fails: false,
                is_overdue: false,
                member: None,
                url: number.to_string(),
            });
        }

        fn host_mut(&mut self, name: &str) -> &mut HostRoleState {
            self.hosts
                .iter_mut()
                .find(|host| host.name == name)
                .unwrap()
        }

        fn mark_host_lost(&mut self, name: &str) {
            (self.host_mut(name).is_live, self.host_mut(name).is_lost) = (false, true);
        }

        /// Applies steps until none is left, and returns the voters' URLs.
        fn run_until_stable(&mut self) -> String {
            for _ in 0..50 {
                let voters: Vec<_> = self.members.iter().filter(|member| member.votes).collect();
                let is_live = |member: &RaftMemberStatus| {
                    self.hosts
                        .iter()
                        .any(|host| host.member == Some(member.id) && host.is_live)
                };
                assert!(
                    voters.iter().filter(|member| is_live(member)).count() > voters.len() / 2,
                    "no majority"
                );

                let Some(step) =
                    plan_next_manager_or_voter_change(&self.hosts, Some(&self.members))
                else {
                    let mut urls: Vec<_> =
                        voters.iter().map(|member| member.url.as_str()).collect();
                    urls.sort_unstable();
                    return urls.join(" ");
                };
                self.apply_step(step);
            }
            panic!("it never ends");
        }

        fn apply_step(&mut self, step: RoleStep) {
            let index_of = |members: &[RaftMemberStatus], id| {
                members.iter().position(|member| member.id == id).unwrap()
            };
            match step {
                RoleStep::Appoint(names) => {
                    for name in &names {
                        self.host_mut(name).is_manager = true;
                    }
                }
                RoleStep::Dismiss(name) => self.host_mut(&name).is_manager = false,
                RoleStep::Forget(name) => self.host_mut(&name).member = None,
                RoleStep::AddMember(name, url) => {
                    self.last_id += 1;
                    let id = self.last_id;
                    let votes = false;
                    let has_started = true;
                    self.host_mut(&name).member = Some(id);
                    self.members.push(RaftMemberStatus {
                        id,
                        url,
                        votes,
                        has_started,
                    });
                }
                RoleStep::MoveMember(id, url) => {
                    let index = index_of(&self.members, id);
                    self.members[index].url = url;
                }
                RoleStep::Promote(id) => {
                    let index = index_of(&self.members, id);
                    self.members[index].votes = true;
                }
                RoleStep::RemoveMember(id) => self.members.retain(|member| member.id != id),
            }
        }
    }

    #[test]
    fn one_voter_for_two_hosts_and_three_from_the_third_on() {
        let voters = [1, 2, 3, 4, 9].map(|count| SimulatedFabric::new(count).run_until_stable());
        assert_eq!(voters, ["1", "1", "1 2 3", "1 2 3", "1 2 3"]);
    }

    #[test]
    fn a_host_that_is_off_or_behind_nat_is_no_third() {
        let mut fabric = SimulatedFabric::new(2);
        fabric.add_host(3);
        fabric.host_mut("3").is_live = false;
        assert_eq!(fabric.run_until_stable(), "1");
        (
            fabric.host_mut("3").is_live,
            fabric.host_mut("3").is_eligible,
        ) = (true, false);
        assert_eq!(fabric.run_until_stable(), "1");
    }

    #[test]
    fn a_lost_voter_is_replaced_only_by_a_host_that_is_there() {
        let mut fabric = SimulatedFabric::new(3);
        fabric.host_mut("2").is_live = false;
        fabric.add_host(4);
        assert_eq!(fabric.run_until_stable(), "1 2 3", "it may be rebooting");

        fabric.mark_host_lost("2");
        assert_eq!(fabric.run_until_stable(), "1 3 4");
        fabric.mark_host_lost("1");
        assert_eq!(fabric.run_until_stable(), "1 3 4");
        (fabric.host_mut("2").is_live, fabric.host_mut("2").is_lost) = (true, false);
        assert_eq!(fabric.run_until_stable(), "2 3 4");
    }

    #[test]
    fn a_failing_voter_gets_a_new_member_if_no_host_is_spare() {
        let mut fabric = SimulatedFabric::new(3);
        let before = fabric.host_mut("2").member;
        fabric.mark_host_lost("2");
        fabric.host_mut("2").member_fails = true;
        assert_eq!(fabric.run_until_stable(), "1 3");

        let host = fabric.host_mut("2");
        (host.is_live, host.is_lost, host.member_fails) = (true, false, false);
        assert_eq!(fabric.run_until_stable(), "1 2 3");
        assert_ne!(fabric.host_mut("2").member, before);
    }

    #[test]
    fn a_learner_that_never_starts_gets_a_new_member_if_no_host_is_spare() {
        let mut fabric = SimulatedFabric::new(2);
        fabric.add_host(3);
        fabric.apply_step(RoleStep::Appoint(vec!["2".into(), "3".into()]));
        fabric.apply_step(RoleStep::AddMember("2".into(), "2".into()));
        fabric.members[1].has_started = false;
        assert_eq!(fabric.run_until_stable(), "1");

        fabric.mark_host_lost("2");
        assert_eq!(fabric.run_until_stable(), "1");
        assert_eq!(fabric.members.len(), 3, "its host may be off");
        fabric.host_mut("2").is_overdue = true;
        assert_eq!(fabric.run_until_stable(), "1");
        assert_eq!(fabric.host_mut("2").member, None);

        let host = fabric.host_mut("2");
        (host.is_live, host.is_lost, host.is_overdue) = (true, false, false);
        assert_eq!(fabric.run_until_stable(), "1 2 3");
    }

    #[test]
    fn a_voter_hands_over_before_it_leaves() {
        for (count, expected_voters) in [(2, "2"), (3, "2"), (4, "2 3 4")] {
            let mut fabric = SimulatedFabric::new(count);
            fabric.host_mut("1").is_eligible = false;
            assert_eq!(fabric.run_until_stable(), expected_voters);
            assert!(!fabric.host_mut("1").is_manager && fabric.host_mut("1").member.is_none());
        }
    }

    #[test]
    fn nobody_leaves_a_majority_that_needs_it() {
        let mut fabric = SimulatedFabric::new(2);
        fabric.mark_host_lost("2");
        fabric.host_mut("1").is_eligible = false;
        assert_eq!(fabric.run_until_stable(), "1");
    }

    #[test]
    fn a_removed_host_and_a_new_address_are_followed() {
        let mut fabric = SimulatedFabric::new(3);
        fabric.host_mut("2").url = "5".into();
        assert_eq!(fabric.run_until_stable(), "1 3 5");
        fabric.hosts.retain(|host| host.name != "3");
        assert_eq!(fabric.run_until_stable(), "1");
    }
}
