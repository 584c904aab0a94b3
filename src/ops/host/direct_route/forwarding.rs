//! Turns forwarding on for direct routes, and off after them.
//!
//! The global switch is left to the engines. Docker sets the policy of FORWARD to DROP only if it
//! finds that switch off (`setupIPv4Forwarding` in moby's bridge driver), and every engine needs it
//! for as long as it runs. So netpipe sets the switches of single interfaces, which also keeps the
//! host from routing for its other networks.

use std::collections::BTreeSet;

use crate::ops::context::links::is_marked;
use crate::plan::{Side, Step};
use crate::spec::Sysctl;
use crate::sys::addr::Address;
use crate::sys::forwarding::{DEFAULT, global_key, link_key};
use crate::sys::link::Link;

/// What the host has for one address family.
pub struct Forwarding<'a> {
    pub ipv6: bool,
    pub links: &'a [Link],
    pub addresses: &'a [Address],
    /// Reads a sysctl.
    pub get: &'a dyn Fn(&str) -> Option<String>,
}

fn write(key: &str, value: &str, before: &str) -> Step {
    Step::set(Side::Host, Sysctl::new(key, value), before)
}

/// Whether an interface acts as a router in neighbour discovery. It does not decide about forwarding.
fn role_key(link: &str) -> String {
    format!("net/ipv6/conf/{link}/forwarding")
}

impl Forwarding<'_> {
    fn is(&self, key: &str, value: &str) -> bool {
        (self.get)(key).as_deref() == Some(value)
    }

    fn change(&self, key: &str, value: &str) -> Option<Step> {
        let now = (self.get)(key).filter(|now| now != value)?;
        Some(write(key, value, &now))
    }

    fn is_global(&self) -> bool {
        !self.is(global_key(self.ipv6), "0")
    }

    fn has_link_switches(&self) -> bool {
        (self.get)(&link_key(self.ipv6, DEFAULT)).is_some()
    }

    /// The interfaces, and the default for new ones. The many ports of attachments go by the default.
    fn names(&self) -> impl Iterator<Item = &str> {
        let is_port = |link: &Link| link.master.is_some() && is_marked(link);
        let others = self.links.iter().filter(move |link| !is_port(link));
        others.map(|link| link.name.as_str()).chain([DEFAULT])
    }

    /// The ports that may come to route: netpipe's own, and those to which `uplink` may return the
    /// host's addresses. Whoever has set the global switch has set theirs.
    fn ports(&self, uplink: &str) -> impl Iterator<Item = &str> {
        let uplink = self.links.iter().find(|link| link.name == uplink);
        let is_meant = move |port: &&Link| {
            port.master.is_some_and(|master| {
                is_marked(port) || uplink.is_some_and(|uplink| uplink.index == master)
            })
        };
        let links = if self.is_global() { &[] } else { self.links };
        links.iter().filter(is_meant).map(|port| port.name.as_str())
    }

    /// The interfaces that containers can have their gateway on, now and later.
    fn of_containers(&self) -> impl Iterator<Item = &str> {
        let is_switch = |link: &Link| {
            link.is_bridge() || link.kind.as_deref() == Some("openvswitch") || is_marked(link)
        };
        let below = |link: &Link| self.links.iter().find(|one| Some(one.index) == link.peer);
        let found = self.links.iter().filter(move |link| {
            let is_on_switch = link.vlan.is_some() && below(link).is_some_and(is_switch);
            link.master.is_none() && (is_switch(link) || is_on_switch)
        });
        found.map(|link| link.name.as_str()).chain([DEFAULT])
    }

    /// The values to save before the first route.
    pub fn saved(&self) -> Vec<Sysctl> {
        let read = |key: String| Some(Sysctl::new(&key, (self.get)(&key)?));
        if self.is_global() {
            return Vec::new();
        }
        if self.has_link_switches() {
            let keys = self.names().map(|name| link_key(self.ipv6, name));
            return keys.filter_map(read).collect();
        }
        // Turning the global switch off resets the roles.
        let routers = self.names().map(role_key).filter(|key| self.is(key, "1"));
        let keys = [global_key(true).to_owned()].into_iter().chain(routers);
        keys.filter_map(read).collect()
    }

    /// The steps that make the host forward between `uplink` and its containers.
    pub fn turn_on(&self, uplink: &str) -> Vec<Step> {
        if self.ipv6 && self.is_global() {
            return Vec::new();
        }
        if !self.has_link_switches() {
            return self.turn_on_globally();
        }
        let names = self.of_containers().chain(self.ports(uplink));
        let names: BTreeSet<_> = names.chain([uplink]).collect();
        let keys = names.into_iter().map(|name| link_key(self.ipv6, name));
        keys.filter_map(|key| self.change(&key, "1")).collect()
    }

    /// For IPv6 before Linux 6.17. The switch also makes every interface a router, which accepts no
    /// router advertisements, and drops the default routes from them unless `accept_ra` is 2
    /// (`addrconf_fixup_forwarding` in net/ipv6/addrconf.c). So the interfaces become hosts again.
    /// Docker then finds the default off, and sets its policy (`setupIPv6Forwarding`).
    fn turn_on_globally(&self) -> Vec<Step> {
        let hosts = self.names().filter(|name| self.is(&role_key(name), "0"));
        let hosts: Vec<_> = hosts.collect();
        let accept_ra = |name| format!("net/ipv6/conf/{name}/accept_ra");
        let listening = hosts.iter().filter(|name| **name != DEFAULT).map(accept_ra);
        let listening: Vec<_> = listening.filter(|key| self.is(key, "1")).collect();
        let mut steps: Vec<_> = listening.iter().map(|key| write(key, "2", "1")).collect();
        steps.push(write(global_key(true), "1", "0"));
        // An undo leaves them hosts.
        steps.extend(hosts.iter().map(|name| write(&role_key(name), "0", "0")));
        steps.extend(listening.iter().map(|key| write(key, "1", "2")));
        steps
    }

    /// The steps that follow the removal of a route by `uplink`. `others` are the uplinks of the
    /// routes that stay.
    pub fn turn_off(&self, saved: &[Sysctl], uplink: &str, others: &[String]) -> Vec<Step> {
        if saved.iter().any(|one| one.key == global_key(self.ipv6)) {
            return match others.is_empty() && !self.is_needed_by_engine() {
                true => self.restore(saved),
                false => Vec::new(),
            };
        }
        // Whoever has set IPv4's global switch has set those of the interfaces with it.
        if !self.ipv6 && self.is_global() {
            return Vec::new();
        }
        let before = |name: &str| {
            let key = link_key(self.ipv6, name);
            saved.iter().find(|one| one.key == key)
        };
        let mut names = BTreeSet::from([uplink]);
        if others.is_empty() {
            names.extend(self.of_containers().chain(self.ports(uplink)));
            // Interfaces that are newer than the first route have inherited the default.
            let all = self.links.iter().map(|link| link.name.as_str());
            names.extend(all.filter(|name| before(name).is_none()));
        } else {
            let mut needed = self
                .of_containers()
                .chain(others.iter().map(String::as_str));
            if needed.any(|name| name == uplink) {
                return Vec::new();
            }
        }
        let was_on = |name: &str| {
            let before = before(name).or(before(DEFAULT));
            before.is_some_and(|one| one.value != "0")
        };
        let names = names.into_iter().filter(|name| !was_on(name));
        let keys = names.map(|name| link_key(self.ipv6, name));
        keys.filter_map(|key| self.change(&key, "0")).collect()
    }

    /// Whether somebody else's bridge is a gateway, such as `docker0` or `podman0`. Its owner found
    /// the global switch on, and relies on it.
    fn is_needed_by_engine(&self) -> bool {
        let own = self.addresses.iter();
        let mut own = own.filter(|one| !one.link_scope && one.ip.is_ipv6() == self.ipv6);
        own.any(|address| {
            let link = self.links.iter().find(|link| link.index == address.link);
            link.is_some_and(|link| link.is_bridge() && !is_marked(link))
        })
    }

    /// The global switch comes first and changes the others, so all are written without comparing.
    fn restore(&self, saved: &[Sysctl]) -> Vec<Step> {
        if saved
            .iter()
            .all(|one| self.change(&one.key, &one.value).is_none())
        {
            return Vec::new();
        }
        let step = |one: &Sysctl| Some(write(&one.key, &one.value, &(self.get)(&one.key)?));
        saved.iter().filter_map(step).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::MARK;

    /// Runs `decide` on a host with two NICs and a bridge. Its sysctls are 0, except those in `on`.
    fn written(
        (ipv6, is_recent): (bool, bool),
        on: &[&str],
        decide: impl Fn(&Forwarding<'_>) -> Vec<Step>,
    ) -> String {
        let mut links = ["eth0", "eth1", "br0"].map(|name| Link {
            name: name.into(),
            ..Link::default()
        });
        links[2].alias = Some(MARK.into());
        let get = |key: &str| {
            let value = u8::from(on.iter().any(|end| key.ends_with(end)));
            (is_recent || !key.ends_with("force_forwarding")).then(|| value.to_string())
        };
        let steps = decide(&Forwarding {
            ipv6,
            links: &links,
            addresses: &[],
            get: &get,
        });
        let short = steps.iter().map(|step| match step {
            Step::SetSysctl { setting, .. } => setting.to_string().replace("conf/", ""),
            other => panic!("{other:?}"),
        });
        let short: Vec<_> = short
            .map(|text| text["net/ipv4/".len()..].to_owned())
            .collect();
        short.join(" ")
    }

    #[test]
    fn only_the_uplink_and_the_bridges_forward() {
        assert_eq!(
            written((false, true), &[], |host| host.turn_on("eth0")),
            "br0/forwarding=1 default/forwarding=1 eth0/forwarding=1"
        );
    }

    #[test]
    fn an_old_kernel_forwards_ipv6_and_stays_a_host() {
        assert_eq!(
            written(
                (true, false),
                &["eth0/accept_ra", "br0/forwarding"],
                |host| host.turn_on("eth0")
            ),
            "eth0/accept_ra=2 all/forwarding=1 eth0/forwarding=0 eth1/forwarding=0 \
             default/forwarding=0 eth0/accept_ra=1"
        );
    }

    #[test]
    fn forwarding_stays_for_whoever_else_needs_it() {
        let saved = [("eth0", "0"), ("eth1", "0"), ("br0", "1"), (DEFAULT, "0")];
        let saved = saved.map(|(name, value)| Sysctl::new(link_key(false, name), value));
        let off = |on: &[&str], others: &[String]| {
            written((false, true), on, |host| {
                host.turn_off(&saved, "eth0", others)
            })
        };
        let all = ["/forwarding"];
        assert_eq!(off(&all, &[]), "default/forwarding=0 eth0/forwarding=0");
        assert_eq!(off(&all, &["eth1".into()]), "eth0/forwarding=0");
        assert_eq!(off(&all, &["eth0".into()]), "");
        assert_eq!(off(&["/forwarding", "ip_forward"], &[]), "");
    }
}
