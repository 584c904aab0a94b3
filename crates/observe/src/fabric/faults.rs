//! Diagnoses the faults and risks of a fabric, each with a suggested fix.
//!
//! A manager is a host that runs a member: one process of the fabric's replicated store. An outage
//! is a time in which this host cannot reach the store.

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
    // The subject is empty, because the finding is about the host as a whole.
    let finding = code.finding("", detail).with_check_name("fabric");
    finding.with_default_host(host).with_fix(hint)
}

/// Returns a finding for each host that is still in the store although this host's file of removed
/// hosts lists it. This happens after a restore or an interrupted removal.
pub(super) fn find_removed_hosts_still_recorded(ctx: &Context) -> Result<Vec<Finding>> {
    let removed = removed_hosts::read_removed_hosts_file(&ctx.state_dir).unwrap_or_default();
    if removed.0.is_empty() || ctx.records.is_offline() {
        return Ok(Vec::new());
    }

    let FabricHosts(mut hosts) = FabricHosts::read(ctx.records.kv()?)?;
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

        // A backup can be restored only with the current CA: ignore a saved backup of another CA,
        // and daily backups on a host without the CA's key.
        let has_ca_key = FabricFileName::CaKey.path(&ctx.state_dir).exists();
        Ok(Self {
            saved_at: saved
                .filter(|backup| backup.ca == ca)
                .map(|backup| backup.at),
            daily_at: if has_ca_key { daily } else { None },
        })
    }
}

/// Returns a warning if the store has only one copy and no recent backup, and another warning if
/// this manager's daily backups have stopped. Returns nothing during an outage.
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
        let FabricHosts(hosts) = FabricHosts::read(ctx.records.kv()?)?;
        let manager = hosts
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
    let is_recent = unix_now_secs().abs_diff(written_at.unsigned_abs()) < 15;
    (is_recent && !text.is_empty()).then_some(text)
}

/// Reads from the store and returns the error, if any. Uses timeouts of one second, because the
/// usual shorter timeout would hide the real error.
fn probe_store_for_error(mut remote: SharedStoreConfig, host: &str) -> Option<Error> {
    remote.access.dial_timeout = Duration::from_secs(1);
    remote.access.request_timeout = Duration::from_secs(1);

    remote
        .connect(host, None)
        .and_then(|kv| fabric::read_fabric_record(&*kv))
        .err()
}

/// Reads from the store through one manager only, and returns the error's text, if any.
fn probe_manager_store_for_error(
    state_dir: &Path,
    mut membership: FabricMembership,
    manager_ip: IpAddr,
) -> Option<String> {
    membership.votes = false;
    membership.fabric.managers = vec![manager_ip];

    let remote = membership
        .shared_store_config(state_dir, FabricFileName::Certificate)
        .ok()?;
    Some(probe_store_for_error(remote, &membership.name)?.to_string())
}

/// Tries to read from the store. If the read fails because of a TLS certificate, returns the
/// error's text and a fix; otherwise returns `None`. Meant for certificates that netpipe does not
/// renew itself.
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

    // Treat a closed connection as a rejected client certificate too: the store may close the
    // connection before this host has read the TLS alert.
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

/// Why the store is unreachable, and the least drastic fix.
struct OutageDiagnosis {
    code: FindingCode,
    detail: String,
    fix: String,
}

impl OutageDiagnosis {
    fn because(code: FindingCode, cause: &str, fix: String) -> Self {
        let detail = format!("the store does not respond, because {cause}");
        Self { code, detail, fix }
    }
}

/// What this host can observe of one manager during an outage.
struct ManagerProbe<'a> {
    ip: IpAddr,
    name: &'a str,
    /// Whether a ping passed the tunnel to the manager, or `None` if the tunnel was not probed.
    answers_ping: Option<bool>,
    /// The result of connecting to the store's port, or `None` if the ping already failed.
    tcp: Option<TcpProbeResult>,
}

impl ManagerProbe<'_> {
    fn accepts_connections(&self) -> bool {
        self.tcp == Some(TcpProbeResult::Accepted)
    }
}

fn probe_managers<'a>(
    membership: &FabricMembership,
    hosts: &'a [FabricHostStatus],
) -> Vec<ManagerProbe<'a>> {
    let port = membership.fabric.client_port();
    let mut managers = Vec::new();
    for ip in membership.manager_addresses() {
        let host = hosts
            .iter()
            .find(|host| host.address == ip || (host.this_host && ip.is_loopback()));
        let answers_ping = host.and_then(|host| host.probe).map(|probe| probe.small);
        let tcp = match answers_ping {
            Some(false) => None,
            _ => Some(reachability::probe_tcp_port((ip, port).into())),
        };
        let name = host.map_or("a manager", |host| host.name.as_str());
        managers.push(ManagerProbe {
            ip,
            name,
            answers_ping,
            tcp,
        });
    }
    managers
}

/// Returns whether `error` contains one of `texts`, which are separated by `|`. Only an error's text
/// survives gRPC and the member's exit, so there is no error kind to match on.
fn mentions_any(error: &str, texts: &str) -> bool {
    let error = error.to_lowercase();
    texts.split('|').any(|text| error.contains(text))
}

/// Diagnoses why the store is unreachable, trying the most specific causes first.
fn diagnose_store_outage(
    ctx: &Context,
    membership: &FabricMembership,
    hosts: &[FabricHostStatus],
) -> OutageDiagnosis {
    let state_dir = &ctx.state_dir;
    let etcd = match ctx.records.shared_store_config() {
        Some(config) if membership.etcd.is_some() => Some(config),
        _ => None,
    };
    if let Some(config) = etcd
        && let Some((detail, fix)) = probe_store_and_explain_tls_failure(config, &membership.name)
    {
        let code = FindingCode::CertificateRefused;
        return OutageDiagnosis { code, detail, fix };
    }

    let managers = probe_managers(membership, hosts);
    if membership.votes
        && let Some(error) = read_local_member_crash_reason(state_dir)
    {
        return diagnose_member_crash(state_dir, &error, &managers);
    }

    // Check whether a wrong clock makes a certificate appear expired or not yet valid. Query the
    // last reachable manager, which is another host if possible: a host cannot detect its wrong
    // clock by connecting to itself. A closed connection also counts, because the store may close
    // it before this host has read the TLS alert.
    if etcd.is_none()
        && let Some(manager) = managers
            .iter()
            .rfind(|manager| manager.accepts_connections())
        && let Some(error) =
            probe_manager_store_for_error(state_dir, membership.clone(), manager.ip)
        && mentions_any(
            &error,
            "expired|not valid yet|broken pipe|connection closed",
        )
    {
        let names = join_with_commas(managers.iter().map(|manager| manager.name));
        let cause = "a certificate is refused, probably for a wrong clock";
        let fix = format!(
            "compare `date` here and on {names}, and set the wrong clock: timedatectl \
             set-ntp true"
        );
        return OutageDiagnosis::because(FindingCode::ClockWrong, cause, fix);
    }

    if membership.etcd.is_some() {
        let restore = format_last_resort_hint(state_dir);
        let fix = format!("{START_MEMBERS_HINT}; {restore}");
        return OutageDiagnosis::because(
            FindingCode::StoreStopped,
            "its etcd is down or unreachable",
            fix,
        );
    }
    diagnose_manager_connections(state_dir, membership, &managers)
}

fn format_last_resort_hint(state_dir: &Path) -> String {
    format_restore_hint(state_dir, "only if no intact copy is left")
}

/// Returns the hint on `fabric init --recover`, which helps only if there are several managers.
fn recover_hint(managers: &[ManagerProbe<'_>]) -> &'static str {
    if managers.len() == 1 {
        ""
    } else {
        RECOVER_HINT
    }
}

/// Diagnoses an outage in which this host's own store member fails with `error`.
fn diagnose_member_crash(
    state_dir: &Path,
    error: &str,
    managers: &[ManagerProbe<'_>],
) -> OutageDiagnosis {
    let recover = recover_hint(managers);
    let restore = format_last_resort_hint(state_dir);
    if !mentions_any(error, "damaged|is missing|not a member's state") {
        let cause = format!("it keeps exiting: {error}");
        let fix = format!("remove that cause; {recover}{restore}");
        return OutageDiagnosis::because(FindingCode::StoreStopped, &cause, fix);
    }

    let cause = format!("this host's copy is unusable: {error}");
    let fix = if managers.len() == 1 {
        format_restore_hint(state_dir, "use a backup")
    } else {
        format!("start the other managers, which replace it; {recover}{restore}")
    };
    OutageDiagnosis::because(FindingCode::StoreDamaged, &cause, fix)
}

/// Diagnoses an outage from the first manager that accepts no connection. If all managers accept
/// connections, concludes that the store hangs.
fn diagnose_manager_connections(
    state_dir: &Path,
    membership: &FabricMembership,
    managers: &[ManagerProbe<'_>],
) -> OutageDiagnosis {
    let port = membership.fabric.client_port();
    let peer_port = membership.fabric.peer_port();

    let Some(manager) = managers
        .iter()
        .find(|manager| !manager.accepts_connections())
    else {
        let names = join_with_commas(managers.iter().map(|manager| manager.name));
        let leader_text = if managers.len() == 1 {
            ""
        } else {
            " or has no leader"
        };
        let cause = format!("it hangs{leader_text} on {names}");
        let fix = format!(
            "a hung process is replaced within a minute; if this lasts, run `systemctl \
             restart netpipe-agent` there, and open TCP port {peer_port} between managers"
        );
        return OutageDiagnosis::because(FindingCode::StoreHangs, &cause, fix);
    };

    let name = manager.name;
    let recover = recover_hint(managers);
    if manager.tcp == Some(TcpProbeResult::Refused) {
        let cause = format!("{name} refuses connections to TCP port {port}");
        let fix = format!(
            "on {name}: systemctl start netpipe-agent; if it runs, `netpipe status` there \
             shows the cause; {recover}"
        );
        OutageDiagnosis::because(
            FindingCode::StoreStopped,
            &cause,
            fix.trim_end_matches("; ").into(),
        )
    } else if manager.answers_ping == Some(true) {
        let cause = format!("a firewall drops TCP port {port} to {name}");
        let fix = format!(
            "open TCP ports {} to {peer_port} between the hosts; `netpipe status` on {name} \
             checks its own firewall",
            membership.fabric.control_port
        );
        OutageDiagnosis::because(FindingCode::StoreBlocked, &cause, fix)
    } else {
        let restore = format_last_resort_hint(state_dir);
        let cause = format!("{name} is unreachable");
        let fix = format!("power {name} on, or repair its network; {recover}{restore}");
        OutageDiagnosis::because(FindingCode::StoreStopped, &cause, fix)
    }
}

/// Returns the faults of this host's address, of the store and its managers, and of this host's
/// agent.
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

    // Report at most one problem with the store: the first of the following that applies.
    if ctx.records.is_full() {
        add(
            FindingCode::StoreDown,
            "the store is full",
            netpipe_store::STORE_FULL_HINT,
        );
    } else if ctx.records.is_offline() && !ctx.records.is_host_removed() {
        let OutageDiagnosis { code, detail, fix } = diagnose_store_outage(ctx, membership, hosts);
        add(code, &detail, &fix);
        // Also add a finding whose code is always `StoreDown`. The diagnosed code can change
        // between health checks, and the outage must still be recognised as one persistent problem.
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
        let fabric_hosts = FabricHosts::read(ctx.records.kv()?)?;
        let fix = match join_with_commas(fabric_hosts.hosts_on_old_release()).as_str() {
            "" => "start the managers' agents, or remove the managers that are lost".into(),
            outdated_hosts => format!("upgrade netpipe and restart its agent on: {outdated_hosts}"),
        };
        let detail = "the fabric's CA is due to be replaced, but is still in use";
        add(FindingCode::ManagersFail, detail, &fix);
    }

    // Without an agent, nothing repairs the hub (the namespace of the fabric's links), so check the
    // hub too.
    if agent::running_pid(&ctx.state_dir).is_none() {
        add(FindingCode::AgentDown, NO_AGENT_MESSAGE, START_AGENT_HINT);
        let hub_plan = netpipe_tenants::plan_component_convergence(ctx, &ConvergeComponentId::Hub)?;
        if let Some(line) = hub_plan.into_descriptions().first() {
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

/// The packet loss at which a tunnel counts as faulty. TCP is hardly usable at this rate, and
/// random loss in one burst of probes is unlikely to reach it.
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

/// Returns a finding with a fix if the host's status shows a failed probe, a failing store member
/// or a missing agent. Packet loss is left to `packet_loss_finding`.
pub fn explain_fault_in_host_status(
    overlay: &LocalOverlayConfig,
    host: &FabricHostStatus,
) -> Option<Finding> {
    let Some(probe) = host.probe.filter(|probe| !probe.all_passed()) else {
        return explain_member_or_agent_fault(host);
    };
    if host.this_host {
        return None;
    }

    let (detail, hint) = if !probe.small {
        explain_dead_tunnel(overlay, host)
    } else if !probe.full {
        explain_lost_full_size_packets(overlay, host, probe)
    } else {
        (
            "pings pass, and TCP does not".into(),
            "a network interface may corrupt the checksums in tunnels; on both hosts: ethtool \
                 -K INTERFACE tx-checksum-ip-generic off"
                .into(),
        )
    };
    let code = FindingCode::HostUnreachable.replaced_if(probe.small, FindingCode::PacketsLost);
    Some(new_finding_for_host(code, &host.name, &detail, &hint))
}

/// Returns a finding if a host whose tunnel has no known fault has a failing store member, or no
/// agent.
fn explain_member_or_agent_fault(host: &FabricHostStatus) -> Option<Finding> {
    let name = &host.name;
    let is_agent_down = host.agent == Some(false);

    let (detail, hint) = if host.member_fails {
        (
            "its copy of the store keeps failing, or lags",
            SEE_AGENT_LOG_HINT.to_owned(),
        )
    } else if host.member_keeps_up == Some(false) && !is_agent_down {
        (
            "its copy of the store does not answer with the latest data",
            format!(
                "a manager that lags is replaced within a minute; if this lasts, open the \
                     store's TCP ports, or {SEE_AGENT_LOG_HINT}"
            ),
        )
    } else if is_agent_down && !host.this_host {
        (
            "its agent is not running or cannot reach the store, so it applies no changes",
            format!(
                "on {name}, `netpipe status` shows which; if the agent is not running, \
                     {START_AGENT_HINT}"
            ),
        )
    } else {
        return None;
    };

    let code = FindingCode::StoreLags.replaced_if(is_agent_down, FindingCode::AgentDown);
    Some(new_finding_for_host(code, name, detail, &hint))
}

/// Returns the detail and the hint for a tunnel that passes no packet.
fn explain_dead_tunnel(overlay: &LocalOverlayConfig, host: &FabricHostStatus) -> (String, String) {
    let name = &host.name;
    let address = host.address;
    if host.agent == Some(false) {
        let detail = "no packet passes, and its agent is silent: it may be off, or cut off from the \
                          network";
        let hint = format!(
            "power it on, try `ping {address}`, and run `netpipe status` there; if it is \
                 permanently lost, on a manager: netpipe host del {name}"
        );
        return (detail.into(), hint);
    }

    let transport_traffic = match overlay.port.zip(host.port) {
        None => "IP protocol 47 (GRE)".into(),
        Some((local_port, remote_port)) if local_port == remote_port => {
            format!("UDP port {local_port}")
        }
        Some((local_port, remote_port)) => format!("UDP ports {local_port} and {remote_port}"),
    };
    let are_both_behind_nat = host.behind_nat && overlay.behind_nat;
    if !are_both_behind_nat {
        let hint = format!(
            "run `netpipe status` on {name}; if `ping {address}` fails, check its power and \
                 its provider's network; if it answers, let {transport_traffic} through between \
                 the two hosts, in both directions"
        );
        return (format!("no packet passes the tunnel to {address}"), hint);
    }

    match &host.relay {
        Some(relay) => (
            format!("no packet passes through `{relay}`, which relays between hosts behind NAT"),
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

/// Returns the detail and the hint for a tunnel that passes small packets, but not full-size ones.
fn explain_lost_full_size_packets(
    overlay: &LocalOverlayConfig,
    host: &FabricHostStatus,
    probe: HostTunnelProbeResult,
) -> (String, String) {
    let name = &host.name;
    let overhead = overlay.transport.total_overhead(host.address.is_ipv6());
    let (largest_text, path_mtu) = match probe.largest {
        Some(size) => (format!(", and {size} pass"), (size + overhead).to_string()),
        None => (String::new(), "BYTES".into()),
    };

    let detail = format!("packets of {} bytes are lost{largest_text}", host.mtu);
    let hint = format!(
        "on this host, or on {name} if all others report it, set the path's MTU: \
             netpipe fabric init --mtu {path_mtu}"
    );
    (detail, hint)
}
