//! The `netpipe trace` command, which finds where packets stop on a path.
//!
//! A colon in the destination does not always introduce a port: `pid:80` is the process 80, and
//! `fd00::5:80` is an address. A destination can also have several addresses. A `TraceResult` is
//! for one, and its `others` are for the rest.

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

impl RunCommand for TracePathCommand {
    const STORE_ACCESS: StoreAccessMode = StoreAccessMode::Read;

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let exists = |endpoint: &TraceEndpointArg| match endpoint {
            TraceEndpointArg::Target(target) => ctx.resolve_target(target, None).is_ok(),
            _ => false,
        };
        let destination = self.to.into_endpoint_and_port(exists);
        let (to, inline_port) =
            destination.ok_or_else(|| Error::usage("no destination is given"))?;

        let separate_port = self.port.or(self.named_port);
        // The port can be written as `db:5432` or as a separate argument. Giving both is fine if
        // they agree.
        if inline_port.is_some() && separate_port.is_some() && inline_port != separate_port {
            return Err(Error::usage("two ports are given").with_hint("specify only one port"));
        }
        let port = inline_port.or(separate_port);

        let trace_result = trace::trace_and_probe_path(ctx, &self.from, &to, port)?;
        print_report(&trace_result, port, out);
        if !trace_result.reached {
            out.set_exit_status(1);
        }
        Ok(())
    }
}

/// The possible interpretations of a destination that may end with `:PORT`. At least one field is
/// `Some`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct DestinationArg {
    /// The whole argument parsed as an endpoint, without a port.
    without_port: Option<TraceEndpointArg>,
    /// The argument split at its last colon into an endpoint and a port.
    with_port: Option<(TraceEndpointArg, u16)>,
}

impl FromStr for DestinationArg {
    type Err = Error;

    /// Parses a destination. An IPv6 address needs brackets before a port. `pid:80` is a target
    /// without a port, and `netns:vrf:80` can be read both ways.
    fn from_str(text: &str) -> Result<Self> {
        let whole_endpoint = text.parse::<TraceEndpointArg>();

        // Try to split off a port if the whole text is not a valid endpoint, or if the text looks
        // like `KIND:NAME:PORT`.
        let may_have_kind_and_port =
            text.matches(':').count() >= 2 && text.parse::<IpAddr>().is_err();
        if (whole_endpoint.is_err() || may_have_kind_and_port)
            && let Some(endpoint_and_port) = split_endpoint_and_port(text)
        {
            return Ok(Self {
                without_port: whole_endpoint.ok(),
                with_port: Some(endpoint_and_port),
            });
        }

        Ok(Self { without_port: Some(whole_endpoint?), with_port: None })
    }
}

fn split_endpoint_and_port(text: &str) -> Option<(TraceEndpointArg, u16)> {
    let (prefix, port) = text.rsplit_once(':')?;
    let port = port.parse::<u16>().ok().filter(|port| *port > 0)?;
    let unbracketed = prefix.strip_circumfix('[', ']');
    let endpoint = unbracketed.unwrap_or(prefix).parse().ok()?;
    Some((endpoint, port))
}

impl DestinationArg {
    /// Splits the destination argument into an endpoint and an optional port. If the argument is
    /// valid both with and without a port, it is taken as a whole only if `exists` confirms that
    /// such an endpoint exists.
    fn into_endpoint_and_port(
        self,
        exists: impl Fn(&TraceEndpointArg) -> bool,
    ) -> Option<(TraceEndpointArg, Option<u16>)> {
        let Some((endpoint, port)) = self.with_port else {
            return Some((self.without_port?, None));
        };
        if let Some(whole_endpoint) = self.without_port
            && exists(&whole_endpoint)
        {
            return Some((whole_endpoint, None));
        }
        Some((endpoint, Some(port)))
    }
}

fn print_report(trace_result: &trace::TraceResult, port: Option<u16>, out: &ConsolePrinter) {
    out.print_json(trace_result);
    print_hop_table(trace_result, out);

    let mut results = vec![trace_result];
    results.extend(&trace_result.others);
    print_verdicts(&results, port, out);
    print_untested_backends(trace_result, out);

    let notes = BTreeSet::from_iter(results.iter().flat_map(|result| &result.notes));
    for note in notes {
        out.print_line(&format!("{}: {note}", out.colourize(StatusColour::Warn, "note")));
    }

    if results.len() > 1 {
        let reached_count = results.iter().filter(|result| result.reached).count();
        let total = results.len();
        out.print_line(&format!("reached: {reached_count} of {total} addresses"));
    }
}

fn print_hop_table(result: &trace::TraceResult, out: &ConsolePrinter) {
    if result.hops.is_empty() {
        return;
    }
    let rows =
        result.hops.iter().map(|hop| vec![hop.at.clone(), hop.link.clone(), hop.detail.clone()]);
    out.print_table(&split_column_names("AT LINK DETAIL"), rows);
}

/// Lists the service's backends that were not tested because they are not healthy.
fn print_untested_backends(result: &trace::TraceResult, out: &ConsolePrinter) {
    let Some(service) = &result.service else {
        return;
    };
    for backend in service.backends.iter().filter(|backend| !backend.is_healthy()) {
        let state = colourize_backend_state(backend.state, out);
        out.print_line(&format!("left out: {} on {} is {state}", backend.target, backend.host));
    }
}

fn print_verdicts(results: &[&trace::TraceResult], port: Option<u16>, out: &ConsolePrinter) {
    let port_text = port.map_or_default(|port| format!(" port {port}"));
    let hosts = BTreeSet::from_iter(results.iter().filter_map(|result| result.host.as_ref()));
    let is_one_of_several = results.len() > 1;

    for result in results {
        let host = match &result.host {
            Some(host) if hosts.len() > 1 => format!(" on {}", escape_and_truncate(host)),
            _ => String::new(),
        };
        let endpoints =
            format!("{} to {} ({}{port_text}){host}", result.from, result.to, result.address);
        print_verdict_for_address(result, &endpoints, is_one_of_several, out);
    }
}

fn print_verdict_for_address(
    result: &trace::TraceResult,
    endpoints: &str,
    is_one_of_several: bool,
    out: &ConsolePrinter,
) {
    // A result without a `blockage`, the place where the packets stop, is a success.
    let Some(blockage) = &result.blockage else {
        return out
            .print_line(&format!("{}: {endpoints}", out.colourize(StatusColour::Good, "reaches")));
    };

    if is_one_of_several {
        out.print_line(&format!("{}: {endpoints}", out.colourize(StatusColour::Bad, "fails")));
    }

    let indent = if is_one_of_several { "  " } else { "" };
    let label = out.colourize(StatusColour::Bad, "ends");
    out.print_line(&format!("{indent}{label} at {}: {}", blockage.at, blockage.why));
    if let Some(proof) = &blockage.proof {
        out.print_line(&format!("{indent}proof: {proof}"));
    }
    out.print_line(&format!("{indent}hint: {}", blockage.hint));
}

#[cfg(test)]
mod tests {
    use super::DestinationArg;

    #[test]
    fn trailing_port_is_split_off_but_other_colons_are_kept() {
        for (text, endpoint, port) in [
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
            let parsed = text.parse::<DestinationArg>().unwrap().into_endpoint_and_port(|_| false);
            assert_eq!(parsed, Some((endpoint.parse().unwrap(), port)), "{text}");
        }

        for text in ["db:0", "db:65536", "db:", ":80"] {
            assert!(text.parse::<DestinationArg>().is_err(), "{text}");
        }
    }
}
