//! One end of the path in `netpipe trace`: the open network namespace of a container, a router or
//! this host, with a snapshot of its links, addresses and routes.

use std::net::IpAddr;

use super::Blockage;
use netpipe_base::{Result, command};
use netpipe_context::Context;
use netpipe_lookup::NetnsSnapshot;
use netpipe_plan::router::names;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::Target;
use netpipe_sys::addr::InterfaceAddress;
use netpipe_sys::link::Link;
use netpipe_sys::netns::Netns;
use netpipe_tenants::lookup::open_router_netns;

pub(super) struct TraceEndpointNetns {
    pub name: String,
    pub netns: Netns,
    pub netns_state: NetnsSnapshot,
    pub is_host: bool,
    /// The PID of the container's process, or `None` if the endpoint is not a container.
    pub container_pid: Option<u32>,
    /// The command prefix that runs a program in this namespace, such as `netpipe exec web --`.
    exec_prefix: String,
}

pub(super) struct EgressRoute {
    pub link: Link,
    pub source: Option<IpAddr>,
    pub gateway: Option<IpAddr>,
}

impl TraceEndpointNetns {
    pub fn open_host_netns_as_endpoint(ctx: &Context) -> Result<Self> {
        Self::from_netns(ctx.host.clone(), Netns::current()?, true)
    }

    pub fn open_target(ctx: &Context, target: &Target) -> Result<Self> {
        let resolved_target = ctx.resolve_target(target, None)?;
        let is_host = resolved_target.netns.is_current()?;
        Ok(Self {
            container_pid: resolved_target.container.as_ref().and(resolved_target.pid()),
            ..Self::from_netns(target.to_string(), resolved_target.netns, is_host)?
        })
    }

    /// Opens the router of an attachment's tenant. Returns `None` if there is no such router.
    pub fn open_tenant_router(ctx: &Context, record: &AttachmentRecord) -> Result<Option<Self>> {
        let (Some(tenant), Some(store)) = (&record.tenant, record.store) else {
            return Ok(None);
        };
        let Some(netns) = open_router_netns(ctx, tenant)? else {
            return Ok(None);
        };
        Ok(Some(Self {
            exec_prefix: command!("ip netns exec", names::router_netns_name(tenant, store))
                .to_string(),
            ..Self::from_netns(format!("router of {tenant}"), netns, false)?
        }))
    }

    fn from_netns(name: String, netns: Netns, is_host: bool) -> Result<Self> {
        let (netns_state, _) = NetnsSnapshot::read(&netns, |_| Vec::new())?;
        Ok(Self {
            exec_prefix: command!("netpipe exec", name, "--").to_string(),
            name,
            netns,
            netns_state,
            is_host,
            container_pid: None,
        })
    }

    pub fn format_command_in_netns(&self, command: &str) -> String {
        if self.is_host { command.to_owned() } else { format!("{} {command}", self.exec_prefix) }
    }

    /// Returns the namespace's addresses, without loopback and link-scope addresses.
    pub fn global_addresses(&self) -> impl Iterator<Item = &InterfaceAddress> {
        let is_loopback = |index| self.link_by_index(index).is_some_and(Link::is_loopback);
        self.netns_state
            .addresses
            .iter()
            .filter(move |address| !address.link_scope && !is_loopback(address.link))
    }

    pub fn find_address(&self, ip: IpAddr) -> Option<&InterfaceAddress> {
        self.global_addresses().find(|address| address.ip.ip() == ip)
    }

    pub fn link_by_index(&self, index: u32) -> Option<&Link> {
        self.netns_state.links.iter().find(|link| link.index == index)
    }

    pub fn link_by_address(&self, ip: IpAddr) -> Option<&Link> {
        let address = self.netns_state.addresses.iter().find(|address| address.ip.ip() == ip)?;
        self.link_by_index(address.link)
    }

    pub fn link_by_name(&self, name: &str) -> Option<&Link> {
        self.netns_state.links.iter().find(|link| link.name == name)
    }

    pub fn links_except_lo_and_fallback_tunnels(&self) -> impl Iterator<Item = &Link> {
        // Skip the loopback, and the fallback tunnel devices that the kernel creates in each
        // namespace, which are down and have no peer.
        let is_real = |link: &&Link| {
            !link.is_loopback() && (link.up || link.peer.is_some() || link.kind.is_none())
        };
        self.netns_state.links.iter().filter(is_real)
    }

    pub fn link_down_blockage(&self, link: &Link) -> Blockage {
        let hint = if self.is_host {
            command!("ip link set", link.name, "up").to_string()
        } else {
            command!("netpipe check", self.name, "--repair").to_string()
        };
        Blockage::new(&self.name, format!("`{}` is down", link.name), hint)
    }

    /// Returns the interface that has `ip`, or a blockage if the address is missing or the
    /// interface cannot send or receive.
    pub fn require_usable_link(&self, ip: IpAddr) -> Result<&Link, Blockage> {
        let link = self.link_by_address(ip).ok_or_else(|| {
            let reason = format!("it does not have the address {ip}");
            let hint = command!("netpipe check", self.name, "--repair").to_string();
            Blockage::new(&self.name, reason, hint)
        })?;
        self.check_link_usable(link).map_or(Ok(link), Err)
    }

    pub fn check_link_usable(&self, link: &Link) -> Option<Blockage> {
        if !link.up {
            return Some(self.link_down_blockage(link));
        }
        if !link.carrier {
            let reason = format!("`{}` has no carrier: its other end is down", link.name);
            let hint = command!("netpipe check", self.name, "--repair").to_string();
            return Some(Blockage::new(&self.name, reason, hint));
        }

        let mut addresses = self.netns_state.addresses_on_link(link.index);
        addresses.any(|address| address.duplicate).then(|| {
            let reason = format!("another machine also has the address of `{}`", link.name);
            let hint = format!("give {} another address", self.name);
            Blockage::new(&self.name, reason, hint)
        })
    }
}
