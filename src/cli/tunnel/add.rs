//! `netpipe tunnel add`

use clap::Args;
use ipnetwork::IpNetwork;
use serde_json::json;

use super::view::View;
use crate::cli::by;
use crate::cli::output::Output;
use crate::error::Result;
use crate::ops::Context;
use crate::ops::host::tunnel as tunnels;
use crate::ops::host::tunnel::{Listed, choice, ovs_tunnel};
use crate::spec::{self, IfName, StaticAddress, TunnelKind, TunnelOptions, TunnelSpec, VlanId};

/// Create a tunnel to one or several other hosts
///
/// The other host creates the same tunnel, with --local and --remote exchanged. The tunnel stays
/// until you remove it; `netpipe check --repair` restores it after a reboot.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Kinds:
  gre        IP packets in GRE: routes join the hosts' subnets
  gretap     Ethernet frames in GRE: the hosts share a subnet
  ip6gretap  Ethernet frames in GRE, over IPv6 only
  vxlan      Ethernet frames in UDP, to one host, several, or a multicast group
  geneve     Ethernet frames in UDP, to one host

Examples:
  netpipe tunnel add gretap gre1 --local 192.0.2.1 --remote 192.0.2.2 --key 7 --bridge br0
  netpipe tunnel add vxlan vx10 --remote fd00::2 --vni 10 --bridge br0
  netpipe tunnel add vxlan vx11 --group 239.1.1.1 --dev eth0 --vni 11 --bridge br0
  netpipe tunnel add vxlan vx12 --remote 192.0.2.2 --vni 12 --bridge ovs0
  netpipe tunnel add gre gre2 --remote 192.0.2.2 --address 10.255.0.1/30 \\
      --route 10.2.0.0/24
  # two tenants, each with a key and a VLAN
  netpipe tunnel add gretap acme --remote 192.0.2.2 --key 7001 --bridge br0 --vlan 10
  netpipe tunnel add gretap emca --remote 192.0.2.2 --key 7002 --bridge br0 --vlan 20")]
pub struct Add {
    /// gre, gretap, ip6gretap, vxlan or geneve
    kind: TunnelKind,
    /// The tunnel's interface on this host
    name: IfName,
    #[command(flatten)]
    ends: TunnelOptions,
    /// The bridge that gets the tunnel as a port; a missing one named br* or ovs* is created
    #[arg(long, value_name = "BRIDGE")]
    bridge: Option<IfName>,
    /// The VLAN of that port, untagged in the tunnel
    #[arg(long, value_name = "N")]
    vlan: Option<VlanId>,
    /// vxlan: do not learn MACs from received frames
    #[arg(long)]
    no_learning: bool,
    /// An address of this host on the tunnel; not with --bridge; repeatable
    #[arg(long = "address", value_name = "ADDRESS")]
    #[arg(value_delimiter = ',')]
    addresses: Vec<StaticAddress>,
    /// gre: a subnet behind the other host; repeatable
    #[arg(long = "route", value_name = "SUBNET", value_parser = by(spec::destination))]
    #[arg(value_delimiter = ',')]
    routes: Vec<IpNetwork>,
    /// Print the equivalent iproute2 commands and change nothing
    #[arg(long)]
    pub dry_run: bool,
}

impl Add {
    pub fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        let dry_run = self.dry_run;
        let spec = TunnelSpec {
            learning: !self.no_learning,
            bridge: self.bridge,
            vlan: self.vlan,
            addresses: self.addresses,
            routes: self.routes,
            ..self.ends.spec(self.kind, self.name)
        };
        let (spec, switched) = choice::resolve(ctx, spec)?;
        if switched {
            return run_switched(ctx, out, &spec, dry_run);
        }
        if dry_run {
            return out.commands(tunnels::dry_run(ctx, &spec));
        }
        let added = tunnels::add(ctx, &spec)?;
        let listed = Listed {
            record: Some(added.record),
            found: None,
            port: None,
        };
        let mut view = json!(View::from(&listed));
        view["state"] = "active".into();
        let what = format!("tunnel {}, MTU {}", spec.name, view["mtu"]);
        out.done("made", added.made, view, &what);
        Ok(())
    }
}

fn run_switched(ctx: &Context, out: &Output, spec: &TunnelSpec, dry_run: bool) -> Result<()> {
    if dry_run {
        return out.commands(ovs_tunnel::dry_run(ctx, spec));
    }
    let ovs_tunnel::Added { mtu, made } = ovs_tunnel::add(ctx, spec)?;
    let (name, bridge) = (&spec.name, &spec.bridge);
    let thing = json!({ "name": name, "bridge": bridge, "mtu": mtu, "switch": true });
    out.done("made", made, thing, &format!("tunnel {name}, MTU {mtu}"));
    Ok(())
}
