//! Says who has asked for the current operation: the user, a file of `netpipe apply`, or a
//! container engine.
//!
//! Operations ask about a consequence, such as `is_link_left_on_host_for_engine`, instead of checking for a
//! particular engine. That keeps the knowledge of each engine's quirks in one place.

use std::rc::Rc;

use crate::command_line;
use netpipe_base::{Error, Result};
use netpipe_containers::StartingContainer;
use netpipe_registry::record::{AttachmentRecord, EngineNetworkMembership};
use netpipe_spec::guard::GuardSetter;
use netpipe_spec::{Target, TopologyName, escape_and_truncate};

#[derive(Clone, Default)]
pub enum RequestOrigin {
    /// A netpipe command or the agent.
    #[default]
    Netpipe,
    /// The `attach` command, whose arguments hints can quote and correct.
    Typed(command_line::AttachArgvGetter),
    /// The command `check --inside`.
    CheckInside,
    /// A file of `netpipe apply`, called a topology. It owns everything that the request creates.
    Topology(TopologyName),
    /// A file without a name, which owns only the guards that it sets.
    UnnamedTopology,
    /// A Compose service with netpipe as provider. Its own record names the objects that it uses.
    ComposeProvider,
    /// An engine's hook, for a container that is starting.
    Hook(Rc<StartingContainer>),
    /// An engine's call to its network driver.
    Driver(NetworkDriverCall),
}

/// An engine's call to connect a container to one of its networks, or to disconnect it.
#[derive(Debug, Clone)]
pub struct NetworkDriverCall {
    pub target: Target,
    /// The container's network namespace. `None` if it is not known yet, because the engine will
    /// move the new link there itself.
    pub sandbox: Option<Target>,
    pub network: EngineNetworkMembership,
    /// Whether the engine has bound the published ports itself, to reserve them.
    pub binds_ports: bool,
}

impl RequestOrigin {
    pub fn topology_name(&self) -> Option<&TopologyName> {
        match self {
            Self::Topology(name) => Some(name),
            _ => None,
        }
    }

    pub fn is_compose_provider(&self) -> bool {
        matches!(self, Self::ComposeProvider)
    }

    pub fn guard_setter(&self) -> GuardSetter {
        match self {
            Self::Topology(name) => GuardSetter::Topology(name.clone()),
            Self::UnnamedTopology => GuardSetter::UnnamedTopology,
            Self::ComposeProvider => GuardSetter::ComposeProvider,
            Self::Hook(_) | Self::Driver(_) => GuardSetter::Engine,
            _ => GuardSetter::Command,
        }
    }

    pub fn starting_container(&self) -> Option<&Rc<StartingContainer>> {
        match self {
            Self::Hook(starting) => Some(starting),
            _ => None,
        }
    }

    pub fn as_network_driver_call(&self) -> Option<&NetworkDriverCall> {
        match self {
            Self::Driver(call) => Some(call),
            _ => None,
        }
    }

    pub fn engine_network(&self) -> Option<&EngineNetworkMembership> {
        self.as_network_driver_call().map(|call| &call.network)
    }

    /// Returns whether an engine is waiting for this request. The engine keeps the container locked
    /// meanwhile, and may run netpipe in another mount namespace.
    pub fn is_from_engine(&self) -> bool {
        matches!(self, Self::Hook(_) | Self::Driver(_))
    }

    /// Returns whether the request checks and repairs a container's namespace even if the container
    /// has `NET_ADMIN`, and so may have changed its network on purpose.
    ///
    /// True if the user has asked for that, and while the container's programs cannot have changed
    /// the link: they have not started, or the link is still on the host.
    pub fn may_repair_even_net_admin_container(&self) -> bool {
        matches!(self, Self::CheckInside | Self::Hook(_)) || self.is_link_left_on_host_for_engine()
    }

    /// Returns whether the engine's API is blocked until this request finishes.
    pub fn is_engine_api_blocked_by_hook(&self) -> bool {
        matches!(self, Self::Hook(_))
    }

    /// Returns whether the container's new link is only created, and left on the host for the
    /// engine to move.
    pub fn is_link_left_on_host_for_engine(&self) -> bool {
        self.as_network_driver_call().is_some_and(|call| call.sandbox.is_none())
    }

    pub fn reject_engine_managed_link(&self, record: &AttachmentRecord) -> Result<()> {
        let Some(network) = &record.engine_network else {
            return Ok(());
        };
        if self.as_network_driver_call().is_some() {
            return Ok(());
        }

        let target = &record.owner.target;
        let ifname = &record.owner.ifname;
        Err(Error::conflict(format!(
            "`{ifname}` of `{target}` is in the {}, whose engine manages it",
            escape_and_truncate(&network.name.to_string())
        ))
        .with_hint(match network.engine_and_name() {
            Some((engine, name)) => {
                format!("{engine} network disconnect {} {target}", escape_and_truncate(name))
            }
            None => "disconnect the container with its engine".into(),
        }))
    }
}
