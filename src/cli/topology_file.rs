//! Reads the topology file for `netpipe apply` and `netpipe plan`.
//!
//! The file is checked in two rounds before anything changes: first for its syntax, and then
//! against this host. Each round reports all of its problems at once.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use clap::{Args, ValueEnum};

use netpipe_base::{Error, Result, decode_text, file};
use netpipe_console::output::ConsolePrinter;
use netpipe_console::seconds_parser;
use netpipe_context::Context;
use netpipe_spec::topology::FileProblems;
use netpipe_spec::{
    AttachLinkOptions, BridgeOptions, NetworkAddOptions, OptionSpelling, OptionSyntax,
    TrafficShape, TunnelEncapOptions, TunnelLinkOptions,
};
use netpipe_spec::{Topology, TopologyName, escape_and_truncate};
use netpipe_sys::host_mount_namespace::path_into_own_container_root;
use netpipe_topology::apply::{self, ApplyOptions, PruneMode, ResolvedTopology};

const MAX_TOPOLOGY_FILE_BYTES: u64 = 8 << 20;

const DEFAULT_WAIT_SECS: &str = "60";

/// The objects that --prune removes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum PruneScopeArg {
    /// Objects of this topology
    Own,
    /// All objects that netpipe created on this host
    All,
}

/// The topology file, and how to apply it.
#[derive(Debug, Args)]
pub struct TopologyApplyArgs {
    /// The topology file; use - for standard input
    #[arg(short, long)]
    file: PathBuf,
    /// The topology's name [default: `name` in the file]
    #[arg(long, value_name = "NAME")]
    name: Option<TopologyName>,
    /// Remove the topology's objects that are no longer in the file; --prune=all removes everything
    /// else that netpipe created on this host
    #[arg(long, value_name = "WHAT", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "own", value_enum)]
    prune: Option<PruneScopeArg>,
    /// Replace objects that differ, even if they do not belong to this topology
    #[arg(long)]
    replace: bool,
    /// Wait until the containers are running, for at most SECONDS (60 if omitted)
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = DEFAULT_WAIT_SECS, value_parser = seconds_parser::<u64>(1..=86_400))]
    wait: Option<u64>,
}

impl TopologyApplyArgs {
    pub fn to_apply_options(&self) -> ApplyOptions {
        ApplyOptions {
            prune: match self.prune {
                None => PruneMode::No,
                Some(PruneScopeArg::Own) => PruneMode::Own,
                Some(PruneScopeArg::All) => PruneMode::All,
            },
            replace: self.replace,
            wait: self.wait.map(Duration::from_secs),
        }
    }

    pub fn load_topology(&self, ctx: &Context, out: &ConsolePrinter) -> Result<ResolvedTopology> {
        let parsed = Topology::parse(&self.read_file_text()?);
        let mut topology = parsed.map_err(|problems| self.report_problems(problems, out))?;
        if let Some(name) = &self.name {
            topology.name = Some(name.clone());
        }

        // The outer error is a failure to carry out the validation. The inner one lists the
        // problems in the file.
        apply::resolve_and_validate(ctx, topology, &self.to_apply_options())?
            .map_err(|problems| self.report_problems(problems, out))
    }

    /// Converts the problems found in the topology file into one error. A single problem is
    /// returned directly. Several problems are printed here, and the returned error only counts
    /// them.
    fn report_problems(&self, problems: FileProblems, out: &ConsolePrinter) -> Error {
        let file_name = self.file_display_name();
        let count = problems.count();
        let mut errors = problems
            .into_sorted()
            .into_iter()
            .map(|problem| respell_for_file(&problem.into_located_error(&file_name)));
        if count <= 1 {
            let generic_error = || Error::usage(format!("`{file_name}` is not a topology"));
            return errors.next().unwrap_or_else(generic_error);
        }

        for error in errors {
            out.print_error(&error);
        }
        Error::usage(format!("`{file_name}` has {count} errors, and nothing was changed"))
    }

    fn file_display_name(&self) -> String {
        match self.file.as_os_str().as_encoded_bytes() {
            b"-" => "standard input".into(),
            _ => escape_and_truncate(&self.file.display().to_string()),
        }
    }

    fn read_file_text(&self) -> Result<String> {
        let name = self.file_display_name();
        let bytes = read_file_or_stdin(&self.file, MAX_TOPOLOGY_FILE_BYTES).map_err(|error| {
            let message = format!("cannot read `{name}`");
            match error.kind() {
                ErrorKind::NotFound => Error::not_found(message).with_cause(error),
                _ => Error::failed(message).with_cause(error),
            }
        })?;

        if bytes.len() as u64 > MAX_TOPOLOGY_FILE_BYTES {
            return Err(Error::usage(format!(
                "`{name}` is longer than {} MiB",
                MAX_TOPOLOGY_FILE_BYTES >> 20
            ))
            .with_hint("split it into several topologies"));
        }

        decode_text(bytes, &name)
    }
}

/// Reads a file, or standard input for `-`. Returns at most `max_bytes + 1` bytes, so that the
/// caller can detect an oversized file.
pub fn read_file_or_stdin(file: &Path, max_bytes: u64) -> std::io::Result<Vec<u8>> {
    // When Docker Compose runs netpipe in a helper container, the sidecar, the path may refer to a
    // file in that container or on the host. The container's file takes precedence.
    let sidecar_path = path_into_own_container_root(file);
    match file.as_os_str().as_encoded_bytes() {
        b"-" => file::read_stream_truncated(std::io::stdin(), max_bytes + 1),
        _ if sidecar_path.exists() => file::read_first_bytes(&sidecar_path, max_bytes + 1),
        _ => file::read_first_bytes(file, max_bytes + 1),
    }
}

/// Returns `error` with its options written as the keys of a topology file.
pub(super) fn respell_for_file(error: &Error) -> Error {
    static SPELLING: LazyLock<OptionSpelling> = LazyLock::new(|| {
        OptionSpelling::new(OptionSyntax::Yaml)
            .with_options::<AttachLinkOptions>()
            .with_options::<NetworkAddOptions>()
            .with_options::<BridgeOptions>()
            .with_options::<TunnelEncapOptions>()
            .with_options::<TunnelLinkOptions>()
            .with_keys(TrafficShape::option_names().map(|name| name.trim_start_matches('-')))
            // `apply` has this option itself.
            .without(["replace"])
    });
    SPELLING.respell_error(error)
}

#[cfg(test)]
mod tests {
    use crate::cli::build_clap_command;
    use netpipe_spec::topology::section_key_names;

    #[test]
    fn every_option_has_its_key() {
        // These options control the command and are not properties of the object, so they have no
        // key in a topology file.
        const CLI_ONLY_OPTIONS: [&str; 12] = [
            "help",
            "dry-run",
            "exact",
            "hold",
            "background",
            "detach",
            "no-in",
            "no-out",
            "no-service",
            "no-exit",
            "no-internal",
            "no-port-security",
        ];

        for (path, section) in [
            (&["attach"][..], "attachments"),
            (&["bridge", "add"], "bridges"),
            (&["network", "add"], "networks"),
            (&["tunnel", "add"], "tunnels"),
        ] {
            let mut root = build_clap_command();
            root.build();
            let command =
                path.iter().fold(&root, |parent, name| parent.find_subcommand(name).unwrap());

            let keys = section_key_names(section);
            let own_args = command.get_arguments().filter(|arg| !arg.is_global_set());
            for option in own_args.filter_map(|arg| arg.get_long()) {
                let has_key = keys.contains(&option) || CLI_ONLY_OPTIONS.contains(&option);
                assert!(has_key, "{section} have no key for --{option}");
            }
        }
    }
}
