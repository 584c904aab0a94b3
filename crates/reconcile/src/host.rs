//! The host's own network: bridges, tunnels, ports and direct routes.

use serde_json::{Value, json};

use crate::object::{Diff, Object, Objects, Remedy, Removal, Topic, Unreadable, objects};
use netpipe_attach::check::Checker;
use netpipe_base::{Error, Kind, Result};
use netpipe_context::Context;
use netpipe_context::messages::commands;
use netpipe_host::lifecycle::{self, Resource};
use netpipe_host::tunnel::ovs_tunnel;
use netpipe_host::{bridge, tunnel};
use netpipe_registry::bridge::BridgeRecord;
use netpipe_registry::keys;
use netpipe_registry::port::{DirectRouteRecord, PortRecord};
use netpipe_registry::tunnel::TunnelRecord;
use netpipe_spec::{IfName, shown};

/// The bridges that were asked for, or have recorded VLANs. The other records only name a topology.
pub(super) fn bridges(ctx: &Context) -> Result<Objects> {
    let mut all = ctx.registry()?.singles(&keys::bridges(&ctx.host))?;
    all.retain(|one| !matches!(one, Ok(BridgeRecord { made: None, port_vlans, .. }) if port_vlans.is_empty()));
    Ok(objects(all))
}

/// The topics of something that has addresses or routes on these links.
fn routed<'n>(links: impl IntoIterator<Item = &'n IfName>) -> Vec<Topic> {
    [Topic::links(links), vec![Topic::Routing]].concat()
}

impl Object for BridgeRecord {
    fn label(&self) -> String {
        format!("bridge {}", self.name)
    }

    fn fields(&self) -> Value {
        json!({ "bridge": self.name })
    }

    fn compare(&self, checker: &mut Checker<'_>) -> Result<Diff> {
        bridge::repair::drift(checker.ctx, self).map(Diff::of)
    }

    fn repair(&self, ctx: &Context, _diff: &Diff) -> Result<()> {
        bridge::repair::repair(ctx, &self.name)
    }

    fn preview(&self, ctx: &Context) -> Result<Vec<String>> {
        bridge::repair::preview(ctx, self)
    }

    fn await_commands(&self, ctx: &Context) -> Result<()> {
        drop(ctx.lock_link_changes()?);
        ctx.lock_bridge(&self.name).map(drop)
    }

    /// Its own link comes first.
    fn topics(&self, ctx: &Context) -> Vec<Topic> {
        let ports = self.made.iter().flat_map(|made| &made.ports);
        let ports = ports.chain(self.port_vlans.iter().map(|one| &one.port));
        let mut all = routed([&self.name].into_iter().chain(ports));
        if self.made.as_ref().is_some_and(|made| made.ovs) {
            all.extend(Topic::switch(ctx.ovs_db()));
        }
        all
    }
}

pub(super) fn tunnels(ctx: &Context) -> Result<Objects> {
    let object = |one: std::result::Result<_, (String, Error)>| -> Box<dyn Object> {
        match one {
            Ok(record) => Box::<TunnelRecord>::new(record),
            Err((name, error)) => Box::new(Unreadable {
                label: format!("tunnel {}", shown(&name)),
                fields: json!({ "tunnel": name, "kind": null, "state": null }),
                error,
            }),
        }
    };
    let all = ctx.registry()?.each_tunnel()?;
    Ok(all.into_iter().map(object).collect())
}

/// The methods that all records with a life cycle share.
macro_rules! by_lifecycle {
    () => {
        fn label(&self) -> String {
            Resource::name(self)
        }

        fn preview(&self, ctx: &Context) -> Result<Vec<String>> {
            Ok(commands(&self.make(ctx, &mut ctx.host_netlink()?)?, ""))
        }

        fn prune(self: Box<Self>, ctx: &Context) -> Result<Option<Removal>> {
            Ok(lifecycle::prune(ctx, &*self)?.map(|what| Removal::Other(what.into())))
        }

        fn await_commands(&self, ctx: &Context) -> Result<()> {
            drop(ctx.lock_link_changes()?);
            self.lock(ctx).map(drop)
        }
    };
}

impl Object for TunnelRecord {
    by_lifecycle!();

    fn fields(&self) -> Value {
        json!({ "tunnel": self.name, "kind": self.encap.kind, "state": self.state_word() })
    }

    fn compare(&self, checker: &mut Checker<'_>) -> Result<Diff> {
        let diff = Diff::of(tunnel::drift(checker.ctx, self)?);
        Ok(diff.with(self.is_unfinished().then_some(Remedy::Repair)))
    }

    fn repair(&self, ctx: &Context, _diff: &Diff) -> Result<()> {
        if let Some(name) = &self.bridge {
            // Otherwise the tunnel would make a plain bridge in the place of the recorded one.
            bridge::repair::revive(ctx, name)?;
        }
        netpipe_tenants::tunnel::prepare_repair(ctx, self)?;
        if self.ovs {
            let _lock = self.lock(ctx)?;
            ovs_tunnel::adopt(ctx, &self.name)?;
        }
        lifecycle::repair(ctx, self)
    }

    fn topics(&self, ctx: &Context) -> Vec<Topic> {
        let links = self.links();
        let own = links.iter().map(|link| &link.name);
        let mut all = routed(self.bridge.iter().chain(&self.dev).chain(own));
        if self.ovs {
            all.extend(Topic::switch(ctx.ovs_db()));
        }
        all
    }
}

impl Object for PortRecord {
    by_lifecycle!();

    fn fields(&self) -> Value {
        json!({ "bridge": self.bridge, "port": self.nic })
    }

    fn compare(&self, checker: &mut Checker<'_>) -> Result<Diff> {
        lifecycle::drift(checker.ctx, self).map(Diff::of)
    }

    fn repair(&self, ctx: &Context, _diff: &Diff) -> Result<()> {
        lifecycle::repair(ctx, self)
    }

    fn topics(&self, _ctx: &Context) -> Vec<Topic> {
        routed([&self.bridge, &self.nic])
    }
}

impl Object for DirectRouteRecord {
    by_lifecycle!();

    fn fields(&self) -> Value {
        json!({ "subnet": self.subnet, "via": self.via })
    }

    fn compare(&self, checker: &mut Checker<'_>) -> Result<Diff> {
        lifecycle::drift(checker.ctx, self).map(Diff::of)
    }

    fn repair(&self, ctx: &Context, _diff: &Diff) -> Result<()> {
        lifecycle::repair(ctx, self)
    }

    fn topics(&self, _ctx: &Context) -> Vec<Topic> {
        [routed([&self.dev]), vec![Topic::Firewall]].concat()
    }

    fn name(&self) -> Option<String> {
        Some(self.subnet.to_string())
    }
}

pub(super) fn switch_tunnels(ctx: &Context) -> Result<Objects> {
    match ovs_tunnel::unrecorded(ctx) {
        Ok(all) => Ok(objects(all.into_iter().map(Ok))),
        Err(error) if matches!(error.kind(), Kind::Interrupted(_)) => Err(error),
        Err(error) => Ok(vec![Box::new(SilentSwitch {
            database: ctx.ovs_db().to_string(),
            why: error.to_string(),
        })]),
    }
}

/// An Open vSwitch that cannot be asked for its tunnels.
struct SilentSwitch {
    database: String,
    why: String,
}

impl Object for SilentSwitch {
    fn label(&self) -> String {
        "Open vSwitch".into()
    }

    fn fields(&self) -> Value {
        json!({ "switch": self.database })
    }

    fn compare(&self, _checker: &mut Checker<'_>) -> Result<Diff> {
        let line = format!("cannot list its tunnels: {}", self.why);
        Ok(Diff::of(vec![line]))
    }

    fn repair(&self, _ctx: &Context, _diff: &Diff) -> Result<()> {
        Err(Error::failed(&self.why)
            .hint("start it, or pass its database with --ovs-db unix:/PATH"))
    }
}
