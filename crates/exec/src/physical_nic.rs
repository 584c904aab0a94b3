//! NICs of the host that move into a target, and come home. Wherever a NIC is, it is
//! known by its mark, never by its name.

use std::os::fd::AsFd;

use crate::Executor;
use netpipe_base::{Error, Result, ResultExt};
use netpipe_plan::{NetnsSide, NicMovedIntoTarget, PhysicalNicStep};
use netpipe_sys::link::{self, Link};
use netpipe_sys::netlink::{KernelError, NetlinkSocket};
use netpipe_sys::netns::Netns;
use netpipe_sys::raw_ip_config::{self, RawRoute};
use netpipe_sys::sysctl;
use netpipe_sys::wiphy::Nl80211Socket;

impl Executor<'_> {
    pub(super) fn apply_physical_nic_step(&mut self, step: &PhysicalNicStep) -> Result<bool> {
        match step {
            PhysicalNicStep::MoveIn(nic) => self.move_nic_into_target(nic),
            PhysicalNicStep::GoHome(nic) => self.return_nic_to_host(nic),
            PhysicalNicStep::Unmark(nic) => self.restore_nic_alias(nic),
        }
    }

    /// The NIC by its mark. A target may give the same to a link of its own, but cannot make
    /// one that is of no kind, as hardware is.
    fn find_nic_by_owner_mark(
        &mut self,
        side: NetnsSide,
        nic: &NicMovedIntoTarget,
    ) -> Result<Option<Link>> {
        let links =
            link::list(self.netlink_for_side(side)?).or_fail_with(|| "cannot list links".into())?;
        let is_it =
            |link: &Link| link.alias.as_deref() == Some(&nic.mark) && link.kind == nic.home.kind;
        Ok(links.into_iter().find(is_it))
    }

    fn move_nic_into_target(&mut self, nic: &NicMovedIntoTarget) -> Result<bool> {
        let cannot = || format!("cannot move `{}` into the target", nic.name);
        let Some(found) = self.find_nic_by_owner_mark(NetnsSide::Host, nic)? else {
            return Err(Error::failed(cannot()).with_hint(format!(
                "another program removed `{}` while netpipe was working: find that program, and \
                 repeat the command",
                nic.name
            )));
        };
        let (netns, netlink) = self.target_netns_and_netlink()?;
        if link::find(netlink, nic.ifname.as_str())
            .or_fail_with(cannot)?
            .is_some()
        {
            return Err(Error::conflict(cannot())
                .with_cause(Error::failed(format!("`{}` is there already", nic.ifname)))
                .with_hint("specify another name with --ifname"));
        }
        let netns = netns.as_fd().try_clone_to_owned().or_fail_with(cannot)?;
        match nic.home.radio {
            None => {
                link::move_to_netns_and_rename(self.host, found.index, netns.as_fd(), &nic.ifname)
                    .map_err(|error| nic_move_error(cannot(), error))?;
            }
            Some(radio) => {
                let radios = Nl80211Socket::open().or_fail_with(cannot)?;
                move_wiphy_to_netns(radios, radio, netns.as_fd(), &cannot)?;
            }
        }
        self.indices.clear();
        self.rename_nic_in_target(nic).map(|()| true)
    }

    /// Gives the NIC its name in the target, where the move did not; if that fails, the NIC
    /// goes home, for the step as a whole has failed.
    fn rename_nic_in_target(&mut self, nic: &NicMovedIntoTarget) -> Result<()> {
        let cannot = || format!("cannot name `{}` in the target", nic.ifname);
        let named = match self.find_nic_by_owner_mark(NetnsSide::Target, nic)? {
            None => Err(Error::failed(cannot()).with_hint(
                "another program removed it while netpipe was working: find that program",
            )),
            Some(found) if found.name == nic.ifname.as_str() => Ok(()),
            Some(found) => link::set_name(
                self.netlink_for_side(NetnsSide::Target)?,
                found.index,
                &nic.ifname,
            )
            .or_fail_with(cannot),
        };
        if named.is_err() {
            self.return_nic_to_host(nic)?;
        }
        named
    }

    fn return_nic_to_host(&mut self, nic: &NicMovedIntoTarget) -> Result<bool> {
        let cannot = || format!("cannot return `{}` to the host", nic.name);
        self.indices.clear();
        if self.target.is_some()
            && let Some(found) = self.find_nic_by_owner_mark(NetnsSide::Target, nic)?
        {
            self.move_nic_to_host_netns(nic, &found)?;
        }
        let Some(mut found) = self.find_nic_by_owner_mark(NetnsSide::Host, nic)? else {
            return Ok(false);
        };
        if found.name != nic.name.as_str() {
            if found.up {
                link::set_down_by_index(self.host, found.index).or_fail_with(cannot)?;
                found.up = false;
            }
            link::set_name(self.host, found.index, &nic.name)
                .map_err(|error| nic_return_error(nic, error))?;
        }
        restore_nic_config(self.host, nic, &found)?;
        Ok(true)
    }

    fn move_nic_to_host_netns(&mut self, nic: &NicMovedIntoTarget, found: &Link) -> Result<()> {
        let cannot = || format!("cannot return `{}` to the host", nic.name);
        let home = Netns::current()?;
        if let Some(radio) = nic.home.radio {
            let netns = self.target_netns()?;
            let radios = netns
                .run_inside(Nl80211Socket::open)?
                .or_fail_with(cannot)?;
            return move_wiphy_to_netns(radios, radio, home.as_fd(), &cannot);
        }
        if link::find(self.host, nic.name.as_str())
            .or_fail_with(cannot)?
            .is_some()
        {
            let error = KernelError {
                errno: libc::EEXIST,
                text: None,
            };
            return Err(nic_return_error(nic, error));
        }
        let (_, netlink) = self.target_netns_and_netlink()?;
        link::move_to_netns_and_rename(netlink, found.index, home.as_fd(), &nic.name)
            .map_err(|error| nic_return_error(nic, error))
    }

    fn restore_nic_alias(&mut self, nic: &NicMovedIntoTarget) -> Result<bool> {
        let Some(found) = self.find_nic_by_owner_mark(NetnsSide::Host, nic)? else {
            return Ok(false);
        };
        let name = &nic.name;
        // One that is not home yet is known by nothing else.
        if found.name != name.as_str() {
            return Ok(false);
        }
        link::set_alias(self.host, name, &nic.home.alias)
            .or_fail_with(|| format!("cannot restore the alias of `{name}`"))?;
        Ok(true)
    }
}

fn move_wiphy_to_netns(
    radios: Option<Nl80211Socket>,
    radio: u32,
    netns: std::os::fd::BorrowedFd<'_>,
    cannot: &dyn Fn() -> String,
) -> Result<()> {
    let Some(mut radios) = radios else {
        return Err(Error::failed(cannot())
            .with_hint("kernel has no wireless support any more: modprobe cfg80211"));
    };
    radios
        .move_radio_to_netns(radio, netns)
        .map_err(|error| nic_move_error(cannot(), error))
}

/// Gives a NIC at home what it had; what it has already is left out. One thing that it does
/// not get keeps it from nothing else. Gives the first failure.
fn restore_nic_config(
    netlink: &mut NetlinkSocket,
    nic: &NicMovedIntoTarget,
    found: &Link,
) -> Result<()> {
    let NicMovedIntoTarget { name, home, .. } = nic;
    let mut failed = Vec::new();
    if found.mac != Some(home.mac) {
        let what = format!("set the MAC of `{name}` to {}", home.mac);
        failed.extend(error_unless_eexist(
            &what,
            link::set_mac(netlink, name, home.mac),
        ));
    }
    if found.mtu != home.mtu {
        let what = format!("set the MTU of `{name}` to {}", home.mtu);
        failed.extend(error_unless_eexist(
            &what,
            link::set_mtu(netlink, name, home.mtu),
        ));
    }
    for setting in &home.settings {
        if sysctl::get(&setting.key).as_ref() != Some(&setting.value) {
            let done = sysctl::set(&setting.key, &setting.value).map_err(KernelError::from);
            failed.extend(error_unless_eexist(&format!("set `{setting}`"), done));
        }
    }
    if home.up && !found.up {
        let done = link::set_up(netlink, name);
        failed.extend(error_unless_eexist(&format!("set `{name}` up"), done));
    }
    for held in &home.addresses {
        let what = format!("give `{name}` the address {}", held.ip);
        failed.extend(error_unless_eexist(
            &what,
            raw_ip_config::add_address(netlink, found.index, held),
        ));
    }
    failed.extend(restore_nic_routes(netlink, nic, found.index));
    let mut failed = failed.into_iter();
    match failed.next() {
        None => Ok(()),
        Some(first) => Err(failed.fold(first, |first, error| {
            first.with_hint(format!("also: {error}"))
        })),
    }
}

/// Gives a NIC at home its routes. Gives the failures.
fn restore_nic_routes(
    netlink: &mut NetlinkSocket,
    nic: &NicMovedIntoTarget,
    index: u32,
) -> Vec<Error> {
    let what = |route: &RawRoute| format!("add the route `{route} dev {}`", nic.name);
    // Those that others may lead through come first.
    let (near, far): (Vec<_>, Vec<_>) =
        (nic.home.routes.iter()).partition(|route| route.gateway.is_none());
    let mut failed = Vec::new();
    for route in near.into_iter().chain(far) {
        let done = raw_ip_config::add_route(netlink, index, route);
        failed.extend(error_unless_eexist(&what(route), done));
    }
    // Each comes before those that are there.
    for route in nic.home.beside.iter().rev() {
        let done = raw_ip_config::prepend_route(netlink, index, route);
        failed.extend(error_unless_eexist(&what(route), done));
    }
    failed
}

/// None too if it is there already.
fn error_unless_eexist(what: &str, outcome: Result<(), KernelError>) -> Option<Error> {
    let error = outcome.err().filter(|error| !error.is_already_exists())?;
    Some(Error::failed(format!("cannot {what}")).with_cause(error))
}

fn nic_return_error(nic: &NicMovedIntoTarget, error: KernelError) -> Error {
    let NicMovedIntoTarget { name, ifname, .. } = nic;
    let exists = error.is_already_exists();
    let failed = Error::failed(format!("cannot return `{name}` to the host")).with_cause(error);
    if exists {
        failed.with_hint(format!(
            "another link of the host is named `{name}` or `{ifname}` by now: rename it, and \
             repeat the command"
        ))
    } else {
        failed
    }
}

fn nic_move_error(cannot: String, error: KernelError) -> Error {
    let errno = error.errno;
    let failed = Error::failed(cannot).with_cause(error);
    match errno {
        libc::EPERM => failed.with_hint("run as root, or with CAP_NET_ADMIN"),
        libc::EINVAL => failed.with_hint("a link of this kind belongs to its namespace"),
        libc::EOPNOTSUPP => failed.with_hint("its driver cannot do that"),
        _ => failed,
    }
}
