//! `netpipe trace`

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::str::FromStr;

use clap::Args;

use super::RunCommand;
use super::output_view::colourize_backend_state;
use netpipe_base::{Error, Result};
use netpipe_console::output::{ConsolePrinter, StatusColour, split_column_names};
use netpipe_context::{Context, StoreAccessMode};
use netpipe_observe::trace::{self, TraceEndpointArg};
use netpipe_spec::escape_and_truncate;
use netpipe_spec::options::parse_for_clap;

/// Trace the path between two containers, hosts or addresses, and find where packets stop
///
/// netpipe follows the path through interfaces, bridges, VLANs, tunnels, routers and NAT, and sends
/// a few packets. If the packets do not arrive, the output shows where and why they stop, the
/// evidence, and a command that helps. The exit status is then 1.
///
/// If an access list blocks the connection, the output shows the list and the entry that would
/// allow the connection.
///
/// Each address of a DNS name is tested, on any host, and a container's own DNS server must know
/// the name. For a service, each healthy backend is tested, and then the service address.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe trace web db
  netpipe trace web db:5432
  netpipe trace web 192.0.2.1
  netpipe trace host web
  netpipe trace web host:8080
  netpipe trace web example.org:443")]
pub struct TracePathCommand {
    /// The source: a container, another target, `host`, or the address of one of these
    #[arg(value_parser = parse_for_clap::<TraceEndpointArg>)]
    from: TraceEndpointArg,
    /// The destination: anything that FROM accepts, a service, a DNS name or any IP address,
    /// optionally with `:PORT`. For a tenant's container, an address refers to that tenant's
    /// networks
    #[arg(value_parser = parse_for_clap::<DestinationArg>)]
    to: DestinationArg,
    /// Also check whether a program listens on this TCP port
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// The same as PORT
    #[arg(long = "port", value_name = "PORT", conflicts_with = "port")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    named_port: Option<u16>,
}

/// The readings of a word that may end with a port. It has at least one.
#[derive(Debug, Clone, PartialEq, Eq)]
struct DestinationArg {
    whole: Option<TraceEndpointArg>,
    split: Option<(TraceEndpointArg, u16)>,
}

impl FromStr for DestinationArg {
    type Err = Error;

    /// An address of IPv6 needs brackets before a port. `pid:80` is a target, and `netns:vrf:80` may be one.
    fn from_str(text: &str) -> Result<Self> {
        let whole = text.parse::<TraceEndpointArg>();
        let split = text.rsplit_once(':').and_then(|(before, port)| {
            let has_kind = before.contains(':') && text.parse::<IpAddr>().is_err();
            let port = port.parse().ok().filter(|port| *port > 0);
            let bare = before.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
            let spot = bare.unwrap_or(before).parse().ok();
            spot.zip(port).filter(|_| whole.is_err() || has_kind)
        });
        let whole = match split {
            Some(_) => whole.ok(),
            None => Some(whole?),
        };
        Ok(Self { whole, split })
    }
}

impl DestinationArg {
    fn into_endpoint_and_port(
        self,
        exists: impl Fn(&TraceEndpointArg) -> bool,
    ) -> Option<(TraceEndpointArg, Option<u16>)> {
        let whole = self.whole.filter(|it| self.split.is_none() || exists(it));
        let split = self.split.map(|(spot, port)| (spot, Some(port)));
        whole.map(|spot| (spot, None)).or(split)
    }
}

impl RunCommand for TracePathCommand {
    const STORE_ACCESS: StoreAccessMode = StoreAccessMode::Read;

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let exists = |spot: &TraceEndpointArg| matches!(spot, TraceEndpointArg::Target(it) if ctx.resolve_target(it, None).is_ok());
        let chosen = self.to.into_endpoint_and_port(exists);
        let (to, own) = chosen.ok_or_else(|| Error::usage("no destination is given"))?;
        let apart = self.port.or(self.named_port);
        if own.zip(apart).is_some_and(|(own, apart)| own != apart) {
            return Err(Error::usage("two ports are given").with_hint("specify only one port"));
        }
        let port = own.or(apart);
        let found = trace::trace_and_probe_path(ctx, &self.from, &to, port)?;
        out.print_json(&found);
        let hops = found.way.iter();
        let rows = hops.map(|hop| vec![hop.at.clone(), hop.link.clone(), hop.detail.clone()]);
        if !found.way.is_empty() {
            out.print_table(&split_column_names("AT LINK DETAIL"), rows);
        }
        let port = port.map(|port| format!(" port {port}")).unwrap_or_default();
        let all: Vec<_> = std::iter::once(&found).chain(&found.others).collect();
        let hosts = BTreeSet::from_iter(all.iter().filter_map(|one| one.host.as_ref()));
        for one in &all {
            let host = one.host.as_deref().filter(|_| hosts.len() > 1);
            let host = host
                .map(|it| format!(" on {}", escape_and_truncate(it)))
                .unwrap_or_default();
            let ends = format!("{} to {} ({}{port}){host}", one.from, one.to, one.address);
            print_trace_result(one, &ends, all.len() > 1, out);
        }
        let backends = found.service.iter().flat_map(|service| &service.backends);
        for one in backends.filter(|one| !one.is_healthy()) {
            let state = colourize_backend_state(one.state, out);
            out.print_line(&format!(
                "left out: {} on {} is {state}",
                one.target, one.host
            ));
        }
        let notes = BTreeSet::from_iter(all.iter().flat_map(|one| &one.notes));
        for note in notes {
            out.print_line(&format!(
                "{}: {note}",
                out.colourize(StatusColour::Warn, "note")
            ));
        }
        if all.len() > 1 {
            let reached = all.iter().filter(|one| one.reached).count();
            let total = all.len();
            out.print_line(&format!("reached: {reached} of {total} addresses"));
        }
        if !found.reached {
            out.set_exit_status(1);
        }
        Ok(())
    }
}

fn print_trace_result(
    found: &trace::TraceResult,
    ends: &str,
    is_one_of_several: bool,
    out: &ConsolePrinter,
) {
    let Some(stop) = &found.stop else {
        return out.print_line(&format!(
            "{}: {ends}",
            out.colourize(StatusColour::Good, "reaches")
        ));
    };
    if is_one_of_several {
        out.print_line(&format!(
            "{}: {ends}",
            out.colourize(StatusColour::Bad, "fails")
        ));
    }
    let indent = if is_one_of_several { "  " } else { "" };
    let word = out.colourize(StatusColour::Bad, "ends");
    out.print_line(&format!("{indent}{word} at {}: {}", stop.at, stop.why));
    if let Some(proof) = &stop.proof {
        out.print_line(&format!("{indent}proof: {proof}"));
    }
    out.print_line(&format!("{indent}hint: {}", stop.hint));
}

#[cfg(test)]
mod tests {
    use super::DestinationArg;

    #[test]
    fn a_port_is_told_from_the_colons_of_targets_and_addresses() {
        for (text, spot, port) in [
            ("db:5432", "db", Some(5432)),
            ("host:80", "host", Some(80)),
            ("10.0.0.5:80", "10.0.0.5", Some(80)),
            ("[fd00::5]:80", "fd00::5", Some(80)),
            ("fd00::5:80", "fd00::5:80", None),
            ("cgroup:lxc/web:80", "cgroup:lxc/web", Some(80)),
            ("pid:80", "pid:80", None),
            ("pid:80:81", "pid:80", Some(81)),
            ("netns:blue:80", "netns:blue", Some(80)),
        ] {
            let found = text
                .parse::<DestinationArg>()
                .unwrap()
                .into_endpoint_and_port(|_| false);
            assert_eq!(found, Some((spot.parse().unwrap(), port)), "{text}");
        }
        for text in ["db:0", "db:65536", "db:", ":80"] {
            assert!(text.parse::<DestinationArg>().is_err(), "{text}");
        }
    }
}
