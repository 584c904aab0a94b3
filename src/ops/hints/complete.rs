//! Candidates for shell completion. An unreadable source yields none.

use crate::ops::Context;
use crate::ops::context::links;
use crate::sys::link::Link;
use crate::sys::netns_file;

/// Containers, named network namespaces, and all targets with attachments.
pub fn targets(ctx: &Context) -> Vec<String> {
    let engine = ctx.engine();
    let mut all = engine.map_or_else(|_| Vec::new(), |mut engine| engine.names(&ctx.interrupt));
    let namespaces = netns_file::names().unwrap_or_default();
    all.extend(namespaces.iter().map(|name| format!("netns:{name}")));
    let found = ctx.registry().and_then(|registry| registry.attachments());
    let records = found.map_or_else(|_| Vec::new(), |found| found.records);
    all.extend(records.iter().map(|record| record.owner.target.to_string()));
    sorted(all)
}

/// The host's links without netpipe's mark, and the networks.
pub fn plugs(ctx: &Context) -> Vec<String> {
    let mut all = links(ctx, |link| link.name != "lo" && !links::is_marked(link));
    all.extend(networks(ctx).iter().map(|name| format!("net:{name}")));
    all
}

pub fn bridges(ctx: &Context) -> Vec<String> {
    links(ctx, Link::is_bridge)
}

pub fn networks(ctx: &Context) -> Vec<String> {
    let found = ctx.registry().and_then(|registry| registry.networks());
    let all = found.unwrap_or_default().into_iter();
    sorted(all.map(|(name, _)| name.to_string()).collect())
}

fn links(ctx: &Context, wanted: impl Fn(&Link) -> bool) -> Vec<String> {
    let all = ctx
        .host_netlink()
        .and_then(|mut host| links::list(&mut host));
    let all = all.unwrap_or_default().into_iter();
    sorted(all.filter(wanted).map(|link| link.name).collect())
}

fn sorted(mut names: Vec<String>) -> Vec<String> {
    names.sort_unstable();
    names.dedup();
    names
}
