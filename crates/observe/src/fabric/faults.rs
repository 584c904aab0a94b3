//! Diagnoses the faults and risks of a fabric, each with a suggested fix.

use std::os::unix::fs::MetadataExt as _;
use std::{net::IpAddr, path::Path, time::Duration};

use serde::Serialize;

use super::{FabricHostRole, FabricHostStatus, HostTunnelProbeResult};
use crate::finding::{Finding, FindingCode};
use netpipe_base::{Error, Result, unix_now_secs};
use netpipe_context::records::membership::format_restore_hint;
use netpipe_context::records::membership::{self, FabricFileName, FabricMembership};
use netpipe_context::records::removed_hosts::{self, HOST_REMOVED_MESSAGE, REJOIN_HINT};
use netpipe_context::{Context, SharedStoreConfig, agent, links};
use netpipe_plan::router::LocalOverlayConfig;
use netpipe_registry::fabric::{self, FabricHosts, LastBackupRecord};
use netpipe_registry::keys;
use netpipe_registry::trust::CaRecord;
use netpipe_spec::join_with_commas;
use netpipe_sys::reachability::{self, TcpProbeResult};
use netpipe_tenants::ConvergeComponentId;

pub(super) fn new_finding_for_host(
    code: FindingCode,
    host: &str,
    detail: &str,
    hint: &str,
) -> Finding {
    let finding = code.finding("", detail).with_check_name("fabric");
    finding.with_default_host(host).with_fix(hint)
}

/// Returns a finding for each host that the local list of removed hosts names, but that is still in
/// the store. This happens after a restore or an interrupted removal.
pub(super) fn find_removed_hosts_still_recorded(ctx: &Context) -> Result<Vec<Finding>> {
    let removed = removed_hosts::read_removed_hosts_file(&ctx.state_dir).unwrap_or_default();
    if removed.0.is_empty() || ctx.records.is_offline() {
        return Ok(Vec::new());
    }

    let mut hosts = FabricHosts::read(ctx.records.kv()?)?.0;
    hosts.retain(|name, (node, _)| *name != ctx.host && removed.0.contains_key(&node.key));
    let to_finding = |host: String| {
        let detail = "it was removed, but the store still has it";
        let hint = format!("on a manager: netpipe host del {host} --force");
        new_finding_for_host(FindingCode::HostRemoved, &host, detail, &hint)
    };
    Ok(hosts.into_keys().map(to_finding).collect())
}

/// The times of the latest backups that can still be restored, in seconds since the Unix epoch.
#[derive(Debug, Serialize)]
pub struct LatestBackupTimes {
    /// The time of the latest `fabric backup` on any manager.
    pub saved_at: Option<u64>,
    /// The time of this host's latest daily backup.
    pub daily_at: Option<u64>,
}

impl LatestBackupTimes {
    pub fn read(ctx: &Context, membership: &FabricMembership) -> Result<Self> {
        let kv = ctx.records.kv()?;
        let ca = CaRecord::read(kv, &membership.fabric)?.digest;
        let saved =
            fabric::get_and_decode_by_key::<LastBackupRecord>(kv, &keys::last_backup_key())?;
        let daily = membership::list_daily_backups(&ctx.state_dir)
            .pop()
            .and_then(|path| path.metadata().ok()?.mtime().try_into().ok());

        Ok(Self {
            saved_at: saved
                .filter(|backup| backup.ca == ca)
                .map(|backup| backup.at),
            daily_at: daily.filter(|_| FabricFileName::CaKey.path(&ctx.state_dir).exists()),
        })
    }
}

/// Returns a warning if the store has only one copy and no recent backup, and another warning if
/// this manager's daily backups have stopped.
pub fn missing_or_stale_backup_findings(
    ctx: &Context,
    membership: &FabricMembership,
) -> Result<Vec<Finding>> {
    const SECONDS_PER_DAY: u64 = 24 * 60 * 60;
    let mut findings = Vec::new();
    if ctx.records.is_offline() {
        return Ok(findings);
    }

    let LatestBackupTimes { saved_at, daily_at } = LatestBackupTimes::read(ctx, membership)?;
    if membership.etcd.is_none() && membership.fabric.managers.len() == 1 {
        let hosts = FabricHosts::read(ctx.records.kv()?)?;
        let manager = hosts
            .0
            .iter()
            .find(|(_, (_, vtep))| membership.fabric.managers.contains(&vtep.address))
            .map(|(name, _)| name.as_str());
        if let Some(manager) = manager
            && saved_at.is_none_or(|time| time + 7 * SECONDS_PER_DAY < unix_now_secs())
        {
            let hint = format!(
                "on {manager}, run `netpipe fabric backup FILE` and keep the file on another \
                 machine"
            );
            let detail = "the store has one copy, and no usable backup of the last 7 days other than \
                 those on its own disk";
            let finding = FindingCode::BackupMissing.finding("", detail);
            findings.push(finding.with_default_host(manager).with_fix(hint));
        }
    }

    if daily_at.is_some_and(|time| time + 2 * SECONDS_PER_DAY < unix_now_secs()) {
        let detail = "its last daily backup is older than two days";
        let finding = FindingCode::BackupMissing.finding("daily", detail);
        findings.push(
            finding
                .with_default_host(&membership.name)
                .with_fix(SEE_AGENT_LOG_HINT),
        );
    }
    Ok(findings)
}

/// Returns why this host's store member cannot run, or `None` if no failure is known. A crashing
/// member is restarted constantly, so an error older than 15 seconds is ignored.
fn read_local_member_crash_reason(state_dir: &Path) -> Option<String> {
    if !FabricFileName::Member
        .path(state_dir)
        .join("member.json")
        .exists()
    {
        return Some("its data is missing".into());
    }

    let written_at = FabricFileName::MemberError
        .path(state_dir)
        .metadata()
        .ok()?
        .mtime();
    let text = FabricFileName::MemberError.read(state_dir).ok()?;
    (unix_now_secs().abs_diff(written_at.unsigned_abs()) < 15 && !text.is_empty()).then_some(text)
}

/// Reads from the store and returns the error, if any. Uses longer timeouts, because the usual
/// short timeout would hide the real error.
fn probe_store_for_error(mut remote: SharedStoreConfig, host: &str) -> Option<Error> {
    [remote.access.dial_timeout, remote.access.request_timeout] = [Duration::from_secs(1); 2];
    remote
        .connect(host, None)
        .and_then(|kv| fabric::read_fabric_record(&*kv))
        .err()
}

fn probe_manager_store_for_error(
    state_dir: &Path,
    mut membership: FabricMembership,
    manager_ip: IpAddr,
) -> Option<String> {
    (membership.votes, membership.fabric.managers) = (false, vec![manager_ip]);
    let remote = membership
        .shared_store_config(state_dir, FabricFileName::Certificate)
        .ok()?;
    Some(probe_store_for_error(remote, &membership.name)?.to_string())
}

/// Returns the cause and a fix if a certificate that netpipe does not renew prevents this host from
/// reaching its store.
pub fn probe_store_and_explain_tls_failure(
    remote: &SharedStoreConfig,
    host: &str,
) -> Option<(String, String)> {
    let tls = &remote.access.tls;
    let uses_tls = remote.access.endpoints.iter().any(|endpoint| {
        endpoint
            .format_url(tls.is_configured())
            .starts_with("https:")
    });
    if !uses_tls {
        return None;
    }

    let error = probe_store_for_error(remote.clone(), host)?;
    let text = error.to_string();
    if text.contains("invalid peer certificate") {
        return Some((text, error.hints().join("; ")));
    }

    // A store member that rejects the certificate may close the connection before its TLS alert is
    // read.
    let refusal_messages = [
        "fatal alert",
        "broken pipe",
        "connection closed",
        "connection reset",
    ];
    let is_refused = refusal_messages
        .iter()
        .any(|message| text.to_lowercase().contains(message));
    if !is_refused {
        return None;
    }

    let file = tls.cert.as_ref()?.display();
    let fix = format!(
        "the store probably refuses {file}: replace it with a valid certificate from the store's CA"
    );
    Some((text, fix))
}

/// Diagnoses why the store is unreachable. Returns a finding code, the cause, and the least drastic
/// fix.
fn diagnose_store_outage(
    ctx: &Context,
    membership: &FabricMembership,
    hosts: &[FabricHostStatus],
) -> (FindingCode, String, String) {
    let state_dir = &ctx.state_dir;
    let etcd = ctx
        .records
        .shared_store_config()
        .filter(|_| membership.etcd.is_some());
    if let Some((detail, fix)) =
        etcd.and_then(|config| probe_store_and_explain_tls_failure(config, &membership.name))
    {
        return (FindingCode::CertificateRefused, detail, fix);
    }

    let port = membership.fabric.client_port();
    let peer_port = membership.fabric.peer_port();
    let probe_manager = |ip: IpAddr| {
        let host =
            (hosts.iter()).find(|host| host.address == ip || host.this_host && ip.is_loopback());
        let is_up = host.and_then(|host| host.probe).map(|probe| probe.small);
        let tcp = (is_up != Some(false)).then(|| reachability::probe_tcp_port((ip, port).into()));
        (ip, host.map_or("a manager", |host| &host.name), is_up, tcp)
    };
    let managers = Vec::from_iter(
        membership
            .manager_addresses()
            .into_iter()
            .map(probe_manager),
    );

    let is_open = |tcp| tcp == Some(TcpProbeResult::Accepted);
    // Pick the last reachable manager, which is another host if possible: a wrong clock does not
    // show when a manager connects to itself.
    let reachable_manager = managers
        .iter()
        .rfind(|manager| etcd.is_none() && is_open(manager.3));
    let read_store_error =
        || probe_manager_store_for_error(state_dir, membership.clone(), reachable_manager?.0);
    let crash = read_local_member_crash_reason(state_dir).filter(|_| membership.votes);
    let error = crash.clone().or_else(read_store_error).unwrap_or_default();

    // Match on the error's text, because only the text survives gRPC and the member's exit.
    let error_mentions = |texts: &str| {
        texts
            .split('|')
            .any(|text| error.to_lowercase().contains(text))
    };
    let names = join_with_commas(managers.iter().map(|manager| manager.1));
    let has_one_manager = managers.len() == 1;
    let restore = format_restore_hint(state_dir, "only if no intact copy is left");
    let recover = if has_one_manager { "" } else { RECOVER_HINT };
    #[rustfmt::skip]
    let (code, cause, fix) = match managers.iter().find(|manager| !is_open(manager.3)) {
        _ if crash.is_some() && error_mentions("damaged|is missing|not a member's state") => (FindingCode::StoreDamaged, format!("this host's copy is unusable: {error}"),
            if has_one_manager { format_restore_hint(state_dir, "use a backup") } else { format!("start the other managers, which replace it; {recover}{restore}") }),
        _ if crash.is_some() => (FindingCode::StoreStopped, format!("it keeps exiting: {error}"), format!("remove that cause; {recover}{restore}")),
        // A member that refuses this host's certificate may close the connection before its reason
        // is read.
        _ if error_mentions("expired|not valid yet|broken pipe|connection closed") => (FindingCode::ClockWrong, "a certificate is refused, probably for a wrong clock".into(),
            format!("compare `date` here and on {names}, and set the wrong clock: timedatectl \
                 set-ntp true")),
        _ if membership.etcd.is_some() => (FindingCode::StoreStopped, "its etcd is down or unreachable".into(), format!("{START_MEMBERS_HINT}; {restore}")),
        Some((_, name, _, Some(TcpProbeResult::Refused))) => (FindingCode::StoreStopped, format!("{name} refuses connections to TCP port {port}"),
            format!("on {name}: systemctl start netpipe-agent; if it runs, `netpipe status` there \
                 shows the cause; {recover}").trim_end_matches("; ").into()),
        Some((_, name, Some(true), _)) => (FindingCode::StoreBlocked, format!("a firewall drops TCP port {port} to {name}"),
            format!("open TCP ports {} to {peer_port} between the hosts; `netpipe status` on {name} \
                 checks its own firewall", membership.fabric.control_port)),
        Some((_, name, ..)) => (FindingCode::StoreStopped, format!("{name} is unreachable"), format!("power {name} on, or repair its network; {recover}{restore}")),
        None => (FindingCode::StoreHangs, format!("it hangs{} on {names}", if has_one_manager { "" } else { " or has no leader" }),
            format!("a hung process is replaced within a minute; if this lasts, run `systemctl \
                 restart netpipe-agent` there, and open TCP port {peer_port} between managers")),
    };

    let detail = format!("the store does not respond, because {cause}");
    (code, detail, fix)
}

pub(super) fn find_own_host_and_store_faults(
    ctx: &Context,
    membership: &FabricMembership,
    hosts: &[FabricHostStatus],
) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    let mut add = |code, detail: &str, hint: &str| {
        findings.push(new_finding_for_host(code, &membership.name, detail, hint));
    };

    let host_addresses = links::list_addresses(&mut ctx.open_host_netlink()?)?;
    if host_addresses
        .iter()
        .all(|address| address.ip.ip() != membership.local)
    {
        let detail = format!("this host waits for its address {}", membership.local);
        let fix =
            "restore that address, or specify another: netpipe fabric init --advertise ADDRESS";
        add(FindingCode::AddressMissing, &detail, fix);
    }

    if ctx.records.is_full() {
        add(
            FindingCode::StoreDown,
            "the store is full",
            netpipe_store::STORE_FULL_HINT,
        );
    } else if ctx.records.is_offline() && !ctx.records.is_host_removed() {
        let (code, detail, fix) = diagnose_store_outage(ctx, membership, hosts);
        add(code, &detail, &fix);
        // Add a finding with a constant code, so that the outage counts as lasting even if its
        // diagnosed cause changes between checks.
        let effect = "without the store, traffic continues, but no new addresses can be assigned";
        add(
            FindingCode::StoreDown,
            effect,
            "remove the cause of the outage",
        );
    } else if ctx.records.is_host_removed() || !hosts.iter().any(|host| host.this_host) {
        add(FindingCode::HostRemoved, HOST_REMOVED_MESSAGE, REJOIN_HINT);
    } else if hosts.iter().all(|host| host.role == FabricHostRole::Host) {
        let fix = "start the agents of its last managers";
        add(FindingCode::ManagersFail, "the fabric has no manager", fix);
    } else if CaRecord::read(ctx.records.kv()?, &membership.fabric)?.due {
        let fix = match &*join_with_commas(
            FabricHosts::read(ctx.records.kv()?)?.hosts_on_old_release(),
        ) {
            "" => "start the managers' agents, or remove the managers that are lost".into(),
            outdated_hosts => format!("upgrade netpipe and restart its agent on: {outdated_hosts}"),
        };
        let detail = "the fabric's CA is due to be replaced, but is still in use";
        add(FindingCode::ManagersFail, detail, &fix);
    }

    if agent::running_pid(&ctx.state_dir).is_none() {
        add(FindingCode::AgentDown, NO_AGENT_MESSAGE, START_AGENT_HINT);
        if let Some(line) =
            netpipe_tenants::plan_component_convergence(ctx, &ConvergeComponentId::Hub)?
                .into_descriptions()
                .first()
        {
            let detail = format!("the hub differs from the records: {line}");
            add(FindingCode::LinkDiffers, &detail, "netpipe check --repair");
        }
    }
    Ok(findings)
}

const RECOVER_HINT: &str = "only if most managers are lost, damaged or have new addresses, run `netpipe fabric init \
     --recover` on an intact one; ";
pub const NO_AGENT_MESSAGE: &str = "no agent is running here, so changes are not applied";
pub const START_MEMBERS_HINT: &str = "`netpipe kv status` shows which members are down; on their hosts: systemctl restart \
     netpipe-member (or etcd)";
const SEE_AGENT_LOG_HINT: &str =
    "see why there: `journalctl -u netpipe-agent`, or the agent's output";
const START_AGENT_HINT: &str = "start it: `systemctl start netpipe-agent`, or `netpipe agent`";

/// The packet loss at which a tunnel counts as faulty. TCP is hardly usable at this rate, and the
/// loss in one unlucky burst of probes stays below it.
const LOSS_THRESHOLD_PERCENT: u16 = 15;

/// Returns a finding if the tunnel to a host works, but loses many packets.
pub fn packet_loss_finding(host: &FabricHostStatus) -> Option<Finding> {
    let lost = host
        .probe?
        .lost_percent
        .filter(|lost| *lost >= LOSS_THRESHOLD_PERCENT)?;
    let detail = format!("{lost} % of the packets through the tunnel are lost");
    let hint = format!("test the network between the hosts: ping {}", host.address);
    Some(new_finding_for_host(
        FindingCode::PacketsLost,
        &host.name,
        &detail,
        &hint,
    ))
}

/// Returns a finding with a fix if the host's status shows a fault.
pub fn explain_fault_in_host_status(
    overlay: &LocalOverlayConfig,
    host: &FabricHostStatus,
) -> Option<Finding> {
    let name = &host.name;
    let address = host.address;
    let transport_traffic = match overlay.port.zip(host.port) {
        None => "IP protocol 47 (GRE)".into(),
        Some((local_port, remote_port)) if local_port == remote_port => {
            format!("UDP port {local_port}")
        }
        Some((local_port, remote_port)) => format!("UDP ports {local_port} and {remote_port}"),
    };

    let (detail, hint) = match host.probe.filter(|probe| !probe.all_passed()) {
        None if host.member_fails => (
            "its copy of the store keeps failing, or lags".into(),
            SEE_AGENT_LOG_HINT.into(),
        ),
        None if host.member_keeps_up == Some(false) && host.agent != Some(false) => (
            "its copy of the store does not answer with the latest data".into(),
            format!(
                "a manager that lags is replaced within a minute; if this lasts, open the \
                 store's TCP ports, or {SEE_AGENT_LOG_HINT}"
            ),
        ),
        _ if host.this_host => return None,
        None if host.agent == Some(false) => (
            "its agent is not running or cannot reach the store, so it applies no changes".into(),
            format!(
                "on {name}, `netpipe status` shows which; if the agent is not running, \
                 {START_AGENT_HINT}"
            ),
        ),
        None => return None,
        Some(HostTunnelProbeResult { small: false, .. }) if host.agent == Some(false) => (
            "no packet passes, and its agent is silent: it may be off, or cut off from the \
             network"
                .into(),
            format!(
                "power it on, try `ping {address}`, and run `netpipe status` there; if it is \
                 permanently lost, on a manager: netpipe host del {name}"
            ),
        ),
        Some(HostTunnelProbeResult { small: false, .. })
            if host.behind_nat && overlay.behind_nat =>
        {
            match &host.relay {
                Some(relay) => (
                    format!(
                        "no packet passes through `{relay}`, which relays between hosts behind NAT"
                    ),
                    format!("run `netpipe fabric status` on `{relay}`, which must reach both"),
                ),
                None => (
                    "no packet passes, because both hosts are behind NAT".into(),
                    format!(
                        "in one LAN, allow {transport_traffic} between them; for a relay, upgrade \
                     netpipe on both and on a host that they reach"
                    ),
                ),
            }
        }
        Some(HostTunnelProbeResult { small: false, .. }) => (
            format!("no packet passes the tunnel to {address}"),
            format!(
                "run `netpipe status` on {name}; if `ping {address}` fails, check its power and \
                 its provider's network; if it answers, let {transport_traffic} through between \
                 the two hosts, in both directions"
            ),
        ),
        Some(HostTunnelProbeResult {
            full: false,
            largest,
            ..
        }) => {
            let path_mtu =
                largest.map(|size| size + overlay.transport.total_overhead(address.is_ipv6()));
            (
                format!(
                    "packets of {} bytes are lost{}",
                    host.mtu,
                    largest
                        .map(|size| format!(", and {size} pass"))
                        .unwrap_or_default()
                ),
                format!(
                    "on this host, or on {name} if all others report it, set the path's MTU: \
                     netpipe fabric init --mtu {}",
                    path_mtu.map_or("BYTES".into(), |mtu| mtu.to_string())
                ),
            )
        }
        Some(_) => (
            "pings pass, and TCP does not".into(),
            "a network interface may corrupt the checksums in tunnels; on both hosts: ethtool \
             -K INTERFACE tx-checksum-ip-generic off"
                .into(),
        ),
    };

    let code = match host.probe.filter(|probe| !probe.all_passed()) {
        Some(probe) => {
            FindingCode::HostUnreachable.replaced_if(probe.small, FindingCode::PacketsLost)
        }
        None => {
            FindingCode::StoreLags.replaced_if(host.agent == Some(false), FindingCode::AgentDown)
        }
    };
    Some(new_finding_for_host(code, name, &detail, &hint))
}
