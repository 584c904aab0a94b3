//! The topology file of `netpipe apply` and `netpipe plan`.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, ValueEnum};

use netpipe_base::{Error, Result, file};
use netpipe_console::output::Output;
use netpipe_console::seconds;
use netpipe_context::Context;
use netpipe_spec::topology::Problems;
use netpipe_spec::{Topology, TopologyName, shown};
use netpipe_sys::host_mounts::locate_container_file;
use netpipe_topology::apply::{self, Options, Prune, Settled};

/// The most bytes a file may have.
const LONGEST: u64 = 8 << 20;

/// How long `--wait` waits without a number, in seconds.
const USUAL_WAIT: &str = "60";

/// The objects that --prune removes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum PruneArg {
    /// Objects of this topology
    Own,
    /// All objects that netpipe created on this host
    All,
}

/// The topology file, and how to apply it.
#[derive(Debug, Args)]
pub struct FileOptions {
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
    prune: Option<PruneArg>,
    /// Replace objects that differ, even if they do not belong to this topology
    #[arg(long)]
    replace: bool,
    /// Wait until the containers are running, for at most SECONDS (60 if omitted)
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = USUAL_WAIT, value_parser = seconds::<u64>(1..=86_400))]
    wait: Option<u64>,
}

impl FileOptions {
    pub fn options(&self) -> Options {
        Options {
            prune: match self.prune {
                None => Prune::No,
                Some(PruneArg::Own) => Prune::Own,
                Some(PruneArg::All) => Prune::All,
            },
            replace: self.replace,
            wait: self.wait.map(Duration::from_secs),
        }
    }

    /// The contents of the file, for this host. The error lists all of its mistakes.
    pub fn read(&self, ctx: &Context, out: &Output) -> Result<Settled> {
        let read = Topology::parse(&self.text()?);
        let mut topology = read.map_err(|problems| self.tell(problems, out))?;
        if let Some(name) = &self.name {
            topology.name = Some(name.clone());
        }
        apply::settle(ctx, topology, &self.options())?.map_err(|problems| self.tell(problems, out))
    }

    fn tell(&self, problems: Problems, out: &Output) -> Error {
        let (shown, count) = (self.shown(), problems.count());
        let mut errors = problems
            .into_sorted()
            .into_iter()
            .map(|problem| problem.in_file(&shown));
        if count <= 1 {
            let none = || Error::usage(format!("`{shown}` is not a topology"));
            return errors.next().unwrap_or_else(none);
        }
        errors.for_each(|error| out.error(&error));
        Error::usage(format!(
            "`{shown}` has {count} mistakes, and nothing was changed"
        ))
    }

    fn shown(&self) -> String {
        match self.file.as_os_str().as_encoded_bytes() {
            b"-" => "standard input".into(),
            _ => shown(&self.file.display().to_string()),
        }
    }

    fn text(&self) -> Result<String> {
        let name = self.shown();
        let cannot = || format!("cannot read `{name}`");
        let bytes = read(&self.file, LONGEST).map_err(|error| match error.kind() {
            ErrorKind::NotFound => Error::not_found(cannot()).because(error),
            _ => Error::failed(cannot()).because(error),
        })?;
        if bytes.len() as u64 > LONGEST {
            return Err(
                Error::usage(format!("`{name}` is longer than {} MiB", LONGEST >> 20))
                    .hint("split it into several topologies"),
            );
        }
        String::from_utf8(bytes).map_err(|error| {
            let valid = error.utf8_error().valid_up_to();
            let before = &error.as_bytes()[..valid];
            let line = 1 + before.iter().filter(|byte| **byte == b'\n').count();
            Error::usage(format!("{name}:{line}: this is not UTF-8 text"))
                .hint("save the file as UTF-8")
        })
    }
}

/// The first bytes of a file, or of standard input for `-`: at the most one more than `most`.
pub fn read(file: &Path, most: u64) -> std::io::Result<Vec<u8>> {
    // A Compose hook may name a file of its sidecar, or one of the host.
    let in_sidecar = locate_container_file(file);
    match file.as_os_str().as_encoded_bytes() {
        b"-" => file::read_up_to(std::io::stdin(), most + 1),
        _ if in_sidecar.exists() => file::read_start(&in_sidecar, most + 1),
        _ => file::read_start(file, most + 1),
    }
}

#[cfg(test)]
mod tests {
    use crate::cli::command;
    use netpipe_spec::topology::keys;

    #[test]
    fn every_option_has_its_key() {
        // Options of the command, not properties of the object.
        const NOT: [&str; 10] = [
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
        ];
        for (words, section) in [
            (&["attach"][..], "attachments"),
            (&["bridge", "add"], "bridges"),
            (&["network", "add"], "networks"),
            (&["tunnel", "add"], "tunnels"),
        ] {
            let mut found = command();
            found.build();
            let found = words
                .iter()
                .fold(&found, |at, word| at.find_subcommand(word).unwrap());
            let keys = keys(section);
            let own = found.get_arguments().filter(|arg| !arg.is_global_set());
            for option in own.filter_map(|arg| arg.get_long()) {
                let known = keys.contains(&option) || NOT.contains(&option);
                assert!(known, "{section} have no key for --{option}");
            }
        }
    }
}
