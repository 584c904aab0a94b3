//! The part of `netpipe gc` that removes netpipe's tunnels that have no record.

use super::warn_orphan_kept_while_in_use;
use crate::object::PruneReport;
use netpipe_attach::stray_links;
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_host::{tunnel, tunnel_firewall};
use netpipe_spec::escape_and_truncate;
use netpipe_sys::netns::other_netns;

pub fn remove_orphan_tunnels(ctx: &Context, force: bool, report: &mut PruneReport) -> Result<()> {
    for name in tunnel::list_unrecorded(ctx)? {
        ctx.interrupt.fail_if_interrupted()?;
        if !force && is_link_used_by_containers(ctx, &name)? {
            warn_orphan_kept_while_in_use(ctx, &format!("tunnel {}", escape_and_truncate(&name)));
            continue;
        }

        let removed =
            name.parse().and_then(|name| tunnel::delete_own_unrecorded_tunnel(ctx, &name));
        report.record_prune_action_or_error(
            format!("link {name}: removed, it has no record"),
            removed,
        );
    }

    if tunnel::is_tunnel_nftables_table_outdated(ctx)? {
        tunnel_firewall::sync_table(ctx)?;
    }
    Ok(())
}

/// Returns whether containers are attached to a host link, or to the bridge of which it is a port.
fn is_link_used_by_containers(ctx: &Context, name: &str) -> Result<bool> {
    let host_links = links::list(&mut ctx.open_host_netlink()?)?;
    let Some(host_link) = host_links.iter().find(|link| link.name == name) else {
        return Ok(false);
    };

    // A container is attached if the link's bridge also has a veth into another namespace, or if a
    // link in another namespace sits on this one.
    let mut sibling_ports = host_links.iter().filter(|link| link.master == host_link.master);
    let has_container_sibling =
        host_link.master.is_some() && sibling_ports.any(stray_links::is_cross_netns_veth);
    Ok(has_container_sibling
        || !other_netns::find_child_links_in_other_netns(host_link.index)?.is_empty())
}
