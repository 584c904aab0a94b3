//! One step: its action, what its success guarantees, and what it may remove.

use std::fmt;
use std::net::IpAddr;

use fastrand::Rng;
use serde_json::Value;

use super::kernel::{HOST_LOCATION, ObservedAddress};

/// A step depends on no other, so any of them can be left out.
#[derive(Clone)]
pub struct ModelStep {
    pub action: ModelAction,
    /// A value of NETPIPE_FAULT.
    pub fault: Option<String>,
    pub gives: Vec<ExpectedAddress>,
    /// The links that may lose their addresses. All others must keep them.
    pub may_take: Vec<LinkSelector>,
    /// The links that have no address after a success.
    pub takes: Option<LinkSelector>,
    /// `apply` is all or nothing only for each target, and a repair for each record.
    pub is_atomic: bool,
}

#[derive(Clone)]
pub enum ModelAction {
    /// A command's arguments, and its stdin.
    Netpipe(String, String),
    /// A verb for the plugin that the configuration names, about a container's interface.
    Cni(&'static str, LinkSelector, Value),
    Netavark(&'static str, &'static str, Value),
    /// A container, and the arguments of Docker's client.
    Docker(&'static str, String),
    /// A shell command on the host that removes something.
    Damage(String),
    /// Adds an unused address to a bridge, without netpipe.
    Foreign(&'static str, String),
    /// Replaces a container's namespace with a new one of the same name.
    Restart(&'static str),
    Backup,
    Restore,
}

/// One interface of a container or of the host, or all of them.
#[derive(Clone, Copy)]
pub struct LinkSelector(pub &'static str, pub Option<&'static str>);

/// An address on a segment; any, if netpipe is to choose it.
#[derive(Clone)]
pub struct ExpectedAddress {
    pub on: LinkSelector,
    pub segment: &'static str,
    pub ip: Option<IpAddr>,
    /// The port of the host that leads to it.
    pub port: Option<u16>,
}

impl LinkSelector {
    pub fn on_host(ifname: &'static str) -> Self {
        Self(HOST_LOCATION, Some(ifname))
    }

    pub fn matches_address(self, address: &ObservedAddress) -> bool {
        address.place == self.0 && self.1.is_none_or(|ifname| address.ifname == ifname)
    }
}

impl ExpectedAddress {
    pub fn is_met_by(&self, address: &ObservedAddress) -> bool {
        self.on.matches_address(address)
            && address.segment.as_deref() == Some(self.segment)
            && self.ip.is_none_or(|ip| address.ip == ip)
            && address.port == self.port
    }
}

impl ModelStep {
    pub fn new(action: ModelAction) -> Self {
        Self {
            action,
            fault: None,
            gives: Vec::new(),
            may_take: Vec::new(),
            takes: None,
            is_atomic: true,
        }
    }

    pub fn netpipe(line: impl Into<String>) -> Self {
        Self::new(ModelAction::Netpipe(line.into(), String::new()))
    }

    /// `address` is as on the command line.
    pub fn expect_address(
        mut self,
        on: LinkSelector,
        segment: &'static str,
        address: &str,
    ) -> Self {
        let ip = address.split('/').next().and_then(|ip| ip.parse().ok());
        let port = None;
        self.gives.push(ExpectedAddress { on, segment, ip, port });
        self
    }

    /// The port leads to the address that was given last.
    pub fn expect_published_port(mut self, port: Option<u16>) -> Self {
        let last = self.gives.last().cloned().filter(|_| port.is_some());
        self.gives.extend(last.map(|wish| ExpectedAddress { port, ..wish }));
        self
    }

    /// Gives one step in five a fault, at a point up to `latest`.
    pub fn with_random_fault(mut self, random: &mut Rng, latest: u8) -> Self {
        if random.u8(..5) == 0 {
            let kind = ["kill", "kill", "fail", "int"][random.usize(..4)];
            self.fault = Some(format!("{kind}:{}", random.u8(1..=latest)));
        }
        self
    }

    pub fn allow_address_loss(mut self, links: impl IntoIterator<Item = LinkSelector>) -> Self {
        self.may_take.extend(links);
        self
    }

    pub fn expect_address_removal(mut self, links: LinkSelector) -> Self {
        self.takes = Some(links);
        self.allow_address_loss([links])
    }

    pub fn non_atomic(mut self) -> Self {
        self.is_atomic = false;
        self
    }

    pub fn is_command(&self, wanted: &str) -> bool {
        matches!(&self.action, ModelAction::Netpipe(line, _) if line == wanted)
    }
}

impl fmt::Display for ModelStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(fault) = &self.fault {
            write!(f, "NETPIPE_FAULT={fault} ")?;
        }
        match &self.action {
            ModelAction::Netpipe(line, input) if input.is_empty() => write!(f, "netpipe {line}"),
            ModelAction::Netpipe(line, input) => write!(f, "netpipe {line} <<<'{input}'"),
            ModelAction::Cni(verb, LinkSelector(name, ifname), config) => {
                write!(f, "CNI {verb} {name} {} {config}", ifname.unwrap_or(""))
            }
            ModelAction::Netavark(verb, name, call) => write!(f, "netavark {verb} {name} {call}"),
            ModelAction::Docker(_, line) => write!(f, "docker {line}"),
            ModelAction::Damage(line) => f.write_str(line),
            ModelAction::Foreign(bridge, address) => {
                write!(f, "ip address add {address} dev {bridge}")
            }
            ModelAction::Restart(name) => write!(f, "ip netns del {name}; ip netns add {name}"),
            ModelAction::Backup => f.write_str("back the store up"),
            ModelAction::Restore => f.write_str("restore the backup"),
        }
    }
}
