//! Finds out why this host cannot reach the fabric's store, and suggests the least drastic fix. The
//! fixes range from opening a port to restoring a backup.

use std::os::unix::fs::MetadataExt as _;
use std::{net::IpAddr, path::Path, time::Duration};

use super::FabricHostStatus;
use crate::finding::FindingCode;
use netpipe_base::{Error, unix_now_secs};
use netpipe_context::records::membership::{FabricFileName, FabricMembership, format_restore_hint};
use netpipe_context::{Context, SharedStoreConfig};
use netpipe_registry::fabric;
use netpipe_spec::join_with_commas;
use netpipe_sys::reachability::{self, TcpProbeResult};

pub const START_MEMBERS_HINT: &str = "`netpipe kv status` shows which members are down; on their hosts: systemctl restart \
     netpipe-member (or etcd)";

/// The hint to recover the store from one intact manager. It ends with a separator, because a more
/// drastic hint usually follows.
const RECOVER_HINT: &str = "only if most managers are lost, damaged or have new addresses, run `netpipe fabric init \
     --recover` on an intact one; ";

/// The errors of a certificate that appears expired or not yet valid, for `error_text_contains_any`. A closed
/// connection counts too, because the store may close it before this host has read the TLS alert.
const WRONG_CLOCK_ERRORS: &str = "expired|not valid yet|broken pipe|connection closed";

/// The errors with which a member exits if its data is unusable, for `error_text_contains_any`.
const DAMAGED_COPY_ERRORS: &str = "damaged|is missing|not a member's state";

/// A crashing member is restarted constantly, so an error older than this is out of date.
const MAX_MEMBER_ERROR_AGE_SECS: u64 = 15;

pub(super) struct OutageDiagnosis {
    pub(super) code: FindingCode,
    pub(super) detail: String,
    pub(super) fix: String,
}

impl OutageDiagnosis {
    fn because(code: FindingCode, cause: &str, fix: String) -> Self {
        let detail = format!("the store does not respond, because {cause}");
        Self { code, detail, fix }
    }
}

/// Diagnoses why the store is unreachable, trying the most specific causes first.
pub(super) fn diagnose_store_outage(
    ctx: &Context,
    membership: &FabricMembership,
    hosts: &[FabricHostStatus],
) -> OutageDiagnosis {
    let state_dir = &ctx.state_dir;
    // `etcd_config` has the connection settings of an external etcd. It is `None` for the fabric's
    // own store.
    let etcd_config = match ctx.records.shared_store_config() {
        Some(config) if membership.etcd.is_some() => Some(config),
        _ => None,
    };
    if let Some(config) = etcd_config
        && let Some((detail, fix)) = probe_store_and_explain_tls_failure(config, &membership.name)
    {
        let code = FindingCode::CertificateRefused;
        return OutageDiagnosis { code, detail, fix };
    }

    let managers = probe_store_port_of_managers(membership, hosts);
    // `votes` means that this host should be running one of the store's servers, whose own error is
    // then the best evidence.
    if membership.votes
        && let Some(error) = read_local_member_crash_reason(state_dir)
    {
        return diagnose_member_crash(state_dir, &error, &managers);
    }

    // netpipe renews the certificates of its own store, so one that seems expired points to a wrong
    // clock.
    if etcd_config.is_none()
        && let Some(diagnosis) = diagnose_wrong_clock(state_dir, membership, &managers)
    {
        return diagnosis;
    }

    if membership.etcd.is_some() {
        let restore = format_restore_as_last_resort_hint(state_dir);
        let fix = format!("{START_MEMBERS_HINT}; {restore}");
        return OutageDiagnosis::because(
            FindingCode::StoreStopped,
            "its etcd is down or unreachable",
            fix,
        );
    }
    diagnose_unreachable_manager(state_dir, membership, &managers)
}

/// Tries to read from the store. If the read fails because of a TLS certificate, returns the
/// error's text and a fix; otherwise returns `None`. Meant for certificates that netpipe does not
/// renew itself.
pub fn probe_store_and_explain_tls_failure(
    store_config: &SharedStoreConfig,
    host: &str,
) -> Option<(String, String)> {
    let tls = &store_config.access.tls;
    let uses_tls = store_config
        .access
        .endpoints
        .iter()
        .any(|endpoint| endpoint.format_url(tls.is_configured()).starts_with("https:"));
    if !uses_tls {
        return None;
    }

    let error = probe_store_for_error(store_config.clone(), host)?;
    let text = error.to_string();
    // This host has rejected the store's certificate. The error brings its own hints.
    if text.contains("invalid peer certificate") {
        return Some((text, error.hints().join("; ")));
    }

    // Treat a closed connection as a rejected client certificate too: the store may close the
    // connection before this host has read the TLS alert.
    let refusal_messages = ["fatal alert", "broken pipe", "connection closed", "connection reset"];
    let is_refused = refusal_messages.iter().any(|message| text.to_lowercase().contains(message));
    if !is_refused {
        return None;
    }

    let cert_file = tls.cert.as_ref()?.display();
    let fix = format!(
        "the store probably refuses {cert_file}: replace it with a valid certificate from the store's CA"
    );
    Some((text, fix))
}

/// Reads from the store and returns the error, if any. Uses timeouts of one second, because a
/// shorter one could expire first and hide the real error.
fn probe_store_for_error(mut store_config: SharedStoreConfig, host: &str) -> Option<Error> {
    store_config.access.dial_timeout = Duration::from_secs(1);
    store_config.access.request_timeout = Duration::from_secs(1);

    store_config.connect(host, None).and_then(|kv| fabric::read_fabric_record(&*kv)).err()
}

struct ManagerProbe<'a> {
    ip: IpAddr,
    name: &'a str,
    /// Whether a ping passed the tunnel to the manager, or `None` if the tunnel was not probed.
    answers_ping: Option<bool>,
    /// The result of connecting to the store's port, or `None` if the ping already failed.
    tcp: Option<TcpProbeResult>,
}

impl ManagerProbe<'_> {
    fn manager_accepted_tcp_probe(&self) -> bool {
        self.tcp == Some(TcpProbeResult::Accepted)
    }
}

fn probe_store_port_of_managers<'a>(
    membership: &FabricMembership,
    hosts: &'a [FabricHostStatus],
) -> Vec<ManagerProbe<'a>> {
    let port = membership.fabric.store_client_port();
    let mut managers = Vec::new();
    for ip in membership.manager_addresses() {
        let host = hosts
            .iter()
            // This host's own member is listed under a loopback address.
            .find(|host| host.address == ip || (host.this_host && ip.is_loopback()));
        let answers_ping = host.and_then(|host| host.probe).map(|probe| probe.small);
        let tcp = match answers_ping {
            Some(false) => None,
            _ => Some(reachability::probe_tcp_port((ip, port).into())),
        };
        let name = host.map_or("a manager", |host| host.name.as_str());
        managers.push(ManagerProbe { ip, name, answers_ping, tcp });
    }
    managers
}

/// Returns why this host's store member cannot run, or `None` if no failure is known.
fn read_local_member_crash_reason(state_dir: &Path) -> Option<String> {
    // `member.json` holds the member's identity. Without it, the member has lost its data
    // directory.
    if !FabricFileName::Member.path(state_dir).join("member.json").exists() {
        return Some("its data is missing".into());
    }

    let written_at = FabricFileName::MemberError.path(state_dir).metadata().ok()?.mtime();
    let text = FabricFileName::MemberError.read(state_dir).ok()?;
    let is_recent = unix_now_secs().abs_diff(written_at.unsigned_abs()) < MAX_MEMBER_ERROR_AGE_SECS;
    (is_recent && !text.is_empty()).then_some(text)
}

fn diagnose_member_crash(
    state_dir: &Path,
    error: &str,
    managers: &[ManagerProbe<'_>],
) -> OutageDiagnosis {
    let recover_text = recover_hint_if_several_managers(managers);
    let restore_text = format_restore_as_last_resort_hint(state_dir);
    // The error does not point to damaged data, so the user can remove its cause.
    if !error_text_contains_any(error, DAMAGED_COPY_ERRORS) {
        let cause = format!("it keeps exiting: {error}");
        let fix = format!("remove that cause; {recover_text}{restore_text}");
        return OutageDiagnosis::because(FindingCode::StoreStopped, &cause, fix);
    }

    let cause = format!("this host's copy is unusable: {error}");
    // Other managers can replace a damaged copy. With a single manager, only a backup can.
    let fix = if managers.len() == 1 {
        format_restore_hint(state_dir, "use a backup")
    } else {
        format!("start the other managers, which replace it; {recover_text}{restore_text}")
    };
    OutageDiagnosis::because(FindingCode::StoreDamaged, &cause, fix)
}

fn diagnose_wrong_clock(
    state_dir: &Path,
    membership: &FabricMembership,
    managers: &[ManagerProbe<'_>],
) -> Option<OutageDiagnosis> {
    // Query the last reachable manager, which is another host if possible: a host cannot detect its
    // wrong clock by connecting to itself.
    let manager = managers.iter().rfind(|manager| manager.manager_accepted_tcp_probe())?;
    let error = probe_manager_store_for_error(state_dir, membership.clone(), manager.ip)?;
    if !error_text_contains_any(&error, WRONG_CLOCK_ERRORS) {
        return None;
    }

    let names = join_with_commas(managers.iter().map(|manager| manager.name));
    let cause = "a certificate is refused, probably for a wrong clock";
    let fix = format!(
        "compare `date` here and on {names}, and set the wrong clock: timedatectl set-ntp true"
    );
    Some(OutageDiagnosis::because(FindingCode::ClockWrong, cause, fix))
}

fn probe_manager_store_for_error(
    state_dir: &Path,
    mut membership: FabricMembership,
    manager_ip: IpAddr,
) -> Option<String> {
    // Pretend that this host runs no store server, and that the fabric has only this manager. The
    // store's settings then have just that one endpoint.
    membership.votes = false;
    membership.fabric.managers = vec![manager_ip];

    let store_config =
        membership.shared_store_config(state_dir, FabricFileName::Certificate).ok()?;
    Some(probe_store_for_error(store_config, &membership.name)?.to_string())
}

/// Diagnoses an outage from the first manager that accepts no connection:
///
/// - It refuses the connection: its host is up, but its member is not running.
/// - It stays silent, but answers pings through the tunnel: a firewall drops the port.
/// - It answers nothing: it is off, or cut off.
///
/// If all managers accept connections, concludes that the store hangs.
fn diagnose_unreachable_manager(
    state_dir: &Path,
    membership: &FabricMembership,
    managers: &[ManagerProbe<'_>],
) -> OutageDiagnosis {
    let port = membership.fabric.store_client_port();
    let peer_port = membership.fabric.store_raft_peer_port();

    let Some(manager) = managers.iter().find(|manager| !manager.manager_accepted_tcp_probe())
    else {
        let names = join_with_commas(managers.iter().map(|manager| manager.name));
        let leader_text = if managers.len() == 1 { "" } else { " or has no leader" };
        let cause = format!("it hangs{leader_text} on {names}");
        let fix = format!(
            "a hung process is replaced within a minute; if this lasts, run `systemctl \
             restart netpipe-agent` there, and open TCP port {peer_port} between managers"
        );
        return OutageDiagnosis::because(FindingCode::StoreHangs, &cause, fix);
    };

    let name = manager.name;
    let recover = recover_hint_if_several_managers(managers);
    if manager.tcp == Some(TcpProbeResult::Refused) {
        let cause = format!("{name} refuses connections to TCP port {port}");
        let fix = format!(
            "on {name}: systemctl start netpipe-agent; if it runs, `netpipe status` there \
             shows the cause; {recover}"
        );
        // No hint follows `recover` here, so drop the trailing separator.
        let fix = fix.trim_end_matches("; ").to_owned();
        OutageDiagnosis::because(FindingCode::StoreStopped, &cause, fix)
    } else if manager.answers_ping == Some(true) {
        let cause = format!("a firewall drops TCP port {port} to {name}");
        let fix = format!(
            "open TCP ports {} to {peer_port} between the hosts; `netpipe status` on {name} \
             checks its own firewall",
            membership.fabric.control_port
        );
        OutageDiagnosis::because(FindingCode::StoreBlocked, &cause, fix)
    } else {
        let restore = format_restore_as_last_resort_hint(state_dir);
        let cause = format!("{name} is unreachable");
        let fix = format!("power {name} on, or repair its network; {recover}{restore}");
        OutageDiagnosis::because(FindingCode::StoreStopped, &cause, fix)
    }
}

/// Returns whether `error` contains one of `texts`, which are separated by `|`. Only an error's text
/// survives gRPC and the member's exit, so there is no error kind to match on.
fn error_text_contains_any(error: &str, texts: &str) -> bool {
    let error = error.to_lowercase();
    texts.split('|').any(|text| error.contains(text))
}

fn format_restore_as_last_resort_hint(state_dir: &Path) -> String {
    format_restore_hint(state_dir, "only if no intact copy is left")
}

/// Returns `RECOVER_HINT` with its trailing separator, or an empty text with only one manager, for
/// which `fabric init --recover` does not help.
fn recover_hint_if_several_managers(managers: &[ManagerProbe<'_>]) -> &'static str {
    if managers.len() == 1 { "" } else { RECOVER_HINT }
}
