//! The faults and risks of a fabric, each with what helps.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use serde::Serialize;

use super::{Fault, Host, Probe, Role};
use netpipe_base::Result;
use netpipe_context::records::membership::{self, File, Membership};
use netpipe_context::records::removed::{self, REJOIN, REMOVED};
use netpipe_context::{Context, agent, links};
use netpipe_plan::router::Overlay;
use netpipe_registry::fabric::{self, BackupRecord, Hosts};
use netpipe_registry::keys;
use netpipe_registry::lease::now;
use netpipe_registry::trust::CaRecord;
use netpipe_spec::listed;
use netpipe_tenants::Part;

/// The hosts that the store has although this host knows of their removal: after a restore, or an interrupted removal.
pub(super) fn resurrected(ctx: &Context) -> Result<Vec<Fault>> {
    let removed = removed::read(&ctx.state_dir).unwrap_or_default();
    if removed.0.is_empty() || ctx.records.is_offline() {
        return Ok(Vec::new());
    }
    let mut hosts = Hosts::read(ctx.records.kv()?)?.0;
    hosts.retain(|name, (node, _)| *name != ctx.host && removed.0.contains_key(&node.key));
    let fault = |host: String| Fault {
        what: "it was removed, but the store still has it".into(),
        hint: format!("on a manager: netpipe host del {host} --force"),
        host,
    };
    Ok(hosts.into_keys().map(fault).collect())
}

/// The times of the latest backups that could be restored, in seconds since 1970.
#[derive(Debug, Serialize)]
pub struct Backups {
    /// That of `fabric backup`, on any manager.
    pub saved_at: Option<u64>,
    /// That of this host's daily one.
    pub daily_at: Option<u64>,
}

impl Backups {
    pub fn read(ctx: &Context, own: &Membership) -> Result<Self> {
        let kv = ctx.records.kv()?;
        let ca = CaRecord::read(kv, &own.fabric)?.digest;
        let saved = fabric::one::<BackupRecord>(kv, &keys::backup())?;
        let daily = membership::daily_backups(&ctx.state_dir).pop();
        let daily = daily.and_then(|path| path.metadata().ok()?.mtime().try_into().ok());
        Ok(Self {
            saved_at: saved.filter(|it| it.ca == ca).map(|it| it.at),
            daily_at: daily.filter(|_| File::CaKey.path(&ctx.state_dir).exists()),
        })
    }
}

/// Warns if the loss of one disk would end the fabric, and if this manager's daily backups have stopped.
pub fn backup_warnings(ctx: &Context, own: &Membership) -> Result<Vec<Fault>> {
    const DAY: u64 = 24 * 60 * 60;
    let mut all = Vec::new();
    if ctx.records.is_offline() {
        return Ok(all);
    }
    let Backups { saved_at, daily_at } = Backups::read(ctx, own)?;
    if own.etcd.is_none() && own.fabric.managers.len() == 1 {
        let hosts = Hosts::read(ctx.records.kv()?)?;
        let manager = hosts
            .0
            .iter()
            .find(|(_, (_, it))| own.fabric.managers.contains(&it.address));
        let manager = manager.map(|(name, _)| name.as_str());
        if let Some(manager) = manager.filter(|_| saved_at.is_none_or(|at| at + 7 * DAY < now())) {
            let hint = format!(
                "on {manager}, run `netpipe fabric backup FILE` and keep the file on another machine"
            );
            let what = "the store has one copy, and no usable backup of the last 7 days other than those on its own disk";
            all.push(Fault::new(manager, what, &hint));
        }
    }
    if daily_at.is_some_and(|at| at + 2 * DAY < now()) {
        let what = "its last daily backup is older than two days";
        all.push(Fault::new(&own.name, what, SEE_WHY));
    }
    Ok(all)
}

/// The hint that leads to `fabric restore`, with this host's latest daily backup if it has one.
pub fn restore_hint(state_dir: &Path, condition: &str) -> String {
    let latest = membership::daily_backups(state_dir).pop();
    let file = latest.map_or("FILE".into(), |path| path.display().to_string());
    format!("{condition}: netpipe fabric restore {file}")
}

/// What helps while the store does not answer. Each way leads only to those after it.
fn ways_back(state_dir: &Path, own: &Membership) -> String {
    if own.etcd.is_some() {
        let restore = restore_hint(state_dir, "if the etcd has lost its data");
        return format!("see `netpipe kv status`; {restore}");
    }
    format!(
        "check that this host can ping the managers ({}), run `netpipe status` there, start their agents, \
         and open TCP ports {} and {} on them; only if most are permanently lost or have new addresses, \
         run this on one that is left: netpipe fabric init --recover; {}",
        listed(&own.fabric.managers),
        own.fabric.client_port(),
        own.fabric.peer_port(),
        restore_hint(state_dir, "if no manager has its data")
    )
}

pub(super) fn own_faults(ctx: &Context, own: &Membership, hosts: &[Host]) -> Result<Vec<Fault>> {
    let mut faults = Vec::new();
    let mut add = |what: &str, hint: &str| faults.push(Fault::new(&own.name, what, hint));
    let held = links::addresses(&mut ctx.host_netlink()?)?;
    if held.iter().all(|held| held.ip.ip() != own.local) {
        add(
            &format!("this host waits for its address {}", own.local),
            "restore that address, or specify another: netpipe fabric init --advertise \
             ADDRESS",
        );
    }
    if ctx.records.is_removed() {
        add(REMOVED, REJOIN);
    } else if ctx.records.suspects_clock() {
        add(
            "the store's certificate is not valid by this host's clock",
            "compare `date` here and on the managers, and set the wrong clock: timedatectl set-ntp true",
        );
    } else if ctx.records.is_offline() {
        add(
            "the store does not answer; that alone stops no traffic, but no new addresses can be \
             assigned",
            &ways_back(&ctx.state_dir, own),
        );
    } else if !hosts.iter().any(|host| host.this_host) {
        add(REMOVED, REJOIN);
    } else if hosts.iter().all(|host| host.role == Role::Host) {
        add(
            "the fabric has no manager",
            "start the agents of its last managers",
        );
    } else if CaRecord::read(ctx.records.kv()?, &own.fabric)?.due {
        let older = Hosts::read(ctx.records.kv()?)?.of_earlier_release();
        add(
            "the fabric's CA is to be replaced, and is still in use",
            &match older.is_empty() {
                true => {
                    "start the managers' agents, or remove the managers that are lost".to_owned()
                }
                false => format!(
                    "upgrade netpipe and restart its agent on: {}",
                    listed(&older)
                ),
            },
        );
    }
    if agent::process(&ctx.state_dir).is_none() {
        add(NO_AGENT, START);
    }
    if let Some(line) = netpipe_tenants::plan(ctx, &Part::Hub)?
        .lines()
        .first()
        .filter(|_| agent::process(&ctx.state_dir).is_none())
    {
        add(
            &format!("the hub is not as it should be: {line}"),
            "netpipe check --repair",
        );
    }
    Ok(faults)
}

pub const NO_AGENT: &str = "no agent runs here, so changes are not applied";
const SEE_WHY: &str = "see why there: `journalctl -u netpipe-agent`, or the agent's output";
const START: &str = "start it: `systemctl start netpipe-agent`, or `netpipe agent`";

/// The percentage of lost packets at which TCP is hardly usable, and which one unlucky burst does not reach.
const LOSSY: u16 = 15;

/// A tunnel that works, but loses many packets.
pub fn loss(host: &Host) -> Option<Fault> {
    let lost = host.probe?.lost_percent.filter(|lost| *lost >= LOSSY)?;
    let what = format!("{lost} % of the packets through the tunnel are lost");
    let hint = format!("test the network between the hosts: ping {}", host.address);
    Some(Fault::new(&host.name, &what, &hint))
}

/// What is wrong with another host, and what helps.
pub fn fault(own: &Overlay, host: &Host) -> Option<Fault> {
    let (name, address) = (&host.name, host.address);
    let packets = match own.port.zip(host.port) {
        None => "IP protocol 47 (GRE)".into(),
        Some((ours, theirs)) if ours == theirs => format!("UDP port {ours}"),
        Some((ours, theirs)) => format!("UDP ports {ours} and {theirs}"),
    };
    let (what, hint) = match host.probe.filter(|it| !it.is_whole()) {
        None if host.member_fails => (
            "its copy of the store fails again and again, or lags".into(),
            SEE_WHY.into(),
        ),
        None if host.member_keeps_up == Some(false) && host.agent != Some(false) => (
            "its copy of the store does not answer with the latest data".into(),
            format!("a manager that lags is replaced within a minute; if this lasts, open the store's TCP ports, or {SEE_WHY}"),
        ),
        _ if host.this_host => return None,
        None if host.agent == Some(false) => (
            "its agent does not run or cannot reach the store, so its containers may have no DNS, and it applies no changes".into(),
            format!("on {name}, `netpipe status` tells which; if the agent does not run, {START}"),
        ),
        None => return None,
        Some(Probe { small: false, .. }) if host.agent == Some(false) => (
            "no packet passes, and its agent is silent: it may be off, or cut off from the network".into(),
            format!("power it on, try `ping {address}`, and run `netpipe status` there; if it is permanently lost, on a manager: netpipe host del {name}"),
        ),
        Some(Probe { small: false, .. }) if host.behind_nat && own.behind_nat => match &host.relay {
            Some(relay) => (
                format!("no packet passes through `{relay}`, which relays between hosts behind NAT"),
                format!("run `netpipe fabric status` on `{relay}`, which must reach both"),
            ),
            None => (
                "no packet passes, because both hosts are behind NAT".into(),
                format!("in one LAN, allow {packets} between them; for a relay, upgrade netpipe on both and on a host that they reach"),
            ),
        },
        Some(Probe { small: false, .. }) => (
            format!("no packet passes the tunnel to {address}"),
            format!("run `netpipe status` on {name}; if `ping {address}` fails, check its power and its provider's network; if it answers, let {packets} through between the two hosts, in both directions"),
        ),
        Some(Probe { full: false, largest, .. }) => {
            let fits = largest.map(|size| size + own.transport.overhead(address.is_ipv6()));
            (
                format!("packets of {} bytes are lost{}", host.mtu, largest.map(|it| format!(", and {it} pass")).unwrap_or_default()),
                format!("on this host, or on {name} if all others report it, set the path's MTU: netpipe fabric init --mtu {}", fits.map_or("BYTES".into(), |it| it.to_string())),
            )
        }
        Some(_) => (
            "pings pass, and TCP does not".into(),
            "a network interface may corrupt the checksums in tunnels; on both hosts: ethtool -K INTERFACE tx-checksum-ip-generic off".into(),
        ),
    };
    Some(Fault {
        host: name.clone(),
        what,
        hint,
    })
}
