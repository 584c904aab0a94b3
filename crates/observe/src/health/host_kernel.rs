//! Checks the privileges of this process, and the host's settings for namespaces and packets.

use std::io::ErrorKind;
use std::path::Path;

use crate::finding::{Finding, FindingCode};
use netpipe_spec::NETNS_DIR;
use netpipe_sys::capability::{self, Capability};
use netpipe_sys::firewall::{FilterTableForwardPolicy, ForwardFilterState, IpFamilyFilterState};
use netpipe_sys::mounts::{self, MountInfo};
use netpipe_sys::{netns, sysctl};

fn missing_capability_impact(capability: Capability) -> (FindingCode, &'static str) {
    match capability {
        Capability::NetAdmin => (FindingCode::HostUnusable, "no link can be made"),
        Capability::SysAdmin => (FindingCode::HostUnusable, "no namespace can be entered"),
        Capability::SysPtrace => (
            FindingCode::HostSetup,
            "other users' processes cannot be targets",
        ),
        Capability::NetRaw => (FindingCode::HostSetup, "addresses cannot be announced"),
    }
}

pub fn check_process_capabilities() -> Vec<Finding> {
    let held = match capability::read_effective_set() {
        Ok(held) => held,
        Err(error) => {
            return vec![FindingCode::HostUnusable.finding_from_error("capabilities", &error)];
        }
    };
    let check = |capability: Capability| {
        let name = capability.name();
        if held.contains(&capability) {
            return Finding::ok(name, "in effect");
        }
        let (code, lack) = missing_capability_impact(capability);
        code.finding(name, format!("missing: {lack}"))
            .with_fix("run as root")
    };
    Capability::ALL.into_iter().map(check).collect()
}

/// Checks that namespaces have cookies, and that named ones are visible in other mount namespaces.
pub fn check_netns_cookie_and_mount() -> Vec<Finding> {
    let cookie = match netns::current_netns_cookie() {
        0 => FindingCode::HostUnusable
            .finding(
                "namespace identity",
                "kernel has no SO_NETNS_COOKIE: `setup`, `attach` and `agent` refuse to run",
            )
            .with_fix("use Linux 5.14 or later"),
        _ => Finding::ok("namespace identity", "SO_NETNS_COOKIE works"),
    };
    vec![cookie, check_netns_dir_mount()]
}

fn check_netns_dir_mount() -> Finding {
    let name = "named namespaces";
    let point = Path::new(NETNS_DIR);
    let to_come = || {
        let detail = format!("{NETNS_DIR} is made a shared mount by the first `netpipe netns add`");
        Finding::info(name, detail)
    };
    let found = mounts::list().and_then(|all| Ok(mounts::find_mount_at(&all, point)?.cloned()));
    match found {
        Ok(Some(MountInfo { shared: true, .. })) => {
            Finding::ok(name, format!("{NETNS_DIR} is shared"))
        }
        Ok(Some(_)) => FindingCode::HostSetup
            .finding(
                name,
                format!("{NETNS_DIR} is private: names made elsewhere are not seen here"),
            )
            .with_fix(format!("mount --make-shared {NETNS_DIR}")),
        Ok(None) => to_come(),
        Err(error) if error.kind() == ErrorKind::NotFound => to_come(),
        Err(error) => FindingCode::HostSetup.finding(name, format!("{NETNS_DIR}: {error}")),
    }
}

/// The policies of FORWARD, and whether frames between two ports of a bridge meet them.
pub fn forward_policy_info_findings() -> Vec<Finding> {
    let state = match ForwardFilterState::read() {
        Ok(state) => state,
        Err(error) => return vec![FindingCode::HostSetup.finding_from_error("firewall", &error)],
    };
    let warnings = state.families.iter().filter_map(|one| one.unread.clone());
    let warnings = warnings.map(|warning| Finding {
        fix: warning.fix,
        ..FindingCode::HostSetup.finding("firewall", warning.detail)
    });
    state
        .families
        .iter()
        .map(forward_policy_info_for_family)
        .chain(warnings)
        .collect()
}

fn forward_policy_info_for_family(state: &IpFamilyFilterState) -> Finding {
    let name = format!("firewall {}", state.family);
    let policies: Vec<_> = state
        .filters
        .iter()
        .filter_map(format_forward_policy)
        .collect();
    let policies = if policies.is_empty() {
        "no FORWARD chain".to_owned()
    } else {
        policies.join(", ")
    };
    let own = state.bridges.join(", ");
    let bridged = match state.bridge_netfilter {
        false if own.is_empty() => {
            return Finding::ok(
                name,
                format!("br_netfilter is off: bridged frames pass; {policies}"),
            );
        }
        false => format!("br_netfilter is on for these bridges only, by their own setting: {own}"),
        true => "br_netfilter is on: netpipe adds a rule where a bridge needs one".to_owned(),
    };
    Finding::info(name, format!("{bridged}; {policies}"))
}

fn format_forward_policy(filter: &FilterTableForwardPolicy) -> Option<String> {
    let policy = filter.forward_policy?;
    Some(format!("FORWARD policy {policy} ({})", filter.backend))
}

/// Checks the sysctls that affect traffic.
pub fn check_rp_filter_and_forwarding() -> Vec<Finding> {
    let strict = sysctl::get("net/ipv4/conf/all/rp_filter").as_deref() == Some("1");
    let rp_filter = if strict {
        FindingCode::HostSetup
            .finding(
                "rp_filter",
                "strict on all links: packets that come in by another link than they would leave \
             by are dropped",
            )
            .with_fix("sysctl -w net.ipv4.conf.all.rp_filter=2")
    } else {
        Finding::ok("rp_filter", "not strict on all links")
    };
    let value = |key: &str| sysctl::get(key).unwrap_or_else(|| "none".into());
    let forward = Finding::info(
        "ip_forward",
        format!(
            "IPv4 {}, IPv6 {} for all interfaces: needed only to route between networks; `direct-route`, tenants and NAT turn on what they need",
            value("net/ipv4/ip_forward"),
            value("net/ipv6/conf/all/forwarding")
        ),
    );
    vec![rp_filter, forward]
}

/// Checks the kernel's tables of ARP and neighbour discovery. All namespaces share each, so containers
/// that talk to many others fill them, and then packets are dropped.
pub fn check_neighbour_tables() -> Vec<Finding> {
    let of = |(family, file)| {
        let text = std::fs::read_to_string(format!("/proc/net/stat/{file}"));
        neighbour_overflow_finding(family, &text.ok()?)
    };
    let tables = [("ipv4", "arp_cache"), ("ipv6", "ndisc_cache")];
    tables.into_iter().filter_map(of).collect()
}

/// The statistics have a line of names, and one of hexadecimal numbers for each processor.
fn neighbour_overflow_finding(family: &str, statistics: &str) -> Option<Finding> {
    let mut lines = statistics.lines().map(str::split_whitespace);
    let column = lines.next()?.position(|name| name == "table_fulls")?;
    let counts = lines.filter_map(|mut line| u64::from_str_radix(line.nth(column)?, 16).ok());
    let full = Some(counts.sum::<u64>()).filter(|full| *full > 0)?;
    let detail = format!("the table of {family} has been full {full} times since the boot");
    let fix = format!("sysctl -w net.{family}.neigh.default.gc_thresh3=16384, or more");
    Some(
        FindingCode::HostSetup
            .finding("neighbours", detail)
            .with_fix(fix),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_table_that_has_overflowed_is_named_with_its_setting() {
        let table = |fulls: [&str; 2]| {
            let [one, other] = fulls;
            format!("entries  allocs table_fulls\n00000400 00000abc {one}\n00000400 1 {other}\n")
        };
        assert_eq!(
            neighbour_overflow_finding("ipv4", &table(["00000000"; 2])),
            None
        );
        let found = neighbour_overflow_finding("ipv6", &table(["00000010", "00000001"])).unwrap();
        assert!(found.detail.contains("full 17 times"), "{found:?}");
        let setting = "net.ipv6.neigh.default.gc_thresh3";
        assert!(found.fix.unwrap().contains(setting));
    }
}
