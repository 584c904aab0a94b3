//! A target that is open for changes: its namespace, a snapshot of its contents, and the netlink
//! sockets.

use super::target_state::{self, TargetState};
use crate::{Context, links};
use netpipe_base::{Error, Result};
use netpipe_exec::Executor;
use netpipe_plan::addressing::{self, Families};
use netpipe_plan::kind::veth::FarEnd;
use netpipe_registry::record::{AttachmentRecord, Owner};
use netpipe_resolve::{Inside, Place};
use netpipe_spec::{IfName, NetworkName, StaticAddress};
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::sysctl;

/// A target that is open for changes.
#[derive(Debug)]
pub struct Site<'a> {
    pub place: &'a Place,
    pub inside: Inside,
    pub target: NetlinkSocket,
    pub host: NetlinkSocket,
    pub far: Option<Far>,
    /// The far ends of veth pairs in it, each with its near end. Read only for new attachments.
    pub veths: Vec<(IfName, Owner)>,
    /// How often another process took an `auto` address first.
    pub lost: u32,
    /// The address spaces in which `auto` found no free address.
    pub full: Vec<NetworkName>,
    /// The removed record of an earlier run, whose leases a new attachment may fall back on.
    pub earlier: Option<Box<AttachmentRecord>>,
}

impl<'a> Site<'a> {
    /// Opens a target, and reads its state with the named sysctls.
    pub fn open(
        ctx: &Context,
        place: &'a Place,
        settings: impl FnOnce(&Inside) -> Vec<String> + Send,
    ) -> Result<Self> {
        let (mut inside, target) = match ctx.origin.leaves_link_on_host() {
            true => (not_there_yet(ctx, settings)?, ctx.host_netlink()?),
            false => Inside::read(&place.netns, settings)?,
        };
        if let Some(starting) = ctx.origin.starting() {
            inside.expect_networks(starting.container.networks);
        }
        Ok(Self {
            place,
            inside,
            target,
            host: ctx.host_netlink()?,
            far: None,
            veths: Vec::new(),
            lost: 0,
            full: Vec::new(),
            earlier: None,
        })
    }

    /// Opens a target for work on a recorded attachment.
    pub fn recorded(ctx: &Context, place: &'a Place, record: &AttachmentRecord) -> Result<Self> {
        Self::open(ctx, place, |inside| addressing::settings_of(record, inside))
    }

    /// An executor for steps in this target, on the host and at the far end.
    pub fn executor<'s>(&'s mut self, ctx: &'s Context) -> Executor<'s> {
        let far = self.far.as_mut();
        let far = far.map(|far| (&far.place.netns, &mut far.netlink));
        let target = Some((&self.place.netns, &mut self.target));
        Executor::new(&mut self.host, target, &ctx.interrupt).with_far(far)
    }
}

/// The open target at the far end of a veth pair.
#[derive(Debug)]
pub struct Far {
    pub place: Place,
    /// The command prefix that runs a program there, for users.
    pub enter: String,
    pub inside: Inside,
    pub netlink: NetlinkSocket,
}

impl Far {
    fn open(place: Place, settings: impl FnOnce(&Inside) -> Vec<String> + Send) -> Result<Self> {
        let (inside, netlink) = Inside::read(&place.netns, settings)?;
        Ok(Self {
            enter: place.enter(),
            place,
            inside,
            netlink,
        })
    }

    /// Opens the far target of a requested veth pair.
    pub fn requested(place: Place, addresses: &[StaticAddress]) -> Result<Self> {
        let families = Families::of(addresses.iter().map(|address| address.ip));
        let any = IfName::eth(0);
        Self::open(place, |inside| {
            addressing::settings(&any, families, &[], inside, false)
        })
    }

    /// Opens the far target of a recorded veth pair.
    pub fn recorded(ctx: &Context, record: &AttachmentRecord) -> Result<Option<Self>> {
        let Some(far) = record.far() else {
            return Ok(None);
        };
        let target = &far.owner.target;
        let place = match target_state::of(ctx, &far)? {
            TargetState::Here(place)
            | TargetState::Renewed(place)
            | TargetState::Recreated(place) => place,
            TargetState::Stopped => {
                return Err(Error::failed(format!(
                    "container `{target}`, the other end, is not running"
                ))
                .hint("start it"));
            }
            TargetState::Gone(why) => {
                return Err(Error::failed(format!("the other end is not there: {why}"))
                    .hint("`netpipe gc` removes what was recorded"));
            }
        };
        Self::open(*place, |inside| addressing::settings_of(&far, inside)).map(Some)
    }

    pub fn end(&self) -> FarEnd<'_> {
        FarEnd {
            enter: &self.enter,
            inside: &self.inside,
        }
    }
}

/// A stand-in snapshot for a namespace that does not exist yet, or is unknown.
fn not_there_yet(ctx: &Context, settings: impl FnOnce(&Inside) -> Vec<String>) -> Result<Inside> {
    let lo = links::find(&mut ctx.host_netlink()?, &"lo".parse()?)?;
    let mut inside = Inside {
        links: Vec::from_iter(lo),
        ..Inside::default()
    };
    // The host's sysctls at least show which ones exist.
    let known = settings(&inside).into_iter();
    inside.sysctls = known
        .filter_map(|key| Some((key.clone(), sysctl::get(&key)?)))
        .collect();
    Ok(inside)
}
