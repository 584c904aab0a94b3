//! `netpipe netns`

use clap::{Args, Subcommand};

use super::Run;
use super::view::view;
use netpipe_base::Result;
use netpipe_console::output::Output;
use netpipe_context::Context;
use netpipe_host::netns::{self, Named};
use netpipe_spec::options::grammar;
use netpipe_spec::{Target, commas};

/// Create, remove and list named network namespaces
///
/// `ip netns` shows and uses the same namespaces.
#[derive(Debug, Subcommand)]
pub enum Netns {
    /// Create a network namespace, which other commands accept as the target netns:NAME
    #[command(visible_alias = "create")]
    Add(Name),
    /// Remove a network namespace that has no attachments
    #[command(visible_alias = "rm")]
    Del(Name),
    /// List the network namespaces of this host and their attachments
    #[command(visible_alias = "ls")]
    List,
}

#[derive(Debug, Args)]
pub struct Name {
    /// The name of the namespace, without netns:
    #[arg(value_parser = name)]
    name: String,
}

view! {
    Row of named: Named {
        name: &'a str = &named.name,
        namespace: bool = named.namespace,
        attachments: Vec<&'a str> =
            named.attachments.iter().map(|record| record.owner.ifname.as_str()).collect(),
    }
}

/// A name by the grammar of TARGET.
fn name(text: &str) -> std::result::Result<String, String> {
    match grammar::<Target>(&format!("netns:{text}"))? {
        Target::Netns(name) => Ok(name),
        other => Err(format!("`{other}` is not a valid name")),
    }
}

impl Run for Netns {
    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        match self {
            Self::Add(Name { name }) => {
                netns::add(ctx, &name)?;
                out.done_named("made", true, "netns", &name);
            }
            Self::Del(Name { name }) => {
                netns::del(ctx, &name)?;
                out.done_named("removed", true, "netns", &name);
            }
            Self::List => {
                let all = netns::list(ctx)?;
                out.list("NETNS ATTACHED", all.iter().map(Row::from), cells);
            }
        }
        Ok(())
    }
}

fn cells(row: &Row<'_>) -> Vec<String> {
    let attached = match row.namespace {
        true => commas(&row.attachments),
        false => "(no namespace behind the name)".into(),
    };
    vec![netpipe_spec::shown(row.name), attached]
}
