//! Moves one of the host's NICs into a container, and back.
//!
//! `name` is the NIC's name on the host, and `ifname` that in the target. The container may rename
//! it, and if the container ends, the kernel returns it without its old name or configuration. So
//! the NIC is found by its owner mark. Once it is back, its name, MAC, addresses and routes are
//! restored from what was saved before the move.
//!
//! A wireless NIC belongs to a *radio*, which the kernel calls a wiphy, and moves along with that.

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
            PhysicalNicStep::ReturnToHost(nic) => self.return_nic_to_host(nic),
            PhysicalNicStep::Unmark(nic) => self.restore_nic_alias(nic),
        }
    }

    /// Finds the NIC by its owner mark and its kind.
    ///
    /// The kind guards against a container that copies the mark to a link of its own: only hardware
    /// has no kind, and a container cannot create that. A virtual NIC, such as a VLAN, does have a
    /// kind, so the guard is weaker for it.
    fn find_nic_by_owner_mark(
        &mut self,
        side: NetnsSide,
        nic: &NicMovedIntoTarget,
    ) -> Result<Option<Link>> {
        let links =
            link::list(self.netlink_for_side(side)?).or_fail_with(|| "cannot list links".into())?;
        let is_nic = |link: &Link| {
            link.alias.as_deref() == Some(&nic.mark) && link.kind == nic.original_state.kind
        };
        Ok(links.into_iter().find(is_nic))
    }

    fn move_nic_into_target(&mut self, nic: &NicMovedIntoTarget) -> Result<bool> {
        let error_message = || format!("cannot move `{}` into the target", nic.name);
        let Some(nic_link) = self.find_nic_by_owner_mark(NetnsSide::Host, nic)? else {
            return Err(Error::failed(error_message()).with_hint(format!(
                "another program removed `{}` while netpipe was working: find that program, and \
                 repeat the command",
                nic.name
            )));
        };

        let (netns, netlink) = self.target_netns_and_netlink()?;
        if link::find(netlink, nic.ifname.as_str()).or_fail_with(error_message)?.is_some() {
            return Err(Error::conflict(error_message())
                .with_cause(Error::failed(format!("`{}` already exists", nic.ifname)))
                .with_hint("specify another name with --ifname"));
        }

        // A wireless NIC can only move together with its radio. Copy the namespace's descriptor,
        // because `netns` borrows the executor.
        let netns = netns.as_fd().try_clone_to_owned().or_fail_with(error_message)?;
        let netns = netns.as_fd();
        let moved = match nic.original_state.radio {
            None => link::move_to_netns_and_rename(self.host, nic_link.index, netns, &nic.ifname)
                .map_err(|error| nic_move_error(error_message(), error)),
            Some(radio) => {
                let nl80211 = Nl80211Socket::open().or_fail_with(error_message)?;
                move_wiphy_to_netns(nl80211, radio, netns, &error_message)
            }
        };

        self.ifindex_cache.clear();
        let result = moved.and_then(|()| self.rename_nic_in_target(nic));
        // The kernel may have moved the NIC before it refused the name.
        if result.is_err() {
            self.return_nic_to_host(nic)?;
        }
        result.map(|()| true)
    }

    /// Gives the NIC its name in the target, if the move did not.
    fn rename_nic_in_target(&mut self, nic: &NicMovedIntoTarget) -> Result<()> {
        let error_message = || format!("cannot rename `{}` in the target", nic.ifname);
        match self.find_nic_by_owner_mark(NetnsSide::Target, nic)? {
            None => Err(Error::failed(error_message()).with_hint(
                "another program removed it while netpipe was working: find that program",
            )),
            Some(nic_link) if nic_link.name == nic.ifname.as_str() => Ok(()),
            Some(nic_link) => link::set_name(
                self.netlink_for_side(NetnsSide::Target)?,
                nic_link.index,
                &nic.ifname,
            )
            .or_fail_with(error_message),
        }
    }

    /// Moves the NIC back from the target if it is there, and restores its name and configuration
    /// on the host. Returns `false` if the NIC is not found.
    fn return_nic_to_host(&mut self, nic: &NicMovedIntoTarget) -> Result<bool> {
        let error_message = || format!("cannot return `{}` to the host", nic.name);
        self.ifindex_cache.clear();
        if self.target.is_some()
            && let Some(nic_link) = self.find_nic_by_owner_mark(NetnsSide::Target, nic)?
        {
            self.drop_taken_altnames(NetnsSide::Target, nic, &nic_link)?;
            self.move_nic_to_host_netns(nic, &nic_link)?;
        }

        let Some(mut nic_link) = self.find_nic_by_owner_mark(NetnsSide::Host, nic)? else {
            return Ok(false);
        };

        // Rename the NIC, which must be down for that.
        if nic_link.name != nic.name.as_str() {
            if nic_link.up {
                link::set_down_by_index(self.host, nic_link.index).or_fail_with(error_message)?;
                nic_link.up = false;
            }
            self.drop_taken_altnames(NetnsSide::Host, nic, &nic_link)?;
            link::set_name(self.host, nic_link.index, &nic.name)
                .map_err(|error| nic_return_error(nic, error))?;
        }
        restore_nic_config(self.host, nic, &nic_link)?;
        Ok(true)
    }

    /// A container may have given the NIC alternative names that block its return, or its next move.
    fn drop_taken_altnames(
        &mut self,
        side: NetnsSide,
        nic: &NicMovedIntoTarget,
        nic_link: &Link,
    ) -> Result<()> {
        let error_message = || format!("cannot return `{}` to the host", nic.name);
        let mut others = link::list(self.host).or_fail_with(error_message)?;
        others.retain(|link| link.alias != nic_link.alias);
        for name in &nic_link.altnames {
            if [nic.name.as_str(), nic.ifname.as_str()].contains(&name.as_str())
                || others.iter().any(|link| link.has_name(name))
            {
                link::del_altname(self.netlink_for_side(side)?, nic_link.index, name)
                    .or_fail_with(error_message)?;
            }
        }
        Ok(())
    }

    fn move_nic_to_host_netns(&mut self, nic: &NicMovedIntoTarget, nic_link: &Link) -> Result<()> {
        let error_message = || format!("cannot return `{}` to the host", nic.name);
        let host_netns = Netns::current()?;
        if let Some(radio) = nic.original_state.radio {
            let netns = self.target_netns()?;
            let nl80211 = netns.run_inside(Nl80211Socket::open)?.or_fail_with(error_message)?;
            return move_wiphy_to_netns(nl80211, radio, host_netns.as_fd(), &error_message);
        }

        if link::find(self.host, nic.name.as_str()).or_fail_with(error_message)?.is_some() {
            // Report the taken name in the same way as if the kernel had refused it.
            let error = KernelError { errno: libc::EEXIST, text: None };
            return Err(nic_return_error(nic, error));
        }

        let (_, netlink) = self.target_netns_and_netlink()?;
        link::move_to_netns_and_rename(netlink, nic_link.index, host_netns.as_fd(), &nic.name)
            .map_err(|error| nic_return_error(nic, error))
    }

    /// Replaces the owner mark of a NIC that is back on the host with its original alias.
    fn restore_nic_alias(&mut self, nic: &NicMovedIntoTarget) -> Result<bool> {
        let Some(nic_link) = self.find_nic_by_owner_mark(NetnsSide::Host, nic)? else {
            return Ok(false);
        };
        let name = &nic.name;
        // Keep the mark on a NIC that does not have its original name back yet: nothing else
        // identifies it.
        if nic_link.name != name.as_str() {
            return Ok(false);
        }

        link::set_alias(self.host, name, &nic.original_state.alias)
            .or_fail_with(|| format!("cannot restore the alias of `{name}`"))?;
        Ok(true)
    }
}

fn move_wiphy_to_netns(
    nl80211: Option<Nl80211Socket>,
    radio: u32,
    netns: std::os::fd::BorrowedFd<'_>,
    error_message: &dyn Fn() -> String,
) -> Result<()> {
    let Some(mut nl80211) = nl80211 else {
        return Err(Error::failed(error_message())
            .with_hint("kernel has no wireless support any more: modprobe cfg80211"));
    };
    nl80211
        .move_radio_to_netns(radio, netns)
        .map_err(|error| nic_move_error(error_message(), error))
}

/// Restores the saved configuration of a NIC that is back on the host, skipping what it already
/// has. Continues after a failure, and returns the first error with the others as hints.
fn restore_nic_config(
    netlink: &mut NetlinkSocket,
    nic: &NicMovedIntoTarget,
    nic_link: &Link,
) -> Result<()> {
    let name = &nic.name;
    let original = &nic.original_state;
    let mut errors = RestoreErrors::default();

    if nic_link.mac != Some(original.mac) {
        let result = link::set_mac(netlink, name, original.mac);
        errors.check(&format!("set the MAC of `{name}` to {}", original.mac), result);
    }
    if nic_link.mtu != original.mtu {
        let result = link::set_mtu(netlink, name, original.mtu);
        errors.check(&format!("set the MTU of `{name}` to {}", original.mtu), result);
    }

    for setting in &original.settings {
        if sysctl::get(&setting.key).as_ref() != Some(&setting.value) {
            let result = sysctl::set(&setting.key, &setting.value).map_err(KernelError::from);
            errors.check(&format!("set `{setting}`"), result);
        }
    }
    if original.up && !nic_link.up {
        errors.check(&format!("set `{name}` up"), link::set_up(netlink, name));
    }

    for address in &original.addresses {
        let result = raw_ip_config::add_address(netlink, nic_link.index, address);
        errors.check(&format!("give `{name}` the address {}", address.ip), result);
    }
    for neighbour in &original.neighbours {
        let result = raw_ip_config::add_neighbour(netlink, nic_link.index, neighbour);
        errors.check(&format!("give `{name}` the neighbour {}", neighbour.ip), result);
    }
    restore_nic_routes(netlink, nic, nic_link.index, &mut errors);
    errors.into_result()
}

fn restore_nic_routes(
    netlink: &mut NetlinkSocket,
    nic: &NicMovedIntoTarget,
    index: u32,
    errors: &mut RestoreErrors,
) {
    let action = |route: &RawRoute| format!("add the route `{route} dev {}`", nic.name);
    // Add direct routes first, because the gateways of the other routes may depend on them.
    let (direct, via_gateway): (Vec<_>, Vec<_>) =
        (nic.original_state.routes.iter()).partition(|route| route.gateway.is_none());
    for route in direct.into_iter().chain(via_gateway) {
        let result = raw_ip_config::add_route(netlink, index, route);
        errors.check(&action(route), result);
    }

    // Prepend the routes that share destination and metric with another route, in reverse to keep
    // their order.
    for route in nic.original_state.tied_routes.iter().rev() {
        let result = raw_ip_config::prepend_route(netlink, index, route);
        errors.check(&action(route), result);
    }
}

#[derive(Default)]
struct RestoreErrors(Vec<Error>);

impl RestoreErrors {
    /// Records the failure of `action`, unless it failed because the object already exists.
    fn check(&mut self, action: &str, outcome: Result<(), KernelError>) {
        if let Err(error) = outcome
            && !error.is_already_exists()
        {
            self.0.push(Error::failed(format!("cannot {action}")).with_cause(error));
        }
    }

    fn into_result(self) -> Result<()> {
        let mut errors = self.0.into_iter();
        let Some(mut first) = errors.next() else {
            return Ok(());
        };
        for error in errors {
            first = first.with_hint(format!("also: {error}"));
        }
        Err(first)
    }
}

fn nic_return_error(nic: &NicMovedIntoTarget, error: KernelError) -> Error {
    let NicMovedIntoTarget { name, ifname, .. } = nic;
    let exists = error.is_already_exists();
    let wrapped = Error::failed(format!("cannot return `{name}` to the host")).with_cause(error);
    if exists {
        wrapped.with_hint(format!(
            "another link of the host is now named `{name}` or `{ifname}`: rename it, and \
             repeat the command"
        ))
    } else {
        wrapped
    }
}

fn nic_move_error(message: String, error: KernelError) -> Error {
    let errno = error.errno;
    let wrapped = Error::failed(message).with_cause(error);
    match errno {
        libc::EPERM => wrapped.with_hint("run as root, or with CAP_NET_ADMIN"),
        libc::EINVAL => wrapped.with_hint("a link of this kind cannot move to another namespace"),
        libc::EOPNOTSUPP => wrapped.with_hint("its driver does not support that"),
        _ => wrapped,
    }
}
