//! The legacy backend: ip_tables and ip6_tables, through `iptables-legacy`.
//!
//! The kernel's interface to these tables (`IPT_SO_SET_REPLACE`, linux/netfilter_ipv4/
//! ip_tables.h) replaces a whole table at a time and knows no transaction: a program that
//! speaks it must agree on a lock with every other and rebuild rules and counters it does
//! not understand. `iptables-legacy` does that; so this backend, alone, starts a program.
//! It is given an argument vector, never a shell's command line.

use std::env;
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::accept_rule::{
    AcceptRuleMatch, FirewallBackend, ForwardAcceptRule, IpFamily, IptablesChainName,
    IptablesFilterTable,
};
use super::bridge_name::IptablesSafeBridgeName;
use super::foreign_rules::{
    self, ForeignBlockingRule, ForwardChainEntry, is_own_rule_after_blockers,
};
use super::forward_state::{ChainPolicy, FilterTableForwardPolicy};
use super::nat_subnet_accept::LinkAndSubnetMatch;
use super::route_accept::{MatchDirection, RuleSubnet};
use crate::procfile;
use netpipe_base::{Error, Result, ResultExt};

/// Seconds to wait for others to let go of xtables' lock.
const LOCK_WAIT_SECS: &str = "10";
/// The variable with the path of their lock file (iptables(8)).
const LOCK_FILE_ENV_VAR: &str = "XTABLES_LOCKFILE";
/// Where the programs live when PATH, as in a cron job, does not say so.
const FALLBACK_PROGRAM_DIRS: [&str; 4] = ["/usr/sbin", "/sbin", "/usr/local/sbin", "/usr/bin"];

pub(super) struct ForwardRulesSnapshot {
    pub(super) filter: FilterTableForwardPolicy,
    /// The rules of both chains, in the order in which a packet meets them.
    pub(super) listed: Vec<ForwardChainEntry>,
}

/// Whether the filter table exists in this network namespace. Asked first, because the
/// program would create the table by looking at it.
pub(super) fn has_filter_table(family: IpFamily) -> Result<bool> {
    // Not /proc/net: that is the main thread's namespace.
    let path = match family {
        IpFamily::V4 => "/proc/thread-self/net/ip_tables_names",
        IpFamily::V6 => "/proc/thread-self/net/ip6_tables_names",
    };
    match procfile::read(path) {
        Ok(names) => Ok(names
            .lines()
            .any(|name| name == IptablesFilterTable::Filter.as_str())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(Error::failed(format!("cannot read {path}"))
            .with_cause(error)
            .with_hint("run it as root (CAP_NET_ADMIN)")),
    }
}

pub(super) fn read_forward_policy_and_rules(
    family: IpFamily,
) -> Result<Option<ForwardRulesSnapshot>> {
    Ok(dump_filter_table(family)?.map(|listing| parse_forward_policy_and_rules(family, &listing)))
}

/// The filter table as text; none if it is not in use.
///
/// Reading must not touch xtables' lock: ufw fails when it meets that, and the agent takes its use
/// for a change. `-save` takes none, and `-S` gets a file of its own process to lock.
pub(super) fn dump_filter_table(family: IpFamily) -> Result<Option<String>> {
    if !has_filter_table(family)? {
        return Ok(None);
    }
    let program = require_iptables_binary(family)?;
    let save = PathBuf::from(format!("{}-save", program.display()));
    let listing = if save.exists() {
        run_iptables(&save, None, &[])
    } else {
        run_iptables(&program, Some("/proc/self/comm".into()), &["-S".to_owned()])
    };
    listing.map(Some)
}

const NAT_TABLE_ARG: &str = "--table=nat";

/// IPv4's table `nat` as text; none if it is not in use, or cannot be read.
pub(super) fn dump_ipv4_nat_table() -> Option<String> {
    let names = procfile::read("/proc/thread-self/net/ip_tables_names").ok()?;
    names.lines().find(|name| *name == "nat")?;
    let save = format!("{}-save", find_iptables_binary(IpFamily::V4)?.display());
    run_iptables(save.as_ref(), None, &[NAT_TABLE_ARG.into()]).ok()
}

/// netpipe's own rules. A missing program means none, for netpipe adds with it.
pub(super) fn list_own_accept_rules(family: IpFamily) -> Result<Vec<ForwardAcceptRule>> {
    if !has_filter_table(family)? || find_iptables_binary(family).is_none() {
        return Ok(Vec::new());
    }
    let listed = read_forward_policy_and_rules(family)?.map_or(Vec::new(), |found| found.listed);
    Ok(foreign_rules::select_own_rules(
        listed,
        family,
        FirewallBackend::Legacy,
    ))
}

/// Appends a rule to its chain and removes earlier ones for the same packets, unless one is already
/// in position.
pub(super) fn ensure_accept_rule_appended(rule: &ForwardAcceptRule) -> Result<()> {
    let Some(found) = read_forward_policy_and_rules(rule.family)? else {
        return append_or_delete_rule("-A", rule);
    };
    if is_own_rule_after_blockers(&found.listed, &rule.subject) {
        return Ok(());
    }
    append_or_delete_rule("-A", rule)?;
    // `-D` takes the first of several equal rules, so the new one is left.
    let earlier =
        foreign_rules::select_own_rules(found.listed, rule.family, FirewallBackend::Legacy)
            .into_iter();
    let mut earlier = earlier.filter(|own| own.subject == rule.subject);
    earlier.try_for_each(|own| append_or_delete_rule("-D", &own))
}

pub(super) fn remove_own_accept_rule(rule: &ForwardAcceptRule) -> Result<()> {
    let copies = list_own_accept_rules(rule.family)?
        .into_iter()
        .filter(|have| have == rule)
        .count();
    for _ in 0..copies {
        let Err(error) = append_or_delete_rule("-D", rule) else {
            continue;
        };
        // Somebody else may have removed it since it was listed.
        if list_own_accept_rules(rule.family)?.contains(rule) {
            return Err(error);
        }
        break;
    }
    Ok(())
}

fn append_or_delete_rule(action: &str, rule: &ForwardAcceptRule) -> Result<()> {
    let mut args =
        Vec::from(["-w", LOCK_WAIT_SECS, action, rule.chain.as_str()].map(str::to_owned));
    args.extend(rule.iptables_args(&rule.subject.owner_comment()));
    let lock = host_xtables_lock_path(Path::new("/proc/1/root/run"));
    let lock = lock.filter(|_| env::var_os(LOCK_FILE_ENV_VAR).is_none());
    run_iptables(&require_iptables_binary(rule.family)?, lock, &args).map(drop)
}

/// Reads what `iptables -S` prints: `-P FORWARD DROP`, `-N DOCKER-USER`, `-A …`; or the same from
/// `iptables-save`, which has `:FORWARD DROP [0:0]` and `:DOCKER-USER - [0:0]`.
pub(super) fn parse_forward_policy_and_rules(
    family: IpFamily,
    listing: &str,
) -> ForwardRulesSnapshot {
    let mut filter = FilterTableForwardPolicy {
        backend: FirewallBackend::Legacy,
        forward_policy: None,
        docker_user: false,
    };
    let mut chains = IptablesChainName::ALL.map(|_| Vec::new());
    for line in listing.lines() {
        let chain = line.split_once(" [").filter(|_| line.starts_with(':'));
        match chain.map_or(line, |(chain, _counters)| chain) {
            "-P FORWARD DROP" | ":FORWARD DROP" => filter.forward_policy = Some(ChainPolicy::Drop),
            "-P FORWARD ACCEPT" | ":FORWARD ACCEPT" => {
                filter.forward_policy = Some(ChainPolicy::Accept);
            }
            "-N DOCKER-USER" | ":DOCKER-USER -" => filter.docker_user = true,
            _ => {
                let of = |chain: &IptablesChainName| {
                    line.strip_prefix("-A ")?.strip_prefix(chain.as_str())
                };
                for (chain, rules) in IptablesChainName::ALL.iter().zip(&mut chains) {
                    let rest = of(chain).filter(|rest| rest.starts_with(' '));
                    rules.extend(
                        rest.and_then(|rest| parse_own_or_blocking_rule(family, line, rest)),
                    );
                }
            }
        }
    }
    ForwardRulesSnapshot {
        filter,
        listed: chains.into_iter().flatten().collect(),
    }
}

/// One of netpipe's rules, or what may stop packets; `rest` is the line behind the chain.
fn parse_own_or_blocking_rule(
    family: IpFamily,
    line: &str,
    rest: &str,
) -> Option<ForwardChainEntry> {
    if let Some(ForwardAcceptRule { chain, subject, .. }) = parse_own_rule(family, line) {
        let handle = 0;
        return Some(ForwardChainEntry::Own {
            chain,
            handle,
            subject,
        });
    }
    let jump = rest
        .rsplit_once(" -j ")
        .or_else(|| rest.rsplit_once(" -g "));
    let target = jump?.1.split(' ').next();
    // The interfaces are listed before all that a module compares.
    let words: Vec<_> = rest.split(" -m ").next()?.split(' ').collect();
    let value = |option: &str| {
        let mut threes = words.windows(3);
        let found = threes.find(|three| three[1] == option && three[0] != "!")?;
        Some(found[2].to_owned())
    };
    let obstacle = ForeignBlockingRule {
        input: value("-i"),
        output: value("-o"),
    };
    ForwardChainEntry::from_foreign_target(target, obstacle)
}

fn parse_own_rule(family: IpFamily, line: &str) -> Option<ForwardAcceptRule> {
    let mut words = line.strip_prefix("-A ")?.splitn(6, ' ');
    let chain = IptablesChainName::from_name(words.next()?)?;
    let option = words.next()?;
    let value = words.next()?;
    let subject = match option {
        "-i" => AcceptRuleMatch::Bridge(IptablesSafeBridgeName::new(value).ok()?),
        _ => {
            let known = MatchDirection::BOTH.into_iter();
            let direction = known
                .into_iter()
                .find(|known| known.iptables_address_flag() == option)?;
            let subnet = RuleSubnet::new(value.parse().ok()?).ok()?;
            if words.next()? == direction.iptables_interface_flag() {
                let link = words.next()?;
                let prefix = link.strip_suffix('+').map(|start| format!("{start}*"));
                let link = prefix.as_deref().unwrap_or(link);
                AcceptRuleMatch::Nat(
                    LinkAndSubnetMatch::try_new(link, subnet.get(), direction).ok()?,
                )
            } else {
                AcceptRuleMatch::Route(subnet, direction)
            }
        }
    };
    let rule = ForwardAcceptRule::new(family, FirewallBackend::Legacy, chain, subject);
    (format_rule_line(&rule) == line).then_some(rule)
}

/// The rule's line in a listing. The mark is quoted, for it holds a colon, and its quotes
/// are escaped (`xtables_save_string`, libxtables/xtables.c).
fn format_rule_line(rule: &ForwardAcceptRule) -> String {
    let mut mark = String::from("\"");
    for c in rule.subject.owner_comment().chars() {
        if matches!(c, '"' | '\\' | '\'') {
            mark.push('\\');
        }
        mark.push(c);
    }
    mark.push('"');
    let chain = rule.chain.as_str();
    format!("-A {chain} {}", rule.iptables_args(&mark).join(" "))
}

fn require_iptables_binary(family: IpFamily) -> Result<PathBuf> {
    find_iptables_binary(family).ok_or_else(|| {
        let name = family.iptables_program();
        Error::failed(format!(
            "{family} has rules in a legacy filter table, but there is no {name}-legacy program"
        ))
        .with_hint(format!(
            "install {name}-legacy, or leave the firewall alone with --no-firewall"
        ))
    })
}

fn run_iptables(program: &Path, lock: Option<PathBuf>, args: &[String]) -> Result<String> {
    let shown = format!("{} {}", program.display(), args.join(" "));
    let mut command = Command::new(program);
    if let Some(lock) = lock {
        command.env(LOCK_FILE_ENV_VAR, lock);
    }
    let output = command
        .args(args)
        .args(
            ["-t", IptablesFilterTable::Filter.as_str()]
                .iter()
                .filter(|_| args != [NAT_TABLE_ARG]),
        )
        .env("LC_ALL", "C")
        // A Ctrl-C is netpipe's to hear: it would end the program in the midst of an undo too.
        .process_group(0)
        .stdin(Stdio::null())
        .output()
        .or_fail_with(|| format!("cannot run `{shown}`"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let words = String::from_utf8_lossy(&output.stderr);
    let words = words.trim().replace('\n', "; ");
    Err(Error::failed(format!(
        "`{shown}` failed ({}): {words}",
        output.status
    )))
}

/// xtables' lock where the host's other programs have it, if `run` is the host's and not this
/// process's own: it is in a container then, such as Compose's sidecar.
fn host_xtables_lock_path(run: &Path) -> Option<PathBuf> {
    let place = |path: &Path| {
        let found = path.metadata().ok()?;
        Some((found.dev(), found.ino()))
    };
    let host = place(run)?;
    (place(Path::new("/run")) != Some(host)).then(|| run.join("xtables.lock"))
}

/// The program that edits legacy tables: `iptables-legacy`, or an `iptables` that is not
/// of the nft flavour, as distributions without the choice install it.
fn find_iptables_binary(family: IpFamily) -> Option<PathBuf> {
    let name = family.iptables_program();
    find_in_path(&format!("{name}-legacy"))
        .or_else(|| find_in_path(name).filter(|program| !is_iptables_nft(program)))
}

fn find_in_path(name: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let listed = env::split_paths(&path).filter(|dir| dir.is_absolute());
    let mut dirs = listed.chain(FALLBACK_PROGRAM_DIRS.map(PathBuf::from));
    dirs.find_map(|dir| Some(dir.join(name)).filter(|program| program.is_file()))
}

/// `iptables -V` says `iptables v1.8.9 (nf_tables)` or `(legacy)`; before 1.8, neither.
fn is_iptables_nft(program: &Path) -> bool {
    Command::new(program)
        .arg("-V")
        .stdin(Stdio::null())
        .output()
        .map_or(true, |output| {
            String::from_utf8_lossy(&output.stdout).contains("nf_tables")
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_that_may_stop_packets_is_known_by_its_interfaces() {
        let other = |rule: &str| {
            let listed = parse_forward_policy_and_rules(IpFamily::V4, rule)
                .listed
                .pop()?;
            match listed {
                ForwardChainEntry::Other(other) => Some((other.input, other.output)),
                other => panic!("{other:?}"),
            }
        };
        let interface = |name: &str| Some(name.to_owned());
        for (rule, found) in [
            ("-A FORWARD -j DROP", Some((None, None))),
            (
                "-A FORWARD -s 10.0.0.5/32 -i br0 ! -o br0 -m comment --comment \"-o x -j RETURN\" -j REJECT",
                Some((interface("br0"), None)),
            ),
            (
                "-A DOCKER-USER -o eth+ -g mine",
                Some((None, interface("eth+"))),
            ),
            ("-A FORWARD -i br0 -j ACCEPT", None),
            ("-A FORWARD -j DOCKER-FORWARD", None),
            ("-A FORWARD -i br0", None),
            ("-A INPUT -j DROP", None),
        ] {
            assert_eq!(other(rule), found, "{rule}");
        }
    }

    #[test]
    fn the_lock_is_the_hosts() {
        assert_eq!(host_xtables_lock_path(Path::new("/run")), None);
        assert_eq!(host_xtables_lock_path(Path::new("/no/such/run")), None);
        let host = tempfile::tempdir().unwrap();
        let lock = host.path().join("xtables.lock");
        assert_eq!(host_xtables_lock_path(host.path()), Some(lock));
    }

    #[test]
    fn reads_a_listing() {
        let snapshot = parse_forward_policy_and_rules(
            IpFamily::V4,
            "-P INPUT ACCEPT\n-P FORWARD DROP\n-N DOCKER-USER\n\
             -A FORWARD -j DOCKER-USER\n\
             -A DOCKER-USER -i br0 -o br0 -m comment --comment \"netpipe:br0\" -j ACCEPT\n\
             -A DOCKER-USER -i br0 -o br0 -j ACCEPT\n\
             -A DOCKER-USER -i br0 -o br1 -m comment --comment \"netpipe:br0\" -j ACCEPT\n\
             -A DOCKER-USER -i br0 -o br0 -m comment --comment \"netpipe:br1\" -j ACCEPT\n\
             -A DOCKER-USER -i br0 -o br0 -p tcp -m comment --comment \"netpipe:br0\" -j ACCEPT\n\
             -A FORWARD -i a\"b -o a\"b -m comment --comment \"netpipe:a\\\"b\" -j ACCEPT\n\
             -A DOCKER-USER -s 10.2.0.0/24 -m comment --comment \"netpipe:route:10.2.0.0/24\" -j ACCEPT\n\
             -A DOCKER-USER -s 10.2.0.0/24 -m comment --comment \"netpipe:route:10.3.0.0/24\" -j ACCEPT\n\
             -A DOCKER-USER -d 10.2.0.0/24 -j ACCEPT\n\
             -A DOCKER-USER -j RETURN\n",
        );
        assert_eq!(snapshot.filter.forward_policy, Some(ChainPolicy::Drop));
        assert!(snapshot.filter.docker_user);
        let owned =
            foreign_rules::select_own_rules(snapshot.listed, IpFamily::V4, FirewallBackend::Legacy);
        let found: Vec<_> = owned
            .iter()
            .map(|rule| (rule.chain, rule.subject.owner_comment()))
            .collect();
        let ours = |chain, mark: &str| (chain, mark.to_owned());
        assert_eq!(
            found,
            [
                ours(IptablesChainName::DockerUser, "netpipe:br0"),
                ours(IptablesChainName::DockerUser, "netpipe:route:10.2.0.0/24"),
                ours(IptablesChainName::Forward, "netpipe:a\"b"),
            ]
        );
    }
}
