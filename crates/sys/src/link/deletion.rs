//! Deletes links, and returns when they are gone, before the kernel has freed their memory.
//!
//! RTM_DELLINK holds the RTNL lock while it removes a link with its name, addresses, routes, peer and
//! upper links (`unregister_netdevice_many` in net/core/dev.c). The call then lasts another 15 to
//! 30 ms without that lock (`rcu_barrier` in `netdev_run_todo`), so it is made in the background.

use std::os::fd::AsFd;

use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::link::LinkMessage;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rtnetlink::{LinkMessageBuilder, LinkUnspec};

use super::{find, list, send_setlink};
use crate::link_monitor::LinkMonitor;
use crate::netlink::{
    KernelResult, NetlinkSocket, encode_request_without_ack_flag, false_if_not_found,
};
use crate::netns::Netns;
use crate::process::send_datagram_in_background;
use netpipe_spec::IfName;

/// Deletes the named link. Returns whether it existed.
pub fn delete(netlink: &mut NetlinkSocket, name: &IfName) -> KernelResult<bool> {
    // The request may outlive a killed command, so it must not fit a later link of this name.
    match find(netlink, name.as_str())? {
        Some(link) => delete_by_index(netlink, link.index),
        None => Ok(false),
    }
}

/// Deletes the link with this index. Returns whether it existed.
pub fn delete_by_index(netlink: &mut NetlinkSocket, index: u32) -> KernelResult<bool> {
    if !exists_under_rtnl_lock(netlink, index)? {
        return Ok(false);
    }
    let message = LinkUnspec::new_with_ifindex(index).build();
    delete_links_and_wait_until_gone(netlink, message, vec![index]).map(|()| true)
}

/// Returns an interface group that no link in the namespace is in, for `delete_links_via_interface_group`.
pub fn find_unused_interface_group_id(netlink: &mut NetlinkSocket) -> KernelResult<u32> {
    /// The first interface group to try. It is far above the group numbers that administrators
    /// usually choose, and is not the default group 0.
    const FIRST_CANDIDATE_GROUP: u32 = 0x6e70_0000;

    let used: Vec<u32> = list(netlink)?.into_iter().map(|link| link.group).collect();
    let free = (FIRST_CANDIDATE_GROUP..u32::MAX).find(|group| !used.contains(group));
    free.ok_or_else(|| Errno::ENOSPC.into())
}

/// Deletes the named interfaces together, by moving them into `group` and deleting that group. They
/// then share most of the kernel's waits (`rtnl_group_dellink` in net/core/rtnetlink.c). Missing
/// interfaces are skipped. No other interface may be in `group`.
pub fn delete_links_via_interface_group(
    netlink: &mut NetlinkSocket,
    names: &[IfName],
    group: u32,
) -> KernelResult<()> {
    let mut indexes = Vec::new();
    for name in names {
        let Some(link) = find(netlink, name.as_str())? else {
            continue;
        };
        let move_to_group = LinkUnspec::new_with_ifindex(link.index).link_group(group);
        if false_if_not_found(send_setlink(netlink, move_to_group))? {
            indexes.push(link.index);
        }
    }
    if indexes.is_empty() {
        return Ok(());
    }

    let message = LinkMessageBuilder::<LinkUnspec>::new().link_group(group);
    delete_links_and_wait_until_gone(netlink, message.build(), indexes)
}

/// Sends the request that deletes the links with these `indexes`, and waits until they are gone.
fn delete_links_and_wait_until_gone(
    netlink: &mut NetlinkSocket,
    message: LinkMessage,
    indexes: Vec<u32>,
) -> KernelResult<()> {
    let message = RouteNetlinkMessage::DelLink(message);
    if send_delete_async_and_await_events(netlink, &message, indexes) == Ok(true) {
        return Ok(());
    }
    // Repeating the request here gives the kernel's reason for a refusal.
    netlink.delete_object(&message).map(drop)
}

/// Returns whether the links are gone. Notifications show that in every kernel, whereas NLM_F_ECHO
/// needs Linux 6.2, and is ignored for a group.
fn send_delete_async_and_await_events(
    netlink: &mut NetlinkSocket,
    message: &RouteNetlinkMessage,
    mut indexes: Vec<u32>,
) -> KernelResult<bool> {
    let netns = Netns::open_for_socket(netlink.as_fd())?;
    let Ok(monitor) = netns.run_inside(LinkMonitor::subscribe) else {
        return Ok(false);
    };
    let monitor = monitor?;
    let socket = monitor.as_fd().try_clone_to_owned()?;
    let sender_done =
        send_datagram_in_background(socket, encode_request_without_ack_flag(message)?)?;

    loop {
        let mut watched =
            [monitor.as_fd(), sender_done.as_fd()].map(|fd| PollFd::new(fd, PollFlags::POLLIN));
        match poll(&mut watched, PollTimeout::NONE) {
            Err(Errno::EINTR) => continue,
            result => result?,
        };
        monitor.discard_pending_events()?;

        while let Some(&index) = indexes.last()
            && !exists_under_rtnl_lock(netlink, index)?
        {
            indexes.pop();
        }
        if indexes.is_empty() || watched[1].any() == Some(true) {
            return Ok(indexes.is_empty());
        }
    }
}

/// Asks with a change of nothing, which has to wait for the RTNL lock, and so never sees a deletion
/// half done. A kernel may answer a query without that lock.
fn exists_under_rtnl_lock(netlink: &mut NetlinkSocket, index: u32) -> KernelResult<bool> {
    false_if_not_found(send_setlink(netlink, LinkUnspec::new_with_ifindex(index)))
}
