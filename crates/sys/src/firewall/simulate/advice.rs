//! Describes what blocks a flow, and builds the command that allows it for the firewall in use:
//! ufw, firewalld, iptables or nft.

use std::{fmt, fs};

use ipnetwork::IpNetwork;

use super::chain_walk::{DropCause, DropLocation};
use super::flow::{AllowRuleLinksAndSubnets, FilterHook, FlowProtocol, SimulatedFlow};
use crate::firewall::FirewallBackend;
use crate::firewall::base_chains::BaseChain;
use netpipe_spec::escape_and_truncate;

/// The files that nftables.service loads: the first on Debian and Arch, the second on Fedora.
const NFTABLES_CONFIG_FILES: [&str; 2] = ["/etc/nftables.conf", "/etc/sysconfig/nftables.conf"];

/// The table of Docker's nftables backend. Docker rewrites this table, so netpipe never suggests
/// editing it.
pub const DOCKER_NFT_TABLE: &str = "docker-bridges";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FirewallBlockerAdvice {
    pub cause: DropCause,
    /// A sentence that says which firewall or chain drops which traffic.
    pub detail: String,
    /// The shell command that allows the flow. The change persists across reloads and reboots for
    /// ufw, firewalld and most rules of an nftables configuration file; otherwise the command ends
    /// with a reminder comment.
    pub fix: String,
    /// Whether `fix` is a shell command. If no command is specific enough, `fix` is a prose
    /// instruction instead.
    pub is_command: bool,
    /// The chain, and the number of the rule after which the fix inserts its rule. `None` for
    /// advice that inserts no rule.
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
    /// Builds the advice for a flow that is dropped at `drop_location`. `visited_chains` are the
    /// chains that the packet has passed through.
    pub(super) fn new(
        flow: &SimulatedFlow,
        backend: FirewallBackend,
        base: &BaseChain,
        drop_location: &DropLocation,
        visited_chains: &[String],
    ) -> Self {
        let chain = drop_location.chain.as_str();
        let cause = drop_location.cause;
        if base.table == DOCKER_NFT_TABLE {
            return Self::from_docker_isolation(flow, chain);
        }

        let flow = &widen_flow_for_allow_rule(flow);

        let table = format!("{} {}", base.family_name(), base.table);
        // Detect an active ufw by its `-user-` chains. Its top-level chains prove nothing, because
        // a disabled ufw leaves them in place, empty.
        let is_ufw_user_chain = |chain: &str| chain.starts_with("ufw") && chain.contains("-user-");
        let is_ufw = visited_chains
            .iter()
            .any(|visited| is_ufw_user_chain(visited))
            && (chain == base.name || chain.starts_with("ufw"));
        // Suggest no command for a bridge-family table, only prose. Its rules see ports as
        // interfaces, and not every kernel can match on the ports' bridge.
        let is_command = base.family_name() != "bridge";

        // Name the blocker, and build the fix in the syntax of the firewall that manages the chain.
        let (blocker, fix) = if !is_command {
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
                format_firewalld_allow_command(flow, visited_chains, chain),
            )
        } else if is_ufw {
            (
                format!("ufw (chain `{}`)", base.name),
                format_ufw_allow_command(flow, is_ufw_user_chain(chain)),
            )
        } else {
            let fix =
                format_iptables_or_nft_allow_command(flow, backend, base, &table, drop_location);
            let legacy = match backend {
                FirewallBackend::Legacy => "the legacy ",
                FirewallBackend::Nft => "",
            };
            let chain = escape_and_truncate(chain);
            let table = escape_and_truncate(&table);
            (format!("chain `{chain}` of {legacy}`table {table}`"), fix)
        };

        let by_policy = if cause == DropCause::Policy {
            " by its policy"
        } else {
            ""
        };
        let detail = format!("{blocker} drops {}{by_policy}", flow.description);
        Self {
            cause,
            detail,
            fix,
            is_command,
            position: Some(drop_location.accept_position.clone()),
        }
    }

    /// Returns whether running this fix first would change the rule number that `other`'s fix
    /// refers to.
    pub fn would_shift_rule_index_of(&self, other: &Self) -> bool {
        let (Some((chain, after_rule)), Some((other_chain, other_after_rule))) =
            (&self.position, &other.position)
        else {
            return false;
        };
        chain == other_chain && after_rule < other_after_rule
    }

    /// Builds the advice for a firewall rule in `chain` that fails to protect a tenant's published
    /// `port`. The rule guards Docker's published ports, but does not match `flow`, which goes to
    /// the tenant's port.
    pub fn from_bypassed_rule(flow: &SimulatedFlow, chain: &str, port: u16) -> Self {
        let (_, protocol) = flow.protocol();
        let family = flow.family();
        Self {
            cause: DropCause::Missed,
            detail: format!(
                "a rule in chain `{}` guards the ports of Docker's bridges, but not a tenant's \
                 port {port}/{protocol} in {family}: the host sees neither the container's \
                 address nor its port",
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
                "Docker keeps its networks apart: chain `{}` of table `{DOCKER_NFT_TABLE}` \
                 drops {}",
                escape_and_truncate(chain),
                flow.description
            ),
            fix: "connect both to one network with `docker network connect`, or publish the port"
                .to_owned(),
            is_command: false,
            position: None,
        }
    }
}

/// Returns the flow that the suggested firewall rule should allow. Three kinds of flow are widened
/// to all protocols: bridged traffic, forwarded pings, and traffic to published ports. A forwarded
/// ping is only a sample for all traffic. For published ports, netpipe's own table already blocks
/// everything else.
fn widen_flow_for_allow_rule(flow: &SimulatedFlow) -> SimulatedFlow {
    let is_forwarded_ping = flow.hook == FilterHook::Forward && flow.service == FlowProtocol::Ping;
    let mut widened = flow.clone();
    if flow.is_bridged || flow.is_translated || is_forwarded_ping {
        widened.service = FlowProtocol::Any;
    }
    widened
}

/// Formats the command that allows the flow in a table that neither ufw nor firewalld manages.
fn format_iptables_or_nft_allow_command(
    flow: &SimulatedFlow,
    backend: FirewallBackend,
    base: &BaseChain,
    table: &str,
    drop_location: &DropLocation,
) -> String {
    let (chain, after_rule) = &drop_location.accept_position;
    let position = (chain.as_str(), *after_rule);
    match backend {
        FirewallBackend::Legacy => format_iptables_allow_command(flow, "-legacy", position),
        FirewallBackend::Nft if base.is_iptables_filter_chain() => {
            format_iptables_allow_command(flow, "", position)
        }
        FirewallBackend::Nft => {
            let file = find_nftables_conf_with_chain(table, chain);
            format_nft_allow_command(flow, table, position, drop_location.cause, file)
        }
    }
}

/// Quotes `text` as one shell word, if necessary.
fn shell_quote(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.:/".contains(c);
    if text.chars().all(is_plain) {
        text.to_owned()
    } else {
        format!("'{}'", text.replace('\'', r"'\''"))
    }
}

/// Formats a link name or name prefix in the syntax of iptables and ufw.
fn format_iptables_ifname(name: &str) -> String {
    match name.strip_suffix('*') {
        Some(prefix) => format!("{}+", shell_quote(prefix)),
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

/// Formats the conditions of `scope`. `keywords` are the words for input link, output link, source
/// and destination.
fn format_match_conditions(
    scope: &AllowRuleLinksAndSubnets,
    keywords: [&str; 4],
    format_link: fn(&str) -> String,
) -> String {
    let values = [
        scope.input.as_deref().map(format_link),
        scope.output.as_deref().map(format_link),
        scope.source.map(format_ip_or_subnet),
        scope.destination.map(format_ip_or_subnet),
    ];

    keywords
        .into_iter()
        .zip(values)
        .filter_map(|(keyword, value)| Some(format!(" {keyword} {}", value?)))
        .collect::<Vec<_>>()
        .concat()
}

/// Formats the ufw command that allows the flow. `is_denied` means that a user's ufw rule drops the
/// flow, so the new rule must come first.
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
    let destination = if flow.scope.destination.is_none() {
        " to any"
    } else {
        ""
    };
    let service = match flow.service {
        FlowProtocol::Any | FlowProtocol::Ping | FlowProtocol::Pong => String::new(),
        FlowProtocol::Tcp(port) => format!("{destination} port {port} proto tcp"),
        FlowProtocol::Udp(port) => format!("{destination} port {port} proto udp"),
        FlowProtocol::Dns => format!("{destination} port 53"),
        FlowProtocol::Gre => format!("{destination} proto gre"),
    };

    let rule = format!("allow{out}{scope}{service}");
    if is_denied {
        // ufw refuses to prepend a rule if it already has any rule for the same traffic, and only a
        // plain `allow` replaces such a rule. So allow, delete, and then prepend.
        format!("ufw{route} {rule}; ufw{route} delete {rule}; ufw{route} prepend {rule}")
    } else {
        format!("ufw{route} {rule}")
    }
}

/// Formats the iptables command that inserts an accept rule after rule number `after_rule` of
/// `chain`; 0 means at the top. `flavour` is the program name's suffix, empty or `-legacy`.
fn format_iptables_allow_command(
    flow: &SimulatedFlow,
    flavour: &str,
    (chain, after_rule): (&str, usize),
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
    if after_rule > 0 {
        chain = format!("{chain} {}", after_rule + 1);
    }

    let format_command =
        |service| format!("{program}{flavour} -I {chain}{scope}{service} -j ACCEPT");
    let commands: Vec<_> = services.iter().map(format_command).collect();
    format!(
        "{} # and save it with your other rules",
        commands.join(" && ")
    )
}

/// Returns the configuration file of nftables.service if it defines the chain. Appending a rule for
/// an undefined chain would make the whole file fail to load.
fn find_nftables_conf_with_chain(table: &str, chain: &str) -> Option<&'static str> {
    let defines_chain = |file: &&str| {
        fs::read_to_string(file).is_ok_and(|script| script_defines_chain(&script, table, chain))
    };
    NFTABLES_CONFIG_FILES.into_iter().find(defines_chain)
}

/// Returns whether an nft(8) script defines `chain` inside the block of `table`.
fn script_defines_chain(script: &str, table: &str, chain: &str) -> bool {
    let target_blocks = [format!("table {table}"), format!("chain {chain}")];
    let mut blocks = Vec::new();
    let mut statement = String::new();
    let mut rest = script.chars();

    // Track the headings of the enclosing `{ }` blocks. Skip comments and quoted strings.
    while let Some(character) = rest.next() {
        match character {
            '{' => blocks.push(statement.split_whitespace().collect::<Vec<_>>().join(" ")),
            '}' => drop(blocks.pop()),
            '#' => _ = rest.find(|c| *c == '\n'),
            '"' => _ = rest.find(|c| *c == '"'),
            ';' | '\n' => {}
            _ => {
                statement.push(character);
                continue;
            }
        }
        if blocks == target_blocks {
            return true;
        }
        statement.clear();
    }
    false
}

/// Formats the nft command that allows the flow, and saves the rule in `file` if possible. The rule
/// is added to the running ruleset directly, because reloading the file would flush the container
/// engines' rules.
fn format_nft_allow_command(
    flow: &SimulatedFlow,
    table: &str,
    (chain, after_rule): (&str, usize),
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

    let rule = match after_rule.checked_sub(1) {
        Some(_) if cause == DropCause::Policy => {
            format!("add rule {table} {chain}{scope}{service} accept")
        }
        Some(index) => format!("add rule {table} {chain} index {index}{scope}{service} accept"),
        None => format!("insert rule {table} {chain}{scope}{service} accept"),
    };

    let nft_command = format!("nft {}", shell_quote(&rule));
    let sed_script = shell_quote(&format!("$a {rule}"));
    // Do not save a rule that has an index: a later edit could invalidate the index, and make the
    // whole file fail to load.
    let can_save = after_rule == 0 || cause == DropCause::Policy;
    match file {
        Some(file) if can_save => format!("{nft_command} && sed -i {sed_script} {file}"),
        _ => format!("{nft_command} # and add it to the file that defines the chain"),
    }
}

/// Finds the firewalld zone that the packet passed through, from the names of the visited chains.
fn find_firewalld_zone(visited_chains: &[String]) -> Option<&str> {
    visited_chains.iter().find_map(|chain| {
        let (_direction, rest) = chain.strip_prefix("filter_")?.split_once('_')?;
        (rest.strip_suffix("_deny").or(rest.strip_suffix("_allow")))
            .filter(|zone| !zone.starts_with("policy_"))
    })
}

/// Formats the firewall-cmd commands that allow the flow, which firewalld drops in `chain`.
fn format_firewalld_allow_command(
    flow: &SimulatedFlow,
    visited_chains: &[String],
    chain: &str,
) -> String {
    const FIREWALL_CMD_PERMANENT: &str = "firewall-cmd --permanent";
    let is_denied = chain.ends_with("_deny");
    let zone =
        find_firewalld_zone(visited_chains).map(|zone| format!(" --zone={}", shell_quote(zone)));
    let zone = format!("{FIREWALL_CMD_PERMANENT}{}", zone.unwrap_or_default());

    let commands = match flow.hook {
        // Add the bridge to the firewalld zone that already handles it by default, and allow
        // forwarding within that zone. Keeping the zone leaves the bridge's access to the host
        // unchanged.
        FilterHook::Forward if flow.is_bridged => {
            let bridge = shell_quote(&flow.input);
            format!("{zone} --add-interface={bridge} && {zone} --add-forward")
        }
        FilterHook::Input => format!(
            "{zone} --add-rich-rule={}",
            format_firewalld_rich_rule(flow, is_denied)
        ),
        // Zones filter only traffic to the host, so use a policy, which may already exist.
        FilterHook::Forward | FilterHook::Output => {
            let (name, ingress_zone, priority) = match flow.hook {
                FilterHook::Output => ("netpipe-out", "HOST", -1),
                _ if is_denied || chain.contains("_policy_") => ("netpipe", "ANY", -1),
                // Only the zone's default blocks the flow, so let all other policies run first.
                _ => ("netpipe-last", "ANY", 32767),
            };
            let policy = format!("{FIREWALL_CMD_PERMANENT} --policy={name}");
            format!(
                "{FIREWALL_CMD_PERMANENT} -q --new-policy={name} || true; {policy} \
                 --set-priority={priority} && {policy} --add-ingress-zone={ingress_zone} && \
                 {policy} --add-egress-zone=ANY && {policy} --add-rich-rule={}",
                format_firewalld_rich_rule(flow, is_denied)
            )
        }
    };

    // A rich rule cannot match an interface, so warn that the rule is wider than needed.
    let scope_warning = match (flow.hook, &flow.scope.input, &flow.scope.output) {
        (FilterHook::Input, Some(_), _) => " # this opens it on every interface of the zone",
        (FilterHook::Output, _, Some(_)) => " # this opens it on every interface",
        _ => "",
    };
    format!("{commands} && firewall-cmd --reload{scope_warning}")
}

/// Formats a firewalld rich rule that accepts the flow. A rich rule cannot match an interface, so a
/// forwarding rule without addresses uses the sample packet's addresses. `is_denied` means that a
/// deny rule drops the flow.
fn format_firewalld_rich_rule(flow: &SimulatedFlow, is_denied: bool) -> String {
    let mut scope = flow.scope.clone();
    if scope.source.or(scope.destination).is_none() && flow.hook == FilterHook::Forward {
        scope.source = Some(flow.source.into());
        scope.destination = Some(flow.destination.into());
    }

    let format_address = |key: &str, subnet: Option<IpNetwork>| {
        subnet.map_or_else(String::new, |subnet| {
            format!(" {key} address={}", format_ip_or_subnet(subnet))
        })
    };
    let source = format_address("source", scope.source);
    let destination = format_address("destination", scope.destination);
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
    // Without an explicit priority, firewalld evaluates deny rules before allow rules.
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
        let source = "10.0.0.5".parse().unwrap();
        let destination = "10.0.0.1".parse().unwrap();
        let flow = SimulatedFlow::new_to_host(
            String::new(),
            "br$0",
            source,
            destination,
            FlowProtocol::Dns,
        );
        assert_eq!(
            format_ufw_allow_command(&flow, false),
            "ufw allow in on 'br$0' to 10.0.0.1 port 53"
        );

        let visited_chains =
            ["filter_IN_policy_a_allow", "filter_IN_my_lan_allow"].map(String::from);
        assert_eq!(
            format_firewalld_allow_command(&flow, &visited_chains, "filter_INPUT"),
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
        let chains = ["input", "output", "old", "late", "in"];
        let is_defined = chains.map(|chain| script_defines_chain(script, "inet filter", chain));
        assert_eq!(is_defined, [true, true, false, false, false]);
    }
}
