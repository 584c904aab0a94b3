//! The `netpipe batch` command, which runs a file of attach commands.
//!
//! All lines are parsed before anything is attached, so a syntax error in the last line changes
//! nothing. After that, a failed attachment does not stop the others.

use std::path::PathBuf;

use clap::{Args, CommandFactory as _, FromArgMatches as _};

use super::attach::{self, AttachCommand, AttachOutcomeView};
use super::{Cli, Command, RunCommand, topology_file};
use netpipe_attach::attach::batch;
use netpipe_attach::dhcp::renewer_process;
use netpipe_base::{Error, Result, ResultExt as _, decode_text, non_comment_lines};
use netpipe_console::output::ConsolePrinter;
use netpipe_context::Context;

const MAX_BATCH_FILE_BYTES: u64 = 8 << 20;

/// A parsed command takes a hundred times the bytes of its line, so the file's size is no bound.
const MAX_COMMANDS: usize = 65_536;
const MAX_LINE_BYTES: usize = 1 << 20;

/// Attach many containers from a file of attach commands
///
/// Each line of the file is an attach command, such as `attach web br0 10.0.0.5/24`. netpipe skips
/// blank lines and lines that start with #, and reads the whole file before it changes anything. If
/// an attachment fails, netpipe rolls it back and continues with the others.
#[derive(Debug, Args)]
pub struct BatchAttachCommand {
    /// The file with the attach commands; use - for standard input
    file: PathBuf,
}

impl RunCommand for BatchAttachCommand {
    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let lines = parse_batch_file(&self.read_file()?)?;
        let mut requests = Vec::with_capacity(lines.len());
        for (line_number, attach) in &lines {
            let request = attach
                .clone()
                .into_request(ctx)
                .map_err(|error| error.with_prefix(&format!("line {line_number}")))?;
            requests.push(request);
        }

        let progress_bar = out.progress_bar(requests.len(), "attaching");
        let outcomes = batch::attach_all(ctx, &requests, |completed| {
            progress_bar.set_position(completed as u64);
        });
        progress_bar.finish_and_clear();

        let mut errors = Vec::new();
        let mut attached = Vec::new();
        for ((line_number, _), outcome) in lines.iter().zip(outcomes) {
            match outcome {
                Ok(outcome) => attached.push(outcome),
                Err(error) => errors.push((*line_number, error)),
            }
        }

        let views: Vec<_> = attached.iter().map(AttachOutcomeView::from).collect();
        out.print_json(&views);
        for outcome in &attached {
            attach::print_outcome_and_differences(outcome, out);
        }
        attach::warn_if_restart_loses_links(ctx, attached.iter().map(|outcome| &outcome.record));
        renewer_process::warn_if_leases_will_expire(
            ctx,
            attached.iter().map(|outcome| &outcome.record),
        );

        batch::combine_line_errors(errors, lines.len())
    }
}

impl BatchAttachCommand {
    fn read_file(&self) -> Result<String> {
        let bytes = topology_file::read_file_or_stdin(&self.file, MAX_BATCH_FILE_BYTES)
            .or_file_error("read", &self.file)?;
        if bytes.len() as u64 > MAX_BATCH_FILE_BYTES {
            let message =
                format!("`{}` is longer than {MAX_BATCH_FILE_BYTES} bytes", self.file.display());
            return Err(Error::usage(message));
        }

        decode_text(bytes, &self.file.display().to_string())
    }
}

fn parse_batch_file(text: &str) -> Result<Vec<(usize, AttachCommand)>> {
    if non_comment_lines(text).nth(MAX_COMMANDS).is_some() {
        let message = format!("the file has more than {MAX_COMMANDS} commands");
        return Err(Error::usage(message).with_hint("split it into several"));
    }

    // Building the definition takes much longer than parsing a line with it.
    let mut definition = Cli::command();
    let mut commands = Vec::new();
    for (line_number, line) in non_comment_lines(text) {
        commands.push((line_number, parse_attach_line(&mut definition, line_number, line)?));
    }
    Ok(commands)
}

fn parse_attach_line(
    definition: &mut clap::Command,
    line_number: usize,
    line: &str,
) -> Result<AttachCommand> {
    let usage_error = |reason: &str| {
        Error::usage(format!("line {line_number}: {reason}"))
            .with_hint("each line is an attach command such as: attach web br0 10.0.0.5/24")
    };

    if line.len() > MAX_LINE_BYTES {
        return Err(usage_error("the line is longer than 1 MiB"));
    }
    let args = shlex::split(line).ok_or_else(|| usage_error("a quote is not closed"))?;
    let cli = definition
        .try_get_matches_from_mut(std::iter::once("netpipe".to_owned()).chain(args))
        .and_then(|mut matches| Cli::from_arg_matches_mut(&mut matches))
        .map_err(|error| usage_error(error.to_string().trim_start_matches("error: ").trim()))?;

    let Command::Attach(attach) = cli.command else {
        return Err(usage_error("the line is not an attach command"));
    };
    if let Some(option) = attach.find_unbatchable_option() {
        return Err(usage_error(&format!("{option} cannot be used in a batch")));
    }
    Ok(*attach)
}

#[cfg(test)]
mod tests {
    use super::parse_batch_file;

    #[test]
    fn reads_commands_and_skips_the_rest() {
        let text =
            "# two\nattach web br0 10.0.0.5/24\n\n  attach 'db' br0 auto --subnet 10.0.0.0/24\n";
        let numbers: Vec<_> =
            parse_batch_file(text).unwrap().iter().map(|(line_number, _)| *line_number).collect();
        assert_eq!(numbers, [2, 4]);
    }

    #[test]
    fn a_comment_ends_at_each_kind_of_line_end() {
        for end in ["\n", "\r\n", "\r"] {
            let text = ["# one", "", "attach web br0 10.0.0.5/24", ""].join(end);
            assert!(matches!(parse_batch_file(&text).unwrap()[..], [(3, _)]), "{text:?}");
        }
    }

    #[test]
    fn names_the_line_that_is_wrong() {
        for bad in [
            "\ndetach web",
            "\nattach web",
            "\nattach 'web br0",
            "\nattach web br0 none --dry-run",
            "\nnonsense",
        ] {
            let error = parse_batch_file(bad).unwrap_err().to_string();
            assert!(error.starts_with("line 2: "), "{error}");
        }
    }
}
