//! The rules that a fabric must keep, as functions from the state and an observation to a verdict. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::lists::{self, CLOSED, OPEN, PEER};
use super::services;
use super::state::{Addresses, Ended, Guest, Standing, State};
use super::step::{Action, Name, Network};

/// A rule that is broken.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Broken {
    pub rule: &'static str,
    pub detail: String,
}

pub type Verdict = Result<(), Broken>;

pub const APART: &str = "no packet reaches another tenant";
pub const GUARDED: &str = "no packet passes an access list that denies it";
pub const INHERITED: &str = "no container gets the clients of its address's previous holder";
pub const SHUT_OUT: &str = "no removed host gets in";
pub const ONE_HOLDER: &str = "no address has two holders";
pub const ONE_TENANT: &str = "no tenant number has two holders";
pub const REACHABLE: &str = "everything that succeeded is reachable by address";
pub const NAMED: &str = "everything that succeeded is found by name";
pub const STATUS: &str = "`fabric status` exits with 0 exactly when the fabric is whole";
pub const CAUSE: &str =
    "`status` names a host with a fault whenever traffic or DNS is broken, and only then";
pub const REPLACED: &str = "a process that hangs or is told to stop is ended";
pub const WAY_BACK: &str = "a documented way back works";

/// A container, as its packets tell of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tag {
    pub name: Name,
    pub tenant: char,
    pub host: usize,
}

/// A packet that was sent to an address, and has reached a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Arrival {
    pub from: Tag,
    pub to: Tag,
    /// The address that it seemed to come from.
    pub by: IpAddr,
    pub at: IpAddr,
    pub port: u16,
}

pub type Arrivals = BTreeSet<Arrival>;

/// Breaks a rule if there is an offence against it.
pub fn unless(rule: &'static str, offences: impl IntoIterator<Item = String>) -> Verdict {
    let detail = Vec::from_iter(offences.into_iter().take(8)).join("\n");
    match detail.is_empty() {
        true => Ok(()),
        false => Err(Broken { rule, detail }),
    }
}

fn told(
    Arrival {
        from,
        to,
        by,
        at,
        port,
    }: &Arrival,
) -> String {
    let [from, to] = [from, to].map(|it| format!("c{} of {} on h{}", it.name, it.tenant, it.host));
    format!("{from} at {by} reaches {to} at {at}, port {port}")
}

/// A container's network follows from its address, because the state may not have the container yet.
fn network(Tag { tenant, .. }: Tag, ip: IpAddr) -> Network {
    let is_routed = ["10.1.", "fd00:10:1:"]
        .iter()
        .any(|start| ip.to_string().starts_with(start));
    let number = if is_routed { 1 } else { 2 };
    Network { tenant, number }
}

/// The lists judge who has sent the packet, whatever its address. Between two peers, it may be an answer.
fn is_allowed(
    &Arrival {
        from,
        to,
        by,
        at,
        port,
    }: &Arrival,
) -> bool {
    from.name == to.name
        || lists::allow(from.name, (to.name, network(to, at)), port)
        || port == PEER && lists::allow(to.name, (from.name, network(from, by)), port)
}

/// The rules that hold at every moment.
pub fn always(state: &State, arrivals: &Arrivals) -> Verdict {
    let strays = arrivals.iter().filter(|it| it.from.tenant != it.to.tenant);
    unless(APART, strays.map(told))?;
    // Two containers may have one address while the store has forgotten one of them, or their hosts are apart.
    let is_proven = |it: &&Arrival| {
        !state.may_have_forgotten && [it.from, it.to].iter().all(|it| state.is_member(it.host))
    };
    let leaks = arrivals
        .iter()
        .filter(|it| (it.port == CLOSED || is_proven(it)) && !is_allowed(it));
    unless(GUARDED, leaks.map(told))?;
    let strays = arrivals.iter().filter(is_proven).filter(|it| {
        let is_for_service = it.from.name == services::OUTSIDE
            || services::ADDRESSES.contains(&it.at) && !state.displaced.contains(&it.to.tenant);
        is_for_service && !services::is_backend(it.to.name, network(it.to, services::ADDRESSES[0]))
    });
    unless(INHERITED, strays.map(told))?;
    kept_out(state, arrivals, |host| state.hosts[&host].is_shut_out)
}

/// No packet of the hosts that are `out` reaches a member.
pub fn kept_out(state: &State, arrivals: &Arrivals, out: impl Fn(usize) -> bool) -> Verdict {
    let gets_in = |it: &&Arrival| out(it.from.host) && state.is_member(it.to.host);
    unless(SHUT_OUT, arrivals.iter().filter(gets_in).map(told))
}

/// A removed host is given no address. `state` is that before the command.
pub fn command(state: &State, action: Action, ended: Ended) -> Verdict {
    let (Action::Attach(host, name, ..), Ended::Done) = (action, ended) else {
        return Ok(());
    };
    let machine = &state.hosts[&host];
    let is_out = machine.standing == Standing::Removed && machine.unfinished.is_none();
    let offence = (is_out && machine.is_shut_out).then(|| format!("h{host} has attached c{name}"));
    unless(SHUT_OUT, offence)
}

/// The promised containers, without those that had to give their address up. That is right only if the store
/// has forgotten the address, and another container has it.
pub fn keepers<'a>(state: &'a State, addresses: &Addresses) -> Vec<(Name, &'a Guest)> {
    let has = |name: &Name, ip: &IpAddr| addresses.get(name).is_some_and(|ips| ips.contains(ip));
    let has_yielded = |name: &Name, guest: &Guest| {
        let rivals = state.guests.iter().filter(|(other, it)| {
            *other != name && it.network == guest.network && state.is_member(it.host)
        });
        let mut lost = guest.ips.iter().filter(|ip| !has(name, ip));
        let rivals: Vec<_> = rivals.map(|(other, _)| other).collect();
        state.may_have_forgotten && lost.any(|ip| rivals.iter().any(|other| has(other, ip)))
    };
    let all = state.promised();
    all.filter(|(name, it)| !has_yielded(name, it)).collect()
}

/// Who must reach whom: the containers of each tenant.
pub fn pairs<'a>(state: &'a State, addresses: &Addresses) -> Vec<[(Name, &'a Guest); 2]> {
    let all = keepers(state, addresses);
    let pairs = all.iter().flat_map(|a| all.iter().map(|b| [*a, *b]));
    pairs
        .filter(|[from, to]| from.0 != to.0 && from.1.network.tenant == to.1.network.tenant)
        .collect()
}

/// Each address is on one container of the fabric, and on the one that it was given to.
pub fn holders(state: &State, addresses: &Addresses) -> Verdict {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    for (name, guest) in state.guests.iter().filter(|it| state.is_member(it.1.host)) {
        for ip in addresses.get(name).into_iter().flatten() {
            let holders = all.entry((guest.network.tenant, ip)).or_default();
            holders.push(format!("c{name} on h{}", guest.host));
        }
    }
    all.retain(|_, holders| holders.len() > 1);
    let twice = all.iter();
    let twice = twice.map(|((tenant, ip), holders)| format!("{ip} of {tenant}: {holders:?}"));
    unless(ONE_HOLDER, twice)?;
    let lost = keepers(state, addresses)
        .into_iter()
        .filter_map(|(name, it)| {
            let (given, has) = (&it.ips, addresses.get(&name));
            let is_lost = given.is_empty() || has != Some(given);
            is_lost.then(|| {
                format!(
                    "c{name} on h{} was given {given:?}, and has {has:?}",
                    it.host
                )
            })
        });
    unless(REACHABLE, lost)
}

/// Each container reaches the others of its tenant at just the ports that their lists allow.
pub fn reach(state: &State, addresses: &Addresses, arrivals: &Arrivals) -> Verdict {
    let passed = arrivals
        .iter()
        .map(|it| (it.from.name, it.to.name, it.at, it.port));
    let passed = BTreeSet::from_iter(passed);
    let (mut silent, mut leaks) = (Vec::new(), Vec::new());
    for [(from, sender), (to, receiver)] in pairs(state, addresses) {
        let (here, there) = (sender.host, receiver.host);
        for (ip, port) in receiver
            .ips
            .iter()
            .flat_map(|ip| [(*ip, OPEN), (*ip, lists::NAMED)])
        {
            let told =
                |verb| format!("c{from} on h{here} {verb} c{to} on h{there} at {ip}, port {port}");
            let is_allowed = lists::allow(from, (to, receiver.network), port);
            match (is_allowed, passed.contains(&(from, to, ip, port))) {
                (true, false) => silent.push(told("misses")),
                (false, true) => leaks.push(told("reaches")),
                _ => {}
            }
        }
    }
    unless(REACHABLE, silent).and(unless(GUARDED, leaks))
}

/// The answer that one container has got for another's name is just that one's IPv4 address.
pub fn name([from, to]: [(Name, &Guest); 2], answer: Option<&[IpAddr]>) -> Verdict {
    let wanted = Vec::from_iter(to.1.ips.iter().copied().filter(IpAddr::is_ipv4));
    let (asker, host, name) = (from.0, from.1.host, to.0);
    let wrong = (answer != Some(&wanted))
        .then(|| format!("c{asker} on h{host} is told {answer:?} for c{name}, not {wanted:?}"));
    unless(NAMED, wrong)
}

/// Something is `broken`, so `status` on a host must have blamed one that has a fault, or itself for a lost store.
pub fn cause(state: &State, host: usize, blamed: &BTreeSet<usize>, broken: &Broken) -> Verdict {
    let is_named = blamed
        .iter()
        .any(|it| *it == host || state.is_faulty(*it) || !state.is_member(*it));
    unless(
        CAUSE,
        (!is_named).then(|| format!("h{host} blames {blamed:?}, but:\n{}", broken.detail)),
    )
}

/// `numbers` has each tenant with each number that the store or a member's kernel has for it.
pub fn tenants(numbers: &BTreeSet<(u32, String)>) -> Verdict {
    let neighbours = numbers.iter().zip(numbers.iter().skip(1));
    let twice = neighbours.filter(|(a, b)| a.0 == b.0);
    let twice = twice.map(|(a, b)| format!("{} and {} have {}", a.1, b.1, a.0));
    unless(ONE_TENANT, twice)
}

/// Only members hold addresses in the store.
pub fn owners(state: &State, hosts: &BTreeSet<usize>) -> Verdict {
    let strangers = hosts.iter().filter(|host| !state.is_member(**host));
    let strangers = strangers.map(|host| format!("the store has an address of h{host}"));
    unless(SHUT_OUT, strangers)
}

#[cfg(test)]
pub mod tests {
    use super::super::step::Plan;
    use super::*;

    const IP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 1, 0, 2));

    /// The state after steps that all succeed, and in which container N gets 10.1.0.N+1.
    pub fn after(steps: &str) -> (State, Addresses) {
        let plan = Plan::parse(&format!(
            "members 3: join h2; join h3; attach h1 c1 a1 auto; attach h2 c2 a1 auto; {steps}"
        ));
        let ip = |name: Name| [IpAddr::from([10, 1, 0, name + 1])].into();
        let addresses = (1..=3).map(|name| (name, ip(name))).collect();
        let mut state = State::new(plan.store, plan.hosts);
        for step in plan.steps {
            state.learn(step.action, Ended::Done, &addresses);
        }
        (state, addresses)
    }

    fn packet(from: (Name, char), to: (Name, char)) -> Arrival {
        let tag = |(name, tenant): (Name, char)| Tag {
            name,
            tenant,
            host: name.into(),
        };
        Arrival {
            from: tag(from),
            to: tag(to),
            by: [10, 1, 0, from.0 + 1].into(),
            at: [10, 1, 0, to.0 + 1].into(),
            port: OPEN,
        }
    }

    pub fn rule(verdict: Verdict) -> &'static str {
        verdict.err().map_or("none", |broken| broken.rule)
    }

    #[test]
    fn one_packet_breaks_the_rules_of_every_moment() {
        let (own, foreign) = (packet((2, 'a'), (1, 'a')), packet((2, 'b'), (1, 'a')));
        let (state, _) = after("heal");
        assert_eq!(rule(always(&state, &[own].into())), "none");
        assert_eq!(rule(always(&state, &[own, foreign].into())), APART);
        let (state, _) = after("remove h2; heal; power-off h1; boot h1");
        assert_eq!(rule(always(&state, &[own].into())), SHUT_OUT);
        let attach = Plan::parse("etcd 3: attach h2 c3 a1 auto").steps[0].action;
        assert_eq!(rule(command(&state, attach, Ended::Done)), SHUT_OUT);
        assert_eq!(rule(owners(&state, &[1, 2].into())), SHUT_OUT);
        let (state, _) = after("remove h2; heal; leave h2; join h2");
        assert_eq!(rule(always(&state, &[own].into())), "none");
    }

    #[test]
    fn both_directions_and_the_right_name_are_needed() {
        let (state, addresses) = after("attach h3 c3 b1 auto");
        let both = [packet((1, 'a'), (2, 'a')), packet((2, 'a'), (1, 'a'))];
        let named = Arrival {
            port: lists::NAMED,
            ..both[1]
        };
        let all = [both[0], both[1], named].into();
        assert_eq!(rule(reach(&state, &addresses, &all)), "none");
        let one = [both[0], named].into();
        assert_eq!(rule(reach(&state, &addresses, &one)), REACHABLE);
        let to_first = pairs(&state, &addresses)[1];
        assert_eq!(rule(name(to_first, Some(&[IP]))), "none");
        for wrong in [None, Some(&[][..]), Some(&[IP, both[0].at])] {
            assert_eq!(rule(name(to_first, wrong)), NAMED);
        }
    }

    #[test]
    fn a_list_is_judged_in_both_directions() {
        let (state, addresses) = after("heal");
        let both = [packet((1, 'a'), (2, 'a')), packet((2, 'a'), (1, 'a'))];
        let at = |port, packet| Arrival { port, ..packet };
        assert_eq!(rule(always(&state, &[at(CLOSED, both[0])].into())), GUARDED);
        // Both admit the even containers.
        let [denied, allowed] = both.map(|it| at(lists::NAMED, it));
        assert_eq!(rule(always(&state, &[denied].into())), GUARDED);
        assert_eq!(rule(always(&state, &[at(PEER, denied)].into())), "none");
        let strangers = at(PEER, packet((3, 'a'), (1, 'a')));
        assert_eq!(
            rule(always(
                &state,
                &[Arrival {
                    from: Tag {
                        name: 7,
                        ..strangers.to
                    },
                    ..strangers
                }]
                .into()
            )),
            GUARDED
        );
        let stray = Arrival {
            at: services::ADDRESSES[0],
            to: Tag {
                name: 4,
                ..allowed.to
            },
            ..both[1]
        };
        assert_eq!(rule(always(&state, &[stray].into())), INHERITED);
        let verdict = |more: &[Arrival]| {
            rule(reach(
                &state,
                &addresses,
                &both.iter().chain(more).copied().collect(),
            ))
        };
        assert_eq!(verdict(&[allowed]), "none");
        assert_eq!(verdict(&[]), REACHABLE);
        assert_eq!(verdict(&[allowed, denied]), GUARDED);
    }

    #[test]
    fn an_address_is_lost_only_to_a_rival_after_the_store_has_forgotten() {
        let (mut state, mut addresses) = after("heal");
        addresses.insert(2, [IP].into());
        state.guests.get_mut(&2).unwrap().ips = [IP].into();
        assert_eq!(rule(holders(&state, &addresses)), ONE_HOLDER);
        addresses.insert(1, [].into());
        assert_eq!(rule(holders(&state, &addresses)), REACHABLE);
        state.may_have_forgotten = true;
        assert_eq!(rule(holders(&state, &addresses)), "none");
        addresses.insert(2, [].into());
        assert_eq!(rule(holders(&state, &addresses)), REACHABLE);
    }

    #[test]
    fn a_number_of_two_tenants_is_found() {
        let mut numbers = BTreeSet::from([(1, "a".into()), (2, "b".into())]);
        assert_eq!(rule(tenants(&numbers)), "none");
        numbers.insert((1, "c".into()));
        assert_eq!(rule(tenants(&numbers)), ONE_TENANT);
    }
}
