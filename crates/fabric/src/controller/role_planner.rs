//! Decides who manages a fabric and votes in its store, one step at a time. No I/O.

/// The number of managers in a fabric with at least that many hosts. A smaller fabric has one, because two voters
/// would both be needed for every write.
const DESIRED_MANAGER_COUNT: usize = 3;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostRoleState {
    pub name: String,
    pub number: u16,
    pub is_manager: bool,
    /// Whether the host is not behind NAT and not leaving.
    pub is_eligible: bool,
    /// Whether its agent runs.
    pub is_live: bool,
    /// Whether its agent has been down for long, or its member is broken.
    pub is_lost: bool,
    /// Whether the host reports that its member exits or lags.
    pub member_fails: bool,
    /// Whether its agent runs, and its new member has had all its time to start.
    pub is_overdue: bool,
    pub member: Option<u64>,
    /// The peer URL that its member must have.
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
    Appoint(Vec<String>),
    Dismiss(String),
    /// Clears a member id that no longer exists from this host's record.
    Forget(String),
    AddMember(String, String),
    MoveMember(u64, String),
    Promote(u64),
    RemoveMember(u64),
}

/// The next step, or `None` if there is nothing to do for now. `members` is `None` in an external etcd.
pub fn plan_next_manager_or_voter_change(
    hosts: &[HostRoleState],
    members: Option<&[RaftMemberStatus]>,
) -> Option<RoleStep> {
    let all = members.unwrap_or_default();
    let member_of = |host: &HostRoleState| all.iter().find(|member| Some(member.id) == host.member);
    let votes = |host: &HostRoleState| {
        members.is_none() || member_of(host).is_some_and(|member| member.votes)
    };
    let managers: Vec<_> = hosts.iter().filter(|host| host.is_manager).collect();
    if let Some(step) = plan_raft_member_correction(hosts, all) {
        return Some(step);
    }
    let eligible = hosts.iter().filter(|host| host.is_eligible);
    let wanted = if eligible.clone().count() >= DESIRED_MANAGER_COUNT {
        DESIRED_MANAGER_COUNT
    } else {
        1
    };
    let spare: Vec<_> = eligible
        .filter(|host| !host.is_manager && host.is_live)
        .collect();
    let mut kept: Vec<_> = managers
        .iter()
        .copied()
        .filter(|host| host.is_eligible)
        .collect();
    kept.sort_by_key(|host| (host.is_lost, !votes(host), host.number));
    kept.truncate(wanted);
    // Replace a lost manager only with a live host that is not needed to reach `wanted`.
    let replacements = spare.len().saturating_sub(wanted - kept.len());
    for _ in 0..replacements {
        kept.pop_if(|host| host.is_lost);
    }
    let missing = wanted - kept.len();
    if missing > 0 && spare.len() >= missing || kept.is_empty() && !spare.is_empty() {
        let chosen = spare.iter().take(missing);
        return Some(RoleStep::Appoint(
            chosen.map(|host| host.name.clone()).collect(),
        ));
    }
    let mut surplus: Vec<_> = managers
        .iter()
        .filter(|host| !kept.contains(host))
        .collect();
    surplus.sort_by_key(|host| (host.is_live, host.is_eligible));
    let can_dismiss = |host: &HostRoleState| {
        let rest = managers
            .iter()
            .filter(|other| other.name != host.name && votes(other));
        let live = rest.clone().filter(|other| other.is_live).count();
        !votes(host)
            || live
                > if members.is_some() {
                    rest.count() / 2
                } else {
                    0
                }
    };
    if let Some(host) = surplus.into_iter().find(|host| can_dismiss(host)) {
        return Some(RoleStep::Dismiss(host.name.clone()));
    }
    members?;
    // No other host can take the place of this manager, so it starts again with a new member.
    let failing = kept.iter().find(|host| {
        if votes(host) {
            host.member_fails && can_dismiss(host)
        } else {
            host.is_overdue
        }
    });
    if let Some(id) = failing.and_then(|host| host.member) {
        return Some(RoleStep::RemoveMember(id));
    }
    if let Some(host) = kept
        .iter()
        .find(|host| host.member.is_none() && host.is_live)
    {
        return Some(RoleStep::AddMember(host.name.clone(), host.url.clone()));
    }
    // Start both learners before promoting either, so that there are two voters only briefly.
    let is_ready = |host: &&HostRoleState| {
        votes(host) || host.is_live && member_of(host).is_some_and(|member| member.has_started)
    };
    let is_complete = kept.len() == wanted && kept.iter().all(is_ready);
    let learner = kept
        .iter()
        .find(|host| !votes(host))
        .filter(|_| is_complete);
    learner.and_then(|host| host.member).map(RoleStep::Promote)
}

/// The next step that makes the members match the managers' records.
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
    let is_gone = |id| members.iter().all(|member| member.id != id);
    let stale = hosts.iter().find(|host| host.member.is_some_and(is_gone));
    stale.map(|host| RoleStep::Forget(host.name.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fabric whose members start as soon as they are added, and that never loses its majority.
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
            let mut scene = Self {
                hosts: Vec::new(),
                members: vec![RaftMemberStatus {
                    id,
                    url,
                    votes,
                    has_started,
                }],
                last_id: 1,
            };
            (1..=count).for_each(|number| scene.add_host(number));
            (scene.hosts[0].is_manager, scene.hosts[0].member) = (true, Some(1));
            scene.run_until_stable();
            scene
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

        /// Runs all steps, and returns the voters.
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
            let at = |members: &[RaftMemberStatus], id| {
                members.iter().position(|member| member.id == id).unwrap()
            };
            match step {
                RoleStep::Appoint(all) => all
                    .iter()
                    .for_each(|name| self.host_mut(name).is_manager = true),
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
                    let at = at(&self.members, id);
                    self.members[at].url = url;
                }
                RoleStep::Promote(id) => {
                    let at = at(&self.members, id);
                    self.members[at].votes = true;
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
        let mut scene = SimulatedFabric::new(2);
        scene.add_host(3);
        scene.host_mut("3").is_live = false;
        assert_eq!(scene.run_until_stable(), "1");
        (scene.host_mut("3").is_live, scene.host_mut("3").is_eligible) = (true, false);
        assert_eq!(scene.run_until_stable(), "1");
    }

    #[test]
    fn a_lost_voter_is_replaced_only_by_a_host_that_is_there() {
        let mut scene = SimulatedFabric::new(3);
        scene.host_mut("2").is_live = false;
        scene.add_host(4);
        assert_eq!(scene.run_until_stable(), "1 2 3", "it may be rebooting");
        scene.mark_host_lost("2");
        assert_eq!(scene.run_until_stable(), "1 3 4");
        scene.mark_host_lost("1");
        assert_eq!(scene.run_until_stable(), "1 3 4");
        (scene.host_mut("2").is_live, scene.host_mut("2").is_lost) = (true, false);
        assert_eq!(scene.run_until_stable(), "2 3 4");
    }

    #[test]
    fn a_failing_voter_gets_a_new_member_if_no_host_is_spare() {
        let mut scene = SimulatedFabric::new(3);
        let before = scene.host_mut("2").member;
        scene.mark_host_lost("2");
        scene.host_mut("2").member_fails = true;
        assert_eq!(scene.run_until_stable(), "1 3");
        let host = scene.host_mut("2");
        (host.is_live, host.is_lost, host.member_fails) = (true, false, false);
        assert_eq!(scene.run_until_stable(), "1 2 3");
        assert_ne!(scene.host_mut("2").member, before);
    }

    #[test]
    fn a_learner_that_never_starts_gets_a_new_member_if_no_host_is_spare() {
        let mut scene = SimulatedFabric::new(2);
        scene.add_host(3);
        scene.apply_step(RoleStep::Appoint(vec!["2".into(), "3".into()]));
        scene.apply_step(RoleStep::AddMember("2".into(), "2".into()));
        scene.members[1].has_started = false;
        assert_eq!(scene.run_until_stable(), "1");
        scene.mark_host_lost("2");
        assert_eq!(scene.run_until_stable(), "1");
        assert_eq!(scene.members.len(), 3, "its host may be off");
        scene.host_mut("2").is_overdue = true;
        assert_eq!(scene.run_until_stable(), "1");
        assert_eq!(scene.host_mut("2").member, None);
        let host = scene.host_mut("2");
        (host.is_live, host.is_lost, host.is_overdue) = (true, false, false);
        assert_eq!(scene.run_until_stable(), "1 2 3");
    }

    #[test]
    fn a_voter_hands_over_before_it_leaves() {
        for (count, left) in [(2, "2"), (3, "2"), (4, "2 3 4")] {
            let mut scene = SimulatedFabric::new(count);
            scene.host_mut("1").is_eligible = false;
            assert_eq!(scene.run_until_stable(), left);
            assert!(!scene.host_mut("1").is_manager && scene.host_mut("1").member.is_none());
        }
    }

    #[test]
    fn nobody_leaves_a_majority_that_needs_it() {
        let mut scene = SimulatedFabric::new(2);
        scene.mark_host_lost("2");
        scene.host_mut("1").is_eligible = false;
        assert_eq!(scene.run_until_stable(), "1");
    }

    #[test]
    fn a_removed_host_and_a_new_address_are_followed() {
        let mut scene = SimulatedFabric::new(3);
        scene.host_mut("2").url = "5".into();
        assert_eq!(scene.run_until_stable(), "1 3 5");
        scene.hosts.retain(|host| host.name != "3");
        assert_eq!(scene.run_until_stable(), "1");
    }
}
