//! One step: what is done, what its success promises, and what it may take away.

use std::fmt;
use std::net::IpAddr;

use fastrand::Rng;
use serde_json::Value;

use super::kernel::{Address, HOST};

/// A step depends on no other, so any of them can be left out.
#[derive(Clone)]
pub struct Step {
    pub action: Action,
    /// A value of NETPIPE_FAULT.
    pub fault: Option<String>,
    pub gives: Vec<Wish>,
    /// These may be lost. All other addresses are bystanders.
    pub may_take: Vec<Links>,
    /// These have no address after a success.
    pub takes: Option<Links>,
    /// `apply` is all or nothing only for each target, and a repair for each record.
    pub is_atomic: bool,
}

#[derive(Clone)]
pub enum Action {
    /// The words of a command, and its input.
    Netpipe(String, String),
    /// A verb for the plugin that the configuration names, about a container's interface.
    Cni(&'static str, Links, Value),
    Netavark(&'static str, &'static str, Value),
    /// The words of Docker's client about a container.
    Docker(&'static str, String),
    /// A line for a shell on the host, which takes things away.
    Damage(String),
    /// Somebody gives a bridge an address that is not in use.
    Foreign(&'static str, String),
    /// A container's namespace ends, and a new one gets its name.
    Restart(&'static str),
    Backup,
    Restore,
}

/// One interface of a container or of the host, or all of them.
#[derive(Clone, Copy)]
pub struct Links(pub &'static str, pub Option<&'static str>);

/// An address on a segment; any, if netpipe is to choose it.
#[derive(Clone)]
pub struct Wish {
    pub on: Links,
    pub segment: &'static str,
    pub ip: Option<IpAddr>,
    /// The port of the host that leads to it.
    pub port: Option<u16>,
}

impl Links {
    pub fn of_host(ifname: &'static str) -> Self {
        Self(HOST, Some(ifname))
    }

    pub fn have(self, address: &Address) -> bool {
        address.place == self.0 && self.1.is_none_or(|ifname| address.ifname == ifname)
    }
}

impl Wish {
    pub fn is_met_by(&self, address: &Address) -> bool {
        self.on.have(address)
            && address.segment.as_deref() == Some(self.segment)
            && self.ip.is_none_or(|ip| address.ip == ip)
            && address.port == self.port
    }
}

impl Step {
    pub fn new(action: Action) -> Self {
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
        Self::new(Action::Netpipe(line.into(), String::new()))
    }

    /// `address` is as on the command line.
    pub fn gives(mut self, on: Links, segment: &'static str, address: &str) -> Self {
        let ip = address.split('/').next().and_then(|ip| ip.parse().ok());
        let port = None;
        self.gives.push(Wish {
            on,
            segment,
            ip,
            port,
        });
        self
    }

    /// The port leads to the address that was given last.
    pub fn publishes(mut self, port: Option<u16>) -> Self {
        let last = self.gives.last().cloned().filter(|_| port.is_some());
        self.gives.extend(last.map(|wish| Wish { port, ..wish }));
        self
    }

    /// One of five gets a fault, at one of its steps up to the `latest`.
    pub fn may_fail(mut self, random: &mut Rng, latest: u8) -> Self {
        if random.u8(..5) == 0 {
            let kind = ["kill", "kill", "fail", "int"][random.usize(..4)];
            self.fault = Some(format!("{kind}:{}", random.u8(1..=latest)));
        }
        self
    }

    pub fn may_take(mut self, links: impl IntoIterator<Item = Links>) -> Self {
        self.may_take.extend(links);
        self
    }

    pub fn takes(mut self, links: Links) -> Self {
        self.takes = Some(links);
        self.may_take([links])
    }

    pub fn in_parts(mut self) -> Self {
        self.is_atomic = false;
        self
    }

    pub fn is_command(&self, wanted: &str) -> bool {
        matches!(&self.action, Action::Netpipe(line, _) if line == wanted)
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(fault) = &self.fault {
            write!(f, "NETPIPE_FAULT={fault} ")?;
        }
        match &self.action {
            Action::Netpipe(line, input) if input.is_empty() => write!(f, "netpipe {line}"),
            Action::Netpipe(line, input) => write!(f, "netpipe {line} <<<'{input}'"),
            Action::Cni(verb, Links(name, ifname), config) => {
                write!(f, "CNI {verb} {name} {} {config}", ifname.unwrap_or(""))
            }
            Action::Netavark(verb, name, call) => write!(f, "netavark {verb} {name} {call}"),
            Action::Docker(_, line) => write!(f, "docker {line}"),
            Action::Damage(line) => f.write_str(line),
            Action::Foreign(bridge, address) => write!(f, "ip address add {address} dev {bridge}"),
            Action::Restart(name) => write!(f, "ip netns del {name}; ip netns add {name}"),
            Action::Backup => f.write_str("back the store up"),
            Action::Restore => f.write_str("restore the backup"),
        }
    }
}
