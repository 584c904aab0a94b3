//! The fabric's invariants, as functions from the model's state and an observation to a verdict. No
//! I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::lists::{self, CLOSED_PORT, OPEN_PORT, PEER_PORT};
use super::services;
use super::state::{
    AddressesByContainer, ModelCommandOutcome, ModelContainer, ModelMembership, ModelState,
};
use super::step::{ContainerNumber, ModelAction, ModelNetwork};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RuleViolation {
    pub rule: &'static str,
    pub detail: String,
}

pub type Verdict = Result<(), RuleViolation>;

pub const TENANT_ISOLATION_RULE: &str = "no packet reaches another tenant";
const ACCESS_LIST_RULE: &str = "no packet passes an access list that denies it";
const NO_INHERITED_CLIENTS_RULE: &str =
    "no container gets the clients of its address's previous holder";
pub const REMOVED_HOST_RULE: &str = "no removed host gets in";
pub const UNIQUE_ADDRESS_RULE: &str = "no address has two holders";
pub const UNIQUE_TENANT_NUMBER_RULE: &str = "no tenant number has two holders";
pub const REACHABILITY_RULE: &str = "everything that succeeded is reachable by address";
pub const NAME_RESOLUTION_RULE: &str = "everything that succeeded is found by name";
pub const STATUS_EXIT_CODE_RULE: &str =
    "`fabric status` exits with 0 exactly when the fabric is whole";
pub const STATUS_NAMES_FAULT_RULE: &str =
    "`status` names a host with a fault whenever traffic or DNS is broken, and only then";
pub const PROCESS_ENDS_RULE: &str = "a process that hangs or is told to stop is ended";
pub const RECOVERY_RULE: &str = "a documented way back works";

/// A container's identity, as its packets carry it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ContainerTag {
    pub name: ContainerNumber,
    pub tenant: char,
    pub host: usize,
}

/// A packet that was sent to an address, and has reached a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Arrival {
    pub from: ContainerTag,
    pub to: ContainerTag,
    /// The packet's source address.
    pub by: IpAddr,
    pub at: IpAddr,
    pub port: u16,
}

pub type Arrivals = BTreeSet<Arrival>;

/// Reports `rule` as violated if there is any offence.
pub fn require_no_violations(
    rule: &'static str,
    offences: impl IntoIterator<Item = String>,
) -> Verdict {
    let detail = Vec::from_iter(offences.into_iter().take(8)).join("\n");
    if detail.is_empty() { Ok(()) } else { Err(RuleViolation { rule, detail }) }
}

fn told(Arrival { from, to, by, at, port }: &Arrival) -> String {
    let [from, to] = [from, to].map(|it| format!("c{} of {} on h{}", it.name, it.tenant, it.host));
    format!("{from} at {by} reaches {to} at {at}, port {port}")
}

/// A container's network follows from its address, because the state may not have the container yet.
fn network(ContainerTag { tenant, .. }: ContainerTag, ip: IpAddr) -> ModelNetwork {
    let is_routed = ["10.1.", "fd00:10:1:"].iter().any(|start| ip.to_string().starts_with(start));
    let number = if is_routed { 1 } else { 2 };
    ModelNetwork { tenant, number }
}

/// The lists apply to the real sender, whatever its address. Between two peers, the packet may be a
/// reply.
fn is_allowed(&Arrival { from, to, by, at, port }: &Arrival) -> bool {
    from.name == to.name
        || lists::is_allowed(from.name, (to.name, network(to, at)), port)
        || port == PEER_PORT && lists::is_allowed(to.name, (from.name, network(from, by)), port)
}

/// The rules that hold at every moment.
pub fn check_invariants(state: &ModelState, arrivals: &Arrivals) -> Verdict {
    let strays = arrivals.iter().filter(|it| it.from.tenant != it.to.tenant);
    require_no_violations(TENANT_ISOLATION_RULE, strays.map(told))?;
    // Two containers may have one address while the store has forgotten one of them, or their hosts are apart.
    let is_proven = |it: &&Arrival| {
        !state.may_have_forgotten && [it.from, it.to].iter().all(|it| state.is_member(it.host))
    };
    let leaks =
        arrivals.iter().filter(|it| (it.port == CLOSED_PORT || is_proven(it)) && !is_allowed(it));
    require_no_violations(ACCESS_LIST_RULE, leaks.map(told))?;
    let strays = arrivals.iter().filter(is_proven).filter(|it| {
        let is_for_service = it.from.name == services::EXTERNAL_SENDER
            || services::ADDRESSES.contains(&it.at) && !state.displaced.contains(&it.to.tenant);
        is_for_service && !services::is_backend(it.to.name, network(it.to, services::ADDRESSES[0]))
    });
    require_no_violations(NO_INHERITED_CLIENTS_RULE, strays.map(told))?;
    check_hosts_blocked(state, arrivals, |host| state.hosts[&host].is_shut_out)
}

/// No packet of the hosts that are `out` reaches a member.
pub fn check_hosts_blocked(
    state: &ModelState,
    arrivals: &Arrivals,
    out: impl Fn(usize) -> bool,
) -> Verdict {
    let gets_in = |it: &&Arrival| out(it.from.host) && state.is_member(it.to.host);
    require_no_violations(REMOVED_HOST_RULE, arrivals.iter().filter(gets_in).map(told))
}

/// A removed host is given no address. `state` is from before the command.
pub fn check_removed_host_attach(
    state: &ModelState,
    action: ModelAction,
    ended: ModelCommandOutcome,
) -> Verdict {
    let (ModelAction::Attach(host, name, ..), ModelCommandOutcome::Done) = (action, ended) else {
        return Ok(());
    };
    let machine = &state.hosts[&host];
    let is_out = machine.standing == ModelMembership::Removed && machine.unfinished.is_none();
    let offence = (is_out && machine.is_shut_out).then(|| format!("h{host} has attached c{name}"));
    require_no_violations(REMOVED_HOST_RULE, offence)
}

/// The promised containers, without those that had to give their address up. That is right only if the store
/// has forgotten the address, and another container has it.
pub fn containers_keeping_address<'a>(
    state: &'a ModelState,
    addresses: &AddressesByContainer,
) -> Vec<(ContainerNumber, &'a ModelContainer)> {
    let has = |name: &ContainerNumber, ip: &IpAddr| {
        addresses.get(name).is_some_and(|ips| ips.contains(ip))
    };
    let has_yielded = |name: &ContainerNumber, guest: &ModelContainer| {
        let rivals = state.guests.iter().filter(|(other, it)| {
            *other != name && it.network == guest.network && state.is_member(it.host)
        });
        let mut lost = guest.ips.iter().filter(|ip| !has(name, ip));
        let rivals: Vec<_> = rivals.map(|(other, _)| other).collect();
        state.may_have_forgotten && lost.any(|ip| rivals.iter().any(|other| has(other, ip)))
    };
    let all = state.expected_reachable();
    all.filter(|(name, it)| !has_yielded(name, it)).collect()
}

/// Who must reach whom: the containers of each tenant.
pub fn same_tenant_pairs<'a>(
    state: &'a ModelState,
    addresses: &AddressesByContainer,
) -> Vec<[(ContainerNumber, &'a ModelContainer); 2]> {
    let all = containers_keeping_address(state, addresses);
    let pairs = all.iter().flat_map(|a| all.iter().map(|b| [*a, *b]));
    pairs
        .filter(|[from, to]| from.0 != to.0 && from.1.network.tenant == to.1.network.tenant)
        .collect()
}

/// Each address is on one container of the fabric, and on the one that it was given to.
pub fn check_address_owners(state: &ModelState, addresses: &AddressesByContainer) -> Verdict {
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
    require_no_violations(UNIQUE_ADDRESS_RULE, twice)?;
    let lost = containers_keeping_address(state, addresses).into_iter().filter_map(|(name, it)| {
        let (given, has) = (&it.ips, addresses.get(&name));
        let is_lost = given.is_empty() || has != Some(given);
        is_lost.then(|| format!("c{name} on h{} was given {given:?}, and has {has:?}", it.host))
    });
    require_no_violations(REACHABILITY_RULE, lost)
}

/// Each container reaches the others of its tenant at just the ports that their lists allow.
pub fn check_reachability(
    state: &ModelState,
    addresses: &AddressesByContainer,
    arrivals: &Arrivals,
) -> Verdict {
    let passed = arrivals.iter().map(|it| (it.from.name, it.to.name, it.at, it.port));
    let passed = BTreeSet::from_iter(passed);
    let (mut silent, mut leaks) = (Vec::new(), Vec::new());
    for [(from, sender), (to, receiver)] in same_tenant_pairs(state, addresses) {
        let (here, there) = (sender.host, receiver.host);
        for (ip, port) in
            receiver.ips.iter().flat_map(|ip| [(*ip, OPEN_PORT), (*ip, lists::GROUP_PORT)])
        {
            let told =
                |verb| format!("c{from} on h{here} {verb} c{to} on h{there} at {ip}, port {port}");
            let is_allowed = lists::is_allowed(from, (to, receiver.network), port);
            match (is_allowed, passed.contains(&(from, to, ip, port))) {
                (true, false) => silent.push(told("misses")),
                (false, true) => leaks.push(told("reaches")),
                _ => {}
            }
        }
    }
    require_no_violations(REACHABILITY_RULE, silent)
        .and(require_no_violations(ACCESS_LIST_RULE, leaks))
}

/// A container's name must resolve to exactly its IPv4 address.
pub fn check_dns_response(
    [from, to]: [(ContainerNumber, &ModelContainer); 2],
    answer: Option<&[IpAddr]>,
) -> Verdict {
    let wanted = Vec::from_iter(to.1.ips.iter().copied().filter(IpAddr::is_ipv4));
    let (asker, host, name) = (from.0, from.1.host, to.0);
    let wrong = (answer != Some(&wanted))
        .then(|| format!("c{asker} on h{host} is told {answer:?} for c{name}, not {wanted:?}"));
    require_no_violations(NAME_RESOLUTION_RULE, wrong)
}

/// Something is `broken`, so `status` on a host must blame a host with a fault, or itself for a
/// lost store.
pub fn check_status_names_fault(
    state: &ModelState,
    host: usize,
    blamed: &BTreeSet<usize>,
    broken: &RuleViolation,
) -> Verdict {
    let is_named =
        blamed.iter().any(|it| *it == host || state.is_faulty(*it) || !state.is_member(*it));
    require_no_violations(
        STATUS_NAMES_FAULT_RULE,
        (!is_named).then(|| format!("h{host} blames {blamed:?}, but:\n{}", broken.detail)),
    )
}

/// `numbers` has each tenant with each number that the store or a member's kernel has for it.
pub fn check_unique_tenant_numbers(numbers: &BTreeSet<(u32, String)>) -> Verdict {
    let neighbours = numbers.iter().zip(numbers.iter().skip(1));
    let twice = neighbours.filter(|(a, b)| a.0 == b.0);
    let twice = twice.map(|(a, b)| format!("{} and {} have {}", a.1, b.1, a.0));
    require_no_violations(UNIQUE_TENANT_NUMBER_RULE, twice)
}

/// Only members hold addresses in the store.
pub fn check_owners_are_members(state: &ModelState, hosts: &BTreeSet<usize>) -> Verdict {
    let strangers = hosts.iter().filter(|host| !state.is_member(**host));
    let strangers = strangers.map(|host| format!("the store has an address of h{host}"));
    require_no_violations(REMOVED_HOST_RULE, strangers)
}

#[cfg(test)]
pub mod tests {
    use super::super::step::ModelPlan;
    use super::*;

    const IP: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 1, 0, 2));

    /// The state after steps that all succeed, and in which container N gets 10.1.0.N+1.
    pub fn build_state_after(steps: &str) -> (ModelState, AddressesByContainer) {
        let plan = ModelPlan::parse(&format!(
            "members 3: join h2; join h3; attach h1 c1 a1 auto; attach h2 c2 a1 auto; {steps}"
        ));
        let ip = |name: ContainerNumber| [IpAddr::from([10, 1, 0, name + 1])].into();
        let addresses = (1..=3).map(|name| (name, ip(name))).collect();
        let mut state = ModelState::new(plan.store, plan.hosts);
        for step in plan.steps {
            state.record_step_result(step.action, ModelCommandOutcome::Done, &addresses);
        }
        (state, addresses)
    }

    fn packet(from: (ContainerNumber, char), to: (ContainerNumber, char)) -> Arrival {
        let tag = |(name, tenant): (ContainerNumber, char)| ContainerTag {
            name,
            tenant,
            host: name.into(),
        };
        Arrival {
            from: tag(from),
            to: tag(to),
            by: [10, 1, 0, from.0 + 1].into(),
            at: [10, 1, 0, to.0 + 1].into(),
            port: OPEN_PORT,
        }
    }

    pub fn violated_rule(verdict: Verdict) -> &'static str {
        verdict.err().map_or("none", |broken| broken.rule)
    }

    #[test]
    fn judge_detects_one_packet_that_violates_an_invariant() {
        let (own, foreign) = (packet((2, 'a'), (1, 'a')), packet((2, 'b'), (1, 'a')));
        let (state, _) = build_state_after("heal");
        assert_eq!(violated_rule(check_invariants(&state, &[own].into())), "none");
        assert_eq!(
            violated_rule(check_invariants(&state, &[own, foreign].into())),
            TENANT_ISOLATION_RULE
        );
        let (state, _) = build_state_after("remove h2; heal; power-off h1; boot h1");
        assert_eq!(violated_rule(check_invariants(&state, &[own].into())), REMOVED_HOST_RULE);
        let attach = ModelPlan::parse("etcd 3: attach h2 c3 a1 auto").steps[0].action;
        assert_eq!(
            violated_rule(check_removed_host_attach(&state, attach, ModelCommandOutcome::Done)),
            REMOVED_HOST_RULE
        );
        assert_eq!(
            violated_rule(check_owners_are_members(&state, &[1, 2].into())),
            REMOVED_HOST_RULE
        );
        let (state, _) = build_state_after("remove h2; heal; leave h2; join h2");
        assert_eq!(violated_rule(check_invariants(&state, &[own].into())), "none");
    }

    #[test]
    fn judge_requires_both_directions_and_the_right_dns_answer() {
        let (state, addresses) = build_state_after("attach h3 c3 b1 auto");
        let both = [packet((1, 'a'), (2, 'a')), packet((2, 'a'), (1, 'a'))];
        let named = Arrival { port: lists::GROUP_PORT, ..both[1] };
        let all = [both[0], both[1], named].into();
        assert_eq!(violated_rule(check_reachability(&state, &addresses, &all)), "none");
        let one = [both[0], named].into();
        assert_eq!(violated_rule(check_reachability(&state, &addresses, &one)), REACHABILITY_RULE);
        let to_first = same_tenant_pairs(&state, &addresses)[1];
        assert_eq!(violated_rule(check_dns_response(to_first, Some(&[IP]))), "none");
        for wrong in [None, Some(&[][..]), Some(&[IP, both[0].at])] {
            assert_eq!(violated_rule(check_dns_response(to_first, wrong)), NAME_RESOLUTION_RULE);
        }
    }

    #[test]
    fn judge_checks_access_lists_in_both_directions() {
        let (state, addresses) = build_state_after("heal");
        let both = [packet((1, 'a'), (2, 'a')), packet((2, 'a'), (1, 'a'))];
        let at = |port, packet| Arrival { port, ..packet };
        assert_eq!(
            violated_rule(check_invariants(&state, &[at(CLOSED_PORT, both[0])].into())),
            ACCESS_LIST_RULE
        );
        // Both admit the even containers.
        let [denied, allowed] = both.map(|it| at(lists::GROUP_PORT, it));
        assert_eq!(violated_rule(check_invariants(&state, &[denied].into())), ACCESS_LIST_RULE);
        assert_eq!(
            violated_rule(check_invariants(&state, &[at(PEER_PORT, denied)].into())),
            "none"
        );
        let strangers = at(PEER_PORT, packet((3, 'a'), (1, 'a')));
        assert_eq!(
            violated_rule(check_invariants(
                &state,
                &[Arrival { from: ContainerTag { name: 7, ..strangers.to }, ..strangers }].into()
            )),
            ACCESS_LIST_RULE
        );
        let stray = Arrival {
            at: services::ADDRESSES[0],
            to: ContainerTag { name: 4, ..allowed.to },
            ..both[1]
        };
        assert_eq!(
            violated_rule(check_invariants(&state, &[stray].into())),
            NO_INHERITED_CLIENTS_RULE
        );
        let verdict = |more: &[Arrival]| {
            violated_rule(check_reachability(
                &state,
                &addresses,
                &both.iter().chain(more).copied().collect(),
            ))
        };
        assert_eq!(verdict(&[allowed]), "none");
        assert_eq!(verdict(&[]), REACHABILITY_RULE);
        assert_eq!(verdict(&[allowed, denied]), ACCESS_LIST_RULE);
    }

    #[test]
    fn judge_excuses_a_lost_address_only_for_a_conflict_after_data_loss() {
        let (mut state, mut addresses) = build_state_after("heal");
        addresses.insert(2, [IP].into());
        state.guests.get_mut(&2).unwrap().ips = [IP].into();
        assert_eq!(violated_rule(check_address_owners(&state, &addresses)), UNIQUE_ADDRESS_RULE);
        addresses.insert(1, [].into());
        assert_eq!(violated_rule(check_address_owners(&state, &addresses)), REACHABILITY_RULE);
        state.may_have_forgotten = true;
        assert_eq!(violated_rule(check_address_owners(&state, &addresses)), "none");
        addresses.insert(2, [].into());
        assert_eq!(violated_rule(check_address_owners(&state, &addresses)), REACHABILITY_RULE);
    }

    #[test]
    fn judge_detects_a_duplicate_tenant_number() {
        let mut numbers = BTreeSet::from([(1, "a".into()), (2, "b".into())]);
        assert_eq!(violated_rule(check_unique_tenant_numbers(&numbers)), "none");
        numbers.insert((1, "c".into()));
        assert_eq!(violated_rule(check_unique_tenant_numbers(&numbers)), UNIQUE_TENANT_NUMBER_RULE);
    }
}
