//! `netpipe man`

use std::fmt::Write as _;
use std::io::Write as _;
use std::path::PathBuf;
use std::{fs, process};

use clap::{Args, Command};
use clap_mangen::Man as Page;

use super::help;
use netpipe_base::{Context as _, Error, Result};
use netpipe_console::output::Output;
use netpipe_host::setup::manual::TITLE;
use netpipe_spec::shown;

/// The reference on a page without a parent.
const RELATED: [&str; 4] = ["docker (1)", "bridge (8)", "ip-link (8)", "ip-netns (8)"];

/// Show a manual page, or write all manual pages to a directory
///
/// In a terminal, man(1) shows the page. If the output is a pipe or a file, netpipe writes the
/// page's source.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe man attach
  netpipe man bridge add > netpipe-bridge-add.1
  netpipe man --dir /usr/local/share/man/man1")]
pub struct Man {
    /// The subcommand, such as `bridge add` [default: netpipe itself]
    #[arg(num_args = 0.., value_name = "SUBCOMMAND")]
    subcommand: Vec<String>,
    /// Write the pages of all commands into this directory
    #[arg(long, value_name = "DIR", conflicts_with = "subcommand")]
    dir: Option<PathBuf>,
}

impl Man {
    pub fn run(self, out: &Output) -> Result<()> {
        if let Some(dir) = &self.dir {
            fs::create_dir_all(dir).or_failed(|| format!("cannot create `{}`", dir.display()))?;
            return pages()?.into_iter().try_for_each(|(name, text)| {
                let path = dir.join(name);
                fs::write(&path, text).or_failed(|| format!("cannot write `{}`", path.display()))
            });
        }
        let root = root();
        let mut parents = Vec::new();
        let mut command = &root;
        for name in &self.subcommand {
            parents.push(page_name(command));
            command = command.find_subcommand(name).ok_or_else(|| {
                Error::usage(format!("there is no subcommand `{}`", shown(name)))
                    .hint("`netpipe --help` lists the commands")
            })?;
        }
        let page = render(command, &parents)?;
        if !Output::is_terminal() {
            out.raw(page.as_bytes());
        } else if !shown_by_man(&page) {
            let help = command.clone().render_long_help();
            out.raw(help.to_string().as_bytes());
        }
        Ok(())
    }
}

/// Shows a page with man(1), if that is there.
fn shown_by_man(page: &str) -> bool {
    let mut man = process::Command::new("man");
    let Ok(mut man) = man.args(["-l", "-"]).stdin(process::Stdio::piped()).spawn() else {
        return false;
    };
    if let Some(mut input) = man.stdin.take() {
        // A pager that is closed early reads no further.
        let _ = input.write_all(page.as_bytes());
    }
    man.wait().is_ok_and(|status| status.success())
}

fn page_name(command: &Command) -> &str {
    command.get_display_name().unwrap_or(command.get_name())
}

fn root() -> Command {
    help::arranged(super::command().disable_help_subcommand(true))
}

/// The file name and the text of each page: netpipe's own, one for each command with all its subcommands, and aliases.
pub(super) fn pages() -> Result<Vec<(String, String)>> {
    let root = root();
    let commands = root.get_subcommands().map(|it| (it, &["netpipe"][..]));
    let page = |(it, parents)| Ok((format!("{}.1", page_name(it)), render(it, parents)?));
    let aliases = root.get_subcommands().flat_map(|it| aliases(it, it));
    std::iter::once((&root, &[][..]))
        .chain(commands)
        .map(page)
        .chain(aliases.map(Ok))
        .collect()
}

/// For each subcommand at any depth, a file that leads man(1) to the page of `top`. `setup` knows its files by the title.
fn aliases(command: &Command, top: &Command) -> Vec<(String, String)> {
    let text = format!(".so man1/{}.1\n.\\\" {TITLE}\n", page_name(top));
    let alias = |it| (format!("{}.1", page_name(it)), text.clone());
    let below = command.get_subcommands().flat_map(|it| aliases(it, top));
    command.get_subcommands().map(alias).chain(below).collect()
}

/// One page. It carries no date, so that the same source gives the same page.
fn render(command: &Command, parents: &[&str]) -> Result<String> {
    let mut page = format!(
        ".ie \\n(.g .ds Aq \\(aq\n.el .ds Aq '\n\
         .TH {} 1 \"\" \"netpipe {}\" {TITLE}\n",
        page_name(command).to_uppercase(),
        env!("CARGO_PKG_VERSION")
    );
    page.push_str(&generated(command, Page::render_name_section)?);
    page.push_str(&body(command)?);
    if !parents.is_empty() {
        add_subcommands(command, &mut page)?;
    } else {
        let subcommands = generated(command, Page::render_subcommands_section)?;
        page.push_str(&emphasized(&subcommands));
    }
    section(&mut page, "SEE ALSO");
    let pages = match parents {
        [] => RELATED.map(String::from).into(),
        _ => Vec::from_iter(parents.iter().take(2).map(|name| format!("{name} (1)"))),
    };
    let _ = writeln!(page, ".BR {}", pages.join(" ,\n.BR "));
    Ok(page)
}

/// Adds a section for each subcommand, without the options that it has from its parents.
fn add_subcommands(command: &Command, page: &mut String) -> Result<()> {
    for below in command.get_subcommands().filter(|it| !it.is_hide_set()) {
        let own = below.clone().mut_args(|arg| {
            let is_inherited = arg.is_global_set() || arg.get_id() == "help";
            if is_inherited { arg.hide(true) } else { arg }
        });
        section(page, below.get_bin_name().unwrap_or_default());
        let about = below
            .get_about()
            .filter(|_| below.get_long_about().is_some());
        page.extend(about.map(|it| emphasized(&escaped(&it.to_string()))));
        page.push_str(&format!("\n{}", body(&own)?).replace("\n.SH ", "\n.SS ")[1..]);
        add_subcommands(below, page)?;
    }
    Ok(())
}

type Part = fn(&Page, &mut dyn std::io::Write) -> std::io::Result<()>;

fn generated(command: &Command, part: Part) -> Result<String> {
    let with_headings = command.clone().mut_args(|arg| match arg.is_positional() {
        true => arg.help_heading("Arguments"),
        false => arg,
    });
    let mut text = Vec::new();
    part(&Page::new(with_headings), &mut text).or_failed(|| "cannot render the page".into())?;
    Ok(body_of(&String::from_utf8_lossy(&text)))
}

/// The usage, description, options and examples of a command.
fn body(command: &Command) -> Result<String> {
    let (usage, mut page) = (command.clone().render_usage().to_string(), String::new());
    section(&mut page, "SYNOPSIS");
    let usage = usage.trim_start_matches("Usage: ");
    let _ = writeln!(page, ".B {}", escaped(usage));
    section(&mut page, "DESCRIPTION");
    page.push_str(&emphasized(&description(command)));
    let options = generated(command, Page::render_options_section)?;
    page.push_str(&emphasized(&options));
    let long = command.get_after_long_help();
    let further = long.or_else(|| command.get_after_help());
    for text in further.into_iter().chain(command.get_before_long_help()) {
        page.push_str(&sections(&text.to_string()));
    }
    Ok(page)
}

/// A generated part without the preamble that each one repeats.
fn body_of(text: &str) -> String {
    let body = text.find(".SH").and_then(|start| text.get(start..));
    body.unwrap_or_default().to_owned()
}

fn section(page: &mut String, title: &str) {
    let _ = writeln!(page, ".SH \"{}\"", title.to_uppercase());
}

/// The description of a command: the paragraphs below the summary, or the summary itself.
fn description(command: &Command) -> String {
    let long = command.get_long_about().map(ToString::to_string);
    let short = command.get_about().map(ToString::to_string);
    let text = long.or(short).unwrap_or_default();
    let below = text.split_once("\n\n").map_or(&*text, |(_, rest)| rest);
    let paragraphs: Vec<_> = below.split("\n\n").map(escaped).collect();
    paragraphs.join("\n.PP\n") + "\n"
}

/// The sections of a help's tail: a line that ends with a colon is a heading, what is
/// indented below it stays as it is.
fn sections(text: &str) -> String {
    let mut page = String::new();
    for block in text.split("\n\n") {
        let (title, body) = block.split_once(":\n").unwrap_or(("Notes", block));
        section(&mut page, title);
        page.push_str(".nf\n");
        for line in body.lines() {
            let _ = writeln!(page, "{}", escaped(line.strip_prefix("  ").unwrap_or(line)));
        }
        page.push_str(".fi\n");
    }
    page
}

/// Text as roff takes it: no escapes, no requests, hyphens that can be copied.
fn escaped(text: &str) -> String {
    let plain = text.replace('\\', "\\e").replace('-', "\\-");
    let lines = plain
        .lines()
        .map(|line| match line.starts_with(['.', '\'']) {
            true => format!("\\&{line}"),
            false => line.to_owned(),
        });
    lines.collect::<Vec<_>>().join("\n")
}

/// Sets what is between backquotes in bold, line by line.
fn emphasized(text: &str) -> String {
    let lines: Vec<_> = text.lines().map(emphasized_line).collect();
    lines.join("\n") + "\n"
}

fn emphasized_line(line: &str) -> String {
    let parts: Vec<_> = line.split('`').collect();
    if parts.len() % 2 == 0 {
        return line.to_owned();
    }
    let mut out = String::new();
    for (nth, part) in parts.into_iter().enumerate() {
        match nth % 2 {
            0 => out.push_str(part),
            _ => {
                let _ = write!(out, "\\fB{part}\\fR");
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::{emphasized_line, escaped, sections};

    #[test]
    fn text_cannot_become_a_request() {
        assert_eq!(escaped(".so /etc/passwd"), "\\&.so /etc/passwd");
        assert_eq!(escaped("a\\b --x"), "a\\eb \\-\\-x");
    }

    #[test]
    fn backquotes_become_bold_in_pairs_alone() {
        assert_eq!(emphasized_line("a `b` c"), "a \\fBb\\fR c");
        assert_eq!(emphasized_line("a `b c"), "a `b c");
    }

    #[test]
    fn headings_become_sections() {
        assert_eq!(
            sections("Exit status:\n  0  done\n\nFiles:\n  /x"),
            ".SH \"EXIT STATUS\"\n.nf\n0  done\n.fi\n.SH \"FILES\"\n.nf\n/x\n.fi\n"
        );
    }
}
