//! Compares what is in one of netpipe's namespaces, a router or the hub, with what is wanted there.

use std::collections::BTreeSet;

use crate::change::{self, Change};
use netpipe_base::Result;
use netpipe_plan::router::{Item, Tunnel, names};
use netpipe_plan::{RouterStep, Step, Within};
use netpipe_resolve::router::Contents;
use netpipe_spec::IfName;
use netpipe_sys::addr::Address;
use netpipe_sys::link::Snooping;
use netpipe_sys::netns::Netns;
use netpipe_sys::netns_file;

pub(crate) fn is_given(address: &Address) -> bool {
    !address.is_automatic() && !address.ip.ip().is_loopback()
}

/// The change that makes a missing namespace.
pub(crate) fn namespace(name: &str) -> Change {
    let old = netns_file::exists(name).then(|| Step::DelNetns { name: name.into() });
    let steps = old
        .into_iter()
        .chain([Step::AddNetns { name: name.into() }]);
    let line = format!("its network namespace `{name}` is missing");
    Change::new(line, steps.collect())
}

/// The names of the links that `is_meant` picks.
pub(crate) fn links(there: &Contents, is_meant: fn(&str) -> bool) -> BTreeSet<IfName> {
    let links = there.links.values().filter(|link| is_meant(&link.name));
    links.filter_map(|link| link.name.parse().ok()).collect()
}

fn items(there: &Contents) -> BTreeSet<Item> {
    let name = |index: u32| there.links.get(&index)?.name.parse::<IfName>().ok();
    let mut all = BTreeSet::new();
    for link in there.links.values() {
        let Some(own) = name(link.index) else {
            continue;
        };
        let master = link.master.and_then(name);
        all.extend(master.map(|bridge| Item::Master(own.clone(), bridge)));
        all.extend(link.is_bridge().then(|| Item::Bridge(own.clone())));
        let floods = link.is_bridge() && link.snooping == Snooping::Off;
        all.extend(floods.then(|| Item::NoSnooping(own.clone())));
        let is_uplink = link.name == names::UPLINK;
        all.extend(is_uplink.then(|| Item::Mtu(own.clone(), link.mtu)));
        all.extend(link.up.then_some(Item::Up(own)));
    }
    let addresses = there.addresses.iter().filter(|address| is_given(address));
    all.extend(addresses.filter_map(|held| Some(Item::Address(name(held.link)?, held.ip))));
    all.extend(there.routes.iter().filter_map(|route| {
        let link = route
            .link
            .map_or(Some(None), |index| name(index).map(Some))?;
        Some(Item::Route(route.on(link)))
    }));
    all.extend(there.marked.iter().filter_map(|(mark, route)| {
        Some(Item::MarkedRoute(*mark, route.on(Some(name(route.link?)?))))
    }));
    let (fdb, neighbours) = (there.fdb.iter(), there.neighbours.iter());
    all.extend(fdb.filter_map(|(link, mac, to)| Some(Item::Fdb(name(*link)?, *mac, *to))));
    all.extend(
        neighbours.filter_map(|(link, ip, mac)| Some(Item::Neighbour(name(*link)?, *ip, *mac))),
    );
    all
}

/// Whether an item must be deleted before a wanted address is added.
fn obstructs_address(item: &Item, wanted: &BTreeSet<Item>) -> bool {
    let obstructs = |other: &Item| match (item, other) {
        // A link cannot have one IPv6 address with two prefix lengths, and the first IPv4 address of a subnet takes
        // the later ones along when it goes (`__inet_del_ifa` in net/ipv4/devinet.c).
        (Item::Address(link, old), Item::Address(on, new)) => {
            let is_same_subnet = old.prefix() == new.prefix() && old.contains(new.ip());
            on == link && (old.is_ipv6() && new.ip() == old.ip() || old.is_ipv4() && is_same_subnet)
        }
        // The new route to the subnet would replace this one, and leave the kernel's beside it.
        (Item::Route(old), Item::Address(_, new)) => {
            old.link.is_none() && old.to == names::prefixed(new.network(), new.prefix())
        }
        _ => false,
    };
    let may_obstruct = matches!(item, Item::Address(..)) || item.link().is_none();
    may_obstruct && !wanted.contains(item) && wanted.iter().any(obstructs)
}

pub(crate) struct Comparison {
    within: Within,
    pub wanted: BTreeSet<Item>,
    has: BTreeSet<Item>,
    /// The links that are made anew, and so have nothing.
    pub new: BTreeSet<IfName>,
}

impl Comparison {
    pub fn new(
        name: &str,
        wanted: BTreeSet<Item>,
        netns: Option<&Netns>,
        there: &Contents,
    ) -> Result<Self> {
        let mut has = items(there);
        if let Some(netns) = netns {
            has.extend(netns.run(|| change::settings(&wanted))?);
        }
        Ok(Self {
            within: Within::Router(name.into()),
            wanted,
            has,
            new: BTreeSet::new(),
        })
    }

    /// The settings of the namespace. They come first, because new links copy them.
    pub fn settings(&self) -> Vec<Change> {
        let missing = self.wanted.difference(&self.has);
        let global = missing.filter(|item| item.is_global());
        Vec::from_iter(global.map(|item| Change::add(&self.within, item)))
    }

    /// Makes the tunnels that are missing or differ.
    pub fn tunnels(&mut self, wanted: &[Tunnel], there: &Contents) -> Vec<Change> {
        let mut changes = Vec::new();
        for tunnel in wanted {
            let name = &tunnel.name;
            let found = there.named(name);
            let is_same = found.is_some_and(|link| {
                there.encaps.get(&link.index) == tunnel.encap.as_ref()
                    && link.mtu == tunnel.mtu
                    && tunnel.mac.is_none_or(|mac| link.mac == Some(mac))
            });
            if is_same {
                continue;
            }
            let old = found.map(|_| RouterStep::DelPort(name.clone()));
            let steps = old
                .into_iter()
                .chain([RouterStep::AddTunnel(tunnel.clone())]);
            let how = found.map_or("is missing", |_| "has other settings");
            let steps = steps.map(|step| self.within.step(step)).collect();
            changes.push(Change::new(format!("its tunnel `{name}` {how}"), steps));
            self.new.insert(name.clone());
        }
        changes
    }

    /// Deletes what is in the way of the wanted addresses.
    fn remove_obstacles(&mut self) -> Vec<Change> {
        let is_obstacle = |item: &Item| obstructs_address(item, &self.wanted);
        let obstacles = Vec::from_iter(self.has.extract_if(.., is_obstacle));

        // The kernel drops a link's IPv4 routes with its last IPv4 address.
        let is_ipv4 = |item: &&Item| matches!(item, Item::Address(_, ip) if ip.is_ipv4());
        for link in obstacles.iter().filter(is_ipv4).map(Item::link) {
            if !self.has.iter().filter(is_ipv4).any(|it| it.link() == link) {
                self.has.retain(|it| {
                    it.link() != link || !matches!(it, Item::Route(route) if route.to.is_ipv4())
                });
            }
        }
        obstacles
            .iter()
            .map(|item| Change::delete(&self.within, item))
            .collect()
    }

    /// All other differences. Unless the other hosts are known for certain, what leads to them stays.
    pub fn rest(mut self, is_current: bool) -> Vec<Change> {
        let new = std::mem::take(&mut self.new);
        let is_on_new = |item: &Item| item.link().is_some_and(|link| new.contains(link));
        self.has.retain(|item| !is_on_new(item));
        let is_far = |item: &Item| {
            item.link()
                .is_some_and(|link| names::is_tunnel(link.as_str()))
        };
        let slots =
            |all: &BTreeSet<Item>| all.iter().filter_map(Item::slot).collect::<BTreeSet<_>>();
        let mut changes = self.remove_obstacles();
        let taken = if is_current {
            BTreeSet::new()
        } else {
            slots(&self.has)
        };
        for item in self.wanted.difference(&self.has) {
            if item.is_global()
                || is_far(item) && item.slot().is_some_and(|slot| taken.contains(&slot))
            {
                continue;
            }
            let change = Change::add(&self.within, item);
            changes.push(if is_on_new(item) {
                change.silent()
            } else {
                change
            });
        }
        // The items of a port without a record stay, like the port itself.
        let known: BTreeSet<_> = self.wanted.iter().filter_map(Item::link).collect();
        let replaced = slots(&self.wanted);
        let is_surplus = |item: &&Item| {
            item.link().is_none_or(|link| known.contains(link))
                && item.slot().is_none_or(|slot| !replaced.contains(&slot))
                && (is_current || !is_far(item))
        };
        let surplus = self.has.difference(&self.wanted).filter(is_surplus);
        changes.extend(surplus.map(|item| Change::delete(&self.within, item)));
        changes
    }
}
