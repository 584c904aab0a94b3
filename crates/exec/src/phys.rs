//! NICs of the host that move into a target, and come home. Wherever a NIC is, it is
//! known by its mark, never by its name.

use std::os::fd::AsFd;

use crate::Executor;
use netpipe_base::{Context, Error, Result};
use netpipe_plan::{Nic, PhysStep, Side};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::{KernelError, NetlinkSocket};
use netpipe_sys::netns::Netns;
use netpipe_sys::sysctl;
use netpipe_sys::verbatim::{self, VerbatimRoute};
use netpipe_sys::wiphy::Radios;

impl Executor<'_> {
    pub(super) fn phys(&mut self, step: &PhysStep) -> Result<bool> {
        match step {
            PhysStep::MoveIn(nic) => self.move_in(nic),
            PhysStep::GoHome(nic) => self.go_home(nic),
            PhysStep::Unmark(nic) => self.unmark(nic),
        }
    }

    /// The NIC by its mark. A target may give the same to a link of its own, but cannot make
    /// one that is of no kind, as hardware is.
    fn marked(&mut self, side: Side, nic: &Nic) -> Result<Option<Link>> {
        let links = link::list(self.netlink(side)?).or_failed(|| "cannot list links".into())?;
        let is_it =
            |link: &Link| link.alias.as_deref() == Some(&nic.mark) && link.kind == nic.home.kind;
        Ok(links.into_iter().find(is_it))
    }

    fn move_in(&mut self, nic: &Nic) -> Result<bool> {
        let cannot = || format!("cannot move `{}` into the target", nic.name);
        let Some(found) = self.marked(Side::Host, nic)? else {
            return Err(Error::failed(cannot()).hint(format!(
                "another program removed `{}` while netpipe was working: find that program, and \
                 repeat the command",
                nic.name
            )));
        };
        let (netns, netlink) = self.target()?;
        if link::find(netlink, nic.ifname.as_str())
            .or_failed(cannot)?
            .is_some()
        {
            return Err(Error::conflict(cannot())
                .because(Error::failed(format!("`{}` is there already", nic.ifname)))
                .hint("specify another name with --ifname"));
        }
        let netns = netns.as_fd().try_clone_to_owned().or_failed(cannot)?;
        match nic.home.radio {
            None => link::set_netns(self.host, found.index, netns.as_fd(), &nic.ifname)
                .map_err(|error| explain(cannot(), error))?,
            Some(radio) => {
                let radios = Radios::open().or_failed(cannot)?;
                move_radio(radios, radio, netns.as_fd(), &cannot)?;
            }
        }
        self.indices.clear();
        self.named_inside(nic).map(|()| true)
    }

    /// Gives the NIC its name in the target, where the move did not; if that fails, the NIC
    /// goes home, for the step as a whole has failed.
    fn named_inside(&mut self, nic: &Nic) -> Result<()> {
        let cannot = || format!("cannot name `{}` in the target", nic.ifname);
        let named = match self.marked(Side::Target, nic)? {
            None => Err(Error::failed(cannot())
                .hint("another program removed it while netpipe was working: find that program")),
            Some(found) if found.name == nic.ifname.as_str() => Ok(()),
            Some(found) => link::set_name(self.netlink(Side::Target)?, found.index, &nic.ifname)
                .or_failed(cannot),
        };
        if named.is_err() {
            self.go_home(nic)?;
        }
        named
    }

    fn go_home(&mut self, nic: &Nic) -> Result<bool> {
        let cannot = || format!("cannot return `{}` to the host", nic.name);
        self.indices.clear();
        if self.target.is_some()
            && let Some(found) = self.marked(Side::Target, nic)?
        {
            self.leave(nic, &found)?;
        }
        let Some(mut found) = self.marked(Side::Host, nic)? else {
            return Ok(false);
        };
        if found.name != nic.name.as_str() {
            if found.up {
                link::set_down_by_index(self.host, found.index).or_failed(cannot)?;
                found.up = false;
            }
            link::set_name(self.host, found.index, &nic.name).map_err(|error| taken(nic, error))?;
        }
        furnish(self.host, nic, &found)?;
        Ok(true)
    }

    fn leave(&mut self, nic: &Nic, found: &Link) -> Result<()> {
        let cannot = || format!("cannot return `{}` to the host", nic.name);
        let home = Netns::here()?;
        if let Some(radio) = nic.home.radio {
            let netns = self.netns()?;
            let radios = netns.run(Radios::open)?.or_failed(cannot)?;
            return move_radio(radios, radio, home.as_fd(), &cannot);
        }
        if link::find(self.host, nic.name.as_str())
            .or_failed(cannot)?
            .is_some()
        {
            let error = KernelError {
                errno: libc::EEXIST,
                text: None,
            };
            return Err(taken(nic, error));
        }
        let (_, netlink) = self.target()?;
        link::set_netns(netlink, found.index, home.as_fd(), &nic.name)
            .map_err(|error| taken(nic, error))
    }

    fn unmark(&mut self, nic: &Nic) -> Result<bool> {
        let Some(found) = self.marked(Side::Host, nic)? else {
            return Ok(false);
        };
        let name = &nic.name;
        // One that is not home yet is known by nothing else.
        if found.name != name.as_str() {
            return Ok(false);
        }
        link::set_alias(self.host, name, &nic.home.alias)
            .or_failed(|| format!("cannot restore the alias of `{name}`"))?;
        Ok(true)
    }
}

fn move_radio(
    radios: Option<Radios>,
    radio: u32,
    netns: std::os::fd::BorrowedFd<'_>,
    cannot: &dyn Fn() -> String,
) -> Result<()> {
    let Some(mut radios) = radios else {
        return Err(Error::failed(cannot())
            .hint("kernel has no wireless support any more: modprobe cfg80211"));
    };
    radios
        .set_netns(radio, netns)
        .map_err(|error| explain(cannot(), error))
}

/// Gives a NIC at home what it had; what it has already is left out. One thing that it does
/// not get keeps it from nothing else. Gives the first failure.
fn furnish(netlink: &mut NetlinkSocket, nic: &Nic, found: &Link) -> Result<()> {
    let Nic { name, home, .. } = nic;
    let mut failed = Vec::new();
    if found.mac != Some(home.mac) {
        let what = format!("set the MAC of `{name}` to {}", home.mac);
        failed.extend(failure(&what, link::set_mac(netlink, name, home.mac)));
    }
    if found.mtu != home.mtu {
        let what = format!("set the MTU of `{name}` to {}", home.mtu);
        failed.extend(failure(&what, link::set_mtu(netlink, name, home.mtu)));
    }
    for setting in &home.settings {
        if sysctl::get(&setting.key).as_ref() != Some(&setting.value) {
            let done = sysctl::set(&setting.key, &setting.value).map_err(KernelError::from);
            failed.extend(failure(&format!("set `{setting}`"), done));
        }
    }
    if home.up && !found.up {
        let done = link::set_up(netlink, name);
        failed.extend(failure(&format!("set `{name}` up"), done));
    }
    for held in &home.addresses {
        let what = format!("give `{name}` the address {}", held.ip);
        failed.extend(failure(
            &what,
            verbatim::add_address(netlink, found.index, held),
        ));
    }
    failed.extend(reroute(netlink, nic, found.index));
    let mut failed = failed.into_iter();
    match failed.next() {
        None => Ok(()),
        Some(first) => Err(failed.fold(first, |first, error| first.hint(format!("also: {error}")))),
    }
}

/// Gives a NIC at home its routes. Gives the failures.
fn reroute(netlink: &mut NetlinkSocket, nic: &Nic, index: u32) -> Vec<Error> {
    let what = |route: &VerbatimRoute| format!("add the route `{route} dev {}`", nic.name);
    // Those that others may lead through come first.
    let (near, far): (Vec<_>, Vec<_>) =
        (nic.home.routes.iter()).partition(|route| route.gateway.is_none());
    let mut failed = Vec::new();
    for route in near.into_iter().chain(far) {
        let done = verbatim::add_route(netlink, index, route);
        failed.extend(failure(&what(route), done));
    }
    // Each comes before those that are there.
    for route in nic.home.beside.iter().rev() {
        let done = verbatim::add_route_first(netlink, index, route);
        failed.extend(failure(&what(route), done));
    }
    failed
}

/// None too if it is there already.
fn failure(what: &str, outcome: Result<(), KernelError>) -> Option<Error> {
    let error = outcome.err().filter(|error| !error.is_exists())?;
    Some(Error::failed(format!("cannot {what}")).because(error))
}

fn taken(nic: &Nic, error: KernelError) -> Error {
    let Nic { name, ifname, .. } = nic;
    let exists = error.is_exists();
    let failed = Error::failed(format!("cannot return `{name}` to the host")).because(error);
    match exists {
        true => failed.hint(format!(
            "another link of the host is named `{name}` or `{ifname}` by now: rename it, and \
             repeat the command"
        )),
        false => failed,
    }
}

fn explain(cannot: String, error: KernelError) -> Error {
    let errno = error.errno;
    let failed = Error::failed(cannot).because(error);
    match errno {
        libc::EPERM => failed.hint("run as root, or with CAP_NET_ADMIN"),
        libc::EINVAL => failed.hint("a link of this kind belongs to its namespace"),
        libc::EOPNOTSUPP => failed.hint("its driver cannot do that"),
        _ => failed,
    }
}
