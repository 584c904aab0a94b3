//! The legacy firewall backend: manages ip_tables and ip6_tables by running `iptables-legacy`.
//!
//! The kernel's interface (`IPT_SO_SET_REPLACE` in linux/netfilter_ipv4/ip_tables.h) replaces a
//! whole table at a time. Its user must share a lock with all others, and rebuild rules and
//! counters that it does not understand. `iptables-legacy` already does that, so this backend runs
//! it, without a shell. netpipe finds its own rules in the text listing by their exact wording.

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
use super::nat_subnet_accept::SubnetTrafficMatch;
use super::route_accept::{MatchDirection, RuleSubnet};
use crate::procfile;
use netpipe_base::{Error, Result, ResultExt, command, path_word};

/// How many seconds iptables waits for another program to release the xtables lock.
const LOCK_WAIT_SECS: &str = "10";
const LOCK_FILE_ENV_VAR: &str = "XTABLES_LOCKFILE";
/// Directories to search for iptables when PATH lacks them, as it does in a cron job.
const FALLBACK_PROGRAM_DIRS: [&str; 4] = ["/usr/sbin", "/sbin", "/usr/local/sbin", "/usr/bin"];

pub(super) struct ForwardRulesSnapshot {
    pub(super) filter: FilterTableForwardPolicy,
    /// The rules of DOCKER-USER and FORWARD, in the order in which a packet traverses them.
    pub(super) entries: Vec<ForwardChainEntry>,
}

/// Returns whether the legacy `filter` table exists in this network namespace. Check this before
/// running iptables, which would create the table just by listing it.
pub(super) fn has_filter_table(family: IpFamily) -> Result<bool> {
    // Use /proc/thread-self, because /proc/net shows the main thread's namespace.
    let path = match family {
        IpFamily::V4 => "/proc/thread-self/net/ip_tables_names",
        IpFamily::V6 => "/proc/thread-self/net/ip6_tables_names",
    };
    match procfile::read(path) {
        Ok(names) => Ok(names.lines().any(|name| name == IptablesFilterTable::Filter.as_str())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(Error::failed(format!("cannot read {path}"))
            .with_cause(error)
            .with_hint("run it as root (CAP_NET_ADMIN)")),
    }
}

/// Reads the legacy FORWARD policy and the rules that forwarded packets pass. Returns `None` if the
/// legacy `filter` table is not in use.
pub(super) fn read_forward_policy_and_rules(
    family: IpFamily,
) -> Result<Option<ForwardRulesSnapshot>> {
    Ok(dump_filter_table(family)?.map(|listing| parse_forward_policy_and_rules(family, &listing)))
}

/// Returns the text listing of the legacy `filter` table, or `None` if the table is not in use.
///
/// Reading must not take the xtables lock: ufw fails if it finds the lock taken, and the agent
/// treats any use of the lock as a change. `iptables-save` takes no lock. If that program is
/// missing, `iptables -S` is given /proc/self/comm as a private lock file.
pub(super) fn dump_filter_table(family: IpFamily) -> Result<Option<String>> {
    if !has_filter_table(family)? {
        return Ok(None);
    }

    let program = require_iptables_binary(family)?;
    let save = PathBuf::from(format!("{}-save", program.display()));
    let listing = if save.exists() {
        run_iptables(&save, &[], TableChoice::Filter, LockFile::Default)
    } else {
        let private_lock = LockFile::At("/proc/self/comm".into());
        run_iptables(&program, &["-S".to_owned()], TableChoice::Filter, private_lock)
    };
    listing.map(Some)
}

const NAT_TABLE_ARG: &str = "--table=nat";

/// Returns the text listing of the legacy IPv4 `nat` table, or `None` if the table is not in use or
/// cannot be read.
pub(super) fn dump_ipv4_nat_table() -> Option<String> {
    let names = procfile::read("/proc/thread-self/net/ip_tables_names").ok()?;
    if !names.lines().any(|name| name == "nat") {
        return None;
    }

    let save = format!("{}-save", find_iptables_binary(IpFamily::V4)?.display());
    let args = [NAT_TABLE_ARG.into()];
    run_iptables(save.as_ref(), &args, TableChoice::NamedInArgs, LockFile::Default).ok()
}

/// Lists netpipe's own legacy rules. Without `iptables-legacy` the list is empty, because netpipe
/// needs that program to add rules.
pub(super) fn list_own_accept_rules(family: IpFamily) -> Result<Vec<ForwardAcceptRule>> {
    if !has_filter_table(family)? || find_iptables_binary(family).is_none() {
        return Ok(Vec::new());
    }

    let entries =
        read_forward_policy_and_rules(family)?.map_or(Vec::new(), |snapshot| snapshot.entries);
    Ok(foreign_rules::select_own_rules(entries, family, FirewallBackend::Legacy))
}

/// Appends the rule to its chain and deletes netpipe's earlier rules for the same traffic. Does
/// nothing if one of those already comes after every other program's rule that may block the
/// traffic.
pub(super) fn ensure_accept_rule_appended(rule: &ForwardAcceptRule) -> Result<()> {
    // Without a `filter` table there are no rules to compare with, and appending creates the table.
    let Some(snapshot) = read_forward_policy_and_rules(rule.family)? else {
        return append_rule(rule);
    };
    if is_own_rule_after_blockers(&snapshot.entries, &rule.subject) {
        return Ok(());
    }

    append_rule(rule)?;
    // The new rule is in place, so the traffic stays accepted while netpipe's earlier rules for it
    // are deleted. `iptables -D` deletes the first of several equal rules, so the rule that was
    // just appended remains.
    let earlier_rules =
        foreign_rules::select_own_rules(snapshot.entries, rule.family, FirewallBackend::Legacy);
    for earlier in earlier_rules {
        if earlier.subject == rule.subject {
            delete_rule(&earlier)?;
        }
    }
    Ok(())
}

/// Deletes every copy of the rule.
pub(super) fn remove_own_accept_rule(rule: &ForwardAcceptRule) -> Result<()> {
    // One `iptables -D` deletes one copy, so count them first.
    let copies = list_own_accept_rules(rule.family)?
        .into_iter()
        .filter(|installed| installed == rule)
        .count();

    for _ in 0..copies {
        if let Err(error) = delete_rule(rule) {
            // Ignore the error if another process has deleted the rule since it was listed.
            let is_still_installed = list_own_accept_rules(rule.family)?.contains(rule);
            return if is_still_installed { Err(error) } else { Ok(()) };
        }
    }
    Ok(())
}

fn append_rule(rule: &ForwardAcceptRule) -> Result<()> {
    run_rule_command("-A", rule)
}

fn delete_rule(rule: &ForwardAcceptRule) -> Result<()> {
    run_rule_command("-D", rule)
}

fn run_rule_command(action: &str, rule: &ForwardAcceptRule) -> Result<()> {
    let mut args =
        Vec::from(["-w", LOCK_WAIT_SECS, action, rule.chain.as_str()].map(str::to_owned));
    args.extend(rule.iptables_args(&rule.subject.owner_comment()));

    // When netpipe runs in a container, iptables would lock the container's own
    // `/run/xtables.lock`, and so would not exclude the host's iptables. It is pointed at the
    // host's lock file, unless the environment already names one.
    let lock = if env::var_os(LOCK_FILE_ENV_VAR).is_none()
        && let Some(host_lock) = host_xtables_lock_path(Path::new("/proc/1/root/run"))
    {
        LockFile::At(host_lock)
    } else {
        LockFile::Default
    };
    let program = require_iptables_binary(rule.family)?;
    run_iptables(&program, &args, TableChoice::Filter, lock).map(drop)
}

/// Parses the output of `iptables -S` (`-P FORWARD DROP`, `-N DOCKER-USER`, `-A …`), or of
/// `iptables-save` (`:FORWARD DROP [0:0]`, `:DOCKER-USER - [0:0]`, `-A …`).
pub(super) fn parse_forward_policy_and_rules(
    family: IpFamily,
    listing: &str,
) -> ForwardRulesSnapshot {
    let mut filter = FilterTableForwardPolicy {
        backend: FirewallBackend::Legacy,
        forward_policy: None,
        docker_user: false,
    };

    for line in listing.lines() {
        match strip_chain_counters(line) {
            "-P FORWARD DROP" | ":FORWARD DROP" => filter.forward_policy = Some(ChainPolicy::Drop),
            "-P FORWARD ACCEPT" | ":FORWARD ACCEPT" => {
                filter.forward_policy = Some(ChainPolicy::Accept);
            }
            "-N DOCKER-USER" | ":DOCKER-USER -" => filter.docker_user = true,
            _ => {}
        }
    }

    // Then collect the rules chain by chain, so that their order does not depend on that of the
    // listing.
    let mut entries = Vec::new();
    for chain in IptablesChainName::ALL {
        entries.extend(listing.lines().filter_map(|line| parse_chain_entry(family, chain, line)));
    }

    ForwardRulesSnapshot { filter, entries }
}

/// Removes the counters from a chain declaration such as `:FORWARD DROP [0:0]`.
fn strip_chain_counters(line: &str) -> &str {
    match line.split_once(" [") {
        Some((declaration, _counters)) if line.starts_with(':') => declaration,
        _ => line,
    }
}

/// Returns the part of `line` after `-A CHAIN`, or `None` if it is not a rule of `chain`.
fn strip_dash_a_chain_prefix(line: &str, chain: IptablesChainName) -> Option<&str> {
    let rest = line.strip_prefix("-A ")?.strip_prefix(chain.as_str())?;
    // The space rules out a chain whose name merely starts the same, such as `FORWARD2`.
    rest.starts_with(' ').then_some(rest)
}

/// Parses one line of an iptables listing. Returns `None` unless it is a rule of `chain` that is
/// netpipe's, may block packets, or jumps to DOCKER-USER.
fn parse_chain_entry(
    family: IpFamily,
    chain: IptablesChainName,
    line: &str,
) -> Option<ForwardChainEntry> {
    let options = strip_dash_a_chain_prefix(line, chain)?;
    match parse_own_rule(family, line) {
        // Legacy rules have no handles.
        Some(rule) => {
            Some(ForwardChainEntry::Own { chain: rule.chain, handle: 0, subject: rule.subject })
        }
        None => parse_foreign_rule(options),
    }
}

/// Classifies another program's rule by its `options`, the text after the chain name. Returns
/// `None` if the rule has no target, or cannot block netpipe's traffic.
fn parse_foreign_rule(options: &str) -> Option<ForwardChainEntry> {
    // The target follows the last `-j` (jump) or `-g` (goto). Searching from the end skips such
    // text inside a comment.
    let (_, after_jump) = options.rsplit_once(" -j ").or_else(|| options.rsplit_once(" -g "))?;
    let target = after_jump.split(' ').next();

    // iptables lists the interfaces before any `-m` module match.
    let words: Vec<_> = options.split(" -m ").next()?.split(' ').collect();
    let blocking_rule = ForeignBlockingRule {
        input: find_option_value_unless_negated(&words, "-i"),
        output: find_option_value_unless_negated(&words, "-o"),
    };
    ForwardChainEntry::classify_foreign_rule_by_target(target, blocking_rule)
}

/// Returns the word after `option`, unless the option is negated by a preceding `!`.
fn find_option_value_unless_negated(words: &[&str], option: &str) -> Option<String> {
    let mut is_negated = false;
    for (position, word) in words.iter().enumerate() {
        if *word == option && !is_negated {
            return words.get(position + 1).map(|value| (*value).to_owned());
        }
        is_negated = *word == "!";
    }
    None
}

/// Parses an iptables listing line as one of netpipe's accept rules. Builds a candidate rule from
/// the line's first options, and returns it only if formatting it gives exactly `line` again.
fn parse_own_rule(family: IpFamily, line: &str) -> Option<ForwardAcceptRule> {
    let mut words = line.strip_prefix("-A ")?.split(' ');
    let chain = IptablesChainName::from_name(words.next()?)?;
    let option = words.next()?;
    let value = words.next()?;

    // A bridge's rule starts with `-i`. The rules of routes and NAT subnets start with `-s` or
    // `-d`.
    let subject = match option {
        "-i" => AcceptRuleMatch::Bridge(IptablesSafeBridgeName::new(value).ok()?),
        _ => parse_subnet_accept_match(option, value, words)?,
    };
    let rule = ForwardAcceptRule::new(family, FirewallBackend::Legacy, chain, subject);
    (format_rule_line(&rule) == line).then_some(rule)
}

/// Parses `-s SUBNET` or `-d SUBNET`. The rule is a NAT subnet's if `later_words` start with `-i`
/// (after `-s`) or `-o` (after `-d`), and otherwise a direct route's.
fn parse_subnet_accept_match<'a>(
    address_flag: &str,
    subnet: &str,
    mut later_words: impl Iterator<Item = &'a str>,
) -> Option<AcceptRuleMatch> {
    let direction = MatchDirection::BOTH
        .into_iter()
        .find(|direction| direction.iptables_address_flag() == address_flag)?;
    let subnet = RuleSubnet::new(subnet.parse().ok()?).ok()?;
    if later_words.next()? != direction.iptables_interface_flag() {
        return Some(AcceptRuleMatch::Route(subnet, direction));
    }

    // netpipe writes the wildcard as `*`, and iptables as `+`.
    let interface = later_words.next()?;
    let link = match interface.strip_suffix('+') {
        Some(prefix) => format!("{prefix}*"),
        None => interface.to_owned(),
    };
    let nat_match = SubnetTrafficMatch::try_new(&link, subnet.get(), direction).ok()?;
    Some(AcceptRuleMatch::Nat(nat_match))
}

/// Formats the rule as iptables lists it. The rule's comment is quoted because it contains a colon,
/// and quotes inside it are escaped (`xtables_save_string` in libxtables/xtables.c).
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
        .with_hint(format!("install {name}-legacy, or leave the firewall alone with --no-firewall"))
    })
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum TableChoice {
    Filter,
    NamedInArgs,
}

enum LockFile {
    /// The program's own default, or the one that this process's environment names.
    Default,
    At(PathBuf),
}

fn run_iptables(
    program: &Path,
    args: &[String],
    table: TableChoice,
    lock: LockFile,
) -> Result<String> {
    let command_line = command!(path_word(program), ..args).to_string();
    let mut command = Command::new(program);
    if let LockFile::At(lock) = lock {
        command.env(LOCK_FILE_ENV_VAR, lock);
    }

    command.args(args);
    if table == TableChoice::Filter {
        command.args(["-t", IptablesFilterTable::Filter.as_str()]);
    }

    let output = command
        .env("LC_ALL", "C")
        // Use a separate process group, so that Ctrl-C reaches only netpipe. Otherwise it could
        // kill iptables in the middle of a rollback.
        .process_group(0)
        .stdin(Stdio::null())
        .output()
        .or_fail_with(|| format!("cannot run `{command_line}`"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }

    let stderr = String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; ");
    Err(Error::failed(format!("`{command_line}` failed ({}): {stderr}", output.status)))
}

/// Returns the path of the host's xtables lock, or `None` if this process shares the host's /run.
/// `run` is a path to the host's /run. The two differ when netpipe runs in a container, such as its
/// Compose sidecar.
fn host_xtables_lock_path(run: &Path) -> Option<PathBuf> {
    let file_id = |path: &Path| {
        let metadata = path.metadata().ok()?;
        Some((metadata.dev(), metadata.ino()))
    };
    let host_run_id = file_id(run)?;
    (file_id(Path::new("/run")) != Some(host_run_id)).then(|| run.join("xtables.lock"))
}

/// Finds the program that edits legacy tables: `iptables-legacy`, or else an `iptables` that is not
/// the nft variant, as some distributions install it.
fn find_iptables_binary(family: IpFamily) -> Option<PathBuf> {
    let name = family.iptables_program();
    find_in_path(&format!("{name}-legacy"))
        .or_else(|| find_in_path(name).filter(|program| !is_iptables_nft(program)))
}

/// Finds a program in `PATH`, or else in `FALLBACK_PROGRAM_DIRS`. Relative directories in `PATH`
/// are ignored.
fn find_in_path(name: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path)
        .filter(|dir| dir.is_absolute())
        .chain(FALLBACK_PROGRAM_DIRS.map(PathBuf::from))
        .map(|dir| dir.join(name))
        .find(|program| program.is_file())
}

/// Returns whether `program` is the nft variant of iptables, or cannot be run. `iptables -V` prints
/// `iptables v1.8.9 (nf_tables)` or `(legacy)`, and neither before 1.8.
fn is_iptables_nft(program: &Path) -> bool {
    Command::new(program)
        .arg("-V")
        .stdin(Stdio::null())
        .output()
        .map_or(true, |output| String::from_utf8_lossy(&output.stdout).contains("nf_tables"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_that_may_stop_packets_is_known_by_its_interfaces() {
        let parse_interfaces = |rule: &str| {
            let entry = parse_forward_policy_and_rules(IpFamily::V4, rule).entries.pop()?;
            match entry {
                ForwardChainEntry::Foreign(foreign_rule) => {
                    Some((foreign_rule.input, foreign_rule.output))
                }
                other => panic!("{other:?}"),
            }
        };
        let interface = |name: &str| Some(name.to_owned());

        for (rule, expected) in [
            ("-A FORWARD -j DROP", Some((None, None))),
            (
                "-A FORWARD -s 10.0.0.5/32 -i br0 ! -o br0 -m comment --comment \"-o x -j RETURN\" -j REJECT",
                Some((interface("br0"), None)),
            ),
            ("-A DOCKER-USER -o eth+ -g mine", Some((None, interface("eth+")))),
            ("-A FORWARD -i br0 -j ACCEPT", None),
            ("-A FORWARD -j DOCKER-FORWARD", None),
            ("-A FORWARD -i br0", None),
            ("-A INPUT -j DROP", None),
        ] {
            assert_eq!(parse_interfaces(rule), expected, "{rule}");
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
        // Three of these rules are netpipe's. The others are decoys: their mark is missing or names
        // another subject, or their conditions differ.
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

        let own_rules = foreign_rules::select_own_rules(
            snapshot.entries,
            IpFamily::V4,
            FirewallBackend::Legacy,
        );
        let marks: Vec<_> =
            own_rules.iter().map(|rule| (rule.chain, rule.subject.owner_comment())).collect();
        let expected = |chain, mark: &str| (chain, mark.to_owned());
        assert_eq!(
            marks,
            [
                expected(IptablesChainName::DockerUser, "netpipe:br0"),
                expected(IptablesChainName::DockerUser, "netpipe:route:10.2.0.0/24"),
                expected(IptablesChainName::Forward, "netpipe:a\"b"),
            ]
        );
    }
}
