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

use super::bridge::Bridge;
use super::nat::NatFlow;
use super::others::{self, Foreign, Listed, is_in_position};
use super::route::{Direction, Subnet};
use super::rule::{Backend, Chain, Family, Rule, Subject, Table};
use super::state::{Filter, Policy};
use crate::procfile;
use netpipe_base::{Context, Error, Result};

/// Seconds to wait for others to let go of xtables' lock.
const LOCK_SECONDS: &str = "10";
/// The variable with the path of their lock file (iptables(8)).
const LOCK_VARIABLE: &str = "XTABLES_LOCKFILE";
/// Where the programs live when PATH, as in a cron job, does not say so.
const SYSTEM_DIRS: [&str; 4] = ["/usr/sbin", "/sbin", "/usr/local/sbin", "/usr/bin"];

pub(super) struct Snapshot {
    pub(super) filter: Filter,
    /// The rules of both chains, in the order in which a packet meets them.
    pub(super) listed: Vec<Listed>,
}

/// Whether the filter table exists in this network namespace. Asked first, because the
/// program would create the table by looking at it.
pub(super) fn in_use(family: Family) -> Result<bool> {
    // Not /proc/net: that is the main thread's namespace.
    let path = match family {
        Family::V4 => "/proc/thread-self/net/ip_tables_names",
        Family::V6 => "/proc/thread-self/net/ip6_tables_names",
    };
    match procfile::read(path) {
        Ok(names) => Ok(names.lines().any(|name| name == Table::Filter.as_str())),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(Error::failed(format!("cannot read {path}"))
            .because(error)
            .hint("run it as root (CAP_NET_ADMIN)")),
    }
}

pub(super) fn snapshot(family: Family) -> Result<Option<Snapshot>> {
    Ok(listing(family)?.map(|listing| parse(family, &listing)))
}

/// The filter table as text; none if it is not in use.
///
/// Reading must not touch xtables' lock: ufw fails when it meets that, and the agent takes its use
/// for a change. `-save` takes none, and `-S` gets a file of its own process to lock.
pub(super) fn listing(family: Family) -> Result<Option<String>> {
    if !in_use(family)? {
        return Ok(None);
    }
    let program = program(family)?;
    let save = PathBuf::from(format!("{}-save", program.display()));
    let listing = if save.exists() {
        execute(&save, None, &[])
    } else {
        execute(&program, Some("/proc/self/comm".into()), &["-S".to_owned()])
    };
    listing.map(Some)
}

const NAT: &str = "--table=nat";

/// IPv4's table `nat` as text; none if it is not in use, or cannot be read.
pub(super) fn nat() -> Option<String> {
    let names = procfile::read("/proc/thread-self/net/ip_tables_names").ok()?;
    names.lines().find(|name| *name == "nat")?;
    let save = format!("{}-save", find_program(Family::V4)?.display());
    execute(save.as_ref(), None, &[NAT.into()]).ok()
}

/// netpipe's own rules. A missing program means none, for netpipe adds with it.
pub(super) fn owned(family: Family) -> Result<Vec<Rule>> {
    if !in_use(family)? || find_program(family).is_none() {
        return Ok(Vec::new());
    }
    let listed = snapshot(family)?.map_or(Vec::new(), |found| found.listed);
    Ok(others::owned(listed, family, Backend::Legacy))
}

/// Appends a rule to its chain and removes earlier ones for the same packets, unless one is already
/// in position.
pub(super) fn add(rule: &Rule) -> Result<()> {
    let Some(found) = snapshot(rule.family)? else {
        return edit("-A", rule);
    };
    if is_in_position(&found.listed, &rule.subject) {
        return Ok(());
    }
    edit("-A", rule)?;
    // `-D` takes the first of several equal rules, so the new one is left.
    let earlier = others::owned(found.listed, rule.family, Backend::Legacy).into_iter();
    let mut earlier = earlier.filter(|own| own.subject == rule.subject);
    earlier.try_for_each(|own| edit("-D", &own))
}

pub(super) fn remove(rule: &Rule) -> Result<()> {
    let copies = owned(rule.family)?
        .into_iter()
        .filter(|have| have == rule)
        .count();
    for _ in 0..copies {
        let Err(error) = edit("-D", rule) else {
            continue;
        };
        // Somebody else may have removed it since it was listed.
        if owned(rule.family)?.contains(rule) {
            return Err(error);
        }
        break;
    }
    Ok(())
}

fn edit(action: &str, rule: &Rule) -> Result<()> {
    let mut args = Vec::from(["-w", LOCK_SECONDS, action, rule.chain.as_str()].map(str::to_owned));
    args.extend(rule.matches(&rule.subject.mark()));
    let lock = lock_of_host(Path::new("/proc/1/root/run"));
    let lock = lock.filter(|_| env::var_os(LOCK_VARIABLE).is_none());
    execute(&program(rule.family)?, lock, &args).map(drop)
}

/// Reads what `iptables -S` prints: `-P FORWARD DROP`, `-N DOCKER-USER`, `-A …`; or the same from
/// `iptables-save`, which has `:FORWARD DROP [0:0]` and `:DOCKER-USER - [0:0]`.
pub(super) fn parse(family: Family, listing: &str) -> Snapshot {
    let mut filter = Filter {
        backend: Backend::Legacy,
        forward_policy: None,
        docker_user: false,
    };
    let mut chains = Chain::ALL.map(|_| Vec::new());
    for line in listing.lines() {
        let chain = line.split_once(" [").filter(|_| line.starts_with(':'));
        match chain.map_or(line, |(chain, _counters)| chain) {
            "-P FORWARD DROP" | ":FORWARD DROP" => filter.forward_policy = Some(Policy::Drop),
            "-P FORWARD ACCEPT" | ":FORWARD ACCEPT" => filter.forward_policy = Some(Policy::Accept),
            "-N DOCKER-USER" | ":DOCKER-USER -" => filter.docker_user = true,
            _ => {
                let of = |chain: &Chain| line.strip_prefix("-A ")?.strip_prefix(chain.as_str());
                for (chain, rules) in Chain::ALL.iter().zip(&mut chains) {
                    let rest = of(chain).filter(|rest| rest.starts_with(' '));
                    rules.extend(rest.and_then(|rest| parse_listed(family, line, rest)));
                }
            }
        }
    }
    Snapshot {
        filter,
        listed: chains.into_iter().flatten().collect(),
    }
}

/// One of netpipe's rules, or what may stop packets; `rest` is the line behind the chain.
fn parse_listed(family: Family, line: &str, rest: &str) -> Option<Listed> {
    if let Some(Rule { chain, subject, .. }) = parse_rule(family, line) {
        let handle = 0;
        return Some(Listed::Own {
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
    let obstacle = Foreign {
        input: value("-i"),
        output: value("-o"),
    };
    Listed::other(target, obstacle)
}

fn parse_rule(family: Family, line: &str) -> Option<Rule> {
    let mut words = line.strip_prefix("-A ")?.splitn(6, ' ');
    let chain = Chain::from_name(words.next()?)?;
    let (option, value) = (words.next()?, words.next()?);
    let subject = match option {
        "-i" => Subject::Bridge(Bridge::new(value).ok()?),
        _ => {
            let known = Direction::BOTH.into_iter();
            let direction = known.into_iter().find(|known| known.option() == option)?;
            let subnet = Subnet::new(value.parse().ok()?).ok()?;
            if words.next()? == direction.link_option() {
                let link = words.next()?;
                let prefix = link.strip_suffix('+').map(|start| format!("{start}*"));
                let link = prefix.as_deref().unwrap_or(link);
                Subject::Nat(NatFlow::checked(link, subnet.get(), direction).ok()?)
            } else {
                Subject::Route(subnet, direction)
            }
        }
    };
    let rule = Rule::new(family, Backend::Legacy, chain, subject);
    (listed(&rule) == line).then_some(rule)
}

/// The rule's line in a listing. The mark is quoted, for it holds a colon, and its quotes
/// are escaped (`xtables_save_string`, libxtables/xtables.c).
fn listed(rule: &Rule) -> String {
    let mut mark = String::from("\"");
    for c in rule.subject.mark().chars() {
        if matches!(c, '"' | '\\' | '\'') {
            mark.push('\\');
        }
        mark.push(c);
    }
    mark.push('"');
    let chain = rule.chain.as_str();
    format!("-A {chain} {}", rule.matches(&mark).join(" "))
}

fn program(family: Family) -> Result<PathBuf> {
    find_program(family).ok_or_else(|| {
        let name = family.program();
        Error::failed(format!(
            "{family} has rules in a legacy filter table, but there is no {name}-legacy program"
        ))
        .hint(format!(
            "install {name}-legacy, or leave the firewall alone with --no-firewall"
        ))
    })
}

fn execute(program: &Path, lock: Option<PathBuf>, args: &[String]) -> Result<String> {
    let shown = format!("{} {}", program.display(), args.join(" "));
    let mut command = Command::new(program);
    if let Some(lock) = lock {
        command.env(LOCK_VARIABLE, lock);
    }
    let output = command
        .args(args)
        .args(
            ["-t", Table::Filter.as_str()]
                .iter()
                .filter(|_| args != [NAT]),
        )
        .env("LC_ALL", "C")
        // A Ctrl-C is netpipe's to hear: it would end the program in the midst of an undo too.
        .process_group(0)
        .stdin(Stdio::null())
        .output()
        .or_failed(|| format!("cannot run `{shown}`"))?;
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
fn lock_of_host(run: &Path) -> Option<PathBuf> {
    let place = |path: &Path| {
        let found = path.metadata().ok()?;
        Some((found.dev(), found.ino()))
    };
    let host = place(run)?;
    (place(Path::new("/run")) != Some(host)).then(|| run.join("xtables.lock"))
}

/// The program that edits legacy tables: `iptables-legacy`, or an `iptables` that is not
/// of the nft flavour, as distributions without the choice install it.
fn find_program(family: Family) -> Option<PathBuf> {
    let name = family.program();
    in_path(&format!("{name}-legacy"))
        .or_else(|| in_path(name).filter(|program| !speaks_nf_tables(program)))
}

fn in_path(name: &str) -> Option<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let listed = env::split_paths(&path).filter(|dir| dir.is_absolute());
    let mut dirs = listed.chain(SYSTEM_DIRS.map(PathBuf::from));
    dirs.find_map(|dir| Some(dir.join(name)).filter(|program| program.is_file()))
}

/// `iptables -V` says `iptables v1.8.9 (nf_tables)` or `(legacy)`; before 1.8, neither.
fn speaks_nf_tables(program: &Path) -> bool {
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
            let listed = parse(Family::V4, rule).listed.pop()?;
            match listed {
                Listed::Other(other) => Some((other.input, other.output)),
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
        assert_eq!(lock_of_host(Path::new("/run")), None);
        assert_eq!(lock_of_host(Path::new("/no/such/run")), None);
        let host = tempfile::tempdir().unwrap();
        let lock = host.path().join("xtables.lock");
        assert_eq!(lock_of_host(host.path()), Some(lock));
    }

    #[test]
    fn reads_a_listing() {
        let snapshot = parse(
            Family::V4,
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
        assert_eq!(snapshot.filter.forward_policy, Some(Policy::Drop));
        assert!(snapshot.filter.docker_user);
        let owned = others::owned(snapshot.listed, Family::V4, Backend::Legacy);
        let found: Vec<_> = owned
            .iter()
            .map(|rule| (rule.chain, rule.subject.mark()))
            .collect();
        let ours = |chain, mark: &str| (chain, mark.to_owned());
        assert_eq!(
            found,
            [
                ours(Chain::DockerUser, "netpipe:br0"),
                ours(Chain::DockerUser, "netpipe:route:10.2.0.0/24"),
                ours(Chain::Forward, "netpipe:a\"b"),
            ]
        );
    }
}
