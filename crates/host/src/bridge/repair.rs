//! Compares bridges with their recorded options, and repairs them.

use std::net::IpAddr;

use super::addresses::added_by;
use super::host_bridge::own_mac;
use super::{NewBridge, add_steps, ovs_bridge, owner, port, recorded_vlans, transition};
use crate::address::of_link::{self, Stage};
use crate::lifecycle::refuse_made_elsewhere;
use crate::{bridge, subnets};
use netpipe_base::{Error, Kind, Result};
use netpipe_context::messages::{commands, not_so};
use netpipe_context::{Context, links};
use netpipe_plan::{LanStep, OvsStep, Side, Step};
use netpipe_registry::bridge::{BridgeRecord, MadeBridge};
use netpipe_registry::host_address::{HostLink, Role};
use netpipe_registry::record::{OWN_BRIDGE, is_auto_bridge};
use netpipe_spec::IfName;
use netpipe_sys::link::Link;

/// The missing parts of a bridge.
#[derive(Default)]
struct Lack {
    steps: Vec<Step>,
    /// What no step repairs, such as why former ports cannot be added again.
    lost: Vec<String>,
}

/// Describes how the kernel's bridge differs from its record.
pub fn drift(ctx: &Context, record: &BridgeRecord) -> Result<Vec<String>> {
    // The command may still be running.
    if transition::is_under_way(record)
        && let Ok(_change) = ctx.lock_link_changes()
    {
        let now = owner::of(ctx, &record.name)?;
        return now.map_or(Ok(Vec::new()), |now| describe_drift(ctx, &now));
    }
    describe_drift(ctx, record)
}

fn describe_drift(ctx: &Context, record: &BridgeRecord) -> Result<Vec<String>> {
    if transition::is_under_way(record) {
        return Ok(vec!["a command that changed it did not finish".into()]);
    }
    let vlans = recorded_vlans::steps(ctx, record, None)?;
    Ok([
        lack(ctx, record)?.words(),
        vlans.iter().map(not_so).collect(),
    ]
    .concat())
}

/// The steps of [`repair`], as commands.
pub fn preview(ctx: &Context, record: &BridgeRecord) -> Result<Vec<String>> {
    if let Some(made) = record.made.as_ref().filter(|made| made.replaces.is_some()) {
        return Ok(commands(
            &transition::plan_steps(ctx, &record.name, made)?,
            "",
        ));
    }
    let vlans = recorded_vlans::steps(ctx, record, None)?;
    Ok(commands(&[lack(ctx, record)?.steps, vlans].concat(), ""))
}

/// Recreates a recorded bridge, or its missing parts.
pub fn repair(ctx: &Context, name: &IfName) -> Result<()> {
    let _change = ctx.lock_link_changes()?;
    let unfinished = transition::resume_change(ctx, name)?;
    let restored = restore_parts(ctx, name);
    if let Some(made) = unfinished {
        transition::resize_attachments(ctx, name, &made)?;
        transition::commit_change(ctx, name, &made)?;
    }
    restored
}

/// Takes no target's lock, unlike the end of a change.
pub(super) fn restore_parts(ctx: &Context, name: &IfName) -> Result<()> {
    let lock = ctx.lock_bridge(name)?;
    let Some(before) = owner::of(ctx, name)? else {
        return Err(Error::failed("it was removed meanwhile"));
    };
    let mut lack = lack(ctx, &before)?;
    lack.leave_taken(ctx, name)?;
    let (boot_id, host_cookie) = (ctx.boot_id()?.to_owned(), ctx.host_cookie);
    owner::change(ctx, name, |made| {
        (made.boot_id, made.host_cookie) = (boot_id, host_cookie);
    })?;
    bridge::run_on_bridge(ctx, name, &lack.steps, false)?;
    drop(lock);
    crate::direct_route::admit(ctx, name);
    if lack.is_gone() && before.made.is_some_and(|made| made.compose) {
        owner::renew_claims(ctx, name)?;
    }
    match lack.lost.first() {
        None => Ok(()),
        Some(lost) => Err(Error::failed(lost.clone())),
    }
}

/// Recreates a recorded bridge that is missing, before a caller uses it. Returns whether it did.
pub fn revive(ctx: &Context, name: &IfName) -> Result<bool> {
    if links::find(&mut ctx.host_netlink()?, name)?.is_some() {
        return Ok(false);
    }
    if owner::of(ctx, name)?.is_none_or(|record| record.made.is_none()) {
        return Ok(false);
    }
    let repaired = restore_parts(ctx, name);
    if let Err(error) = &repaired {
        ctx.warn(format!("bridge `{name}` is not fully restored: {error}"));
    }
    Ok(repaired.is_ok())
}

impl Lack {
    /// Leaves out the addresses that somebody else uses by now; the rest is still restored.
    fn leave_taken(&mut self, ctx: &Context, name: &IfName) -> Result<()> {
        let link = HostLink::new(&ctx.host, Role::Bridge, name);
        let admit = |ips: &[IpAddr]| of_link::admit(ctx, &link, Stage::Restoring, ips, &[]);
        let ips: Vec<_> = self.steps.iter().filter_map(added_by).collect();
        // All at once, so that they share one probe.
        if admit(&ips).is_ok() {
            return Ok(());
        }
        for ip in ips {
            match admit(&[ip]) {
                Err(error) if error.kind() == Kind::Conflict => {
                    self.steps.retain(|step| added_by(step) != Some(ip));
                    self.lost
                        .push(format!("it does not get {ip} back: {error}"));
                }
                admitted => admitted?,
            }
        }
        Ok(())
    }

    /// Whether the bridge itself is missing.
    fn is_gone(&self) -> bool {
        self.steps.iter().any(|step| {
            matches!(
                step,
                Step::AddBridge { .. } | Step::Ovs(OvsStep::AddBridge { .. })
            )
        })
    }

    fn words(&self) -> Vec<String> {
        let steps = self.steps.iter();
        // If the bridge is missing, the other steps follow from that.
        let steps = steps.take(if self.is_gone() { 1 } else { usize::MAX });
        steps.map(not_so).chain(self.lost.clone()).collect()
    }
}

fn lack(ctx: &Context, record: &BridgeRecord) -> Result<Lack> {
    let name = &record.name;
    let Some(made) = &record.made else {
        return Ok(Lack::default());
    };
    refuse_made_elsewhere(ctx, &made.boot_id, made.host_cookie)?;
    let (ports, mut lost) = ports(ctx, name, made)?;
    let wanted = NewBridge {
        name: name.clone(),
        addresses: made.addresses.clone(),
        mtu: made.mtu,
        mac: made.mac,
        stp: made.stp,
        vlans: made.vlans,
        ports,
        ovs: made.ovs,
        datapath: made.datapath,
        compose: made.compose,
    };
    lost.extend(subnets::unusable(
        &mut ctx.host_netlink()?,
        name,
        &made.addresses,
    )?);
    // A NIC that no network manager configures is down after a boot. Later, somebody may have meant that.
    let mut starts = Vec::new();
    if made.boot_id != ctx.boot_id()? {
        for port in &wanted.ports {
            let is_down = !links::there(&mut ctx.host_netlink()?, port)?.up;
            starts.extend(is_down.then(|| Step::up(Side::Host, port)));
        }
    }
    let mut steps = match made.ovs {
        true => of_switch(ctx, wanted)?,
        false => of_kernel(ctx, wanted)?,
    };
    steps.extend(subnets::restore(
        &mut ctx.host_netlink()?,
        name,
        &made.addresses,
    )?);
    steps.extend(starts);
    Ok(Lack { steps, lost })
}

/// The ports that can be added, and the reasons why the others cannot. Ports with their own record
/// are repaired through that.
fn ports(ctx: &Context, name: &IfName, made: &MadeBridge) -> Result<(Vec<IfName>, Vec<String>)> {
    let (mut ports, mut lost) = (Vec::new(), Vec::new());
    if made.ports.is_empty() {
        return Ok((ports, lost));
    }
    let recorded = port::records_of(ctx, name)?;
    let mut netlink = ctx.host_netlink()?;
    let bridge = links::find(&mut netlink, name)?;
    for port in &made.ports {
        if recorded.iter().any(|record| record.nic == *port) {
            continue;
        }
        let is_elsewhere = |link: &Link| {
            let index = bridge.as_ref().map(|bridge| bridge.index);
            // All Open vSwitch ports share one master, so only its database knows their bridge.
            !made.ovs && link.master.is_some() && link.master != index
        };
        match links::find(&mut netlink, port)? {
            None => lost.push(format!("its port `{port}` no longer exists")),
            Some(link) if is_elsewhere(&link) => {
                lost.push(format!("`{port}` is a port of another device"));
            }
            Some(_) => ports.push(port.clone()),
        }
    }
    Ok((ports, lost))
}

fn of_switch(ctx: &Context, mut wanted: NewBridge) -> Result<Vec<Step>> {
    let found = ovs_bridge::find(ctx, &wanted.name)?;
    if found.is_some() {
        // Open vSwitch persists these settings itself.
        (wanted.mac, wanted.mtu, wanted.datapath) = (None, None, None);
        wanted.stp = false;
    }
    ovs_bridge::add_steps(ctx, found.as_ref(), &wanted)
}

fn of_kernel(ctx: &Context, mut wanted: NewBridge) -> Result<Vec<Step>> {
    let Some(mut found) = bridge::there(ctx, &wanted)? else {
        return add_steps(ctx, None, &wanted);
    };
    let mut steps = Vec::new();
    // Recorded VLAN filtering keeps tenants apart, so it returns whichever port that cuts off.
    found.ports.clear();
    // The host's network manager makes the bridge with the host's addresses, if it comes first.
    if found.link.alias.is_none() && port::has_taken_addresses(ctx, &wanted.name)? {
        found.link.alias = Some(OWN_BRIDGE.into());
        steps.push(Step::mark(Side::Host, &wanted.name, OWN_BRIDGE.into()));
    }
    let link = &found.link;
    if std::mem::take(&mut wanted.stp) && !link.stp {
        let name = wanted.name.clone();
        steps.push(Step::SetStp { name, on: true });
    }
    if let Some(mtu) = mtu(ctx, &wanted)?.filter(|mtu| *mtu != link.mtu) {
        steps.push(Step::set_mtu(Side::Host, &wanted.name, mtu, link.mtu));
    }
    wanted.mtu = None;
    // Only an unmarked bridge is identified by its MAC.
    if let Some(alias) = &link.alias {
        // An attachment that was being repaired may have made a plain bridge in its place.
        let own = is_auto_bridge(alias).then(|| own_mac(ctx, &wanted.name));
        if let Some((mac, before)) = wanted.mac.take().or(own).zip(link.mac)
            && mac != before
            && !port::has_taken_addresses(ctx, &wanted.name)?
        {
            let name = wanted.name.clone();
            steps.push(Step::Lan(LanStep::SetMac { name, mac, before }));
        }
    }
    let more = add_steps(ctx, Some(&found), &wanted)?;
    // `add_steps` has refused a foreign bridge.
    steps.extend(more);
    Ok(steps)
}

/// The MTU that a bridge should have now. A tunnel lowers it; none if the bridge took over a port's
/// addresses, since that port then determines it.
fn mtu(ctx: &Context, wanted: &NewBridge) -> Result<Option<u32>> {
    let Some(mtu) = wanted.mtu else {
        return Ok(None);
    };
    let name = &wanted.name;
    if port::has_taken_addresses(ctx, name)? {
        return Ok(None);
    }
    let tunnels = ctx.registry()?.tunnels()?.into_iter();
    let tunnels = tunnels.filter(|tunnel| tunnel.bridge.as_ref() == Some(name));
    Ok(tunnels.map(|tunnel| tunnel.mtu).chain([mtu]).min())
}
