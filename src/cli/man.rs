//! The `netpipe man` command, which renders manual pages from the clap definition.
//!
//! Each command has one page that also covers its subcommands, so `netpipe-bridge-add.1` merely
//! redirects to `netpipe-bridge.1`. `clap_mangen` renders some sections, and this file writes the
//! rest in roff, with the macros of man(7).

use std::fmt::Write as _;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::{fs, process};

use clap::{Args, Command};
use clap_mangen::Man as Page;

use super::help;
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_console::output::ConsolePrinter;
use netpipe_host::setup::man_pages::MAN_PAGE_TITLE;
use netpipe_spec::escape_and_truncate;

const SEE_ALSO_PAGES: [&str; 4] = ["docker (1)", "bridge (8)", "ip-link (8)", "ip-netns (8)"];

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
pub struct ManCommand {
    /// The subcommand, such as `bridge add` [default: netpipe itself]
    #[arg(num_args = 0.., value_name = "SUBCOMMAND")]
    subcommand: Vec<String>,
    /// Write the pages of all commands into this directory
    #[arg(long, value_name = "DIR", conflicts_with = "subcommand")]
    dir: Option<PathBuf>,
}

impl ManCommand {
    pub fn run(self, out: &ConsolePrinter) -> Result<()> {
        if let Some(dir) = &self.dir {
            return write_all_pages(dir);
        }

        // Walk down to the requested subcommand, and note the pages on the way for the section SEE
        // ALSO.
        let root = build_root_command();
        let mut parents = Vec::new();
        let mut command = &root;
        for name in &self.subcommand {
            parents.push(page_name(command));
            command = command.find_subcommand(name).ok_or_else(|| {
                Error::usage(format!("no such subcommand: {}", escape_and_truncate(name)))
                    .with_hint("`netpipe --help` lists the commands")
            })?;
        }

        let page = render_page(command, &parents)?;
        if !ConsolePrinter::is_terminal() {
            out.write_raw(page.as_bytes());
        } else if !try_display_with_man(&page) {
            // man(1) is missing or has failed, and roff source is hard to read, so show the long
            // help instead.
            let help = command.clone().render_long_help();
            out.write_raw(help.to_string().as_bytes());
        }
        Ok(())
    }
}

fn write_all_pages(dir: &Path) -> Result<()> {
    fs::create_dir_all(dir).or_fail_with(|| format!("cannot create `{}`", dir.display()))?;
    for (name, text) in render_all_pages()? {
        let path = dir.join(name);
        fs::write(&path, text).or_fail_with(|| format!("cannot write `{}`", path.display()))?;
    }
    Ok(())
}

fn try_display_with_man(page: &str) -> bool {
    let mut man = process::Command::new("man");
    // `man -l -` formats a page that it reads from stdin.
    let Ok(mut man_process) = man.args(["-l", "-"]).stdin(process::Stdio::piped()).spawn() else {
        return false;
    };

    if let Some(mut input) = man_process.stdin.take() {
        // Ignore write errors: the user may quit the pager before it has read the whole page.
        let _ = input.write_all(page.as_bytes());
    }
    man_process.wait().is_ok_and(|status| status.success())
}

fn page_name(command: &Command) -> &str {
    command.get_display_name().unwrap_or(command.get_name())
}

/// Returns clap's definition of all commands, laid out as for `--help`, but without the `help`
/// subcommand.
fn build_root_command() -> Command {
    help::with_help_layout(super::build_clap_command().disable_help_subcommand(true))
}

/// Returns the file name and text of each manual page: the top-level page, one page for each
/// command, and a redirect for each nested subcommand.
pub(super) fn render_all_pages() -> Result<Vec<(String, String)>> {
    let root = build_root_command();
    let mut pages = vec![(page_file_name(&root), render_page(&root, &[])?)];

    for command in root.get_subcommands() {
        pages.push((page_file_name(command), render_page(command, &["netpipe"])?));
    }
    for command in root.get_subcommands() {
        pages.extend(render_subcommand_redirect_pages(command, &render_redirect_to(command)));
    }
    Ok(pages)
}

fn page_file_name(command: &Command) -> String {
    format!("{}.1", page_name(command))
}

/// Returns the text of a page that only includes (`.so`) the page of `top_level_command`.
///
/// A roff comment in the page has `MAN_PAGE_TITLE`, by which `netpipe setup` recognises its own
/// files.
fn render_redirect_to(top_level_command: &Command) -> String {
    format!(".so man1/{}.1\n.\\\" {MAN_PAGE_TITLE}\n", page_name(top_level_command))
}

fn render_subcommand_redirect_pages(command: &Command, redirect: &str) -> Vec<(String, String)> {
    let mut pages = Vec::new();
    for subcommand in command.get_subcommands() {
        pages.push((page_file_name(subcommand), redirect.to_owned()));
    }
    for subcommand in command.get_subcommands() {
        pages.extend(render_subcommand_redirect_pages(subcommand, redirect));
    }
    pages
}

/// Renders one manual page. `parents` has the page names of the command's ancestors, starting at
/// `netpipe`. The page has no date, so that the output is reproducible.
fn render_page(command: &Command, parents: &[&str]) -> Result<String> {
    let mut page = render_page_header(command);
    page.push_str(&render_clap_section(command, Page::render_name_section)?);
    page.push_str(&render_page_body(command)?);
    // The top-level page only lists the commands. Any other page describes its subcommands in full.
    if parents.is_empty() {
        let subcommands = render_clap_section(command, Page::render_subcommands_section)?;
        page.push_str(&backquotes_to_bold(&subcommands));
    } else {
        append_subcommand_sections(command, &mut page)?;
    }

    append_see_also_section(&mut page, parents);
    Ok(page)
}

/// Renders the title line. The two lines before it define `Aq`, the apostrophe that the sections
/// from clap_mangen refer to.
fn render_page_header(command: &Command) -> String {
    format!(
        ".ie \\n(.g .ds Aq \\(aq\n.el .ds Aq '\n\
             .TH {} 1 \"\" \"netpipe {}\" {MAN_PAGE_TITLE}\n",
        page_name(command).to_uppercase(),
        env!("CARGO_PKG_VERSION")
    )
}

fn append_see_also_section(page: &mut String, parents: &[&str]) {
    // Only `netpipe` and its commands have pages. Those of deeper subcommands are redirects.
    const LEVELS_WITH_PAGES: usize = 2;

    let references: Vec<String> = if parents.is_empty() {
        SEE_ALSO_PAGES.map(String::from).into()
    } else {
        parents.iter().take(LEVELS_WITH_PAGES).map(|name| format!("{name} (1)")).collect()
    };

    append_section_heading(page, "SEE ALSO");
    let _ = writeln!(page, ".BR {}", references.join(" ,\n.BR "));
}

/// Appends a section for each subcommand, omitting the options inherited from parent commands.
fn append_subcommand_sections(command: &Command, page: &mut String) -> Result<()> {
    for subcommand in command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set()) {
        let without_inherited = subcommand.clone().mut_args(|arg| {
            let is_inherited = arg.is_global_set() || arg.get_id() == "help";
            if is_inherited { arg.hide(true) } else { arg }
        });

        append_section_heading(page, subcommand.get_bin_name().unwrap_or_default());
        // `render_page_body` omits the first paragraph of a long description, which is the summary.
        // So print the summary here.
        if subcommand.get_long_about().is_some()
            && let Some(about) = subcommand.get_about()
        {
            page.push_str(&backquotes_to_bold(&escape_roff(&about.to_string())));
        }

        // The subcommand's SYNOPSIS, DESCRIPTION and so on go below its heading, one level down.
        page.push_str(&demote_sections_to_subsections(&render_page_body(&without_inherited)?));

        append_subcommand_sections(subcommand, page)?;
    }
    Ok(())
}

fn demote_sections_to_subsections(body: &str) -> String {
    // A temporary leading newline lets the pattern match the first line too.
    let mut demoted = format!("\n{body}").replace("\n.SH ", "\n.SS ");
    demoted.remove(0);
    demoted
}

/// One of `clap_mangen`'s methods that render a single section, such as `render_options_section`.
type RenderSectionFn = fn(&Page, &mut dyn std::io::Write) -> std::io::Result<()>;

/// Renders one section of a page with clap_mangen, listing positional arguments under "Arguments".
fn render_clap_section(command: &Command, render_section: RenderSectionFn) -> Result<String> {
    let with_headings = command
        .clone()
        .mut_args(|arg| if arg.is_positional() { arg.help_heading("Arguments") } else { arg });

    let mut text = Vec::new();
    render_section(&Page::new(with_headings), &mut text)
        .or_fail_with(|| "cannot render the page".into())?;
    Ok(strip_roff_preamble(&String::from_utf8_lossy(&text)))
}

fn render_page_body(command: &Command) -> Result<String> {
    let usage = command.clone().render_usage().to_string();
    let mut page = String::new();
    append_section_heading(&mut page, "SYNOPSIS");
    let usage = usage.trim_start_matches("Usage: ");
    let _ = writeln!(page, ".B {}", escape_roff(usage));

    append_section_heading(&mut page, "DESCRIPTION");
    page.push_str(&backquotes_to_bold(&render_description(command)));
    let options = render_clap_section(command, Page::render_options_section)?;
    page.push_str(&backquotes_to_bold(&options));

    let footer = command.get_after_long_help().or_else(|| command.get_after_help());
    // `help::with_help_layout` has moved the examples from the footer to `before_long_help`.
    let examples = command.get_before_long_help();
    for text in footer.into_iter().chain(examples) {
        page.push_str(&help_footer_to_roff(&text.to_string()));
    }
    Ok(page)
}

/// Removes the preamble that clap_mangen puts before each section.
fn strip_roff_preamble(text: &str) -> String {
    let body = text.find(".SH").and_then(|start| text.get(start..));
    body.unwrap_or_default().to_owned()
}

fn append_section_heading(page: &mut String, title: &str) {
    let _ = writeln!(page, ".SH \"{}\"", title.to_uppercase());
}

fn render_description(command: &Command) -> String {
    let long = command.get_long_about().map(ToString::to_string);
    let short = command.get_about().map(ToString::to_string);
    let text = long.or(short).unwrap_or_default();
    // The long text starts with the summary, so drop its first paragraph if it has several.
    let body = text.split_once("\n\n").map_or(&*text, |(_, rest)| rest);
    let paragraphs: Vec<_> = body.split("\n\n").map(escape_roff).collect();
    paragraphs.join("\n.PP\n") + "\n"
}

/// Converts a help footer to roff, with one section for each paragraph.
///
/// A paragraph's text before a line-ending colon, such as `Examples:`, becomes the section's
/// heading. Without such a colon, the heading is "Notes". The remaining lines keep their layout.
fn help_footer_to_roff(text: &str) -> String {
    let mut page = String::new();
    for block in text.split("\n\n") {
        let (title, body) = block.split_once(":\n").unwrap_or(("Notes", block));
        append_section_heading(&mut page, title);
        page.push_str(".nf\n");
        for line in body.lines() {
            let _ = writeln!(page, "{}", escape_roff(line.trim_prefix("  ")));
        }
        page.push_str(".fi\n");
    }
    page
}

/// Escapes backslashes, hyphens, and a `.` or `'` at the start of a line for roff. Hyphens must
/// stay ASCII, so that options can be copied from the page.
fn escape_roff(text: &str) -> String {
    // In roff, `\e` is a backslash. `\&` has no width, and keeps a line from being read as an
    // instruction.
    let escaped = text.replace('\\', "\\e").replace('-', "\\-");
    let lines = escaped.lines().map(|line| {
        if line.starts_with(['.', '\'']) { format!("\\&{line}") } else { line.to_owned() }
    });
    lines.collect::<Vec<_>>().join("\n")
}

fn backquotes_to_bold(text: &str) -> String {
    let lines: Vec<_> = text.lines().map(line_backquotes_to_bold).collect();
    lines.join("\n") + "\n"
}

fn line_backquotes_to_bold(line: &str) -> String {
    // After splitting at the backquotes, every second part is quoted. `\fB` switches to bold, and
    // `\fR` back.
    let parts: Vec<_> = line.split('`').collect();
    let has_unpaired_backquote = parts.len() % 2 == 0;
    if has_unpaired_backquote {
        return line.to_owned();
    }

    let mut out = String::new();
    for (index, part) in parts.into_iter().enumerate() {
        let is_quoted = index % 2 == 1;
        if is_quoted {
            let _ = write!(out, "\\fB{part}\\fR");
        } else {
            out.push_str(part);
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::{escape_roff, help_footer_to_roff, line_backquotes_to_bold};

    #[test]
    fn roff_control_characters_are_escaped() {
        assert_eq!(escape_roff(".so /etc/passwd"), "\\&.so /etc/passwd");
        assert_eq!(escape_roff("a\\b --x"), "a\\eb \\-\\-x");
    }

    #[test]
    fn only_paired_backquotes_become_bold() {
        assert_eq!(line_backquotes_to_bold("a `b` c"), "a \\fBb\\fR c");
        assert_eq!(line_backquotes_to_bold("a `b c"), "a `b c");
    }

    #[test]
    fn headings_become_sections() {
        assert_eq!(
            help_footer_to_roff("Exit status:\n  0  done\n\nFiles:\n  /x"),
            ".SH \"EXIT STATUS\"\n.nf\n0  done\n.fi\n.SH \"FILES\"\n.nf\n/x\n.fi\n"
        );
    }
}
