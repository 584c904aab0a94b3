//! Everything that a command needs in hand to change a target's network: a snapshot of its
//! namespace, netlink sockets there and on the host, and what one attempt at an attach passes on to
//! the next.

use super::target_state::{self, TargetState};
use crate::{Context, links};
use netpipe_base::{Error, NsenterPrefix, Result};
use netpipe_exec::Executor;
use netpipe_lookup::{NetnsSnapshot, ResolvedTarget};
use netpipe_plan::addressing::{self, IpFamilySet, TargetLinkPresence};
use netpipe_plan::link_kind::veth::VethPeerTarget;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{IfName, NetworkName, StaticAddress};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::sysctl;

#[derive(Debug)]
pub struct OpenTarget<'a> {
    pub resolved_target: &'a ResolvedTarget,
    pub netns_state: NetnsSnapshot,
    pub target_netlink: NetlinkSocket,
    pub host_netlink: NetlinkSocket,
    /// The other target of a veth pair. The caller opens it if it is needed.
    pub peer: Option<OpenVethPeerTarget>,
    /// A veth pair between two targets is recorded for only one of its ends. This list has the
    /// other ends that are in this target, each with the ID of the pair's record. It is filled only
    /// when creating attachments.
    pub peer_veth_ends: Vec<(IfName, AttachmentId)>,
    /// The number of earlier attempts that hit an address conflict, usually because another process
    /// took the chosen `auto` address first.
    pub auto_address_retries: u32,
    /// The networks in which `auto` found no free address.
    pub exhausted_networks: Vec<NetworkName>,
    /// The deleted record from the target's previous run, whose DHCP leases a new attachment may
    /// fall back on.
    pub previous_record: Option<Box<AttachmentRecord>>,
}

impl<'a> OpenTarget<'a> {
    /// Opens a target and reads its state, including the sysctls that `sysctl_keys` names. If the
    /// engine will move the link into the container later, uses a placeholder snapshot and the
    /// host's namespace.
    pub fn open(
        ctx: &Context,
        resolved_target: &'a ResolvedTarget,
        sysctl_keys: impl FnOnce(&NetnsSnapshot) -> Vec<String> + Send,
    ) -> Result<Self> {
        let (mut netns_state, target_netlink) = if ctx.origin.is_link_left_on_host_for_engine() {
            (build_placeholder_netns_snapshot(ctx, sysctl_keys)?, ctx.open_host_netlink()?)
        } else {
            NetnsSnapshot::read(&resolved_target.netns, sysctl_keys)?
        };
        if let Some(starting) = ctx.origin.starting_container() {
            netns_state.add_placeholder_eth_links_to_snapshot(starting.container.networks);
        }

        Ok(Self {
            resolved_target,
            netns_state,
            target_netlink,
            host_netlink: ctx.open_host_netlink()?,
            peer: None,
            peer_veth_ends: Vec::new(),
            auto_address_retries: 0,
            exhausted_networks: Vec::new(),
            previous_record: None,
        })
    }

    pub fn open_for_record(
        ctx: &Context,
        resolved_target: &'a ResolvedTarget,
        record: &AttachmentRecord,
    ) -> Result<Self> {
        Self::open(ctx, resolved_target, |netns_state| {
            addressing::sysctl_keys_to_read_for_attachment(record, netns_state)
        })
    }

    /// Returns an executor for steps in this target, on the host and in the veth peer's target.
    pub fn executor<'s>(&'s mut self, ctx: &'s Context) -> Executor<'s> {
        let peer = self.peer.as_mut().map(|peer| (&peer.resolved_target.netns, &mut peer.netlink));
        let target = Some((&self.resolved_target.netns, &mut self.target_netlink));
        Executor::new(&mut self.host_netlink, target, &ctx.interrupt).with_peer_netns(peer)
    }
}

#[derive(Debug)]
pub struct OpenVethPeerTarget {
    pub resolved_target: ResolvedTarget,
    /// The command prefix that runs a program in the peer's namespace, shown to users.
    pub exec_prefix: NsenterPrefix,
    pub netns_state: NetnsSnapshot,
    pub netlink: NetlinkSocket,
}

impl OpenVethPeerTarget {
    fn open(
        resolved_target: ResolvedTarget,
        sysctl_keys: impl FnOnce(&NetnsSnapshot) -> Vec<String> + Send,
    ) -> Result<Self> {
        let (netns_state, netlink) = NetnsSnapshot::read(&resolved_target.netns, sysctl_keys)?;
        Ok(Self {
            exec_prefix: resolved_target.build_nsenter_command_prefix(),
            resolved_target,
            netns_state,
            netlink,
        })
    }

    pub fn open_for_new_pair(
        resolved_target: ResolvedTarget,
        addresses: &[StaticAddress],
    ) -> Result<Self> {
        let families = IpFamilySet::from_addresses(addresses.iter().map(|address| address.ip));
        // The name does not matter, because a link that is yet to be created has the namespace's
        // default sysctls.
        let unused_ifname = IfName::eth_numbered(0);
        Self::open(resolved_target, |netns_state| {
            addressing::sysctl_keys_to_read(
                &unused_ifname,
                families,
                &[],
                netns_state,
                TargetLinkPresence::ToBeCreated,
            )
        })
    }

    /// Opens the peer target of a recorded veth pair. Returns `None` if the record is not for a
    /// veth pair between two targets.
    pub fn open_for_record(ctx: &Context, record: &AttachmentRecord) -> Result<Option<Self>> {
        let Some(peer) = record.attachment_seen_from_veth_peer() else {
            return Ok(None);
        };

        let target = &peer.owner.target;
        let resolved_target = match target_state::query_for_record(ctx, &peer)? {
            // Whatever runs under the recorded name counts, even a new namespace or container.
            TargetState::Here(resolved_target)
            | TargetState::Renewed(resolved_target)
            | TargetState::Recreated(resolved_target) => resolved_target,
            TargetState::Stopped => {
                return Err(Error::failed(format!(
                    "container `{target}`, the other end, is not running"
                ))
                .with_hint("start it"));
            }
            TargetState::Gone(reason) => {
                return Err(Error::failed(format!("the other end does not exist: {reason}"))
                    .with_hint("`netpipe gc` removes what was recorded"));
            }
        };

        Self::open(*resolved_target, |netns_state| {
            addressing::sysctl_keys_to_read_for_attachment(&peer, netns_state)
        })
        .map(Some)
    }

    pub fn as_peer_end(&self) -> VethPeerTarget<'_> {
        VethPeerTarget { enter: &self.exec_prefix, netns_state: &self.netns_state }
    }
}

/// Builds a placeholder snapshot for a namespace that does not exist yet, or is unknown.
fn build_placeholder_netns_snapshot(
    ctx: &Context,
    sysctl_keys: impl FnOnce(&NetnsSnapshot) -> Vec<String>,
) -> Result<NetnsSnapshot> {
    let lo = links::find(&mut ctx.open_host_netlink()?, &"lo".parse()?)?;
    let mut netns_state = NetnsSnapshot { links: Vec::from_iter(lo), ..NetnsSnapshot::default() };

    // Use the host's sysctls, which at least show which keys exist.
    let keys = sysctl_keys(&netns_state).into_iter();
    netns_state.sysctls = keys.filter_map(|key| Some((key.clone(), sysctl::get(&key)?))).collect();
    Ok(netns_state)
}
