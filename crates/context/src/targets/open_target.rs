//! A target that is open for changes: its namespace, a snapshot of its contents, and the netlink
//! sockets.

use super::target_state::{self, TargetState};
use crate::{Context, links};
use netpipe_base::{Error, Result};
use netpipe_exec::Executor;
use netpipe_lookup::{NetnsSnapshot, ResolvedTarget};
use netpipe_plan::addressing::{self, IpFamilySet};
use netpipe_plan::link_kind::veth::VethPeerTarget;
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_spec::{IfName, NetworkName, StaticAddress};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::sysctl;

/// A target that is open for changes.
#[derive(Debug)]
pub struct OpenTarget<'a> {
    pub place: &'a ResolvedTarget,
    pub inside: NetnsSnapshot,
    pub target: NetlinkSocket,
    pub host: NetlinkSocket,
    pub far: Option<OpenVethPeerTarget>,
    /// The far ends of veth pairs in it, each with its near end. Read only for new attachments.
    pub veths: Vec<(IfName, AttachmentId)>,
    /// How often another process took an `auto` address first.
    pub lost: u32,
    /// The address spaces in which `auto` found no free address.
    pub full: Vec<NetworkName>,
    /// The removed record of an earlier run, whose leases a new attachment may fall back on.
    pub earlier: Option<Box<AttachmentRecord>>,
}

impl<'a> OpenTarget<'a> {
    /// Opens a target, and reads its state with the named sysctls.
    pub fn open(
        ctx: &Context,
        resolved_target: &'a ResolvedTarget,
        settings: impl FnOnce(&NetnsSnapshot) -> Vec<String> + Send,
    ) -> Result<Self> {
        let (mut inside, target) = if ctx.origin.leaves_link_on_host() {
            (
                build_placeholder_netns_snapshot(ctx, settings)?,
                ctx.open_host_netlink()?,
            )
        } else {
            NetnsSnapshot::read(&resolved_target.netns, settings)?
        };
        if let Some(starting) = ctx.origin.starting_container() {
            inside.reserve_engine_ifnames(starting.container.networks);
        }
        Ok(Self {
            place: resolved_target,
            inside,
            target,
            host: ctx.open_host_netlink()?,
            far: None,
            veths: Vec::new(),
            lost: 0,
            full: Vec::new(),
            earlier: None,
        })
    }

    /// Opens a target for work on a recorded attachment.
    pub fn open_for_record(
        ctx: &Context,
        resolved_target: &'a ResolvedTarget,
        record: &AttachmentRecord,
    ) -> Result<Self> {
        Self::open(ctx, resolved_target, |inside| {
            addressing::sysctl_keys_to_read_for_attachment(record, inside)
        })
    }

    /// An executor for steps in this target, on the host and at the far end.
    pub fn executor<'s>(&'s mut self, ctx: &'s Context) -> Executor<'s> {
        let far = self.far.as_mut();
        let far = far.map(|far| (&far.place.netns, &mut far.netlink));
        let target = Some((&self.place.netns, &mut self.target));
        Executor::new(&mut self.host, target, &ctx.interrupt).with_peer_netns(far)
    }
}

/// The open target at the far end of a veth pair.
#[derive(Debug)]
pub struct OpenVethPeerTarget {
    pub place: ResolvedTarget,
    /// The command prefix that runs a program there, for users.
    pub enter: String,
    pub inside: NetnsSnapshot,
    pub netlink: NetlinkSocket,
}

impl OpenVethPeerTarget {
    fn open(
        resolved_target: ResolvedTarget,
        settings: impl FnOnce(&NetnsSnapshot) -> Vec<String> + Send,
    ) -> Result<Self> {
        let (inside, netlink) = NetnsSnapshot::read(&resolved_target.netns, settings)?;
        Ok(Self {
            enter: resolved_target.nsenter_command(),
            place: resolved_target,
            inside,
            netlink,
        })
    }

    /// Opens the far target of a requested veth pair.
    pub fn open_for_request(
        resolved_target: ResolvedTarget,
        addresses: &[StaticAddress],
    ) -> Result<Self> {
        let families = IpFamilySet::from_addresses(addresses.iter().map(|address| address.ip));
        let any = IfName::eth_numbered(0);
        Self::open(resolved_target, |inside| {
            addressing::sysctl_keys_to_read(&any, families, &[], inside, false)
        })
    }

    /// Opens the far target of a recorded veth pair.
    pub fn open_for_record(ctx: &Context, record: &AttachmentRecord) -> Result<Option<Self>> {
        let Some(far) = record.peer_view() else {
            return Ok(None);
        };
        let target = &far.owner.target;
        let place = match target_state::query_for_record(ctx, &far)? {
            TargetState::Here(place)
            | TargetState::Renewed(place)
            | TargetState::Recreated(place) => place,
            TargetState::Stopped => {
                return Err(Error::failed(format!(
                    "container `{target}`, the other end, is not running"
                ))
                .with_hint("start it"));
            }
            TargetState::Gone(why) => {
                return Err(Error::failed(format!("the other end is not there: {why}"))
                    .with_hint("`netpipe gc` removes what was recorded"));
            }
        };
        Self::open(*place, |inside| {
            addressing::sysctl_keys_to_read_for_attachment(&far, inside)
        })
        .map(Some)
    }

    pub fn as_peer_end(&self) -> VethPeerTarget<'_> {
        VethPeerTarget {
            enter: &self.enter,
            inside: &self.inside,
        }
    }
}

/// A stand-in snapshot for a namespace that does not exist yet, or is unknown.
fn build_placeholder_netns_snapshot(
    ctx: &Context,
    settings: impl FnOnce(&NetnsSnapshot) -> Vec<String>,
) -> Result<NetnsSnapshot> {
    let lo = links::find(&mut ctx.open_host_netlink()?, &"lo".parse()?)?;
    let mut inside = NetnsSnapshot {
        links: Vec::from_iter(lo),
        ..NetnsSnapshot::default()
    };
    // The host's sysctls at least show which ones exist.
    let known = settings(&inside).into_iter();
    inside.sysctls = known
        .filter_map(|key| Some((key.clone(), sysctl::get(&key)?)))
        .collect();
    Ok(inside)
}
