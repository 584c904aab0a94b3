//! The `netpipe export` command, which writes the host's objects as a topology file.

use clap::Args;

use super::RunCommand;
use netpipe_base::Result;
use netpipe_console::output::ConsolePrinter;
use netpipe_context::{Context, StoreAccessMode};
use netpipe_host::setup::{SetupPaths, man_pages};
use netpipe_spec::TopologyName;
use netpipe_topology::export;

/// Export the networks, bridges, tunnels and attachments of this host as a topology file
///
/// The file contains everything that netpipe created. Applying the file to this host changes
/// nothing, and needs its containers to be running. Applying it to an empty host creates the same
/// objects with the same addresses. --json writes JSON, which `apply` also accepts.
///
/// If the schema of topology files is installed, the first line is a comment that names it. Editors
/// with yaml-language-server then complete and check the file's keys.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe export > topology.yaml
  netpipe export --name shop | netpipe plan -f -")]
pub struct ExportTopologyCommand {
    /// Export only the objects of this topology
    #[arg(long, value_name = "NAME")]
    name: Option<TopologyName>,
}

impl RunCommand for ExportTopologyCommand {
    const STORE_ACCESS: StoreAccessMode = StoreAccessMode::Read;

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let file = export::host_state_to_topology_yaml(ctx, self.name.as_ref())?;
        out.print_json(&file);
        if !out.is_json() {
            out.write_raw((format_schema_comment() + &file.to_yaml()).as_bytes());
        }
        Ok(())
    }
}

fn format_schema_comment() -> String {
    match man_pages::find_installed_schema(&SetupPaths::for_this_host()) {
        Some(path) => format!("# yaml-language-server: $schema={}\n", path.display()),
        None => String::new(),
    }
}
