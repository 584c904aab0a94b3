//! Finds the firewall rule or reverse path filter that drops the probes of `netpipe trace`.
//!
//! The kernel's counters are read before and after the probes, in every namespace on the path.
//! Other traffic could raise a counter too, so a rule is blamed only if its counter grows again in
//! a second round.

use std::path::Path;

use super::{Blockage, PathWalker};
use crate::conntrack_usage;
use netpipe_base::{Result, command};
use netpipe_sys::counters;
use netpipe_sys::firewall::{self, DropRule};
use netpipe_sys::netns::Netns;
use netpipe_tenants::access::desired::{GUARD_EXIT_CHAIN, GUARD_TABLE};
use netpipe_tenants::mesh::blocked_addresses;
use netpipe_tenants::nft::{NAT_TABLE, ROUTER_TABLE, UNDERLAY_FIREWALL_TABLE};
use netpipe_tenants::router::proxy_arp_mac_rewrite::NEIGHBOURS_NFT_TABLE;
use netpipe_tenants::{access, exit};

/// A sample of the drop counters of the host, of both endpoints, and of the tenant's router on the
/// path.
pub(super) struct DropCounters(Vec<NetnsDropCounters>);

struct NetnsDropCounters {
    name: String,
    /// The firewall rules that drop packets and have a counter.
    rules: Vec<DropRule>,
    /// The number of packets dropped by the reverse path filter, which rejects a packet if the
    /// route back to its source uses another interface.
    rp_filter_drops: u64,
}

impl DropCounters {
    /// Samples the host first, and then each other namespace on the path, in the same order on
    /// every call.
    pub fn read_along_path(walker: &PathWalker<'_>) -> Result<Self> {
        let mut samples =
            vec![Self::read_drop_counters_in_netns(walker.ctx.host.clone(), &Netns::current()?)?];
        for end in walker.namespaces_on_path() {
            if !end.is_host {
                samples.push(Self::read_drop_counters_in_netns(end.name.clone(), &end.netns)?);
            }
        }
        Ok(Self(samples))
    }

    fn read_drop_counters_in_netns(name: String, netns: &Netns) -> Result<NetnsDropCounters> {
        let read = || -> Result<_> {
            // `/proc/thread-self` shows the namespace that this thread has entered, unlike
            // `/proc/self`.
            let rp_filter_drops = counters::read_tcp_ext_counter(
                Path::new("/proc/thread-self"),
                "IPReversePathFilter",
            );
            Ok((firewall::list_counted_drop_rules()?, rp_filter_drops))
        };
        let (rules, rp_filter_drops) = netns.run_inside(read)??;
        Ok(NetnsDropCounters { name, rules, rp_filter_drops })
    }

    /// Returns the rules and reverse path filters that have dropped at least `min_drops` packets
    /// between this sample and `now`, each with the name of its namespace.
    fn find_increased_drop_counters(&self, now: Self, min_drops: u64) -> Vec<(String, DropCause)> {
        let mut causes = Vec::new();
        // Both samples list the same namespaces in the same order.
        for (before, after) in self.0.iter().zip(now.0) {
            for rule in firewall::rules_with_new_drops(&before.rules, after.rules, min_drops) {
                causes.push((before.name.clone(), DropCause::Rule(rule)));
            }
            if after.rp_filter_drops >= before.rp_filter_drops + min_drops {
                causes.push((before.name.clone(), DropCause::ReversePath));
            }
        }
        causes
    }

    /// Finds the rule or filter that has dropped at least `min_drops` packets since this sample.
    /// Calls `send_probes` to confirm the cause, because other traffic may have raised the counter.
    pub fn resend_probes_to_confirm_drop_cause(
        self,
        walker: &PathWalker<'_>,
        min_drops: u64,
        send_probes: &dyn Fn() -> Result<()>,
    ) -> Result<Option<Blockage>> {
        let mut suspects =
            self.find_increased_drop_counters(Self::read_along_path(walker)?, min_drops);
        if suspects.is_empty() {
            return Ok(None);
        }

        // Measure a second round of probes on its own, and keep the suspects whose counters grow
        // again.
        let before_second_round = Self::read_along_path(walker)?;
        send_probes()?;
        let confirmed = before_second_round
            .find_increased_drop_counters(Self::read_along_path(walker)?, min_drops);
        suspects.retain(|(name, cause)| {
            confirmed.iter().any(|(other_name, other_cause)| {
                name == other_name && cause.is_same_as(other_cause)
            })
        });
        Ok(suspects.first().map(|(name, cause)| cause.to_blockage(name, walker)))
    }
}

enum DropCause {
    Rule(DropRule),
    ReversePath,
}

impl DropCause {
    fn is_same_as(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Rule(rule), Self::Rule(other)) => rule.is_same_rule(other),
            (Self::ReversePath, Self::ReversePath) => true,
            _ => false,
        }
    }

    /// Explains the drops to the user. `at` is the name of the namespace in which they were
    /// counted.
    fn to_blockage(&self, at: &str, walker: &PathWalker<'_>) -> Blockage {
        match self {
            Self::Rule(rule) => drop_rule_to_blockage(at, rule, walker),
            Self::ReversePath => {
                let reason =
                    "rp_filter drops them: the return route to their source uses another interface";
                let hint =
                    "sysctl -w net.ipv4.conf.all.rp_filter=2, and the same for the interface";
                let proof = "they were counted as IPReversePathFilter in /proc/net/netstat";
                Blockage::new(at, reason, hint).with_proof(proof)
            }
        }
    }
}

/// Which program wrote a drop rule, and what the rule is for.
enum RulePurpose {
    ConnectionLimit,
    /// The rule that cuts a reused address off from a host that still associates the address with
    /// its previous container.
    ReusedAddress,
    AccessList,
    /// The rule that keeps a tenant's traffic on its exit.
    TenantExit,
    /// The rule inside a container that keeps its other interfaces from bypassing the exit.
    ExitInContainer,
    /// A container's access lists, applied to an interface without a router.
    AccessListInContainer,
    /// The rule that stops a container from acting as the gateway of a routed network.
    NoContainerGateway,
    OtherNetpipeRule,
    DockerIsolation,
    /// A rule of the user or of another program.
    Foreign,
}

impl RulePurpose {
    fn of(rule: &DropRule, walker: &PathWalker<'_>) -> Self {
        // The order matters: the special rules are recognised before the tables that contain them.
        if netpipe_tenants::router::connection_limit::is_limit_drop_rule(rule) {
            return Self::ConnectionLimit;
        }
        match rule.table.as_str() {
            ROUTER_TABLE if blocked_addresses::CHAIN_NAMES.contains(&rule.chain.as_str()) => {
                Self::ReusedAddress
            }
            access::desired::TABLE_NAME => Self::AccessList,
            exit::desired::TABLE_NAME => Self::TenantExit,
            GUARD_TABLE if rule.chain == GUARD_EXIT_CHAIN => Self::ExitInContainer,
            GUARD_TABLE => Self::AccessListInContainer,
            NEIGHBOURS_NFT_TABLE => Self::NoContainerGateway,
            NAT_TABLE | ROUTER_TABLE | UNDERLAY_FIREWALL_TABLE => Self::OtherNetpipeRule,
            _ if is_docker_isolation_rule(rule, walker) => Self::DockerIsolation,
            _ => Self::Foreign,
        }
    }
}

pub(super) fn is_named_like_docker_bridge(link: &str) -> bool {
    link.starts_with("br-") || link.starts_with("docker")
}

/// Recognises Docker's isolation rules. Since Docker 28, these include drops in the `raw` table's
/// PREROUTING chain.
fn is_docker_isolation_rule(rule: &DropRule, walker: &PathWalker<'_>) -> bool {
    // Other programs use the `raw` table too, so a drop there is blamed on Docker only if the path
    // crosses a bridge with a name like Docker's.
    let passes_docker_bridge = walker.hops.iter().any(|hop| is_named_like_docker_bridge(&hop.link));
    let is_raw_drop = rule.table == "raw" && rule.chain == "PREROUTING" && passes_docker_bridge;
    // `DOCKER-USER` is the chain that Docker reserves for the administrator's own rules.
    let is_in_docker_chain = rule.chain.starts_with("DOCKER") && rule.chain != "DOCKER-USER";
    is_raw_drop || is_in_docker_chain || rule.table == firewall::DOCKER_NFT_TABLE
}

fn drop_rule_to_blockage(at: &str, rule: &DropRule, walker: &PathWalker<'_>) -> Blockage {
    let chain = format!("chain `{}` of table `{}`", rule.chain, rule.table);
    let tenant = walker.topology.tenant_on_route_to(walker.from, walker.address);
    let tenant = tenant.map_or("TENANT", |name| name.as_str());

    let blockage = match RulePurpose::of(rule, walker) {
        RulePurpose::ConnectionLimit => Blockage::new(
            at,
            format!("tenant `{tenant}` has reached its limit on outbound connections"),
            conntrack_usage::raise_tenant_limit_hint(tenant),
        ),
        RulePurpose::ReusedAddress => Blockage::new(
            at,
            "the address has a new owner, and the other host has not learnt that yet",
            "netpipe fabric status",
        ),
        RulePurpose::AccessList => Blockage::new(
            at,
            "an access list in the router denies them, although the recorded lists do not",
            "netpipe check --repair",
        ),
        RulePurpose::TenantExit => Blockage::new(
            at,
            format!(
                "tenant `{tenant}` may send only through its exit, and the packets would take \
                 another route"
            ),
            "netpipe check --repair",
        ),
        RulePurpose::ExitInContainer => Blockage::new(
            at,
            "its tenant has an exit, and their route leads through another network",
            "give the tenant's network the default route, with Docker's --gw-priority",
        ),
        RulePurpose::AccessListInContainer => Blockage::new(
            at,
            "its access lists deny them on an interface outside its tenant",
            "a container's name in a list has no effect on that interface: add the other side's \
             address or subnet to --in or --out, or connect through the tenant's network",
        ),
        RulePurpose::NoContainerGateway => Blockage::new(
            at,
            "their route leads through another container, which a routed network does not allow",
            "for a container as the gateway, add the network with --layer2",
        ),
        RulePurpose::OtherNetpipeRule => Blockage::new(
            at,
            format!("netpipe does not allow such packets: a rule of {chain} drops them"),
            "tenants and networks with NAT accept inbound connections only on published ports",
        ),
        RulePurpose::DockerIsolation => Blockage::new(
            at,
            format!("Docker keeps its networks apart: a rule of {chain} drops them"),
            docker_network_connect_hint(walker),
        ),
        RulePurpose::Foreign => Blockage::new(
            at,
            format!("a rule of {chain} drops packets to {}", walker.address),
            hint_to_delete_foreign_drop_rule(at, rule, walker),
        ),
    };

    let handle = rule.handle;
    let proof = format!("the rule with handle {handle} has counted the packets that were sent");
    blockage.with_proof(proof).with_hint_marked_final()
}

fn docker_network_connect_hint(walker: &PathWalker<'_>) -> String {
    let network = first_engine_network_of_destination(walker);
    format!(
        "connect both to one network: {}",
        command!("docker network connect")
            .operand(network.as_deref().unwrap_or("NETWORK"))
            .word(&walker.from.name)
    )
}

fn hint_to_delete_foreign_drop_rule(at: &str, rule: &DropRule, walker: &PathWalker<'_>) -> String {
    let mut commands = rule.format_nft_list_and_delete_commands();
    // For a rule inside a container or router, the commands have to be run in that namespace.
    if let Some(endpoint) = walker.namespaces_on_path().find(|endpoint| endpoint.name == at) {
        commands = commands.map(|command| endpoint.format_command_in_netns(&command));
    }
    let [list_command, delete_command] = commands;
    format!("see it: {list_command}; to remove it: {delete_command}")
}

fn first_engine_network_of_destination(walker: &PathWalker<'_>) -> Option<String> {
    let name = &walker.to?.name;
    let containers =
        walker.ctx.connect_engine().ok()?.list_containers(&[], &walker.ctx.interrupt).ok()?;
    let container = containers.into_iter().find(|container| container.name == *name)?;
    Some(container.endpoints.into_iter().next()?.network)
}
