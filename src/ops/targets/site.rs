//! Targets that are open for work, and what a request means there: which attachment it speaks of,
//! and what it adds.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;

use super::target_state::{self, TargetState};
use crate::error::{Error, Result};
use crate::exec::Executor;
use crate::ops::Context;
use crate::ops::attachment::attach::addresses::{Pool, check_parts, outside, wanted_addresses};
use crate::ops::attachment::attach::compare::{Difference, difference};
use crate::ops::attachment::attach::draft::ifname;
use crate::ops::attachment::engine_network;
use crate::ops::attachment::link::{displaced, nic, nic_side, steps};
use crate::plan::addressing::{self, Families};
use crate::plan::kind::veth::FarEnd;
use crate::plan::{Step, lease, policy_step};
use crate::registry::record::{AttachmentRecord, Owner, State};
use crate::resolve::host::AttachPoint;
use crate::resolve::{Inside, Place};
use crate::spec::{Attachment, IfName, LinkKind, NetworkName, PeerSpec};
use crate::sys::netlink::NetlinkSocket;

/// A target open for work: its namespace, what is in it, and the netlink sockets.
#[derive(Debug)]
pub struct Site<'a> {
    pub place: &'a Place,
    pub inside: Inside,
    pub target: NetlinkSocket,
    pub host: NetlinkSocket,
    pub far: Option<Far>,
    /// The far ends of wires in it, each with the near end, if something new is planned.
    pub veths: Vec<(IfName, Owner)>,
    /// How many addresses that `auto` chose others took first.
    pub lost: u32,
    /// The registers in which `auto` found no free address.
    pub full: Vec<NetworkName>,
}

impl<'a> Site<'a> {
    /// Opens a target, and reads what is inside with the settings named.
    pub fn open(
        ctx: &Context,
        place: &'a Place,
        settings: impl FnOnce(&Inside) -> Vec<String> + Send,
    ) -> Result<Self> {
        let (mut inside, target) = match engine_network::is_left_outside(ctx) {
            true => (
                engine_network::not_there_yet(ctx, settings)?,
                ctx.host_netlink()?,
            ),
            false => Inside::read(&place.netns, settings)?,
        };
        if let Some(starting) = &ctx.starting {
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
        })
    }
}

impl Site<'_> {
    /// The executor of steps here, on the host and at the far end.
    pub fn executor<'s>(&'s mut self, ctx: &'s Context) -> Executor<'s> {
        let far = self.far.as_mut();
        let far = far.map(|far| (&far.place.netns, &mut far.netlink));
        let target = Some((&self.place.netns, &mut self.target));
        Executor::new(&mut self.host, target, &ctx.interrupt).with_far(far)
    }
}

/// The other target, open for work.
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

    /// Opens the other target for a wire that a request asks for.
    pub fn requested(place: Place, peer: &PeerSpec) -> Result<Self> {
        let families = Families::of(peer.addresses.iter().map(|address| address.ip));
        let any = IfName::eth(0);
        Self::open(place, |inside| {
            addressing::settings(&any, families, &[], inside, false)
        })
    }

    /// Opens the other target of a recorded wire.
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
        Self::open(*place, |inside| steps::settings(&far, inside)).map(Some)
    }

    pub fn end(&self) -> FarEnd<'_> {
        FarEnd {
            enter: &self.enter,
            inside: &self.inside,
        }
    }
}

/// Opens a target, and the other one of a wire, for these requests. The wires that end in it are
/// read from the store.
pub fn open<'a>(
    ctx: &Context,
    (place, far): (&'a Place, Option<Place>),
    requests: &[&Attachment],
    records: &[AttachmentRecord],
) -> Result<Site<'a>> {
    let veths = ctx.registry()?.veths_to(&place.target)?;
    let mut site = open_among(ctx, place, requests, records, veths)?;
    let peer = requests.iter().find_map(|request| request.peer.as_ref());
    if let (Some(peer), Some(far)) = (peer, far) {
        site.far = Some(Far::requested(far, peer)?);
    }
    Ok(site)
}

/// The same with the far ends of wires at hand.
pub fn open_among<'a>(
    ctx: &Context,
    place: &'a Place,
    requests: &[&Attachment],
    records: &[AttachmentRecord],
    veths: Vec<(IfName, Owner)>,
) -> Result<Site<'a>> {
    let site = Site::open(ctx, place, |inside| {
        let keys = requests
            .iter()
            .flat_map(|request| settings(request, (place, inside), records, &veths));
        // Each once, for it is read from the kernel.
        BTreeSet::from_iter(keys).into_iter().collect()
    })?;
    Ok(Site { veths, ..site })
}

/// The settings that planning a request must know: those of the recorded interface that it
/// means, or else of the new one.
fn settings(
    request: &Attachment,
    (place, inside): (&Place, &Inside),
    records: &[AttachmentRecord],
    veths: &[(IfName, Owner)],
) -> Vec<String> {
    let auto = request.wants_auto();
    let given = Families {
        v4: auto || request.asks_network(true),
        v6: auto || request.asks_network(false),
    };
    let families = Families::of(request.static_addresses().map(|address| address.ip)) | given;
    let of = |dev: &IfName, is_there| {
        addressing::settings(dev, families, &request.sysctls, inside, is_there)
    };
    let Some((record, _)) = counterpart(request, records) else {
        let dev = ifname(request, (place, inside), records, veths);
        return of(&dev, inside.link(&dev).is_some());
    };
    let dev = &record.owner.ifname;
    let mut settings = steps::settings(record, inside);
    settings.extend(of(dev, inside.link(dev).is_some()));
    if request.replace {
        // Made anew it starts with the defaults.
        settings.extend(of(dev, false));
    }
    settings.extend(displaced::settings(record));
    settings
}

/// The recorded attachment a request speaks of: the one of the interface it names, or
/// else one that has all it asks for, if only with other prefix lengths.
pub fn counterpart<'r>(
    request: &Attachment,
    records: &'r [AttachmentRecord],
) -> Option<(&'r AttachmentRecord, Difference)> {
    let compared = || {
        let all = records.iter();
        all.map(|record| (record, difference(request, record)))
    };
    if let Some(ifname) = &request.ifname {
        return compared().find(|(record, _)| record.owner.ifname == *ifname);
    }
    let has_all = |(record, difference): &(&AttachmentRecord, Difference)| {
        let asks = request.asks_network(true) || request.asks_network(false);
        let bare = request.static_addresses().next().is_none() && !request.wants_auto() && !asks;
        difference.is_none() && (!bare || record.own_addresses().is_empty())
    };
    let resized = || compared().find(|(_, difference)| difference.only_resizes());
    compared().find(has_all).or_else(resized)
}

pub fn conflict(record: &AttachmentRecord, difference: &Difference) -> Error {
    let what = difference.conflicts.join("; ");
    let error = Error::conflict(format!(
        "`{}` is attached already, and {what}",
        record.owner.ifname
    ));
    error.hint(match difference.only_resizes() {
        true => "give --replace to attach it again",
        false => "give --replace to attach it again, or another --ifname",
    })
}

/// The additions of a request to an existing attachment.
pub struct Extension {
    pub pending: AttachmentRecord,
    pub steps: Vec<Step>,
    /// Its link, if it gets addresses.
    pub on: AttachPoint,
    pub warnings: Vec<String>,
}

/// The record of an attachment that is to get more.
fn extended(
    record: &AttachmentRecord,
    request: &Attachment,
    difference: &Difference,
    added: &[IpNetwork],
) -> AttachmentRecord {
    let mut pending = record.clone();
    pending.state = State::Pending;
    pending.addresses.extend(added);
    pending.auto |= difference.auto;
    pending.adding = added.to_vec();
    pending
        .reserved
        .retain(|ip| record.holds(record.network.as_ref(), *ip));
    pending.reserved.extend(request.may_be_reserved());
    if pending.leasing.asks.is_empty() {
        pending.leasing.told.clone_from(&request.dhcp);
    }
    pending.leasing.unprobed |= !request.probe;
    pending.leasing.asks.extend(&difference.asks);
    pending.leasing.adding.clone_from(&difference.asks);
    pending
}

/// Plans what an attachment lacks of a request: addresses, and whom it is to ask for more.
pub fn extension(
    ctx: &Context,
    site: &mut Site<'_>,
    request: &Attachment,
    record: &AttachmentRecord,
    difference: &Difference,
) -> Result<Extension> {
    let spec = match &record.network {
        Some(name) => ctx.registry()?.network(name)?,
        None => None,
    };
    // A NIC that has moved is no longer here to be looked up.
    let on = match difference.adds_addresses() && record.kind != LinkKind::Phys {
        true => nic::attach_point_of(ctx, &mut site.host, request, None)?,
        false => AttachPoint::Nothing,
    };
    let pool = record.network.as_ref().map(|name| Pool {
        name,
        spec: spec.as_ref(),
        own: None,
    });
    let mut named = request.clone();
    named.ifname = Some(record.owner.ifname.clone());
    let added = wanted_addresses(ctx, site, &named, difference, (&on, pool))?;
    let mut pending = extended(record, request, difference, &added);
    check_parts(&pending)?;
    policy_step::refuse_clash(&pending, &site.inside)?;
    let mut steps = steps::addressing_steps(&pending, &[], &added, &site.inside)?;
    // Its routes are there.
    steps.retain(|step| !matches!(step, Step::AddRoute(_) | Step::DelRoute(_)));
    steps.extend(nic_side::routes_to(&mut site.host, &pending, &added)?);
    steps.extend(lease::questions(&pending, &difference.asks, &site.inside));
    pending.saved = displaced::both(&record.saved, displaced::by_steps(&pending, &steps));
    let network = record.network.as_ref().zip(spec.as_ref());
    Ok(Extension {
        warnings: outside(network, &added),
        pending,
        steps,
        on,
    })
}
