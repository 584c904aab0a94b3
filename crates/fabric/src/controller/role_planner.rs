//! Decides which hosts manage a fabric and vote in its store. Each call looks at the current state
//! and returns just the next step. Does no I/O.

/// The number of managers in a fabric with at least that many eligible hosts. A smaller fabric has
/// one manager, because two voters would both be needed for every write.
const DESIRED_MANAGER_COUNT: usize = 3;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostRoleState {
    pub name: String,
    /// The host's number in the fabric. Among equally good managers, the lowest numbers stay.
    pub number: u16,
    pub is_manager: bool,
    /// Whether the host may be a manager: it is not behind NAT, not leaving, and not skipped as
    /// unreachable.
    pub is_eligible: bool,
    /// Whether the host's agent runs, and its store member is not broken. Only a live host is
    /// appointed, or counts towards a majority.
    pub is_live: bool,
    /// Whether the host's agent has been down for a long time, or its store member is broken. A
    /// lost manager is replaced if possible. During a short outage, a host is neither live nor
    /// lost.
    pub is_lost: bool,
    /// Whether the host reports that its store member keeps exiting or lags. A voter that does so
    /// is replaced or gets a new member, provided that a majority of the other voters are live.
    pub member_fails: bool,
    /// Whether the host's agent runs, but its new store member has exceeded its time to start. Such
    /// a learner gets a new member.
    pub is_overdue: bool,
    /// The Raft ID of the host's store member, according to the host's record.
    pub member: Option<u64>,
    /// The peer URL that the host's store member must have.
    pub url: String,
}

/// A member, as the store's own list of members describes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftMemberStatus {
    pub id: u64,
    pub url: String,
    pub votes: bool,
    pub has_started: bool,
}

/// One change to the managers or to the store's members. A `u64` is a member's Raft ID.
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
    /// Turns a learner into a voter.
    Promote(u64),
    RemoveMember(u64),
}

/// The kind of store that the fabric uses.
#[derive(Clone, Copy)]
enum Store<'a> {
    /// An etcd whose members netpipe does not manage.
    ExternalEtcd,
    /// The fabric's own store, with its members.
    Raft(&'a [RaftMemberStatus]),
}

/// The fabric's managers, and the choice of which of them stay.
struct ManagerSelection<'a> {
    store: Store<'a>,
    /// The number of managers that the fabric should have.
    desired_count: usize,
    managers: Vec<&'a HostRoleState>,
    /// The managers that stay: at most `desired_count`.
    kept: Vec<&'a HostRoleState>,
    /// The live, eligible hosts that are not managers.
    candidates: Vec<&'a HostRoleState>,
}

/// Returns the next step, or `None` if there is nothing to do for now. `members` is `None` for an
/// external etcd. The first rule that has something to do decides.
pub fn plan_next_manager_or_voter_change(
    hosts: &[HostRoleState],
    members: Option<&[RaftMemberStatus]>,
) -> Option<RoleStep> {
    let store = members.map_or(Store::ExternalEtcd, Store::Raft);
    let selection = ManagerSelection::new(hosts, store);

    let step = plan_orphan_removal_or_member_url_fix(hosts, store.members())
        .or_else(|| plan_clearing_stale_raft_member_id(hosts, store.members()))
        .or_else(|| selection.plan_appointing_managers())
        .or_else(|| selection.plan_dismissing_surplus_manager());
    match store {
        Store::ExternalEtcd => step,
        Store::Raft(_) => step
            .or_else(|| selection.plan_failing_member_removal())
            .or_else(|| selection.plan_adding_raft_member())
            .or_else(|| selection.plan_promoting_learner_to_voter()),
    }
}

fn plan_orphan_removal_or_member_url_fix(
    hosts: &[HostRoleState],
    members: &[RaftMemberStatus],
) -> Option<RoleStep> {
    // A store cannot exist without members, so the last member stays even if no manager owns it.
    let may_remove = members.len() > 1;

    for member in members {
        // A member's owner is the manager whose record names it. The member has none after its host
        // was dismissed, or removed from the fabric.
        let owner = hosts.iter().find(|host| host.is_manager && host.member == Some(member.id));
        if owner.is_none() && may_remove {
            return Some(RoleStep::RemoveMember(member.id));
        }
        if let Some(owner) = owner
            && owner.url != member.url
        {
            return Some(RoleStep::MoveMember(member.id, owner.url.clone()));
        }
    }
    None
}

fn plan_clearing_stale_raft_member_id(
    hosts: &[HostRoleState],
    members: &[RaftMemberStatus],
) -> Option<RoleStep> {
    let host =
        hosts.iter().find(|host| host.member.is_some() && find_member(host, members).is_none())?;
    Some(RoleStep::Forget(host.name.clone()))
}

impl<'a> ManagerSelection<'a> {
    fn new(hosts: &'a [HostRoleState], store: Store<'a>) -> Self {
        let eligible_count = hosts.iter().filter(|host| host.is_eligible).count();
        let desired_count =
            if eligible_count >= DESIRED_MANAGER_COUNT { DESIRED_MANAGER_COUNT } else { 1 };

        let managers: Vec<_> = hosts.iter().filter(|host| host.is_manager).collect();
        let candidates: Vec<_> = hosts
            .iter()
            .filter(|host| host.is_eligible && host.is_live && !host.is_manager)
            .collect();
        let kept = choose_managers_to_keep(&managers, store, desired_count, candidates.len());
        Self { store, desired_count, managers, kept, candidates }
    }

    /// Appoints managers if that reaches the desired count, or if no manager would be left.
    fn plan_appointing_managers(&self) -> Option<RoleStep> {
        // `kept` has at most `desired_count` managers.
        let vacancies = self.desired_count - self.kept.len();
        // A fabric with one manager does not go to two, because both would be needed for every
        // write. So the vacancies are filled all at once or not at all, unless no manager stays.
        let can_fill_vacancies = vacancies > 0 && self.candidates.len() >= vacancies;
        let needs_any_candidate = self.kept.is_empty() && !self.candidates.is_empty();
        if !can_fill_vacancies && !needs_any_candidate {
            return None;
        }

        let chosen = self.candidates.iter().take(vacancies);
        let names = chosen.map(|host| host.name.clone()).collect();
        Some(RoleStep::Appoint(names))
    }

    /// Dismisses a manager that is not kept, if the store can do without it.
    fn plan_dismissing_surplus_manager(&self) -> Option<RoleStep> {
        let mut surplus_managers = self.managers.clone();
        surplus_managers.retain(|host| !self.kept.contains(host));
        // `false` sorts first, so a dead manager goes first, and then an ineligible one.
        surplus_managers.sort_by_key(|host| (host.is_live, host.is_eligible));

        let host = surplus_managers.iter().find(|host| self.keeps_quorum_without_manager(host))?;
        Some(RoleStep::Dismiss(host.name.clone()))
    }

    /// Removes the store member of a failing manager that no other host can replace. A later step
    /// adds a new member on the same host.
    fn plan_failing_member_removal(&self) -> Option<RoleStep> {
        let host = self.kept.iter().find(|host| self.needs_raft_member_replaced(host))?;
        host.member.map(RoleStep::RemoveMember)
    }

    fn plan_adding_raft_member(&self) -> Option<RoleStep> {
        let host = self.kept.iter().find(|host| host.member.is_none() && host.is_live)?;
        Some(RoleStep::AddMember(host.name.clone(), host.url.clone()))
    }

    /// Promotes a learner. Both learners must have started before either is promoted, so that there
    /// are two voters only briefly.
    fn plan_promoting_learner_to_voter(&self) -> Option<RoleStep> {
        let are_all_ready = self.kept.iter().all(|host| self.is_ready_to_vote(host));
        if self.kept.len() != self.desired_count || !are_all_ready {
            return None;
        }

        let learner = self.kept.iter().find(|host| !self.store.is_voter(host))?;
        learner.member.map(RoleStep::Promote)
    }

    /// Returns whether `host` has an overdue learner, or a failing voter that can be removed.
    fn needs_raft_member_replaced(&self, host: &HostRoleState) -> bool {
        // A voter's member may be removed only if the others still have a majority. A learner has
        // no vote to lose.
        if self.store.is_voter(host) {
            host.member_fails && self.keeps_quorum_without_manager(host)
        } else {
            host.is_overdue
        }
    }

    fn is_ready_to_vote(&self, host: &HostRoleState) -> bool {
        let member = find_member(host, self.store.members());
        let has_started = member.is_some_and(|member| member.has_started);
        self.store.is_voter(host) || (host.is_live && has_started)
    }

    /// Returns whether the fabric can do without the manager `host`: either it does not vote, or a
    /// majority of the other voters are live. With an external etcd, one other live manager is
    /// enough.
    fn keeps_quorum_without_manager(&self, host: &HostRoleState) -> bool {
        if !self.store.is_voter(host) {
            return true;
        }

        let mut other_voters = self.managers.clone();
        other_voters.retain(|other| other.name != host.name && self.store.is_voter(other));
        let live_count = other_voters.iter().filter(|other| other.is_live).count();
        match self.store {
            Store::ExternalEtcd => live_count > 0,
            Store::Raft(_) => live_count > other_voters.len() / 2,
        }
    }
}

/// Chooses at most `desired_count` managers that stay. `candidate_count` is the number of live
/// hosts that could become managers.
fn choose_managers_to_keep<'a>(
    managers: &[&'a HostRoleState],
    store: Store<'_>,
    desired_count: usize,
    candidate_count: usize,
) -> Vec<&'a HostRoleState> {
    // A manager that is no longer eligible, for example because it is leaving, does not stay.
    let mut kept = managers.to_vec();
    kept.retain(|host| host.is_eligible);
    // `false` sorts first: prefer managers that are not lost, then voters, then low numbers.
    kept.sort_by_key(|host| (host.is_lost, !store.is_voter(host), host.number));
    kept.truncate(desired_count);

    // Candidates first fill the vacancies. Each further candidate replaces one lost manager, and
    // those are at the end of `kept`.
    let vacancies = desired_count - kept.len();
    let replacement_count = candidate_count.saturating_sub(vacancies);
    let lost_count = kept.iter().filter(|host| host.is_lost).count();
    kept.truncate(kept.len() - lost_count.min(replacement_count));
    kept
}

impl<'a> Store<'a> {
    /// Returns the members that netpipe manages, which are none for an external etcd.
    fn members(self) -> &'a [RaftMemberStatus] {
        match self {
            Self::ExternalEtcd => &[],
            Self::Raft(members) => members,
        }
    }

    /// Returns whether a manager votes. With an external etcd, every manager counts as a voter.
    fn is_voter(self, host: &HostRoleState) -> bool {
        match self {
            Self::ExternalEtcd => true,
            Self::Raft(members) => find_member(host, members).is_some_and(|member| member.votes),
        }
    }
}

fn find_member<'a>(
    host: &HostRoleState,
    members: &'a [RaftMemberStatus],
) -> Option<&'a RaftMemberStatus> {
    members.iter().find(|member| Some(member.id) == host.member)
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
            let mut fabric = Self {
                hosts: Vec::new(),
                members: vec![RaftMemberStatus {
                    id: 1,
                    url: "1".into(),
                    votes: true,
                    has_started: true,
                }],
                last_id: 1,
            };
            for number in 1..=count {
                fabric.add_host(number);
            }
            fabric.hosts[0].is_manager = true;
            fabric.hosts[0].member = Some(1);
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
            self.hosts.iter_mut().find(|host| host.name == name).unwrap()
        }

        fn mark_host_lost(&mut self, name: &str) {
            let host = self.host_mut(name);
            host.is_live = false;
            host.is_lost = true;
        }

        fn mark_host_live(&mut self, name: &str) {
            let host = self.host_mut(name);
            host.is_live = true;
            host.is_lost = false;
        }

        /// Applies steps until none is left, and returns the voters' URLs.
        fn run_until_stable(&mut self) -> String {
            for _ in 0..50 {
                let voters: Vec<_> = self.members.iter().filter(|member| member.votes).collect();
                let is_live = |member: &RaftMemberStatus| {
                    self.hosts.iter().any(|host| host.member == Some(member.id) && host.is_live)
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
                    self.host_mut(&name).member = Some(id);
                    self.members.push(RaftMemberStatus {
                        id,
                        url,
                        votes: false,
                        has_started: true,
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
    fn one_voter_remains_while_the_third_host_is_down_or_ineligible() {
        let mut fabric = SimulatedFabric::new(2);
        fabric.add_host(3);
        fabric.host_mut("3").is_live = false;
        assert_eq!(fabric.run_until_stable(), "1");
        fabric.host_mut("3").is_live = true;
        fabric.host_mut("3").is_eligible = false;
        assert_eq!(fabric.run_until_stable(), "1");
    }

    #[test]
    fn a_lost_voter_is_replaced_only_by_a_live_host() {
        let mut fabric = SimulatedFabric::new(3);
        fabric.host_mut("2").is_live = false;
        fabric.add_host(4);
        assert_eq!(fabric.run_until_stable(), "1 2 3", "it may be rebooting");

        fabric.mark_host_lost("2");
        assert_eq!(fabric.run_until_stable(), "1 3 4");
        fabric.mark_host_lost("1");
        assert_eq!(fabric.run_until_stable(), "1 3 4");
        fabric.mark_host_live("2");
        assert_eq!(fabric.run_until_stable(), "2 3 4");
    }

    #[test]
    fn a_failing_voter_gets_a_new_member_if_no_host_is_spare() {
        let mut fabric = SimulatedFabric::new(3);
        let before = fabric.host_mut("2").member;
        fabric.mark_host_lost("2");
        fabric.host_mut("2").member_fails = true;
        assert_eq!(fabric.run_until_stable(), "1 3");

        fabric.mark_host_live("2");
        fabric.host_mut("2").member_fails = false;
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

        fabric.mark_host_live("2");
        fabric.host_mut("2").is_overdue = false;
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
    fn the_only_voter_stays_if_no_live_host_can_take_over() {
        let mut fabric = SimulatedFabric::new(2);
        fabric.mark_host_lost("2");
        fabric.host_mut("1").is_eligible = false;
        assert_eq!(fabric.run_until_stable(), "1");
    }

    #[test]
    fn members_are_updated_when_a_host_changes_address_or_is_removed() {
        let mut fabric = SimulatedFabric::new(3);
        fabric.host_mut("2").url = "5".into();
        assert_eq!(fabric.run_until_stable(), "1 3 5");
        fabric.hosts.retain(|host| host.name != "3");
        assert_eq!(fabric.run_until_stable(), "1");
    }
}
