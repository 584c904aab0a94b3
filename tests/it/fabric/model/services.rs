//! The services of a run, and the rules about them. As with the lists, backends follow from the names of containers
//! and networks. No I/O.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::judge::{self, Arrivals, ContainerTag, Verdict, require_no_violations};
use super::lists::OPEN_PORT;
use super::state::{AddressesByContainer, ModelState};
use super::step::{ContainerNumber, ModelNetwork};

pub const LOAD_BALANCING_RULE: &str =
    "each host spreads over exactly the backends that run and are not drained";
pub const STABLE_ADDRESS_RULE: &str = "a service keeps its address";

/// Each tenant's only service.
pub const NAME: &str = "api";

/// The highest addresses of the routed networks. All tenants' services have them, so a packet that strays finds a
/// backend.
pub const ADDRESSES: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(10, 1, 0, 14)),
    IpAddr::V6(Ipv6Addr::new(0xfd00, 0x10, 1, 0, 0, 0, 1, 0)),
];

/// The name of the sender outside the fabric, which no container has.
pub const EXTERNAL_SENDER: ContainerNumber = 0;

pub fn is_backend(name: ContainerNumber, network: ModelNetwork) -> bool {
    network.number == 1 && !name.is_multiple_of(4)
}

pub fn has_backend(state: &ModelState, tenant: char) -> bool {
    let mut all = state.expected_reachable();
    all.any(|(name, it)| it.network.tenant == tenant && is_backend(name, it.network))
}

/// The port on every host of a tenant's service.
pub fn published_port(tenant: char) -> u16 {
    7000 + u16::try_from(tenant).unwrap()
}

pub fn format_attach_options(name: ContainerNumber, network: ModelNetwork) -> String {
    let publish = format!("fabric:{}:{OPEN_PORT}/udp", published_port(network.tenant));
    if is_backend(name, network) {
        format!(" --service {NAME} --publish {publish}")
    } else {
        String::new()
    }
}

/// For each tenant that has had a backend, one container on each host, and the outside at each member. A service
/// whose addresses are unknown is only called from the outside.
pub fn select_senders(state: &ModelState, addresses: &AddressesByContainer) -> Vec<ContainerTag> {
    let mut all = Vec::<ContainerTag>::new();
    for &tenant in &state.served {
        for host in state.members() {
            let mut guests = judge::containers_keeping_address(state, addresses).into_iter();
            let guest = guests.find(|(_, it)| (it.host, it.network.tenant) == (host, tenant));
            let guest = guest.filter(|_| !state.displaced.contains(&tenant));
            let names = guest.map(|(name, _)| name).into_iter().chain([EXTERNAL_SENDER]);
            all.extend(names.map(|name| ContainerTag { name, tenant, host }));
        }
    }
    all
}

/// The backends of a tenant that must get new connections, and all that may: an `attach` or `detach` that was killed
/// may have had its effect.
fn expected(
    state: &ModelState,
    addresses: &AddressesByContainer,
    tenant: char,
) -> [BTreeSet<ContainerNumber>; 2] {
    let may = state.guests.iter().filter(|(name, it)| {
        let is_serving = state.is_member(it.host) && !state.hosts[&it.host].is_drained;
        it.network.tenant == tenant && is_backend(**name, it.network) && is_serving
    });
    let may = BTreeSet::from_iter(may.map(|(name, _)| *name));
    let kept = judge::containers_keeping_address(state, addresses).into_iter().map(|it| it.0);
    [kept.filter(|name| may.contains(name)).collect(), may]
}

/// Checks the arrivals of many new flows from each of the [`select_senders`].
pub fn check_load_balancing(
    state: &ModelState,
    addresses: &AddressesByContainer,
    arrivals: &Arrivals,
) -> Verdict {
    let mut offences = Vec::new();
    for from in select_senders(state, addresses) {
        let [must, may] = expected(state, addresses, from.tenant);
        let ContainerTag { name, tenant, host } = from;
        let (sender, targets) = match name {
            EXTERNAL_SENDER => ("the outside".into(), vec![None]),
            _ => (format!("c{name}"), ADDRESSES.map(Some).to_vec()),
        };
        for target in targets {
            let own = arrivals.iter();
            let own = own.filter(|it| it.from == from && target.is_none_or(|ip| ip == it.at));
            let found = BTreeSet::from_iter(own.map(|it| it.to.name));
            if !must.is_subset(&found) || !found.is_subset(&may) {
                let at = target.map_or("its port".into(), |ip| ip.to_string());
                offences.push(format!(
                    "{sender} reaches {found:?} of {tenant} by h{host} at {at}, and not {must:?}"
                ));
            }
        }
    }
    require_no_violations(LOAD_BALANCING_RULE, offences)
}

/// Checks the IPv4 addresses that a container gets for its service's name, if the tenant has a backend.
pub fn check_dns_response(
    state: &ModelState,
    asker: ContainerTag,
    answer: impl FnOnce() -> Option<Vec<IpAddr>>,
) -> Verdict {
    if !has_backend(state, asker.tenant) {
        return Ok(());
    }
    let (answer, ContainerTag { name, host, .. }) = (answer(), asker);
    let is_wrong = answer.as_deref() != Some(&ADDRESSES[..1]);
    let told = is_wrong.then(|| format!("c{name} on h{host} is told {answer:?} for {NAME}"));
    require_no_violations(STABLE_ADDRESS_RULE, told)
}

#[cfg(test)]
mod tests {
    use super::super::judge::Arrival;
    use super::super::judge::tests::{build_state_after, violated_rule};
    use super::super::state::ModelCommandOutcome;
    use super::super::step::ModelPlan;
    use super::*;

    /// The verdict if each sender reaches these backends at each address. Container N is on host N.
    fn verdict(steps: &str, backends: &[ContainerNumber]) -> &'static str {
        let (state, addresses) = build_state_after(steps);
        let mut arrivals = Arrivals::new();
        for from in select_senders(&state, &addresses) {
            for &name in backends {
                let (host, port) = (name.into(), OPEN_PORT);
                let to = ContainerTag { name, host, ..from };
                arrivals.extend(ADDRESSES.map(|at| Arrival { from, to, by: at, at, port }));
            }
        }
        violated_rule(check_load_balancing(&state, &addresses, &arrivals))
    }

    #[test]
    fn judge_detects_an_extra_or_missing_backend() {
        for (steps, right, wrong) in [
            ("heal", &[1, 2][..], &[1][..]),
            ("drain h2", &[1], &[1, 2]),
            ("drain h2; undo-drain h2", &[1, 2], &[1]),
            ("drain h2; leave h2; join h2", &[1, 2], &[1]),
            ("remove h2", &[1], &[1, 2]),
            ("detach c1; detach c2", &[], &[1]),
        ] {
            assert_eq!(verdict(steps, right), "none", "{steps}");
            assert_eq!(verdict(steps, wrong), LOAD_BALANCING_RULE, "{steps}");
        }
    }

    #[test]
    fn judge_excuses_a_taken_service_address_only_after_a_recovery() {
        let attach = ModelPlan::parse("members 3: attach h1 c3 a1 auto").steps[0].action;
        for (steps, is_excused) in [
            ("detach c1; detach c2; recover h1; heal", true),
            ("detach c1; detach c2; heal", false),
            ("recover h1; heal", false),
        ] {
            let (mut state, mut addresses) = build_state_after(steps);
            addresses.insert(3, ADDRESSES.into());
            state.record_step_result(attach, ModelCommandOutcome::Done, &addresses);
            let names =
                BTreeSet::from_iter(select_senders(&state, &addresses).iter().map(|it| it.name));
            assert_eq!(names == [EXTERNAL_SENDER].into(), is_excused, "{steps}");
        }
    }

    #[test]
    fn judge_detects_a_changed_service_address() {
        let (state, addresses) = build_state_after("heal");
        let asker = select_senders(&state, &addresses)[0];
        let verdict = |ip| violated_rule(check_dns_response(&state, asker, || Some(vec![ip])));
        assert_eq!(verdict(ADDRESSES[0]), "none");
        assert_eq!(verdict([10, 1, 0, 253].into()), STABLE_ADDRESS_RULE);
    }
}
