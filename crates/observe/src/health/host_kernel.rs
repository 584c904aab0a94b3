//! The checks of this process's privileges, and of the kernel settings that netpipe depends on.

use std::io::ErrorKind;
use std::path::Path;

use crate::finding::{Finding, FindingCode};
use netpipe_base::command;
use netpipe_spec::NETNS_DIR;
use netpipe_sys::capability::{self, Capability};
use netpipe_sys::firewall::{FilterTableForwardPolicy, ForwardFilterState, IpFamilyFilterState};
use netpipe_sys::mounts::{self, MountInfo};
use netpipe_sys::{netns, sysctl};

fn missing_capability_impact(capability: Capability) -> (FindingCode, &'static str) {
    match capability {
        Capability::NetAdmin => (FindingCode::HostUnusable, "links cannot be created"),
        Capability::SysAdmin => (FindingCode::HostUnusable, "namespaces cannot be entered"),
        Capability::SysPtrace => {
            (FindingCode::HostSetup, "other users' processes cannot be targets")
        }
        Capability::NetRaw => (FindingCode::HostSetup, "addresses cannot be announced"),
    }
}

pub fn check_process_capabilities() -> Vec<Finding> {
    let effective = match capability::read_effective_set() {
        Ok(effective) => effective,
        Err(error) => {
            return vec![FindingCode::HostUnusable.finding_from_error("capabilities", &error)];
        }
    };

    let check = |capability: Capability| {
        let name = capability.name();
        if effective.contains(&capability) {
            return Finding::ok(name, "in effect");
        }
        let (code, impact) = missing_capability_impact(capability);
        code.finding(name, format!("missing: {impact}")).with_fix("run as root")
    };
    Capability::ALL.into_iter().map(check).collect()
}

pub fn check_netns_cookie_support_and_mount() -> Vec<Finding> {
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
    let mount_point = Path::new(NETNS_DIR);
    let not_mounted_yet = || {
        let detail = format!("{NETNS_DIR} is made a shared mount by the first `netpipe netns add`");
        Finding::info(name, detail)
    };
    let mount =
        mounts::list().and_then(|mounts| Ok(mounts::find_mount_at(&mounts, mount_point)?.cloned()));

    match mount {
        Ok(Some(MountInfo { shared: true, .. })) => {
            Finding::ok(name, format!("{NETNS_DIR} is shared"))
        }
        Ok(Some(_)) => FindingCode::HostSetup
            .finding(
                name,
                format!(
                    "{NETNS_DIR} is a private mount: namespaces that are named elsewhere are \
                     not visible here"
                ),
            )
            .with_fix(format!("mount --make-shared {NETNS_DIR}")),
        Ok(None) => not_mounted_yet(),
        Err(error) if error.kind() == ErrorKind::NotFound => not_mounted_yet(),
        Err(error) => FindingCode::HostSetup.finding(name, format!("{NETNS_DIR}: {error}")),
    }
}

/// Reports the policies of the FORWARD chain, and whether they apply to frames between two ports of
/// a bridge.
pub fn forward_policy_info_findings() -> Vec<Finding> {
    let state = match ForwardFilterState::read() {
        Ok(state) => state,
        Err(error) => return vec![FindingCode::HostSetup.finding_from_error("firewall", &error)],
    };

    // A family whose firewall rules could not be read gets a warning in addition to its summary.
    let warnings =
        state.families.iter().filter_map(|family| family.unread.clone()).map(|warning| Finding {
            fix: warning.fix,
            ..FindingCode::HostSetup.finding("firewall", warning.detail)
        });
    state.families.iter().map(forward_policy_info_for_family).chain(warnings).collect()
}

fn forward_policy_info_for_family(state: &IpFamilyFilterState) -> Finding {
    let name = format!("firewall {}", state.family);
    let policies: Vec<_> = state.filters.iter().filter_map(format_forward_policy).collect();
    let policies =
        if policies.is_empty() { "no FORWARD chain".to_owned() } else { policies.join(", ") };

    let bridges = state.bridges.join(", ");
    let bridged = match state.bridge_netfilter {
        false if bridges.is_empty() => {
            return Finding::ok(
                name,
                format!("br_netfilter is off: bridged frames pass; {policies}"),
            );
        }
        false => {
            format!("br_netfilter is on for these bridges only, by their own setting: {bridges}")
        }
        true => "br_netfilter is on: netpipe adds a rule where a bridge needs one".to_owned(),
    };
    Finding::info(name, format!("{bridged}; {policies}"))
}

fn format_forward_policy(filter: &FilterTableForwardPolicy) -> Option<String> {
    let policy = filter.forward_policy?;
    Some(format!("FORWARD policy {policy} ({})", filter.backend))
}

pub fn check_rp_filter_and_forwarding() -> Vec<Finding> {
    let strict = sysctl::get("net/ipv4/conf/all/rp_filter").as_deref() == Some("1");
    let rp_filter = if strict {
        FindingCode::HostSetup
            .finding(
                "rp_filter",
                "strict on all links: a packet is dropped unless the route to its source uses \
                 the incoming link",
            )
            .with_fix("sysctl -w net.ipv4.conf.all.rp_filter=2")
    } else {
        Finding::ok("rp_filter", "not strict on all links")
    };

    let read_sysctl = |key: &str| sysctl::get(key).unwrap_or_else(|| "none".into());
    let forward = Finding::info(
        "ip_forward",
        format!(
            "IPv4 {}, IPv6 {} for all interfaces: needed only to route between networks; \
             `direct-route`, tenants and NAT turn on what they need",
            read_sysctl("net/ipv4/ip_forward"),
            read_sysctl("net/ipv6/conf/all/forwarding")
        ),
    );
    vec![rp_filter, forward]
}

/// Checks the kernel's ARP and neighbour discovery tables. All namespaces share these tables, so
/// containers with many peers can fill them, and then packets are dropped.
pub fn check_neighbour_tables() -> Vec<Finding> {
    let check_table = |(family, file)| {
        let text = std::fs::read_to_string(format!("/proc/net/stat/{file}"));
        neighbour_overflow_finding(family, &text.ok()?)
    };
    let tables = [("ipv4", "arp_cache"), ("ipv6", "ndisc_cache")];
    tables.into_iter().filter_map(check_table).collect()
}

/// Returns a finding if a neighbour table has overflowed. `statistics` is a file of /proc/net/stat:
/// a line of column names, then a line of hexadecimal numbers for each CPU.
fn neighbour_overflow_finding(family: &str, statistics: &str) -> Option<Finding> {
    let mut lines = statistics.lines().map(str::split_whitespace);
    let column = lines.next()?.position(|name| name == "table_fulls")?;
    let counts = lines.filter_map(|mut line| u64::from_str_radix(line.nth(column)?, 16).ok());
    let overflows = Some(counts.sum::<u64>()).filter(|overflows| *overflows > 0)?;

    let detail = format!("the table of {family} has been full {overflows} times since the boot");
    let setting = format!("net.{family}.neigh.default.gc_thresh3=16384");
    let fix = format!("{}, or more", command!("sysctl -w", setting));
    Some(FindingCode::HostSetup.finding("neighbours", detail).with_fix(fix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_table_that_has_overflowed_is_named_with_its_setting() {
        let table = |fulls: [&str; 2]| {
            let [cpu0, cpu1] = fulls;
            format!("entries  allocs table_fulls\n00000400 00000abc {cpu0}\n00000400 1 {cpu1}\n")
        };
        assert_eq!(neighbour_overflow_finding("ipv4", &table(["00000000"; 2])), None);
        let finding = neighbour_overflow_finding("ipv6", &table(["00000010", "00000001"])).unwrap();
        assert!(finding.detail.contains("full 17 times"), "{finding:?}");
        let setting = "net.ipv6.neigh.default.gc_thresh3";
        assert!(finding.fix.unwrap().contains(setting));
    }
}
