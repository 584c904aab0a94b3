//! Parses the example commands of a documentation page, and matches their output against it.

/// One command and what a page shows below it.
#[derive(Debug)]
pub struct ExampleCommand {
    pub command: String,
    pub output: Vec<String>,
}

/// The commands of a page's ```` ```console ```` blocks.
#[derive(Debug, Default)]
pub struct ConsoleBlocks {
    /// The commands of the blocks that need no feature, in order.
    pub plain: Vec<ExampleCommand>,
    /// Each block that names a feature, with that feature.
    pub of_features: Vec<(String, Vec<ExampleCommand>)>,
}

impl ConsoleBlocks {
    pub fn parse(markdown: &str) -> Self {
        let mut blocks = Self::default();
        let mut lines = markdown.lines();
        while let Some(line) = lines.next() {
            let Some(opening) = line.strip_prefix("```") else {
                continue;
            };
            let shown = commands(lines.by_ref().take_while(|line| *line != "```"), opening);
            match opening.strip_prefix("console ") {
                Some(feature) => blocks.of_features.push((feature.to_owned(), shown)),
                None => blocks.plain.extend(shown),
            }
        }
        blocks
    }
}

/// Consumes one block, and returns its commands if it is a ```` ```console ```` block.
fn commands<'a>(lines: impl Iterator<Item = &'a str>, opening: &str) -> Vec<ExampleCommand> {
    let mut all: Vec<ExampleCommand> = Vec::new();
    let is_console = opening == "console" || opening.starts_with("console ");
    for line in lines.filter(|_| is_console) {
        match line.strip_prefix("$ ") {
            Some(command) => {
                all.push(ExampleCommand { command: command.to_owned(), output: Vec::new() });
            }
            None => {
                let shown = all.last_mut().expect("a block that starts with output");
                shown.output.push(line.to_owned());
            }
        }
    }
    all
}

/// Replaces whole words, and collapses the spaces that align columns.
pub fn substitute_names(text: &str, names: &[(&str, String)]) -> String {
    let mut out = String::new();
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let word = |c: char| c.is_ascii_alphanumeric() || c == '-';
        let end = rest.find(|c| !word(c)).unwrap_or(rest.len());
        let (token, next) = rest.split_at(end.max(first.len_utf8()));
        let name = names.iter().find(|(from, _)| *from == token);
        out.push_str(name.map_or(token, |(_, to)| to));
        rest = next;
    }
    collapse_whitespace(&out)
}

pub fn collapse_whitespace(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn line_fits(pattern: &str, line: &str) -> bool {
    let mut parts = pattern.split('…');
    let Some(mut rest) = parts.next().and_then(|start| line.strip_prefix(start)) else {
        return false;
    };
    let parts: Vec<_> = parts.collect();
    let Some((last, middle)) = parts.split_last() else {
        return rest.is_empty();
    };
    for part in middle {
        match rest.find(part) {
            Some(at) => rest = &rest[at + part.len()..],
            None => return false,
        }
    }
    rest.ends_with(last)
}

/// Whether output matches the lines that a page shows.
pub fn matches_expected_lines(pattern: &[String], lines: &[String]) -> bool {
    match (pattern.split_first(), lines.split_first()) {
        (None, None) => true,
        (None, Some(_)) => false,
        (Some((first, more)), _) if first == "…" => {
            (0..=lines.len()).any(|skipped| matches_expected_lines(more, &lines[skipped..]))
        }
        (Some(_), None) => false,
        (Some((first, more)), Some((line, rest))) => {
            line_fits(first, line) && matches_expected_lines(more, rest)
        }
    }
}

#[test]
fn output_patterns_match_strictly() {
    let lines = |text: &str| text.lines().map(str::to_owned).collect::<Vec<_>>();
    for (pattern, text, fit) in [
        ("a…c", "abc", true),
        ("a…c", "abcd", false),
        ("abc", "ab", false),
        ("…\nb\n…", "a\nb\nc", true),
        ("…\nb", "a\nb\nc", false),
        ("a\nb", "a", false),
    ] {
        assert_eq!(
            matches_expected_lines(&lines(pattern), &lines(text)),
            fit,
            "{pattern} on {text}"
        );
    }
    assert_eq!(
        substitute_names("web  …/web/eth1 webs", &[("web", "docs-web".into())]),
        "docs-web …/docs-web/eth1 webs"
    );
}

#[test]
fn only_console_blocks_have_commands() {
    let page = "```sh\n$ a\n```\n```console\n$ b\nout\n```\n```console ovs\n$ c\n```\n$ d\n";
    let ConsoleBlocks { plain, of_features } = ConsoleBlocks::parse(page);
    let names =
        |all: &[ExampleCommand]| all.iter().map(|one| one.command.clone()).collect::<Vec<_>>();
    assert_eq!(names(&plain), ["b"]);
    assert_eq!(plain[0].output, ["out"]);
    assert_eq!(of_features.len(), 1);
    assert_eq!(of_features[0].0, "ovs");
    assert_eq!(names(&of_features[0].1), ["c"]);
}
