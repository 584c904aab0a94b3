//! The `netpipe netns` commands, which manage the same named network namespaces as `ip netns`.

use clap::{Args, Subcommand};

use super::RunCommand;
use super::output_view::define_json_view;
use netpipe_base::Result;
use netpipe_console::output::ConsolePrinter;
use netpipe_context::{Context, StoreAccessMode};
use netpipe_host::netns::{self, NamedNetns};
use netpipe_spec::options::parse_for_clap;
use netpipe_spec::{Target, comma_list_or_dash};

/// Create, remove and list named network namespaces
///
/// `ip netns` shows and uses the same namespaces.
#[derive(Debug, Subcommand)]
pub enum NetnsCommand {
    /// Create a network namespace, which other commands accept as the target netns:NAME
    #[command(visible_alias = "create")]
    Add(NetnsNameArg),
    /// Remove a network namespace that has no attachments
    #[command(visible_alias = "rm")]
    Del(NetnsNameArg),
    /// List the network namespaces of this host and their attachments
    #[command(visible_alias = "ls")]
    List,
}

#[derive(Debug, Args)]
pub struct NetnsNameArg {
    /// The name of the namespace, without netns:
    #[arg(value_parser = parse_netns_name)]
    name: String,
}

define_json_view! {
    NetnsView of named_netns: NamedNetns {
        name: &'a str = &named_netns.name,
        /// Whether the name refers to a namespace, rather than to a leftover file.
        namespace: bool = named_netns.is_valid,
        attachments: Vec<&'a str> =
            named_netns.attachments.iter().map(|record| record.owner.ifname.as_str()).collect(),
    }
}

/// Validates a namespace name by the rules for the target `netns:NAME`.
fn parse_netns_name(text: &str) -> std::result::Result<String, String> {
    match parse_for_clap::<Target>(&format!("netns:{text}"))? {
        Target::Netns(name) => Ok(name),
        other => Err(format!("`{other}` is not a valid name")),
    }
}

impl RunCommand for NetnsCommand {
    fn store_access(&self) -> StoreAccessMode {
        StoreAccessMode::from_read_only_flag(matches!(self, Self::List))
    }

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        match self {
            Self::Add(NetnsNameArg { name }) => {
                netns::add(ctx, &name)?;
                out.print_change_status_by_kind_and_name("made", true, "netns", &name);
            }
            Self::Del(NetnsNameArg { name }) => {
                netns::delete(ctx, &name)?;
                out.print_change_status_by_kind_and_name("removed", true, "netns", &name);
            }
            Self::List => {
                let namespaces = netns::list(ctx)?;
                out.print_json_or_table(
                    "NETNS ATTACHED",
                    namespaces.iter().map(NetnsView::from),
                    format_table_row,
                );
            }
        }
        Ok(())
    }
}

fn format_table_row(row: &NetnsView<'_>) -> Vec<String> {
    let attached = if row.namespace {
        comma_list_or_dash(&row.attachments)
    } else {
        "(no namespace behind the name)".into()
    };
    vec![netpipe_spec::escape_and_truncate(row.name), attached]
}
