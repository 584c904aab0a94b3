//! Formats the shell command that allows a flow, for ufw, iptables, nft and firewalld.

use std::fs;

use ipnetwork::IpNetwork;
use netpipe_base::{ShellCommand, command};

use super::chain_walk::DropCause;
use super::flow::{AllowRuleScope, FilterHook, FlowProtocol, SimulatedFlow};

/// The files that nftables.service loads: the first on Debian and Arch, the second on Fedora.
const NFTABLES_CONFIG_FILES: [&str; 2] = ["/etc/nftables.conf", "/etc/sysconfig/nftables.conf"];

#[derive(Clone, Copy)]
pub(super) struct InsertPosition<'a> {
    pub(super) chain: &'a str,
    /// The 1-based number of the rule after which to insert, or 0 for the top.
    pub(super) after_rule: usize,
}

fn protocol_number(flow: &SimulatedFlow) -> u8 {
    let (number, _) = flow.protocol();
    number
}

pub(super) fn protocol_name(flow: &SimulatedFlow) -> &'static str {
    let (_, name) = flow.protocol();
    name
}

/// Formats a link name or name prefix in the syntax of iptables and ufw.
fn format_iptables_ifname(name: &str) -> String {
    match name.strip_suffix('*') {
        Some(prefix) => format!("{prefix}+"),
        None => name.to_owned(),
    }
}

/// Formats a single address without a prefix length, and a subnet as in `10.0.0.0/24`.
fn format_ip_or_subnet(subnet: IpNetwork) -> String {
    if subnet == IpNetwork::from(subnet.ip()) {
        subnet.ip().to_string()
    } else {
        format!("{}/{}", subnet.network(), subnet.prefix())
    }
}

/// The words with which a firewall's syntax introduces each condition.
#[derive(Clone, Copy)]
struct MatchKeywords<'a> {
    input: &'a str,
    output: &'a str,
    source: &'a str,
    destination: &'a str,
}

/// Returns the conditions of `scope`, as keywords with their unquoted values.
fn list_match_conditions<'a>(
    scope: &AllowRuleScope,
    keywords: MatchKeywords<'a>,
    format_link: fn(&str) -> String,
) -> [(&'a str, Option<String>); 4] {
    [
        (keywords.input, scope.input.as_deref().map(format_link)),
        (keywords.output, scope.output.as_deref().map(format_link)),
        (keywords.source, scope.source.map(format_ip_or_subnet)),
        (keywords.destination, scope.destination.map(format_ip_or_subnet)),
    ]
}

/// Returns the conditions of `scope` as arguments of iptables or ufw.
fn build_match_arguments(scope: &AllowRuleScope, keywords: MatchKeywords<'static>) -> ShellCommand {
    let mut arguments = ShellCommand::default();
    for (keyword, value) in list_match_conditions(scope, keywords, format_iptables_ifname) {
        arguments = arguments.option(keyword, value);
    }
    arguments
}

// ---- ufw ----

/// Returns whether `chain` has the rules that the user has added to ufw.
pub(super) fn is_ufw_user_chain(chain: &str) -> bool {
    chain.starts_with("ufw") && chain.contains("-user-")
}

/// Formats the ufw command that allows the flow. `is_denied` means that a user's ufw rule drops the
/// flow, so the new rule must come first.
pub(super) fn format_ufw_allow_command(flow: &SimulatedFlow, is_denied: bool) -> String {
    let ufw = command!("ufw").append_literal_if(flow.hook == FilterHook::Forward, "route");
    // ufw assumes incoming traffic. An outgoing rule needs `out`, unless it gets `out on <LINK>`
    // below.
    let needs_out = flow.hook == FilterHook::Output && flow.scope.output.is_none();

    let keywords =
        MatchKeywords { input: "in on", output: "out on", source: "from", destination: "to" };
    let scope = build_match_arguments(&flow.scope, keywords);
    // In ufw's syntax, a port follows a destination, so `to any` stands in for a missing one.
    let to = ShellCommand::default().append_literal_if(flow.scope.destination.is_none(), "to any");
    let service = match flow.service {
        FlowProtocol::Any | FlowProtocol::Ping | FlowProtocol::Pong => ShellCommand::default(),
        FlowProtocol::Tcp(port) => command!(..to, "port", port, "proto tcp"),
        FlowProtocol::Udp(port) => command!(..to, "port", port, "proto udp"),
        FlowProtocol::Dns => to.literal("port 53"),
        FlowProtocol::Gre => to.literal("proto gre"),
    };

    let rule =
        command!("allow").append_literal_if(needs_out, "out").append(&scope).append(&service);
    let mut commands = ufw.clone().append(&rule);
    if is_denied {
        // ufw refuses to prepend a rule if it already has any rule for the same traffic, and only a
        // plain `allow` replaces such a rule. So allow, delete, and then prepend.
        for verb in ["delete", "prepend"] {
            commands = commands.literal(";").append(&ufw).literal(verb).append(&rule);
        }
    }
    commands.into()
}

// ---- iptables ----

/// Formats the iptables command that inserts an accept rule. `flavour` is the program name's
/// suffix, empty or `-legacy`.
pub(super) fn format_iptables_allow_command(
    flow: &SimulatedFlow,
    flavour: &str,
    InsertPosition { chain, after_rule }: InsertPosition<'_>,
) -> String {
    let keywords = MatchKeywords { input: "-i", output: "-o", source: "-s", destination: "-d" };
    let scope = build_match_arguments(&flow.scope, keywords);
    // DNS takes two commands, because `-p` names a single protocol.
    let services = match flow.service {
        FlowProtocol::Any if flow.is_translated => vec![command!("-m conntrack --ctstate DNAT")],
        FlowProtocol::Any => vec![ShellCommand::default()],
        FlowProtocol::Pong => vec![command!("-m conntrack --ctstate RELATED,ESTABLISHED")],
        FlowProtocol::Ping | FlowProtocol::Gre => vec![command!("-p", protocol_number(flow))],
        FlowProtocol::Tcp(port) => vec![command!("-p tcp --dport", port)],
        FlowProtocol::Udp(port) => vec![command!("-p udp --dport", port)],
        FlowProtocol::Dns => vec![command!("-p udp --dport 53"), command!("-p tcp --dport 53")],
    };

    let program = format!("{}{flavour}", flow.family().iptables_program());
    // `-I` inserts at the top of the chain, unless it is given the number that the new rule should
    // get.
    let position = (after_rule > 0).then_some(after_rule + 1);
    let insert = command!(program, "-I", chain, ..position, ..scope);

    let mut commands = ShellCommand::default();
    for service in services {
        commands = commands.and_then(&command!(..insert.clone(), ..service, "-j ACCEPT"));
    }
    commands.literal("# and save it with your other rules").into()
}

// ---- nft ----

/// Returns the configuration file of nftables.service if it defines the chain. Appending a rule for
/// an undefined chain would make the whole file fail to load.
pub(super) fn find_nftables_conf_with_chain(table: &str, chain: &str) -> Option<&'static str> {
    let defines_chain = |file: &&str| {
        fs::read_to_string(file).is_ok_and(|script| script_defines_chain(&script, table, chain))
    };
    NFTABLES_CONFIG_FILES.into_iter().find(defines_chain)
}

/// Returns whether an nft(8) script defines `chain` inside the block of `table`.
fn script_defines_chain(script: &str, table: &str, chain: &str) -> bool {
    let target_blocks = [format!("table {table}"), format!("chain {chain}")];
    let mut open_blocks = Vec::new();
    let mut statement = String::new();
    let mut rest = script.chars();

    // Track the headings of the enclosing `{ }` blocks. Skip comments and quoted strings.
    while let Some(character) = rest.next() {
        if !matches!(character, '{' | '}' | '#' | '"' | ';' | '\n') {
            statement.push(character);
            continue;
        }

        match character {
            '{' => open_blocks.push(statement.split_whitespace().collect::<Vec<_>>().join(" ")),
            '}' => {
                open_blocks.pop();
            }
            '#' => skip_past(&mut rest, '\n'),
            '"' => skip_past(&mut rest, '"'),
            _ => {}
        }
        if open_blocks == target_blocks {
            return true;
        }
        statement.clear();
    }
    false
}

fn skip_past(characters: &mut std::str::Chars<'_>, end: char) {
    while characters.next().is_some_and(|character| character != end) {}
}

/// Formats the nft command that allows the flow, and saves the rule in `file` if possible. The rule
/// is added to the running ruleset directly, because reloading the file would flush the container
/// engines' rules.
pub(super) fn format_nft_allow_command(
    flow: &SimulatedFlow,
    table: &str,
    InsertPosition { chain, after_rule }: InsertPosition<'_>,
    cause: DropCause,
    file: Option<&str>,
) -> String {
    let ip = if flow.source.is_ipv4() { "ip" } else { "ip6" };
    let source = format!("{ip} saddr");
    let destination = format!("{ip} daddr");
    let keywords = MatchKeywords {
        input: "iifname",
        output: "oifname",
        source: &source,
        destination: &destination,
    };
    let scope: String = list_match_conditions(&flow.scope, keywords, |name| format!("\"{name}\""))
        .into_iter()
        .filter_map(|(keyword, value)| Some(format!(" {keyword} {}", value?)))
        .collect();

    let service = match flow.service {
        FlowProtocol::Any if flow.is_translated => " ct status dnat".to_owned(),
        FlowProtocol::Any => String::new(),
        FlowProtocol::Pong => " ct state related,established".to_owned(),
        FlowProtocol::Ping | FlowProtocol::Gre => {
            format!(" meta l4proto {}", protocol_number(flow))
        }
        FlowProtocol::Tcp(port) => format!(" tcp dport {port}"),
        FlowProtocol::Udp(port) => format!(" udp dport {port}"),
        FlowProtocol::Dns => " meta l4proto { tcp, udp } th dport 53".to_owned(),
    };

    // The new rule goes into one of three places. If no earlier denial must stay ahead of it
    // (`after_rule` is 0), it goes to the top. Otherwise it goes to the end if the chain's policy
    // drops the flow, and into the middle, by index, if a later rule does.
    let needs_index = after_rule > 0 && cause != DropCause::Policy;
    let rule = if needs_index {
        // nft counts rules from 0, and adds the new rule after the one at `index`.
        let index = after_rule - 1;
        format!("add rule {table} {chain} index {index}{scope}{service} accept")
    } else if after_rule == 0 {
        format!("insert rule {table} {chain}{scope}{service} accept")
    } else {
        format!("add rule {table} {chain}{scope}{service} accept")
    };

    let nft_command = command!("nft", rule);
    let sed_script = format!("$a {rule}");
    // Do not save a rule that has an index: a later edit could invalidate the index, and make the
    // whole file fail to load.
    match file {
        Some(file) if !needs_index => command!(..nft_command, "&& sed -i", sed_script, file).into(),
        _ => nft_command.literal("# and add it to the file that defines the chain").into(),
    }
}

// ---- firewalld ----

const FIREWALL_CMD_PERMANENT: &str = "firewall-cmd --permanent";

/// Finds the firewalld zone that the packet passed through, from the names of the visited chains.
fn find_firewalld_zone(visited_chains: &[String]) -> Option<&str> {
    visited_chains.iter().find_map(|chain| {
        // A zone's chains have names such as `filter_IN_public_allow`. Those of a policy look the
        // same, but have `policy_` before the name.
        let (_direction, rest) = chain.strip_prefix("filter_")?.split_once('_')?;
        (rest.strip_suffix("_deny").or(rest.strip_suffix("_allow")))
            .filter(|zone| !zone.starts_with("policy_"))
    })
}

/// Formats the firewall-cmd commands that allow the flow, which firewalld drops in
/// `dropping_chain`.
pub(super) fn format_firewalld_allow_command(
    flow: &SimulatedFlow,
    visited_chains: &[String],
    dropping_chain: &str,
) -> String {
    // firewalld keeps the deny rules of a zone or policy in a chain whose name ends in `_deny`.
    let is_denied = dropping_chain.ends_with("_deny");
    let mut zone_command = ShellCommand::default().literal(FIREWALL_CMD_PERMANENT);
    if let Some(zone) = find_firewalld_zone(visited_chains) {
        zone_command = zone_command.joined("--zone=", zone);
    }
    let rich_rule = format_firewalld_rich_rule(flow, is_denied);

    // Zones filter only traffic to the host, so routed and outgoing traffic needs a policy.
    let commands = match flow.hook {
        FilterHook::Input => zone_command.joined("--add-rich-rule=", &rich_rule),
        FilterHook::Output => OUTPUT_POLICY.build_firewalld_policy_commands(&rich_rule),
        FilterHook::Forward if flow.is_bridged => {
            build_firewalld_zone_forward_commands(&zone_command, &flow.input)
        }
        // A deny rule or another policy drops the flow, so the accept rule goes into a policy that
        // runs early.
        FilterHook::Forward if is_denied || dropping_chain.contains("_policy_") => {
            EARLY_FORWARD_POLICY.build_firewalld_policy_commands(&rich_rule)
        }
        // Only the zone's default blocks the flow, so let all other policies run first.
        FilterHook::Forward => LAST_FORWARD_POLICY.build_firewalld_policy_commands(&rich_rule),
    };

    // A rich rule cannot match an interface, so warn that the rule is wider than needed.
    let scope_warning = match (flow.hook, &flow.scope.input, &flow.scope.output) {
        (FilterHook::Input, Some(_), _) => "# this opens it on every interface of the zone",
        (FilterHook::Output, _, Some(_)) => "# this opens it on every interface",
        _ => "",
    };
    commands.literal("&& firewall-cmd --reload").literal(scope_warning).into()
}

/// Adds the bridge to the zone that already handles it by default, and allows forwarding within
/// that zone.
///
/// Keeping the zone leaves the bridge's access to the host unchanged. `zone_command` is the start
/// of a firewall-cmd command for that zone.
fn build_firewalld_zone_forward_commands(
    zone_command: &ShellCommand,
    bridge: &str,
) -> ShellCommand {
    let add_bridge = zone_command.clone().joined("--add-interface=", bridge);
    add_bridge.and_then(zone_command).literal("--add-forward")
}

/// A firewalld policy that a fix creates. Policies with a lower priority run first.
#[derive(Clone, Copy)]
struct FirewalldPolicy {
    name: &'static str,
    ingress_zone: &'static str,
    priority: i32,
}

const OUTPUT_POLICY: FirewalldPolicy =
    FirewalldPolicy { name: "netpipe-out", ingress_zone: "HOST", priority: -1 };
const EARLY_FORWARD_POLICY: FirewalldPolicy =
    FirewalldPolicy { name: "netpipe", ingress_zone: "ANY", priority: -1 };
const LAST_FORWARD_POLICY: FirewalldPolicy =
    FirewalldPolicy { name: "netpipe-last", ingress_zone: "ANY", priority: 32767 };

impl FirewalldPolicy {
    /// Creates the policy, which may already exist, and adds `rich_rule` to it.
    fn build_firewalld_policy_commands(self, rich_rule: &str) -> ShellCommand {
        let Self { name, ingress_zone, priority } = self;
        let firewall_cmd = || ShellCommand::default().literal(FIREWALL_CMD_PERMANENT);
        let policy = || firewall_cmd().joined("--policy=", name);
        firewall_cmd()
            .literal("-q")
            .joined("--new-policy=", name)
            .literal("|| true;")
            .append(&policy().joined("--set-priority=", &priority))
            .and_then(&policy().joined("--add-ingress-zone=", ingress_zone))
            .and_then(&policy().literal("--add-egress-zone=ANY"))
            .and_then(&policy().joined("--add-rich-rule=", rich_rule))
    }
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
            format!(" protocol value={}", protocol_name(flow))
        }
        FlowProtocol::Tcp(port) => format!(" port port={port} protocol=tcp"),
        FlowProtocol::Udp(port) => format!(" port port={port} protocol=udp"),
        FlowProtocol::Dns => " service name=dns".to_owned(),
    };

    let family = if flow.source.is_ipv4() { "ipv4" } else { "ipv6" };
    // Without an explicit priority, firewalld evaluates deny rules before allow rules.
    let priority = if is_denied { " priority=-1" } else { "" };
    format!("rule{priority} family={family}{source}{destination}{service} accept")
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

        assert_eq!(
            format_ufw_allow_command(&flow, true),
            ["ufw", "ufw delete", "ufw prepend"]
                .map(|start| format!("{start} allow in on 'br$0' to 10.0.0.1 port 53"))
                .join("; ")
        );
        let third = InsertPosition { chain: "a;b", after_rule: 2 };
        assert_eq!(
            format_iptables_allow_command(&flow, "-legacy", third),
            "iptables-legacy -I 'a;b' 3 -i 'br$0' -d 10.0.0.1 -p udp --dport 53 -j ACCEPT && \
             iptables-legacy -I 'a;b' 3 -i 'br$0' -d 10.0.0.1 -p tcp --dport 53 -j ACCEPT \
             # and save it with your other rules"
        );
        assert_eq!(
            OUTPUT_POLICY.build_firewalld_policy_commands("rule accept").to_string(),
            "firewall-cmd --permanent -q --new-policy=netpipe-out || true; \
             firewall-cmd --permanent --policy=netpipe-out --set-priority=-1 && \
             firewall-cmd --permanent --policy=netpipe-out --add-ingress-zone=HOST && \
             firewall-cmd --permanent --policy=netpipe-out --add-egress-zone=ANY && \
             firewall-cmd --permanent --policy=netpipe-out --add-rich-rule='rule accept'"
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
        let top = InsertPosition { chain: "in", after_rule: 0 };
        assert_eq!(
            format_nft_allow_command(&flow, "inet f", top, DropCause::Policy, Some("/f")),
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
