//! What bridges need whatever their records say: no multicast snooping, and no tracking of their VLANs.

use serde_json::{Value, json};

use crate::object::{Diff, Object, Topic};
use crate::orphans::run;
use netpipe_attach::check::Checker;
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_exec::vlan_tracking;
use netpipe_plan::kind::bridge::stop_snooping;
use netpipe_resolve::vlan_bridges::{TABLE, VlanTracking};
use netpipe_spec::IfName;

pub(super) struct Bridging {
    /// Releases up to 0.5.0 left snooping on, and wrote no table. Both are repaired, and `status` warns where they do
    /// harm, but they must fail no `check` after an upgrade.
    pub repairs: bool,
}

/// The bridges that a repair may concern.
fn list_bridges(ctx: &Context) -> Result<Vec<IfName>> {
    let mut all = links::list(&mut ctx.host_netlink()?)?;
    all.retain(|link| link.vlan_filtering || stop_snooping(link).is_some());
    Ok(all
        .iter()
        .filter_map(|link| link.name.parse().ok())
        .collect())
}

impl Bridging {
    /// The agent's object, if the host has such a bridge.
    pub fn find(ctx: &Context) -> Result<Option<Self>> {
        Ok((!list_bridges(ctx)?.is_empty()).then_some(Self { repairs: true }))
    }
}

impl Object for Bridging {
    fn label(&self) -> String {
        "bridges".into()
    }

    fn fields(&self) -> Value {
        json!({})
    }

    fn compare(&self, checker: &mut Checker<'_>) -> Result<Diff> {
        let tracking = VlanTracking::read(&mut checker.ctx.host_netlink()?)?;
        let mut lines = Vec::new();
        for link in &tracking.links {
            if self.repairs && stop_snooping(link).is_some() {
                lines.push(format!("`{}` has multicast snooping on", link.name));
            }
        }
        if (self.repairs || tracking.table.is_some()) && vlan_tracking::is_table_outdated(&tracking)
        {
            lines.push(format!("the table `{TABLE}`, which exempts VLANs from connection tracking, is missing or outdated"));
        }
        Ok(Diff::of(lines))
    }

    fn repair(&self, ctx: &Context, _diff: &Diff) -> Result<()> {
        let mut host = ctx.host_netlink()?;
        for step in links::list(&mut host)?.iter().filter_map(stop_snooping) {
            run(ctx, &mut host, step)?;
        }
        vlan_tracking::update_table(&mut host)
    }

    fn await_commands(&self, ctx: &Context) -> Result<()> {
        list_bridges(ctx)?
            .iter()
            .try_for_each(|name| ctx.lock_bridge(name).map(drop))
    }

    fn topics(&self, ctx: &Context) -> Vec<Topic> {
        let mut topics = Topic::links(&list_bridges(ctx).unwrap_or_default());
        topics.extend([Topic::BridgePorts, Topic::Routes]);
        topics
    }
}
