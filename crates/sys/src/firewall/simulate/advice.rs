//! What stops a flow, and the command that allows it in that firewall's own words.

use std::{fmt, fs};

use ipnetwork::IpNetwork;

use super::chain_walk::{DropCause, DropLocation};
use super::flow::{AllowRuleLinksAndSubnets, FilterHook, FlowProtocol, SimulatedFlow};
use crate::firewall::FirewallBackend;
use crate::firewall::base_chains::BaseChain;
use netpipe_spec::escape_and_truncate;

/// What nftables.service loads on Debian and Arch, and on Fedora.
const NFTABLES_CONFIG_FILES: [&str; 2] = ["/etc/nftables.conf", "/etc/sysconfig/nftables.conf"];

/// The table of Docker's nftables backend. Docker rewrites it, so no advice may change it.
pub const DOCKER_NFT_TABLE: &str = "docker-bridges";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FirewallBlockerAdvice {
    pub cause: DropCause,
    /// Who drops what.
    pub detail: String,
    /// A shell command. It outlasts a reload and a reboot wherever netpipe can tell where the rules
    /// come from, and ends with a comment otherwise.
    pub fix: String,
    /// If not, no command is narrow enough, and `fix` says in words what to do.
    pub is_command: bool,
    /// The chain, and the number of the rule behind which the new rule belongs.
    position: Option<(String, usize)>,
}

impl fmt::Display for FirewallBlockerAdvice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let run = if self.is_command { " run:" } else { "" };
        match self.cause {
            DropCause::Missed => write!(f, "{}; {}", self.detail, self.fix),
            _ => write!(f, "{}; to allow it,{run} {}", self.detail, self.fix),
        }
    }
}

impl FirewallBlockerAdvice {
    /// `entered` are the chains that the packet has passed on its way to the `halt`.
    pub(super) fn new(
        flow: &SimulatedFlow,
        backend: FirewallBackend,
        base: &BaseChain,
        halt: &DropLocation,
        entered: &[String],
    ) -> Self {
        let chain = halt.chain.as_str();
        let cause = halt.cause;
        let at = (halt.remedy.0.as_str(), halt.remedy.1);
        if base.table == DOCKER_NFT_TABLE {
            return Self::from_docker_isolation(flow, chain);
        }
        // Pings that are forwarded stand for all traffic, and a bridge is allowed as a whole. So are
        // published ports: netpipe's own table lets nothing else in.
        let is_whole = flow.is_bridged
            || flow.is_translated
            || (flow.hook, flow.service) == (FilterHook::Forward, FlowProtocol::Ping);
        let service = if is_whole {
            FlowProtocol::Any
        } else {
            flow.service
        };
        let flow = &SimulatedFlow {
            service,
            ..flow.clone()
        };
        let table = format!("{} {}", base.family_name(), base.table);
        // A disabled ufw leaves its first chains behind, empty.
        let is_ufws = |chain: &str| chain.starts_with("ufw") && chain.contains("-user-");
        let is_ufw = entered.iter().any(|it| is_ufws(it))
            && (chain == base.name || chain.starts_with("ufw"));
        // In that family the interfaces are the ports, and not every kernel can name their bridge.
        let is_command = base.family_name() != "bridge";
        let (who, fix) = if !is_command {
            let chain = escape_and_truncate(chain);
            let table = escape_and_truncate(&table);
            let bridge = &flow.input;
            (
                format!("chain `{chain}` of `table {table}`"),
                format!(
                    "add a rule there for the ports of `{bridge}` alone; `meta ibrname` matches \
                     them if the kernel has nft_meta_bridge"
                ),
            )
        } else if base.table == "firewalld" {
            (
                format!("firewalld (chain `{}`)", base.name),
                format_firewalld_allow_command(flow, entered, chain),
            )
        } else if is_ufw {
            (
                format!("ufw (chain `{}`)", base.name),
                format_ufw_allow_command(flow, is_ufws(chain)),
            )
        } else {
            let (legacy, fix) = match backend {
                FirewallBackend::Legacy => (
                    "the legacy ",
                    format_iptables_allow_command(flow, "-legacy", at),
                ),
                FirewallBackend::Nft if base.is_iptables_filter_chain() => {
                    ("", format_iptables_allow_command(flow, "", at))
                }
                FirewallBackend::Nft => (
                    "",
                    format_nft_allow_command(
                        flow,
                        &table,
                        at,
                        cause,
                        find_nftables_conf_with_chain(&table, at.0),
                    ),
                ),
            };
            let chain = escape_and_truncate(chain);
            let table = escape_and_truncate(&table);
            (format!("chain `{chain}` of {legacy}`table {table}`"), fix)
        };
        let how = if cause == DropCause::Policy {
            " by its policy"
        } else {
            ""
        };
        let detail = format!("{who} drops {}{how}", flow.what);
        Self {
            cause,
            detail,
            fix,
            is_command,
            position: Some(halt.remedy.clone()),
        }
    }

    /// Whether this fix, if it is run first, renumbers the rules before the position of the other.
    pub fn would_shift_rule_index_of(&self, other: &Self) -> bool {
        let both = self.position.as_ref().zip(other.position.as_ref());
        both.is_some_and(|(own, other)| own.0 == other.0 && own.1 < other.1)
    }

    /// A rule in `chain` does not match `flow`, which leads to the `port` of a tenant.
    pub fn from_bypassed_rule(flow: &SimulatedFlow, chain: &str, port: u16) -> Self {
        let protocol = flow.protocol().1;
        let family = flow.family();
        Self {
            cause: DropCause::Missed,
            detail: format!(
                "a rule in chain `{}` guards the ports of Docker's bridges, but not a tenant's port \
                 {port}/{protocol} in {family}: the host sees neither the container's address nor its port",
                escape_and_truncate(chain)
            ),
            fix: format!(
                "repeat the rule with `-o npr+ -p {protocol} -m conntrack --ctdir ORIGINAL \
                 --ctorigdstport {port}` in place of the address and the port"
            ),
            is_command: false,
            position: None,
        }
    }

    fn from_docker_isolation(flow: &SimulatedFlow, chain: &str) -> Self {
        Self {
            cause: DropCause::Docker,
            detail: format!(
                "Docker keeps its networks apart: chain `{}` of table `{DOCKER_NFT_TABLE}` drops {}",
                escape_and_truncate(chain),
                flow.what
            ),
            fix: "connect both to one network with `docker network connect`, or publish the port"
                .to_owned(),
            is_command: false,
            position: None,
        }
    }
}

/// A word for the shell.
fn shell_quote(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.:/".contains(c);
    if text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// A link or a prefix of names, as iptables and ufw spell it.
fn format_iptables_ifname(name: &str) -> String {
    match name.strip_suffix('*') {
        Some(start) => format!("{}+", shell_quote(start)),
        None => shell_quote(name),
    }
}

fn format_ip_or_subnet(subnet: IpNetwork) -> String {
    if subnet == IpNetwork::from(subnet.ip()) {
        subnet.ip().to_string()
    } else {
        format!("{}/{}", subnet.network(), subnet.prefix())
    }
}

/// The conditions of a scope, each behind its keyword: input, output, source, destination.
fn format_match_conditions(
    scope: &AllowRuleLinksAndSubnets,
    keywords: [&str; 4],
    link: fn(&str) -> String,
) -> String {
    let values = [
        scope.input.as_deref().map(link),
        scope.output.as_deref().map(link),
        scope.source.map(format_ip_or_subnet),
        scope.destination.map(format_ip_or_subnet),
    ];
    let all = keywords.into_iter().zip(values);
    let all: Vec<_> = all
        .filter_map(|(key, value)| Some(format!(" {key} {}", value?)))
        .collect();
    all.concat()
}

fn format_ufw_allow_command(flow: &SimulatedFlow, is_denied: bool) -> String {
    let route = if flow.hook == FilterHook::Forward {
        " route"
    } else {
        ""
    };
    let out = if flow.hook == FilterHook::Output && flow.scope.output.is_none() {
        " out"
    } else {
        ""
    };
    let scope = format_match_conditions(
        &flow.scope,
        ["in on", "out on", "from", "to"],
        format_iptables_ifname,
    );
    let to = if flow.scope.destination.is_none() {
        " to any"
    } else {
        ""
    };
    let service = match flow.service {
        FlowProtocol::Any | FlowProtocol::Ping | FlowProtocol::Pong => String::new(),
        FlowProtocol::Tcp(port) => format!("{to} port {port} proto tcp"),
        FlowProtocol::Udp(port) => format!("{to} port {port} proto udp"),
        FlowProtocol::Dns => format!("{to} port 53"),
        FlowProtocol::Gre => format!("{to} proto gre"),
    };
    let rule = format!("allow{out}{scope}{service}");
    if is_denied {
        // ufw prepends no rule if it has one for the same traffic, wherever that stands and whatever it does. Only
        // a plain `allow` replaces such a rule.
        format!("ufw{route} {rule}; ufw{route} delete {rule}; ufw{route} prepend {rule}")
    } else {
        format!("ufw{route} {rule}")
    }
}

fn format_iptables_allow_command(
    flow: &SimulatedFlow,
    flavour: &str,
    (chain, behind): (&str, usize),
) -> String {
    let scope = format_match_conditions(
        &flow.scope,
        ["-i", "-o", "-s", "-d"],
        format_iptables_ifname,
    );
    let services = match flow.service {
        FlowProtocol::Any if flow.is_translated => vec![" -m conntrack --ctstate DNAT".into()],
        FlowProtocol::Any => vec![String::new()],
        FlowProtocol::Pong => vec![" -m conntrack --ctstate RELATED,ESTABLISHED".into()],
        FlowProtocol::Ping | FlowProtocol::Gre => vec![format!(" -p {}", flow.protocol().0)],
        FlowProtocol::Tcp(port) => vec![format!(" -p tcp --dport {port}")],
        FlowProtocol::Udp(port) => vec![format!(" -p udp --dport {port}")],
        FlowProtocol::Dns => vec![" -p udp --dport 53".into(), " -p tcp --dport 53".into()],
    };
    let program = flow.family().iptables_program();
    let mut chain = shell_quote(chain);
    chain.extend((behind > 0).then(|| format!(" {}", behind + 1)));
    let command = |service| format!("{program}{flavour} -I {chain}{scope}{service} -j ACCEPT");
    let commands: Vec<_> = services.iter().map(command).collect();
    format!(
        "{} # and save it with your other rules",
        commands.join(" && ")
    )
}

/// The file of nftables.service, if it defines the chain. A rule for another chain would keep the
/// whole file from loading.
fn find_nftables_conf_with_chain(table: &str, chain: &str) -> Option<&'static str> {
    let has = |file: &&str| {
        fs::read_to_string(file).is_ok_and(|it| script_defines_chain(&it, table, chain))
    };
    NFTABLES_CONFIG_FILES.into_iter().find(has)
}

/// Whether a script for nft(8) has the block of a chain within that of a table.
fn script_defines_chain(script: &str, table: &str, chain: &str) -> bool {
    let wanted = [format!("table {table}"), format!("chain {chain}")];
    let mut blocks = Vec::new();
    let mut head = String::new();
    let mut rest = script.chars();
    while let Some(next) = rest.next() {
        match next {
            '{' => blocks.push(head.split_whitespace().collect::<Vec<_>>().join(" ")),
            '}' => drop(blocks.pop()),
            '#' => _ = rest.find(|c| *c == '\n'),
            '"' => _ = rest.find(|c| *c == '"'),
            ';' | '\n' => {}
            _ => {
                head.push(next);
                continue;
            }
        }
        if blocks == wanted {
            return true;
        }
        head.clear();
    }
    false
}

/// The rule is added to the kernel too, for a reload would flush the rules of the engines.
fn format_nft_allow_command(
    flow: &SimulatedFlow,
    table: &str,
    (chain, behind): (&str, usize),
    cause: DropCause,
    file: Option<&str>,
) -> String {
    let ip = if flow.source.is_ipv4() { "ip" } else { "ip6" };
    let source = format!("{ip} saddr");
    let destination = format!("{ip} daddr");
    let keywords = ["iifname", "oifname", &source, &destination];
    let scope = format_match_conditions(&flow.scope, keywords, |name| format!("\"{name}\""));
    let service = match flow.service {
        FlowProtocol::Any if flow.is_translated => " ct status dnat".to_owned(),
        FlowProtocol::Any => String::new(),
        FlowProtocol::Pong => " ct state related,established".to_owned(),
        FlowProtocol::Ping | FlowProtocol::Gre => format!(" meta l4proto {}", flow.protocol().0),
        FlowProtocol::Tcp(port) => format!(" tcp dport {port}"),
        FlowProtocol::Udp(port) => format!(" udp dport {port}"),
        FlowProtocol::Dns => " meta l4proto { tcp, udp } th dport 53".to_owned(),
    };
    let rule = match behind.checked_sub(1) {
        Some(_) if cause == DropCause::Policy => {
            format!("add rule {table} {chain}{scope}{service} accept")
        }
        Some(index) => format!("add rule {table} {chain} index {index}{scope}{service} accept"),
        None => format!("insert rule {table} {chain}{scope}{service} accept"),
    };
    let now = format!("nft {}", shell_quote(&rule));
    let edit = shell_quote(&format!("$a {rule}"));
    // With an index, a later edit could keep the whole file from loading.
    match file.filter(|_| behind == 0 || cause == DropCause::Policy) {
        Some(file) => format!("{now} && sed -i {edit} {file}"),
        None => format!("{now} # and add it to the file that defines the chain"),
    }
}

/// The zone that a packet has met, by the names of firewalld's chains.
fn find_firewalld_zone(entered: &[String]) -> Option<&str> {
    entered.iter().find_map(|chain| {
        let (_direction, rest) = chain.strip_prefix("filter_")?.split_once('_')?;
        (rest.strip_suffix("_deny").or(rest.strip_suffix("_allow")))
            .filter(|zone| !zone.starts_with("policy_"))
    })
}

fn format_firewalld_allow_command(flow: &SimulatedFlow, entered: &[String], chain: &str) -> String {
    const FIREWALL_CMD_PERMANENT: &str = "firewall-cmd --permanent";
    let is_denied = chain.ends_with("_deny");
    let zone = find_firewalld_zone(entered).map(|zone| format!(" --zone={}", shell_quote(zone)));
    let zone = format!("{FIREWALL_CMD_PERMANENT}{}", zone.unwrap_or_default());
    let commands = match flow.hook {
        // The bridge stays in the zone that it is in by default, so the host is as open to it as before.
        FilterHook::Forward if flow.is_bridged => {
            let bridge = shell_quote(&flow.input);
            format!("{zone} --add-interface={bridge} && {zone} --add-forward")
        }
        FilterHook::Input => format!(
            "{zone} --add-rich-rule={}",
            format_firewalld_rich_rule(flow, is_denied)
        ),
        // Zones filter only what comes to the host. The policy may exist already.
        FilterHook::Forward | FilterHook::Output => {
            let (name, from, priority) = match flow.hook {
                FilterHook::Output => ("netpipe-out", "HOST", -1),
                _ if is_denied || chain.contains("_policy_") => ("netpipe", "ANY", -1),
                // Only the zone's default is in the way, so all other policies come first.
                _ => ("netpipe-last", "ANY", 32767),
            };
            let policy = format!("{FIREWALL_CMD_PERMANENT} --policy={name}");
            format!(
                "{FIREWALL_CMD_PERMANENT} -q --new-policy={name} || true; {policy} --set-priority={priority} && \
                 {policy} --add-ingress-zone={from} && \
                 {policy} --add-egress-zone=ANY && {policy} --add-rich-rule={}",
                format_firewalld_rich_rule(flow, is_denied)
            )
        }
    };
    // A rich rule cannot name an interface.
    let wider = match (flow.hook, &flow.scope.input, &flow.scope.output) {
        (FilterHook::Input, Some(_), _) => " # this opens it on every interface of the zone",
        (FilterHook::Output, _, Some(_)) => " # this opens it on every interface",
        _ => "",
    };
    format!("{commands} && firewall-cmd --reload{wider}")
}

/// A rich rule cannot name an interface, so one for forwarding gets the sample's addresses.
fn format_firewalld_rich_rule(flow: &SimulatedFlow, is_denied: bool) -> String {
    let mut scope = flow.scope.clone();
    if scope.source.or(scope.destination).is_none() && flow.hook == FilterHook::Forward {
        scope.source = Some(flow.source.into());
        scope.destination = Some(flow.destination.into());
    }
    let part = |key: &str, subnet: Option<IpNetwork>| {
        subnet.map_or_else(String::new, |subnet| {
            format!(" {key} address={}", format_ip_or_subnet(subnet))
        })
    };
    let source = part("source", scope.source);
    let destination = part("destination", scope.destination);
    let service = match flow.service {
        FlowProtocol::Any => String::new(),
        FlowProtocol::Ping | FlowProtocol::Pong | FlowProtocol::Gre => {
            format!(" protocol value={}", flow.protocol().1)
        }
        FlowProtocol::Tcp(port) => format!(" port port={port} protocol=tcp"),
        FlowProtocol::Udp(port) => format!(" port port={port} protocol=udp"),
        FlowProtocol::Dns => " service name=dns".to_owned(),
    };
    let family = if flow.source.is_ipv4() {
        "ipv4"
    } else {
        "ipv6"
    };
    // Without a priority, denials come first.
    let priority = if is_denied { " priority=-1" } else { "" };
    shell_quote(&format!(
        "rule{priority} family={family}{source}{destination}{service} accept"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_firewall_is_told_in_its_own_words() {
        let from = "10.0.0.5".parse().unwrap();
        let to = "10.0.0.1".parse().unwrap();
        let flow = SimulatedFlow::new_to_host(String::new(), "br$0", from, to, FlowProtocol::Dns);
        assert_eq!(
            format_ufw_allow_command(&flow, false),
            "ufw allow in on 'br$0' to 10.0.0.1 port 53"
        );
        let entered = ["filter_IN_policy_a_allow", "filter_IN_my_lan_allow"].map(String::from);
        assert_eq!(
            format_firewalld_allow_command(&flow, &entered, "filter_INPUT"),
            "firewall-cmd --permanent --zone=my_lan --add-rich-rule='rule family=ipv4 destination \
             address=10.0.0.1 service name=dns accept' && firewall-cmd --reload \
             # this opens it on every interface of the zone"
        );
        let rule = "insert rule inet f in iifname \"br$0\" ip daddr 10.0.0.1 \
                    meta l4proto { tcp, udp } th dport 53 accept";
        assert_eq!(
            format_nft_allow_command(&flow, "inet f", ("in", 0), DropCause::Policy, Some("/f")),
            format!("nft '{rule}' && sed -i '$a {rule}' /f")
        );
    }

    #[test]
    fn a_file_has_to_define_the_chain_in_the_table() {
        let script = "table inet filter { # }\n chain input { log prefix \"}\"; tcp dport { 22 } accept; }\n\
                      # chain old {\n\tchain  output{\n}\n}\ntable ip nat { chain late { }; }";
        let found = ["input", "output", "old", "late", "in"];
        let found = found.map(|chain| script_defines_chain(script, "inet filter", chain));
        assert_eq!(found, [true, true, false, false, false]);
    }
}
