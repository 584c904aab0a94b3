//! Decides who manages a fabric and votes in its store, one step at a time. No I/O.

/// The managers of a fabric with so many hosts or more; a smaller one has one. Two voters would both be
/// needed for every change.
const MANAGERS: usize = 3;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Host {
    pub name: String,
    pub number: u16,
    pub is_manager: bool,
    /// Whether others can reach it, and it is not leaving.
    pub is_eligible: bool,
    /// Whether its agent runs.
    pub is_live: bool,
    /// Whether that has not been so for long.
    pub is_lost: bool,
    pub member: Option<u64>,
    /// The URL that its member has to have.
    pub url: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub id: u64,
    pub url: String,
    pub votes: bool,
    pub has_started: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    Appoint(Vec<String>),
    Dismiss(String),
    /// The member that this host has in its record is gone.
    Forget(String),
    AddMember(String, String),
    MoveMember(u64, String),
    Promote(u64),
    RemoveMember(u64),
}

/// The next step, or none if all is as it should be, or has to be waited for. `members` is none in an etcd.
pub fn next(hosts: &[Host], members: Option<&[Member]>) -> Option<Step> {
    let all = members.unwrap_or_default();
    let member_of = |host: &Host| all.iter().find(|one| Some(one.id) == host.member);
    let votes = |host: &Host| members.is_none() || member_of(host).is_some_and(|it| it.votes);
    let managers: Vec<_> = hosts.iter().filter(|host| host.is_manager).collect();
    if let Some(step) = tidy(hosts, all) {
        return Some(step);
    }
    let eligible = hosts.iter().filter(|host| host.is_eligible);
    let wanted = if eligible.clone().count() >= MANAGERS {
        MANAGERS
    } else {
        1
    };
    let spare: Vec<_> = eligible.filter(|it| !it.is_manager && it.is_live).collect();
    let mut kept: Vec<_> = managers
        .iter()
        .copied()
        .filter(|it| it.is_eligible)
        .collect();
    kept.sort_by_key(|host| (host.is_lost, !votes(host), host.number));
    kept.truncate(wanted);
    // A lost one makes way only for a host that is there, and is not needed to fill up.
    let replacements = spare.len().saturating_sub(wanted - kept.len());
    for _ in 0..replacements {
        kept.pop_if(|host| host.is_lost);
    }
    let missing = wanted - kept.len();
    if missing > 0 && spare.len() >= missing || kept.is_empty() && !spare.is_empty() {
        let chosen = spare.iter().take(missing);
        return Some(Step::Appoint(chosen.map(|it| it.name.clone()).collect()));
    }
    let mut surplus: Vec<_> = managers
        .iter()
        .filter(|host| !kept.contains(host))
        .collect();
    surplus.sort_by_key(|host| (host.is_live, host.is_eligible));
    let may_go = |host: &Host| {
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
    if let Some(host) = surplus.into_iter().find(|host| may_go(host)) {
        return Some(Step::Dismiss(host.name.clone()));
    }
    members?;
    if let Some(host) = kept
        .iter()
        .find(|host| host.member.is_none() && host.is_live)
    {
        return Some(Step::AddMember(host.name.clone(), host.url.clone()));
    }
    // Both new ones are there before the first votes, so that two voters last for a moment only.
    let is_there = |host: &&Host| {
        votes(host) || host.is_live && member_of(host).is_some_and(|it| it.has_started)
    };
    let is_whole = kept.len() == wanted && kept.iter().all(is_there);
    let learner = kept.iter().find(|host| !votes(host)).filter(|_| is_whole);
    learner.and_then(|host| host.member).map(Step::Promote)
}

/// Makes the members those of the managers.
fn tidy(hosts: &[Host], members: &[Member]) -> Option<Step> {
    let host_of = |member: &Member| {
        hosts
            .iter()
            .find(|host| host.is_manager && host.member == Some(member.id))
    };
    for member in members {
        match host_of(member) {
            None if members.len() > 1 => return Some(Step::RemoveMember(member.id)),
            Some(host) if host.url != member.url => {
                return Some(Step::MoveMember(member.id, host.url.clone()));
            }
            _ => {}
        }
    }
    let is_gone = |id| members.iter().all(|member| member.id != id);
    let stale = hosts.iter().find(|host| host.member.is_some_and(is_gone));
    stale.map(|host| Step::Forget(host.name.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A fabric whose members start as soon as they are added, and that never loses its majority.
    struct Scene {
        hosts: Vec<Host>,
        members: Vec<Member>,
        last_id: u64,
    }

    impl Scene {
        fn new(count: u16) -> Self {
            let (id, url, votes, has_started) = (1, "1".into(), true, true);
            let mut scene = Self {
                hosts: Vec::new(),
                members: vec![Member {
                    id,
                    url,
                    votes,
                    has_started,
                }],
                last_id: 1,
            };
            (1..=count).for_each(|number| scene.join(number));
            (scene.hosts[0].is_manager, scene.hosts[0].member) = (true, Some(1));
            scene.settle();
            scene
        }

        fn join(&mut self, number: u16) {
            self.hosts.push(Host {
                name: number.to_string(),
                number,
                is_manager: false,
                is_eligible: true,
                is_live: true,
                is_lost: false,
                member: None,
                url: number.to_string(),
            });
        }

        fn host(&mut self, name: &str) -> &mut Host {
            self.hosts
                .iter_mut()
                .find(|host| host.name == name)
                .unwrap()
        }

        fn lose(&mut self, name: &str) {
            (self.host(name).is_live, self.host(name).is_lost) = (false, true);
        }

        /// Runs all steps, and returns the voters.
        fn settle(&mut self) -> String {
            for _ in 0..50 {
                let voters: Vec<_> = self.members.iter().filter(|it| it.votes).collect();
                let is_live = |member: &Member| {
                    self.hosts
                        .iter()
                        .any(|it| it.member == Some(member.id) && it.is_live)
                };
                assert!(
                    voters.iter().filter(|it| is_live(it)).count() > voters.len() / 2,
                    "no majority"
                );
                let Some(step) = next(&self.hosts, Some(&self.members)) else {
                    let mut urls: Vec<_> = voters.iter().map(|it| it.url.as_str()).collect();
                    urls.sort_unstable();
                    return urls.join(" ");
                };
                self.run(step);
            }
            panic!("it never ends");
        }

        fn run(&mut self, step: Step) {
            let at = |members: &[Member], id| members.iter().position(|it| it.id == id).unwrap();
            match step {
                Step::Appoint(all) => all
                    .iter()
                    .for_each(|name| self.host(name).is_manager = true),
                Step::Dismiss(name) => self.host(&name).is_manager = false,
                Step::Forget(name) => self.host(&name).member = None,
                Step::AddMember(name, url) => {
                    self.last_id += 1;
                    let (id, votes, has_started) = (self.last_id, false, true);
                    self.host(&name).member = Some(id);
                    self.members.push(Member {
                        id,
                        url,
                        votes,
                        has_started,
                    });
                }
                Step::MoveMember(id, url) => {
                    let at = at(&self.members, id);
                    self.members[at].url = url;
                }
                Step::Promote(id) => {
                    let at = at(&self.members, id);
                    self.members[at].votes = true;
                }
                Step::RemoveMember(id) => self.members.retain(|it| it.id != id),
            }
        }
    }

    #[test]
    fn one_voter_for_two_hosts_and_three_from_the_third_on() {
        let voters = [1, 2, 3, 4, 9].map(|count| Scene::new(count).settle());
        assert_eq!(voters, ["1", "1", "1 2 3", "1 2 3", "1 2 3"]);
    }

    #[test]
    fn a_host_that_is_off_or_behind_nat_is_no_third() {
        let mut scene = Scene::new(2);
        scene.join(3);
        scene.host("3").is_live = false;
        assert_eq!(scene.settle(), "1");
        (scene.host("3").is_live, scene.host("3").is_eligible) = (true, false);
        assert_eq!(scene.settle(), "1");
    }

    #[test]
    fn a_lost_voter_is_replaced_only_by_a_host_that_is_there() {
        let mut scene = Scene::new(3);
        scene.host("2").is_live = false;
        scene.join(4);
        assert_eq!(scene.settle(), "1 2 3", "it may be rebooting");
        scene.lose("2");
        assert_eq!(scene.settle(), "1 3 4");
        scene.lose("1");
        assert_eq!(scene.settle(), "1 3 4");
        (scene.host("2").is_live, scene.host("2").is_lost) = (true, false);
        assert_eq!(scene.settle(), "2 3 4");
    }

    #[test]
    fn a_voter_hands_over_before_it_leaves() {
        for (count, left) in [(2, "2"), (3, "2"), (4, "2 3 4")] {
            let mut scene = Scene::new(count);
            scene.host("1").is_eligible = false;
            assert_eq!(scene.settle(), left);
            assert!(!scene.host("1").is_manager && scene.host("1").member.is_none());
        }
    }

    #[test]
    fn nobody_leaves_a_majority_that_needs_it() {
        let mut scene = Scene::new(2);
        scene.lose("2");
        scene.host("1").is_eligible = false;
        assert_eq!(scene.settle(), "1");
    }

    #[test]
    fn a_removed_host_and_a_new_address_are_followed() {
        let mut scene = Scene::new(3);
        scene.host("2").url = "5".into();
        assert_eq!(scene.settle(), "1 3 5");
        scene.hosts.retain(|host| host.name != "3");
        assert_eq!(scene.settle(), "1");
    }
}
